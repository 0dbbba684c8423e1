//! Searches for disks that are no longer at their path. The kernel may name devices differently after each boot, a
//! device may appear late, and a drive may have moved to another slot.
//!
//! The search never opens a device for writing, since it may belong to something else.
//!
//! Files are looked for only at their old paths. The kernel lists each device once, but a file with the same contents
//! at another path is probably a copy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use unibody_dataplane::disk::glance::Glance;
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::DiskIndex;

use super::{NodeDisk, Phase, file_path};
use crate::spawn::spawn;

/// Pause between two searches.
const PAUSE: Duration = Duration::from_secs(5);
/// Timeout for reading one device.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Kinds of block devices that are not disks, or whose motor starts when they are opened.
const SKIPPED_KINDS: [&str; 4] = ["sr", "fd", "ram", "zram"];

/// A Unibody disk that was found, and its path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sighting {
    pub(crate) path: PathBuf,
    pub(crate) disk: DiskUuid,
}

/// Schedules searches: one at a time, with pauses between them.
#[derive(Debug, Default)]
pub(crate) struct Seeker {
    pub(crate) reads: Reads,
    is_running: bool,
    last: Option<Instant>,
}

impl Seeker {
    /// Whether a search is due. If so, it counts as running until [`Seeker::ended`].
    pub(crate) fn start_if_due(&mut self, now: Instant) -> bool {
        let due = !self.is_running && self.last.is_none_or(|last| now.duration_since(last) >= PAUSE);
        if due {
            (self.is_running, self.last) = (true, Some(now));
        }
        due
    }

    /// The search has ended.
    pub(crate) fn ended(&mut self) {
        self.is_running = false;
    }
}

/// The paths that are being read. A path that hangs stays here until it answers, and searches skip it meanwhile.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reads(Arc<Mutex<BTreeSet<PathBuf>>>);

impl Reads {
    fn change<T>(&self, change: impl FnOnce(&mut BTreeSet<PathBuf>) -> T) -> T {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reads the paths in turn. A path that hangs blocks its thread, and another thread continues with the rest.
    fn each<T: Send + 'static, F>(&self, paths: Vec<PathBuf>, read: F) -> Vec<T>
    where
        F: Fn(PathBuf) -> Option<T> + Clone + Send + 'static,
    {
        let (mut found, mut remaining) = (Vec::new(), VecDeque::from(paths));
        while !remaining.is_empty() {
            let (sender, answers) = mpsc::channel();
            let (reads, paths, read) = (self.clone(), remaining.clone(), read.clone());
            let reader = move || {
                for path in paths {
                    let is_free = reads.change(|reads| reads.insert(path.clone()));
                    let found_disk = is_free.then(|| read(path.clone())).flatten();
                    if is_free {
                        reads.change(|reads| reads.remove(&path));
                    }
                    // The caller has given up on this thread, and another one reads the rest.
                    if sender.send(found_disk).is_err() {
                        return;
                    }
                }
            };
            // If no thread can be started, the search ends here.
            if spawn("seek", reader).is_err() {
                break;
            }
            while let Ok(answer) = answers.recv_timeout(TIMEOUT) {
                remaining.pop_front();
                found.extend(answer);
            }
            // The path that is now first hangs, or was the last one: skip it.
            remaining.pop_front();
        }
        found
    }
}

/// What to search for.
#[derive(Default)]
pub(crate) struct Targets {
    /// The paths of the absent disks.
    paths: Vec<PathBuf>,
    /// The disks of the node that none of its present disks is known to be.
    wanted: BTreeSet<DiskUuid>,
    /// The paths of present disks that are not identified yet. What is there must not take the place of an absent disk: that could
    /// never be opened, and would end the search.
    taken: Vec<PathBuf>,
}

/// Returns the disks at the paths, and the wanted ones that are on any block device of this machine. A disk that is
/// on several devices is not returned, since it is not known which copy is meant. Neither is one on a device that
/// hangs.
pub(crate) fn search(reads: &Reads, Targets { paths, wanted, taken }: Targets) -> Vec<Sighting> {
    let read = |paths| {
        let seen = reads.each(paths, |path| {
            Some((fs::canonicalize(&path).ok()?, sighting(path)?))
        });
        // The paths in use are resolved after the search, since a device may appear during it.
        let taken = reads.each(taken.clone(), |path| fs::canonicalize(path).ok());
        let free = seen
            .into_iter()
            .filter(move |(device, _)| !taken.contains(device));
        free.map(|(_, sighting)| sighting)
    };
    // Two paths may lead to one disk.
    let mut once = BTreeSet::new();
    let mut found = Vec::from_iter(read(paths).filter(|sighting| once.insert(sighting.disk)));
    let missing = |disk: &DiskUuid| found.iter().all(|found_disk| found_disk.disk != *disk);
    let wanted: BTreeSet<_> = wanted.iter().copied().filter(missing).collect();
    if wanted.is_empty() {
        return found;
    }
    let mut devices: BTreeMap<DiskUuid, Vec<PathBuf>> = BTreeMap::new();
    for found_disk in read(block_devices()) {
        if wanted.contains(&found_disk.disk) {
            devices.entry(found_disk.disk).or_default().push(found_disk.path);
        }
    }
    for (disk, mut paths) in devices {
        if let (Some(path), true) = (paths.pop(), paths.is_empty()) {
            let path = stable_path(&path).unwrap_or(path);
            found.push(Sighting { path, disk });
        }
    }
    found
}

/// `None` if no disk is absent. `identity` returns the identity of a disk, whether it is open or not. `known` are the node's disks.
pub(crate) fn search_targets<'a>(
    disks: impl Iterator<Item = &'a NodeDisk>,
    identity: impl Fn(&NodeDisk) -> Option<DiskUuid>,
    known: impl Iterator<Item = DiskUuid>,
) -> Option<Targets> {
    let (absent, others): (Vec<_>, Vec<_>) = disks.partition(|disk| disk.is_sought());
    let paths: Vec<_> = absent
        .iter()
        .filter_map(|disk| file_path(&disk.spec).cloned())
        .collect();
    let here: BTreeSet<_> = others.iter().filter_map(|disk| identity(disk)).collect();
    let unidentified = others
        .iter()
        .filter(|disk| disk.phase == Phase::Opening || disk.uuid.is_none() && !disk.by_hand);
    (!paths.is_empty()).then(|| Targets {
        paths,
        wanted: known.filter(|disk| !here.contains(disk)).collect(),
        taken: unidentified
            .filter_map(|disk| file_path(&disk.spec).cloned())
            .collect(),
    })
}

