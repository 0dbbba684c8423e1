//! Runs the VMs of a cluster's node, by the VMMs of this machine.
//!
//! A definition has what `unibody vm start` reads from a file, except for the sockets of volumes: they differ from node
//! to node. `vmm` chooses the VMM; without it the first built-in one that can run the VM is used.

mod acts;
mod agents;
mod drives;
mod huge_pages;
mod listing;
mod memory;
mod moves;
mod node;
mod quiesce;
mod saver;
mod services;
mod silence;
mod watcher;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use agents::Agents;
use anyhow::{Context, ensure};
pub use huge_pages::small_pages;
use listing::{Listed, Quiet};
use node::{Node, lock};
use services::Services;
use unibody_client::api::Problem;
use unibody_client::definition::{Definition, check, known_features, spec_of};
use unibody_client::text::chain;
use unibody_client::vm_control::{GuestReport, VmAct, VmChange, VmNeeds};
use unibody_vmm_adapter::migration::Frozen;
use unibody_vmm_adapter::spec::Machine;
use unibody_vmm_adapter::{
    Feature, Phase, Process, RuntimeRoot, Timeout, VmSpec, VmStatus, Vmm, VmmError, VmmKind, choose, find,
};
pub use worker::needs_bios;

use crate::vm_host::{NodeVolumes, Quiesced, VmConsole, VmDisk, VmHost, VmMover, VmNic, not_served};

/// How long the stop of a VM waits until its UEFI variables and TPM are saved, and the pause between two checks.
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
const SAVE_PAUSE: Duration = Duration::from_millis(20);
/// Time for a VMM without an adapter to connect to its disks.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node that stops waits for the end of its moves.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The control groups of VMMs.
pub struct Scopes {
    /// Puts the VMM with this process id into a group of its own, and its TPM if it has one. An error follows "without".
    pub enter: fn(&VmSpec, u32, Option<u32>) -> Result<(), String>,
    /// Limits the VM with this name and process id to so many percent of a core. Zero removes the limit.
    pub limit_cpu: fn(&str, u32, u32) -> Result<(), String>,
}

/// Runs VMs in a runtime directory.
pub struct Host {
    root: RuntimeRoot,
    services: Services,
    node: Arc<Node>,
    agents: Arc<Agents>,
    /// The VMs that were paused when they were last seen.
    paused: Mutex<BTreeSet<String>>,
    /// What the last listing has found.
    listed: Mutex<Listed>,
    /// The VMs whose VMMs need not be asked until something changes.
    quiet: Mutex<BTreeMap<String, Arc<Quiet>>>,
    /// The limits of VMs, in percent of a core.
    cpu_limits: Mutex<BTreeMap<String, u32>>,
    /// Each start holds this for reading; see [`Host::block_starts`].
    starts: RwLock<()>,
    is_stopping: AtomicBool,
    /// The guests that have lost their VMM in a move.
    frozen: Mutex<BTreeMap<String, Frozen>>,
    memory: Mutex<memory::Reservations>,
    scopes: Scopes,
}

impl Host {
    /// A host whose VMs have their files in `root`.
    pub fn new(root: RuntimeRoot) -> Self {
        let node = Arc::new(Node {
            root: root.clone(),
            volumes: Default::default(),
            events: Mutex::default(),
        });
        Host {
            services: Services::new(Arc::clone(&node)),
            agents: Agents::new(Arc::clone(&node)),
            node,
            root,
            paused: Mutex::default(),
            listed: Mutex::default(),
            quiet: Mutex::default(),
            cpu_limits: Mutex::default(),
            starts: RwLock::default(),
            is_stopping: AtomicBool::new(false),
            frozen: Mutex::default(),
            memory: Mutex::default(),
            scopes: Scopes {
                enter: |_, _, _| Ok(()),
                limit_cpu: |_, _, _| Err("the node has no control groups".into()),
            },
        }
    }

    /// Puts each VM that is started into a control group.
    pub fn with_scopes(mut self, scopes: Scopes) -> Self {
        self.scopes = scopes;
        self
    }

    /// Waits for the starts in progress, and makes later ones block for good, as the machine shuts down. An error would count
    /// as a fault of the VM, and move it to another node. Moves end, too.
    pub fn block_starts(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        std::mem::forget(self.starts.write());
        self.end_moves();
    }

