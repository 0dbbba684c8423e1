//! Starts, stops and kills the process of a VM, in the same way for every VMM.
//!
//! Invariants: a start that fails leaves no process behind. The state file names the VMM's process before the VMM runs. So if
//! a command is killed during a start, the next command can find the VM and kill it.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::jail::{Jail, Needs};
use crate::process::{Process, spawn_detached};
use crate::runtime::{RuntimeRoot, VmDir};
use crate::spec::{VmSpec, VolumeSpec};
use crate::{Accel, Phase, Profile, Stopped, Timeout, VmStatus, VmmError, VmmName, backend, logs};

/// How long a killed process may take to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for a VMM to exit after it has closed its API.
const EXIT_TIME: Duration = Duration::from_secs(2);
/// A guest is asked to shut down again after this time. One that is still booting misses the request.
pub const ASK_INTERVAL: Duration = Duration::from_secs(20);

/// The parameters of a start. The specification has been checked.
pub(crate) struct Launch<'a> {
    pub(crate) dir: &'a VmDir,
    pub(crate) profile: &'a Profile,
    pub(crate) spec: &'a VmSpec,
    pub(crate) accel: Accel,
    /// The disk for cloud-init of a guest that has been running.
    pub(crate) seed: Option<&'a [u8]>,
}

impl Launch<'_> {
    /// Runs `command` as the VM's process, with the `arguments` for its jail, and calls `bring_up` to [seal](crate::jail::seal) that
    /// and make the guest run. Kills the process if that fails. `needs` writes the files that only this VMM needs, and says what its
    /// jail must allow.
    pub(crate) fn run(
        &self,
        mut command: Command,
        needs: impl FnOnce() -> Result<Needs, VmmError>,
        arguments: impl FnOnce(&Jail) -> Result<Vec<String>, VmmError>,
        bring_up: impl FnOnce(&Process, &Jail) -> Result<(), VmmError>,
    ) -> Result<Process, VmmError> {
        self.dir.create()?;
        // Other commands take a missing lock file as a sign that there is no such VM, so only a start creates it.
        self.dir.create_lock()?;
        let _lock = self.dir.lock()?;
        self.dir.require_stopped()?;
        check_files(self.profile, self.spec)?;
        let mut networks = self.spec.networks.iter();
        networks.try_for_each(|network| check_tap(&network.tap))?;
        self.spec.volumes.iter().try_for_each(backend::check)?;
        self.dir.clear(&self.profile.name())?;
        self.dir.write_spec(self.spec)?;
        self.write_files()?;
        logs::bound(self.dir, self.spec);
        let log = self.dir.open_log()?;
        // The log still has the output of earlier starts.
        let log_begin = log.metadata().map_or(0, |meta| meta.len());
        self.dir.set_log_mark(log_begin);
        let program = Path::new(command.get_program()).to_path_buf();
        let mut jail = Jail::build(self.dir, self.profile, needs()?, self.spec, self.accel, &program)?;
        jail.tpm = self
            .spec
            .boot
            .tpm
            .as_ref()
            .map(|_| crate::tpm::start(self.dir, &log))
            .transpose()?;
        command.args(arguments(&jail)?);
        command.args(self.profile.file().iter().flat_map(|file| &file.arguments));
        let output = jail.needs.serial_log.clone().filter(|_| jail.needs.opens_taps);
        let output = output.and_then(|path| path.metadata().ok().map(|meta| (path, meta.len())));
        let entrance = jail.entrance(&mut command, self.dir);
        let state = self
            .dir
            .create_state(self.profile, self.accel, jail.confinement.clone())?;
        let process = spawn_detached(&mut command, &log, state, Some(Box::new(entrance)))
            .map_err(VmmError::io("starting the VMM", program))?;
        // `command` holds the tap devices open.
        drop(command);
        match bring_up(&process, &jail) {
            Ok(()) => {
                jail.lower_file_limit(&process);
                Ok(process)
            }
            Err(error) => {
                let died = !process.is_alive();
                let killed = kill_and_wait(&self.spec.name, &process);
                crate::tpm::end(self.dir);
                // After a kill by the adapter, its error says more than the log.
                if died && !self.dir.was_killed(&process) {
                    // A VMM may complain on its standard output.
                    let is_silent = log.metadata().is_ok_and(|meta| meta.len() == log_begin);
                    let (log, begin) = output
                        .filter(|_| is_silent)
                        .unwrap_or((self.dir.log(), log_begin));
                    let (kind, tail) = (self.profile.name(), logs::tail(&log, begin));
                    return Err(VmmError::StartFailed { kind, log, tail });
                }
                killed?;
                Err(error)
            }
        }
    }

    /// Writes the files that the guest needs to boot: the built-in kernel, and the disk for cloud-init.
    fn write_files(&self) -> Result<(), VmmError> {
        let seed = self.dir.seed();
        if let Some(kernel) = self
            .dir
            .kernel(self.spec)
            .filter(|_| self.spec.boot.is_built_in())
        {
            write_private(&kernel, crate::guest::KERNEL)
                .map_err(VmmError::io("writing the built-in guest", &kernel))?;
        }
        if let Some(cloud_init) = &self.spec.cloud_init {
            let made = || cloud_init.disk(self.spec);
            let disk = self.seed.map_or_else(made, |seed| Ok(seed.to_vec()));
            let written = disk.and_then(|disk| write_private(&seed, &disk));
            written.map_err(VmmError::io("writing the disk for cloud-init", seed))?;
        }
        Ok(())
    }
}

