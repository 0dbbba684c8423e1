//! Finds out which VMs run, and looks after them.
//!
//! A node does that every two seconds, and a question would wake each VMM. So a VMM that was well is *quiet*: it is asked again only
//! when its log changes, or when the node has done something to it.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use unibody_client::definition::Definition;
use unibody_client::text::chain;
use unibody_client::vm_control::GuestReport;
use unibody_vmm_adapter::{
    Accel, Feature, Phase, VmSpec, VmState, Vmm, VmmError, migration, secure_firmware,
};

use super::silence::Silences;
use super::{Host, lock, say_lost, small_pages};
use crate::vm_host::VmHost;

/// A quiet VMM is asked after this time all the same. Its log cannot grow on a full disk.
const QUIET_MAX: Duration = Duration::from_secs(600);

/// The result of a listing, besides the names of the VMs that run.
#[derive(Default)]
pub(super) struct Listed {
    /// The VMs that have a directory.
    pub(super) kept: Vec<String>,
    /// The VMs that run and are not fully confined.
    pub(super) unconfined: Vec<String>,
    /// What is wrong with VMs that run.
    pub(super) troubles: BTreeMap<String, String>,
    /// Why the guests under KVM have no huge pages.
    pub(super) small_pages: Option<String>,
    /// The VMs without reconnection that have a disk without a client, with their process ids.
    closed: BTreeMap<String, Option<u32>>,
    /// The VMs with a disk whose client says nothing.
    pub(super) silences: Silences,
    /// The VMs that run.
    guests: BTreeMap<String, Arc<Quiet>>,
    /// When the firmware for Secure Boot was read, and its checksum.
    pub(super) firmware: Option<(Instant, Option<u32>)>,
}

/// A VM as it was when its VMM was last asked.
pub(super) struct Quiet {
    state: VmState,
    spec: VmSpec,
    log_bytes: u64,
    cpu_percent: u32,
    since: Instant,
    /// Its VMM has said that it cannot move this guest.
    lacks_migration: AtomicBool,
    /// The definition that `spec` was last compared with, and the result.
    pending: Mutex<(String, Vec<String>)>,
}

impl Host {
    pub(super) fn list(&self) -> Result<Vec<String>, String> {
        let kept = self.root.names().map_err(|error| chain(&error))?;
        let (mut running, mut listed, mut has_kvm) = (Vec::new(), Listed::default(), false);
        if lock(&self.listed).kept.is_empty() {
            // No guest's drives wait for the answer of another VMM. A failure is reported below.
            kept.iter()
                .filter(|name| self.pid(name).is_some())
                .for_each(|name| _ = self.services.resume(name));
        }
        let unconnected = LazyCell::new(|| self.unconnected());
        let silent = LazyCell::new(|| self.silent_volumes());
        let has_its_disks = |Quiet { state, spec, .. }: &Quiet| {
            state.vmm.has(Feature::Reconnect)
                || spec.volumes.iter().all(|disk| !unconnected.contains(&disk.name))
        };
        for name in &kept {
            let state = match self.still_quiet(name).filter(|quiet| has_its_disks(quiet)) {
                Some(quiet) => {
                    self.root.bound_logs(&quiet.spec);
                    listed.guests.insert(name.clone(), Arc::clone(&quiet));
                    Some(quiet.state.clone())
                }
                None if self.look_after(name, &mut listed) => self.root.running(name).ok().flatten(),
                None => continue,
            };
            running.push(name.clone());
            if let Some(trouble) = listed
                .guests
                .get(name)
                .and_then(|guest| {
                    let hangs = self.wake((&guest.state, &guest.spec), &silent, &mut listed.silences);
                    self.check_devices(guest).or(hangs)
                })
                .or_else(|| self.services.trouble(name))
            {
                listed.troubles.entry(name.clone()).or_insert(trouble);
            }
            if let Some(state) = state {
                has_kvm |= state.accel == Accel::Kvm;
                listed
                    .unconfined
                    .extend((!state.confinement.gaps.is_empty()).then(|| name.clone()));
            }
        }
        // The names are sorted.
        lock(&self.paused).retain(|name| running.binary_search(name).is_ok());
        lock(&self.quiet).retain(|name, _| running.binary_search(name).is_ok());
        (listed.kept, listed.small_pages) = (kept, has_kvm.then(small_pages).flatten());
        self.agents.retain(&running);
        let firmware = lock(&self.listed)
            .firmware
            .filter(|(read, _)| read.elapsed() < QUIET_MAX);
        listed.firmware = firmware.or_else(|| Some((Instant::now(), secure_firmware())));
        *lock(&self.listed) = listed;
        Ok(running)
    }

    /// Looks after the agent and the TPM of a VM, and returns their trouble.
    fn check_devices(&self, Quiet { spec, state, .. }: &Quiet) -> Option<String> {
        let name = &spec.name;
        if !spec.agent && spec.boot.tpm.is_none() || self.services.is_starting(name) || self.is_moving(name) {
            return None;
        }
        let frozen = spec
            .agent
            .then(|| self.agents.look_after(spec, state.process.pid))
            .flatten();
        let lacks_tpm =
            spec.boot.tpm.is_some() && self.root.tpm_process(name).is_none() && state.process.is_alive();
        frozen.or(lacks_tpm.then(|| {
            format!("the TPM of VM {name} has ended: restart the VM with `unibody vm reboot {name}`")
        }))
    }

