//! Moves under QEMU. It resumes the source by itself after an error, but never after it has completed the copy.

use std::io::{BufRead, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::arguments::{Board, Hardware, extra_memory};
use super::{Monitor, Program, Qemu, cpu, drives, memory};
use crate::lifecycle::Launch;
use crate::mover::{
    Copying, DOWNTIME_MS, Frozen, Offer, POLL, STEP_TIMEOUT, accept, free_socket, pump, unmovable,
    with_timeouts,
};
use crate::runtime::VmDir;
use crate::{Accel, Mover, VmSpec, VmmError, jail};

/// Pause between two questions about the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The most by which a guest is slowed down, percent.
const THROTTLE_MAX: u32 = 90;

impl Monitor<'_> {
    /// Runs a command that may take as long as a step of a move.
    pub(crate) fn ask(&mut self, request: &'static str, arguments: Value) -> Result<Value, VmmError> {
        self.call(request, &arguments, STEP_TIMEOUT).map_err(ended)?
    }

    /// Waits until the `status` in the answer to a query is none of these, and returns it.
    fn status_after(&mut self, query: &'static str, passing: &[&str]) -> Result<String, VmmError> {
        let end = Instant::now() + STEP_TIMEOUT;
        loop {
            let answer = self.ask(query, json!({}))?;
            let status = answer["status"].as_str().unwrap_or_default();
            if !passing.contains(&status) || Instant::now() >= end {
                return Ok(status.to_owned());
            }
            std::thread::sleep(POLL);
        }
    }

    fn property(&mut self, path: &str, property: &str) -> Result<String, VmmError> {
        let value = self.ask("qom-get", json!({ "path": path, "property": property }))?;
        Ok(value.as_str().unwrap_or_default().to_owned())
    }

    /// Follows a copy to its end. QEMU answers nothing while it sends the last memory, but tells when the guest stops.
    fn follow(&mut self, copying: &Copying<'_>) -> Result<(), VmmError> {
        self.socket()
            .set_read_timeout(Some(PROGRESS_INTERVAL))
            .map_err(ended)?;
        let (mut line, mut asked) = (Vec::new(), None::<Instant>);
        loop {
            match self.reader.read_until(b'\n', &mut line) {
                Err(error)
                    if error.kind() == ErrorKind::WouldBlock
                        && asked.is_none_or(|at| at.elapsed() < STEP_TIMEOUT) =>
                {
                    if asked.is_none() {
                        self.send("query-migrate", &json!({}), STEP_TIMEOUT)
                            .map_err(ended)?;
                        asked = Some(Instant::now());
                    }
                    continue;
                }
                read => read.map_err(ended)?,
            };
            let message: Value = serde_json::from_slice(&std::mem::take(&mut line)).map_err(ended)?;
            let answer = &message["return"];
            asked = asked.filter(|_| answer.is_null());
            if let Some(left) = answer["ram"]["remaining"].as_u64() {
                copying.left.store(left, Ordering::Relaxed);
            }
            let is_complete = message["data"]["status"] == "completed" || answer["status"] == "completed";
            if is_complete || message["event"] == "STOP" {
                copying.stopped.get_or_init(Instant::now);
            }
            if is_complete {
                return Ok(());
            }
            if answer["status"] == "failed" || answer["status"] == "cancelled" {
                let why = answer["error-desc"].as_str().unwrap_or("see its log");
                return Err(unmovable(format!("QEMU aborted the copy: {why}")));
            }
        }
    }
}

fn ended(_: impl std::error::Error) -> VmmError {
    unmovable("QEMU has exited, or does not answer")
}

impl Mover for Qemu {
    fn offer(&self, spec: &VmSpec, accel: Accel, _: &mut Option<Frozen>) -> Result<Value, VmmError> {
        Ok(json!(hardware(&self.root.vm(&spec.name), spec, accel)?))
    }

    fn send(
        &self,
        name: &str,
        to: &mut dyn Write,
        copying: &Copying<'_>,
        _: &mut Option<Frozen>,
    ) -> Result<(), VmmError> {
        send(&self.root.vm(name), to, copying)
    }

    fn receive(&self, offer: &Offer, from: &mut dyn Read, on_start: &dyn Fn(u32)) -> Result<(), VmmError> {
        receive(self, offer, from, on_start)
    }

    fn go_on(&self, name: &str) -> Result<(), VmmError> {
        go_on(&self.root.vm(name))
    }
}

/// The arguments of a VM's QEMU. Another release may have chosen them.
fn command_line(dir: &VmDir) -> Result<Vec<String>, VmmError> {
    let path = format!("/proc/{}/cmdline", dir.require_running()?.process.pid);
    let bytes = std::fs::read(&path).map_err(VmmError::io("reading the command line of QEMU", &path))?;
    Ok(String::from_utf8_lossy(&bytes)
        .split('\0')
        .map(str::to_owned)
        .collect())
}

