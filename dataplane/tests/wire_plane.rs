//! Tests a volume that is mirrored over several data planes. The guest must read what it has written, even if connections,
//! processes and disks fail.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::Ordering;
use std::time::Duration;

use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::{DiskIndex, Lane};
use unibody_dataplane::wire::handshake::{
    self, Handshake, HandshakeError, Incarnation, NodeId, Purpose, Refusal,
};

use crate::cluster::relay::{Relay, Tamper};
use crate::cluster::{Client, Cluster, Device, Node, faulty_disk, local, memory_disk, mix, wait_until};

const SIZE: u64 = 64 << 20;
const BLOCKS: usize = (SIZE / 4096) as usize;

fn uuids(count: u128) -> Vec<DiskUuid> {
    (1..=count).map(DiskUuid).collect()
}

/// Starts nodes 1 to `count`, and connects node 1 to the others. Each has one disk with the same number as the node.
fn nodes(cluster: &std::sync::Arc<Cluster>, count: u64, reactors: usize) -> Vec<Node> {
    let nodes: Vec<Node> = (1..=count).map(|id| Node::start(id, cluster, reactors)).collect();
    for node in &nodes {
        let (up, service) = memory_disk(node.id.0 as u16, u128::from(node.id.0), 7);
        node.plane.add_disk(up, service).unwrap();
    }
    for node in &nodes[1..] {
        nodes[0].plane.add_node(node.id).unwrap();
    }
    nodes
}

/// Replaces the direct link from `from` to node `to` by one through the relay. First waits until the direct link is up:
/// otherwise a direct connection that is still being made could be used for the new link.
fn reroute(relay: &Relay, cluster: &Cluster, from: &Node, to: NodeId) {
    wait_until("the first link is up", || {
        from.links().iter().any(|link| link.asks && link.connected)
    });
    from.plane.forget_node(to);
    wait_until("the first link is gone", || from.links().is_empty());
    cluster.addresses.lock().unwrap().insert(to, relay.address);
    from.plane.add_node(to).unwrap();
}

/// Makes `node` the owner of the volume, and waits until so many replicas are in sync.
fn serve(node: &Node, cluster: &Cluster, replicas: u32) -> (Device, Client) {
    let device = node.serve(cluster, Vec::new());
    let client = Client::connect(&device, true);
    node.wait_for_sync(replicas);
    (device, client)
}

/// Takes the disk of a node away.
fn lose_disk(node: &Node) {
    node.plane.fail_disk(DiskIndex(node.id.0 as u16));
    node.plane.disk_down(DiskIndex(node.id.0 as u16));
}

#[test]
fn each_of_three_replicas_has_all_data() {
    let cluster = Cluster::new(SIZE, &uuids(3));
    let nodes = nodes(&cluster, 3, 2);
    let (_device, mut client) = serve(&nodes[0], &cluster, 3);
    client.run(3_000, mix(1, BLOCKS), |_| ());
    client.flush();
    client.verify();
    assert_eq!(cluster.marked_stale(), 0);
    // Read without the local replica, then with only the third one.
    lose_disk(&nodes[0]);
    client.verify();
    client.run(500, mix(2, BLOCKS), |_| ());
    lose_disk(&nodes[1]);
    client.verify();
    assert_eq!(nodes[0].volume().in_sync, 1);
    for node in &nodes {
        for link in node.links() {
            assert_eq!(
                (link.counts.bad_frames, link.counts.mismatches),
                (0, 0),
                "{link:?}"
            );
        }
    }
}

#[test]
fn connections_that_break_during_writes_lose_no_data() {
    let cluster = Cluster::new(SIZE, &uuids(2));
    let nodes = nodes(&cluster, 2, 1);
    let relay = Relay::start(nodes[1].address);
    reroute(&relay, &cluster, &nodes[0], NodeId(2));
    let (_device, mut client) = serve(&nodes[0], &cluster, 2);
    for round in 0..30 {
        relay.cut_after(10_000 + round * 77_777);
        client.run(400, mix(round as usize, BLOCKS), |_| ());
    }
    relay.cut_after(-1);
    client.flush();
    client.verify();
    assert!(relay.cuts() > 10);
    assert_eq!(
        cluster.marked_stale(),
        0,
        "the connections should be back in time"
    );
    let links = nodes[0].links();
    let asks = links.iter().find(|link| link.asks).unwrap();
    assert!(asks.counts.resent > 0, "{asks:?}");
    assert_eq!(asks.counts.bad_frames, 0);
    assert_eq!(asks.pending, 0);
    // Read only from the other replica.
    lose_disk(&nodes[0]);
    client.verify();
}

