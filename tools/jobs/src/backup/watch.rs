//! Ends a run when a guest needs the space that its snapshot holds.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use unibody_client::Target;
use unibody_client::status::{DiskStatus, VolumeStatus};

const INTERVAL: Duration = Duration::from_secs(5);
/// A disk is full if less than this part of it is free.
const FREE_PART: u64 = 100;

/// The last reading: the bytes that guests have written to the volumes, and the free bytes of each disk.
#[derive(Default)]
struct Pressure(Option<(u64, Vec<(String, u64)>)>);

impl Pressure {
    /// Whether the volumes were written since the last call, and a full disk has become fuller or has no room at all.
    fn rises(&mut self, disks: &[DiskStatus], volumes: &[VolumeStatus], names: &BTreeSet<String>) -> bool {
        let ours = volumes.iter().filter(|volume| names.contains(&volume.name));
        let written = ours
            .filter_map(|volume| volume.counters.get("bytes_written"))
            .sum();
        let free = disks
            .iter()
            .filter_map(|disk| Some((disk.uuid.clone(), disk.free?)));
        let Some((before, free_before)) = self.0.replace((written, free.collect())) else {
            return false;
        };
        let fills = |disk: &DiskStatus| {
            let last = free_before.iter().find(|(uuid, _)| *uuid == disk.uuid);
            let both = disk
                .free
                .zip(last)
                .filter(|(free, _)| *free < disk.capacity / FREE_PART);
            both.is_some_and(|(free, (_, last))| free < *last || free == 0)
        };
        written > before && disks.iter().any(fills)
    }
}

/// Runs `work`, and meanwhile sets `is_tight` if a guest of these volumes is about to fill a disk.
pub(super) fn beside<T>(
    target: &Target,
    names: &BTreeSet<String>,
    is_tight: &AtomicBool,
    work: impl FnOnce() -> T,
) -> T {
    let (running, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut pressure = Pressure::default();
            loop {
                if target
                    .disks_and_volumes()
                    .is_ok_and(|(disks, volumes)| pressure.rises(&disks, &volumes, names))
                {
                    is_tight.store(true, Ordering::Relaxed);
                }
                if ended.recv_timeout(INTERVAL) != Err(mpsc::RecvTimeoutError::Timeout) {
                    return;
                }
            }
        });
        let _running = running;
        work()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_guest_that_fills_a_full_disk_ends_a_run() {
        let (mut pressure, names) = (Pressure::default(), BTreeSet::from(["v".to_owned()]));
        let mut rises = |free, written| {
            let disk = DiskStatus {
                capacity: 1000,
                free: Some(free),
                ..DiskStatus::default()
            };
            let volume = VolumeStatus {
                name: "v".into(),
                counters: [("bytes_written", written)].into_iter().collect(),
                ..VolumeStatus::default()
            };
            pressure.rises(&[disk], &[volume], &names)
        };
        let steps = [(50, 1), (20, 2), (8, 2), (8, 3), (7, 4), (0, 4), (0, 5)];
        let ends = steps.map(|(free, written)| rises(free, written));
        assert_eq!(ends, [false, false, false, false, true, false, true]);
    }
}
