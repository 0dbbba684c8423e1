//! The rules for VMs: their definitions, and the nodes on which they are placed.
//!
//! Commands name the memory, volumes and NICs of a VM, so the state need not interpret its definition. A placement reserves
//! memory on a node. The number of the placement (`epoch`) makes sure that only one of two concurrent placements
//! succeeds. The proposer of a placement has made sure that the VM runs nowhere else. If it does run elsewhere after
//! all, the new generation of its volumes fences it.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::vms::nics::legacy_nics;
use crate::{
    Applied, DefineVm, DefinitionDigest, FORMAT_WITH_NETWORKS, Fence, Nic, Node, NodeId, Publish, Refused,
    Replaces, State, VmMove, VmRules, VmSpec, is_name,
};

/// Limit on the number of VMs.
pub const VMS_MAX: usize = 1 << 14;
/// Longest definition, in bytes.
pub const DEFINITION_MAX: usize = 1 << 16;
/// Limit on the number of volumes of a VM.
pub const VM_VOLUMES_MAX: usize = 64;

/// A VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Vm {
    /// Its definition, and whether it should run.
    pub spec: VmSpec,
    /// The node on which it is placed.
    pub node: Option<NodeId>,
    /// The number of its placement. It starts with a random number when the VM is created, and grows with each
    /// placement.
    pub epoch: u32,
    /// Whether its node should stop it, so that it can be placed on another.
    pub leaves: bool,
    /// The most memory, in bytes, that any of its definitions had since it was placed. The VM may still use that much,
    /// since a new definition takes effect only at its next start.
    pub held: u64,
    /// How long its guest may take to shut down, in seconds, if the VM should stop and the operator wants it killed then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds: Option<u32>,
    /// The NICs of its definition. Empty before format 9.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub nics: Vec<Nic>,
    /// NICs that were removed from its definition since it was placed. Its process may still have them.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub retired: Vec<Nic>,
    /// The addresses that its guest may have besides those of its definition. Since format 27.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub former: crate::Former,
    /// Its published ports.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub publish: Vec<Publish>,
    /// Whether it is restarted on another node when its own is lost.
    #[serde(default = "default_ha", skip_serializing_if = "bool::clone")]
    pub ha: bool,
    /// How long it may still send after its node's last lease.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub fence: Fence,
    /// An operator has said that its node is switched off.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub abandoned: bool,
    /// Its node has been silent for so long that other nodes may own its volumes. It runs again only under a new
    /// placement.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub stranded: bool,
    /// Where it may run.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub rules: VmRules,
    /// Its present or last move.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub last_move: Option<VmMove>,
    /// How many numbers after `epoch` moves have drawn.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub drawn: u32,
    /// What it may use at most.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub limit: crate::VmLimit,
    /// Its tags and its protection.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub labels: crate::VmLabels,
    /// A random number that changes whenever one of its volumes is restored. Zero if it was neither created nor restored in format 23.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub generation: u64,
    /// While a backup is written over its volumes: the snapshot of what they had.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub restoring: Option<String>,
    /// The ancestry of its backups.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub tracking: Option<crate::Tracking>,
}

fn default_ha() -> bool {
    true
}

impl Vm {
    /// The memory that is reserved for it on its node, in bytes.
    pub fn memory(&self) -> u64 {
        self.spec.memory.max(self.held)
    }
}

impl State {
    /// The VM to which a volume belongs.
    pub fn vm_using(&self, volume: &str) -> Option<&str> {
        let (name, _) = self.vms.get_key_value(self.vms.counts().users.get(volume)?)?;
        Some(name)
    }

    /// The node of the VM to which a volume belongs, unless that VM is [stranded](Vm::stranded).
    pub fn node_using(&self, volume: &str) -> Option<NodeId> {
        let vm = self.vms.get(self.vms.counts().users.get(volume)?)?;
        vm.node.filter(|_| !vm.stranded)
    }