#[test]
fn the_replica_of_an_unreachable_peer_becomes_stale_and_is_resynced() {
    let cluster = Cluster::new(SIZE, &uuids(2));
    let nodes = nodes(&cluster, 2, 1);
    let relay = Relay::start(nodes[1].address);
    reroute(&relay, &cluster, &nodes[0], NodeId(2));
    let (_device, mut client) = serve(&nodes[0], &cluster, 2);
    client.run(500, mix(1, BLOCKS), |_| ());
    relay.close(true);
    // Writes wait until the replica is marked stale, and then continue.
    client.run(500, mix(2, BLOCKS), |_| ());
    assert!(cluster.marked_stale() > 0);
    relay.close(false);
    nodes[0].wait_for_sync(2);
    client.flush();
    lose_disk(&nodes[0]);
    client.verify();
}

#[test]
fn the_replica_of_a_peer_that_restarts_without_its_data_is_rebuilt() {
    let cluster = Cluster::new(SIZE, &uuids(2));
    let mut nodes = nodes(&cluster, 2, 1);
    let (_device, mut client) = serve(&nodes[0], &cluster, 2);
    let mut second = nodes.pop();
    client.run(1_500, mix(1, BLOCKS), |ended| {
        if ended > 500
            && let Some(node) = second.take()
        {
            // Kill the peer under load. It returns with an empty disk that has the same id.
            node.kill();
            let node = Node::start(2, &cluster, 1);
            let (up, service) = memory_disk(2, 2, 99);
            node.plane.add_disk(up, service).unwrap();
            nodes.push(node);
        }
    });
    nodes[0].wait_for_sync(2);
    assert!(cluster.marked_stale() > 0);
    client.run(300, mix(2, BLOCKS), |_| ());
    client.flush();
    lose_disk(&nodes[0]);
    client.verify();
}

#[test]
fn bytes_that_are_changed_repeated_or_dropped_on_the_way_lose_no_write() {
    let cluster = Cluster::new(SIZE, &uuids(2));
    let nodes = nodes(&cluster, 2, 1);
    let relay = Relay::start(nodes[1].address);
    reroute(&relay, &cluster, &nodes[0], nodes[1].id);
    let (_device, mut client) = serve(&nodes[0], &cluster, 2);
    let sessions = || nodes[0].links()[0].counts.sessions;
    let tampers: [Tamper; 3] = [
        |bytes| bytes[2000] ^= 1,
        |bytes| bytes.extend(bytes.clone()),
        Vec::clear,
    ];
    for tamper in tampers {
        let before = sessions();
        relay.tamper(tamper);
        wait_until("the connection is replaced", || {
            client.run(300, mix(1, BLOCKS), |_| ());
            sessions() > before
        });
    }
    let before = sessions();
    nodes[1].plane.disconnect(nodes[0].id);
    wait_until("the connection is ended on request", || sessions() > before);
    nodes[0].wait_for_sync(2);
    client.flush();
    lose_disk(&nodes[0]);
    client.verify();
    assert!(
        nodes
            .iter()
            .flat_map(Node::links)
            .all(|link| link.counts.mismatches == 0),
        "a changed block has passed TLS"
    );
}

/// Connects to node `to` as node 9, with this secret.
fn intruder(to: &Node, secret: &str) -> Result<(TcpStream, handshake::Peer), HandshakeError> {
    let mut socket = TcpStream::connect(to.address).unwrap();
    let local = local(9, Incarnation(9), secret);
    let shake = Handshake::dial(local, Purpose::Data, Lane::default().params(), None);
    let peer = crate::cluster::shake_hands(&mut socket, shake)?;
    Ok((socket, peer))
}

