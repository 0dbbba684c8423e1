//! The paths of disks and sockets on this machine, for a node by itself: `places.json`.
//!
//! The control state has no paths, since in a cluster all nodes share it. With this file a restart can open the disks
//! that commands added and serve the volumes that commands served, and missing disks have a name. Flags override it.
//! Entries for things that the control state no longer has are dropped.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use unibody_client::status::DiskStatus;
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::DiskIndex;
use unibody_state::{Disk, DiskRecord, FORMAT_OLDEST, State};

use super::Disks;
use crate::disks::{NodeDisk, file_path, same_path};
use crate::error::NodeError;
use crate::state_store::file::{ExecuteError, OpenError, open_error};
use crate::{durable, envelope};

const FILE: &str = "places.json";
const MAGIC: &str = "unibody places";

/// How a volume is served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Served {
    pub(crate) socket: PathBuf,
    pub(crate) queues: u16,
    pub(crate) read_only: bool,
}

/// The path at which a disk was last opened, and its options.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct DiskPlace {
    path: String,
    domain: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    class: Option<String>,
    /// Whether a command added the disk, so that the node has to open it without a flag.
    added: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Known {
    volumes: BTreeMap<String, Served>,
    disks: BTreeMap<Disk, DiskPlace>,
}

/// A disk that has a record in the control state but is not among the node's disks.
pub(crate) struct Missing {
    pub(crate) uuid: DiskUuid,
    /// How it was specified, if it was a file or block device.
    pub(crate) spec: Option<DiskSpec>,
    domain: String,
    bytes: u64,
}

impl Missing {
    /// Its name in messages and commands.
    pub(crate) fn name(&self) -> String {
        let path = self.spec.as_ref().and_then(file_path);
        path.map_or_else(|| self.uuid.to_string(), |path| path.display().to_string())
    }

    pub(crate) fn status(&self) -> DiskStatus {
        DiskStatus {
            name: self.name(),
            uuid: self.uuid.to_string(),
            domain: self.domain.clone(),
            state: "missing".into(),
            reason: Some("add it, or replace it".into()),
            capacity: self.bytes,
            ..DiskStatus::default()
        }
    }
}

/// The contents of `places.json`. Without a file they are lost when the process ends, like the control state.
#[derive(Debug, Default)]
pub(crate) struct Places {
    known: Known,
    file: Option<PathBuf>,
    /// The number of disks that flags name. They have the first numbers.
    pub(crate) flags: usize,
}

impl DiskPlace {
    fn spec(&self) -> DiskSpec {
        DiskSpec {
            backend: Backend::Path(PathBuf::from(&self.path)),
            class: self.class.clone(),
            domain: self.domain.clone(),
        }
    }
}

impl Places {
    /// Reads the file in the state directory, if there is one. The directory is locked by the state store.
    pub(crate) fn open(dir: &Path, state: &State) -> Result<Self, OpenError> {
        let path = dir.join(FILE);
        let mut known: Known = match std::fs::read(&path) {
            Ok(bytes) => envelope::open(MAGIC, &bytes).map_err(|error| open_error(error, &path))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Known::default(),
            Err(source) => {
                let doing = "reading";
                return Err(OpenError::System { doing, path, source });
            }
        };
        known.volumes.retain(|name, _| state.volumes.contains_key(name));
        known.disks.retain(|disk, _| state.disks.contains_key(disk));
        Ok(Places {
            known,
            file: Some(path),
            flags: 0,
        })
    }

    /// Changes the paths and writes them to the file, durably.
    fn change(&mut self, change: impl FnOnce(&mut Known)) -> Result<(), ExecuteError> {
        let mut next = self.known.clone();
        change(&mut next);
        if let Some(path) = self.file.as_ref().filter(|_| next != self.known) {
            durable::replace(path, &envelope::seal(MAGIC, FORMAT_OLDEST, &next)).map_err(|source| {
                ExecuteError::Write {
                    path: path.clone(),
                    source,
                }
            })?;
        }
        self.known = next;
        Ok(())
    }

    /// Whether a disk is a file or block device that this node has opened.
    pub(crate) fn has(&self, disk: Disk) -> bool {
        self.known.disks.contains_key(&disk)
    }

    /// How the volumes are served that commands have served.
    pub(crate) fn volumes(&self) -> &BTreeMap<String, Served> {
        &self.known.volumes
    }

    /// Saves how a volume is served, or that it is not.
    pub(crate) fn save_volume(&mut self, name: &str, served: Option<Served>) -> Result<(), ExecuteError> {
        if self.known.volumes.get(name) == served.as_ref() {
            return Ok(());
        }
        self.change(|known| {
            match served {
                Some(served) => known.volumes.insert(name.to_owned(), served),
                None => known.volumes.remove(name),
            };
        })
    }

