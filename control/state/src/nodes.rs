//! The rules for nodes: their names, addresses, failure domains and memory.
//!
//! A state without nodes belongs to a node by itself, whose disks and volumes belong to [`NodeId::LOCAL`]. The
//! first node can be added only to a state without disks and volumes.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use unibody_dataplane::ids::DiskUuid;

use super::ids::hex_u128;
use super::{Applied, Command, Disk, NodeId, Refused, State, is_name};

/// Limit on the number of nodes.
pub const NODES_MAX: usize = 256;
/// Limit on the number of addresses of a node.
pub const ADDRESSES_MAX: usize = 8;
const TEXT_MAX: usize = 64;
const ADDRESS_MAX: usize = 256;

/// A node, as the state records it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// The identity of its state store. A node with the same number but another store is refused.
    #[serde(with = "hex_u128")]
    pub store: u128,
    /// Addresses where other nodes reach it, `host:port`, in order of preference.
    pub addresses: Vec<String>,
    /// Addresses where it serves only the API and the web console, `host:port`. Since format 27.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub web: Vec<String>,
    /// Its failure domain. It applies to those of its disks that have none of their own.
    pub domain: String,
    /// Memory for VMs according to its configuration, in bytes. See [`Node::memory_for_vms`].
    pub memory: u64,
    /// Identifies the last process of the node that was reported: a random number.
    #[serde(with = "hex_u128")]
    pub incarnation: u128,
    /// The node is being drained: nothing new is placed on it.
    pub drain: bool,
    /// The node is in maintenance: its VMs leave, and its data stays.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub maintenance: bool,
    /// Memory for VMs that an operator has set since the configuration last changed, in bytes.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub memory_override: Option<u64>,
    /// While the node is vacated, VMs that cannot leave alive stay there.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub live_only: bool,
    /// The node only votes: it has no disks, volumes or VMs.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub witness: bool,
}

impl Node {
    /// Its addresses for other nodes, and those for users.
    pub fn all_addresses(&self) -> impl Iterator<Item = &String> {
        self.addresses.iter().chain(&self.web)
    }

    /// The addresses at which users are expected.
    pub fn for_users(&self) -> &[String] {
        if self.web.is_empty() {
            &self.addresses
        } else {
            &self.web
        }
    }

    /// The memory that VMs may reserve on the node, in bytes.
    pub fn memory_for_vms(&self) -> u64 {
        self.memory_override.unwrap_or(self.memory)
    }

    /// Whether VMs and the ownership of volumes should move to other nodes.
    pub fn is_vacating(&self) -> bool {
        self.drain || self.maintenance
    }
}

impl State {
    /// Whether the node exists. Without a cluster, only [`NodeId::LOCAL`] does.
    pub fn has_node(&self, node: NodeId) -> bool {
        match self.nodes.is_empty() {
            true => node == NodeId::LOCAL,
            false => self.nodes.contains_key(&node),
        }
    }

    /// The nodes that are no witnesses.
    pub fn servers(&self) -> impl Iterator<Item = (&NodeId, &Node)> {
        self.nodes.iter().filter(|(_, node)| !node.witness)
    }

