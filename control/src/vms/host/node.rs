//! What all threads that work for the VMs of a node share.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use unibody_vmm_adapter::RuntimeRoot;

use crate::vm_host::NodeVolumes;

pub(super) struct Node {
    pub(super) root: RuntimeRoot,
    /// Unset while the node starts.
    pub(super) volumes: OnceLock<Box<dyn NodeVolumes>>,
    /// The events that are not recorded yet, each with its VM.
    pub(super) events: Mutex<Vec<(String, String)>>,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The name of the volume with this socket.
pub(super) fn volume_of(socket: &Path) -> &str {
    socket
        .file_stem()
        .and_then(|stem| stem.to_str())
        .unwrap_or_default()
}

impl Node {
    /// A file in the runtime directory of a VM.
    pub(super) fn file(&self, vm: &str, name: &str) -> PathBuf {
        self.root.path().join(vm).join(name)
    }

    /// The file that exists while a VM moves from or to this machine.
    pub(super) fn move_note(&self, vm: &str) -> PathBuf {
        self.file(vm, "move.json")
    }

    pub(super) fn is_moving(&self, vm: &str) -> bool {
        self.move_note(vm).exists()
    }

    /// See [`NodeVolumes::instance`].
    pub(super) fn instance(&self, volume: &str) -> Option<u128> {
        self.volumes.get()?.instance(volume)
    }

    pub(super) fn record(&self, vm: &str, text: String) {
        tracing::warn!(vm, "{text}");
        lock(&self.events).push((vm.to_owned(), text));
    }
}
