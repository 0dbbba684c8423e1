//! The adapter for QEMU. It controls QEMU through QMP.
//!
//! The machine is q35. Its memory is a shared memfd, so that the data plane can map it. Each volume has its own PCIe root port,
//! because only devices in root ports can be removed from a running VM. A few more ports are left empty for volumes added
//! later. The character device of a volume reconnects, so the data plane can restart while the VM runs.
//!
//! The adapter polls and does not use QMP events. So it needs no connection that stays open between commands, and does not depend
//! on which events a version of QEMU has. QEMU serves one QMP connection at a time, so no function may keep a connection
//! while it waits for a guest.

pub(crate) mod agent;
mod arguments;
mod clock;
mod cpu;
mod drives;
pub(crate) mod findings;
mod memory;
mod models;
mod monitor;
mod moves;
pub(crate) mod uefi;

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use monitor::ANSWER_TIMEOUT;
pub(crate) use monitor::Monitor;
use serde_json::{Value, json};

use crate::accel::{KvmSigns, open_kvm};
use crate::binary::{Binary, version};
use crate::jail::{self, Jail, Needs, sockets};
use crate::lifecycle::{self, Launch};
use crate::process::{POLL, Process};
use crate::runtime::{RuntimeRoot, VmDir};
use crate::spec::Accelerator;
use crate::{
    Accel, Mover, Phase, Probe, Profile, Started, Stopped, Timeout, VmSpec, VmStatus, Vmm, VmmError, VmmKind,
    VmmName, VolumeSpec, backend, unplug,
};
use arguments::{
    Hardware, SPARE_PORTS, arguments, chardev_id, device_id, extra_memory, last_port, parse_version,
    reconnect,
};

const KIND: VmmName = VmmKind::Qemu.name();
const BINARY: Binary = Binary {
    variable: "UNIBODY_QEMU",
    name: "qemu-system-x86_64",
};
/// Time for QEMU to reconnect to volumes. It tries once a second.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time from the start of QEMU until the guest runs.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// How often the power button is pressed while a guest wakes up, and the pause in between.
const WAKING_PRESSES: u32 = 10;
const WAKING_PAUSE: Duration = Duration::from_millis(500);

/// The event that QEMU writes to its log when it begins to exit.
const EXIT_TRACE: &str = "qemu_system_shutdown_request";

/// The reason in that event for a guest that has powered off: `guest-shutdown` in the `ShutdownCause` of QMP.
const GUEST_SHUTDOWN: u32 = 6;

/// The event that it writes there when its guest stops or goes on. So nobody has to wake it to ask.
const STATE_TRACE: &str = "runstate_set";

/// The adapter for QEMU.
pub(crate) struct Qemu {
    pub(crate) root: RuntimeRoot,
    pub(crate) profile: Profile,
}

impl Qemu {
    fn program(&self) -> Result<PathBuf, VmmError> {
        let program = BINARY.of(&self.profile)?;
        // Whether its user could open KVM shows at the start.
        jail::require_no_gaps(&self.root, &self.profile, &program, Accel::Tcg).map(|()| program)
    }

    fn with<T>(
        &self,
        name: &str,
        work: impl FnOnce(&mut Monitor<'_>) -> Result<T, VmmError>,
    ) -> Result<T, VmmError> {
        let dir = self.root.vm(name);
        dir.require(&self.name())?;
        work(&mut Monitor::connect(&dir)?)
    }
}

impl Vmm for Qemu {
    fn profile(&self) -> &Profile {
        &self.profile
    }

    fn probe(&self) -> Result<Probe, VmmError> {
        let (binary, accel) = (self.program()?, crate::auto_accelerator());
        let version = version(&self.profile, &binary)?;
        let gaps = jail::expected_gaps(&self.root, &self.profile, &binary, accel.0, true);
        Ok(Probe::new(&self.profile, binary, version, accel, gaps))
    }

    fn check(&self, spec: &VmSpec) -> Result<(), VmmError> {
        self.program()?;
        if spec.accelerator == Accelerator::Kvm && open_kvm().is_err() {
            let chosen = KvmSigns::read().choose(spec.accelerator);
            chosen.map_err(|problem| self.profile.unsupported(problem))?;
        }
        uefi::of(spec)?;
        if spec.machine.nested == Some(true)
            && spec.accelerator != Accelerator::Tcg
            && let Some(problem) = cpu::nesting_obstacle()
        {
            return Err(self.profile.unsupported(problem));
        }
        spec.boot
            .tpm
            .as_ref()
            .map(|_| crate::tpm::program())
            .transpose()?;
        if spec.networks.iter().any(|nic| nic.vhost) {
            jail::tap::open_vhost()?;
        }
        lifecycle::check_machine(&self.profile, spec)
    }

