//! The adapter for Cloud Hypervisor.
//!
//! The command line of the VMM has only its API socket. Requests create and boot the VM, so a refusal is an answer that can be
//! shown to the user, not a line in a log.
//!
//! Cloud Hypervisor has no emulation. It needs KVM even where KVM is slow, and the user is told about that.

mod api;
mod config;
mod lost;
mod messages;
mod moves;
pub(crate) mod terminal;
#[cfg(test)]
mod tests;

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use api::Api;
use cloud_hypervisor_client::apis::DefaultApi;
use config::{address, config, device_id, disk};

use crate::accel::{KvmSigns, no_kvm, open_kvm};
use crate::binary::{Binary, version};
use crate::jail::{self, Jail, Needs, sockets};
use crate::lifecycle::{self, Launch};
use crate::process::Process;
use crate::runtime::{RuntimeRoot, VmDir};
use crate::{
    Accel, Feature, Mover, Phase, Probe, Profile, Started, Stopped, Timeout, VmSpec, VmStatus, Vmm, VmmError,
    VmmKind, VmmName, VolumeSpec, unplug,
};

const KIND: VmmName = VmmKind::CloudHypervisor.name();
const BINARY: Binary = Binary {
    variable: "UNIBODY_CLOUD_HYPERVISOR",
    name: "cloud-hypervisor",
};
/// The first version that keeps a device at the PCI address that it is given.
const VERSION_WITH_ADDRESSES: u32 = 52;
/// The first version that can leave a guest paused after a move.
const VERSION_WITH_MOVES: u32 = 53;
/// The first version that copies all pages of the frames which a guest receives during a move.
const VERSION_WITH_NIC_MOVES: u32 = 54;
/// Paths of the firmware that boots a disk, tried in this order. Cloud Hypervisor does not include one.
const FIRMWARE: [&str; 7] = [
    "/usr/local/share/cloud-hypervisor/CLOUDHV.fd",
    "/usr/share/cloud-hypervisor/CLOUDHV.fd",
    "/usr/local/share/cloud-hypervisor/hypervisor-fw",
    "/usr/share/cloud-hypervisor/hypervisor-fw",
    // Debian's package cloudhv-efi-x86-64.
    "/usr/share/cloudhv-efi-x86-64/CLOUDHV.fd",
    // The package edk2-cloud-hypervisor of its makers.
    "/usr/share/cloud-hypervisor/CLOUDHV_EFI.fd",
    // Our own package.
    "/usr/lib/unibody/CLOUDHV.fd",
];
/// Time for the VMM to report the console's path. The consoles of other VMs wait meanwhile.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time from the start of the VMM until its API answers.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The smallest MTU that Cloud Hypervisor takes.
const MTU_MIN: u16 = 1280;

/// The adapter for Cloud Hypervisor.
#[derive(Clone)]
pub(crate) struct CloudHypervisor {
    pub(crate) root: RuntimeRoot,
    pub(crate) profile: Profile,
}

impl CloudHypervisor {
    fn with<T>(&self, name: &str, work: impl FnOnce(&Api<'_>) -> Result<T, VmmError>) -> Result<T, VmmError> {
        let dir = self.root.vm(name);
        dir.require(&self.name())?;
        work(&Api::new(&dir)?)
    }

    fn program(&self) -> Result<PathBuf, VmmError> {
        let program = BINARY.of(&self.profile)?;
        jail::require_no_gaps(&self.root, &self.profile, &program, Accel::Kvm).map(|()| program)
    }

    fn accel(&self) -> Result<(Accel, Option<String>), VmmError> {
        let chosen = KvmSigns::read().only_kvm();
        chosen.map_err(|problem| self.profile.unsupported(problem))
    }

    /// The firmware that boots the VM, if the VM has no kernel.
    fn firmware(&self, spec: &VmSpec) -> Result<Option<PathBuf>, VmmError> {
        if spec.boot.firmware.is_some() || spec.boot.kernel.is_some() {
            return Ok(spec.boot.firmware_for(self.profile.kind()).cloned());
        }
        let found = FIRMWARE.into_iter().find(|path| Path::new(path).exists());
        let problem = format!(
            "it needs a firmware to boot a disk, and there is none at {}; install one there or the package cloudhv-efi-x86-64, or use qemu",
            FIRMWARE[0]
        );
        found
            .map(|path| Some(path.into()))
            .ok_or(self.profile.unsupported(problem))
    }

    /// Starts a VMM, and calls `bring_up` when its API answers.
    fn launch(
        &self,
        dir: &VmDir,
        spec: &VmSpec,
        seed: Option<&[u8]>,
        bring_up: impl FnOnce(&Process, serde_json::Value) -> Result<(), VmmError>,
    ) -> Result<Process, VmmError> {
        let needs = || {
            // It would otherwise have to create the API's lock file itself.
            std::fs::File::create(dir.api_lock()).map_err(VmmError::io("creating", dir.api_lock()))?;
            Ok(Needs {
                firmware: self.firmware(spec)?,
                ..needs(spec)
            })
        };
        let arguments = |jail: &Jail| {
            let socket = format!("path={}", jail.dir.api_socket().display());
            Ok(vec!["--api-socket".into(), socket])
        };
        let launch = Launch {
            dir,
            profile: &self.profile,
            spec,
            accel: Accel::Kvm,
            seed,
        };
        launch.run(
            Command::new(self.program()?),
            needs,
            arguments,
            |process, jail| {
                let connected = process.retry(START_TIMEOUT, || UnixStream::connect(dir.api_socket()));
                connected.map_err(VmmError::io("connecting to the API", dir.api_socket()))?;
                bring_up(
                    process,
                    config(&jail.spec, jail.needs.firmware.as_deref(), &jail.dir),
                )
            },
        )
    }
}

impl Vmm for CloudHypervisor {
    fn profile(&self) -> &Profile {
        &self.profile
    }