    /// See [`VmHost::report`].
    pub(super) fn describe(&self, name: &str, definition: &str) -> Option<GuestReport> {
        let guest = lock(&self.listed).guests.get(name).cloned()?;
        let (compared, pending) = &mut *lock(&guest.pending);
        if compared != definition {
            let Definition { vmm, spec } = Definition::parse(definition).ok()?;
            (*compared, *pending) = (definition.to_owned(), spec.pending(&guest.spec));
            pending.extend(
                vmm.is_some_and(|vmm| vmm != guest.state.vmm.name())
                    .then(|| "vmm".to_owned()),
            );
        }
        let has_port = guest.spec.agent && guest.state.vmm.has(Feature::Agent);
        let addresses = has_port.then(|| self.agents.addresses(name));
        Some(GuestReport {
            pending: pending.clone(),
            agent: addresses.as_ref().map(Option::is_some),
            addresses: addresses.flatten().unwrap_or_default(),
            tpm: guest.spec.boot.tpm.is_some(),
            lacks_migration: !guest.state.vmm.has(Feature::Move)
                || guest.lacks_migration.load(Ordering::Relaxed),
        })
    }

    /// See [`VmHost::guest_with`].
    pub(super) fn listed_with(&self, volume: &str) -> Option<String> {
        let has = |guest: &&Arc<Quiet>| guest.spec.volume_names().any(|name| name == volume);
        lock(&self.listed)
            .guests
            .values()
            .find(has)
            .map(|guest| guest.spec.name.clone())
    }

    fn cpu_limit(&self, name: &str) -> u32 {
        lock(&self.cpu_limits).get(name).copied().unwrap_or(0)
    }

    fn still_quiet(&self, name: &str) -> Option<Arc<Quiet>> {
        let quiet = lock(&self.quiet).get(name).cloned()?;
        let is_unchanged = quiet.since.elapsed() < QUIET_MAX
            && quiet.cpu_percent == self.cpu_limit(name)
            && quiet.log_bytes == self.root.log_bytes(name)
            && !self.is_moving(name)
            && quiet.state.process.is_alive();
        is_unchanged.then_some(quiet)
    }

    /// Asks the VMM of a VM, and mends what it can. Returns whether the VM counts as running.
    fn look_after(&self, name: &str, listed: &mut Listed) -> bool {
        self.disturb(name);
        if self.is_moving(name) {
            // After a failure the next listing tries again.
            self.pid(name).map(|_| self.services.resume(name));
            listed.guests.extend(
                lock(&self.listed)
                    .guests
                    .get(name)
                    .map(|guest| (name.to_owned(), Arc::clone(guest))),
            );
            return true;
        }
        let state = match self.root.running(name) {
            Ok(Some(state)) => state,
            // While the VM's variables are being saved, it counts as running, so that no node starts it.
            Ok(None) => return !self.services.end(name),
            // The VM may be running. The error does not affect the listing of other VMs.
            Err(_) => return true,
        };
        let (vmm, cpu_percent) = (state.vmm.clone().adapter(self.root.clone()), self.cpu_limit(name));
        let (is_starting, pid) = (self.services.is_starting(name), state.process.pid);
        // The `Quiet` entry is made first, so that any later change of the VM removes the entry or no longer matches it.
        let quiet = self.root.spec(name).ok().map(|spec| {
            let (log_bytes, since) = (self.root.log_bytes(name), Instant::now());
            Arc::new(Quiet {
                state,
                spec,
                log_bytes,
                cpu_percent,
                since,
                lacks_migration: AtomicBool::new(false),
                pending: Mutex::default(),
            })
        });
        lock(&self.quiet).extend(quiet.clone().map(|quiet| (name.to_owned(), quiet)));
        listed
            .guests
            .extend(quiet.clone().map(|quiet| (name.to_owned(), quiet)));
        let unserved = self.services.resume(name).err();
        if self.services.holds_guest(name) {
            self.disturb(name);
            return true;
        }
        // A VM whose VMM does not answer may still run.
        let phase = vmm.status(name).map(|status| status.phase);
        if phase.as_ref().is_err_and(VmmError::is_silence) && !is_starting {
            // It counts as quiet, since each further question would hold up all VMs of the node.
            return true;
        }
        let is_paused = matches!(phase, Ok(Phase::Paused));
        self.set_paused(name, is_paused);
        if matches!(phase, Ok(Phase::Ended(_))) {
            self.disturb(name);
            return false;
        }
        if let Some(quiet) = quiet.as_ref().filter(|_| phase.is_ok()) {
            let is_impossible = migration::is_impossible(&*vmm, &quiet.spec);
            quiet.lacks_migration.store(is_impossible, Ordering::Relaxed);
        }
        // The attempt at the time of the export may have failed.
        let unreached = self.root.renew_sockets(name).err();
        let unlimited = (!is_starting)
            .then(|| self.apply_cpu_limit(name, pid, cpu_percent).err())
            .flatten();
        let trouble = (self.check_disks(&*vmm, name, is_paused, listed))
            .or(self.complete_removals(&*vmm, name))
            .or(unserved.map(|why| format!("the drives and variables of VM {name} are not served: {why:#}")))
            .or(unreached.map(|why| format!("VM {name} can not reach a disk: {}", chain(&why))))
            .or(unlimited.map(|why| format!("the limit of VM {name} on CPU is not applied: {why}")));
        quiet.inspect(|quiet| self.root.bound_logs(&quiet.spec));
        let is_well = matches!(phase, Ok(Phase::Running | Phase::Paused | Phase::Asleep))
            && !is_starting
            && trouble.is_none()
            && !vmm.may_lose_volumes(name);
        if !is_well {
            self.disturb(name);
        }
        listed
            .troubles
            .extend(trouble.map(|text| (name.to_owned(), text)));
        true
    }

