//! What an adapter does for a [migration](crate::migration), and the sockets by which its VMM sends and gets a guest.

pub(crate) mod processor;

use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use processor::Processor;
use serde::{Deserialize, Serialize};

use crate::jail::sockets;
use crate::profile::VmmFile;
use crate::runtime::VmDir;
use crate::{Accel, VmSpec, VmmError, VmmName};

/// The VMM stops the guest when the rest of its memory takes so many milliseconds to copy.
pub const DOWNTIME_MS: u32 = 200;
/// Bytes that are passed on at a time.
pub(crate) const BUFFER: usize = 256 << 10;
/// Time for a VMM to do its next step. It may wait for the guest's requests, which fail after two minutes.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(150);
/// Pause between two checks while the guest stands still.
pub(crate) const POLL: Duration = Duration::from_millis(1);

/// The steps of a migration under one VMM. The functions of [`crate::migration`] with the same names describe them.
#[expect(missing_docs, clippy::missing_errors_doc, reason = "see there")]
pub trait Mover {
    /// Refuses, with [`VmmError::Move`], a VM that its present process can never send.
    fn check_source(&self, _spec: &VmSpec) -> Result<(), VmmError> {
        Ok(())
    }
    /// Returns [`Offer`]'s `hardware`.
    fn offer(
        &self,
        spec: &VmSpec,
        accel: Accel,
        frozen: &mut Option<Frozen>,
    ) -> Result<serde_json::Value, VmmError>;
    fn send(
        &self,
        name: &str,
        to: &mut dyn Write,
        copying: &Copying<'_>,
        frozen: &mut Option<Frozen>,
    ) -> Result<(), VmmError>;
    fn receive(&self, offer: &Offer, from: &mut dyn Read, on_start: &dyn Fn(u32)) -> Result<(), VmmError>;
    fn go_on(&self, name: &str) -> Result<(), VmmError>;
}

/// A guest that has lost its VMM in a migration. Calling this gives it a new VMM on the same machine, and leaves it paused.
pub struct Frozen(pub(crate) Box<dyn Fn() -> Result<(), VmmError> + Send>);

/// A VM as it runs.
#[derive(Serialize, Deserialize)]
pub struct Offer {
    /// Its specification. The target replaces the sockets and taps.
    pub spec: VmSpec,
    /// Its disk for cloud-init, which another version of the program may make differently.
    #[serde(skip)]
    pub seed: Vec<u8>,
    pub(crate) vmm: VmmName,
    /// What defines that VMM on the source. The target only compares it with its own file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) file: Option<VmmFile>,
    pub(crate) accel: Accel,
    /// What the guest has that its specification does not say. Only its adapter reads this.
    pub(crate) hardware: serde_json::Value,
    /// The processor that the guest sees, unless it is emulated or a named model.
    pub(crate) processor: Option<Processor>,
}

/// What the sender of a VM shares with its caller.
pub struct Copying<'a> {
    /// The guest may be slowed down if it writes memory faster than that is copied.
    pub may_slow: bool,
    /// Bytes of memory that are still to copy.
    pub left: &'a AtomicU64,
    /// When the guest stopped. Cloud Hypervisor does not tell: before a write fails, the caller must set this if a disk has
    /// been stopped.
    pub stopped: &'a OnceLock<Instant>,
}

pub(crate) fn unmovable(why: impl ToString) -> VmmError {
    VmmError::Move(why.to_string())
}

pub(crate) fn seed(dir: &VmDir, spec: &VmSpec) -> Result<Vec<u8>, VmmError> {
    match spec.cloud_init {
        Some(_) => {
            std::fs::read(dir.seed()).map_err(VmmError::io("reading the disk for cloud-init", dir.seed()))
        }
        None => Ok(Vec::new()),
    }
}

/// The path for the socket of a copy, without a file, and the VMM's URL for it.
pub(crate) fn free_socket(dir: &VmDir) -> Result<(PathBuf, String), VmmError> {
    let path = dir.move_socket();
    // If removal fails, binding the socket reports the existing file.
    std::fs::remove_file(&path).ok();
    let seen = dir.seen_by(dir.user()?).move_socket();
    Ok((path, format!("unix:{}", seen.display())))
}

/// Has a VMM connect to a new socket, whose URL `ask` gets.
pub(crate) fn accept(
    dir: &VmDir,
    ask: impl FnOnce(String) -> Result<(), VmmError>,
) -> Result<UnixStream, VmmError> {
    use rustix::net::sockopt::{Timeout, set_socket_timeout};
    let (path, url) = free_socket(dir)?;
    let failed = || VmmError::io("waiting for the VMM", &path);
    let listener = UnixListener::bind(&path).map_err(failed())?;
    sockets::admit(dir, &path)?;
    ask(url)?;
    let accept = || {
        set_socket_timeout(&listener, Timeout::Recv, Some(Duration::from_secs(20)))?;
        with_timeouts(listener.accept()?.0)
    };
    accept().map_err(failed())
}

pub(crate) fn with_timeouts(stream: UnixStream) -> io::Result<UnixStream> {
    stream.set_read_timeout(Some(STEP_TIMEOUT))?;
    stream.set_write_timeout(Some(STEP_TIMEOUT))?;
    Ok(stream)
}

/// Copies until the end of `from`. Returns the number of bytes.
pub(crate) fn pump(from: impl Read, to: &mut dyn Write) -> io::Result<u64> {
    io::copy(&mut io::BufReader::with_capacity(BUFFER, from), to)
}