    /// The identity of a disk, if it was ever opened with this state. If it is not open, it is identified by its path.
    pub(crate) fn identity(&self, disk: &NodeDisk) -> Option<DiskUuid> {
        let opened_here = |place: &DiskPlace| disk.has_path(Path::new(&place.path));
        let mut saved = self.known.disks.iter();
        disk.uuid
            .or_else(|| Some(saved.find(|(_, place)| opened_here(place))?.0.0))
    }
}

impl Disks {
    /// The disks that commands added, except those that were replaced and those that are open already: a disk may have
    /// been moved, and a flag may name it now.
    pub(crate) fn added(&self, state: &State) -> Vec<DiskSpec> {
        let is_added = |disk: &Missing| {
            self.places
                .known
                .disks
                .get(&Disk(disk.uuid))
                .is_some_and(|place| place.added)
        };
        let missing = self.missing(state).into_iter();
        missing.filter(is_added).filter_map(|disk| disk.spec).collect()
    }

    /// Saves the paths of disks. Call this before the state gets their records: an entry without a record is dropped at
    /// the next start, but a record without an entry would have no path.
    pub(crate) fn save_paths(&mut self, disks: &[(DiskIndex, DiskUuid)]) -> Result<(), NodeError> {
        if self.places.file.is_none() {
            return Ok(());
        }
        let place = |&(index, uuid): &(DiskIndex, DiskUuid)| {
            let spec = &self.get(index).spec;
            let place = DiskPlace {
                path: absolute(file_path(spec)?),
                domain: spec.domain.clone(),
                class: self.get(index).spec.class.clone(),
                added: usize::from(index.0) >= self.places.flags,
            };
            Some((Disk(uuid), place))
        };
        let saved: BTreeMap<Disk, DiskPlace> = disks.iter().filter_map(place).collect();
        self.places.change(|known| {
            // Drop the entries of other disks that were at these paths before.
            known.disks.retain(|_, old| {
                let mut taken = saved.values();
                !taken.any(|new| same_path(Path::new(&old.path), Path::new(&new.path)))
            });
            known.disks.extend(saved);
        })?;
        Ok(())
    }

    /// The disks of a node by itself that have a record in the control state, but are neither in a flag nor in a saved
    /// path.
    pub(crate) fn missing(&self, state: &State) -> Vec<Missing> {
        let present: Vec<_> = self
            .iter()
            .filter_map(|disk| self.places.identity(disk))
            .collect();
        let disks = state.disks.iter();
        let missing = disks.filter(|(disk, record)| !record.out && !present.contains(&disk.0));
        let describe = |(disk, record): (&Disk, &DiskRecord)| Missing {
            uuid: disk.0,
            spec: self.places.known.disks.get(disk).map(DiskPlace::spec),
            domain: record.domain.clone(),
            bytes: record.bytes,
        };
        missing.map(describe).collect()
    }

    /// The name of a disk of a node by itself in messages and commands, also if it is missing.
    pub(crate) fn name_of(&self, uuid: Disk) -> String {
        let present = self
            .iter()
            .find(|disk| self.places.identity(disk) == Some(uuid.0));
        let saved = || Some(self.places.known.disks.get(&uuid)?.path.clone());
        let name = present.map(|disk| disk.name.clone()).or_else(saved);
        name.unwrap_or_else(|| uuid.to_string())
    }
}

fn absolute(path: &Path) -> String {
    // If the working directory is not known, the path stays relative.
    let path = crate::disks::absolute_path(path).unwrap_or_else(|_| path.to_path_buf());
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use unibody_state::Command;
    use unibody_state::fixtures::state_with;

    use super::*;

    #[test]
    fn the_file_format_is_unchanged_and_unknown_entries_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let (known, unknown) = (DiskUuid(0xabc), DiskUuid(0xdef));
        let mut state = state_with([known]);
        let create = Command::small_volume(known);
        state.apply(&create).unwrap();
        let mut saved = Places::open(dir.path(), &state).unwrap();
        let place = |name: &str| DiskPlace {
            path: format!("/disks/{name}.img"),
            domain: None,
            class: None,
            added: true,
        };
        let served = Served {
            socket: "/run/v.sock".into(),
            queues: 4,
            read_only: false,
        };
        let change = |saved: &mut Known| {
            saved.volumes.insert("v".into(), served.clone());
            saved.disks.insert(Disk(known), place("a"));
        };
        saved.change(change).unwrap();
        let golden = include_str!("../../../golden/places-6.json");
        let file = dir.path().join(FILE);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), golden);
        let more = |saved: &mut Known| {
            saved.volumes.insert("deleted".into(), served.clone());
            saved.disks.insert(Disk(unknown), place("b"));
        };
        let before = saved.known.clone();
        saved.change(more).unwrap();
        assert_eq!(Places::open(dir.path(), &state).unwrap().known, before);
        std::fs::write(&file, golden.replace("v.sock", "w.sock")).unwrap();
        let damaged = Places::open(dir.path(), &state).unwrap_err();
        assert!(matches!(damaged, OpenError::Damaged { .. }), "{damaged}");
    }
}
