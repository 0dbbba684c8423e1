//! Finds the node that a command talks to: a node by itself by its control socket, or a cluster by the API of one of
//! its nodes.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::Args;
use unibody_client::{Client, Target};
use unibody_control::cluster::NodeConfig;

/// The default directory of a cluster's node.
pub(crate) const NODE_DIR: &str = "./node";
/// The directory of the node that systemd runs.
pub(crate) const SYSTEM_DIR: &str = "/var/lib/unibody";
/// The default control socket of a node by itself.
const CONTROL: &str = "./state/control.sock";

/// The node to talk to. A flag comes before the environment, where UNIBODY_API comes before UNIBODY_NODE and
/// UNIBODY_CONTROL. Without any of these it is the first that there is of ./node, ./state/control.sock and
/// /var/lib/unibody.
#[derive(Args, Clone, Default)]
pub(crate) struct NodeArgs {
    /// The control socket of a standalone node (`unibody serve`). VM commands are then for the VMs of this machine [env:
    /// UNIBODY_CONTROL].
    #[arg(
        long,
        global = true,
        help_heading = "Which cluster or node",
        value_name = "SOCKET"
    )]
    control: Option<PathBuf>,
    /// The directory of a cluster's node on this machine [env: UNIBODY_NODE].
    #[arg(
        long,
        global = true,
        help_heading = "Which cluster or node",
        value_name = "DIR"
    )]
    node_dir: Option<PathBuf>,
    /// The address of any node of a cluster, HOST:PORT. TLS is used unless `http://` is in front.
    /// UNIBODY_TOKEN must have the API token, or one of `unibody token create` [env: UNIBODY_API].
    #[arg(
        long,
        global = true,
        help_heading = "Which cluster or node",
        value_name = "ADDRESS"
    )]
    api: Option<String>,
}

/// How the node was named.
#[derive(Debug, PartialEq, Eq)]
enum Named {
    Api(String),
    Dir(PathBuf),
    Control(PathBuf),
}

impl NodeArgs {
    /// Applies the rule for all commands. `set` reads a variable of the environment.
    fn named(&self, set: impl Fn(&str) -> Option<OsString>) -> Result<Named> {
        let flags = [
            self.api.clone().map(Named::Api),
            self.node_dir.clone().map(Named::Dir),
            self.control.clone().map(Named::Control),
        ];
        let mut flags = flags.into_iter().flatten();
        if let Some(named) = flags.next() {
            if flags.next().is_some() {
                bail!("--api, --node-dir and --control each name a node: use only one of them");
            }
            return Ok(named);
        }
        if let Some(address) = set("UNIBODY_API") {
            return Ok(Named::Api(address.to_string_lossy().into_owned()));
        }
        if let Some(dir) = set("UNIBODY_NODE") {
            return Ok(Named::Dir(dir.into()));
        }
        if let Some(control) = set("UNIBODY_CONTROL") {
            return Ok(Named::Control(control.into()));
        }
        let has_node = |dir: &str| Path::new(dir).join("node.json").exists();
        Ok(match has_node(NODE_DIR) {
            true => Named::Dir(NODE_DIR.into()),
            false if !Path::new(CONTROL).exists() && has_node(SYSTEM_DIR) => Named::Dir(SYSTEM_DIR.into()),
            false => Named::Control(CONTROL.into()),
        })
    }