    /// Breaks off the moves of this node before it stops, and waits for that. The process may hold a guest without a VMM.
    pub fn end_moves(&self) {
        let end = Instant::now() + MOVE_TIMEOUT;
        while self
            .root
            .names()
            .is_ok_and(|names| names.iter().any(|name| self.is_moving(name)))
            && Instant::now() < end
        {
            self.is_stopping.store(true, Ordering::Relaxed);
            std::thread::sleep(SAVE_PAUSE);
        }
    }

    fn is_moving(&self, name: &str) -> bool {
        self.node.is_moving(name)
    }

    /// The state of a VM's process. The VMM of a VM that moves is not asked, since it would not answer.
    fn process(&self, vmm: &dyn Vmm, name: &str) -> Result<serde_json::Value, VmmError> {
        let Some(state) = self
            .root
            .running(name)?
            .filter(|_| self.is_moving(name) || self.services.holds_guest(name))
        else {
            return process(vmm, name);
        };
        let status = VmStatus {
            name: name.to_owned(),
            phase: Phase::Running,
            process: Some(state.process),
            accel: Some(state.accel),
            confinement: Some(state.confinement),
        };
        Ok(serde_json::json!({ "vmm": state.vmm.name(), "features": state.vmm.features(), "status": status }))
    }

    /// The file with the notices of a VM's last start, one in each line.
    fn notices_file(&self, name: &str) -> PathBuf {
        self.root.path().join(name).join("notices")
    }

    /// Puts a new VMM into its control group, which has no limit on CPU yet. A failure is logged, too.
    fn enter_scope(&self, spec: &VmSpec, pid: u32) -> Result<(), String> {
        // After a reboot of the machine, a VMM may have the process id of the last one.
        std::fs::remove_file(self.cpu_limit_file(&spec.name)).ok();
        let (vm, tpm) = (&spec.name, self.root.tpm_process(&spec.name).map(|tpm| tpm.pid));
        (self.scopes.enter)(spec, pid, tpm)
            .inspect_err(|what| tracing::warn!(vm, "VM {vm} runs without {what}"))
    }

    /// Ends the start of a VMM that runs. A defined one must have its scope, and one without an adapter all its disks.
    fn complete_start(&self, vmm: &dyn Vmm, spec: &VmSpec, process: Process) -> anyhow::Result<()> {
        let name = vmm.name();
        if let Err(what) = self.enter_scope(spec, process.pid) {
            ensure!(
                name.built_in().is_some(),
                "{name} is a defined VMM, and does not run without {what}"
            );
        }
        let end = Instant::now() + CONNECT_TIMEOUT;
        while vmm.profile().kind().is_none()
            && let Some(disk) = self.closed_disks(spec).first()
        {
            let log = self.root.path().join(&spec.name).join("vmm.log");
            ensure!(
                process.is_alive() && Instant::now() < end,
                "{name} has not connected to volume {disk}: see {}",
                log.display()
            );
            std::thread::sleep(5 * SAVE_PAUSE);
        }
        Ok(())
    }

    fn cpu_limit_file(&self, name: &str) -> PathBuf {
        self.root.path().join(name).join("cpu-limit")
    }

    /// Has the next listing ask the VM's VMM.
    fn disturb(&self, name: &str) {
        lock(&self.quiet).remove(name);
    }

    fn set_paused(&self, name: &str, is_paused: bool) {
        match is_paused {
            true => lock(&self.paused).insert(name.to_owned()),
            false => lock(&self.paused).remove(name),
        };
    }

    /// The VMM of a VM, if its process runs.
    fn find(&self, name: &str) -> Result<Option<Box<dyn Vmm>>, String> {
        find(&self.root, name).map_err(|error| chain(&error))
    }

    /// The present specification of a running VM.
    fn spec(&self, name: &str) -> Result<VmSpec, String> {
        self.root.spec(name).map_err(|error| chain(&error))
    }

    fn shut_down(&self, vmm: &dyn Vmm, name: &str, patience: Timeout<'_>) -> Result<(), VmmError> {
        // The agent has one connection, which a snapshot may be using.
        drop(self.agents.keep_thawed(name));
        vmm.stop(name, patience).map(drop)
    }

    fn try_stop(&self, name: &str, patience: Duration, off: &AtomicBool) -> Result<(), VmmError> {
        match find(&self.root, name)? {
            Some(vmm) if patience.is_zero() => vmm.kill(name).map(drop),
            Some(vmm) => self.shut_down(&*vmm, name, Timeout::cancellable(patience, off)),
            None => Ok(()),
        }
    }

    /// Frees what a VM had that has ended for good, and waits until its UEFI variables and TPM are saved.
    fn finish_stop(&self, name: &str) {
        self.release_memory(name);
        let end = Instant::now() + SAVE_TIMEOUT;
        while !self.services.end(name) && Instant::now() < end {
            std::thread::sleep(SAVE_PAUSE);
        }
    }
}