    /// The home of a VM: that of its first volume.
    pub fn home_of(&self, vm: &Vm) -> Option<NodeId> {
        let home = self.volumes.get(vm.spec.volumes.first()?)?.home;
        home.filter(|node| self.nodes.contains_key(node))
    }

    /// The memory for VMs on a node that is not reserved, in bytes.
    pub fn memory_free(&self, node: NodeId) -> u64 {
        self.memory_free_without(node, "")
    }

    fn memory_free_without(&self, node: NodeId, name: &str) -> u64 {
        let all = self
            .vms
            .counts()
            .nodes
            .get(&node)
            .map_or(0, |placed| placed.memory);
        let own = self
            .vms
            .get(name)
            .filter(|vm| vm.node == Some(node) || vm.moving().is_some_and(|open| open.order.to == node));
        let used = all - own.map_or(0, |vm| u128::from(vm.memory()));
        let total = self.nodes.get(&node).map_or(0, Node::memory_for_vms);
        u64::try_from(u128::from(total).saturating_sub(used)).unwrap_or(total)
    }

    pub(crate) fn create_vm(&mut self, name: &str, spec: &VmSpec, epoch: u32) -> Result<Applied, Refused> {
        if !is_name(name) {
            return Err(Refused::Name(name.to_owned()));
        }
        if self.vms.contains_key(name) {
            return Err(Refused::VmExists(name.to_owned()));
        }
        crate::check_limit(self.vms.len(), VMS_MAX, "VMs")?;
        self.check_vm(name, spec)?;
        let vm = Vm {
            spec: spec.clone(),
            node: None,
            epoch,
            leaves: false,
            held: 0,
            seconds: None,
            nics: match self.format >= FORMAT_WITH_NETWORKS {
                true => legacy_nics(&spec.definition),
                false => Vec::new(),
            },
            retired: Vec::new(),
            former: Default::default(),
            publish: Vec::new(),
            ha: true,
            fence: Fence::NoNics,
            abandoned: false,
            stranded: false,
            rules: VmRules::default(),
            last_move: None,
            drawn: 0,
            limit: Default::default(),
            labels: Default::default(),
            generation: 0,
            restoring: None,
            tracking: None,
        };
        self.vms.insert(name.to_owned(), Arc::new(vm));
        self.apply_backup_rules();
        Ok(Applied::Done)
    }

    pub(crate) fn vm_mut(&mut self, name: &str) -> Result<&mut Vm, Refused> {
        let vm = self.vms.get_mut(name).map(Arc::make_mut);
        vm.ok_or_else(|| Refused::NoVm(name.to_owned()))
    }

    /// The VM with this name.
    pub fn vm(&self, name: &str) -> Result<&Arc<Vm>, Refused> {
        self.vms.get(name).ok_or_else(|| Refused::NoVm(name.into()))
    }

    /// Records the taps of VMs that were defined before format 9. Those of placed VMs have no timeout yet.
    pub(crate) fn record_legacy_nics(&mut self) {
        let has_nics = |vm: &Arc<Vm>| !legacy_nics(&vm.spec.definition).is_empty();
        self.vms.change_each(has_nics, |vm| {
            let vm = Arc::make_mut(vm);
            vm.nics = legacy_nics(&vm.spec.definition);
            vm.raise_fence(None);
        });
    }