/// The absent disk to which a found one is assigned: the one with the same path, else the one with the same identity,
/// else one that was never identified. `None` if the node already has the found disk.
pub(crate) fn assign<'a>(
    disks: impl Iterator<Item = &'a NodeDisk>,
    identity: impl Fn(&NodeDisk) -> Option<DiskUuid>,
    found: &Sighting,
) -> Option<DiskIndex> {
    let (absent, others): (Vec<_>, Vec<_>) = disks.partition(|disk| disk.is_sought());
    if others.into_iter().any(|disk| identity(disk) == Some(found.disk)) {
        return None;
    }
    let rank = |disk: &&NodeDisk| {
        let identity = identity(disk);
        (
            // Paths are compared unresolved: resolving a path that hangs would block the agent, and the node would lose its lease.
            file_path(&disk.spec) != Some(&found.path),
            identity != Some(found.disk),
            identity.is_some(),
        )
    };
    absent.into_iter().min_by_key(rank).map(|disk| disk.index)
}

/// The block devices of this machine that are formatted for Unibody.
pub fn formatted_devices() -> Vec<PathBuf> {
    let found = Reads::default().each(block_devices(), sighting).into_iter();
    found
        .map(|found| stable_path(&found.path).unwrap_or(found.path))
        .collect()
}

fn sighting(path: PathBuf) -> Option<Sighting> {
    let disk = super::identify(&mut Glance::open(&path).ok()?).ok()?;
    Some(Sighting { path, disk })
}

/// The block devices of this machine that no other device is built on. So a multipath device is listed, but not its
/// paths.
fn block_devices() -> Vec<PathBuf> {
    let entries = fs::read_dir("/sys/class/block").into_iter().flatten().flatten();
    let is_free = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        let kind = name.to_string_lossy();
        let kind = kind.trim_end_matches(|c: char| c.is_ascii_digit());
        let size = fs::read_to_string(entry.path().join("size")).unwrap_or_default();
        let mut holders = fs::read_dir(entry.path().join("holders")).into_iter().flatten();
        !SKIPPED_KINDS.contains(&kind) && size.trim() != "0" && holders.next().is_none()
    };
    // The kernel replaces a slash in a name by an exclamation mark.
    let path = |entry: fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().replace('!', "/");
        Path::new("/dev").join(name)
    };
    entries.filter(is_free).map(path).collect()
}

