//! Tests a volume that is mirrored over several data planes. The guest must read what it has written, even if connections,
//! processes and disks fail.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::plane::{DiskIndex, Lane};
use unibody_dataplane::wire::frame::{HEAD, Head, Kind, Sequence};
use unibody_dataplane::wire::handshake::{Incarnation, NodeId, SessionKey};
use unibody_dataplane::wire::record::{Cipher, HEADER, SEALED_MAX};

use crate::cluster::relay::{Relay, Tamper};
use crate::cluster::{Client, Cluster, Device, Node, faulty_disk, memory_disk, mix, wait_until};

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

/// A connection of node 9 that sends any bytes.
struct Intruder {
    socket: TcpStream,
    key: SessionKey,
    send: Cipher,
    receive: Cipher,
    theirs: Sequence,
    /// What was received and is not read yet.
    opened: Vec<u8>,
}

impl Intruder {
    fn connect(to: &Node, lane: Lane) -> Self {
        let mut socket = TcpStream::connect(to.address).unwrap();
        let peer = crate::cluster::shake_hands(&mut socket, 9, Incarnation(9), Some(lane.params())).unwrap();
        socket.set_read_timeout(Some(crate::cluster::TIMEOUT)).unwrap();
        Intruder {
            socket,
            key: peer.key,
            send: Cipher::new(&peer.secrets.send),
            receive: Cipher::new(&peer.secrets.receive),
            theirs: Sequence::new(&peer.key, false),
            opened: Vec::new(),
        }
    }

    fn send(&mut self, bytes: &[u8]) {
        let mut record = vec![0; SEALED_MAX];
        record[HEADER..][..bytes.len()].copy_from_slice(bytes);
        let end = self.send.seal(&mut record, bytes.len());
        self.socket.write_all(&record[..end]).unwrap();
    }

    fn read(&mut self, len: usize) -> Option<Vec<u8>> {
        while self.opened.len() < len {
            let mut record = vec![0; HEADER];
            self.socket.read_exact(&mut record).ok()?;
            record.resize(
                HEADER + usize::from(u16::from_be_bytes([record[3], record[4]])),
                0,
            );
            self.socket.read_exact(&mut record[HEADER..]).unwrap();
            let (content, _) = self.receive.open(&mut record).unwrap();
            self.opened.extend(&record[..content]);
        }
        Some(self.opened.drain(..len).collect())
    }

    /// The header of the next frame, or `None` at the end of the connection.
    fn next(&mut self) -> Option<Head> {
        let bytes = self.read(HEAD)?.try_into().unwrap();
        let head = Head::decode(&mut self.theirs, &bytes).unwrap();
        self.read(head.body as usize).map(|_| head)
    }
}

#[test]
fn an_invalid_message_ends_only_its_own_connection() {
    let cluster = Cluster::new(SIZE, &uuids(2));

    let nodes = nodes(&cluster, 2, 1);
    let (_device, mut client) = serve(&nodes[0], &cluster, 2);
    let frame = |peer: &Intruder, kind: Kind, change: &dyn Fn(&mut Head)| {
        let mut head = Head::new(kind);
        change(&mut head);
        let mut bytes = [0; HEAD];
        head.encode(&mut Sequence::new(&peer.key, true), &mut bytes);
        bytes.to_vec()
    };
    let ended = |what: &dyn Fn(&Intruder) -> Vec<u8>, half: bool| {
        let mut peer = Intruder::connect(&nodes[1], Lane::default());
        // Wait for the greeting first, because any earlier message is refused.
        peer.next().unwrap();
        peer.send(&what(&peer));
        let mut socket = peer.socket;
        if half {
            socket.shutdown(std::net::Shutdown::Write).unwrap();
        }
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
    let mut peer = Intruder::connect(&nodes[1], Lane::default());
    assert_eq!(peer.next().unwrap().kind, Kind::Disk);
    assert_eq!(peer.next().unwrap().kind, Kind::Welcome);
    peer.send(&frame(&peer, Kind::Flush, &|head| {
        (head.disk, head.tag) = (77, 5)
    }));
    let answer = peer.next().unwrap();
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
    // The peer returns with more reactors, and then with fewer. It has a lane for each.
    for (boot, lanes) in [(8, 3), (9, 2), (10, 1), (11, 2)] {
        peer.kill();
        peer = peer_with_two_disks(&cluster, lanes, boot);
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
        assert_eq!(mailed(&peer), 0);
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
fn lanes_share_disks_and_credits() {
    let cluster = Cluster::new(SIZE, &uuids(3));

    let node = peer_with_two_disks(&cluster, 3, 7);
    // The disks, lanes and credits that the node announces.
    let lane = |number| {
        let mut peer = Intruder::connect(&node, Lane { reactor: 0, number });
        let mut disks = Vec::new();
        loop {
            let head = peer.next()?;
            if head.kind == Kind::Welcome {
                return Some((disks, head.disk, head.credits));
            }
            disks.push(head.disk);
        }
    };
    assert_eq!(lane(0), Some((vec![3], 3, 170)));
    assert_eq!(lane(1), Some((vec![], 3, 170)));
    assert_eq!(lane(2), Some((vec![2], 3, 170)));
    assert_eq!(lane(3), None);
    assert_eq!(node.links().len(), 3);
}
