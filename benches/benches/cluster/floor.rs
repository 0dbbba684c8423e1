//! The least that a replicated write can take: a round trip, and a write to the device.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::Instant;

use unibody_dataplane::reactor::pin::spawn_pinned;
use unibody_harness::LoopDevice;

const BLOCK: usize = 4096;
/// Sizes of a write's message without its data, and of the answer, bytes.
const FRAME: usize = 64 + 12;
const ANSWER: usize = 64;

/// Microseconds of a round trip over TCP: a request with a block, and its answer. The client is a thread on core 0, the
/// server one on `far_core`. Both sleep while they wait.
pub(crate) fn round_trip(count: u32, far_core: usize) -> f64 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port should be free");
    let address = listener
        .local_addr()
        .expect("a bound socket should have an address");
    let far = spawn_pinned("far", far_core, move || {
        let (mut socket, _) = listener.accept().expect("the client should connect");
        socket.set_nodelay(true).expect("the socket option should be set");
        let mut buffer = [0; FRAME + BLOCK];
        while socket.read_exact(&mut buffer).is_ok() {
            socket
                .write_all(&[7; ANSWER])
                .expect("the client should accept the answer");
        }
    });
    let near = spawn_pinned("near", 0, move || {
        let mut socket = TcpStream::connect(address).expect("the server should accept connections");
        socket.set_nodelay(true).expect("the socket option should be set");
        let mut answer = [0; ANSWER];
        let begun = Instant::now();
        for _ in 0..count {
            socket
                .write_all(&[5; FRAME + BLOCK])
                .expect("the server should accept the request");
            socket.read_exact(&mut answer).expect("the server should answer");
        }
        begun.elapsed().as_secs_f64() * 1e6 / f64::from(count)
    });
    let microseconds = near.expect("core 0 should be usable").join();
    far.expect("the core should be usable")
        .join()
        .expect("the server thread should end without a panic");
    microseconds.expect("every request should be answered")
}

/// Microseconds to write one block to a device like those of the nodes.
pub(crate) fn device_write(dir: &Path, count: u32) -> f64 {
    let (block, blocks) = (BLOCK as u64, u64::from(count));
    let device = LoopDevice::new(dir, block * blocks, false);
    // The nodes' disks were filled before the measurement, too.
    device.write_zeros(block * blocks, 1);
    let begun = Instant::now();
    device.write_zeros(block, blocks);
    begun.elapsed().as_secs_f64() * 1e6 / f64::from(count)
}
