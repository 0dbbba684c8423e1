//! Prepares the NICs of a VM for its start.

use unibody_state::{NetworkKind, Nic, State, Vm};

use super::lacks;
use crate::network::Networks;
use crate::vm_host::VmNic;

/// Connects the taps of a VM, and returns its NICs for the VMM. Blocks.
pub(super) fn connect(networks: &Networks, state: &State, name: &str, vm: &Vm) -> Result<Vec<VmNic>, String> {
    // The machine may have changed since the VM was placed. A subnet that is in use would take over its routes.
    if lacks::has_networks(vm)
        && let Some(lack) = lacks::of_networks(vm, &networks.survey(state)).pop()
    {
        return Err(lack);
    }
    // In a bridged network the guest's own configuration decides.
    let mtu = |nic: &Nic| match state.networks.get(nic.network()?)?.kind {
        NetworkKind::Nat { mtu, .. } => Some(mtu),
        NetworkKind::Bridge { .. } => None,
    };
    let nics = vm.nics.iter().zip(networks.connect(name, vm)?);
    Ok(nics
        .map(|(nic, tap)| VmNic {
            tap,
            mac: nic.mac.map(|mac| mac.to_string()),
            mtu: mtu(nic),
        })
        .collect())
}
