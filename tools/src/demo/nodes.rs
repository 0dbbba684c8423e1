//! A cluster on this machine, each with its own process, port, directory and disk.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use unibody_client::Client;
use unibody_jobs::drill::Machines;

use super::process::Process;
use super::{process, wait};
use crate::daemon::node::join_token;
use crate::flags::node::{client_of, runtime};

pub(crate) const NODES: usize = 3;
/// Size of a disk. The files are sparse, so they take only the space that is written.
pub(crate) const DISK_BYTES: u64 = 2 << 30;

/// The nodes. `None` for a killed one.
pub(crate) struct Cluster {
    pub(crate) dir: PathBuf,
    nodes: Vec<Option<Process>>,
    /// The API of the first node.
    pub(crate) client: Client,
    _ports: Vec<Port>,
}

/// A port of loopback that the kernel gives to no other socket, also while its node is down.
struct Port {
    address: SocketAddr,
    /// It is bound and does not listen, so the node's listener can share its port.
    _socket: OwnedFd,
}

impl Port {
    fn reserve() -> Result<Self> {
        let socket = net::socket_with(
            AddressFamily::INET,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        net::sockopt::set_socket_reuseaddr(&socket, true)?;
        net::bind(&socket, &SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
        Ok(Port {
            address: net::getsockname(&socket)?.try_into()?,
            _socket: socket,
        })
    }
}

pub(crate) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

impl Cluster {
    /// Creates the cluster and waits until up to three nodes are voters. `options` are further flags for the nodes.
    pub(crate) fn found(dir: &Path, count: usize, cores: &[usize], options: &[&str]) -> Result<Self> {
        for node in 0..count {
            unibody_control::disks::format_disk(&disk(dir, node), Some(DISK_BYTES), None, true)?;
        }
        let ports: Vec<Port> = (0..count).map(|_| Port::reserve()).collect::<Result<_>>()?;
        let start = |node: usize, how: &[&str]| {
            let text = |path: PathBuf| path.display().to_string();
            let (name, listen, disk) = (name(node), ports[node].address.to_string(), text(disk(dir, node)));
            let (home, core) = (text(home(dir, node)), cores[node % cores.len()].to_string());
            let flags = [
                "--dir", &home, "--name", &name, "--listen", &listen, "--disk", &disk,
            ];
            let mut more = vec!["--cores", &core];
            if !options.contains(&"--memory") {
                more.extend(["--memory", "256M"]);
            }
            let all = [&["node"], how, &flags, &more, options].concat();
            Process::start(all, &log(dir, node))
        };
        for node in 0..count {
            process::own_vms(&runtime(&home(dir, node)));
        }
        let mut first = start(0, &["init"])?;
        first.ready()?;
        let token = join_token(&home(dir, 0))?.to_string();
        let mut nodes = vec![first];
        for node in 1..count {
            nodes.push(start(node, &["join", &token])?);
        }
        nodes[1..].iter_mut().try_for_each(Process::ready)?;
        let cluster = Cluster {
            dir: dir.to_path_buf(),
            nodes: nodes.into_iter().map(Some).collect(),
            client: client_of(&home(dir, 0))?,
            _ports: ports,
        };
        wait("all nodes are voters", || {
            let status = cluster.client.status()?;
            let votes = |role: &str| matches!(role, "leader" | "voter");
            let ready = status
                .nodes
                .iter()
                .filter(|node| node.alive && votes(&node.role))
                .count()
                >= NODES.min(count);
            let disks = status
                .disks
                .iter()
                .filter(|disk| disk.disk.state == "online")
                .count()
                == count;
            Ok((ready && disks).then_some(()))
        })?;
        Ok(cluster)
    }

    pub(crate) fn kill(&mut self, node: usize) -> Result<()> {
        self.nodes[node]
            .take()
            .context("the node was killed already")?
            .kill()
    }

    pub(crate) fn restart(&mut self, node: usize) -> Result<()> {
        let home = home(&self.dir, node).display().to_string();
        let mut process = Process::start(["node", "run", "--dir", &home], &log(&self.dir, node))?;
        process.ready()?;
        self.nodes[node] = Some(process);
        Ok(())
    }

    pub(crate) fn stop(self) -> Result<()> {
        let nodes: Vec<_> = self.nodes.into_iter().flatten().collect();
        nodes.iter().try_for_each(Process::terminate)?;
        nodes.into_iter().try_for_each(Process::ended)
    }
}

/// The number of the node with this name.
fn number(node: &str) -> Result<usize> {
    (0..usize::from(u8::MAX))
        .find(|&number| name(number) == node)
        .context("the victim is unknown")
}

impl Machines for Cluster {
    fn set_running(&mut self, node: &str, runs: bool) -> Result<()> {
        match runs {
            true => self.restart(number(node)?),
            false => self.kill(number(node)?),
        }
    }

    fn process_of(&self, node: &str) -> Option<u32> {
        self.nodes[number(node).ok()?].as_ref().map(Process::pid)
    }

    fn set_frozen(&mut self, node: &str, is_frozen: bool) -> Result<()> {
        let process = self.nodes[number(node)?].as_ref();
        process.context("the node was killed")?.freeze(is_frozen)
    }
}

pub(crate) fn home(dir: &Path, node: usize) -> PathBuf {
    dir.join(name(node))
}

pub(crate) fn disk(dir: &Path, node: usize) -> PathBuf {
    dir.join(format!("disk{}.img", node + 1))
}

pub(super) fn log(dir: &Path, node: usize) -> PathBuf {
    dir.join(format!("n{}.log", node + 1))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_port_stays_reserved_while_its_node_comes_and_goes() {
        let port = Port::reserve().unwrap();
        for _ in 0..2 {
            assert!(
                TcpStream::connect(port.address).is_err(),
                "a node that is down refuses"
            );
            let other = net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
            assert_eq!(
                net::bind(&other, &port.address),
                Err(rustix::io::Errno::ADDRINUSE)
            );
            let _node = TcpListener::bind(port.address).unwrap();
        }
    }
}