    pub(crate) fn define_vm(&mut self, define: &DefineVm) -> Result<Applied, Refused> {
        let DefineVm { name, options, .. } = define;
        options.rules.check()?;
        let assigned = self.assign_nics(name, &options.nics, define.random)?;
        let former = self.claim_ips(name, &assigned.nics)?;
        self.check_publish(name, &options.publish, &assigned.nics)?;
        self.check_node_ports(&options.publish)?;
        let (definition, memory, volumes) = (&define.definition, define.memory, &define.volumes);
        let is_new = !self.vms.contains_key(name);
        match define.replaces {
            Replaces::Only(of) => self.describe_vm(name, Some(of), definition, memory, volumes),
            Replaces::Any if self.vms.contains_key(name) => {
                self.describe_vm(name, None, definition, memory, volumes)
            }
            Replaces::Any | Replaces::Nothing => {
                let spec = VmSpec {
                    definition: definition.clone(),
                    memory,
                    volumes: volumes.clone(),
                    run: false,
                };
                self.create_vm(name, &spec, (define.random >> 64) as u32)
            }
        }?;
        for (name, last) in assigned.last {
            if let Some(network) = self.networks.get_mut(&name) {
                network.last = Some(last);
            }
        }
        if self.vms[name].ha != options.ha {
            self.timeouts_version = self.timeouts_version.wrapping_add(1);
        }
        let (timeout, format) = (self.ha_timeout(), self.format);
        let vm = self.vm_mut(name)?;
        if is_new && format >= crate::FORMAT_WITH_GUESTS {
            vm.generation = define.random as u64;
        }
        vm.labels = options.labels.clone();
        (vm.nics, vm.retired, vm.former) = (assigned.nics, assigned.retired, former);
        (vm.publish, vm.ha) = (options.publish.clone(), options.ha);
        vm.rules = options.rules.clone();
        vm.raise_fence(timeout);
        Ok(Applied::Done)
    }

    /// Replaces the definition of a VM and whether it should run. Only old logs need this: see
    /// [`Command::UpdateVm`](crate::Command::UpdateVm).
    pub(crate) fn update_vm(&mut self, name: &str, spec: &VmSpec) -> Result<Applied, Refused> {
        self.replace_spec(name, spec.clone(), |vm| vm.spec.memory)
    }

    pub(crate) fn describe_vm(
        &mut self,
        name: &str,
        of: Option<DefinitionDigest>,
        definition: &str,
        memory: u64,
        volumes: &[String],
    ) -> Result<Applied, Refused> {
        let vm = self.vm(name)?;
        if of.is_some_and(|of| of != DefinitionDigest::of(&vm.spec.definition)) {
            return Err(Refused::Overtaken {
                name: name.to_owned(),
            });
        }
        let spec = VmSpec {
            definition: definition.to_owned(),
            memory,
            volumes: volumes.to_vec(),
            run: vm.spec.run,
        };
        self.replace_spec(name, spec, Vm::memory)
    }

    /// Replaces the definition of a stopped VM by one in which a volume has another name.
    pub(crate) fn rename_volume_of(
        &mut self,
        name: &str,
        of: DefinitionDigest,
        definition: &str,
        (old, new): (&str, &str),
    ) -> Result<(), Refused> {
        let mut spec = self.vm(name)?.spec.clone();
        if of != DefinitionDigest::of(&spec.definition) {
            return Err(Refused::overtaken(name));
        }
        spec.definition = definition.into();
        for volume in spec.volumes.iter_mut().filter(|volume| *volume == old) {
            *volume = new.into();
        }
        check_spec(&spec)?;
        self.vm_mut(name)?.spec = spec;
        Ok(())
    }

    /// Replaces the definition of a VM. If the VM is placed, `held` computes its new [`Vm::held`]; the argument of
    /// `held` already has the new definition.
    fn replace_spec(&mut self, name: &str, spec: VmSpec, held: fn(&Vm) -> u64) -> Result<Applied, Refused> {
        let vm = self.vm(name)?;
        self.check_vm(name, &spec)?;
        if spec.volumes != vm.spec.volumes {
            self.check_restored(name)?;
        }
        // A VM may keep the memory that it has, even if its node now has less memory for VMs.
        if let Some(node) = vm.node.filter(|_| spec.memory > vm.memory()) {
            self.check_memory(node, name, spec.memory)?;
        }
        if let Some(vm) = self.vms.get_mut(name).map(Arc::make_mut) {
            vm.keep("its definition was changed");
            vm.spec = spec;
            vm.held = vm.node.map_or(0, |_| held(vm));
        }
        self.apply_backup_rules();
        Ok(Applied::Done)
    }

