//! Erases a whole disk before it is formatted, if that is quick.

use std::time::{Duration, Instant};

use unibody_dataplane::disk::open::OpenDisk;
use unibody_dataplane::disk::{DiskKind, IoError};

/// Bytes that one call discards.
const DISCARD_STEP: u64 = 1 << 30;
/// Bytes that one call zeroes.
const ZERO_STEP: u64 = 64 << 20;
/// The time in which a device must zero all of itself, and by how much it may fall behind that.
const WHOLE_TIME: Duration = Duration::from_secs(120);
const GRACE: Duration = Duration::from_secs(10);

/// The parts of a disk, as (offset, length).
fn steps(bytes: u64, step: u64) -> impl Iterator<Item = (u64, u64)> {
    (0..bytes)
        .step_by(step as usize)
        .map(move |at| (at, step.min(bytes - at)))
}

/// Whether a device of so many `bytes` has fallen behind a rate of 1 GiB/s, or behind that which ends in [`WHOLE_TIME`]. A SAS hard
/// disk has a command for zeros, but writes each sector. So do some NVMe drives, at several GiB/s.
fn is_slow(zeroed: u64, bytes: u64, taken: Duration) -> bool {
    let due = WHOLE_TIME.mul_f64(zeroed as f64 / bytes as f64);
    taken >= GRACE + due.min(Duration::from_secs(zeroed >> 30))
}

/// Discards the contents of a disk, and tries to zero it. Returns whether all of it reads as zeros.
pub(super) fn erase(disk: &mut OpenDisk, progress: &mut dyn FnMut(u64, u64)) -> Result<bool, IoError> {
    let (bytes, is_device) = (disk.info().bytes, disk.info().kind != DiskKind::File);
    if let OpenDisk::File(device) = disk {
        for (offset, len) in
            steps(bytes, DISCARD_STEP).take_while(|&(offset, len)| device.discard(offset, len))
        {
            progress(offset + len, bytes);
        }
    }
    let begun = Instant::now();
    for (offset, len) in steps(bytes, ZERO_STEP) {
        if is_device && is_slow(offset, bytes, begun.elapsed()) || !disk.try_zero(offset, len)? {
            return Ok(false);
        }
        progress(offset + len, bytes);
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second in which a device that zeroes at this rate is given up.
    fn given_up(bytes: u64, rate: u64) -> Option<u64> {
        (0..bytes / rate).find(|&seconds| is_slow(rate * seconds, bytes, Duration::from_secs(seconds)))
    }

    #[test]
    fn a_device_that_zeroes_at_the_speed_of_a_hard_disk_is_left_to_its_node() {
        let rates = [250 << 20, 2 << 30];
        assert_eq!(rates.map(|rate| given_up(20 << 30, rate)), [Some(12), None]);
    }

    #[test]
    fn a_fast_device_is_left_to_its_node_if_all_of_it_would_take_minutes() {
        let bytes = 15 << 40;
        assert_eq!(given_up(bytes, 3 << 30), Some(11));
        assert_eq!(given_up(bytes, bytes / 240), Some(20));
        assert_eq!(given_up(bytes, bytes / 120), None);
    }
}
