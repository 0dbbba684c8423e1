//! Changes the media in the CD-ROM drives of a running VM.
//!
//! The id of a drive names the volume that it started with. The file `media` has the id that it would have by now. A drive is
//! empty if the specification lacks that volume.

use std::collections::BTreeMap;
use std::fs;

use serde_json::json;

use super::Monitor;
use super::arguments::{CDROM_WAIT_SECONDS, cdrom_id};
use crate::runtime::VmDir;
use crate::{Feature, RuntimeRoot, VmmError};

fn media(dir: &VmDir) -> BTreeMap<String, String> {
    serde_json::from_slice(&fs::read(dir.media()).unwrap_or_default()).unwrap_or_default()
}

/// The id that a device would have if the VM had started with its present media.
pub(crate) fn present_id(dir: &VmDir, id: String) -> String {
    media(dir).remove(&id).unwrap_or(id)
}

/// The id of each drive, and the volume that it has or had last.
fn drives(monitor: &mut Monitor<'_>) -> Result<Vec<(String, String)>, VmmError> {
    let dir = monitor.dir;
    let drive = |id: String| {
        Some((
            id.clone(),
            present_id(dir, id).strip_prefix(&cdrom_id(""))?.to_owned(),
        ))
    };
    Ok(monitor.devices()?.into_iter().filter_map(drive).collect())
}

pub(super) fn eject(dir: &VmDir, volume: &str) -> Result<(), VmmError> {
    let mut monitor = Monitor::connect(dir)?;
    for (id, _) in drives(&mut monitor)?.iter().filter(|(_, has)| has == volume) {
        // The guest may have locked the tray.
        monitor.ask("eject", json!({ "id": id, "force": true }))?;
    }
    Ok(())
}

impl RuntimeRoot {
    /// Puts a volume into an empty drive of a running VM. It is served at the [socket](RuntimeRoot::cdrom_socket) with this
    /// index. Returns false if there is no such drive.
    ///
    /// # Errors
    /// The VM does not run, or QEMU refuses.
    pub fn insert(&self, name: &str, volume: &str, index: usize) -> Result<bool, VmmError> {
        let dir = self.vm(name);
        let (_lock, mut spec) = (dir.lock()?, self.spec(name)?);
        if dir
            .require_running()
            .is_ok_and(|state| !state.vmm.has(Feature::Cdrom))
        {
            return Ok(false);
        }
        let mut monitor = Monitor::connect(&dir)?;
        let empty = drives(&mut monitor)?
            .into_iter()
            .filter(|(_, had)| !spec.cdroms.contains(had));
        // No two drives may name the same volume.
        let Some((id, _)) = empty.min_by_key(|(_, had)| had != volume) else {
            return Ok(false);
        };
        spec.cdroms.push(volume.to_owned());
        spec.check()?;
        let (mut media, new) = (media(&dir), dir.media().with_extension("new"));
        media.insert(id.clone(), cdrom_id(volume));
        let written = fs::write(&new, json!(media).to_string()).and_then(|()| fs::rename(&new, dir.media()));
        written.map_err(VmmError::io("writing", new))?;
        let server = json!({ "type": "unix", "path": dir.seen_by(dir.user()?).cdrom_socket(index) });
        let medium = json!({ "driver": "raw", "file": { "driver": "nbd", "server": server, "reconnect-delay": CDROM_WAIT_SECONDS } });
        monitor.ask("eject", json!({ "id": id, "force": true }))?;
        monitor.ask(
            "blockdev-change-medium",
            json!({ "id": id, "filename": format!("json:{medium}"), "read-only-mode": "read-only" }),
        )?;
        dir.write_spec(&spec).map(|()| true)
    }
}