/// Checks what the operator provides on this machine: the files and tap devices that the specification names.
pub(crate) fn check_machine(profile: &Profile, spec: &VmSpec) -> Result<(), VmmError> {
    check_files(profile, spec)?;
    if let Some(dir) = spec.serial_log.as_deref().and_then(Path::parent) {
        std::fs::metadata(dir).map_err(VmmError::io("finding the directory of serial_log", dir))?;
    }
    let mut taps = spec.networks.iter().filter(|nic| nic.network.is_none());
    taps.try_for_each(|nic| check_tap(&nic.tap))
}

/// Checks that a tap device exists. QEMU would create a missing one, which would not be connected to any network.
fn check_tap(tap: &str) -> Result<(), VmmError> {
    // Unlike /sys, a socket always belongs to the network namespace of this process.
    let socket = UnixDatagram::unbound().map_err(VmmError::io("looking for the tap device", tap))?;
    let found = rustix::net::netdevice::name_to_index(socket, tap);
    let problem = format!("there is no tap device {tap}; create and connect it, or correct networks.tap");
    found.map(drop).map_err(|_| VmmError::Machine(problem))
}

fn check_files(profile: &Profile, spec: &VmSpec) -> Result<(), VmmError> {
    let boot = &spec.boot;
    let firmware = boot.firmware_for(profile.kind());
    if boot.firmware.is_some() && firmware.is_none() {
        let advice = profile
            .kind()
            .map_or("remove it".into(), |kind| format!("give `{kind}`"));
        return Err(profile.unsupported(format!("boot.firmware has no image for it; {advice}")));
    }
    let kernel = boot.kernel.as_ref().filter(|_| !boot.is_built_in());
    for path in [kernel, boot.initramfs.as_ref(), firmware].into_iter().flatten() {
        std::fs::File::open(path).map_err(VmmError::io("opening a boot file of the VM", path))?;
    }
    Ok(())
}

/// Writes a file atomically. Only this user can read it.
pub(crate) fn write_private(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let new = path.with_extension("new");
    let mut options = std::fs::File::options();
    let file = options
        .create(true)
        .write(true)
        .truncate(true)
        .mode(0o600)
        .open(&new);
    let mut file = file?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(new, path)
}

/// Asks the guest to power off by `ask`, and kills the VM if it still runs when the timeout ends. The VM is not killed if the
/// timeout is [sparing](Timeout::sparing) or cancelled, or if the guest could not be asked because one of its volumes is not served.
pub(crate) fn stop(
    root: &RuntimeRoot,
    vmm: &VmmName,
    name: &str,
    timeout: Timeout<'_>,
    ask: impl Fn(&VmDir) -> Result<(), VmmError>,
) -> Result<Stopped, VmmError> {
    let dir = root.vm(name);
    let _lock = match dir.lock() {
        Err(VmmError::NotRunning { .. }) => return Ok(Stopped::WasNotRunning),
        other => other?,
    };
    let Some(process) = running_process(&dir, vmm)? else {
        return Ok(Stopped::WasNotRunning);
    };
    // A full disk must not keep a guest from shutting down.
    dir.note_request(&process).ok();
    let deadline = timeout.deadline();
    let left = || deadline.saturating_duration_since(Instant::now());
    let mut was_asked = false;
    let failure = loop {
        // A guest that has been asked once keeps its time, although its VMM misses a repetition. So does one that waits.
        let may_go_on = |error: &VmmError| was_asked || error.is_silence();
        let asked = ask(&dir).or_else(|error| if may_go_on(&error) { Ok(()) } else { Err(error) });
        was_asked = true;
        match asked {
            Ok(()) if process.wait(timeout.lasting(left().min(ASK_INTERVAL))) => {
                return Ok(Stopped::Graceful);
            }
            Ok(()) if left().is_zero() || timeout.is_cancelled() => break None,
            Ok(()) => {}
            // The guest is intact, and can be asked as soon as its volume is served.
            Err(error @ VmmError::Volume { .. }) => return Err(error),
            Err(error) => break Some(error),
        }
    };
    // A VMM that is about to exit does not answer.
    if !process.is_alive() || failure.is_some() && process.wait(timeout.lasting(left().min(EXIT_TIME))) {
        return Ok(Stopped::Graceful);
    }
    if timeout.is_cancelled() {
        return Err(VmmError::Cancelled);
    }
    match timeout.kills() {
        true => kill(root, vmm, name),
        false => Err(failure.unwrap_or_else(|| VmmError::StillRuns {
            name: name.to_owned(),
            seconds: timeout.seconds(),
        })),
    }
}

