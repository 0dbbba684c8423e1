//! The paths of disks and sockets on this machine, for a node by itself: `places.json`.
//!
//! The control state has no paths, since in a cluster all nodes share it. With this file a restart can open the disks
//! that commands added and serve the volumes that commands served, and missing disks have a name. Flags override it.
//! Entries for things that the control state no longer has are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use unibody_client::socket::VolumeSpec;
use unibody_client::status::DiskStatus;
use unibody_client::text::chain;
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::DiskIndex;
use unibody_state::{Command, Disk, DiskRecord, FORMAT_OLDEST, State};

use super::{Input, Node, NodeError};
use crate::disks::seek::{self, Sighting};
use crate::disks::{NodeDisk, file_path, same_path};
use crate::local::{ExecuteError, OpenError, open_error};
use crate::spawn::spawn_or_abort;
use crate::{durable, envelope};

const FILE: &str = "places.json";
const MAGIC: &str = "unibody places";
/// How long the start of a node waits for a search for missing disks.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// How a volume is served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Served {
    socket: PathBuf,
    queues: u16,
    read_only: bool,
}

impl Served {
    fn spec(&self, name: &str) -> VolumeSpec {
        VolumeSpec {
            name: name.to_owned(),
            size: None,
            mirror: None,
            stripe_width: None,
            stripe_unit: None,
            socket: Some(self.socket.clone()),
            queues: Some(self.queues),
            read_only: self.read_only,
        }
    }
}

/// The path at which a disk was last opened, and its options.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct DiskPlace {
    path: String,
    domain: Option<String>,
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
pub(super) struct Missing {
    pub(super) uuid: DiskUuid,
    /// How it was specified, if it was a file or block device.
    pub(super) spec: Option<DiskSpec>,
    pub(super) domain: String,
    bytes: u64,
}

impl Missing {
    /// Its name in messages and commands.
    pub(super) fn name(&self) -> String {
        let path = self.spec.as_ref().and_then(file_path);
        path.map_or_else(|| self.uuid.to_string(), |path| path.display().to_string())
    }

