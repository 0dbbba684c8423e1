//! One VM specification, several virtual machine monitors behind the trait [`Vmm`]: Cloud Hypervisor, QEMU, and those that root
//! defines in a file ([`Profile`]). Other code asks for a VMM's [`Feature`]s, never for its name.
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
mod catalog;
mod cloud_hypervisor;
mod command;
mod error;
mod feature;
pub mod guest;
mod jail;
mod kind;
mod lifecycle;
mod lines;
mod logs;
pub mod migration;
mod mover;
mod power_off;
mod process;
mod profile;
mod qemu;
mod reaper;
mod runtime;
pub mod spec;
mod timeout;
mod tpm;
mod unplug;
mod user_data;

use std::os::unix::net::UnixStream;
use std::path::PathBuf;

pub use accel::{Accel, auto_accelerator};
pub use backend::{BackendError, VIRTIO_BLK_F_RO, offered_features};
pub use catalog::{choose, find};
pub use error::VmmError;
pub use feature::Feature;
pub use jail::alone::renew_socket;
pub use jail::companion::{confine_self, confine_tool};
pub use jail::user::{FIRST_FREE_ID, lacks_free_ids};
pub use kind::{Firmware, VmmKind, VmmName};
pub use lifecycle::ASK_INTERVAL;
pub use mover::Mover;
pub use process::{Process, reset_oom_score};
pub use profile::{Profile, VMM_DIR_ENV};
pub use qemu::agent::{GuestAgent, freeze_timeout};
pub use qemu::findings::{cpu_models, misaligned_memory};
pub use qemu::uefi::secure_firmware;
pub use runtime::{Confinement, RUNTIME_ENV, RuntimeRoot, VmState, boot as boot_id};
use serde::Serialize;
pub use spec::{CloudInit, USER, USER_DATA_MAX, VmSpec, VolumeSpec};
pub use timeout::Timeout;
pub use tpm::obstacle as tpm_obstacle;
pub use user_data::check_user_data;

/// The result of [`Vmm::probe`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Probe {
    /// Which VMM.
    pub vmm: VmmName,
    /// Path of the program.
    pub binary: PathBuf,
    /// The first line of its `--version`.
    pub version: String,
    /// What the accelerator `auto` means on this machine.
    pub accel: Accel,
    /// The reason for that choice.
    pub accel_reason: String,
    /// What it has.
    pub features: Vec<Feature>,
    /// What the confinement of its next VM would lack, and why.
    pub gaps: Vec<String>,
    /// What this version of it cannot do, and how to mend that.
    pub outdated: Option<String>,
}

impl Probe {
    fn new(
        profile: &Profile,
        binary: PathBuf,
        version: String,
        (accel, accel_reason): (Accel, String),
        gaps: Vec<String>,
    ) -> Self {
        Probe {
            vmm: profile.name(),
            binary,
            version,
            accel,
            accel_reason,
            features: profile.features().to_vec(),
            gaps,
            outdated: None,
        }
    }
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

const NO_HOT_PLUG: &str = "it has no hot plug of disks; stop the VM first";

/// One virtual machine monitor. All calls block. Each can come from another process than the calls before it.
pub trait Vmm: Send + Sync {
    /// Which VMM it is, and what it has.
    fn profile(&self) -> &Profile;

    /// Its name.
    fn name(&self) -> VmmName {
        self.profile().name()
    }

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

    /// The same as [`Vmm::check`], before a running VM is stopped for this VMM. This may run programs.
    ///
    /// # Errors
    /// The start would fail.
    fn rehearse(&self, spec: &VmSpec) -> Result<(), VmmError> {
        self.probe()?;
        self.check(spec)
    }

    /// Starts the VM. Returns when the guest runs.
    ///
    /// # Errors
    /// The VM runs already, this machine cannot do what the specification asks for, or the VMM fails. After an error no new
    /// process is left running.
    fn start(&self, spec: &VmSpec) -> Result<Started, VmmError>;

    /// Asks the guest to power off, and kills the VM if that takes longer than `timeout`. If the timeout is cancelled or
    /// [sparing](Timeout::sparing), the VM is not killed, and the call fails.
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

    /// Whether the VM's last process has written that it exits because its guest has powered off.
    fn reports_power_off(&self, _name: &str) -> bool {
        false
    }

