//! What the node knows about disks before it opens them: the last known position of each, and the salt of its power
//! cycle. An older copy of a disk is detected because its position is lower.
//!
//! The control state records the position of a disk when it is opened. Later positions are saved in `positions.json` in
//! the node's directory, every two seconds while they change and after an orderly shutdown. The agent then records them in the
//! control state too. Each is a lower bound, so the higher one counts.
//!
//! If volumes get owners while some disks are absent, the file also records which owners those disks can know. If such
//! a disk knows another one, it was used with a later version of the control state, which was then restored from a
//! backup.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::ShardStatus;
use unibody_dataplane::store::{MinSeals, Position};
use unibody_state::{Disk, FORMAT_OLDEST, State, Volume};

use super::{DiskContents, NodeDisk};
use crate::{durable, envelope};

const FILE: &str = "positions.json";
const MAGIC: &str = "unibody positions";
/// How often positions are saved.
const SAVE_INTERVAL: Duration = Duration::from_millis(Position::RECORD_INTERVAL_MS);

/// What the node knows about a disk before it opens it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Known {
    /// Combined with the machine's power cycle, this gives the disk's.
    pub(crate) salt: u128,
    /// The last known position: the disk had come at least this far.
    pub(crate) recorded: Position,
    /// The position of the older copy that an operator has accepted, if any.
    pub(crate) accepted: Option<Position>,
    /// What the owners must know, if the disk was ever found below its position.
    pub(crate) min_seals: MinSeals,
}

/// Tells what the node knows about a disk, and `None` for one that is new to the cluster.
pub(crate) type KnownDisks<'a> = &'a dyn Fn(DiskUuid) -> Option<Known>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Saved {
    /// The last known position of each disk: checkpoint and journal entry.
    disks: BTreeMap<Disk, (u64, u64)>,
    /// What the absent disks can know.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    left: BTreeMap<Disk, AbsentKnowledge>,
}

/// What an absent disk can know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct AbsentKnowledge {
    /// The disk's position in the control state. If that has changed, the disk was in service again.
    position: (u64, u64),
    /// For each volume, the last owner and configuration that the disk can know.
    volumes: LastOwners,
}

/// Generation and configuration, by the number of the volume.
type LastOwners = BTreeMap<u32, (u32, u32)>;

impl Saved {
    /// What the node knows about a disk: its saved position, combined with the control state.
    pub(crate) fn known(&self, state: &State, uuid: DiskUuid) -> Option<Known> {
        let disk = Disk(uuid);
        let record = state.disks.get(&disk)?;
        let (checkpoint, journal) = self.disks.get(&disk).copied().unwrap_or_default();
        Some(Known {
            salt: record.distrust,
            recorded: record.position.max(Position { checkpoint, journal }),
            accepted: record.older,
            min_seals: state.min_seals(disk),
        })
    }
}

/// The contents of `positions.json`, and when to save them.
#[derive(Debug, Default)]
pub(crate) struct Positions {
    saved: Saved,
    file: Option<PathBuf>,
    /// The thread that writes the file.
    writing: Option<JoinHandle<io::Result<()>>>,
    /// The last write has failed, and that was logged.
    has_failed: bool,
    /// The file lacks a position, and no thread is writing it.
    is_behind: bool,
    next_save: Option<Instant>,
    /// Shared with the proposal that records positions in the control state, until that is decided.
    pub(crate) proposal: Arc<()>,
}

impl Positions {
    /// Whether the node has a directory.
    pub(crate) fn is_kept(&self) -> bool {
        self.file.is_some()
    }

    /// The path of another file in the node's directory.
    pub(crate) fn beside(&self, name: &str) -> Option<PathBuf> {
        Some(self.file.as_ref()?.with_file_name(name))
    }

