//! One VM specification, several virtual machine monitors: Cloud Hypervisor and QEMU behind the trait [`Vmm`].
//!
//! A VM outlives the command that started it: its process has its own session, and a runtime directory ([`RuntimeRoot`])
//! by which every later command finds it. Its disks are vhost-user-blk sockets of the data plane. The VMM itself holds no
//! data, so the same VM can continue under another VMM ([`swap`]).
//!
//! Invariants: under one runtime root, at most one process runs a VM. If the machine lacks something that the VM needs, the
//! start is refused with the reason. If there is a slower way, it is used, and the user is told ([`Started::notices`]).
//!
//! Not done here: supervision and restart, which are the control plane's work, and the decision where a guest goes on after its [`migration`].
//! The adapters know only the sockets of volumes.

mod accel;
mod backend;
mod binary;
mod cloud_hypervisor;
mod cloud_hypervisor_config;
mod error;
pub mod guest;
mod jail;
mod lifecycle;
mod lines;
mod logs;
mod lost;
pub mod migration;
mod process;
mod qemu;
mod qemu_arguments;
mod reaper;
mod runtime;
pub mod spec;
mod terminal;
mod timeout;
mod tpm;
mod uefi;
mod user_data;

use std::fmt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

pub use accel::{Accel, auto_accelerator};
pub use backend::{BackendError, VIRTIO_BLK_F_RO, offered_features};
pub use cloud_hypervisor::CloudHypervisor;
pub use error::VmmError;
pub use jail::companion::{confine_self, confine_tool};
pub use jail::user::{FIRST_FREE_ID, lacks_free_ids};
pub use process::{Process, reset_oom_score};
pub use qemu::Qemu;
pub use qemu::agent::GuestAgent;
pub use runtime::{Confinement, RUNTIME_ENV, RuntimeRoot, VmState, boot as boot_id};
use serde::{Deserialize, Serialize};
pub use spec::{CloudInit, USER, USER_DATA_MAX, VmSpec, VolumeSpec, fuzz_spec};
pub use timeout::Timeout;
pub use uefi::secure_firmware;
pub use user_data::check_user_data;

/// The supported virtual machine monitors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum VmmKind {
    /// Cloud Hypervisor.
    CloudHypervisor,
    /// QEMU.
    Qemu,
}

impl VmmKind {
    /// All of them, the preferred one first.
    pub const ALL: [VmmKind; 2] = [VmmKind::CloudHypervisor, VmmKind::Qemu];

    /// The adapter for this VMM. It manages the VMs under `root`.
    pub fn adapter(self, root: RuntimeRoot) -> Box<dyn Vmm> {
        match self {
            VmmKind::CloudHypervisor => Box::new(CloudHypervisor::new(root)),
            VmmKind::Qemu => Box::new(Qemu::new(root)),
        }
    }
}

impl fmt::Display for VmmKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            VmmKind::CloudHypervisor => "cloud-hypervisor",
            VmmKind::Qemu => "qemu",
        })
    }
}

impl std::str::FromStr for VmmKind {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        VmmKind::ALL
            .into_iter()
            .find(|kind| kind.to_string() == text)
            .ok_or_else(|| format!("{text:?} is not a known VMM; use cloud-hypervisor or qemu"))
    }
}

/// The result of [`Vmm::probe`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Probe {
    /// Which VMM.
    pub vmm: VmmKind,
    /// Path of the program.
    pub binary: PathBuf,
    /// The first line of its `--version`.
    pub version: String,
    /// What the accelerator `auto` means on this machine.
    pub accel: Accel,
    /// The reason for that choice.
    pub accel_reason: String,
}

/// The result of [`Vmm::start`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Started {
    /// The VMM's process.
    pub process: Process,
    /// How guest instructions are executed.
    pub accel: Accel,
    /// Messages for the user, such as that the guest is emulated, and why.
    pub notices: Vec<String>,
}