#[test]
fn an_invalid_message_ends_only_its_own_connection() {
    use unibody_dataplane::wire::frame::{HEAD, Head, Kind, Sequence};
    let cluster = Cluster::new(SIZE, &uuids(2));
    cluster.is_plain.store(true, Ordering::SeqCst);
    let nodes = nodes(&cluster, 2, 1);
    let (_device, mut client) = serve(&nodes[0], &cluster, 2);
    let frame = |peer: &handshake::Peer, kind: Kind, change: &dyn Fn(&mut Head)| {
        let mut head = Head::new(kind);
        change(&mut head);
        let mut bytes = [0; HEAD];
        head.encode(&mut Sequence::new(&peer.key, true), &mut bytes);
        bytes.to_vec()
    };
    let ended = |what: &dyn Fn(&handshake::Peer) -> Vec<u8>, half: bool| {
        let (mut socket, peer) = intruder(&nodes[1], "secret").unwrap();
        // Wait for the greeting first, because any earlier message is refused.
        let mut greeting = [0; HEAD];
        socket.read_exact(&mut greeting).unwrap();
        socket.write_all(&what(&peer)).unwrap();
        if half {
            socket.shutdown(std::net::Shutdown::Write).unwrap();
        }
        socket.set_read_timeout(Some(crate::cluster::TIMEOUT)).unwrap();
        // Read until the connection ends. There is a reset if the node has not read all data.
        let mut rest = Vec::new();
        match socket.read_to_end(&mut rest) {
            Ok(_) => {}
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset),
        }
    };
    ended(
        &|_| {
            b"GET / HTTP/1.1\r\nHost: what is this, exactly? A request that goes on for a while\r\n\r\n"
                .to_vec()
        },
        false,
    );
    ended(&|_| vec![0xff; 5_000], false);
    // A message that ends in the middle of its header.
    ended(&|peer| frame(peer, Kind::Flush, &|_| ())[..40].to_vec(), true);
    // An answer without a request, a body that is too long, and a disk number that is too large.
    ended(&|peer| frame(peer, Kind::Done, &|_| ()), false);
    ended(
        &|peer| frame(peer, Kind::Write, &|head| head.body = u32::MAX),
        false,
    );
    ended(
        &|peer| frame(peer, Kind::Flush, &|head| head.disk = 60_000),
        false,
    );
    let found = nodes[1].links();
    let link = found.iter().find(|link| link.node == NodeId(9)).unwrap();
    assert!(link.counts.bad_frames >= 4, "{link:?}");
    // A valid request to a disk that does not exist gets an answer.
    let (mut socket, peer) = intruder(&nodes[1], "secret").unwrap();
    let mut theirs = Sequence::new(&peer.key, false);
    let mut next = |socket: &mut TcpStream| {
        let mut bytes = [0; HEAD];
        socket.read_exact(&mut bytes).unwrap();
        let head = Head::decode(&mut theirs, &bytes).unwrap();
        let mut body = vec![0; head.body as usize];
        socket.read_exact(&mut body).unwrap();
        head
    };
    assert_eq!(next(&mut socket).kind, Kind::Disk);
    assert_eq!(next(&mut socket).kind, Kind::Welcome);
    socket
        .write_all(&frame(&peer, Kind::Flush, &|head| {
            (head.disk, head.tag) = (77, 5)
        }))
        .unwrap();
    let answer = next(&mut socket);
    assert_eq!((answer.kind, answer.tag, answer.flags), (Kind::Refused, 5, 4));
    assert_eq!(answer.credits, 1);
    // The owner's link is not affected.
    client.run(500, mix(1, BLOCKS), |_| ());
    client.verify();
    assert_eq!(cluster.marked_stale(), 0);
    let links = nodes[0].links();
    assert_eq!(links.iter().map(|link| link.counts.sessions).sum::<u64>(), 1);
}

