//! Isolates a volume from disks, for drills. The disks go on serving all other volumes.
//!
//! New requests to such a disk are dropped. Once the earlier ones are answered, so that no disk uses the volume's memory, the
//! mirror is told that the disk is down. If the isolation is silent, that waits until the mirror itself gives the disk up.
//!
//! An isolation ends by itself unless it is renewed. Ending it is always safe: the disk is sealed and compared as after any failure.

use crate::ids::{DiskUuid, VolumeIndex};
use crate::messages::Rehearsal;

use super::Shard;

/// A disk that a volume is isolated from.
#[derive(Debug)]
pub(super) struct Isolation {
    disk: DiskUuid,
    is_silent: bool,
    /// When it ends, in the reactor's time.
    until: u64,
    /// Requests that were dropped since the mirror was last told that the disk is down.
    dropped: u32,
}

#[derive(Debug, Default)]
pub(super) struct Isolations(Vec<Isolation>);

impl Isolations {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn find(&mut self, disk: DiskUuid) -> Option<&mut Isolation> {
        self.0.iter_mut().find(|isolation| isolation.disk == disk)
    }

    pub(super) fn has(&self, disk: DiskUuid) -> bool {
        self.0.iter().any(|isolation| isolation.disk == disk)
    }

    /// Drops a request to the disk if that is isolated. Returns whether it is.
    pub(super) fn drops(&mut self, disk: DiskUuid) -> bool {
        self.find(disk).map(|isolation| isolation.dropped += 1).is_some()
    }

    /// The mirror has given the disk up, with so many requests `outstanding`. Returns whether the isolation explains all of them.
    /// Otherwise the disk really hangs.
    pub(super) fn abandoned(&mut self, disk: DiskUuid, outstanding: u32) -> bool {
        self.find(disk).is_some_and(|isolation| {
            isolation.is_silent = false;
            isolation.dropped > 0 && isolation.dropped == outstanding
        })
    }

    /// The mirror is told that the disk is down, and forgets its requests.
    pub(super) fn down(&mut self, disk: DiskUuid) {
        if let Some(isolation) = self.find(disk) {
            isolation.dropped = 0;
        }
    }
}

impl Shard {
    pub(super) fn rehearse(&mut self, index: VolumeIndex, rehearsal: &Rehearsal) {
        self.clock.read();
        let until = self.clock.now() + rehearsal.lasts.as_millis() as u64;
        self.with_mirror(index, |mirror, out| {
            mirror.hash_replicas(rehearsal.hash_pass, out)
        });
        let Some(volume) = self.volumes.get_mut(index) else {
            return;
        };
        volume
            .isolations
            .0
            .iter_mut()
            .for_each(|isolation| isolation.until = 0);
        for &disk in &rehearsal.isolated {
            match volume.isolations.find(disk) {
                Some(isolation) => isolation.until = until,
                None => volume.isolations.0.push(Isolation {
                    disk,
                    is_silent: rehearsal.is_silent,
                    until,
                    dropped: 0,
                }),
            }
        }
        self.watch_isolations(index);
    }

    /// Reports isolated disks as down as soon as that is safe, and ends the isolations that are over.
    pub(super) fn watch_isolations(&mut self, index: VolumeIndex) {
        let count = self
            .volumes
            .get(index)
            .map_or(0, |volume| volume.isolations.0.len());
        for at in (0..count).rev() {
            let Some(volume) = self.volumes.get_mut(index) else {
                return;
            };
            let Isolation {
                disk,
                is_silent,
                until,
                dropped,
            } = volume.isolations.0[at];
            let is_over = self.clock.now() >= until;
            let goes_down = if is_over { dropped > 0 } else { !is_silent };
            if goes_down && volume.mirror.outstanding(disk) == dropped {
                self.end_route(index, disk, |_| true);
            }
            if let Some(volume) = self.volumes.get_mut(index)
                && is_over
                && volume.isolations.0[at].dropped == 0
            {
                volume.isolations.0.swap_remove(at);
                self.connect(index);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_isolation_does_not_hide_a_disk_that_really_hangs() {
        let disk = DiskUuid(1);
        let mut isolations = Isolations(vec![Isolation {
            disk,
            is_silent: true,
            until: 1,
            dropped: 0,
        }]);
        assert!(!isolations.abandoned(disk, 1) && isolations.drops(disk));
        assert!(!isolations.abandoned(disk, 2) && isolations.abandoned(disk, 1));
    }
}