    fn start(&self, spec: &VmSpec) -> Result<Started, VmmError> {
        spec.check()?;
        let program = Program::of(self)?;
        let (accel, notice) = KvmSigns::read()
            .choose(spec.accelerator)
            .map_err(|problem| self.profile.unsupported(problem))?;
        let dir = self.root.vm(&spec.name);
        let launch = Launch {
            dir: &dir,
            profile: &self.profile,
            spec,
            accel,
            seed: None,
        };
        let process = program.run(&launch, None, |process| start_guest(&dir, process))?;
        let keys = (spec.boot.secure).then(|| uefi::outdated_keys(&spec.name, &dir.uefi_variables()));
        Ok(Started {
            process,
            accel,
            notices: notice.into_iter().chain(keys.flatten()).collect(),
        })
    }

    fn stop(&self, name: &str, timeout: Timeout<'_>) -> Result<Stopped, VmmError> {
        lifecycle::stop(&self.root, &self.name(), name, timeout, |dir| {
            let mut monitor = Monitor::connect(dir).inspect_err(|_| _ = finish_exit(dir))?;
            match monitor.phase()? {
                // No guest is left that could react to the power button.
                Phase::Ended(_) => return monitor.execute("quit", json!({})),
                // A paused guest would not notice the power button.
                Phase::Paused => monitor.resume()?,
                Phase::Asleep => {
                    monitor.execute("system_wakeup", json!({}))?;
                    drop(monitor);
                    return press_while_waking(dir, timeout);
                }
                // Windows ignores the button while its screen is off, and a desktop asks its user.
                Phase::Running if monitor.has_agent() => {
                    drop(monitor);
                    agent::GuestAgent::open(dir)
                        .and_then(agent::GuestAgent::shut_down)
                        .ok();
                    // The agent may refuse. An error means that the guest has ended.
                    Monitor::connect(dir).and_then(|mut monitor| monitor.press()).ok();
                    return Ok(());
                }
                _ => {}
            }
            monitor.press()
        })
    }

    fn kill(&self, name: &str) -> Result<Stopped, VmmError> {
        lifecycle::kill(&self.root, &self.name(), name)
    }

    fn status(&self, name: &str) -> Result<VmStatus, VmmError> {
        lifecycle::status(&self.root, &self.name(), name, |dir| {
            let phase = Monitor::connect(dir).and_then(|mut monitor| monitor.phase());
            if phase.is_err() {
                finish_exit(dir)?;
            }
            phase
        })
    }

    fn reports_power_off(&self, name: &str) -> bool {
        let (dir, event) = (
            self.root.vm(name),
            format!("{EXIT_TRACE} reason={GUEST_SHUTDOWN}"),
        );
        let log = crate::logs::tail(&dir.log(), dir.log_mark());
        log.lines().any(|line| line.ends_with(&event))
    }

    /// QEMU 7.2 to 8.1 stops watching a connection that ends while its device is not in use, and then misses the end of every
    /// later one. But it sets the device up whenever the guest is resumed, and the in-flight log has the open requests.
    fn restart_disks(&self, name: &str) -> Result<bool, VmmError> {
        // QEMU serves one connection at a time, so no user's pause comes in between.
        self.with(name, |monitor| {
            if monitor.phase()? != Phase::Running {
                return Ok(false);
            }
            monitor.execute("stop", json!({}))?;
            monitor.resume().map(|()| true)
        })
    }

    fn console(&self, name: &str) -> Result<UnixStream, VmmError> {
        backend::connect_console(&self.root.vm(name).serial_socket())
    }

    fn mover(&self) -> Option<&dyn Mover> {
        Some(self)
    }

    fn pause(&self, name: &str) -> Result<(), VmmError> {
        self.with(name, |monitor| monitor.execute("stop", json!({})))
    }

    fn resume(&self, name: &str) -> Result<(), VmmError> {
        self.with(name, |monitor| monitor.resume())
    }