/// A path of the device that stays the same after a reboot.
fn stable_path(device: &Path) -> Option<PathBuf> {
    let device = fs::canonicalize(device).ok()?;
    let links = fs::read_dir("/dev/disk/by-id")
        .ok()?
        .flatten()
        .map(|link| link.path());
    let is_same_device = |link: &PathBuf| fs::canonicalize(link).is_ok_and(|found_disk| found_disk == device);
    links.filter(is_same_device).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_are_recognised_by_their_contents_and_stay_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let [disk, text, away] = ["pci-0000:00:1f.2-ata-1", "text", "away"].map(|name| dir.path().join(name));
        let uuid = crate::disks::format_disk(&disk, Some(64 << 20), None, false).unwrap();
        fs::write(&text, "text").unwrap();
        let before = fs::read(&disk).unwrap();
        let paths = vec![text, PathBuf::from("/dev/null"), away, disk.clone(), disk.clone()];
        let found = search(
            &Reads::default(),
            Targets {
                paths,
                ..Targets::default()
            },
        );
        let found_disk = Sighting {
            path: disk.clone(),
            disk: uuid,
        };
        assert_eq!(found, [found_disk]);
        assert_eq!(fs::read(&disk).unwrap(), before);
    }

    #[test]
    fn a_disk_that_is_being_opened_is_not_found_under_another_name() {
        let dir = tempfile::tempdir().unwrap();
        let [file, one, other] = ["file", "one", "other"].map(|name| dir.path().join(name));
        let uuid = crate::disks::format_disk(&file, Some(64 << 20), None, false).unwrap();
        let mut disks = [(0, one), (1, other)].map(|(index, path)| {
            std::os::unix::fs::symlink(&file, &path).unwrap();
            let mut disk = NodeDisk::new(DiskIndex(index), path.to_str().unwrap().parse().unwrap());
            disk.absent = index == 0;
            disk
        });
        let found = |disks: &[NodeDisk]| {
            let targets = search_targets(disks.iter(), |disk| disk.uuid, std::iter::empty()).unwrap();
            search(&Reads::default(), targets).pop().map(|found| found.disk)
        };
        assert_eq!([found(&disks[..1]), found(&disks)], [Some(uuid), None]);
        // It was another disk before it went missing.
        (disks[1].uuid, disks[1].phase) = (Some(DiskUuid(7)), Phase::Opening);
        assert_eq!(found(&disks), None);
    }

    #[test]
    fn a_device_that_hangs_is_skipped_until_it_answers() {
        let (reads, hung) = (Reads::default(), Arc::new(Mutex::new(0)));
        let [first, hanging, last] = ["first", "hangs", "last"].map(PathBuf::from);
        let found_disk = |path: &PathBuf| Sighting {
            path: path.clone(),
            disk: DiskUuid(1),
        };
        let (answer, blocked) = mpsc::channel::<()>();
        let (times, blocked) = (Arc::clone(&hung), Arc::new(Mutex::new(blocked)));
        let read = move |path: PathBuf| {
            if path.ends_with("hangs") {
                *times.lock().unwrap() += 1;
                // The read hangs until the test drops the sender, and returns at once after that.
                blocked.lock().unwrap().recv().ok();
            }
            let disk = DiskUuid(1);
            Some(Sighting { path, disk })
        };
        let paths = vec![first.clone(), hanging.clone(), last.clone()];
        for _ in 0..2 {
            let found = reads.each(paths.clone(), read.clone());
            assert_eq!(found, [found_disk(&first), found_disk(&last)]);
        }
        assert_eq!(
            *hung.lock().unwrap(),
            1,
            "only one thread waits for the hanging device"
        );
        drop(answer);
        crate::fixtures::wait_until("all reads end", || reads.change(|reads| reads.is_empty()));
        assert_eq!(
            reads.each(paths, read),
            [found_disk(&first), found_disk(&hanging), found_disk(&last)]
        );
    }

    #[test]
    fn paths_of_disks_that_are_looked_for_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let [link, file] = ["link", "file"].map(|name| dir.path().join(name));
        fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let disks = [(0, &link), (1, &file)].map(|(index, path)| {
            let mut disk = NodeDisk::new(DiskIndex(index), path.to_str().unwrap().parse().unwrap());
            disk.absent = true;
            disk
        });
        let found = Sighting {
            path: file,
            disk: DiskUuid(7),
        };
        let index = assign(disks.iter(), |disk| disk.uuid, &found);
        assert_eq!(index, Some(DiskIndex(1)), "the link leads there, too");
    }

    #[test]
    fn there_is_one_search_at_a_time() {
        let (mut seeker, now) = (Seeker::default(), Instant::now());
        assert!(seeker.start_if_due(now));
        assert!(
            !seeker.start_if_due(now + 2 * PAUSE),
            "the search is still running"
        );
        seeker.ended();
        assert!(!seeker.start_if_due(now + PAUSE / 2));
        assert!(seeker.start_if_due(now + PAUSE));
    }
}