/// The VMMs that can be used on this machine, and why the others cannot.
pub fn vmms(root: &RuntimeRoot) -> serde_json::Value {
    let say = |(name, vmm): (String, Result<Box<dyn Vmm>, _>)| match vmm.and_then(|vmm| vmm.probe()) {
        Ok(probe) => serde_json::json!(probe),
        Err(error) => serde_json::json!({ "vmm": name, "error": chain(&error) }),
    };
    root.vmms().map(say).collect()
}

/// Says which disks a running VM has lost, if any.
pub fn lost_disks(vmm: &dyn Vmm, name: &str) -> Option<String> {
    say_lost(vmm, name, &vmm.lost_volumes(name))
}

fn say_lost(vmm: &dyn Vmm, name: &str, volumes: &[String]) -> Option<String> {
    let (vmm, lost) = (vmm.name(), volumes.join(", "));
    (!lost.is_empty())
        .then(|| format!("VM {name} has lost its disk {lost}, to which {vmm} does not connect again"))
}

/// A notice of what a VM does without under a VMM.
pub fn lacks_under(vmm: &dyn Vmm, spec: &VmSpec) -> Option<String> {
    spec.lacks_under(&vmm.name(), vmm.profile().features())
}

/// The state of a VM's process.
pub fn process(vmm: &dyn Vmm, name: &str) -> Result<serde_json::Value, VmmError> {
    let (features, status) = (vmm.profile().features(), vmm.status(name)?);
    Ok(serde_json::json!({ "vmm": vmm.name(), "features": features, "status": status }))
}

/// How a VM has a volume, if that is one of its disks.
fn disk_of(spec: &VmSpec, volume: &str) -> Option<VmDisk> {
    let disk = spec.volumes.iter().find(|disk| disk.name == volume)?;
    Some(VmDisk {
        is_read_only: disk.readonly,
        serial: disk.serial.clone(),
    })
}

fn socket_of(volumes: &[(String, PathBuf)], volume: &String) -> anyhow::Result<PathBuf> {
    let found = volumes.iter().find(|(name, _)| name == volume);
    let (_, socket) = found.with_context(|| not_served(volume))?;
    Ok(std::path::absolute(socket)?)
}

/// Gives a specification the sockets and taps of this machine.
fn place(spec: &mut VmSpec, volumes: &[(String, PathBuf)], nics: &[VmNic]) -> Result<(), String> {
    for volume in &mut spec.volumes {
        volume.socket = socket_of(volumes, &volume.name).map_err(|error| chain(&*error))?;
    }
    for (network, nic) in spec.networks.iter_mut().zip(nics) {
        network.tap.clone_from(&nic.tap);
        network.mac = nic.mac.clone().or(network.mac.take());
        network.mtu = nic.mtu.or(network.mtu);
    }
    spec.check().map_err(|error| chain(&error))
}

impl VmHost for Host {
    fn check(&self, text: &str) -> Result<(VmNeeds, String), String> {
        check(text)
    }

    fn identify(
        &self,
        definition: String,
        before: Option<&str>,
        random: u128,
        is_taken: &dyn Fn(&str) -> bool,
    ) -> Result<String, String> {
        let mut definition = Definition::parse(&definition)?;
        // A file that was copied from another VM has its UUID.
        definition.spec.machine.uuid.take_if(|uuid| is_taken(uuid));
        match before {
            // A definition that cannot be read must not stand in the way of its replacement.
            Some(before) => {
                if let Ok(before) = Definition::parse(before) {
                    definition.spec.follow(&before.spec);
                }
            }
            None if definition.spec.machine.uuid.is_none() => {
                definition.spec.machine.uuid = Some(Machine::uuid_of(random))
            }
            None => {}
        }
        Ok(definition.to_json()?.1)
    }

    fn amend(&self, definition: &str, change: &VmChange) -> Result<(VmNeeds, String), String> {
        Definition::parse(definition)?.amend(change)
    }