    pub(crate) fn run_vm(&mut self, name: &str, run: bool, seconds: Option<u32>) -> Result<Applied, Refused> {
        if run {
            self.check_not_shut_down()?;
            self.check_no_standby(name)?;
            self.check_restored(name)?;
        }
        let vm = self.vm_mut(name)?;
        if !run {
            vm.keep("it is being stopped");
        }
        vm.spec.run = run;
        vm.seconds = seconds.filter(|_| !run);
        Ok(Applied::Done)
    }

    pub(crate) fn delete_vm(&mut self, name: &str) -> Result<Applied, Refused> {
        self.check_unprotected(name)?;
        let vm = self.vm(name)?;
        if vm.node.is_some() {
            return Err(Refused::VmPlaced(name.to_owned()));
        }
        self.vms.remove(name);
        self.apply_backup_rules();
        Ok(Applied::Done)
    }

    pub(crate) fn place_vm(
        &mut self,
        name: &str,
        node: Option<NodeId>,
        epoch: u32,
    ) -> Result<Applied, Refused> {
        let vm = self.vm(name)?;
        if vm.epoch != epoch {
            return Err(Refused::Overtaken {
                name: name.to_owned(),
            });
        }
        if let Some(id) = node.filter(|_| node != vm.node) {
            self.check_takes_vm(id, name, vm.spec.memory)?;
        }
        let timeout = self.ha_timeout();
        if let Some(vm) = self.vms.get_mut(name).map(Arc::make_mut) {
            // On another node the VM starts with its present definition. On the same node it may still be running with
            // an earlier one.
            vm.held = match node.is_some() && node == vm.node {
                true => vm.memory(),
                false => node.map_or(0, |_| vm.spec.memory),
            };
            if node != vm.node {
                vm.retired.clear();
                vm.former = Default::default();
                vm.fence = Fence::NoNics;
            }
            vm.node = node;
            vm.raise_fence(timeout);
            vm.abandoned = false;
            vm.stranded = false;
            vm.leaves = false;
            (vm.epoch, vm.drawn) = (vm.next_epoch(), 0);
            vm.keep("it was placed anew");
        }
        Ok(Applied::Done)
    }

    pub(crate) fn leave_vm(&mut self, name: &str, epoch: u32) -> Result<Applied, Refused> {
        let vm = self.vm_mut(name)?;
        if vm.epoch != epoch || vm.node.is_none() {
            return Err(Refused::Overtaken {
                name: name.to_owned(),
            });
        }
        vm.leaves = true;
        vm.keep("it is being stopped");
        Ok(Applied::Done)
    }

    /// Refuses a node that cannot get a VM with so much memory.
    pub(crate) fn check_takes_vm(&self, node: NodeId, name: &str, memory: u64) -> Result<(), Refused> {
        self.check_not_shut_down()?;
        self.check_no_standby(name)?;
        self.check_restored(name)?;
        let record = self.nodes.get(&node).ok_or(Refused::NoNode(node))?;
        self.check_serves(node)?;
        if record.drain {
            return Err(Refused::Draining(node));
        }
        if record.maintenance {
            return Err(Refused::Conflict(format!(
                "node {} is in maintenance: choose another, or end the maintenance",
                record.name
            )));
        }
        self.check_memory(node, name, memory)
    }

    fn check_memory(&self, node: NodeId, name: &str, wanted: u64) -> Result<(), Refused> {
        let free = self.memory_free_without(node, name);
        match wanted <= free {
            true => Ok(()),
            false => Err(Refused::Memory { node, free, wanted }),
        }
    }

    fn check_vm(&self, name: &str, spec: &VmSpec) -> Result<(), Refused> {
        check_spec(spec)?;
        for volume in &spec.volumes {
            self.check_not_kept(volume)?;
            self.check_finished(volume)?;
            self.check_not_followed(volume, Some(name))?;
            if let Some(vm) = self.vm_using(volume).filter(|vm| *vm != name) {
                return Err(Refused::VolumeInUse {
                    volume: volume.clone(),
                    vm: vm.to_owned(),
                });
            }
        }
        Ok(())
    }