    /// The volumes of the running VM that are served, and to which the VMM will not connect again. This takes some
    /// seconds if there is a suspicion.
    fn lost_volumes(&self, _name: &str) -> Vec<String> {
        Vec::new()
    }

    /// Whether [`Vmm::lost_volumes`] may find one now or soon. This is quick.
    fn may_lose_volumes(&self, _name: &str) -> bool {
        false
    }

    /// Makes a VMM set up its disks again that has connected to a new process of the node, and sends nothing. Returns whether it
    /// has tried: a paused guest needs no help.
    ///
    /// # Errors
    /// The VMM does not answer, or a volume is not served. The guest may be left paused.
    fn restart_disks(&self, _name: &str) -> Result<bool, VmmError> {
        Ok(false)
    }

    /// Connects to the first serial port of a running VM. It serves one program at a time.
    ///
    /// # Errors
    /// The VM is being started, or its serial port goes only to a file.
    fn console(&self, _name: &str) -> Result<UnixStream, VmmError> {
        Err(self.profile().unsupported("its serial port takes no input"))
    }

    /// What moves its guests, if it has [`Feature::Move`].
    fn mover(&self) -> Option<&dyn Mover> {
        None
    }

    /// Stops the VM's virtual CPUs.
    ///
    /// # Errors
    /// The VM does not run under this VMM, or the VMM refuses.
    fn pause(&self, _name: &str) -> Result<(), VmmError> {
        Err(Feature::Pause.missing_in(&self.name(), None))
    }

    /// Lets the VM's virtual CPUs run again.
    ///
    /// # Errors
    /// The VM does not run under this VMM, or the VMM refuses.
    fn resume(&self, _name: &str) -> Result<(), VmmError> {
        Err(Feature::Pause.missing_in(&self.name(), None))
    }

    /// Adds a volume to the running VM, and to the specification kept in its runtime directory.
    ///
    /// # Errors
    /// The VM does not run under this VMM, the volume cannot be attached, or the VMM refuses.
    fn add_volume(&self, _name: &str, _volume: &VolumeSpec) -> Result<(), VmmError> {
        Err(self.profile().unsupported(NO_HOT_PLUG))
    }

    /// Removes a volume from the running VM as soon as the guest releases it, and from the specification kept in the VM's
    /// runtime directory.
    ///
    /// # Errors
    /// The VM does not run under this VMM or has no such volume, or the guest does not release the volume within `timeout`.
    fn remove_volume(&self, _name: &str, _volume: &str, _timeout: Timeout<'_>) -> Result<(), VmmError> {
        Err(self.profile().unsupported(NO_HOT_PLUG))
    }

    /// Whether the guest still has a volume that it was asked to release. If not, [`Vmm::remove_volume`] completes the removal.
    ///
    /// # Errors
    /// The VM does not run under this VMM, or the VMM does not answer.
    fn holds_volume(&self, _name: &str, _volume: &str) -> Result<bool, VmmError> {
        Ok(true)
    }
}

/// Connects to the first serial port of a running VM. See [`Vmm::console`].
///
/// # Errors
/// The VM does not run, or has no console.
pub fn console(root: &RuntimeRoot, name: &str) -> Result<UnixStream, VmmError> {
    let state = root.vm(name).require_running()?;
    state.vmm.adapter(root.clone()).console(name)
}

/// Entry point for fuzzing the files of VMs and VMMs. No input may cause a panic.
pub fn fuzz_spec(data: &[u8]) {
    if let Ok(text) = std::str::from_utf8(data) {
        spec::fuzz(text);
        profile::fuzz(text);
    }
}

/// Moves a VM to another VMM: shuts it down under `from`, and starts it with the same volumes under `to`. If the start fails,
/// the VM is left stopped and its volumes are intact, so that it can be started again under either.
///
/// # Errors
/// `to` cannot run the VM (then the VM still runs), or [`Vmm::stop`] or [`Vmm::start`] fails.
pub fn swap<'a>(
    spec: &VmSpec,
    from: &dyn Vmm,
    to: &dyn Vmm,
    timeout: impl Into<Timeout<'a>>,
) -> Result<(Stopped, Started), VmmError> {
    spec.check()?;
    to.rehearse(spec)?;
    let stopped = from.stop(&spec.name, timeout.into())?;
    Ok((stopped, to.start(spec)?))
}
