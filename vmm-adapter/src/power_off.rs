//! Tells a guest that has powered itself off from one that was asked to, was killed, or has crashed.
//!
//! Only a written reason counts. Whatever is unknown is not a power-off.

use std::fs;

use crate::runtime::VmDir;
use crate::{Process, RuntimeRoot, VmmError};

fn identity(process: &Process) -> String {
    format!("{}@{}", process.pid, process.start_ticks)
}

impl VmDir {
    /// Records that the guest of a process is about to be asked to shut down.
    pub(crate) fn note_request(&self, process: &Process) -> Result<(), VmmError> {
        let path = self.path().join("asked");
        match self.was_asked(process) {
            true => Ok(()),
            false => fs::write(&path, identity(process)).map_err(VmmError::io("writing", path)),
        }
    }

    fn was_asked(&self, process: &Process) -> bool {
        match fs::read_to_string(self.path().join("asked")) {
            // A full disk leaves the file empty.
            Ok(text) => text.is_empty() || text == identity(process),
            Err(_) => false,
        }
    }
}

impl RuntimeRoot {
    /// Whether the last process of a VM has ended because its guest powered itself off, unasked.
    pub fn has_powered_off(&self, name: &str) -> bool {
        let dir = self.vm(name);
        let Ok(Some(state)) = dir.last_state() else {
            return false;
        };
        !dir.was_asked(&state.process) && state.vmm.adapter(self.clone()).reports_power_off(name)
    }

    /// Whether the running guest of a VM was asked to shut down.
    pub fn was_asked(&self, name: &str) -> bool {
        let dir = self.vm(name);
        matches!(dir.running(), Ok(Some(state)) if dir.was_asked(&state.process))
    }

    /// Records that for a guest that has migrated here.
    ///
    /// # Errors
    /// The VM does not run, or its directory cannot be written.
    pub fn note_request(&self, name: &str) -> Result<(), VmmError> {
        let dir = self.vm(name);
        dir.note_request(&dir.require_running()?.process)
    }
}