#[test]
fn a_connection_without_the_token_is_refused_before_it_reaches_a_reactor() {
    let cluster = Cluster::new(SIZE, &uuids(1));
    let node = Node::start(1, &cluster, 1);
    let refused = intruder(&node, "guess").map(drop);
    assert!(matches!(refused, Err(HandshakeError::WrongToken)), "{refused:?}");
    let mut socket = TcpStream::connect(node.address).unwrap();
    socket.write_all(&[7; 16]).unwrap();
    let mut told = [0; 16];
    socket.read_exact(&mut told).unwrap();
    assert_eq!(told[9], Refusal::Malformed as u8);
    drop(socket);
    wait_until("both are counted", || {
        let counts = node.handshakes.now();
        counts.wrong_token == 1 && counts.malformed == 1
    });
    assert_eq!(node.links(), []);
}

#[test]
fn idle_links_let_reactors_sleep() {
    let cluster = Cluster::new(SIZE, &uuids(2));
    let nodes = nodes(&cluster, 2, 1);
    wait_until("connected", || {
        nodes
            .iter()
            .all(|node| node.links().iter().all(|link| link.connected))
            && !nodes[1].links().is_empty()
    });
    let sleeps = || -> Vec<(u64, u64)> {
        let reactor = |node: &Node| node.plane.status()[0].reactor;
        nodes
            .iter()
            .map(|node| (reactor(node).turns, reactor(node).sleeps))
            .collect()
    };
    let before = sleeps();
    std::thread::sleep(Duration::from_millis(600));
    for (before, after) in before.iter().zip(sleeps()) {
        // A polling reactor makes a million turns in this time.
        assert!(after.1 > before.1);
        assert!(
            after.0 - before.0 < 50_000,
            "{} turns without work",
            after.0 - before.0
        );
    }
}

/// A disk of another node stops answering under load.
#[test]
fn a_remote_disk_that_does_not_answer_is_abandoned_and_used_again_later() {
    use unibody_dataplane::disk::faulty::{Fault, Kinds, Rule};
    let cluster = Cluster::new(SIZE, &uuids(2));
    let nodes: Vec<Node> = (1..=2).map(|id| Node::start(id, &cluster, 1)).collect();
    let (up, service) = memory_disk(1, 1, 7);
    nodes[0].plane.add_disk(up, service).unwrap();
    let (up, service, handle) = faulty_disk(2, 2);
    nodes[1].plane.add_disk(up, service).unwrap();
    nodes[0].plane.add_node(NodeId(2)).unwrap();
    let (_device, mut client) = serve(&nodes[0], &cluster, 2);
    client.run(300, mix(1, BLOCKS), |_| ());
    handle.add(Rule::always(Kinds::ALL, Fault::Stuck));
    client.run(500, mix(2, BLOCKS), |_| ());
    assert!(cluster.marked_stale() > 0);
    let asks = || nodes[0].links().into_iter().find(|link| link.asks).unwrap();
    assert!(asks().connected);
    assert!(asks().pending > 0, "the peer should still have the requests");
    // The disk answers again. Its old answers are too late, and its replica is resynced.
    handle.clear();
    nodes[0].wait_for_sync(2);
    assert!(asks().counts.late > 0, "{:?}", asks());
    assert_eq!(asks().counts.bad_frames, 0);
    client.run(300, mix(3, BLOCKS), |_| ());
    client.flush();
    lose_disk(&nodes[0]);
    client.verify();
}

/// Starts node 2 with empty disks 2 and 3. If it has several reactors, they are on different ones.
fn peer_with_two_disks(cluster: &std::sync::Arc<Cluster>, reactors: usize, boot: u128) -> Node {
    let node = Node::start(2, cluster, reactors);
    for disk in [2, 3] {
        let (up, service) = memory_disk(disk, u128::from(disk), boot);
        node.plane.add_disk(up, service).unwrap();
    }
    node
}

/// How many requests have passed a mailbox of the node.
fn mailed(node: &Node) -> u64 {
    node.plane.status().iter().map(|shard| shard.reactor.mailed).sum()
}