/// The result of [`Vmm::stop`] and [`Vmm::kill`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stopped {
    /// The guest powered itself off.
    Graceful,
    /// The VM was killed, because the guest did not power itself off in time or because that was requested.
    Killed,
    /// The VM was not running.
    WasNotRunning,
}

/// The state of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VmStatus {
    /// The VM's name.
    pub name: String,
    /// Whether it runs.
    pub phase: Phase,
    /// The VMM's process, if there is one.
    pub process: Option<Process>,
    /// How guest instructions are executed, if there is a process.
    pub accel: Option<Accel>,
    /// How the process is confined, if there is one.
    pub confinement: Option<Confinement>,
}

/// The phases of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// There is no process.
    Stopped,
    /// The VMM runs, but the guest has not begun.
    Starting,
    /// The guest runs.
    Running,
    /// The guest is paused.
    Paused,
    /// The guest is suspended to memory. It continues when it is woken.
    Asleep,
    /// The VMM runs, but the guest has ended or failed. The text is the VMM's name for this state.
    Ended(String),
}

/// One virtual machine monitor. All calls block. Each can come from another process than the calls before it.
pub trait Vmm: Send + Sync {
    /// The kind of VMM.
    fn kind(&self) -> VmmKind;

    /// Finds the VMM's program and asks for its version.
    ///
    /// # Errors
    /// The program is not installed or does not run.
    fn probe(&self) -> Result<Probe, VmmError>;

    /// Checks that this VMM can run the VM on this machine. It only looks for files and devices, and starts no process.
    ///
    /// # Errors
    /// The program, KVM, a firmware, a file or a tap device is missing, or the VMM does not have a device of the VM.
    fn check(&self, spec: &VmSpec) -> Result<(), VmmError>;

    /// Starts the VM. Returns when the guest runs.
    ///
    /// # Errors
    /// The VM runs already, this machine cannot do what the specification asks for, or the VMM fails. After an error no new
    /// process is left running.
    fn start(&self, spec: &VmSpec) -> Result<Started, VmmError>;

