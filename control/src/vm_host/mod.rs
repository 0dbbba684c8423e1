//! The interface through which the control plane runs VMs.
//!
//! `vms::host` implements [`VmHost`] with real VMMs, and tests have a fake. Its calls may take long,
//! so the agent makes them on threads of their own, and changes each VM by one call at a time. A call that only waits
//! for a guest can be cancelled.
//!
//! A VM that was moved away may keep running here for a while, because it may be ended late. That is harmless: its
//! volumes have another owner, so their replicas refuse every write of the old process.

mod guest;
mod mover;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

pub use guest::{NodeVolumes, Quiesced};
pub use mover::{Progress, VmMover};
use unibody_client::api::{Cause, Problem};
use unibody_client::vm_control::{GuestReport, VmAct, VmChange, VmNeeds};

/// The error while the node does not serve a volume in the way that its VM needs.
pub(crate) fn not_served(volume: &str) -> Problem {
    Cause::NotServed.because(format!("volume {volume} is not served on this node"))
}

/// A network interface that a node has prepared for the start of a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmNic {
    /// The tap device. It exists.
    pub tap: String,
    /// The guest's hardware address, as in `52:54:00:12:34:56`. If absent, the definition or the VMM chooses it.
    pub mac: Option<String>,
    /// The MTU that the guest is told, if any.
    pub mtu: Option<u16>,
}

/// What a VM needs of the export of one of its volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VmDisk {
    /// The guest may only read.
    pub is_read_only: bool,
    /// Its serial number, if that is not made of the volume's name.
    pub serial: Option<String>,
}

/// The log of a VM's first serial port.
#[derive(Clone, Debug)]
pub struct VmConsole {
    /// What the guest has written. The file may be missing.
    pub log: PathBuf,
    /// The file only serves the console, and may be emptied.
    pub is_log_ours: bool,
}

/// Runs VMs on this machine. The VMs keep running when the node's process ends.
pub trait VmHost: Send + Sync {
    /// Parses a definition in the form in which users write it. Returns the resources that it asks for, and the same
    /// definition as a JSON object.
    ///
    /// # Errors
    /// If the text is not a valid definition: what is wrong, and what to write instead.
    fn check(&self, text: &str) -> Result<(VmNeeds, String), String>;

    /// Completes a definition from [`VmHost::check`] with what makes the VM the same machine as under its definition
    /// `before`, or else a new machine, whose identity is made of `random`. `is_taken` tells whether the definition of another VM contains a text.
    ///
    /// # Errors
    /// If a definition cannot be read.
    fn identify(
        &self,
        definition: String,
        _before: Option<&str>,
        _random: u128,
        _is_taken: &dyn Fn(&str) -> bool,
    ) -> Result<String, String> {
        Ok(definition)
    }

    /// Starts a VM whose volumes are served at these sockets. Succeeds if the VM already runs. `nics` has one
    /// entry for each of [`VmNeeds::nics`]. It may be empty if the definition names only tap devices. `generation` is
    /// [that of the VM](unibody_state::Vm::generation).
    ///
    /// # Errors
    /// If the VM does not run afterwards: the reason.
    fn start(
        &self,
        definition: &str,
        volumes: &[(String, PathBuf)],
        nics: &[VmNic],
        generation: u64,
    ) -> Result<(), String>;

    /// The specification in a definition, as JSON with the keys of its TOML.
    ///
    /// # Errors
    /// If the definition cannot be read.
    fn spec_of(&self, definition: &str) -> Result<serde_json::Value, String> {
        serde_json::from_str(definition).map_err(|error| error.to_string())
    }

    /// To be called once the node's control state is current. Until then SATA disks, UEFI variables and TPMs wait.
    fn connect(&self, _volumes: Box<dyn NodeVolumes>) {}

    /// What there is to say about a running VM that has this definition by now. The call does not block.
    fn report(&self, _name: &str, _definition: &str) -> GuestReport {
        GuestReport::default()
    }

    /// The VM that ran with a volume at the last [`VmHost::running`]. An edit may have taken that from its definition.
    fn guest_with(&self, _volume: &str) -> Option<String> {
        None
    }

    /// A checksum of the firmware for Secure Boot, as of the last [`VmHost::running`]. The call does not block.
    fn firmware(&self) -> Option<u32> {
        None
    }

    /// Prepares a VM for a snapshot: freezes its file systems, and saves its TPM and UEFI variables. What fails becomes an event.
    /// `None` if there is nothing to do.
    fn quiesce(&self, _name: &str, _definition: &str) -> Option<Box<dyn Quiesced>> {
        None
    }

    /// What this machine lacks to run a VM: a VMM, a firmware, a file, or a tap device of the operator. Each text says
    /// what to do. The call only looks for files and starts no process.
    fn lacks(&self, _definition: &str) -> Vec<String> {
        Vec::new()
    }

    /// The values of a definition from [`VmHost::check`] that reach a node's files, devices or ports, each as `key = value`. Only
    /// admins may add them.
    fn privileges(&self, _definition: &str) -> Result<Vec<String>, String> {
        Ok(Vec::new())
    }

    /// The name of a definition's VMM, if that is one which nodes define in a file.
    fn defined_vmm(&self, _definition: &str) -> Option<String> {
        None
    }

