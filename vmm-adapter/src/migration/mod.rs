//! Copies a running VM to a VMM on another machine, as one stream of bytes in one direction.
//!
//! Invariants:
//! * After a copy that has succeeded, neither guest runs before [`go_on`] is called for it. The caller decides which.
//! * After a copy that has failed, only the source's guest can go on.

mod cloud_hypervisor;
mod messages;
mod processor;
mod qemu;

use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

pub use cloud_hypervisor::Frozen;
use processor::Processor;
use serde::{Deserialize, Serialize};

use crate::jail::sockets;
use crate::qemu_arguments::Hardware;
use crate::runtime::VmDir;
use crate::{Accel, Phase, RuntimeRoot, VmSpec, VmState, VmmError, VmmKind};

/// The VMM stops the guest when the rest of its memory takes so many milliseconds to copy.
pub const DOWNTIME_MS: u32 = 200;
/// Bytes that are passed on at a time.
const BUFFER: usize = 256 << 10;
/// Time for a VMM to do its next step. It may wait for the guest's requests, which fail after two minutes.
const STEP_TIMEOUT: Duration = Duration::from_secs(150);
/// Pause between two checks while the guest stands still.
const POLL: Duration = Duration::from_millis(1);

/// A VM as it runs.
#[derive(Serialize, Deserialize)]
pub struct Offer {
    /// Its specification. The target replaces the sockets and taps.
    pub spec: VmSpec,
    /// Its disk for cloud-init, which another version of the program may make differently.
    #[serde(skip)]
    pub seed: Vec<u8>,
    vmm: VmmKind,
    accel: Accel,
    /// Under QEMU.
    hardware: Option<Hardware>,
    /// The processor that the guest sees, unless it is emulated or a named model.
    processor: Option<Processor>,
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

fn running(root: &RuntimeRoot, name: &str) -> Result<VmState, VmmError> {
    root.running(name)?.ok_or_else(|| VmmError::NotRunning {
        name: name.to_owned(),
    })
}

fn unmovable(why: impl ToString) -> VmmError {
    VmmError::Move(why.to_string())
}

/// Describes a running VM, and makes it ready to be sent. That may give it a new process.
///
/// # Errors
/// The VM cannot be moved. Call [`go_on`] then.
pub fn offer(root: &RuntimeRoot, name: &str, frozen: &mut Option<Frozen>) -> Result<Offer, VmmError> {
    let (VmState { vmm, accel, .. }, spec, dir) = (running(root, name)?, root.spec(name)?, root.vm(name));
    let hardware = match vmm {
        VmmKind::Qemu => Some(qemu::hardware(&dir, &spec, accel)?),
        VmmKind::CloudHypervisor => cloud_hypervisor::prepare(root, &spec, frozen).map(|()| None)?,
    };
    let processor = (accel == Accel::Kvm && spec.cpu_model().is_none()).then(Processor::here);
    Ok(Offer {
        seed: seed(&dir, &spec)?,
        spec,
        vmm,
        accel,
        hardware,
        processor,
    })
}

fn seed(dir: &VmDir, spec: &VmSpec) -> Result<Vec<u8>, VmmError> {
    match spec.cloud_init {
        Some(_) => {
            std::fs::read(dir.seed()).map_err(VmmError::io("reading the disk for cloud-init", dir.seed()))
        }
        None => Ok(Vec::new()),
    }
}

/// Refuses a VM whose guest does not run. [`go_on`] would start it.
///
/// # Errors
/// The reason, and what to do.
pub fn check_runs(root: &RuntimeRoot, name: &str) -> Result<(), VmmError> {
    match running(root, name)?.vmm.adapter(root.clone()).status(name)?.phase {
        Phase::Running => Ok(()),
        Phase::Paused => Err(unmovable(format!(
            "it is paused: `unibody vm resume {name}` lets it run"
        ))),
        Phase::Asleep => Err(unmovable("its guest is suspended: wake it first")),
        _ => Err(unmovable("its guest does not run")),
    }
}

/// Sends a VM. An error of `to` ends the copy. If the VMM has had to be killed, `frozen` has the guest.
///
/// # Errors
/// The copy is not complete. Call [`go_on`] then.
pub fn send(
    root: &RuntimeRoot,
    name: &str,
    to: &mut dyn Write,
    copying: &Copying<'_>,
    frozen: &mut Option<Frozen>,
) -> Result<(), VmmError> {
    match running(root, name)?.vmm {
        VmmKind::Qemu => qemu::send(&root.vm(name), to, copying),
        VmmKind::CloudHypervisor => cloud_hypervisor::send(&root.vm(name), to, copying, frozen),
    }
}

/// Starts a VMM that loads a VM, and leaves it paused. `from` is first read when the VMM is ready. `on_start` gets the
/// process id before that.
///
/// # Errors
/// The VM is not loaded. No process is left.
pub fn receive(
    root: &RuntimeRoot,
    offer: &Offer,
    from: &mut dyn Read,
    on_start: &dyn Fn(u32),
) -> Result<(), VmmError> {
    offer.spec.check()?;
    offer.vmm.adapter(root.clone()).check(&offer.spec)?;
    if let Some(why) = offer
        .processor
        .as_ref()
        .and_then(|seen| seen.misfit(&Processor::here()))
    {
        return Err(unmovable(why));
    }
    let dir = root.vm(&offer.spec.name);
    match &offer.hardware {
        Some(hardware) => qemu::receive(&dir, offer, hardware, from, on_start),
        None => cloud_hypervisor::receive(&dir, offer, from, on_start),
    }
}

/// Lets the guest of a source or target run, wherever its copy has ended. Its volumes must be served.
///
/// # Errors
/// The guest is lost.
pub fn go_on(root: &RuntimeRoot, name: &str, frozen: Option<Frozen>) -> Result<(), VmmError> {
    if let Some(frozen) = frozen {
        cloud_hypervisor::revive(root, &root.spec(name)?, &frozen)?;
    }
    match running(root, name)?.vmm {
        VmmKind::Qemu => qemu::go_on(&root.vm(name)),
        VmmKind::CloudHypervisor => cloud_hypervisor::go_on(&root.vm(name)),
    }
}

/// The path for the socket of a copy, without a file, and the VMM's URL for it.
fn free_socket(dir: &VmDir) -> Result<(PathBuf, String), VmmError> {
    let path = dir.move_socket();
    // If removal fails, binding the socket reports the existing file.
    std::fs::remove_file(&path).ok();
    let seen = dir.seen_by(dir.user()?).move_socket();
    Ok((path, format!("unix:{}", seen.display())))
}

/// Has a VMM connect to a new socket, whose URL `ask` gets.
fn accept(dir: &VmDir, ask: impl FnOnce(String) -> Result<(), VmmError>) -> Result<UnixStream, VmmError> {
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

fn with_timeouts(stream: UnixStream) -> io::Result<UnixStream> {
    stream.set_read_timeout(Some(STEP_TIMEOUT))?;
    stream.set_write_timeout(Some(STEP_TIMEOUT))?;
    Ok(stream)
}

/// Copies until the end of `from`. Returns the number of bytes.
fn pump(from: impl Read, to: &mut dyn Write) -> io::Result<u64> {
    io::copy(&mut io::BufReader::with_capacity(BUFFER, from), to)
}