    /// Completes the removals that a guest has followed late. Returns the trouble of one that is still open.
    fn complete_removals(&self, vmm: &dyn Vmm, name: &str) -> Option<String> {
        let mut trouble = None;
        for volume in self.root.leaving(name) {
            let is_released = matches!(vmm.holds_volume(name, &volume), Ok(false));
            if is_released && vmm.remove_volume(name, &volume, Duration::ZERO.into()).is_ok() {
                self.node.record(
                    name,
                    format!("the guest of VM {name} has released volume {volume}"),
                );
                // The specification has changed.
                self.disturb(name);
            } else {
                trouble = Some(VmmError::NotReleased { volume }.to_string());
            }
        }
        trouble
    }

    /// Changes the limit of a VMM, unless it has that one. A file tells the next process of the node what it has.
    fn apply_cpu_limit(&self, name: &str, pid: u32, percent: u32) -> Result<(), String> {
        let file = self.cpu_limit_file(name);
        let recorded = std::fs::read_to_string(&file).unwrap_or_default();
        let applied = recorded.strip_prefix(&format!("{pid} ")).unwrap_or("0");
        if applied == percent.to_string() {
            return Ok(());
        }
        let record = |value: &str| {
            let written = std::fs::write(&file, format!("{pid} {value}"));
            written.map_err(|error| format!("{} can not be written: {error}", file.display()))
        };
        // After a crash between the two steps, any limit is set again. A failed change leaves the VMM as it was.
        record("unknown")?;
        let outcome = (self.scopes.limit_cpu)(name, pid, percent);
        record(
            &outcome
                .as_ref()
                .map_or(applied.to_owned(), |()| percent.to_string()),
        )?;
        outcome
    }

    /// The volumes that this node serves, and that have no client.
    fn unconnected(&self) -> BTreeSet<String> {
        self.node
            .volumes
            .get()
            .map(|volumes| volumes.unconnected())
            .unwrap_or_default()
    }

    /// The disks of a VM that have no client.
    pub(super) fn closed_disks(&self, spec: &VmSpec) -> Vec<String> {
        let (unconnected, disks) = (self.unconnected(), spec.volumes.iter());
        disks
            .filter_map(|disk| unconnected.get(&disk.name).cloned())
            .collect()
    }

    /// Kills a VM that has lost a disk, so that it is started again, if it is highly available or its VMM never reconnects. Of any
    /// other VM that has, it returns the trouble.
    fn check_disks(&self, vmm: &dyn Vmm, name: &str, is_paused: bool, listed: &mut Listed) -> Option<String> {
        let (pid, reconnects) = (self.pid(name), vmm.profile().has(Feature::Reconnect));
        let lost = match reconnects {
            true => vmm.lost_volumes(name),
            false => {
                let closed = self.closed_disks(&self.spec(name).ok()?);
                listed
                    .closed
                    .extend((!closed.is_empty()).then(|| (name.to_owned(), pid)));
                // The answer may be older than a start that has just ended, so the last listing has to agree.
                (lock(&self.listed).closed.get(name) == Some(&pid)).then_some(closed)?
            }
        };
        let lost = say_lost(vmm, name, &lost)?;
        // The search takes time, in which the VM may have been restarted.
        if self.services.is_starting(name) || self.is_moving(name) || self.pid(name) != pid {
            return None;
        }
        self.will_restart(name, Duration::ZERO);
        let is_killed =
            !is_paused && self.spec(name).is_ok_and(|spec| spec.ha || !reconnects) && vmm.kill(name).is_ok();
        let text = match is_killed {
            true => format!("{lost}; it is restarted"),
            false => format!("{lost}: restart it with `unibody vm reboot {name} --timeout 0`"),
        };
        if lock(&self.listed).troubles.get(name) != Some(&text) {
            self.node.record(name, text.clone());
        }
        (!is_killed).then_some(text)
    }
}
