//! The user of a VMM: an id that is drawn at each start, and is in no database.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::thread::{self, CapabilitySet, CapabilitySets, Gid, Uid};

use super::tap::TUN;

/// Neither Debian nor systemd gives out the ids from here on. The first 2^24 are for the children of tasks.
pub const FIRST_FREE_ID: u32 = 0x7000_0000;
/// User ids for VMMs. The range is so large that an id practically never collides with a concurrent start or a leftover file.
const IDS: Range<u32> = FIRST_FREE_ID + (1 << 24)..0x7f00_0000;
pub(super) const KVM: &str = "/dev/kvm";

/// Whether this process is in a user namespace, which lacks the ids from [`FIRST_FREE_ID`] on.
pub fn lacks_free_ids() -> bool {
    fs::read_to_string("/proc/self/uid_map")
        .is_ok_and(|map| map.split_whitespace().ne(["0", "0", "4294967295"]))
}

/// An id that no process has.
pub(super) fn unused() -> io::Result<u32> {
    loop {
        let id = IDS.start + RandomState::new().hash_one(0) as u32 % (IDS.end - IDS.start);
        let mut processes = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.metadata().ok());
        if processes.all(|process| process.uid() != id) {
            return Ok(id);
        }
    }
}

/// Whether every user can read a file, and run it if its owner can.
pub(super) fn is_public(path: &Path) -> bool {
    let mode = |path: &Path| path.metadata().map_or(0, |meta| meta.mode());
    let is_reached = |path: &Path| path.ancestors().skip(1).all(|dir| mode(dir) & 1 != 0);
    let needed = 4 | mode(path) >> 6 & 1;
    mode(path) & needed == needed
        && is_reached(path)
        && path.canonicalize().is_ok_and(|path| is_reached(&path))
}

/// The file, if others than its owner can write it, or else a directory on the way in which every user can replace it.
pub(super) fn writable_by_others(path: &Path) -> Option<PathBuf> {
    let is_open = |path: &&Path| match path.metadata() {
        Ok(meta) if meta.is_dir() => meta.mode() & 0o1002 == 0o2,
        Ok(meta) => meta.mode() & 0o22 != 0,
        Err(_) => false,
    };
    let real = path.canonicalize().ok()?;
    path.ancestors()
        .chain(real.ancestors())
        .find(is_open)
        .map(Path::to_owned)
}

/// The group that may use a device. Root's group would open too much else.
fn group_of(device: &str) -> Option<Gid> {
    let meta = fs::metadata(device).ok()?;
    (meta.gid() != 0 && meta.mode() & 0o66 == 0o60).then(|| Gid::from_raw(meta.gid()))
}

/// Why this process cannot give another a user of its own.
pub(super) fn lacks_right() -> Option<String> {
    let needed = CapabilitySet::SETUID
        | CapabilitySet::SETGID
        | CapabilitySet::CHOWN
        | CapabilitySet::KILL
        | CapabilitySet::DAC_OVERRIDE;
    if !rustix::process::geteuid().is_root() {
        return Some("its node does not run as root".into());
    }
    if lacks_free_ids() || !thread::capabilities(None).is_ok_and(|has| has.effective.contains(needed)) {
        return Some("its node runs in a container that can not give out user ids".into());
    }
    None
}

/// Why a VMM that needs these files and devices cannot have a user of its own.
pub(super) fn obstacle(
    may_have_user: bool,
    files: &[PathBuf],
    mut devices: impl Iterator<Item = &'static str>,
) -> Option<String> {
    if let Some(why) = lacks_right() {
        return Some(why);
    }
    if !may_have_user {
        return Some(
            "not all nodes that serve its volumes run as root, with this version of the program".into(),
        );
    }
    if let Some(file) = files.iter().find(|file| !file.exists()) {
        return Some(format!("{} does not exist", file.display()));
    }
    if let Some(file) = files.iter().find(|file| !is_public(file)) {
        return Some(format!("{} is private: let all users use it", file.display()));
    }
    let is_open =
        |device| group_of(device).is_some() || fs::metadata(device).is_ok_and(|meta| meta.mode() & 6 == 6);
    let closed = devices.find(|device| !is_open(*device))?;
    Some(format!(
        "only root can open {closed}: give it the group kvm and mode 0660"
    ))
}

/// Who a VMM's process becomes.
pub(super) struct Identity {
    id: Option<u32>,
    groups: Vec<Gid>,
}

impl Identity {
    pub(super) fn new(id: Option<u32>) -> Self {
        let groups = [KVM, TUN].into_iter().filter_map(group_of).collect();
        Identity { id, groups }
    }

    /// Changes the calling thread for good. Root's VMM keeps what it needs for the files and taps of other users.
    pub(super) fn assume(&self) -> io::Result<()> {
        let mut kept =
            thread::capabilities(None)?.permitted & (CapabilitySet::DAC_OVERRIDE | CapabilitySet::NET_ADMIN);
        if let Some(id) = self.id {
            thread::set_thread_groups(&self.groups)?;
            thread::set_thread_gid(Gid::from_raw(id))?;
            thread::set_thread_uid(Uid::from_raw(id))?;
            kept = CapabilitySet::empty();
        }
        let inheritable = thread::capabilities(None)?.inheritable & kept;
        thread::set_capabilities(
            None,
            CapabilitySets {
                effective: kept,
                permitted: kept,
                inheritable,
            },
        )?;
        Ok(thread::set_no_new_privs(true)?)
    }
}