/// Kills the VM. This takes no lock, because it must work while another command is waiting for the VM.
pub(crate) fn kill(root: &RuntimeRoot, vmm: &VmmName, name: &str) -> Result<Stopped, VmmError> {
    let dir = root.vm(name);
    let Some(process) = running_process(&dir, vmm)? else {
        return Ok(Stopped::WasNotRunning);
    };
    dir.note_kill(&process);
    kill_and_wait(name, &process)?;
    Ok(Stopped::Killed)
}

/// The specification of a running VM with another volume, if that can be attached.
pub(crate) fn with_volume(spec: VmSpec, volume: &VolumeSpec) -> Result<VmSpec, VmmError> {
    let spec = spec.changed(|spec| spec.volumes.push(volume.clone()));
    spec.check()?;
    backend::check(volume)?;
    Ok(spec)
}

/// The specification of the running VM `name` without one of its volumes.
pub(crate) fn without_volume(spec: VmSpec, name: &str, volume: &str) -> Result<VmSpec, VmmError> {
    if !spec.volumes.iter().any(|candidate| candidate.name == volume) {
        return Err(VmmError::volume(volume, format!("VM {name} has no such volume")));
    }
    if spec.sata_disks().any(|disk| disk.name == volume) {
        return Err(VmmError::volume(
            volume,
            format!("a SATA disk cannot be unplugged: stop the VM first, with `unibody vm stop {name}`"),
        ));
    }
    let spec = spec.changed(|spec| spec.volumes.retain(|candidate| candidate.name != volume));
    // Without the volume that it boots there would be no specification that can be read again.
    spec.check()?;
    Ok(spec)
}

/// The status of the VM. If its VMM runs, `phase` asks the VMM.
pub(crate) fn status(
    root: &RuntimeRoot,
    vmm: &VmmName,
    name: &str,
    phase: impl FnOnce(&VmDir) -> Result<Phase, VmmError>,
) -> Result<VmStatus, VmmError> {
    let dir = root.vm(name);
    let stopped = VmStatus {
        name: name.to_owned(),
        phase: Phase::Stopped,
        process: None,
        accel: None,
        confinement: None,
    };
    let Some(state) = dir.running()? else {
        return Ok(stopped);
    };
    dir.require(vmm)?;
    match phase(&dir) {
        Ok(phase) => Ok(VmStatus {
            phase,
            process: Some(state.process),
            accel: Some(state.accel),
            confinement: Some(state.confinement),
            ..stopped
        }),
        // The VMM ended while it was being asked.
        Err(_) if !state.process.is_alive() => Ok(stopped),
        Err(error) => Err(error),
    }
}

