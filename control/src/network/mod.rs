//! The networks of VMs on one node: taps, bridges, tunnels, NAT, DHCP, DNS and fencing. See `docs/using/networks.md`.
//!
//! * `controller`: the thread that reconciles the kernel with the VMs; `provider`: its steps for one network
//! * `fence`: the thread that renews the timeouts of taps
//! * `plan`, `records`: what the state and the running VMs need; `machine`: what the kernel has; `lacks`: what is
//!   impossible on this machine
//! * `devices`, `rules`: the texts for `ip` and `nft`; `tool`: runs these programs
//! * `dnsmasq`, `tunnel`, `firewall`: DHCP and DNS, the other machines, and other firewalls; `report`: the status
//! * `wireguard`: encrypts the tunnels; `filters`: what guests may send and receive; `storage`: guards the nodes' own network
//!
//! Invariant: a tap is fenced and joined to its bridge before the VMM starts, and stays fenced until the VMM has ended.

mod controller;
mod devices;
mod dnsmasq;
mod fence;
mod filters;
mod firewall;
mod lacks;
mod machine;
mod plan;
mod provider;
mod records;
mod report;
mod rules;
mod speed;
mod storage;
#[cfg(test)]
mod tests;
mod tool;
mod tunnel;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, mpsc};

use controller::{Controller, Message, Reply};
use fence::Fence;
pub(crate) use fence::{Uptime, raise_priority};
use lacks::Survey;
use machine::Links;
pub(crate) use plan::DNS_PORT;
use plan::{Key, Owner};
pub(crate) use records::{Binding, bindings, macs};
use records::{Record, RecordDir};
use report::SharedReport;
use unibody_client::status::NodeStatus;
use unibody_state::{Command, NAT_MTU, NodeId, State, Vm};

use crate::raft::Cluster;
use crate::spawn::spawn;

/// The interface of this machine that has an address: its name, its MTU, and the bytes a second of one connection if the kernel knows
/// them. Blocks.
pub fn interface_of(address: std::net::IpAddr) -> Option<(String, u32, Option<u64>)> {
    let links = Links::read().ok()?;
    let link = links.with_address(address)?;
    Some((
        link.name.clone(),
        link.mtu,
        speed::of_connection(&Path::new("/sys/class/net").join(&link.name)),
    ))
}

/// Removes the networks that a node made before it lost its directory. With its new one, it would take their devices for the
/// operator's, and refuse their VLANs. Blocks.
pub(crate) fn remove_orphans(state: &State, node: NodeId) -> Result<(), String> {
    // A machine without `ip` has no networks to remove.
    let Ok(links) = Links::read() else { return Ok(()) };
    for key in state.networks.values().map(|network| Key(network.id)) {
        if let Some(owner) = links
            .get(&key.bridge())
            .and_then(|bridge| Owner::of_bridge(bridge, node))
        {
            provider::remove(&owner, key, &links, &firewall::Firewalls::read())?;
        }
    }
    Ok(())
}

/// The handle of a node's networks. When the last one is dropped, the threads end and leave the kernel as it is.
#[derive(Clone)]
pub(crate) struct Networks {
    owner: Owner,
    controller: mpsc::Sender<Message>,
    fence: mpsc::Sender<fence::Message>,
    report: SharedReport,
}

impl Networks {
    /// Starts the threads, and returns the VMs that an earlier process has connected. `cluster_id` is a text that only
    /// the nodes of this cluster have. `propose` must not block.
    pub(crate) fn start(
        dir: &Path,
        cluster: &Arc<Cluster>,
        cluster_id: &str,
        propose: impl Fn(Command) + Send + 'static,
    ) -> std::io::Result<(Self, BTreeSet<String>)> {
        let (owner, dir) = (
            Owner::new(cluster_id, cluster.identity().node),
            RecordDir::new(dir),
        );
        let (records, report) = (dir.load(), SharedReport::default());
        let connected = records.iter().flat_map(BTreeMap::keys).cloned().collect();

        let ((fence, messages), weak) = (mpsc::channel(), Arc::downgrade(cluster));
        let thread = Fence::new(owner.node, records.clone(), report.clone());
        spawn("fence", move || thread.run(&weak, &messages, propose))?;

        let ((controller, messages), weak) = (mpsc::channel(), Arc::downgrade(cluster));
        let thread = Controller::new(owner.clone(), dir, records, fence.clone(), report.clone());
        spawn("network", move || thread.run(&weak, &messages))?;
        Ok((
            Networks {
                owner,
                controller,
                fence,
                report,
            },
            connected,
        ))
    }

    /// Renews the timeouts of taps, because the node has got a lease for which it asked at this time.
    pub(crate) fn leased(&self, asked: Uptime) {
        self.fence.send(fence::Message::Leased(asked)).ok();
    }