#[test]
fn lanes_pass_no_mailbox_and_follow_a_peer_through_its_restarts() {
    let cluster = Cluster::new(SIZE, &uuids(3));
    let owner = nodes(&cluster, 1, 1).remove(0);
    let mut peer = peer_with_two_disks(&cluster, 2, 7);
    owner.plane.add_node(peer.id).unwrap();
    let (_device, mut client) = serve(&owner, &cluster, 3);
    // More reactors, fewer, a release without lanes, and the upgrade from it.
    for (boot, reactors, lanes) in [(8, 3, 3), (9, 2, 2), (10, 2, 1), (11, 2, 2)] {
        peer.kill();
        cluster.has_no_lanes.store(lanes == 1, Ordering::SeqCst);
        peer = peer_with_two_disks(&cluster, reactors, boot);
        wait_until("the new disks are in sync", || {
            client.load(true, 1, 1);
            let config = cluster.config.lock().unwrap();
            config.chunks[0].iter().filter(|slot| slot.boot.0 == boot).count() == 2
        });
        owner.wait_for_sync(3);
        wait_until("the owner has the peer's lanes", || owner.links().len() == lanes);
        client.load(true, 100, 1);
        let used = peer.links().into_iter().filter(|link| link.counts.requests > 0);
        assert_eq!(used.count(), lanes.min(2));
        match lanes {
            1 => assert!(mailed(&peer) >= 100),
            _ => assert_eq!(mailed(&peer), 0),
        }
    }
    client.flush();
    lose_disk(&owner);
    client.verify();
    assert_eq!(mailed(&peer), 0);
}

#[test]
fn lanes_that_break_during_writes_lose_no_data() {
    let cluster = Cluster::new(SIZE, &uuids(3));
    let owner = nodes(&cluster, 1, 1).remove(0);
    let peer = peer_with_two_disks(&cluster, 2, 7);
    let relay = Relay::start(peer.address);
    cluster.addresses.lock().unwrap().insert(peer.id, relay.address);
    owner.plane.add_node(peer.id).unwrap();
    let (_device, mut client) = serve(&owner, &cluster, 3);
    for round in 0..10 {
        relay.cut_after(10_000 + round * 77_777);
        client.run(200, mix(round as usize, BLOCKS), |_| ());
    }
    relay.cut_after(-1);
    client.flush();
    assert_eq!(cluster.marked_stale(), 0);
    let links = owner.links();
    assert_eq!(
        links.iter().filter(|link| link.counts.resent > 0).count(),
        2,
        "{links:?}"
    );
    // Read only from the disk on lane 1.
    lose_disk(&owner);
    lose_disk(&peer);
    client.verify();
}

#[test]
fn lanes_share_disks_and_credits_but_an_older_dialer_gets_all() {
    use unibody_dataplane::wire::frame::{HEAD, Head, Kind, Sequence};
    let cluster = Cluster::new(SIZE, &uuids(3));
    cluster.is_plain.store(true, Ordering::SeqCst);
    let node = peer_with_two_disks(&cluster, 3, 7);
    // The disks, lanes and credits that the node announces.
    let greeting = |params: handshake::Params| {
        let mut socket = TcpStream::connect(node.address).unwrap();
        let shake = Handshake::dial(local(9, Incarnation(9), "secret"), Purpose::Data, params, None);
        let peer = crate::cluster::shake_hands(&mut socket, shake).unwrap();
        let (mut sequence, mut disks) = (Sequence::new(&peer.key, false), Vec::new());
        loop {
            let mut bytes = [0; HEAD];
            socket.read_exact(&mut bytes).ok()?;
            let head = Head::decode(&mut sequence, &bytes).unwrap();
            if head.kind == Kind::Welcome {
                return Some((disks, head.disk, head.credits));
            }
            socket.read_exact(&mut vec![0; head.body as usize]).unwrap();
            disks.push(head.disk);
        }
    };
    let lane = |number| greeting(Lane { reactor: 0, number }.params());
    for _ in 0..2 {
        assert_eq!(greeting([0; handshake::PARAMS]), Some((vec![2, 3], 0, 256)));
        assert_eq!(lane(0), Some((vec![3], 3, 170)));
    }
    assert_eq!(lane(1), Some((vec![], 3, 170)));
    assert_eq!(lane(2), Some((vec![2], 3, 170)));
    assert_eq!(lane(3), None);
    assert_eq!(node.links().len(), 3);
}
