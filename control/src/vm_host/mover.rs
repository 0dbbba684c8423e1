//! The interface through which the control plane moves running VMs. All calls block, and each error says why.

use std::io::{Read, Write};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::time::Instant;

use super::{VmNeeds, VmNic};

/// The progress of a copy.
#[derive(Default)]
pub struct Progress {
    /// Bytes that were sent.
    pub sent: AtomicU64,
    /// Bytes of memory that are still to copy.
    pub left: AtomicU64,
    /// When the guest stopped. Before a write fails, the caller of [`VmMover::send`] sets this if a disk has stopped.
    pub stopped: OnceLock<Instant>,
    /// When it went on, on either node.
    pub resumed: OnceLock<Instant>,
}

/// Sends and receives the VMs of a [`VmHost`](crate::vm_host::VmHost).
pub trait VmMover: Send + Sync {
    /// What a VM has as it runs, and the names of the disks to which its VMM connects. Refuses a VM whose guest does not run.
    fn inspect(&self, name: &str) -> Result<(VmNeeds, Vec<String>), String>;

    /// Keeps a note for later processes of the node. Until [`VmMover::end`] the VM counts as running, whatever its VMM does.
    fn begin(&self, name: &str, note: &[u8]) -> Result<(), String>;

    /// The note of a move that has not ended on this machine.
    fn note(&self, name: &str) -> Option<Vec<u8>>;

    /// Describes a VM for [`VmMover::receive`].
    fn offer(&self, name: &str) -> Result<Vec<u8>, String>;

    /// Sends a VM. If that succeeds, its guest stands still until [`VmMover::go_on`]. An error of `to` ends the copy.
    fn send(&self, name: &str, to: &mut dyn Write, may_slow: bool, progress: &Progress)
    -> Result<(), String>;

    /// Loads a VM into a new VMM, and leaves it paused. `from` is first read when the VMM is ready.
    fn receive(
        &self,
        name: &str,
        offer: &[u8],
        volumes: &[(String, PathBuf)],
        nics: &[VmNic],
        from: &mut dyn Read,
    ) -> Result<(), String>;

    /// Lets the guest run, whatever has become of the copy. After an error it is lost, or its VMM does not answer.
    fn go_on(&self, name: &str) -> Result<(), String>;

    /// Removes the note. `ran_here_last`: the UEFI variables and the TPM on this machine are the newest.
    fn end(&self, name: &str, ran_here_last: bool) -> Result<(), String>;

    /// Whether the machine shuts down, so that moves have to end.
    fn is_stopping(&self) -> bool;
}
