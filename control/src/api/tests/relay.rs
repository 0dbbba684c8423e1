//! The relays of two nodes, with a control state that the test sets. The guest is a socket on the loopback interface.

use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener};

use axum::Router;
use axum::routing::get;
use tokio::sync::watch;
use unibody_client::connection::{Credentials, Security};
use unibody_state::{Network, NetworkKind, Publish, Subnet, Vm};

use super::fake_vms::FakeVms;
use super::*;
use crate::fixtures::{LIMIT, wait_for, wait_until};
use crate::relay::{Endpoint, Relay, publish};
use crate::state_store::View;

const TOKEN: &str = "token";
/// The limit of each node for connections of published ports. One port gets a quarter.
const PUBLISHED: usize = 8;

/// The VM `web` runs on the second node.
struct Pair {
    runtime: tokio::runtime::Runtime,
    views: watch::Sender<Arc<View>>,
    nodes: Vec<(SocketAddr, Arc<Relay>)>,
    guest: TcpListener,
}

impl Pair {
    fn start() -> Self {
        let mut pair = Pair {
            runtime: tokio::runtime::Runtime::new().unwrap(),
            views: watch::Sender::default(),
            nodes: Vec::new(),
            guest: TcpListener::bind("127.0.0.2:0").unwrap(),
        };
        pair.guest.set_nonblocking(true).unwrap();
        pair.add_node(1);
        pair.add_node(2);
        let subnet = Subnet::around(Ipv4Addr::LOCALHOST, 24);
        let kind = NetworkKind::Nat {
            subnet,
            port: 1,
            mtu: 1400,
        };
        let vm = json!({
            "spec": { "memory": 0, "volumes": [], "definition": "{}", "run": true },
            "node": NodeId(2), "epoch": 1, "leaves": false, "held": 0,
            "nics": [{ "link": { "network": "lo" }, "mac": null, "address": "127.0.0.2" }],
        });
        let network = Network {
            strict: true,
            id: 1,
            kind,
            last: None,
            reaches_storage: false,
            needs_encryption: false,
        };
        let vm = serde_json::from_value(vm).unwrap();
        pair.change(|state| {
            state.networks.insert("lo".into(), network);
            state.vms.insert("web".into(), vm);
        });
        pair
    }

    fn add_node(&mut self, number: u32) {
        // No other process has this address, so the test can choose its ports.
        let ip = Ipv4Addr::from_bits(127 << 24 | std::process::id() << 2 | number);
        let listener = self
            .runtime
            .block_on(tokio::net::TcpListener::bind((ip, 0)))
            .unwrap();
        let (node, address) = (NodeId(number.into()), listener.local_addr().unwrap());
        let add = add_node(node, &format!("n{number}"), &address.to_string());
        self.change(|state| assert!(state.apply(&add).is_ok()));
        let relay = Relay::new(
            node,
            self.views.subscribe(),
            Arc::new(FakeVms::default()),
            crate::fixtures::keyring('1').derive(|_| Credentials::new(TOKEN)),
            Default::default(),
        );
        relay
            .published
            .forget_permits(relay.published.available_permits() - PUBLISHED);
        self.nodes.push((address, Arc::clone(&relay)));
        self.runtime.spawn(publish::run(
            Arc::clone(&relay),
            publish::address(&address.to_string()),
        ));
        wait_for("the relay starts", || relay.published_runtime.get().map(drop));
        let port = move |axum::extract::Path((name, port)), request| {
            relay.serve(name, Endpoint::Port(port), request, std::future::pending())
        };
        let router = Router::new().route("/v1/vms/{name}/port/{port}", get(port));
        let (accepted, users) = tokio::sync::mpsc::channel(16);
        let tls = unibody_client::tls::server(TOKEN, Vec::new(), Box::new(|_| None));
        self.runtime.spawn(server::run(
            users,
            router,
            crate::fixtures::keyring('1').derive(move |_| Arc::clone(&tls).into()),
        ));
        self.runtime.spawn(async move {
            while let Ok((user, _)) = listener.accept().await {
                accepted.send(user.into_std().unwrap()).await.ok();
            }
        });
    }

    fn change(&self, change: impl FnOnce(&mut Control)) {
        self.views.send_modify(|view| {
            let view = Arc::make_mut(view);
            change(Arc::make_mut(&mut view.state));
            let mut changed = unibody_state::Changed::default();
            changed.vms.insert("web".into());
            view.changes.add(changed);
        });
    }

    fn change_vm(&self, change: impl FnOnce(&mut Vm)) {
        self.change(|state| change(Arc::make_mut(state.vms.get_mut("web").unwrap())));
    }

    fn publish(&self, ports: impl IntoIterator<Item = u16>) {
        let guest_port = self.guest.local_addr().unwrap().port();
        let ports = ports.into_iter().map(|node_port| Publish {
            node_port,
            guest_port,
        });
        self.change_vm(|vm| vm.publish = ports.collect());
    }

    fn open(&self, node: usize, vm: &str) -> Result<Stream, String> {
        let path = format!("/v1/vms/{vm}/port/{}", self.guest.local_addr().unwrap().port());
        let stream = Stream::open(
            &Credentials::new(TOKEN),
            &self.nodes[node].0.to_string(),
            Security::Tls,
            &path,
        );
        let stream = stream.map_err(|error| error.to_string())?;
        stream.socket.set_read_timeout(Some(LIMIT)).unwrap();
        Ok(stream)
    }

