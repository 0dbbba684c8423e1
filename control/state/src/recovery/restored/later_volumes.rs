//! Volumes that were created after the backup from which the state was restored.
//!
//! The disks have their replicas, but not their names, sizes or striping, so they cannot be served. The state skips their
//! numbers, and their replicas are neither changed nor dropped. So they are still there when a newer backup is restored.

use unibody_dataplane::ids::VolumeId;

use crate::{Applied, FORMAT_WITH_ANCESTRY, Refused, State};

/// Numbers of volumes stay below this, whatever a disk says, so that further ones can be assigned.
const NUMBERS_END: u32 = 1 << 31;
/// Limit on the ranges of skipped numbers. A restore or rescue adds one if a volume was created since the last, and one for each volume of a task.
pub(super) const RANGES_MAX: usize = 1024;

impl State {
    /// Skips the numbers below `next` that were not assigned yet.
    pub(crate) fn skip_volumes(&mut self, next: u32) -> Result<Applied, Refused> {
        crate::check_range("the number of the next volume", next, 1..=NUMBERS_END)?;
        if next > self.next_volume {
            match self.skipped.iter_mut().rfind(|(_, end)| *end == self.next_volume) {
                Some((_, end)) if self.format >= FORMAT_WITH_ANCESTRY => *end = next,
                _ => {
                    crate::check_limit(self.skipped.len(), RANGES_MAX, "restored backups")?;
                    self.skipped.push((self.next_volume, next));
                }
            }
            (self.next_volume, self.next_layer) = (next, self.next_layer.max(next));
        }
        Ok(Applied::Done)
    }

    /// Whether a number can only be that of a volume which a later version of this state has created.
    pub fn is_later(&self, volume: VolumeId) -> bool {
        let mut skipped = self.skipped.iter();
        !self.has_assigned(volume) || skipped.any(|&(first, end)| (first..end).contains(&volume.0))
    }
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::{ChunkKey, DiskUuid, LayerId};
    use unibody_dataplane::replica::ChunkRef;

    use super::*;
    use crate::fixtures::state_with;
    use crate::{Command, FORMAT};

    /// `node_rescued` reaches this with seed 1000748, which takes half a minute.
    #[test]
    fn rescues_without_new_volumes_share_one_range() {
        let mut state = State::default();
        state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
        for next in 2..2 * RANGES_MAX as u32 {
            state.apply(&Command::SkipVolumes { next }).unwrap();
        }
        assert_eq!(state.skipped, [(1, 2 * RANGES_MAX as u32 - 1)]);
    }

    #[test]
    fn replicas_of_later_volumes_are_never_garbage_and_their_numbers_are_not_assigned() {
        let disk = DiskUuid(1);
        let mut state = state_with([disk]);
        state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
        let is_garbage = |state: &State, volume| {
            let key = ChunkKey {
                volume: VolumeId(volume),
                layer: LayerId(volume),
                chunk: 0,
            };
            !state
                .orphans(disk, vec![ChunkRef { key, incarnation: 1 }])
                .is_empty()
        };
        assert!(!is_garbage(&state, 2));
        assert!(state.apply(&Command::SkipVolumes { next: u32::MAX }).is_err());
        for next in [4, 4, 2] {
            state.apply(&Command::SkipVolumes { next }).unwrap();
        }
        state.apply(&Command::small_volume(disk)).unwrap();
        assert_eq!((state.volumes["v"].id, state.volumes["v"].head), (4, 4));
        state.apply(&Command::DeleteVolume { name: "v".into() }).unwrap();
        assert_eq!(
            [1, 3, 4, 5].map(|volume| is_garbage(&state, volume)),
            [false, false, true, false]
        );
    }
}