    pub(super) fn status(&self) -> DiskStatus {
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
pub(super) struct Settings {
    known: Known,
    file: Option<PathBuf>,
}

impl DiskPlace {
    fn spec(&self) -> DiskSpec {
        DiskSpec {
            backend: Backend::Path(PathBuf::from(&self.path)),
            domain: self.domain.clone(),
        }
    }
}

impl Settings {
    /// Reads the file in the state directory, if there is one. The directory is locked by the state store.
    pub(super) fn open(dir: &Path, state: &State) -> Result<Self, OpenError> {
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
        Ok(Settings {
            known,
            file: Some(path),
        })
    }

    /// Changes the settings and writes them to the file, durably.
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
    pub(super) fn has(&self, disk: Disk) -> bool {
        self.known.disks.contains_key(&disk)
    }

    /// The identity of a disk. If it is not open, it is identified by its path.
    fn identity(&self, disk: &NodeDisk) -> Option<DiskUuid> {
        let opened_here = |place: &DiskPlace| disk.has_path(Path::new(&place.path));
        let mut saved = self.known.disks.iter();
        disk.uuid
            .or_else(|| Some(saved.find(|(_, place)| opened_here(place))?.0.0))
    }
}

impl Node {
    /// The disks that commands added, except those that were replaced and those that are open already: a disk may have
    /// been moved, and a flag may name it now.
    pub(super) fn added_disks(&self) -> Vec<DiskSpec> {
        let (present, state) = (self.present(), self.control.state());
        let is_kept = |disk: &Disk| state.disks.get(disk).is_some_and(|record| !record.out);
        let disks = self.settings.known.disks.iter();
        let added = disks.filter(|(disk, place)| place.added && is_kept(disk) && !present.contains(&disk.0));
        added.map(|(_, place)| place.spec()).collect()
    }

    /// Saves the paths of disks. Call this before the state gets their records: an entry without a record is dropped at
    /// the next start, but a record without an entry would have no path.
    pub(super) fn save_disk_paths(&mut self, disks: &[(DiskIndex, DiskUuid)]) -> Result<(), NodeError> {
        let named = self.options.disks.len();
        let place = |&(index, uuid): &(DiskIndex, DiskUuid)| {
            let number = usize::from(index.0);
            let spec = &self.disks[number].spec;
            let place = DiskPlace {
                path: absolute(file_path(spec)?),
                domain: spec.domain.clone(),
                added: number >= named,
            };
            Some((Disk(uuid), place))
        };
        let saved: BTreeMap<Disk, DiskPlace> = disks.iter().filter_map(place).collect();
        self.settings.change(|known| {
            // Drop the entries of other disks that were at these paths before.
            known.disks.retain(|_, old| {
                let mut taken = saved.values();
                !taken.any(|new| same_path(Path::new(&old.path), Path::new(&new.path)))
            });
            known.disks.extend(saved);
        })?;
        Ok(())
    }

    /// The identity of a disk, if it was ever opened with this state.
    pub(super) fn identity(&self, disk: &NodeDisk) -> Option<DiskUuid> {
        self.settings.identity(disk)
    }

    /// What to search for. See [`seek::search_targets`].
    fn search_targets(&self) -> Option<(Vec<PathBuf>, BTreeSet<DiskUuid>)> {
        let known = self.control.state().disks.iter();
        let known = known.filter(|(_, record)| !record.out).map(|(disk, _)| disk.0);
        seek::search_targets(self.disks.iter(), |disk| self.identity(disk), known)
    }

    /// Searches for missing disks at the start. Returns those that were found, with their new paths set.
    pub(super) fn find_moved(&mut self) -> Vec<DiskIndex> {
        let Some((paths, missing)) = self.search_targets() else {
            return Vec::new();
        };
        let (sender, found) = mpsc::channel();
        let reads = self.seeker.reads.clone();
        spawn_or_abort("seek", move || {
            sender.send(seek::search(&reads, &paths, &missing)).ok();
        });
        // Do not wait for a device that hangs. A later search may find more.
        let found = found.recv_timeout(SEARCH_TIMEOUT).unwrap_or_default();
        self.assign_found(found)
    }

    /// Searches for missing disks from time to time, on a thread of its own.
    pub(super) fn seek(&mut self, now: Instant) {
        if let Some((paths, missing)) = self.search_targets()
            && self.seeker.start_if_due(now)
        {
            let (sender, reads) = (self.sender.clone(), self.seeker.reads.clone());
            spawn_or_abort("seek", move || {
                let found = seek::search(&reads, &paths, &missing);
                sender.send(Input::Found(found)).ok();
            });
        }
    }

    /// Opens the disks that were found.
    pub(super) fn found_disks(&mut self, found: Vec<Sighting>) {
        self.seeker.ended();
        for index in self.assign_found(found) {
            tracing::info!("disk {} was found", self.disks[usize::from(index.0)].name);
            self.open_async(index, None);
        }
    }

    /// Assigns each disk that was found to one of the absent disks, and sets its path. Returns the numbers of these
    /// disks.
    fn assign_found(&mut self, found: Vec<Sighting>) -> Vec<DiskIndex> {
        let mut taken = Vec::new();
        for sighting in found {
            let free = self.disks.iter().filter(|disk| !taken.contains(&disk.index));
            let Some(index) = seek::assign(free, |disk| self.identity(disk), &sighting) else {
                continue;
            };
            taken.push(index);
            let disk = self.disk_mut(index);
            if file_path(&disk.spec) != Some(&sighting.path) {
                disk.set_path(sighting.path);
            }
        }
        taken
    }

    fn present(&self) -> Vec<DiskUuid> {
        self.disks.iter().filter_map(|disk| self.identity(disk)).collect()
    }

    /// The disks that have a record in the control state, but are neither in a flag nor in a saved path.
    pub(super) fn missing(&self) -> Vec<Missing> {
        let present = self.present();
        let disks = self.control.state().disks.iter();
        let missing = disks.filter(|(disk, record)| !record.out && !present.contains(&disk.0));
        let describe = |(disk, record): (&Disk, &DiskRecord)| {
            let place = self.settings.known.disks.get(disk);
            Missing {
                uuid: disk.0,
                spec: place.map(DiskPlace::spec),
                domain: record.domain.clone(),
                bytes: record.bytes,
            }
        };
        missing.map(describe).collect()
    }

    /// Adds a notice for each missing disk. A missing memory disk without replicas is forgotten instead.
    pub(super) fn report_missing_disks(&mut self) {
        for disk in self.missing() {
            if disk.spec.is_none() && !self.control.state().has_replicas(disk.uuid) {
                let forgotten = self.control.execute(&Command::ForgetDisk { disk: disk.uuid });
                self.notices.extend(forgotten.err().map(|error| chain(&error)));
                continue;
            }
            self.notices.push(format!(
                "disk {0} is missing: volumes run without its replicas, or wait for it. Name it with --disk, add it (`unibody disk \
                 add`), or replace it with another disk (`unibody disk replace {0} NEW`)",
                disk.name()
            ));
        }
    }

    /// Saves the socket of a volume and how it is served there.
    pub(super) fn save_volume(&mut self, spec: &VolumeSpec) -> Result<(), NodeError> {
        let served = spec.socket.as_ref().map(|socket| Served {
            socket: socket.clone(),
            queues: spec.queues.unwrap_or(1),
            read_only: spec.read_only,
        });
        self.settings.change(|known| {
            match served {
                Some(served) => known.volumes.insert(spec.name.clone(), served),
                None => known.volumes.remove(&spec.name),
            };
        })?;
        Ok(())
    }

    /// Forgets the socket of a volume, if it had one.
    pub(super) fn forget_socket(&mut self, name: &str) -> Result<(), NodeError> {
        if self.settings.known.volumes.contains_key(name) {
            self.settings.change(|known| drop(known.volumes.remove(name)))?;
        }
        Ok(())
    }

    /// Serves a volume as its flag says, or, without a flag, as it was served before.
    pub(super) fn serve_as_before(&mut self, name: &str) -> Result<(), NodeError> {
        let mut flags = self.options.volumes.iter();
        let flag = flags.find(|flag| flag.name == name).cloned();
        let known = self.settings.known.volumes.get(name);
        match flag.or_else(|| known.map(|served| served.spec(name))) {
            Some(spec) => self.serve_or_retry(&spec),
            None => Ok(()),
        }
    }

    /// Serves the volumes that commands served before, except those that a flag names.
    pub(super) fn serve_saved(&mut self) {
        let flags = &self.options.volumes;
        let known = self.settings.known.volumes.iter();
        let known = known.filter(|(name, _)| flags.iter().all(|flag| flag.name != **name));
        let specs: Vec<_> = known.map(|(name, served)| served.spec(name)).collect();
        for spec in specs {
            if let Err(error) = self.serve_or_retry(&spec) {
                self.notices.push(format!(
                    "{}: serve it with `unibody volume attach {} --socket PATH`",
                    chain(&error),
                    spec.name
                ));
            }
        }
    }
}

fn absolute(path: &Path) -> String {
    // If the working directory is not known, the path stays relative.
    let path = crate::disks::absolute_path(path).unwrap_or_else(|_| path.to_path_buf());
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use unibody_state::fixtures::state_with;

    use super::*;

    #[test]
    fn the_file_format_is_unchanged_and_unknown_entries_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let (known, unknown) = (DiskUuid(0xabc), DiskUuid(0xdef));
        let mut state = state_with([known]);
        let create = Command::small_volume(known);
        state.apply(&create).unwrap();
        let mut saved = Settings::open(dir.path(), &state).unwrap();
        let place = |name: &str| DiskPlace {
            path: format!("/disks/{name}.img"),
            domain: None,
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
        let golden = include_str!("../../golden/places-6.json");
        let file = dir.path().join(FILE);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), golden);
        let more = |saved: &mut Known| {
            saved.volumes.insert("deleted".into(), served.clone());
            saved.disks.insert(Disk(unknown), place("b"));
        };
        let before = saved.known.clone();
        saved.change(more).unwrap();
        assert_eq!(Settings::open(dir.path(), &state).unwrap().known, before);
        std::fs::write(&file, golden.replace("v.sock", "w.sock")).unwrap();
        let damaged = Settings::open(dir.path(), &state).unwrap_err();
        assert!(matches!(damaged, OpenError::Damaged { .. }), "{damaged}");
    }
}