    fn connect(&self, node: usize, port: u16) -> TcpStream {
        let user = wait_for("the port opens", || {
            TcpStream::connect((self.nodes[node].0.ip(), port)).ok()
        });
        user.set_read_timeout(Some(LIMIT)).unwrap();
        user
    }

    fn accept(&self) -> TcpStream {
        let (guest, _) = wait_for("the guest gets a connection", || self.guest.accept().ok());
        guest.set_read_timeout(Some(LIMIT)).unwrap();
        guest
    }
}

/// Sends more than buffers hold, and closes this direction only.
fn transfer(mut from: impl Write + std::os::fd::AsFd + Send, mut to: impl Read) {
    let sent: Vec<u8> = (0..251).collect::<Vec<u8>>().repeat(20_000);
    let mut received = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            from.write_all(&sent).unwrap();
            rustix::net::shutdown(&from, rustix::net::Shutdown::Write).unwrap();
        });
        to.read_to_end(&mut received).unwrap();
    });
    assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
}

fn is_closed(mut stream: impl Read) -> bool {
    matches!(stream.read(&mut [0]), Ok(0))
}

#[test]
fn every_node_reaches_a_guest_and_each_direction_ends_by_itself() {
    let pair = Pair::start();
    pair.publish([20_001]);
    for node in [0, 1] {
        let (stream, guest) = (pair.open(node, "web").unwrap(), pair.accept());
        transfer(&stream.socket, &guest);
        transfer(&guest, &stream.socket);
        assert!(stream.failure().is_none());
        let (user, guest) = (pair.connect(node, 20_001), pair.accept());
        transfer(&guest, &user);
        transfer(&user, &guest);
    }
}

#[test]
fn connections_end_when_the_vm_moves_and_new_ones_follow_it() {
    let pair = Pair::start();
    pair.publish([20_002]);
    let (stream, _guest) = (pair.open(0, "web").unwrap(), pair.accept());
    let (user, _guest) = (pair.connect(0, 20_002), pair.accept());
    pair.change_vm(|vm| vm.node = Some(NodeId(1)));
    assert!(is_closed(&user) && is_closed(&stream.socket));
    assert!(stream.failure().is_some());
    transfer(pair.connect(1, 20_002), pair.accept());
}

#[test]
fn a_refusal_of_the_vms_node_reaches_the_user() {
    let pair = Pair::start();
    let refused = |vm: &str, says: &str| {
        let why = pair.open(0, vm).err().unwrap();
        assert!(why.contains(says), "{why}");
    };
    refused("other", "no VM other");
    pair.change_vm(|vm| vm.nics[0].address = Some(Ipv4Addr::new(127, 0, 0, 3)));
    refused("web", "does not answer at 127.0.0.3");
    pair.change_vm(|vm| vm.nics.clear());
    refused("web", "no `nat` network");
    pair.nodes[1].1.streams.close();
    refused("web", "are open at node n2");
    pair.change_vm(|vm| vm.node = None);
    refused("web", "does not run");
}

#[test]
fn a_port_that_is_taken_is_reported_and_opened_later() {
    let pair = Pair::start();
    let (address, relay) = &pair.nodes[0];
    let take = || TcpListener::bind((address.ip(), 20_003)).ok();
    let other = take().unwrap();
    pair.publish([20_003]);
    let notice = wait_for("the notice", || relay.notices.borrow().first().cloned());
    assert!(notice.contains("port 20003 of VM web"), "{notice}");
    drop(other);
    wait_until("the notice ends", || relay.notices.borrow().is_empty());
    let (user, guest) = (pair.connect(0, 20_003), pair.accept());
    pair.publish([]);
    wait_for("the port is closed", take);
    transfer(user, guest);
}

#[test]
fn full_published_ports_do_not_keep_operators_out() {
    let pair = Pair::start();
    pair.publish(20_010..=20_014);
    let mut open = Vec::new();
    for port in 20_010..20_014 {
        open.extend((0..PUBLISHED / 4).map(|_| (pair.connect(0, port), pair.accept())));
        assert!(is_closed(pair.connect(0, port)), "the limit of a port");
    }
    for node in [0, 1] {
        assert!(is_closed(pair.connect(node, 20_014)), "the limit of a node");
        transfer(pair.open(node, "web").unwrap().socket, pair.accept());
    }
    for (user, _guest) in open {
        user.shutdown(Shutdown::Both).unwrap();
    }
    for (_, relay) in &pair.nodes {
        wait_until("all places are free", || {
            relay.published.available_permits() == PUBLISHED
        });
    }
    transfer(pair.connect(0, 20_014), pair.accept());
}

#[test]
fn ports_are_published_to_other_machines_only_if_the_node_listens_to_them() {
    for listen in ["10.0.0.1:7400", "0.0.0.0:7400", "[fd00::1]:7400", "n1:7400"] {
        assert_eq!(publish::address(listen), None, "{listen}");
    }
    for listen in ["127.0.0.1:7400", "[::1]:7400", "localhost:7400"] {
        assert!(publish::address(listen).unwrap().is_loopback(), "{listen}");
    }
}

#[test]
fn streams_need_the_token_and_an_upgrade() {
    let node = Node::start();
    let status = |endpoint, token| node.ask("GET", &format!("/v1/vms/web/{endpoint}"), token, None).0;
    for endpoint in ["console", "vnc", "port/22"] {
        assert_eq!((status(endpoint, "x"), status(endpoint, &node.token)), (401, 426));
    }
    for endpoint in ["port/0", "port/65536", "port/ssh"] {
        assert_eq!(status(endpoint, &node.token), 400);
    }
}
