//! What the worker processes of a node do with volumes on behalf of a VM.

mod boot;
mod flash;
mod variables;

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, Result, ensure};
pub use boot::needs_bios;
pub use unibody_client::variables::VOLUME_BYTES as VARIABLES_BYTES;
use unibody_vmm_adapter::confine_self;

use crate::caller::Caller;
use crate::nbd::{self, Offer};

/// Confines this process, and waits until the node admits it. Returns the connections to QEMU and to the node.
fn enter() -> Result<(UnixStream, UnixStream)> {
    let client = UnixStream::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let mut node = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    confine_self().context("its worker can not be confined")?;
    node.write_all(&[0]).and_then(|()| node.read_exact(&mut [0]))?;
    Ok((client, node))
}

/// In a worker with one thread: serves a file of UEFI variables to the NBD client that is connected to the standard output.
pub fn run_flash(path: &Path) -> Result<()> {
    let file = File::options().read(true).write(true).open(path);
    let file = file.with_context(|| format!("{} can not be opened", path.display()))?;
    let size = file.metadata()?.len();
    let (client, node) = enter()?;
    Ok(flash::serve(&file, size, &client, &node)?)
}

/// In a worker with one thread: serves a volume to the NBD client that is connected to the standard output. `on_confined` may
/// start threads, and read the standard input.
pub fn run_drive(socket: &Path, is_disk: bool, on_confined: impl FnOnce() -> Result<()>) -> Result<()> {
    let mut volume = nbd::connect(socket)?;
    ensure!(
        !is_disk || !volume.is_read_only(),
        "it is read-only, which a SATA disk cannot be"
    );
    let (client, _) = enter()?;
    on_confined()?;
    let offer = Offer {
        writable: is_disk,
        writes_through: true,
        ..Offer::read_only(volume.capacity())
    };
    nbd::serve(&client, &mut volume, &offer, &Caller::default())
}

/// Copies variables between a file and a volume.
pub fn run_variables(job: &str) -> Result<bool> {
    variables::run(&serde_json::from_str(job)?)
}
