//! The adapter for a VMM that Unibody does not know. A [`translator`] makes its arguments, and the node starts it in the usual jail.
//!
//! The contract: disks are vhost-user sockets, taps are names, the serial port is the standard output, and the exit of the process
//! ends the VM. There is no API, so the guest may run from the first instant: the directory is sealed before the program is.

#[cfg(test)]
mod tests;
mod translator;

use std::fs;
use std::time::Duration;

use crate::accel::KvmSigns;
use crate::binary::{is_program, version};
use crate::jail::{self, Jail, Needs};
use crate::lifecycle::{self, Launch};
use crate::process::Process;
use crate::profile::VmmFile;
use crate::runtime::RuntimeRoot;
use crate::spec::Accelerator;
use crate::{
    Accel, Feature, Phase, Probe, Profile, Started, Stopped, Timeout, VmSpec, VmStatus, Vmm, VmmError,
};

/// Time for the VMM to connect to its disks.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// A VMM that exits within this time after that has failed to start, for example to load its kernel.
const SETTLE_TIME: Duration = Duration::from_millis(500);

pub(crate) struct Command {
    pub(crate) root: RuntimeRoot,
    pub(crate) profile: Profile,
}

impl Command {
    fn file(&self) -> &VmmFile {
        self.profile.file().expect("only a file defines a command")
    }

    /// Checks what every VM needs. Returns how a guest would run, and a notice if that is slow.
    fn accel(&self, wanted: Accelerator) -> Result<(Accel, Option<String>), VmmError> {
        let file = self.file();
        if let Some(path) = [&file.program]
            .into_iter()
            .chain(&file.translator)
            .find(|path| !is_program(path))
        {
            return Err(crate::binary::not_executable(&self.profile, path));
        }
        let signs = KvmSigns::read();
        let chosen = match self.profile.has(Feature::Emulation) {
            true => signs.choose(wanted),
            false => signs.only_kvm(),
        };
        let chosen = chosen.map_err(|problem| self.profile.unsupported(problem))?;
        jail::require_no_gaps(&self.root, &self.profile, &file.program, chosen.0)?;
        Ok(chosen)
    }
}

/// The number of sockets that a process has open. It may have pairs of its own, so only the node knows when it has all its disks.
fn sockets(process: &Process) -> usize {
    let entries = fs::read_dir(format!("/proc/{}/fd", process.pid));
    let links = entries.into_iter().flatten().flatten();
    let targets = links.filter_map(|link| fs::read_link(link.path()).ok());
    targets
        .filter(|target| target.to_string_lossy().starts_with("socket:"))
        .count()
}

impl Vmm for Command {
    fn profile(&self) -> &Profile {
        &self.profile
    }

    fn probe(&self) -> Result<Probe, VmmError> {
        let (accel, notice) = self.accel(Accelerator::Auto)?;
        let program = self.file().program.clone();
        let version = version(&self.profile, &program)?;
        let reason = notice.unwrap_or_else(|| KvmSigns::read().auto().1);
        Ok(Probe::new(
            &self.profile,
            program,
            version,
            (accel, reason),
            Vec::new(),
        ))
    }

    fn check(&self, spec: &VmSpec) -> Result<(), VmmError> {
        spec.check_features(&self.name(), self.profile.features())?;
        self.accel(spec.accelerator)?;
        lifecycle::check_machine(&self.profile, spec)
    }

    fn rehearse(&self, spec: &VmSpec) -> Result<(), VmmError> {
        self.check(spec)?;
        let (accel, _) = self.accel(spec.accelerator)?;
        translator::run(&self.profile, spec, accel, &self.root.vm(&spec.name)).map(drop)
    }

    fn start(&self, spec: &VmSpec) -> Result<Started, VmmError> {
        spec.check()?;
        spec.check_features(&self.name(), self.profile.features())?;
        let ((accel, notice), dir) = (self.accel(spec.accelerator)?, self.root.vm(&spec.name));
        let configure = |text: &str| {
            let path = dir.configuration();
            fs::write(&path, text).map_err(VmmError::io("writing the VMM's configuration", path))
        };
        let needs = || {
            // The jail grants only files that exist.
            configure("")?;
            Ok(Needs {
                serial_log: Some(spec.serial_log.clone().unwrap_or_else(|| dir.serial_log())),
                ..Needs::default()
            })
        };
        let arguments = |jail: &Jail| {
            let mut seen = jail.spec.clone();
            // The jail has set them on the taps.
            (seen.networks.iter_mut().zip(&spec.networks)).for_each(|(seen, nic)| seen.mtu = nic.mtu);
            let answer = translator::run(&self.profile, &seen, accel, &jail.dir)?;
            configure(&answer.configuration).map(|()| answer.arguments)
        };
        let launch = Launch {
            dir: &dir,
            profile: &self.profile,
            spec,
            accel,
            seed: None,
        };
        let command = std::process::Command::new(&self.file().program);
        let process = launch.run(command, needs, arguments, |process, _| {
            let disks = spec.volumes.len();
            let has_all = || (sockets(process) >= disks).then_some(()).ok_or(());
            match process.retry(START_TIMEOUT, has_all).is_ok() && !process.wait(SETTLE_TIME.into()) {
                true => Ok(()),
                false => Err(self.profile.unsupported(format!(
                    "it has not connected to all {disks} disks within {} s; check its translator",
                    START_TIMEOUT.as_secs()
                ))),
            }
        })?;
        Ok(Started {
            process,
            accel,
            notices: notice.into_iter().collect(),
        })
    }

    fn stop(&self, name: &str, timeout: Timeout<'_>) -> Result<Stopped, VmmError> {
        if !self.profile.has(Feature::Shutdown) {
            return match timeout.kills() {
                true => self.kill(name),
                false => Err(VmmError::NoButton {
                    name: name.to_owned(),
                    kind: self.name(),
                }),
            };
        }
        lifecycle::stop(&self.root, &self.name(), name, timeout, |dir| {
            let process = dir.require_running()?.process;
            process
                .terminate()
                .map_err(VmmError::io("signalling the VMM", dir.path()))
        })
    }

    fn kill(&self, name: &str) -> Result<Stopped, VmmError> {
        lifecycle::kill(&self.root, &self.name(), name)
    }

    fn status(&self, name: &str) -> Result<VmStatus, VmmError> {
        lifecycle::status(&self.root, &self.name(), name, |_| Ok(Phase::Running))
    }
}
