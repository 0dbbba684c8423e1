//! Networks, as the control state and the reports of the nodes describe them.

use unibody_client::api::NetworkSummary;
use unibody_state::{NAT_MTU, Network, NetworkKind, State};

use super::ask::Reported;
use crate::failure::name_of;

pub(crate) fn summaries(state: &State, reported: &Reported) -> Vec<NetworkSummary> {
    let summary = |(name, network): (&String, &Network)| {
        let vms = state.vms.iter().filter(|(_, vm)| vm.uses(name));
        let lacks = reported.iter().filter_map(|(node, status)| {
            Some((name_of(state, *node), status.network_lacks.get(name)?.clone()))
        });
        let common = NetworkSummary {
            name: name.clone(),
            id: network.id,
            strict: network.strict,
            vms: vms.map(|(name, _)| name.clone()).collect(),
            lacks: lacks.collect(),
            ..NetworkSummary::default()
        };
        match network.kind.clone() {
            NetworkKind::Nat { subnet, port, mtu } => NetworkSummary {
                kind: "nat".into(),
                subnet: Some(subnet.to_string()),
                gateway: Some(subnet.gateway().to_string()),
                port: Some(port),
                mtu: Some(mtu),
                ..common
            },
            NetworkKind::Bridge {
                interface,
                exceptions,
                vlan,
            } => NetworkSummary {
                kind: "bridge".into(),
                interface: Some(interface),
                exceptions: exceptions
                    .into_iter()
                    .map(|(node, interface)| (name_of(state, node), interface))
                    .collect(),
                vlan,
                ..common
            },
        }
    };
    state.networks.iter().map(summary).collect()
}

/// The largest MTU that the tunnels of all nodes can carry, if that is less than the default.
pub(crate) fn reduced_mtu(reported: &Reported) -> Option<u16> {
    let least = reported.values().filter_map(|status| status.mtu).min()?;
    u16::try_from(least).ok().filter(|mtu| *mtu < NAT_MTU)
}