    fn start(
        &self,
        definition: &str,
        volumes: &[(String, PathBuf)],
        nics: &[VmNic],
        generation: u64,
    ) -> Result<(), String> {
        let Definition { vmm, mut spec } = Definition::parse(definition)?;
        let _permit = self.starts.read().unwrap_or_else(PoisonError::into_inner);
        spec.machine.generation = spec
            .generation_id
            .then(|| Machine::uuid_of(u128::from(generation) << 64 | u128::from(generation)));
        place(&mut spec, volumes, nics)?;
        // A move may have left its note before the VM was listed on this machine.
        self.end(&spec.name, !self.is_moving(&spec.name))?;
        // The guest of an earlier run has ended, but its VMM may still be there.
        self.try_stop(&spec.name, Duration::ZERO, &AtomicBool::new(false))
            .map_err(|error| chain(&error))?;
        let (adapter, notice) = match vmm {
            Some(name) => (self.root.vmm(&name).map_err(|error| chain(&error))?, None),
            None => choose(&self.root, &spec, worker::needs_bios)
                .ok_or("no VMM can be used on this node: see `unibody vm vmms`")?,
        };
        // If the note stays, the next listing reports that.
        std::fs::remove_file(self.agents.note(&spec.name)).ok();
        self.admit(&spec)?;
        let start = || {
            let started = adapter.start(&spec)?;
            self.set_paused(&spec.name, false);
            // The user needs the first error.
            self.complete_start(&*adapter, &spec, started.process)
                .inspect_err(|_| _ = adapter.kill(&spec.name))?;
            let notices: Vec<_> = notice.into_iter().chain(started.notices).collect();
            // The VM runs, and the log has the notices too.
            std::fs::write(self.notices_file(&spec.name), notices.join("\n")).ok();
            for notice in notices.into_iter().chain(lacks_under(&*adapter, &spec)) {
                tracing::warn!(vm = spec.name, "VM {}: {notice}", spec.name);
            }
            Ok(())
        };
        let started = self
            .services
            .start(&spec, |volume| socket_of(volumes, volume), None, start);
        self.start_ended(&spec.name, started.is_ok());
        started.map_err(|error| chain(&*error))
    }

    fn stop(&self, name: &str, patience: Duration, off: &AtomicBool) -> Result<(), String> {
        self.try_stop(name, patience, off)
            .map_err(|error| chain(&error))?;
        self.finish_stop(name);
        Ok(())
    }

    fn ask_to_stop(&self, name: &str, patience: Duration, off: &AtomicBool) -> Result<(), String> {
        let timeout = Timeout::cancellable(patience, off).sparing();
        let asked = self.find(name)?.map(|vmm| self.shut_down(&*vmm, name, timeout));
        match asked.transpose() {
            Ok(_) => self.finish_stop(name),
            Err(VmmError::StillRuns { .. }) => self.release_memory(name),
            Err(error) => return Err(chain(&error)),
        }
        Ok(())
    }

    fn stays_off(&self, name: &str, definition: &str) -> bool {
        Definition::parse(definition).is_ok_and(|definition| definition.spec.stay_off == Some(true))
            && self.root.has_powered_off(name)
    }

    fn spec_of(&self, definition: &str) -> Result<serde_json::Value, String> {
        let spec = spec_of(&serde_json::from_str(definition).unwrap_or_default());
        spec.map(|spec| serde_json::json!(spec))
            .map_err(|error| chain(&*error))
    }

    fn privileges(&self, definition: &str) -> Result<Vec<String>, String> {
        Ok(Definition::parse(definition)?.privileges())
    }

    fn defined_vmm(&self, definition: &str) -> Option<String> {
        Some(Definition::parse(definition).ok()?.defined_vmm()?.to_string())
    }

    fn misfit(&self, definition: &str, features: &serde_json::Value) -> Option<String> {
        let Definition { vmm, spec } = Definition::parse(definition).ok()?;
        let checked = spec.check_features(&vmm?, &known_features(features));
        Some(checked.err()?.to_string())
    }

    fn defined_disk(&self, definition: &str, volume: &str) -> VmDisk {
        // Most definitions have neither key, and need not be parsed.
        let has_key = definition.contains("\"readonly\"") || definition.contains("\"serial\"");
        let parsed = has_key.then(|| Definition::parse(definition).ok()).flatten();
        parsed
            .and_then(|parsed| disk_of(&parsed.spec, volume))
            .unwrap_or_default()
    }

    fn running_disk(&self, name: &str, volume: &str) -> Option<VmDisk> {
        self.pid(name)?;
        disk_of(&self.spec(name).ok()?, volume)
    }

    fn connect(&self, volumes: Box<dyn NodeVolumes>) {
        self.node.volumes.get_or_init(|| volumes);
    }

    fn report(&self, name: &str, definition: &str) -> GuestReport {
        self.describe(name, definition).unwrap_or_default()
    }

    fn guest_with(&self, volume: &str) -> Option<String> {
        self.listed_with(volume)
    }

