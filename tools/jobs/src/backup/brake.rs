//! Stops a restore over a VM before its writes cost any volume its snapshots.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use unibody_client::status::DiskStatus;
use unibody_state::CRITICAL_PERCENT;

/// Guests write too, so a reading of the disks is trusted for this time only.
const INTERVAL: Duration = Duration::from_secs(5);

/// The bytes that a disk takes until it is critically full.
fn room(disk: &DiskStatus) -> Option<u64> {
    Some(
        disk.free?
            .saturating_sub(disk.capacity / 100 * (100 - CRITICAL_PERCENT)),
    )
}

pub(super) struct Brake<F> {
    read_disks: F,
    /// The full disks that are known not to hold the VM.
    exempt: BTreeSet<String>,
    /// The bytes that may be written before the next reading, and the time of the last.
    allowed: (u64, Instant),
}

impl<F: Fn() -> Result<Vec<DiskStatus>>> Brake<F> {
    /// `takes_snapshot`: the restore begins with a snapshot, which is refused if a disk of the VM is critically full. A repeated
    /// restore takes none.
    pub(super) fn new(read_disks: F, takes_snapshot: bool) -> Result<Self> {
        let full = read_disks()?
            .into_iter()
            .filter(|disk| takes_snapshot && room(disk) == Some(0));
        Ok(Brake {
            exempt: full.map(|disk| disk.uuid).collect(),
            allowed: (0, Instant::now()),
            read_disks,
        })
    }

    /// Fails if a write of this size could make a disk critically full.
    pub(super) fn admit(&mut self, bytes: u64) -> Result<()> {
        if bytes > self.allowed.0 || bytes > 0 && self.allowed.1.elapsed() > INTERVAL {
            let mut least = u64::MAX;
            for disk in (self.read_disks)()? {
                if let Some(room) = room(&disk).filter(|_| !self.exempt.contains(&disk.uuid)) {
                    ensure!(
                        bytes < room,
                        "there is not enough space: disk {} would become {CRITICAL_PERCENT} % full, and snapshots would be deleted early. \
                         Add disks, delete volumes or snapshots, or delete the VM and then restore it",
                        disk.name
                    );
                    least = least.min(room);
                }
            }
            self.allowed = (least / 2, Instant::now());
        }
        self.allowed.0 = self.allowed.0.saturating_sub(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn writes_end_just_before_a_disk_is_critically_full_unless_it_was_so_before() {
        let free = Cell::new(500);
        let disk = |name: &str, free| DiskStatus {
            name: name.into(),
            uuid: name.into(),
            capacity: 1000,
            free,
            ..DiskStatus::default()
        };
        let disks = || {
            Ok(vec![
                disk("full", Some(20)),
                disk("away", None),
                disk("ours", Some(free.get())),
            ])
        };
        let repeated = Brake::new(disks, false).unwrap().admit(7);
        assert!(repeated.unwrap_err().to_string().contains("disk full"));
        let mut brake = Brake::new(disks, true).unwrap();
        while brake.admit(7).is_ok() {
            free.set(free.get() - 7);
        }
        assert_eq!(free.get(), 101);
        assert!(brake.admit(7).unwrap_err().to_string().contains("disk ours"));
        brake.admit(0).unwrap();
    }
}
