//! Erases a whole disk before it is formatted, if that is quick.

use std::time::{Duration, Instant};

use unibody_dataplane::disk::open::OpenDisk;
use unibody_dataplane::disk::{DiskKind, IoError};

/// Bytes that one call discards.
const DISCARD_STEP: u64 = 1 << 30;
/// Bytes that one call zeroes.
const ZERO_STEP: u64 = 64 << 20;

/// The parts of a disk, as (offset, length).
fn steps(bytes: u64, step: u64) -> impl Iterator<Item = (u64, u64)> {
    (0..bytes)
        .step_by(step as usize)
        .map(move |at| (at, step.min(bytes - at)))
}

/// Whether a device is 10 s behind a rate of 1 GiB/s. A SAS hard disk has a command for zeros, but writes each sector.
fn is_slow(zeroed: u64, taken: Duration) -> bool {
    taken.as_secs() >= 10 + (zeroed >> 30)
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
        if is_device && is_slow(offset, begun.elapsed()) || !disk.try_zero(offset, len)? {
            return Ok(false);
        }
        progress(offset + len, bytes);
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_that_zeroes_at_the_speed_of_a_hard_disk_is_left_to_its_node() {
        let given_up =
            |rate: u64| (0..3600).find(|&seconds| is_slow(rate * seconds, Duration::from_secs(seconds)));
        assert_eq!([given_up(250 << 20), given_up(2 << 30)], [Some(12), None]);
    }
}
