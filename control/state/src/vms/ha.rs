//! The rules for taking a VM from a silent node, on which it may still run.
//!
//! A node gives the taps of its VMs a timeout in the kernel, and renews it with each lease. [`State::tap_timeout`] is
//! the timeout that the node should set. [`Vm::fence`] is the longest one that it may have set:
//!
//! * A command that lengthens or removes the timeout raises the fence at once, before the node can learn of it.
//! * Only the node lowers the fence, when it confirms that it has set the present timeouts. The confirmation names a
//!   version, so that one from before a change and its reversal is refused.
//! * [`Command::TakeVm`] says how long the leader has waited. It is refused if the fence is higher by then.
//!
//! A VM that may not be taken loses only its volumes, by [`Command::StrandVm`].

use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Applied, Command, FORMAT_WITH_NETWORKS, NodeId, Refused, State, Vm};

/// The default VM timeout, in seconds.
pub const VM_TIMEOUT: u32 = 20;
/// The possible VM timeouts, in seconds. The shortest is a lease, which outlasts the election of a leader. Over the
/// longest, clocks still differ by less than the margin of one second.
pub const VM_TIMEOUTS: RangeInclusive<u32> = 6..=600;
/// With fewer nodes, the loss of one can end all leases, and timeouts would cut off the VMs of the other.
pub const HA_NODES_MIN: usize = 3;

/// How long a placed VM may still send after its node's last lease. Greater values mean longer times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fence {
    /// The VM has had no NIC since it was placed.
    #[default]
    NoNics,
    /// At most so many seconds.
    Seconds(u32),
    /// Its taps may have no timeout.
    Unlimited,
}

impl Vm {
    /// For how many seconds its node must have had no lease before the VM is taken from it. `None` if the VM stays
    /// until an operator says that the node is off.
    pub fn failover_wait(&self) -> Option<u32> {
        match self.fence {
            _ if !self.ha && !self.abandoned => None,
            Fence::NoNics => Some(0),
            Fence::Seconds(seconds) => Some(seconds),
            Fence::Unlimited => self.abandoned.then_some(0),
        }
    }

    /// The fence that a placed VM has once its node has set the timeouts. `timeout` is that of VMs with `ha`.
    fn wanted_fence(&self, timeout: Option<u32>) -> Fence {
        match timeout.filter(|_| self.ha) {
            _ if self.node.is_none() || self.all_nics().next().is_none() => Fence::NoNics,
            Some(seconds) => Fence::Seconds(seconds),
            None => Fence::Unlimited,
        }
    }

    /// Raises the fence after a change of the VM or the timeout.
    pub(crate) fn raise_fence(&mut self, timeout: Option<u32>) {
        self.fence = self.fence.max(self.wanted_fence(timeout));
    }
}

impl State {
    /// The cluster's VM timeout, in seconds.
    pub fn vm_timeout(&self) -> u32 {
        self.vm_timeout.unwrap_or(VM_TIMEOUT)
    }

    /// The timeout for the taps of VMs with `ha`.
    pub(crate) fn ha_timeout(&self) -> Option<u32> {
        (self.format >= FORMAT_WITH_NETWORKS && self.nodes.len() >= HA_NODES_MIN).then(|| self.vm_timeout())
    }

    /// For how many seconds after its node has asked for a lease the taps of a VM may send. `None` means no limit.
    pub fn tap_timeout(&self, vm: &Vm) -> Option<u32> {
        self.ha_timeout().filter(|_| vm.ha)
    }

    /// The command that a node proposes after it has set the timeouts of this state. `None` if it would change nothing.
    pub fn confirm_timeouts(&self, node: NodeId) -> Option<Command> {
        let version = self.timeouts_version;
        (!self.unconfirmed(node).is_empty()).then_some(Command::ConfirmTimeouts { node, version })
    }

    /// The VMs on a node whose fence is higher than the present timeout requires.
    fn unconfirmed(&self, node: NodeId) -> Vec<String> {
        let counts = self.vms.counts();
        let placed = counts.nodes.get(&node).into_iter().flat_map(|placed| &placed.vms);
        // The target of a move has taps too, and may still have the longer timeout.
        let is_higher = |vm: &Vm| vm.fence > vm.wanted_fence(self.ha_timeout()) && vm.moving().is_none();
        placed
            .filter(|name| is_higher(&self.vms[*name]))
            .cloned()
            .collect()
    }

    pub(crate) fn lower_fences(&mut self, node: NodeId, version: u64) -> Result<Applied, Refused> {
        if version != self.timeouts_version {
            return Err(Refused::overtaken("a timeout"));
        }
        let timeout = self.ha_timeout();
        for name in self.unconfirmed(node) {
            let vm = self.vm_mut(&name)?;
            vm.fence = vm.wanted_fence(timeout);
        }
        Ok(Applied::Done)
    }

    /// Raises all fences after a command has changed [`State::ha_timeout`].
    pub(crate) fn timeout_changed(&mut self) {
        self.timeouts_version = self.timeouts_version.wrapping_add(1);
        let timeout = self.ha_timeout();
        let is_lower = |vm: &Arc<Vm>| vm.fence < vm.wanted_fence(timeout);
        self.vms
            .change_each(is_lower, |vm| Arc::make_mut(vm).raise_fence(timeout));
    }

    pub(crate) fn set_vm_timeout(&mut self, seconds: u32) -> Result<Applied, Refused> {
        crate::check_range("the VM timeout in seconds", seconds, VM_TIMEOUTS)?;
        self.vm_timeout = Some(seconds);
        Ok(Applied::Done)
    }

    pub(crate) fn take_vm(
        &mut self,
        name: &str,
        epoch: u32,
        waited: u32,
        to: Option<NodeId>,
    ) -> Result<Applied, Refused> {
        let vm = Arc::clone(self.vm(name)?);
        if vm.node.is_none() || vm.failover_wait().is_none_or(|wait| wait > waited) {
            return Err(Refused::overtaken(name));
        }
        self.place_vm(name, to, epoch)
            .or_else(|_| self.place_vm(name, None, epoch))?;
        for name in &vm.spec.volumes {
            let volume = self.volume(name)?;
            if volume.owner == vm.node {
                self.detach(name, None, volume.generation)?;
            }
        }
        Ok(Applied::Done)
    }

    pub(crate) fn abandon_vm(&mut self, name: &str, epoch: u32) -> Result<Applied, Refused> {
        // If the node returns first, it stops the VM. Either way the placement ends, and the permission with it.
        self.leave_vm(name, epoch)?;
        self.vm_mut(name)?.abandoned = true;
        Ok(Applied::Done)
    }

    pub(crate) fn strand_vm(&mut self, name: &str, epoch: u32) -> Result<Applied, Refused> {
        let vm = self.vm_mut(name)?;
        if vm.epoch != epoch || vm.node.is_none() {
            return Err(Refused::overtaken(name));
        }
        vm.stranded = true;
        vm.keep("its node does not answer");
        Ok(Applied::Done)
    }

    /// Checks the invariants of timeouts.
    pub(crate) fn check_fences(&self) -> Result<(), String> {
        if !VM_TIMEOUTS.contains(&self.vm_timeout()) {
            return Err("impossible VM timeout".into());
        }
        match self
            .vms
            .iter()
            .find(|(_, vm)| vm.fence < vm.wanted_fence(self.ha_timeout()))
        {
            Some((name, _)) => Err(format!("VM {name}: its fence is shorter than its timeout")),
            None => Ok(()),
        }
    }
}
