//! `unibody network`: the networks of a cluster's VMs.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::Client;
use unibody_client::api::{NetworkEdit, NewNetwork};
use unibody_state::NetworkRights;

use crate::flags::node::NodeArgs;
use crate::output;
use crate::output::Out;

#[derive(Args)]
pub(crate) struct NetworkArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: NetworkCommand,
}

#[derive(Subcommand)]
enum NetworkCommand {
    /// Create a network: bridged to an interface with --interface, otherwise a private one with NAT, DHCP and DNS.
    Create {
        /// The name of the network.
        name: String,
        /// The interface or bridge of the nodes. Repeat it as NODE:INTERFACE for each node that has another one.
        #[arg(long = "interface", conflicts_with_all = ["subnet", "port", "mtu"], value_name = "[NODE:]INTERFACE")]
        on: Vec<String>,
        /// Tag the frames on the interface with this VLAN, 1 to 4094.
        #[arg(long, requires = "on", value_name = "ID")]
        vlan: Option<u16>,
        /// The addresses of a NAT network, as in 10.200.0.0/20 [default: a free /20].
        #[arg(long)]
        subnet: Option<String>,
        /// The UDP port of the tunnel between nodes [default: 7400].
        #[arg(long)]
        port: Option<u16>,
        /// The MTU of guests [default: what all nodes can tunnel, at most 1400].
        #[arg(long)]
        mtu: Option<u16>,
    },
    /// List the networks, their VMs, and the nodes that cannot provide them.
    List,
    /// Change a network.
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Set {
        /// The name of the network.
        name: String,
        /// The new subnet of a NAT network. Its VMs must be stopped, and get new addresses.
        #[arg(long, group = "change")]
        subnet: Option<String>,
        /// The new MTU of a NAT network.
        #[arg(long, group = "change")]
        mtu: Option<u16>,
        /// The interface of a bridged network on one node. Can be repeated.
        #[arg(long = "interface", group = "change", value_name = "[NODE:]INTERFACE")]
        on: Vec<String>,
        /// Whether a guest is bound to its own MAC, and to its addresses where the cluster knows them. Turn it off for guests that route.
        #[arg(long, group = "change", value_parser = ["on", "off"], conflicts_with_all = ["subnet", "mtu", "on"])]
        strict: Option<String>,
        /// Whether the guests of a NAT network reach the nodes' storage network, and the NFS of repositories.
        #[arg(long, group = "change", value_parser = ["on", "off"], conflicts_with_all = ["subnet", "mtu", "on", "strict"])]
        storage: Option<String>,
        /// Whether a NAT network spans machines without encryption, until all servers have WireGuard.
        #[arg(long, group = "change", value_parser = ["on", "off"], conflicts_with_all = ["subnet", "mtu", "on", "strict"])]
        plain_tunnel: Option<String>,
    },
    /// Delete a network that no VM uses.
    Delete {
        /// The name of the network.
        name: String,
    },
}

/// Splits the values of `--interface` into the interface of all nodes, and the exceptions by node.
fn interfaces(values: &[String]) -> Result<(Option<String>, BTreeMap<String, String>)> {
    let (mut common, mut exceptions) = (None, BTreeMap::new());
    for value in values {
        let earlier = match value.split_once(':') {
            Some((node, interface)) => exceptions.insert(node.to_owned(), interface.to_owned()),
            None => common.replace(value.clone()),
        };
        if let Some(earlier) = earlier {
            bail!("--interface names both {earlier} and {value}: a network has one interface on each node");
        }
    }
    Ok((common, exceptions))
}

/// Prints a network after a change.
fn show(client: &Client, name: &str, out: Out) -> Result<()> {
    let networks = client.networks()?;
    let network = networks.into_iter().find(|network| network.name == name);
    let network = network.with_context(|| format!("network {name} was deleted in the meantime"))?;
    match out.json {
        true => out.done("", &json!(network)),
        false => output::networks(&[network], out),
    }
}

pub(crate) fn run(args: NetworkArgs, out: Out) -> Result<()> {
    let client = args.node.cluster()?;
    match args.command {
        NetworkCommand::Create {
            name,
            on,
            vlan,
            subnet,
            port,
            mtu,
        } => {
            let (interface, exceptions) = interfaces(&on)?;
            ensure!(
                interface.is_some() || exceptions.is_empty(),
                "--interface NODE:INTERFACE is an exception: add --interface INTERFACE for the other nodes"
            );
            let network = NewNetwork {
                name,
                subnet,
                port,
                mtu,
                interface,
                exceptions,
                vlan,
            };
            client.create_network(&network)?;
            show(&client, &network.name, out)
        }
        NetworkCommand::List => output::networks(&client.networks()?, out),
        NetworkCommand::Set {
            name,
            subnet,
            mtu,
            on,
            strict,
            storage,
            plain_tunnel,
        } => {
            let [strict, storage, plain_tunnel] =
                [strict, storage, plain_tunnel].map(|word| Some(word? == "on"));
            if storage.or(plain_tunnel).is_some() {
                client.set_network_rights(
                    &name,
                    NetworkRights {
                        storage,
                        plain_tunnel,
                    },
                )?;
                return show(&client, &name, out);
            }
            let (None, exceptions) = interfaces(&on)? else {
                bail!("the interface is changed for each node: write --interface NODE:INTERFACE");
            };
            let edit = NetworkEdit {
                strict,
                subnet,
                mtu,
                exceptions,
            };
            client.edit_network(&name, &edit)?;
            show(&client, &name, out)
        }
        NetworkCommand::Delete { name } => {
            client.delete_network(&name)?;
            out.done("", &json!({ "network": name, "deleted": true }))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_gets_one_interface() {
        let split = |values: [&str; 2]| interfaces(&values.map(str::to_owned));
        let exceptions = [("n2".into(), "enp3s0".into())].into();
        assert_eq!(
            split(["n2:enp3s0", "eth1"]).unwrap(),
            (Some("eth1".into()), exceptions)
        );
        assert!(split(["eth1", "eth2"]).is_err());
        assert!(split(["n2:eth1", "n2:eth2"]).is_err());
    }
}
