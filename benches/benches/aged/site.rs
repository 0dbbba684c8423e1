//! A cluster with an image, the VMs `vm1`, `vm2` and so on that are made from it, and two neighbours on the first node.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use unibody_harness::{Job, Metered};
use unibody_jobs::volume_io::Client;
use unibody_tests::sim::common::random::Random;

use crate::ext4::BLOCK;

const NEIGHBOUR_BYTES: u64 = 16 << 20;
const DEPTH: usize = 16;
/// The volumes that are measured: that of the first VM; its content as the disk of a new VM; and the same in a plain volume.
pub(crate) const AGED: &str = "vm1";
pub(crate) const FRESH: &str = "fresh";
pub(crate) const SPREAD: &str = "spread";

pub(crate) struct Site {
    pub(crate) nodes: Metered,
    /// By volume.
    sockets: BTreeMap<String, String>,
    quiet: String,
    busy: String,
}

fn connect(socket: &str) -> Client {
    Client::connect(Path::new(socket), DEPTH, DEPTH * BLOCK).unwrap()
}

/// Waits for requests without keeping a core busy.
fn finish(client: &mut Client, mut count: usize) {
    while count > 0 {
        let done = |_, result| {
            assert_eq!(result, 0, "a request has failed");
            count -= 1;
        };
        client.wait(done).unwrap();
    }
}

/// Repeats `step` in another thread during `work`.
fn beside<T>(pause: Duration, mut step: impl FnMut() + Send, work: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        let (_working, ended) = mpsc::channel::<()>();
        step();
        scope.spawn(move || {
            while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                step();
            }
        });
        work()
    })
}

impl Site {
    pub(crate) fn new(nodes: Metered, image: &str, bytes: u64, clones: usize) -> Self {
        let [quiet, busy] = ["quiet", "busy"].map(|name| {
            let socket = nodes.create(name, NEIGHBOUR_BYTES);
            Job::fill(NEIGHBOUR_BYTES).prepare_volume(&socket);
            socket
        });
        nodes.run(1, &format!("image create base --from {image}"));
        let clone = |n| {
            nodes.run(n, &format!("backup connect --repository ./vm{n}"));
            (
                format!("vm{n}"),
                nodes.create_vm(n, &format!("vm{n}"), "base", bytes),
            )
        };
        let sockets = (1..=clones).map(clone).collect();
        Site {
            nodes,
            sockets,
            quiet,
            busy,
        }
    }

    /// Imports a raw file as the volumes [`FRESH`] and [`SPREAD`].
    pub(crate) fn add_fresh(&mut self, file: &str, bytes: u64) {
        self.sockets
            .insert(FRESH.into(), self.nodes.create_vm(1, FRESH, file, bytes));
        self.nodes
            .run(1, &format!("volume create {SPREAD} --from {file}"));
        self.sockets.insert(SPREAD.into(), self.nodes.attach(1, SPREAD));
    }

    pub(crate) fn socket(&self, volume: &str) -> &str {
        &self.sockets[volume]
    }

    /// Takes or deletes a snapshot of a clone.
    pub(crate) fn snapshot(&self, verb: &str, clone: usize, name: &str) {
        self.nodes
            .run(clone, &format!("snapshot {verb} vm{clone} {name} --is-volume"));
    }

    /// Writes and discards blocks of a clone, and flushes.
    pub(crate) fn apply(&self, clone: usize, writes: &[(usize, Vec<u8>)], discards: &[Range<usize>]) {
        let mut client = connect(self.socket(&format!("vm{clone}")));
        for batch in writes.chunks(DEPTH) {
            for (slot, (at, block)) in batch.iter().enumerate() {
                client.memory(slot * BLOCK, BLOCK).copy_from_slice(block);
                client.write((at * BLOCK) as u64, slot * BLOCK, BLOCK, 0);
            }
            finish(&mut client, batch.len());
        }
        for range in discards {
            client.discard((range.start * BLOCK) as u64, (range.len() * BLOCK) as u64, 0);
            finish(&mut client, 1);
        }
        client.flush(0);
        finish(&mut client, 1);
    }

    /// A neighbour reads once a second during `work`.
    pub(crate) fn beside_quiet<T>(&self, work: impl FnOnce() -> T) -> T {
        let mut client = connect(&self.quiet);
        let read = || {
            client.read(0, 0, BLOCK, 0);
            finish(&mut client, 1);
        };
        beside(Duration::from_secs(1), read, work)
    }

    /// The same, and another one writes random blocks without a pause.
    pub(crate) fn beside_both(&self, work: impl FnOnce()) {
        let (mut client, mut random) = (connect(&self.busy), Random::new(0));
        client.memory(0, BLOCK).fill(1);
        let write = || {
            for _ in 0..DEPTH {
                client.write(
                    random.below(NEIGHBOUR_BYTES / BLOCK as u64) * BLOCK as u64,
                    0,
                    BLOCK,
                    0,
                );
            }
            finish(&mut client, DEPTH);
        };
        beside(Duration::ZERO, write, || self.beside_quiet(work));
    }

    /// The bytes that one copy of the image and the clones takes, once nothing more is freed.
    pub(crate) fn space(&self) -> u64 {
        self.nodes.shrink_to(0) / 2 - 2 * NEIGHBOUR_BYTES
    }
}
