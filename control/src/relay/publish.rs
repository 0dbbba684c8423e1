//! Listens on the published ports of all VMs of the cluster, and hands connections to the relay.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use unibody_state::State;

use super::Relay;
use crate::address::Address;
use crate::state_store::Follower;
use crate::stream;

/// Pause before another attempt to open a port.
const RETRY: Duration = Duration::from_secs(2);
/// Pause after the system refused a connection.
const PAUSE: Duration = Duration::from_millis(100);
/// Connections that the kernel keeps until they are accepted.
const BACKLOG: u32 = 1024;
/// One port gets at most this fraction of the node's connections, so that it cannot block all others.
const SHARES: usize = 4;
/// Most closed ports that the status of a node names.
const NOTICES_MAX: usize = 16;

/// A port of the node, and the guest's port to which it leads.
type Mapping = (u16, u16);

/// The address for published ports, or `None` for all addresses. A node that only its own machine can reach does not
/// open ports to others.
pub(crate) fn address(listen: &str) -> Option<IpAddr> {
    match listen.parse::<Address>().ok()?.host() {
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        host => host.parse().ok().filter(IpAddr::is_loopback),
    }
}

/// Keeps the ports of the control state open, for as long as the node runs.
pub(crate) async fn run(relay: Arc<Relay>, address: Option<IpAddr>) {
    /// A runtime that a task may drop.
    struct Background(Option<Runtime>);
    impl Drop for Background {
        fn drop(&mut self) {
            if let Some(runtime) = self.0.take() {
                runtime.shutdown_background();
            }
        }
    }

    let runtime = loop {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        match builder
            .worker_threads(1)
            .thread_name("published")
            .enable_all()
            .build()
        {
            Ok(runtime) => break runtime,
            Err(error) => relay
                .notices
                .send_replace(vec![format!("ports can not be published: {error}")]),
        };
        tokio::time::sleep(RETRY).await;
    };
    let ports = Ports {
        connections_max: relay.published.available_permits().div_ceil(SHARES),
        relay: Arc::clone(&relay),
        address,
        open: BTreeMap::new(),
        closed: BTreeMap::new(),
    };
    let following = relay
        .published_runtime
        .get_or_init(|| runtime.handle().clone())
        .spawn(ports.follow());
    let _runtime = Background(Some(runtime));
    following.await.ok();
}

struct Ports {
    relay: Arc<Relay>,
    address: Option<IpAddr>,
    /// Most connections of one port.
    connections_max: usize,
    /// The tasks that accept connections, by VM.
    open: BTreeMap<String, BTreeMap<Mapping, JoinHandle<()>>>,
    /// Why ports could not be opened, by VM.
    closed: BTreeMap<String, Vec<String>>,
}

impl Ports {
    async fn follow(mut self) {
        let (mut views, mut follower) = (self.relay.views.clone(), Follower::default());
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            let mut names = match follower.changes(&view) {
                Some(changed) => changed.vms,
                None => self.open.keys().chain(view.state.vms.keys()).cloned().collect(),
            };
            names.extend(self.closed.keys().cloned());
            // A port may have gone from one VM to another, so closing comes first.
            for name in &names {
                self.close_others(name, &mappings(&view.state, name)).await;
            }
            for name in &names {
                self.open_missing(name, &mappings(&view.state, name));
            }
            drop(view);
            let notices = self.closed.values().flatten().take(NOTICES_MAX);
            self.relay.notices.send_replace(notices.cloned().collect());
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY), if !self.closed.is_empty() => {}
            }
        }
    }

    /// Closes the ports of a VM that are not `wanted`. Their connections go on.
    async fn close_others(&mut self, name: &str, wanted: &[Mapping]) {
        for (mapping, task) in self.open.remove(name).unwrap_or_default() {
            if wanted.contains(&mapping) {
                self.open
                    .entry(name.to_owned())
                    .or_default()
                    .insert(mapping, task);
            } else {
                task.abort();
                // The port is free once the task has ended.
                task.await.ok();
            }
        }
    }

    fn open_missing(&mut self, name: &str, wanted: &[Mapping]) {
        let reported = self.closed.remove(name).unwrap_or_default();
        for &mapping @ (port, guest_port) in wanted {
            if self
                .open
                .get(name)
                .is_some_and(|open| open.contains_key(&mapping))
            {
                continue;
            }
            match listen(self.address, port) {
                Ok(listener) => {
                    let relay = Arc::clone(&self.relay);
                    let task = tokio::spawn(accept(
                        listener,
                        relay,
                        name.into(),
                        guest_port,
                        self.connections_max,
                    ));
                    self.open
                        .entry(name.to_owned())
                        .or_default()
                        .insert(mapping, task);
                }
                Err(error) => {
                    let why = format!(
                        "port {port} of VM {name} is not published on this node: {error}. The node keeps trying: free the \
                         port, or choose another one with `unibody vm edit {name}`"
                    );
                    if !reported.contains(&why) {
                        tracing::warn!("{why}");
                    }
                    self.closed.entry(name.to_owned()).or_default().push(why);
                }
            }
        }
    }
}

fn mappings(state: &State, name: &str) -> Vec<Mapping> {
    let ports = state.vms.get(name).into_iter().flat_map(|vm| &vm.publish);
    ports.map(|port| (port.node_port, port.guest_port)).collect()
}

fn listen(address: Option<IpAddr>, port: u16) -> io::Result<TcpListener> {
    let (socket, address) = match address {
        Some(address @ IpAddr::V4(_)) => (TcpSocket::new_v4()?, address),
        Some(address) => (TcpSocket::new_v6()?, address),
        None => match TcpSocket::new_v6() {
            Ok(socket) => {
                rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
                (socket, Ipv6Addr::UNSPECIFIED.into())
            }
            // The kernel has no IPv6.
            Err(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
        },
    };
    socket.set_reuseaddr(true)?;
    socket.bind((address, port).into())?;
    socket.listen(BACKLOG)
}

async fn accept(listener: TcpListener, relay: Arc<Relay>, name: Arc<str>, port: u16, connections_max: usize) {
    let places = Arc::new(Semaphore::new(connections_max));
    let mut has_warned = false;
    loop {
        let Ok((user, _)) = listener.accept().await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let Some(place) = Arc::clone(&places)
            .try_acquire_owned()
            .ok()
            .zip(relay.published_place())
        else {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(
                    "published ports have too many connections: some to port {port} of VM {name} are refused"
                );
            }
            continue;
        };
        let (relay, name) = (Arc::clone(&relay), Arc::clone(&name));
        tokio::spawn(async move {
            if stream::tune(&user).is_ok()
                && let Err(failure) = relay.serve_published(&name, port, user).await
            {
                tracing::debug!("a connection to a published port was closed: {}", failure.1);
            }
            drop(place);
        });
    }
}
