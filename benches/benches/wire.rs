//! Measures 4 KiB writes with one replica on the volume's own node and one on another node, over loopback. Compares them with
//! the minimum cost of the same work: a TCP round trip of as many bytes, and a write of the block to memory on both sides.
//!
//! A plain and an encrypted link and the minimum are measured in turn on
//! the same two cores, and the figures are medians of several runs. `benches/README.md` says what
//! they mean.

// The nodes and the client are those of the data plane's tests.
#[path = "../../dataplane/tests/cluster.rs"]
mod cluster;

use std::hint::black_box;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use cluster::{Client, Cluster, Node, memory_disk};
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::reactor::pin::pin_current;
use unibody_harness::figures::{range, ratio};

const SIZE: u64 = 64 << 20;
const BLOCK: usize = 4096;
/// Sizes of a write's message without its data, and of the answer, bytes.
const FRAME: usize = 64 + 12;
const ANSWER: usize = 64;

/// Repeats `transfer` until `len` bytes are through. It never sleeps, like a polling reactor. Returns false if the other end has
/// closed the connection.
fn spin(len: usize, mut transfer: impl FnMut(usize) -> std::io::Result<usize>) -> bool {
    let mut at = 0;
    while at < len {
        match transfer(at) {
            Ok(0) => return false,
            Ok(done) => at += done,
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::hint::spin_loop(),
            Err(_) => return false,
        }
    }
    true
}

fn receive(socket: &mut TcpStream, buffer: &mut [u8]) -> bool {
    spin(buffer.len(), |at| socket.read(&mut buffer[at..]))
}

fn send(socket: &mut TcpStream, bytes: &[u8]) -> bool {
    spin(bytes.len(), |at| socket.write(&bytes[at..]))
}

fn configure(socket: &TcpStream) {
    socket.set_nodelay(true).unwrap();
    socket.set_nonblocking(true).unwrap();
}

/// Microseconds for a round trip, with the block written to memory on both sides. At a depth above one, that many requests
/// are sent together, and so are their answers.
fn minimum_cost(depth: usize, count: usize) -> f64 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let far = std::thread::spawn(move || {
        pin_current(0).ok();
        let (mut socket, _) = listener.accept().unwrap();
        configure(&socket);
        let mut disk = vec![1u8; SIZE as usize];
        let mut buffer = vec![0; depth * (FRAME + BLOCK)];
        let answers = vec![7; depth * ANSWER];
        let mut at = 0;
        while receive(&mut socket, &mut buffer) {
            for frame in buffer.chunks(FRAME + BLOCK) {
                at = (at + 7919) % (disk.len() / BLOCK);
                disk[at * BLOCK..][..BLOCK].copy_from_slice(&frame[FRAME..]);
            }
            if !send(&mut socket, &answers) {
                break;
            }
        }
        black_box(disk);
    });
    let near = std::thread::spawn(move || {
        pin_current(1).ok();
        let mut socket = TcpStream::connect(address).unwrap();
        configure(&socket);
        let mut disk = vec![1u8; SIZE as usize];
        let frames = vec![5; depth * (FRAME + BLOCK)];
        let mut answers = vec![0; depth * ANSWER];
        let windows = count / depth;
        let begun = Instant::now();
        for window in 0..windows {
            assert!(send(&mut socket, &frames));
            for n in 0..depth {
                let at = (window * depth + n) * 7919 % (disk.len() / BLOCK);
                disk[at * BLOCK..][..BLOCK].copy_from_slice(&frames[..BLOCK]);
            }
            assert!(receive(&mut socket, &mut answers));
        }
        let each = begun.elapsed().as_secs_f64() * 1e6 / (windows * depth) as f64;
        black_box(disk);
        each
    });
    let each = near.join().unwrap();
    far.join().unwrap();
    each
}

/// Microseconds for a write to the volume, as a guest sees it.
fn volume_write(client: &mut Client, depth: usize, count: usize) -> f64 {
    let blocks = SIZE as usize / BLOCK;
    let begun = Instant::now();
    client.run_at(depth, count, |n| (true, n * 7919 % blocks, 1), |_| ());
    begun.elapsed().as_secs_f64() * 1e6 / count as f64
}

/// Starts a volume whose second replica is on another node if `remote`, and on the owner's node otherwise. Returns its client, and
/// what has to live as long.
fn volume(remote: bool, is_plain: bool) -> (Client, impl Sized) {
    let cluster = Cluster::new(SIZE, &[DiskUuid(1), DiskUuid(2)]);
    cluster
        .is_plain
        .store(is_plain, std::sync::atomic::Ordering::SeqCst);
    // The owner's reactor is on core 1, the other node's on core 0.
    let nodes = [Node::start(1, &cluster, 1), Node::start(2, &cluster, 1)];
    for uuid in 1..=2 {
        let (up, service) = memory_disk(uuid, u128::from(uuid), 7);
        let node = if remote { usize::from(uuid) - 1 } else { 0 };
        nodes[node].plane.add_disk(up, service).unwrap();
    }
    nodes[0].plane.add_node(nodes[1].id).unwrap();
    let device = nodes[0].serve(&cluster, Vec::new());
    let mut client = Client::connect(&device, false);
    nodes[0].wait_for_sync(2);
    volume_write(&mut client, 32, SIZE as usize / BLOCK);
    (client, (device, nodes))
}

fn main() {
    let quick = std::env::args().any(|arg| arg == "--quick");
    let (runs, count) = (if quick { 3 } else { 41 }, 4_000);

    println!(
        "| depth | both replicas on one node, us | one on another node, plain | encrypted | minimum: round trip + memory | rate, encrypted to plain |"
    );
    println!("| --- | --- | --- | --- | --- | --- |");
    let mut volumes = [volume(false, true), volume(true, true), volume(true, false)];
    for depth in [1, 32] {
        let mut times: [Vec<f64>; 4] = Default::default();
        for _ in 0..runs {
            for ((client, _), times) in volumes.iter_mut().zip(&mut times) {
                times.push(volume_write(client, depth, count));
            }
            times[3].push(minimum_cost(depth, count));
        }
        let rate = ratio(&times[1], &times[2]);
        println!(
            "| {depth} | {} | {rate} |",
            times.map(|mut times| range(&mut times, 1)).join(" | ")
        );
    }
}