    fn probe(&self) -> Result<Probe, VmmError> {
        let binary = self.program()?;
        let version = version(&self.profile, &binary)?;
        let (accel, notice) = self.accel()?;
        let reason = notice.unwrap_or_else(|| "Cloud Hypervisor runs on KVM only".into());
        let gaps = jail::expected_gaps(&self.root, &self.profile, &binary, accel, false);
        let mut probe = Probe::new(&self.profile, binary, version, (accel, reason), gaps);
        probe.outdated = outdated(&probe.version);
        let has_moves = major(&probe.version).is_none_or(|major| major >= VERSION_WITH_MOVES);
        probe.features.retain(|has| *has != Feature::Move || has_moves);
        Ok(probe)
    }

    fn check(&self, spec: &VmSpec) -> Result<(), VmmError> {
        self.program()?;
        check_mtu(spec).map_err(|problem| self.profile.unsupported(problem))?;
        spec.check_features(&self.name(), self.profile.features())?;
        open_kvm().map_err(|error| self.profile.unsupported(no_kvm(&error)))?;
        self.firmware(spec)?;
        lifecycle::check_machine(&self.profile, spec)
    }

    fn start(&self, spec: &VmSpec) -> Result<Started, VmmError> {
        spec.check()?;
        self.check(spec)?;
        let (accel, slow) = self.accel()?;
        let dir = self.root.vm(&spec.name);
        let process = self.launch(&dir, spec, None, |_, config| {
            jail::seal(&dir)?;
            let api = Api::new(&dir)?;
            api.create(&config)?;
            api.call("vm.boot", |client| client.boot_vm())
        })?;
        let version = self
            .program()
            .and_then(|program| version(&self.profile, &program));
        Ok(Started {
            process,
            accel,
            notices: slow
                .into_iter()
                .chain(version.ok().as_deref().and_then(outdated))
                .collect(),
        })
    }

    fn stop(&self, name: &str, timeout: Timeout<'_>) -> Result<Stopped, VmmError> {
        lifecycle::stop(&self.root, &self.name(), name, timeout, |dir| {
            let api = Api::new(dir)?;
            match api.phase()? {
                // There is no running guest that could react to the power button.
                Phase::Starting | Phase::Ended(_) => {
                    return api.call("vmm.shutdown", |client| client.shutdown_vmm());
                }
                Phase::Paused => api.call("vm.resume", |client| client.resume_vm())?,
                _ => {}
            }
            api.call("vm.power-button", |client| client.power_button_vm())
        })
    }

    fn kill(&self, name: &str) -> Result<Stopped, VmmError> {
        lifecycle::kill(&self.root, &self.name(), name)
    }

    fn status(&self, name: &str) -> Result<VmStatus, VmmError> {
        lifecycle::status(&self.root, &self.name(), name, |dir| Api::new(dir)?.phase())
    }

    fn lost_volumes(&self, name: &str) -> Vec<String> {
        let volumes = self.root.spec(name).map(|spec| spec.volumes).unwrap_or_default();
        lost::volumes(&self.root.vm(name), &volumes, device_id)
    }