    fn add_volume(&self, name: &str, volume: &VolumeSpec) -> Result<(), VmmError> {
        let _lock = self.root.vm(name).lock()?;
        self.with(name, |monitor| {
            let spec = lifecycle::with_volume(self.root.spec(name)?, volume)?;
            sockets::add(monitor.dir, volume, |seen| {
                monitor.add_volume(seen, last_port(&spec))
            })?;
            monitor.dir.write_spec(&spec)
        })
    }

    fn remove_volume(&self, name: &str, volume: &str, timeout: Timeout<'_>) -> Result<(), VmmError> {
        let dir = self.root.vm(name);
        let _lock = dir.lock()?;
        dir.require(&self.name())?;
        let mut spec = self.root.spec(name)?;
        if let Some(index) = spec.cdroms.iter().position(|cdrom| cdrom == volume) {
            spec.cdroms.remove(index);
            spec.check()?;
            drives::eject(&dir, volume)?;
            return dir.write_spec(&spec);
        }
        let spec = lifecycle::without_volume(spec, name, volume)?;
        remove_volume(&dir, volume, timeout)?;
        unplug::complete(&dir, volume, &spec)
    }

    fn holds_volume(&self, name: &str, volume: &str) -> Result<bool, VmmError> {
        self.with(name, |monitor| {
            Ok(monitor.devices()?.contains(&device_id(volume)))
        })
    }
}

/// What it needs in its jail, besides its firmware.
pub(crate) fn needs(spec: &VmSpec, dir: &VmDir) -> Needs {
    Needs {
        opens_taps: false,
        serial_log: Some(spec.serial_log.clone().unwrap_or_else(|| dir.serial_log())),
        has_modules: true,
        makes_sockets: true,
        keeps_memory: true,
        time_zone: spec.machine.time_zone.as_deref().and_then(clock::variable),
        ..Needs::default()
    }
}

/// One QEMU of this machine.
struct Program {
    path: PathBuf,
    version: (i64, i64),
}

impl Program {
    fn of(adapter: &Qemu) -> Result<Self, VmmError> {
        let path = adapter.program()?;
        let version = parse_version(&version(&adapter.profile, &path)?);
        Ok(Program { path, version })
    }

    /// Starts QEMU for a new guest, or for one that is `running` on another machine.
    fn run(
        &self,
        launch: &Launch<'_>,
        running: Option<&Hardware>,
        bring_up: impl FnOnce(&Process) -> Result<(), VmmError>,
    ) -> Result<Process, VmmError> {
        let firmware = uefi::of(launch.spec)?;
        let mut command = Command::new(&self.path);
        // The guest is held until QEMU answers. One that powers off at once would look like a failed start otherwise.
        command.args(["-S", "-trace", EXIT_TRACE, "-trace", STATE_TRACE]);
        command.args(running.iter().flat_map(|_| ["-incoming", "defer"]));
        let cmdline = launch.spec.boot.cmdline.as_ref();
        command.args(cmdline.map(|_| "--preconfig"));
        let needs = || {
            if let Some(flash) = &firmware {
                uefi::provide_variables(flash, launch.spec, &launch.dir.uefi_variables())?;
            }
            let is_aligned =
                running.is_none_or(|running| running.has_aligned_memory) && !jail::is_script(&self.path);
            let bytes = launch.spec.memory.0 + extra_memory(launch.accel, self.version);
            let memory = is_aligned.then(|| memory::create(bytes)).transpose();
            Ok(Needs {
                memory: memory.map_err(VmmError::io("creating the guest's memory", launch.dir.path()))?,
                firmware: launch.spec.boot.firmware_for(launch.profile.kind()).cloned(),
                reads: Vec::from_iter(firmware.iter().map(|flash| flash.code.clone())),
                ..needs(launch.spec, launch.dir)
            })
        };
        let arguments = |jail: &Jail| {
            let mut spec = jail.spec.clone();
            if let Some(images) = &mut spec.boot.firmware {
                images.qemu.clone_from(&jail.needs.firmware);
            }
            let (passed, firmware) = (jail.passed(), firmware.as_ref());
            Ok(arguments(
                &spec,
                launch.accel,
                &jail.dir,
                &passed,
                firmware,
                self.version,
                running,
            ))
        };
        let started = launch.run(command, needs, arguments, |process, _| {
            if let Some(cmdline) = cmdline {
                pass_cmdline(launch.dir, process, cmdline)?;
            }
            bring_up(process)
        });
        started.map_err(|error| findings::advise(error, launch.spec))
    }
}

impl Monitor<'_> {
    /// Presses the power button.
    fn press(&mut self) -> Result<(), VmmError> {
        self.execute("system_powerdown", json!({}))
    }

