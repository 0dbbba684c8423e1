//! The placement for which each VM of this node was started, in `placed/NAME` in the node's directory.

use std::path::{Path, PathBuf};

fn placement_file(dir: &Path, name: &str) -> PathBuf {
    dir.join("placed").join(name)
}

/// The placement for which a VM was started. `None` if the node's process ended while it started the VM.
pub(super) fn placement(dir: &Path, name: &str) -> Option<u32> {
    let text = std::fs::read_to_string(placement_file(dir, name)).ok()?;
    text.parse().ok()
}

pub(super) fn forget_placement(dir: &Path, name: &str) -> Result<(), String> {
    let path = placement_file(dir, name);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(format!("{} can not be removed: {error}", path.display()))
        }
        _ => Ok(()),
    }
}

pub(super) fn record_placement(dir: &Path, name: &str, epoch: u32) -> Result<(), String> {
    let path = placement_file(dir, name);
    let written =
        std::fs::create_dir_all(dir.join("placed")).and_then(|()| std::fs::write(&path, epoch.to_string()));
    written.map_err(|error| format!("{} can not be written: {error}", path.display()))
}