    /// Checks the invariants of VMs.
    pub(crate) fn check_vms(&self) -> Result<(), String> {
        let mut used = BTreeSet::new();
        for (name, vm) in &self.vms {
            let fail = |why: &str| Err(format!("VM {name}: {why}"));
            if !is_name(name) || check_spec(&vm.spec).is_err() {
                return fail("impossible name or definition");
            }
            if vm.node.is_some_and(|node| !self.nodes.contains_key(&node)) {
                return fail("its node is unknown");
            }
            for volume in &vm.spec.volumes {
                if !self.volumes.contains_key(volume) || !used.insert(volume) {
                    return fail("it has an unknown volume, or one of another VM");
                }
            }
        }
        Ok(())
    }
}

fn check_spec(spec: &VmSpec) -> Result<(), Refused> {
    let invalid = |why| Err(Refused::Vm(Cow::Borrowed(why)));
    if spec.definition.len() > DEFINITION_MAX {
        return invalid("it is longer than 64 KiB");
    }
    let json = serde_json::from_str::<serde::de::IgnoredAny>(&spec.definition);
    if json.is_err() || !spec.definition.trim_start().starts_with('{') {
        return invalid("it is not a JSON object");
    }
    if spec.volumes.len() > VM_VOLUMES_MAX {
        return invalid("it has more than 64 volumes");
    }
    let distinct: BTreeSet<_> = spec.volumes.iter().collect();
    if distinct.len() != spec.volumes.len() {
        return invalid("it names a volume twice");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::fixtures::{create_vm, run_vm};

    fn describe(of: Option<&str>, definition: &str) -> Command {
        Command::DescribeVm {
            name: "m".into(),
            of: of.map(DefinitionDigest::of),
            definition: definition.into(),
            memory: 1,
            volumes: Vec::new(),
        }
    }

    fn vm() -> State {
        let mut state = State::default();
        state.apply_all([create_vm("m", "{}", 1, &[])]);
        state
    }

    #[test]
    fn a_change_of_an_outdated_definition_is_refused() {
        let mut state = vm();
        state.apply(&describe(Some("{}"), "{\"a\":1}")).unwrap();
        let before = state.clone();
        let late = state.apply(&describe(Some("{}"), "{\"b\":1}"));
        assert_eq!(late, Err(Refused::Overtaken { name: "m".into() }));
        assert_eq!(state, before);
        state.apply(&describe(None, "{\"c\":1}")).unwrap();
        assert_eq!(state.vms["m"].spec.definition, "{\"c\":1}");
    }

    #[test]
    fn a_power_off_stops_only_the_placement_that_it_names() {
        let mut state = vm();
        let format = crate::FORMAT_WITH_SAFE_DEFAULTS;
        state.apply_all([Command::UseFormat { format }, run_vm("m", true, None)]);
        let epoch = state.vms["m"].epoch;
        let off = |epoch| Command::Vm("m".into(), crate::VmCommand::PoweredOff(epoch));
        assert_eq!(
            state.apply(&off(epoch.wrapping_sub(1))),
            Err(Refused::overtaken("m"))
        );
        assert!(state.vms["m"].spec.run);
        state.apply_all([off(epoch)]);
        assert!(!state.vms["m"].spec.run);
    }

    #[test]
    fn the_shutdown_time_is_kept_until_the_vm_should_run_again() {
        let mut state = vm();
        let mut run = |run, seconds| {
            state.apply_all([run_vm("m", run, seconds)]);
            state.vms["m"].seconds
        };
        assert_eq!(run(false, Some(5)), Some(5));
        assert_eq!(run(false, Some(0)), Some(0));
        assert_eq!(run(true, Some(5)), None);
        assert_eq!(run(false, None), None);
    }
}