    fn phase(&mut self) -> Result<Phase, VmmError> {
        let answer: Value = self.query("query-status", json!({}))?;
        let unknown = || std::io::Error::other(format!("unknown state {}", answer["status"]));
        answer["status"]
            .as_str()
            .and_then(phase)
            .ok_or_else(|| VmmError::io("talking to QMP", self.dir.api_socket())(unknown()))
    }

    /// Resumes a paused guest after all its volumes are connected. If one is not, QEMU fails to start its device and never tries
    /// again.
    pub(crate) fn resume(&mut self) -> Result<(), VmmError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        while let Some(volume) = self.disconnected()? {
            if Instant::now() >= deadline {
                let problem = "nothing serves it, and a guest that is resumed without it would lose it; start its data \
                               plane (`unibody serve`) first";
                return Err(VmmError::volume(volume, problem));
            }
            std::thread::sleep(POLL);
        }
        jail::seal(self.dir)?;
        self.execute("cont", json!({}))
    }

    /// The name of a volume that is not connected to its data plane, if there is one.
    pub(crate) fn disconnected(&mut self) -> Result<Option<String>, VmmError> {
        let chardevs = self.chardevs()?;
        let mut disconnected = chardevs
            .iter()
            .filter(|chardev| chardev.filename.starts_with("disconnected:"));
        Ok(disconnected.find_map(|chardev| chardev.label.strip_prefix(&chardev_id("")).map(str::to_owned)))
    }

    /// The ids of all devices that have one: volumes, root ports and the disk for cloud-init.
    pub(crate) fn devices(&mut self) -> Result<Vec<String>, VmmError> {
        let list: Vec<Value> = self.query("qom-list", json!({ "path": "/machine/peripheral" }))?;
        Ok(list
            .iter()
            .filter_map(|property| Some(property["name"].as_str()?.to_owned()))
            .collect())
    }

    /// The root port `wanted` if it is there and empty, otherwise the first one after all that are taken: so the guest finds
    /// its disks in the same order when it boots.
    fn free_port(&mut self, wanted: Option<String>) -> Result<Option<String>, VmmError> {
        let devices = self.devices()?;
        let mut taken = Vec::new();
        for device in devices.iter().filter(|name| name.starts_with("vol-")) {
            let get = json!({ "path": format!("/machine/peripheral/{device}"), "property": "parent_bus" });
            taken.push(self.query::<String>("qom-get", get)?);
        }
        let free = |port: &&String| !taken.iter().any(|bus| bus.rsplit('/').next() == Some(port));
        let ports = devices.iter().filter(|name| name.starts_with("port"));
        let mut ports: Vec<&String> = ports.collect();
        ports.sort_by_key(|port| (port.len(), *port));
        let best = ports
            .iter()
            .copied()
            .filter(free)
            .find(|port| Some(*port) == wanted.as_ref());
        Ok(best.or(ports.into_iter().rev().take_while(free).last()).cloned())
    }

    fn add_volume(&mut self, volume: &VolumeSpec, port: Option<String>) -> Result<(), VmmError> {
        let Some(bus) = self.free_port(port)? else {
            let problem = format!(
                "no free slot: QEMU keeps {SPARE_PORTS} for volumes added later; stop and start the VM to get new ones"
            );
            return Err(VmmError::volume(&volume.name, problem));
        };
        let (id, chardev) = (device_id(&volume.name), chardev_id(&volume.name));
        let (key, value) = reconnect(self.version);
        let address = json!({ "type": "unix", "data": { "path": volume.socket } });
        let backend = json!({ "type": "socket", "data": { "addr": address, "server": false, key: value } });
        self.execute("chardev-add", json!({ "id": chardev, "backend": backend }))?;
        let add = json!({
            "driver": "vhost-user-blk-pci", "id": id, "bus": bus, "chardev": chardev, "num-queues": volume.queues,
        });
        let added = self.execute("device_add", add);
        if added.is_err() {
            // An error here is ignored: the user needs the reason why the device was refused.
            let _ = self.execute("chardev-remove", json!({ "id": chardev }));
        }
        added
    }
}