    /// Begins to reconcile. Call it once the state is current, with the VMs that run but were not connected by an
    /// earlier process.
    pub(crate) fn adopt<'a>(&self, running: impl Iterator<Item = (&'a String, &'a Vm)>) {
        let records = running.map(|(name, vm)| (name.clone(), Record::new(&self.owner, name, vm)));
        let records = records.filter(|(_, record)| !record.taps.is_empty() && record.is_valid());
        self.controller.send(Message::Adopt(records.collect())).ok();
    }

    /// Whether a VM that starts now has taps.
    pub(crate) fn has_taps(&self, name: &str, vm: &Vm) -> bool {
        !Record::new(&self.owner, name, vm).taps.is_empty()
    }

    /// Makes, fences and joins the taps of a VM, and returns their names. Blocks.
    pub(crate) fn connect(&self, name: &str, vm: &Vm) -> Result<Vec<String>, String> {
        let record = Record::new(&self.owner, name, vm);
        let taps: Vec<_> = record.taps.iter().map(|tap| tap.name.clone()).collect();
        if !record.is_valid() {
            return Err(format!(
                "{taps:?} are not valid names of taps: correct the VM's definition"
            ));
        }
        if !taps.is_empty() {
            self.ask(|reply| Message::Connect(name.to_owned(), record, reply))?;
        }
        Ok(taps)
    }

    /// Deletes the taps of a VM that has ended. Blocks. What fails is tried again in the background.
    pub(crate) fn disconnect(&self, name: &str) {
        self.ask(|reply| Message::Disconnect(name.to_owned(), reply)).ok();
    }

    /// Removes all devices and rules, after all VMs have ended. Blocks.
    pub(crate) fn leave(&self) {
        self.ask(Message::Leave).ok();
    }

    fn ask(&self, message: impl FnOnce(Reply) -> Message) -> Result<(), String> {
        let (reply, answer) = mpsc::channel();
        self.controller.send(message(reply)).ok();
        answer
            .recv()
            .unwrap_or_else(|_| Err("the node is shutting down".into()))
    }

    /// Why this node cannot provide a network, by network. Blocks, and keeps the result for the status.
    pub(crate) fn survey(&self, state: &State) -> BTreeMap<String, String> {
        let (survey, wireguard) = (Survey::read(), wireguard::check());
        let mut lacks = BTreeMap::new();
        let has_other_machines = || {
            let addresses = state
                .servers()
                .filter_map(|(id, node)| Some((*id, tunnel::resolve(node.addresses.first()?)?)));
            let links = survey.as_ref().map(|survey| &survey.links);
            links.is_ok_and(|links| {
                !tunnel::Ends::new(self.owner.node, &addresses.collect(), links)
                    .peers
                    .is_empty()
            })
        };
        for (name, network) in &state.networks {
            let survey = survey.as_ref().map_err(Clone::clone);
            let encrypts =
                if state.keys.encrypts_tunnels && network.subnet().is_some() && state.nodes.len() > 1 {
                    wireguard.clone()
                } else {
                    Ok(())
                };
            if let Err(why) = survey
                .and_then(|survey| survey.check(&self.owner, name, network))
                .and(encrypts)
                .and_then(
                    |()| match state.awaits_encryption(network) && has_other_machines() {
                        true => Err(provider::lacks_encryption(name)),
                        false => Ok(()),
                    },
                )
            {
                lacks.insert(name.clone(), why);
            }
        }
        let mtu = survey.ok().and_then(|survey| {
            let own = tunnel::resolve(state.nodes.get(&self.owner.node)?.addresses.first()?)?;
            own.into_iter()
                .find_map(|local| tunnel::guest_mtu(&survey.links, local, state.keys.encrypts_tunnels))
        });
        let mut report = self.report.lock();
        report.lacks.clone_from(&lacks);
        report.has_wireguard = wireguard.is_ok();
        report.mtu = mtu.map(|mtu| mtu.min(NAT_MTU.into()));
        lacks
    }

    /// The speed of one connection from this node's address, bytes a second, if the kernel knows it. Blocks.
    pub(crate) fn speed(&self, state: &State) -> Option<u64> {
        let own = tunnel::resolve(state.nodes.get(&self.owner.node)?.addresses.first()?)?;
        own.into_iter().find_map(interface_of)?.2
    }

    /// Checks that a bridged network can use an interface of this machine. Blocks.
    pub(crate) fn check_interface(&self, interface: &str, vlan: Option<u16>) -> Result<(), String> {
        devices::check_interface(&self.owner, &Links::read()?, interface, vlan).map(drop)
    }

    /// Adds what concerns networks to the node's status.
    pub(crate) fn report(&self, status: &mut NodeStatus) {
        let report = self.report.lock().clone();
        status.has_wireguard = report.has_wireguard;
        status
            .notices
            .extend(report.fence_notice.into_iter().chain(report.notices));
        (status.cut_off, status.network_lacks, status.mtu) = (report.cut_off, report.lacks, report.mtu);
    }
}