    /// Reads the file in a node's directory.
    pub(crate) fn open(dir: &Path) -> Self {
        let file = dir.join(FILE);
        let read = fs::read(&file).ok();
        let saved = read.and_then(|bytes| envelope::open(MAGIC, &bytes).ok());
        Positions {
            saved: saved.unwrap_or_default(),
            file: Some(file),
            ..Positions::default()
        }
    }

    /// A copy of the saved contents.
    pub(crate) fn saved(&self) -> Saved {
        self.saved.clone()
    }

    /// Saves the positions of the disks in service, if that is due.
    pub(crate) fn save_if_due<'a>(
        &mut self,
        now: Instant,
        disks: impl Iterator<Item = &'a NodeDisk>,
        shards: impl FnOnce() -> Vec<ShardStatus>,
    ) {
        let next_save = *self.next_save.get_or_insert(now + SAVE_INTERVAL);
        if now < next_save || self.file.is_none() {
            return;
        }
        self.next_save = Some(now + SAVE_INTERVAL);
        let shards = shards();
        let position = |disk: &NodeDisk| {
            let mut stats = shards.iter().flat_map(|shard| &shard.disks);
            let stats = stats.find(|(index, ..)| *index == disk.index)?;
            Some((disk.uuid?, stats.1.position))
        };
        let found = disks
            .filter(|disk| disk.keeps_data())
            .filter_map(position)
            .collect();
        self.save_in_background(found);
    }

    /// Writes on another thread, so that the agent does not wait for a system disk that hangs. A write that has failed is
    /// repeated by the next call.
    fn save_in_background(&mut self, found: Vec<(DiskUuid, Position)>) {
        self.update(found);
        self.join_if_ended();
        if self.is_behind
            && self.writing.is_none()
            && let Some(file) = self.file.clone()
        {
            let bytes = envelope::seal(MAGIC, FORMAT_OLDEST, &self.saved);
            let writing = std::thread::Builder::new().name("positions".into());
            self.writing = writing.spawn(move || write(&file, &bytes)).ok();
            self.is_behind = self.writing.is_none();
        }
    }

    fn join_if_ended(&mut self) {
        if let Some(ended) = self.writing.take_if(|writing| writing.is_finished()) {
            self.note(ended.join().unwrap_or(Ok(())));
        }
    }

    /// The position of a disk in the file. `None` while the file lacks any position.
    pub(crate) fn written(&mut self, disk: DiskUuid) -> Option<Position> {
        self.join_if_ended();
        let &(checkpoint, journal) = self.saved.disks.get(&Disk(disk))?;
        (!self.is_behind && self.writing.is_none()).then_some(Position { checkpoint, journal })
    }

    /// Saves the positions of disks that were closed.
    pub(crate) fn save_closed(&mut self, found: Vec<(DiskUuid, Position)>) {
        self.update(found);
        if self.is_behind || self.writing.is_some() {
            self.save();
        }
    }

    /// Records what the absent disks can know: those that are in the control state and not among `present`. Call this
    /// before volumes get owners without them. Disks that are being removed count too, because the leader of a cluster
    /// removes a disk that stays out of service.
    pub(crate) fn record_absent(&mut self, state: &State, present: &[Disk]) {
        let before = self.saved.left.clone();
        let is_absent = |disk: &Disk| !present.contains(disk) && state.disks.contains_key(disk);
        self.saved.left.retain(|disk, _| is_absent(disk));
        for (&disk, record) in state.disks.iter().filter(|(disk, _)| is_absent(disk)) {
            let position = (record.position.checkpoint, record.position.journal);
            let known = self
                .saved
                .left
                .get(&disk)
                .filter(|left| left.position == position);
            let can_know = |volume: &Volume| match known {
                // The disk does not know a volume that was created while it was absent.
                Some(left) => left.volumes.get(&volume.id).copied().unwrap_or_default(),
                None => (volume.generation, volume.config),
            };
            let volumes = state.volumes.values();
            let volumes = volumes.map(|volume| (volume.id, can_know(volume))).collect();
            self.saved
                .left
                .insert(disk, AbsentKnowledge { position, volumes });
        }
        if self.saved.left != before {
            self.save();
        }
    }

    /// Records that the state adopts what disks hold of these volumes, each up to the owner of this generation. An
    /// absent disk may have recorded later configurations of the same owner, for example of a replica that was being
    /// rebuilt on it, and still has nothing newer.
    pub(crate) fn record_adopted(&mut self, owners: &[(u32, u32)]) {
        let mut has_changed = false;
        for left in self.saved.left.values_mut() {
            for &(volume, generation) in owners {
                let can_know = (generation, u32::MAX);
                has_changed |= left.volumes.insert(volume, can_know) != Some(can_know);
            }
        }
        if has_changed {
            self.save();
        }
    }

    /// Records that a disk is in service again.
    pub(crate) fn record_returned(&mut self, disk: Disk) {
        if self.saved.left.remove(&disk).is_some() {
            self.save();
        }
    }

    /// The name of a volume of which an opened disk has data that the state never knew and can no longer adopt. Such a
    /// disk must not be used: it would be rebuilt from older replicas. `is_settled` tells whether this process has
    /// finished adopting for a volume.
    pub(crate) fn diverged<'a>(
        &self,
        state: &'a State,
        disk: Disk,
        contents: &DiskContents,
        is_settled: impl Fn(&str) -> bool,
    ) -> Option<&'a str> {
        let known = self.known_when_absent(state, disk);
        let has_diverged = |name: &str, volume: &Volume| {
            let Some(recorded) = contents.last(volume).filter(|_| volume.held.is_none()) else {
                return false;
            };
            let Some(known) = known else {
                return recorded.0 > volume.generation && is_settled(name);
            };
            // The disk does not know a volume that was created while it was absent.
            let can_know = known.get(&volume.id).copied().unwrap_or_default();
            let had_owner_since = can_know.0 != volume.generation;
            recorded > can_know && (had_owner_since || is_settled(name))
        };
        let mut volumes = state.volumes.iter();
        let (name, _) = volumes.find(|(name, volume)| has_diverged(name, volume))?;
        Some(name)
    }

    /// What a disk can know that was absent when volumes got their owners. `None` if it was not absent, or was in
    /// service again since.
    fn known_when_absent(&self, state: &State, disk: Disk) -> Option<&LastOwners> {
        let position = state.disks.get(&disk)?.position;
        let left = self.saved.left.get(&disk)?;
        (left.position == (position.checkpoint, position.journal)).then_some(&left.volumes)
    }

    fn save(&mut self) {
        if let Some(writing) = self.writing.take() {
            writing.join().ok();
        }
        let Some(file) = &self.file else { return };
        let written = write(file, &envelope::seal(MAGIC, FORMAT_OLDEST, &self.saved));
        self.is_behind = false;
        self.note(written);
    }

    /// Handles the result of a write. Of failures in a row only the first is logged.
    fn note(&mut self, written: io::Result<()>) {
        self.is_behind |= written.is_err();
        let had_failed = std::mem::replace(&mut self.has_failed, written.is_err());
        if let (Err(error), false) = (written, had_failed) {
            tracing::warn!(
                "the positions of the disks cannot be saved: {error}. After a crash an older copy of a disk may go undetected"
            );
        }
    }

    /// Adopts higher positions.
    fn update(&mut self, found: Vec<(DiskUuid, Position)>) {
        for (disk, position) in found {
            let position = (position.checkpoint, position.journal);
            let saved = self.saved.disks.entry(Disk(disk)).or_default();
            self.is_behind |= position > *saved;
            *saved = position.max(*saved);
        }
    }
}

