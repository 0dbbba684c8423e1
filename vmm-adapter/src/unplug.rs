//! The removal of a volume from a running guest.
//!
//! No VMM can take such a request back, and a guest may follow it at any later time. So the file `leaving` names the volume from
//! the request until the removal is complete.

use std::fs;
use std::time::Instant;

use crate::jail::sockets;
use crate::process::POLL;
use crate::runtime::VmDir;
use crate::{RuntimeRoot, Timeout, VmSpec, VmmError};

impl VmDir {
    pub(crate) fn leaving(&self) -> Vec<String> {
        let text = fs::read_to_string(self.path().join("leaving")).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    fn set_leaving(&self, volume: &str, is_leaving: bool) -> Result<(), VmmError> {
        let (mut all, path) = (self.leaving(), self.path().join("leaving"));
        all.retain(|other| other != volume);
        all.extend(is_leaving.then(|| volume.to_owned()));
        crate::lifecycle::write_private(&path, all.join("\n").as_bytes())
            .map_err(VmmError::io("writing", path))
    }
}

impl RuntimeRoot {
    /// The volumes whose removal from a running VM was requested, and is not complete.
    pub fn leaving(&self, name: &str) -> Vec<String> {
        self.vm(name).leaving()
    }
}

/// Waits until the guest has released a volume whose removal was requested. `holds` says whether the guest still has it.
pub(crate) fn wait_for_release(
    dir: &VmDir,
    volume: &str,
    timeout: Timeout<'_>,
    holds: impl Fn() -> Result<bool, VmmError>,
) -> Result<(), VmmError> {
    dir.set_leaving(volume, true)?;
    let deadline = timeout.deadline();
    while holds()? {
        if timeout.is_cancelled() {
            return Err(VmmError::Cancelled);
        }
        if Instant::now() >= deadline {
            return Err(VmmError::NotReleased {
                volume: volume.to_owned(),
            });
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

/// Completes the removal of a volume that the VMM no longer has. `rest` is the specification without it.
pub(crate) fn complete(dir: &VmDir, volume: &str, rest: &VmSpec) -> Result<(), VmmError> {
    sockets::revoke(dir, volume)?;
    dir.set_leaving(volume, false)?;
    dir.write_spec(rest)
}