    /// Asks the guest to power off, and kills the VM if that takes longer than `timeout`. If the timeout is cancelled, the VM
    /// is not killed.
    ///
    /// # Errors
    /// The VM runs under another VMM or cannot be killed, the timeout was cancelled, or the guest is paused and cannot
    /// resume because one of its volumes is not served.
    fn stop(&self, name: &str, timeout: Timeout<'_>) -> Result<Stopped, VmmError>;

    /// Kills the VM at once. This works even while another command has locked the VM.
    ///
    /// # Errors
    /// The VM runs under another VMM, or cannot be killed.
    fn kill(&self, name: &str) -> Result<Stopped, VmmError>;

    /// The state of the VM.
    ///
    /// # Errors
    /// The VM runs under another VMM, or the VMM does not answer.
    fn status(&self, name: &str) -> Result<VmStatus, VmmError>;

    /// The volumes of the running VM that are served, and to which the VMM will not connect again. This takes some
    /// seconds if there is a suspicion.
    fn lost_volumes(&self, _name: &str) -> Vec<String> {
        Vec::new()
    }

    /// Stops the VM's virtual CPUs.
    ///
    /// # Errors
    /// The VM does not run under this VMM, or the VMM refuses.
    fn pause(&self, name: &str) -> Result<(), VmmError>;

    /// Lets the VM's virtual CPUs run again.
    ///
    /// # Errors
    /// The VM does not run under this VMM, or the VMM refuses.
    fn resume(&self, name: &str) -> Result<(), VmmError>;

    /// Adds a volume to the running VM, and to the specification kept in its runtime directory.
    ///
    /// # Errors
    /// The VM does not run under this VMM, the volume cannot be attached, or the VMM refuses.
    fn add_volume(&self, name: &str, volume: &VolumeSpec) -> Result<(), VmmError>;

    /// Removes a volume from the running VM as soon as the guest releases it, and from the specification kept in the VM's
    /// runtime directory.
    ///
    /// # Errors
    /// The VM does not run under this VMM or has no such volume, or the guest does not release the volume within `timeout`.
    fn remove_volume(&self, name: &str, volume: &str, timeout: Timeout<'_>) -> Result<(), VmmError>;
}

/// The first VMM that is installed and can run the VM, and a notice if an installed one was passed over. If none can, the last
/// that is installed: its start fails with the reason.
///
/// `needs_bios` tells whether a disk boots only by a BIOS, which only QEMU has. It is asked only if that decides.
pub fn choose(
    root: &RuntimeRoot,
    spec: &VmSpec,
    needs_bios: impl Fn(&VolumeSpec) -> bool,
) -> Option<(Box<dyn Vmm>, Option<String>)> {
    let boot = &spec.boot;
    let leaves_firmware_open = boot.kernel.is_none() && boot.firmware.is_none() && !boot.uefi;
    let mut kinds = VmmKind::ALL;
    if spec.boot.variables.is_some() || spec.agent || spec.generation_id {
        // Only QEMU has these.
        kinds.sort_by_key(|kind| *kind != VmmKind::Qemu);
    }
    let adapters = kinds.into_iter().map(|kind| kind.adapter(root.clone()));
    let (mut last, mut reason) = (None, None);
    for vmm in adapters.filter(|vmm| vmm.probe().is_ok()) {
        let checked = vmm.check(spec).and_then(|()| match spec.volumes.first() {
            Some(disk)
                if vmm.kind() == VmmKind::CloudHypervisor && leaves_firmware_open && needs_bios(disk) =>
            {
                Err(VmmError::Unsupported {
                    kind: vmm.kind(),
                    problem: format!("it has no BIOS, and volume {} has no EFI partition", disk.name),
                })
            }
            _ => Ok(()),
        });
        match checked {
            Ok(()) => {
                let notice = reason.map(|reason| format!("{} is used, because {reason}", vmm.kind()));
                return Some((vmm, notice));
            }
            Err(error) => (last, reason) = (Some((vmm, None)), Some(error)),
        }
    }
    last
}

/// The adapter of the VMM that runs the VM `name`. `None` if the VM does not run.
///
/// # Errors
/// The runtime directory is damaged.
pub fn find(root: &RuntimeRoot, name: &str) -> Result<Option<Box<dyn Vmm>>, VmmError> {
    Ok(root.running(name)?.map(|state| state.vmm.adapter(root.clone())))
}

/// Connects to the first serial port of a running VM. It serves one program at a time.
///
/// # Errors
/// The VM does not run or is being started, or it has a `serial_log` under Cloud Hypervisor.
pub fn console(root: &RuntimeRoot, name: &str) -> Result<UnixStream, VmmError> {
    let dir = root.vm(name);
    let socket = dir.serial_socket();
    // Earlier versions have given Cloud Hypervisor a socket, too.
    if !socket.exists() && dir.require(VmmKind::CloudHypervisor).is_ok() {
        return cloud_hypervisor::console(&dir);
    }
    // A VMM that accepts nothing must not hold up the consoles of others.
    backend::connect(&socket, std::time::Duration::from_secs(1))
        .and_then(|stream| stream.set_write_timeout(None).map(|()| stream))
        .map_err(VmmError::io("connecting to the serial port", socket))
}

/// Moves a VM to the other VMM: shuts it down under `from`, and starts it with the same volumes under `to`. If the start fails,
/// the VM is left stopped and its volumes are intact, so that it can be started again under either.
///
/// # Errors
/// `to` cannot run the VM (then the VM still runs), or [`Vmm::stop`] or [`Vmm::start`] fails.
pub fn swap(
    spec: &VmSpec,
    from: &dyn Vmm,
    to: &dyn Vmm,
    timeout: Duration,
) -> Result<(Stopped, Started), VmmError> {
    spec.check()?;
    to.probe()?;
    to.check(spec)?;
    let stopped = from.stop(&spec.name, timeout.into())?;
    Ok((stopped, to.start(spec)?))
}
