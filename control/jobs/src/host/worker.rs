//! Child processes of the node that read and write volumes on behalf of a VM.
//!
//! The client library for volumes can panic, and its memory would be inherited by every VMM that the node starts. So
//! the node does not use it in its own process. A worker ends when the node does.

use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, bail};
use unibody_client::child;
use unibody_vmm_adapter::VolumeSpec;

use super::variables;
use super::variables::Job;
use crate::image;

/// Serves one connection of QEMU to a CD-ROM, and returns when it has ended.
pub(super) fn serve_cdrom(volume: &Path, client: UnixStream) -> Result<()> {
    call("cdrom", volume.as_os_str(), OwnedFd::from(client).into()).map(drop)
}

/// Carries out a job on UEFI variables.
pub(super) fn copy_variables(job: &Job) -> Result<()> {
    call("variables", serde_json::to_string(job)?.as_ref(), Stdio::null()).map(drop)
}

/// Whether a disk can be booted only by a BIOS. One that cannot be read is left to the start of the VM.
pub fn needs_bios(disk: &VolumeSpec) -> bool {
    call("needs-bios", disk.socket.as_os_str(), Stdio::piped()).is_ok_and(|said| said == b"true\n")
}

/// Runs a worker. Returns what it has printed, if `output` is a pipe.
fn call(task: &str, argument: &OsStr, output: Stdio) -> Result<Vec<u8>> {
    // This path names the node's own version of the program, also after an upgrade has replaced the file.
    let mut child = child::command("/proc/self/exe".as_ref())
        .args(["vm", "worker", task])
        .arg(argument)
        .stdout(output)
        .spawn()
        .context("a worker process can not be started")?;
    // The worker ends when this pipe is closed.
    let _input = child.stdin.take();
    let ended = child.wait_with_output()?;
    child::error_of(&ended).map_or(Ok(ended.stdout), |why| bail!(why))
}

/// In a worker: serves a volume to the NBD client that is connected to the standard output.
pub fn run_cdrom(volume: &Path) -> Result<()> {
    let client = UnixStream::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    image::serve_read_only(&client, volume)
}

/// In a worker: copies UEFI variables between a file and a volume.
pub fn run_variables(job: &str) -> Result<()> {
    variables::run(&serde_json::from_str(job)?)
}

/// In a worker: whether a volume can be booted only by a BIOS.
pub fn run_needs_bios(volume: &Path) -> Result<bool> {
    super::boot::needs_bios(volume)
}