    /// The node or cluster that the flags and the environment name.
    pub(crate) fn target(&self) -> Result<Target> {
        match self.named(variable)? {
            Named::Api(address) => {
                let token = std::env::var("UNIBODY_TOKEN").context(
                    "UNIBODY_TOKEN is not set: `unibody node token --for-api` prints it on a node",
                )?;
                let token = token.trim();
                if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
                    bail!("UNIBODY_TOKEN is not a token: `unibody node token --for-api` prints it on a node");
                }
                Ok(Target::Cluster(Client::new(&address, token)))
            }
            Named::Dir(dir) => client_of(&dir).map(Target::Cluster),
            Named::Control(control) => Ok(Target::Alone(control)),
        }
    }

    /// The directory that a node of this machine has, or would get from `setup`.
    pub(crate) fn dir(&self) -> Result<PathBuf> {
        match self.named(variable)? {
            Named::Api(_) if self.api.is_some() => {
                bail!("this command looks at the machine that runs it: run it on the node, without --api")
            }
            Named::Dir(dir) => Ok(dir),
            Named::Control(socket) if socket.exists() => Ok(socket.with_file_name(".")),
            _ => Ok(SYSTEM_DIR.into()),
        }
    }

    /// The cluster, for commands that only a cluster has.
    pub(crate) fn cluster(&self) -> Result<Client> {
        self.target()?.cluster().cloned()
    }

    /// The cluster, if this process cannot use the sockets of its volumes: the node is elsewhere, or the token is a named one.
    pub(crate) fn far(&self) -> Option<Client> {
        let Ok(Named::Api(_)) = self.named(variable) else {
            return None;
        };
        self.cluster().ok().filter(|client| {
            let (credentials, address, _) = client.connection();
            !credentials.is_api_token() || !is_here(address)
        })
    }

    /// Makes this program talk to the same node when `command` starts it. It finds the token where this process did.
    pub(crate) fn hand_to(&self, command: &mut Command) -> Result<()> {
        match self.named(variable)? {
            Named::Api(address) => command.env("UNIBODY_API", address),
            Named::Dir(dir) => command.env_remove("UNIBODY_API").env("UNIBODY_NODE", dir),
            Named::Control(_) => command,
        };
        Ok(())
    }
}

/// The address of this machine that it uses to reach a node.
pub(crate) fn local_address(node: &str) -> Result<IpAddr> {
    let there = node.to_socket_addrs()?.next().context("it has no address")?;
    let any = if there.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any)?;
    // This sends nothing. The system only chooses the local address.
    socket.connect(there)?;
    Ok(socket.local_addr()?.ip())
}

/// Whether an address belongs to this machine.
pub(crate) fn is_here(address: &str) -> bool {
    // The system refuses to bind a socket to a foreign address.
    let is_ours = |there: SocketAddr| UdpSocket::bind((there.ip(), 0)).is_ok();
    address
        .to_socket_addrs()
        .is_ok_and(|mut found| found.any(is_ours))
}

/// The runtime directory for the VMs of a cluster's node.
pub(crate) fn runtime(dir: &Path) -> PathBuf {
    dir.join("vms")
}

/// The API of the node in a directory on this machine.
pub(crate) fn client_of(dir: &Path) -> Result<Client> {
    let config = NodeConfig::load(dir)?;
    Ok(Client::new(&config.address, &config.api_token(dir)))
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_comes_before_the_environment_and_two_flags_are_refused() {
        let given = |api: bool, dir: bool, control: bool| NodeArgs {
            api: api.then(|| "h:1".into()),
            node_dir: dir.then(|| "d".into()),
            control: control.then(|| "s".into()),
        };
        let everything = |name: &str| Some(OsString::from(name));
        let named = |args: NodeArgs| args.named(everything).unwrap();
        assert_eq!(named(given(true, false, false)), Named::Api("h:1".into()));
        assert_eq!(named(given(false, true, false)), Named::Dir("d".into()));
        assert_eq!(named(given(false, false, true)), Named::Control("s".into()));
        assert_eq!(
            named(given(false, false, false)),
            Named::Api("UNIBODY_API".into())
        );
        let control = |name: &str| (name == "UNIBODY_CONTROL").then(|| OsString::from("s"));
        let named = given(false, false, false).named(control).unwrap();
        assert_eq!(named, Named::Control("s".into()));
        let two = given(true, false, true).named(everything).unwrap_err();
        assert!(two.to_string().contains("only one"), "{two}");
    }
}