    /// Whether a node is a witness.
    pub fn is_witness(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.witness)
    }

    /// Refuses a node that cannot have disks, volumes and VMs.
    pub fn check_serves(&self, node: NodeId) -> Result<(), Refused> {
        match self.has_node(node) {
            false => Err(Refused::NoNode(node)),
            true if self.is_witness(node) => Err(Refused::Conflict(format!(
                "node {} is a witness, which has no disks, volumes or VMs: use another node",
                self.nodes[&node].name
            ))),
            true => Ok(()),
        }
    }

    fn check_witness(&self, domain: &str) -> Result<(), Refused> {
        let why = if self.servers().count() < 2 {
            "a witness decides between two servers: let the second one join first"
        } else if self.nodes.values().any(|node| node.witness) {
            "the cluster has a witness already: remove it first"
        } else if self.nodes.values().any(|node| node.domain == domain) {
            "a witness needs a failure domain of its own: choose another with --domain"
        } else {
            return Ok(());
        };
        Err(Refused::Conflict(why.into()))
    }

    pub(super) fn add_node(&mut self, command: &Command) -> Result<Applied, Refused> {
        let Command::AddNode {
            node,
            store,
            name,
            addresses,
            domain,
            memory,
            incarnation,
            witness,
        } = command
        else {
            unreachable!("the caller has matched the command");
        };
        let known = self.nodes.get(node);
        if known.is_some_and(|known| known.store != *store) {
            return Err(Refused::Amnesia(*node));
        }
        if known.is_none() {
            super::check_limit(self.nodes.len(), NODES_MAX, "nodes")?;
            if self.nodes.is_empty() && !(self.disks.is_empty() && self.volumes.is_empty()) {
                return Err(Refused::Node(Cow::Borrowed(
                    "disks or volumes of a node by itself are in this state",
                )));
            }
        }
        if *node == NodeId::LOCAL || node.0 >= 1 << 53 {
            return Err(Refused::Node(Cow::Borrowed("its number is out of range")));
        }
        self.check_node_name(*node, name)?;
        check_addresses(addresses)?;
        check_domain(domain)?;
        if *witness && known.is_none() {
            self.check_witness(domain)?;
        }
        let record = Node {
            name: name.clone(),
            store: *store,
            addresses: addresses.clone(),
            web: known.map(|known| known.web.clone()).unwrap_or_default(),
            domain: domain.clone(),
            memory: *memory,
            incarnation: *incarnation,
            drain: known.is_some_and(|known| known.drain),
            maintenance: known.is_some_and(|known| known.maintenance),
            memory_override: known.and_then(|known| known.memory_override),
            live_only: known.is_some_and(|known| known.live_only),
            witness: known.map_or(*witness, |known| known.witness),
        };
        if known.is_some_and(|known| known.domain != *domain) {
            self.check_node_domain(*node, domain)?;
        }
        if self.nodes.insert(*node, record).is_none() && self.nodes.len() == 1 {
            self.create_default_network();
        }
        Ok(Applied::Done)
    }

    pub(super) fn node_up(
        &mut self,
        node: NodeId,
        addresses: &[String],
        memory: u64,
        incarnation: u128,
    ) -> Result<Applied, Refused> {
        check_addresses(addresses)?;
        let record = self.nodes.get_mut(&node).ok_or(Refused::NoNode(node))?;
        addresses.clone_into(&mut record.addresses);
        if record.memory != memory {
            record.memory_override = None;
        }
        (record.memory, record.incarnation) = (memory, incarnation);
        self.recovery.begin_era(incarnation);
        Ok(Applied::Done)
    }

    pub(super) fn set_web_addresses(&mut self, node: NodeId, web: &[String]) -> Result<Applied, Refused> {
        if !web.is_empty() {
            check_addresses(web)?;
        }
        self.nodes.get_mut(&node).ok_or(Refused::NoNode(node))?.web = web.to_vec();
        Ok(Applied::Done)
    }

    pub(super) fn describe_node(
        &mut self,
        node: NodeId,
        name: &str,
        domain: &str,
    ) -> Result<Applied, Refused> {
        let known = self.nodes.get(&node).ok_or(Refused::NoNode(node))?;
        let changes_domain = known.domain != domain;
        self.check_node_name(node, name)?;
        check_domain(domain)?;
        if changes_domain {
            self.check_node_domain(node, domain)?;
        }
        if let Some(record) = self.nodes.get_mut(&node) {
            (record.name, record.domain) = (name.to_owned(), domain.to_owned());
        }
        Ok(Applied::Done)
    }

    fn check_node_name(&self, node: NodeId, name: &str) -> Result<(), Refused> {
        if !is_name(name) {
            return Err(Refused::Name(name.to_owned()));
        }
        let mut others = self.nodes.iter().filter(|(id, _)| **id != node);
        match others.any(|(_, other)| other.name == name) {
            true => Err(Refused::NodeExists(name.to_owned())),
            false => Ok(()),
        }
    }

    /// Refuses a new failure domain for a node if a chunk on one of its disks would then have two replicas in one
    /// domain.
    fn check_node_domain(&self, node: NodeId, domain: &str) -> Result<(), Refused> {
        let uses_node_domain = |disk: &Disk| {
            let record = &self.disks[disk];
            record.node == node && record.domain.is_empty()
        };
        let after = |disk: Disk| match uses_node_domain(&disk) {
            true => Some(domain),
            false => self.domain_of(disk),
        };
        for (name, volume) in &self.volumes {
            if let Some(disk) = volume
                .columns
                .all_locations()
                .map(|(home, _)| home.disk)
                .find(uses_node_domain)
                && !State::would_be_spread(volume, after)
            {
                return Err(Refused::Domain {
                    disk,
                    domain: domain.to_owned(),
                    volume: name.clone(),
                });
            }
            for (slots, _) in volume.chunks.lists() {
                if let Some(disk) = slots.iter().map(|slot| slot.disk).find(uses_node_domain)
                    && !self.would_have_distinct_domains(volume, slots, after)
                {
                    return Err(Refused::Domain {
                        disk,
                        domain: domain.to_owned(),
                        volume: name.clone(),
                    });
                }
            }
        }
        Ok(())
    }

    pub(super) fn remove_node(&mut self, node: NodeId) -> Result<Applied, Refused> {
        if !self.nodes.contains_key(&node) {
            return Err(Refused::NoNode(node));
        }
        let refuse = |why: String| Err(Refused::NodeInUse { node, why });
        if self.nodes.len() == 1 {
            return refuse("it is the last one".into());
        }
        if self.nodes.len() == 3 && self.servers().count() == 2 && !self.is_witness(node) {
            return refuse(
                "the witness needs two servers: add another server first, or remove the witness".into(),
            );
        }
        let disks: Vec<DiskUuid> = self
            .disks
            .iter()
            .filter(|(_, record)| record.node == node)
            .map(|(disk, _)| disk.0)
            .collect();
        if let Some((disk, volume)) = disks.iter().find_map(|&disk| Some((disk, self.volume_on(disk)?))) {
            return refuse(format!(
                "its disk {disk} has copies of volume {volume}: drain the node first"
            ));
        }
        if let Some((disk, volume)) = disks
            .iter()
            .find_map(|&disk| Some((disk, self.old_copy_on(Disk(disk))?)))
        {
            return refuse(format!(
                "its disk {disk} has an older copy of volume {volume}, which has not healed yet: wait for that, or run `unibody disk remove {disk}` first"
            ));
        }
        if let Some((volume, _)) = self.volumes.iter().find(|(_, volume)| volume.owner == Some(node)) {
            return refuse(format!("volume {volume} is attached there: detach it first"));
        }
        if let Some((vm, _)) = self.vms.iter().find(|(_, vm)| vm.node == Some(node)) {
            return refuse(format!("VM {vm} is placed there: migrate or stop it first"));
        }
        disks.iter().for_each(|disk| {
            self.disks.remove(&Disk(*disk));
        });
        if let Some(name) = self.moving_on(node).cloned() {
            self.vm_mut(&name)?.keep("the target was removed");
        }
        self.forget_key(node);
        self.nodes.remove(&node);
        self.forget_interfaces(node);
        Ok(Applied::Done)
    }

    pub(super) fn drain(&mut self, node: NodeId, on: bool) -> Result<Applied, Refused> {
        self.nodes.get_mut(&node).ok_or(Refused::NoNode(node))?.drain = on;
        if !on {
            self.end_drain(node);
            self.forget_attempts(node);
        }
        Ok(Applied::Done)
    }

    pub(super) fn set_maintenance(&mut self, node: NodeId, on: bool) -> Result<Applied, Refused> {
        self.nodes
            .get_mut(&node)
            .ok_or(Refused::NoNode(node))?
            .maintenance = on;
        if !on {
            self.forget_attempts(node);
        }
        Ok(Applied::Done)
    }

    pub(super) fn set_memory(&mut self, node: NodeId, memory: Option<u64>) -> Result<Applied, Refused> {
        self.nodes
            .get_mut(&node)
            .ok_or(Refused::NoNode(node))?
            .memory_override = memory;
        Ok(Applied::Done)
    }

    /// Checks the invariants of nodes and disks.
    pub(super) fn check_nodes(&self) -> Result<(), String> {
        let mut names = std::collections::BTreeSet::new();
        for (id, node) in &self.nodes {
            let is_valid = is_name(&node.name)
                && names.insert(&node.name)
                && check_addresses(&node.addresses).is_ok()
                && check_text(&node.domain, 1, "").is_ok()
                && *id != NodeId::LOCAL
                && id.0 < 1 << 53;
            if !is_valid {
                return Err(format!("node {id}: impossible name, number, addresses or domain"));
            }
        }
        match self.disks.iter().find(|(_, record)| !self.has_node(record.node)) {
            Some((disk, _)) => Err(format!("disk {}: its node is unknown", disk.0)),
            None => Ok(()),
        }
    }
}

/// Checks the name of a node's failure domain.
pub fn check_domain(domain: &str) -> Result<(), Refused> {
    check_text(domain, 1, "a failure domain has 1 to 64 printable characters")
}

/// Checks a text that may contain any printable characters.
pub(super) fn check_text(text: &str, least: usize, why: &'static str) -> Result<(), Refused> {
    let fits = text.len() >= least && text.len() <= TEXT_MAX && !text.chars().any(char::is_control);
    fits.then_some(()).ok_or(Refused::Node(Cow::Borrowed(why)))
}

fn check_addresses(addresses: &[String]) -> Result<(), Refused> {
    let is_address = |address: &String| {
        let parts = address.rsplit_once(':');
        address.len() <= ADDRESS_MAX
            && !address.chars().any(|c| c.is_control() || c == ' ')
            && parts.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    };
    let fits = !addresses.is_empty() && addresses.len() <= ADDRESSES_MAX && addresses.iter().all(is_address);
    fits.then_some(()).ok_or(Refused::Node(Cow::Borrowed(
        "one to eight addresses of the form host:port are needed",
    )))
}
