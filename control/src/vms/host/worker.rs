//! Child processes of the node that read and write volumes on behalf of a VM.
//!
//! The client library for volumes can panic, and its memory would be inherited by every VMM that the node starts. So
//! the node does not use it in its own process. A worker ends when the node does.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::Mutex;

use anyhow::{Context, Result, bail};
use unibody_client::child;
use unibody_client::variables::Job;
use unibody_vmm_adapter::VolumeSpec;

use super::node::lock;

/// The input of a worker while that runs. Whoever takes it out ends the worker.
pub(super) type Lifeline = Mutex<Option<ChildStdin>>;

/// Serves one connection of QEMU by the worker for `task`, and returns when it has ended. `admit` is called when the worker has opened
/// its `source`. It gets the socket with which the worker ends. Only a failure before that is an error. Then each byte from the
/// worker is answered when `save` has succeeded.
pub(super) fn serve_drive(
    (task, source): (&str, &Path),
    client: UnixStream,
    admit: impl FnOnce(UnixStream) -> Result<()>,
    save: impl Fn() -> bool,
) -> Result<()> {
    let (mut ours, theirs) = UnixStream::pair()?;
    let child = spawn(
        task,
        source.as_os_str(),
        OwnedFd::from(theirs).into(),
        OwnedFd::from(client).into(),
    )?;
    let has_connected = ours.read_exact(&mut [0]).is_ok();
    let admitted = has_connected.then(|| admit(ours.try_clone()?).and_then(|()| Ok(ours.write_all(&[0])?)));
    if matches!(admitted, Some(Ok(()))) {
        while ours.read_exact(&mut [0]).is_ok() && save() && ours.write_all(&[0]).is_ok() {}
    }
    ours.shutdown(std::net::Shutdown::Both).ok();
    let error = child::error_of(&child.wait_with_output()?);
    if let (Some(Ok(())), Some(why)) = (&admitted, &error) {
        tracing::warn!("the worker for {} has ended: {why}", source.display());
    }
    admitted.unwrap_or_else(|| bail!(error.unwrap_or_default()))
}

/// Carries out a job on variables. Returns false if nothing was saved, because the volume belongs to another run by now.
pub(super) fn copy_variables(job: &Job, lifeline: &Lifeline) -> Result<bool> {
    call("variables", serde_json::to_string(job)?.as_ref(), lifeline)
}

/// Whether a disk can be booted only by a BIOS. One that cannot be read is left to the start of the VM.
pub fn needs_bios(disk: &VolumeSpec) -> bool {
    call("needs-bios", disk.socket.as_os_str(), &Lifeline::default()).unwrap_or(false)
}

/// Starts a worker, which ends with its input.
fn spawn(task: &str, argument: &OsStr, input: Stdio, output: Stdio) -> Result<Child> {
    // This path names the node's own version of the program, also after an upgrade has replaced the file.
    child::command("/proc/self/exe".as_ref())
        .args(["vm", "worker", task])
        .arg(argument)
        .stdin(input)
        .stdout(output)
        .spawn()
        .context("a worker process can not be started")
}

/// Runs a worker, and returns its answer.
fn call(task: &str, argument: &OsStr, lifeline: &Lifeline) -> Result<bool> {
    let mut child = spawn(task, argument, Stdio::piped(), Stdio::piped())?;
    *lock(lifeline) = child.stdin.take();
    let ended = child.wait_with_output();
    *lock(lifeline) = None;
    let ended = ended?;
    child::error_of(&ended).map_or(Ok(ended.stdout == b"true\n"), |why| bail!(why))
}