/// Presses the power button several times, because a guest that wakes up does not notice it before its devices work again.
fn press_while_waking(dir: &VmDir, timeout: Timeout<'_>) -> Result<(), VmmError> {
    let end = timeout.deadline();
    Monitor::connect(dir)?.press()?;
    for _ in 1..WAKING_PRESSES {
        std::thread::sleep(WAKING_PAUSE);
        // An error means that the guest has ended after the last press.
        if Instant::now() >= end
            || timeout.is_cancelled()
            || Monitor::connect(dir)
                .and_then(|mut monitor| monitor.press())
                .is_err()
        {
            break;
        }
    }
    Ok(())
}

/// Removes a volume from a running VM as soon as the guest releases it.
fn remove_volume(dir: &VmDir, volume: &str, timeout: Timeout<'_>) -> Result<(), VmmError> {
    let id = device_id(volume);
    let holds = || Ok(Monitor::connect(dir)?.devices()?.contains(&id));
    let asked = Monitor::connect(dir)?.execute("device_del", json!({ "id": id }));
    match asked {
        // QEMU refuses a second request for some seconds, and any for a device that is gone.
        Err(VmmError::Refused { .. }) if dir.leaving().iter().any(|name| name == volume) || !holds()? => {}
        other => other?,
    }
    unplug::wait_for_release(dir, volume, timeout, holds)?;
    // QEMU frees the character device a moment after the device has disappeared.
    let (id, deadline) = (chardev_id(volume), Instant::now() + CONNECT_TIMEOUT);
    loop {
        // An earlier attempt may have come this far.
        if Monitor::connect(dir)?
            .chardevs()?
            .iter()
            .all(|chardev| chardev.label != id)
        {
            return Ok(());
        }
        let removed = Monitor::connect(dir)?.execute("chardev-remove", json!({ "id": id }));
        match removed {
            Err(VmmError::Refused { .. }) if Instant::now() < deadline => std::thread::sleep(POLL),
            other => return other,
        }
    }
}

/// The phase for a state of QEMU. Only a guest that cannot continue counts as ended, because callers then end its process.
fn phase(state: &str) -> Option<Phase> {
    Some(match state {
        "running" => Phase::Running,
        // Another program has paused the VM or is debugging it, and will resume it.
        "paused" | "debug" | "save-vm" | "restore-vm" | "finish-migrate" | "colo" => Phase::Paused,
        "suspended" => Phase::Asleep,
        "prelaunch" | "inmigrate" => Phase::Starting,
        "shutdown" | "guest-panicked" | "internal-error" | "io-error" | "postmigrate" | "watchdog" => {
            Phase::Ended(state.into())
        }
        _ => return None,
    })
}

/// Ends a QEMU whose guest has powered off. Version 7.2 can hang for good if a request of QMP arrives while it exits.
fn finish_exit(dir: &VmDir) -> Result<(), VmmError> {
    if let Some(state) = dir.running()?
        && crate::logs::tail(&dir.log(), dir.log_mark()).contains(&format!("{EXIT_TRACE} reason="))
        && state.process.kill().is_ok()
    {
        state.process.wait(ANSWER_TIMEOUT.into());
    }
    Ok(())
}

/// Gives a QEMU that waits in `--preconfig` the kernel's command line, and lets it build the machine. Every local user could read
/// an argument, and a file for `-readconfig` takes neither quotes nor long values.
fn pass_cmdline(dir: &VmDir, process: &Process, cmdline: &str) -> Result<(), VmmError> {
    let mut monitor = process.retry(START_TIMEOUT, || Monitor::connect_early(dir))?;
    monitor.execute(
        "qom-set",
        json!({ "path": "/machine", "property": "append", "value": cmdline }),
    )?;
    let built = monitor.execute("x-exit-preconfig", json!({}));
    // A QEMU that cannot build the machine exits, and its log has the reason.
    built.inspect_err(|_| _ = process.wait(CONNECT_TIMEOUT.into()))
}

/// Waits until QEMU answers, and lets its guest run.
fn start_guest(dir: &VmDir, process: &Process) -> Result<(), VmmError> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let late = Instant::now() >= deadline || !process.is_alive();
        match Monitor::connect(dir).and_then(|mut monitor| monitor.resume()) {
            Err(VmmError::Io { .. }) if !late => std::thread::sleep(POLL),
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
mod tests;