    fn firmware(&self) -> Option<u32> {
        lock(&self.listed).firmware?.1
    }

    fn quiesce(&self, name: &str, definition: &str) -> Option<Box<dyn Quiesced>> {
        Some(self.prepare_snapshot(name, definition))
    }

    fn give_users(&self) {
        self.root.give_users();
    }

    fn renew_sockets(&self, name: &str, volume: &str) -> Result<(), String> {
        self.services.reconnect(name, volume);
        let renewed = self.root.renew_sockets(name);
        self.disturb(name);
        renewed.map_err(|error| chain(&error))
    }

    fn act(
        &self,
        name: &str,
        act: &VmAct,
        socket: Option<&Path>,
        off: &AtomicBool,
    ) -> Result<serde_json::Value, Problem> {
        self.carry_out(name, act, socket, off)
    }

    fn console(&self, name: &str) -> Option<VmConsole> {
        let named = self.root.spec(name).ok()?.serial_log;
        Some(VmConsole {
            is_log_ours: named.is_none(),
            log: named.unwrap_or_else(|| self.root.serial_log(name)),
        })
    }

    fn connect_console(&self, name: &str) -> Option<UnixStream> {
        unibody_vmm_adapter::console(&self.root, name).ok()
    }

    fn lacks(&self, definition: &str) -> Vec<String> {
        let Definition { vmm, spec } = match Definition::parse(definition) {
            Ok(definition) => definition,
            Err(why) => return vec![why],
        };
        if let Some(Err(why)) = self.pid(&spec.name).is_none().then(|| self.check_start(&spec)) {
            return vec![why];
        }
        let mut errors = Vec::new();
        for name in vmm.map_or(VmmKind::ALL.map(VmmKind::name).into(), |name| vec![name]) {
            match self.root.vmm(&name).and_then(|vmm| vmm.check(&spec)) {
                Ok(()) => return Vec::new(),
                Err(error) => errors.push(error),
            }
        }
        // One VMM is enough, so a missing one matters only if all are missing.
        let is_installed = |error: &VmmError| !matches!(error, VmmError::NoBinary { .. });
        if errors.iter().any(is_installed) {
            errors.retain(is_installed);
        }
        let mut lacks: Vec<_> = errors.iter().map(|error| chain(error)).collect();
        lacks.dedup();
        lacks
    }

    fn vnc(&self, name: &str) -> Result<PathBuf, String> {
        match self.find(name)? {
            None => Err(format!("VM {name} does not run: see `unibody vm status {name}`")),
            Some(vmm) if !vmm.profile().has(Feature::Display) => Err(format!(
                "VM {name} runs under {}, which has no display: use `unibody vm swap {name} --vmm {}`",
                vmm.name(),
                VmmKind::with(Feature::Display)
            )),
            Some(_) if self.spec(name)?.display => Ok(self.root.vnc_socket(name)),
            Some(_) => Err(format!(
                "VM {name} has no display: set `display = true` in its definition, and start it again"
            )),
        }
    }

    fn pid(&self, name: &str) -> Option<u32> {
        Some(self.root.running(name).ok()??.process.pid)
    }

    fn paused(&self) -> Vec<String> {
        lock(&self.paused).iter().cloned().collect()
    }

    fn unconfined(&self) -> Vec<String> {
        lock(&self.listed).unconfined.clone()
    }

    fn troubles(&self) -> BTreeMap<String, String> {
        lock(&self.listed).troubles.clone()
    }

    fn notices(&self) -> Vec<String> {
        Vec::from_iter(lock(&self.listed).small_pages.clone())
    }

    fn limit_cpu(&self, percent: BTreeMap<String, u32>) {
        *lock(&self.cpu_limits) = percent;
    }

    fn take_events(&self) -> Vec<(String, String)> {
        std::mem::take(&mut *lock(&self.node.events))
    }

    fn kept(&self) -> Vec<String> {
        lock(&self.listed).kept.clone()
    }

    fn forget(&self, name: &str) -> Result<(), String> {
        // The guest has ended, but its VMM may still be there.
        self.stop(name, Duration::ZERO, &AtomicBool::new(false))?;
        self.services.forget(name);
        self.root.remove(name).map_err(|error| chain(&error))
    }

    fn mover(&self) -> Option<&dyn VmMover> {
        Some(self)
    }

    fn vmms(&self) -> serde_json::Value {
        vmms(&self.root)
    }

    fn running(&self) -> Result<Vec<String>, String> {
        self.list()
    }
}

#[cfg(test)]
mod tests;