fn hardware(dir: &VmDir, spec: &VmSpec, accel: Accel) -> Result<Hardware, VmmError> {
    let mut monitor = Monitor::connect(dir)?;
    if let Some(volume) = monitor.disconnected()? {
        return Err(unmovable(format!(
            "QEMU is not connected to volume {volume} yet: try again"
        )));
    }
    if spec.boot.tpm.is_some() && crate::tpm::process(dir).is_none() {
        return Err(unmovable(format!(
            "its TPM has ended: restart it with `unibody vm reboot {}`",
            spec.name
        )));
    }
    let extra = extra_memory(accel, monitor.version);
    if extra > 0
        && monitor.ask("query-memory-size-summary", json!({}))?["base-memory"] != spec.memory.0 + extra
    {
        return Err(unmovable(format!(
            "it was started by an older version, and this QEMU would damage its emulated memory: `unibody vm reboot {}` fixes that",
            spec.name
        )));
    }
    let slots = monitor.ask("query-hotpluggable-cpus", json!({}))?;
    let is_empty = |slot: &Value| slot["qom-path"].is_null();
    let machine = monitor.property("/machine", "type")?.replace("-machine", "");
    let line = command_line(dir)?;
    let mut hardware = Hardware {
        board: Board::new(machine, cpu::flags_in(&line)),
        has_aligned_memory: memory::is_aligned(&line),
        version: monitor.version,
        buses: Default::default(),
        has_processor_slot: slots.as_array().is_some_and(|slots| slots.iter().any(is_empty)),
    };
    for device in monitor.devices()?.into_iter().filter(|device| device != "type") {
        let bus = monitor.property(&format!("/machine/peripheral/{device}"), "parent_bus")?;
        hardware.buses.insert(
            drives::present_id(dir, device),
            bus.rsplit('/').next().unwrap_or_default().to_owned(),
        );
    }
    Ok(hardware)
}

fn send(dir: &VmDir, to: &mut dyn Write, copying: &Copying<'_>) -> Result<(), VmmError> {
    let mut monitor = Monitor::connect(dir)?;
    let capabilities = [("events", true), ("auto-converge", copying.may_slow)];
    let capabilities = capabilities.map(|(name, state)| json!({ "capability": name, "state": state }));
    monitor.ask(
        "migrate-set-capabilities",
        json!({ "capabilities": capabilities }),
    )?;
    // `to` limits the rate.
    let parameters = json!({ "max-bandwidth": 1u64 << 40, "downtime-limit": DOWNTIME_MS, "max-cpu-throttle": THROTTLE_MAX });
    monitor.ask("migrate-set-parameters", parameters)?;
    let stream = accept(dir, |uri| monitor.ask("migrate", json!({ "uri": uri })).map(drop))?;
    std::thread::scope(|scope| {
        let follower = std::thread::Builder::new().name("move".into());
        let follower = follower
            .spawn_scoped(scope, || monitor.follow(copying))
            .map_err(unmovable)?;
        let sent = pump(&stream, to).map_err(unmovable);
        drop(stream);
        sent.and(follower.join().expect("the follower does not panic"))
    })
}

fn receive(
    adapter: &Qemu,
    offer: &Offer,
    from: &mut dyn Read,
    on_start: &dyn Fn(u32),
) -> Result<(), VmmError> {
    let hardware: &Hardware = &serde_json::from_value(offer.hardware.clone()).map_err(|error| {
        unmovable(format!(
            "the guest's hardware can not be read ({error}): run the same version on both nodes"
        ))
    })?;
    hardware.check()?;
    let (dir, program) = (&adapter.root.vm(&offer.spec.name), Program::of(adapter)?);
    let version = program.version;
    // The emulated processor has more features in each version.
    if version < hardware.version || version > hardware.version && offer.accel == Accel::Tcg {
        let ((a, b), (c, d)) = (version, hardware.version);
        return Err(unmovable(format!(
            "it has QEMU {a}.{b}, and the guest runs under {c}.{d}: install that version"
        )));
    }
    let launch = Launch {
        dir,
        profile: &adapter.profile,
        spec: &offer.spec,
        accel: offer.accel,
        seed: Some(&offer.seed),
    };
    let loaded = program.run(&launch, Some(hardware), |process| {
        on_start(process.pid);
        let mut monitor = process.retry(STEP_TIMEOUT, || Monitor::connect(dir))?;
        // QEMU would announce the guest as soon as it is loaded, while the source may still resume it.
        monitor.ask("migrate-set-parameters", json!({ "announce-rounds": 0 }))?;
        let (path, url) = free_socket(dir)?;
        monitor.ask("migrate-incoming", json!({ "uri": url }))?;
        let mut stream = UnixStream::connect(path).and_then(with_timeouts).map_err(ended)?;
        jail::seal(dir)?;
        let copied = pump(from, &mut stream).map_err(unmovable);
        let status = copied.and_then(|_| {
            stream.shutdown(Shutdown::Write).ok();
            monitor.status_after("query-status", &["inmigrate"])
        });
        match status
            .inspect_err(|_| _ = process.wait(PROGRESS_INTERVAL.into()))?
            .as_str()
        {
            "paused" => Ok(()),
            other => Err(unmovable(format!("the guest has arrived in the state {other}"))),
        }
    });
    loaded.map(drop)
}

fn go_on(dir: &VmDir) -> Result<(), VmmError> {
    let mut monitor = Monitor::connect(dir)?;
    // A copy that is still under way could stop the guest later.
    monitor.ask("migrate_cancel", json!({}))?;
    monitor.status_after("query-migrate", &["setup", "active", "device", "cancelling"])?;
    match monitor
        .status_after("query-status", &["finish-migrate"])?
        .as_str()
    {
        "paused" | "postmigrate" => monitor.resume()?,
        "running" | "suspended" => {}
        other => return Err(unmovable(format!("the guest is in the state {other}"))),
    }
    // The guest runs. Without this, bridges learn where it is from its next frame.
    monitor
        .ask(
            "announce-self",
            json!({ "initial": 50, "max": 550, "rounds": 5, "step": 100 }),
        )
        .ok();
    Ok(())
}