fn running_process(dir: &VmDir, vmm: &VmmName) -> Result<Option<Process>, VmmError> {
    match dir.require(vmm) {
        Ok(state) => Ok(Some(state.process)),
        Err(VmmError::NotRunning { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn kill_and_wait(name: &str, process: &Process) -> Result<(), VmmError> {
    process
        .kill()
        .map_err(VmmError::io("killing the VMM", format!("/proc/{}", process.pid)))?;
    if !process.wait(KILL_TIMEOUT.into()) {
        return Err(VmmError::Unkillable {
            name: name.to_owned(),
            pid: process.pid,
            seconds: KILL_TIMEOUT.as_secs(),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::VmmKind;

    const VMM: VmmName = VmmKind::Qemu.name();
    const PROFILE: Profile = Profile::BuiltIn(VmmKind::Qemu);

    fn launch(
        dir: &Path,
        spec: &str,
        command: &[&str],
        bring_up: impl FnOnce(&Process) -> Result<(), VmmError>,
    ) -> Result<Process, VmmError> {
        std::fs::write(dir.join("kernel"), "").unwrap();
        let kernel = dir.join("kernel");
        let spec = format!(
            "name='a'\nmemory='1G'\n[boot]\nkernel='{}'\n{spec}",
            kernel.display()
        );
        let launch = Launch {
            dir: &RuntimeRoot::new(dir).vm("a"),
            profile: &PROFILE,
            spec: &VmSpec::parse(&spec).unwrap(),
            accel: Accel::Tcg,
            seed: None,
        };
        let arguments = |_: &Jail| Ok(command[1..].iter().map(|word| word.to_string()).collect());
        let needs = || {
            Ok(Needs {
                opens_taps: false,
                ..Needs::default()
            })
        };
        launch.run(Command::new(command[0]), needs, arguments, |process, _| {
            bring_up(process)
        })
    }

    #[test]
    fn a_network_without_its_tap_device_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let start = |tap| {
            let network = format!("[[networks]]\ntap='{tap}'");
            launch(dir.path(), &network, &["true"], |_| Ok(()))
        };
        let refused = start("no-such-tap").unwrap_err().to_string();
        assert!(refused.contains("no-such-tap"), "{refused}");
        start("lo").unwrap();
    }

    #[test]
    fn a_failed_start_reports_only_its_own_log_lines() {
        let dir = tempfile::tempdir().unwrap();
        let failure = |output: &str| {
            let bring_up = |process: &Process| {
                process.wait(KILL_TIMEOUT.into());
                Err(VmmError::Cancelled)
            };
            let failed = launch(dir.path(), "", &["echo", output], bring_up);
            failed.unwrap_err().to_string()
        };
        assert!(failure("out of memory").ends_with("vmm.log:\nout of memory"));
        assert!(failure("no such kernel").ends_with("vmm.log:\nno such kernel"));
        assert!(failure("").ends_with("vmm.log:\n"));
    }

    #[test]
    fn a_paused_guest_whose_volume_is_not_served_is_not_killed() {
        let dir = tempfile::tempdir().unwrap();
        let root = RuntimeRoot::new(dir.path());
        let process = launch(dir.path(), "", &["sleep", "60"], |_| Ok(())).unwrap();
        let stop = |error: fn() -> VmmError| stop(&root, &VMM, "a", Duration::ZERO.into(), |_| Err(error()));
        assert!(matches!(
            stop(|| VmmError::volume("v", "nothing serves it")),
            Err(VmmError::Volume { .. })
        ));
        assert!(process.is_alive());
        assert_eq!(
            stop(|| VmmError::Cancelled).unwrap(),
            Stopped::Killed,
            "the VMM did not answer"
        );
    }

    #[test]
    fn a_sparing_stop_kills_neither_a_slow_guest_nor_a_silent_vmm() {
        let dir = tempfile::tempdir().unwrap();
        let root = RuntimeRoot::new(dir.path());
        let process = launch(dir.path(), "", &["sleep", "60"], |_| Ok(())).unwrap();
        let timeout = Timeout::from(Duration::ZERO).sparing();
        let slow = stop(&root, &VMM, "a", timeout, |_| Ok(()));
        assert!(matches!(slow, Err(VmmError::StillRuns { .. })));
        let silent = stop(&root, &VMM, "a", timeout, |_| {
            Err(VmmError::Machine("silent".into()))
        });
        assert!(matches!(silent, Err(VmmError::Machine(_))));
        assert_eq!(kill(&root, &VMM, "a").unwrap(), Stopped::Killed);
        assert!(!process.is_alive());
    }

    /// A kill takes no lock, so it may run in the middle of a start. It must not remove the state file of that start.
    #[test]
    fn a_kill_during_a_start_leaves_the_vm_visible() {
        let dir = tempfile::tempdir().unwrap();
        let root = RuntimeRoot::new(dir.path());
        let vm = root.vm("a");
        vm.create().unwrap();
        let state = vm.create_state(&PROFILE, Accel::Tcg, Default::default()).unwrap();
        let killed = || kill(&root, &VMM, "a").unwrap();
        assert_eq!(killed(), Stopped::WasNotRunning);
        let process = spawn_detached(
            Command::new("sleep").arg("60"),
            &vm.open_log().unwrap(),
            state,
            None,
        )
        .unwrap();
        assert_eq!(killed(), Stopped::Killed);
        assert!(!process.is_alive());
    }
}