/// Replaces the file atomically. Its directory is flushed, because the record of absent disks must survive a crash.
fn write(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let fresh = file.with_extension("new");
    let mut new = File::create(&fresh)?;
    new.write_all(bytes)?;
    new.sync_all()?;
    fs::rename(&fresh, file)?;
    file.parent().map_or(Ok(()), durable::flush_directory)
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::{Generation, VolumeId};
    use unibody_state::fixtures::{attach, disk_out, disk_up, position as at, state_with};
    use unibody_state::{Command, FORMAT, NodeId};

    use super::*;

    #[test]
    fn an_absent_disk_may_know_later_configurations_of_the_adopted_owner() {
        let disk = DiskUuid(7);
        let mut state = state_with([disk]);
        state.apply(&Command::small_volume(disk)).unwrap();
        let mut positions = Positions::default();
        positions.record_absent(&state, &[]);
        let volume = state.volumes.values().next().unwrap().id;
        positions.record_adopted(&[(volume, 5)]);
        let can_know = positions.known_when_absent(&state, Disk(disk)).unwrap()[&volume];
        // A replica that was being created on the absent disk may have a later configuration than any other disk has
        // recorded.
        assert!(((5, 1_000)..(6, 0)).contains(&can_know), "{can_know:?}");
    }

    #[test]
    fn the_highest_position_counts_and_a_damaged_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskUuid(7);
        let mut state = state_with([disk]);
        state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
        let up = |position| disk_up(disk, 1, position);
        state.apply(&up(at(5))).unwrap();
        let known =
            |dir: &Path, state: &State| Positions::open(dir).saved.known(state, disk).unwrap().recorded;
        assert_eq!(known(dir.path(), &state), at(5));
        let mut positions = Positions::open(dir.path());
        positions.save_closed(vec![(disk, at(9))]);
        positions.save_closed(vec![(disk, at(7))]);
        assert_eq!(known(dir.path(), &state), at(9), "the position never decreases");
        state.apply(&up(at(12))).unwrap();
        assert_eq!(known(dir.path(), &state), at(12));
        fs::write(dir.path().join(FILE), "{").unwrap();
        assert_eq!(known(dir.path(), &state), at(12));
        let nowhere = dir.path().join("no/such/directory");
        Positions::open(&nowhere).save_closed(vec![(disk, at(13))]);
    }

    #[test]
    fn a_position_that_could_not_be_saved_is_saved_later() {
        let dir = tempfile::tempdir().unwrap();
        let (late, disk) = (dir.path().join("late"), DiskUuid(7));
        let mut positions = Positions::open(&late);
        let mut save = || {
            positions.save_in_background(vec![(disk, at(9))]);
            while positions
                .writing
                .as_ref()
                .is_some_and(|thread| !thread.is_finished())
            {
                std::thread::yield_now();
            }
        };
        save();
        fs::create_dir(&late).unwrap();
        save();
        let known = Positions::open(&late).saved.known(&state_with([disk]), disk);
        assert_eq!(known.unwrap().recorded, at(9));
    }

    #[test]
    fn an_absent_disk_with_a_later_owner_is_refused_once_the_state_cannot_adopt_it() {
        let disk = DiskUuid(7);
        let mut state = state_with([disk]);
        state.apply(&Command::small_volume(disk)).unwrap();
        let (id, generation) = (state.volumes["v"].id, state.volumes["v"].generation);
        let is_refused = |positions: &Positions, state: &State, seal, is_settled| {
            let mut contents = DiskContents::default();
            contents.seals.insert(VolumeId(id), Generation(seal));
            positions
                .diverged(state, Disk(disk), &contents, |_| is_settled)
                .is_some()
        };
        let mut positions = Positions::default();
        positions.record_absent(&state, &[]);
        assert!(!is_refused(&positions, &state, generation + 1, false));
        assert!(is_refused(&positions, &state, generation + 1, true));
        for command in [attach("v", NodeId::LOCAL, generation), disk_out(disk)] {
            state.apply(&command).unwrap();
            positions.record_absent(&state, &[]);
            assert!(
                is_refused(&positions, &state, generation + 1, false),
                "{command:?}"
            );
            assert!(!is_refused(&positions, &state, generation, true), "{command:?}");
        }
    }
}
