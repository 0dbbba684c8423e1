//! The commands of `unibody node` that concern a node's VMs: `maintenance`, `memory` and `fail-over`.

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use serde_json::json;
use unibody_client::Client;
use unibody_client::api::{Cause, ClusterStatus, FailOver, Maintenance};
use unibody_client::text::size;
use unibody_state::FORMAT_WITH_SAFE_DEFAULTS;

use super::drain::{find_node, wait_empty};
use crate::flags::node::NodeArgs;
use crate::machine::Machine;
use crate::output::{Out, parse_size};

/// The fixed part of the memory that is kept for the system and the node, bytes.
const RESERVE_BYTES: u64 = 2 << 30;
/// The part that grows with the machine, for page tables and the VMMs themselves.
const RESERVE_PERCENT: u64 = 5;

#[derive(Subcommand)]
pub(crate) enum HostingCommand {
    /// Prepare a node for a reboot: its VMs migrate to other nodes, and its data stays.
    ///
    /// A VM that cannot be live-migrated is shut down, and started on another node. It stays if it is paused, or if its guest does not shut down.
    Maintenance {
        /// Its name.
        name: String,
        /// Leave maintenance mode, so that the node gets VMs again.
        #[arg(long, conflicts_with = "wait")]
        off: bool,
        /// Wait until all VMs have left. If one cannot leave, an error says why.
        #[arg(long)]
        wait: bool,
        /// Leave VMs on the node that cannot be live-migrated, instead of shutting them down.
        #[arg(long, conflicts_with = "off")]
        live_only: bool,
        /// Go on although the majority or the only copy of some data needs the node. Guests then wait while it is down.
        #[arg(long, conflicts_with = "off")]
        force: bool,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Change the settings of a node.
    Set {
        /// Its name.
        name: String,
        /// The memory that VMs may use there, as in 48G, or `default` for the amount in its node.json. VMs that run keep theirs.
        #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
        memory: Memory,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Let other nodes start the VMs of a node whose machine is off, also those that the cluster does not fail over itself.
    ///
    /// Switch the machine off first. A VM that still runs there keeps answering on the network alongside the new instance.
    FailOver {
        /// Its name.
        name: String,
        /// Fail over only this VM. Can be repeated.
        #[arg(long = "vm", value_name = "VM")]
        vms: Vec<String>,
        #[command(flatten)]
        node: NodeArgs,
    },
}

/// Bytes, or `None` for the configured amount.
type Memory = Option<u64>;

fn parse_memory(text: &str) -> Result<Memory, String> {
    (text != "default").then(|| parse_size(text)).transpose()
}

pub(crate) fn run(command: HostingCommand, out: Out) -> Result<()> {
    match command {
        HostingCommand::Maintenance {
            name,
            off,
            wait,
            live_only,
            force,
            node,
        } => {
            let client = node.cluster()?;
            let request = Maintenance {
                on: !off,
                live_only,
                force,
            };
            set_maintenance(&client, &name, &request)?;
            if wait {
                wait_empty(&client, &name, true, out)?;
                // A reboot follows, and the cluster may have come to need the node meanwhile.
                set_maintenance(&client, &name, &request)?;
            }
            let end = format!("`unibody node maintenance {name} --off` ends the maintenance");
            let text = match (off, wait) {
                (true, _) => format!("{name}: takes VMs again"),
                (false, true) => format!("{name}: has no VMs. {end}"),
                (false, false) => format!("{name}: its VMs are leaving. {end}"),
            };
            out.done(
                &text,
                &json!({ "node": name, "maintenance": !off, "empty": wait }),
            )
        }
        HostingCommand::Set { name, memory, node } => {
            let client = node.cluster()?;
            client.set_memory(&name, memory)?;
            let status = client.status()?;
            let node = find_node(&status, &name)?;
            let (memory, free) = (node.memory, node.memory_free);
            let text = format!("{name}: {} for VMs, {} free", size(memory), size(free));
            out.done(
                &text,
                &json!({ "node": name, "memory": memory, "memory_free": free }),
            )
        }
        HostingCommand::FailOver { name, vms, node } => {
            let FailOver { vms } = node.cluster()?.fail_over(&name, vms)?;
            let text = match vms.is_empty() {
                true => format!("{name}: has no VMs"),
                false => format!("{name}: these VMs leave it: {}", vms.join(", ")),
            };
            out.done(&text, &json!({ "node": name, "vms": vms }))
        }
    }
}

/// A rolling upgrade empties each node through the API of the last release, which checks nothing and knows no `force`.
fn set_maintenance(client: &Client, name: &str, request: &Maintenance) -> Result<()> {
    if request.on && !request.force {
        let status = client.status()?;
        if status.format < FORMAT_WITH_SAFE_DEFAULTS {
            check_in_upgrade(&status, name)?;
        }
    }
    match client.set_maintenance(name, request) {
        Err(why) if Cause::of(&why) == Some(Cause::UnknownRequest) => client.set_maintenance(
            name,
            &Maintenance {
                force: false,
                ..*request
            },
        ),
        outcome => outcome,
    }
}

/// Refuses a node that the majority needs, or that may have an only copy.
fn check_in_upgrade(status: &ClusterStatus, name: &str) -> Result<()> {
    const WAY_OUT: &str = "Mend that first, or add --force if guests may wait for the node";
    let id = find_node(status, name)?.id;
    let voters = (status.nodes.iter()).filter(|node| matches!(&*node.role, "leader" | "voter"));
    let staying = (voters.clone()).filter(|node| node.alive && !node.maintenance && node.id != id);
    ensure!(
        2 * staying.count() > voters.count(),
        "node {name} must not go down now: without it the cluster has no majority. {WAY_OUT}"
    );
    for volume in status.volumes.iter().map(|volume| &volume.volume) {
        ensure!(
            volume.mirror > 1 && volume.in_sync >= volume.replicas && volume.chunks_with_one_copy.is_none(),
            "node {name} must not go down now: it may have the only current copy of data of volume {}. {WAY_OUT}",
            volume.name
        );
    }
    Ok(())
}

/// The default memory for VMs on a machine whose disks each have a cache of `cache_bytes`, bytes.
pub(crate) fn default_memory(machine: &Machine, cache_bytes: u64) -> Result<u64> {
    let unknown = "/proc/meminfo does not show the memory of this machine: use --memory";
    Ok(memory_for_vms(
        machine.memory.context(unknown)?,
        machine.memory_of_caches(cache_bytes),
    ))
}

/// The total less the reserve and the caches, in whole MiB. The reserve is at most half of the total.
fn memory_for_vms(total: u64, caches: u64) -> u64 {
    let reserve = (RESERVE_BYTES + total / 100 * RESERVE_PERCENT).min(total / 2);
    (total - reserve).saturating_sub(caches) >> 20 << 20
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vms_get_the_memory_of_the_machine_less_the_reserve() {
        assert_eq!(memory_for_vms(100 << 30, 0), 93 << 30);
        assert_eq!(memory_for_vms(100 << 30, 8 << 30), 85 << 30);
        assert_eq!(memory_for_vms(2 << 30, 0), 1 << 30);
        assert!(default_memory(&Machine::read(&[]), 0).unwrap() > 0);
    }
}