    fn may_lose_volumes(&self, name: &str) -> bool {
        self.root.vm(name).log_mark() < self.root.log_bytes(name)
    }

    fn console(&self, name: &str) -> Result<UnixStream, VmmError> {
        console(&self.root.vm(name))
    }

    fn mover(&self) -> Option<&dyn Mover> {
        Some(self)
    }

    fn pause(&self, name: &str) -> Result<(), VmmError> {
        self.with(name, |api| api.call("vm.pause", |client| client.pause_vm()))
    }

    fn resume(&self, name: &str) -> Result<(), VmmError> {
        self.with(name, |api| api.call("vm.resume", |client| client.resume_vm()))
    }

    fn add_volume(&self, name: &str, volume: &VolumeSpec) -> Result<(), VmmError> {
        let _lock = self.root.vm(name).lock()?;
        self.with(name, |api| {
            let spec = lifecycle::with_volume(self.root.spec(name)?, volume)?;
            let layout = spec.layout();
            sockets::add(api.dir, volume, |seen| {
                let at = layout.disks.last().map(|&index| address(&layout, index));
                api.call("vm.add-disk", |client| client.vm_add_disk_put(disk(seen, at)))
            })?;
            api.dir.write_spec(&spec)
        })
    }

    fn remove_volume(&self, name: &str, volume: &str, timeout: Timeout<'_>) -> Result<(), VmmError> {
        let _lock = self.root.vm(name).lock()?;
        self.with(name, |api| {
            let spec = lifecycle::without_volume(self.root.spec(name)?, name, volume)?;
            api.remove_device(volume, timeout)?;
            unplug::complete(api.dir, volume, &spec)
        })
    }

    fn holds_volume(&self, name: &str, volume: &str) -> Result<bool, VmmError> {
        self.with(name, |api| api.holds_device(volume))
    }
}

/// What it needs in its jail, besides a firmware.
pub(crate) fn needs(spec: &VmSpec) -> Needs {
    Needs {
        serial_log: spec.serial_log.clone(),
        devices: &["/dev/ptmx", "/dev/pts"],
        rereads_boot_files: true,
        makes_sockets: true,
        ..Needs::default()
    }
}

/// Connects to the guest's serial port. Each boot of the guest has another terminal.
fn console(dir: &VmDir) -> Result<UnixStream, VmmError> {
    let mut api = Api::new(dir)?;
    api.timeout = CONSOLE_TIMEOUT;
    let missing = |why| VmmError::io("finding the serial port", dir.api_socket())(std::io::Error::other(why));
    let find = || {
        let serial = api.call("vm.info", |client| client.vm_info_get())?.config.serial;
        let path = serial.and_then(|serial| serial.file);
        path.ok_or_else(|| missing("it has no terminal"))
    };
    let user = dir.require_running()?.confinement.user;
    let path = find()?;
    let failed = || VmmError::io("opening the serial port", &path);
    let opened = terminal::open(&path, user).map_err(failed())?;
    // If the guest has rebooted since the answer, the path may be somebody else's.
    if find()? != path {
        return Err(missing("the guest is rebooting"));
    }
    terminal::connect(opened).map_err(failed())
}

fn check_mtu(spec: &VmSpec) -> Result<(), String> {
    let mut all = spec.networks.iter().filter_map(|nic| nic.mtu);
    match all.find(|mtu| *mtu < MTU_MIN) {
        Some(mtu) => Err(format!(
            "it takes no MTU below {MTU_MIN}, and an interface has {mtu}; run this VM under qemu"
        )),
        None => Ok(()),
    }
}

/// The major version in `cloud-hypervisor v53.0`, or in its last word alone.
fn major(version: &str) -> Option<u32> {
    let number = version.split_whitespace().next_back()?.trim_start_matches('v');
    number.split('.').next()?.parse().ok()
}

/// What an old version cannot do. It still runs guests, as it always has.
fn outdated(version: &str) -> Option<String> {
    let lacks = match major(version)? {
        ..VERSION_WITH_ADDRESSES => ", and a guest's PCI addresses change when a disk is added or removed",
        VERSION_WITH_ADDRESSES..VERSION_WITH_MOVES => "",
        VERSION_WITH_MOVES..VERSION_WITH_NIC_MOVES => " for VMs with a NIC",
        _ => return None,
    };
    Some(format!(
        "{version} has no live migration{lacks}: install version {VERSION_WITH_NIC_MOVES} or later"
    ))
}