    /// Why that VMM cannot run the VM, if a node lists it with these `features`.
    fn misfit(&self, _definition: &str, _features: &serde_json::Value) -> Option<String> {
        None
    }

    /// How a definition gives the guest a volume. The call does not block.
    fn defined_disk(&self, _definition: &str, _volume: &str) -> VmDisk {
        VmDisk::default()
    }

    /// How the process of a VM has a volume. `None` if the VM does not run with that volume.
    fn running_disk(&self, _name: &str, _volume: &str) -> Option<VmDisk> {
        None
    }

    /// Ends a VM: asks its guest to shut down, and kills the VM if it still runs after `timeout`. Succeeds if the VM
    /// does not run. Once `cancelled` is set, the call stops waiting and leaves the VM as it is.
    ///
    /// # Errors
    /// If the VM still runs.
    fn stop(&self, name: &str, timeout: Duration, cancelled: &AtomicBool) -> Result<(), String>;

    /// Asks the guest of a VM to shut down, and waits up to `timeout` for that. The VM is never killed.
    ///
    /// # Errors
    /// If the guest could not be asked.
    fn ask_to_stop(&self, name: &str, timeout: Duration, cancelled: &AtomicBool) -> Result<(), String>;

    /// Whether the guest of a VM that has ended has powered itself off, and the VM is to stay stopped by its definition.
    fn stays_off(&self, _name: &str, _definition: &str) -> bool {
        false
    }

    /// Applies a change to a definition. `definition` and the result have the form that [`VmHost::check`] returns.
    ///
    /// # Errors
    /// If the change is not possible: the reason.
    fn amend(&self, definition: &str, change: &VmChange) -> Result<(VmNeeds, String), String>;

    /// Carries out an action on a running VM. `socket` is the socket of the volume that is to be added. Once
    /// `cancelled` is set, the call stops waiting for the guest. The answer to [`VmAct::Status`] has the names of the
    /// VM's volumes in `volumes`.
    ///
    /// # Errors
    /// If the action was not carried out: the reason, and what to do.
    fn act(
        &self,
        name: &str,
        act: &VmAct,
        socket: Option<&Path>,
        cancelled: &AtomicBool,
    ) -> Result<serde_json::Value, Problem>;

    /// Lets each VM that starts from now on have a user of its own. Such a VM depends on [`VmHost::renew_sockets`].
    fn give_users(&self) {}

    /// To be called when a volume of a VM has got a new socket. The call does not wait for the VMM.
    ///
    /// # Errors
    /// If the VM runs and cannot reach the socket: the reason.
    fn renew_sockets(&self, _name: &str, _volume: &str) -> Result<(), String> {
        Ok(())
    }

    /// Where the log of a VM's first serial port is, if it has such a port.
    fn console(&self, _name: &str) -> Option<VmConsole> {
        None
    }

    /// Connects to that port, if that is possible now. A VMM accepts one connection.
    fn connect_console(&self, _name: &str) -> Option<std::os::unix::net::UnixStream> {
        None
    }

    /// The Unix socket on which the VMM of a running VM speaks VNC. It accepts several connections.
    ///
    /// # Errors
    /// If there is none: the reason, and what to do.
    fn vnc(&self, name: &str) -> Result<PathBuf, String> {
        Err(format!("VM {name} has no display"))
    }

    /// The process id of the VMM, if the VM runs.
    fn pid(&self, _name: &str) -> Option<u32> {
        None
    }

    /// The names of the paused VMs, as of the last [`VmHost::running`] or [`VmHost::act`]. The call does not block.
    fn paused(&self) -> Vec<String> {
        Vec::new()
    }

    /// The VMs that lack a part of the confinement, as of the last [`VmHost::running`]. The call does not block.
    fn unconfined(&self) -> Vec<String> {
        Vec::new()
    }

    /// What is wrong with VMs that run, as of the last [`VmHost::running`]. The call does not block.
    fn troubles(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// What hurts all VMs of this machine, as of the last [`VmHost::running`]. The call does not block.
    fn notices(&self) -> Vec<String> {
        Vec::new()
    }

    /// Has the next [`VmHost::running`] limit these VMs to so many percent of a core, and no others. A failure is among the
    /// [`VmHost::troubles`]. The call does not block.
    fn limit_cpu(&self, _percent: BTreeMap<String, u32>) {}

    /// What has happened to VMs since the last call: the name of each, and the text of an event. The call does not
    /// block.
    fn take_events(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// The VMs of which this machine has files, as of the last [`VmHost::running`]. The call does not block.
    fn kept(&self) -> Vec<String> {
        Vec::new()
    }

    /// Removes the files of a VM that was deleted.
    ///
    /// # Errors
    /// If some are left.
    fn forget(&self, _name: &str) -> Result<(), String> {
        Ok(())
    }

    /// What moves running VMs, if this host can.
    fn mover(&self) -> Option<&dyn VmMover> {
        None
    }

    /// The VMMs on this machine. For those that cannot be used, the reason is included.
    fn vmms(&self) -> serde_json::Value;

    /// The names of the VMs that this node started and that still run.
    ///
    /// # Errors
    /// If that cannot be determined.
    fn running(&self) -> Result<Vec<String>, String>;
}
