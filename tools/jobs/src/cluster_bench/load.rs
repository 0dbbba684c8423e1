//! The loads of the benchmark. They check no data, so that they take little of the CPU time that the nodes need.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Result, ensure};

use crate::load::work::Random;
use crate::volume_io::Client;

const SMALL: usize = 4 << 10;
const LARGE: usize = 1 << 20;
/// The most requests in flight, and their memory.
const DEPTH_MAX: usize = 64;
const MEMORY: usize = 8 * LARGE;

/// Small requests go to random places, and large ones follow each other.
pub(super) struct Load {
    pub(super) name: &'static str,
    writes: bool,
    /// A flush follows each write.
    flushes: bool,
    len: usize,
    depth: usize,
}

const fn load(name: &'static str, writes: bool, len: usize, depth: usize) -> Load {
    Load {
        name,
        writes,
        flushes: depth == 1,
        len,
        depth,
    }
}

const FILL: Load = load("sequential write of 1 MiB, depth 8", true, LARGE, 8);
pub(super) const LOADS: [Load; 5] = [
    load("random read of 4 KiB, depth 64", false, SMALL, DEPTH_MAX),
    load("sequential read of 1 MiB, depth 8", false, LARGE, 8),
    load("random write of 4 KiB, depth 64", true, SMALL, DEPTH_MAX),
    FILL,
    load("random write of 4 KiB and flush, depth 1", true, SMALL, 1),
];

/// A connection to a scratch volume.
pub(super) struct Scratch {
    client: Client,
    random: Random,
}

impl Scratch {
    pub(super) fn connect(socket: &Path, seed: u64) -> Result<Self> {
        let (mut client, mut random) = (Client::connect(socket, DEPTH_MAX, MEMORY)?, Random::new(seed));
        // Some disks compress.
        client.memory(0, MEMORY).fill_with(|| random.below(256) as u8);
        Ok(Scratch { client, random })
    }

    /// Makes requests while `goes_on`, which gets the number of those so far.
    fn run(&mut self, load: &Load, goes_on: impl Fn(u64) -> bool) -> Result<()> {
        let (places, mut sent) = (self.client.capacity() / load.len as u64, 0);
        let (mut idle, mut done) = (Vec::from_iter(0..load.depth), Vec::new());
        loop {
            while goes_on(sent)
                && let Some(tag) = idle.pop()
            {
                let place = if load.len == SMALL {
                    self.random.below(places)
                } else {
                    sent % places
                };
                let request = if load.writes { Client::write } else { Client::read };
                request(
                    &mut self.client,
                    place * load.len as u64,
                    tag * load.len,
                    load.len,
                    tag,
                );
                sent += 1;
            }
            if idle.len() == load.depth {
                return Ok(());
            }
            self.client.wait(|tag, result| done.push((tag, result)))?;
            for (tag, result) in done.drain(..) {
                ensure!(result >= 0, "a request has failed: see `unibody status`");
                match load.flushes && tag < DEPTH_MAX {
                    true => self.client.flush(tag + DEPTH_MAX),
                    false => idle.push(tag % DEPTH_MAX),
                }
            }
        }
    }

    /// Writes the whole volume, unless `stage` changes.
    pub(super) fn fill(&mut self, stage: &AtomicUsize) -> Result<()> {
        let (all, first) = (
            self.client.capacity() / LARGE as u64,
            stage.load(Ordering::Relaxed),
        );
        self.run(&FILL, |sent| sent < all && stage.load(Ordering::Relaxed) == first)
    }

    /// Runs the load whose index is in `stage`, until that is the index of none.
    pub(super) fn follow(&mut self, stage: &AtomicUsize) -> Result<()> {
        loop {
            let index = stage.load(Ordering::Relaxed);
            let Some(load) = LOADS.get(index) else {
                return Ok(());
            };
            self.run(load, |_| stage.load(Ordering::Relaxed) == index)?;
        }
    }
}
