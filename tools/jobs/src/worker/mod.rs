//! What the worker processes of a node do with volumes on behalf of a VM.

mod boot;
mod variables;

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

/// In a worker with one thread: serves a volume to the NBD client that is connected to the standard output. `on_confined` may
/// start threads, and read the standard input.
pub fn run_drive(socket: &Path, is_disk: bool, on_confined: impl FnOnce() -> Result<()>) -> Result<()> {
    let client = UnixStream::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let mut node = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    let mut volume = nbd::connect(socket)?;
    ensure!(
        !is_disk || !volume.is_read_only(),
        "it is read-only, which a SATA disk cannot be"
    );
    confine_self().context("its worker can not be confined")?;
    node.write_all(&[0]).and_then(|()| node.read_exact(&mut [0]))?;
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
