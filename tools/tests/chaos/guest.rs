//! A guest: it sends requests to a volume's socket, and keeps the model.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::thread::sleep;
use std::time::{Duration, Instant};

use unibody_tests::sim::common::random::Random;

use super::model::{Model, ZEROS, fill, next_tag};
use crate::client::Client;

/// Also the size of the largest read or write.
pub(super) const MIB: u64 = 1 << 20;
const DEPTH: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Op {
    Read,
    Write,
    Zero,
    Discard,
    Flush,
}

pub(super) type Request = (Op, Range<u64>);

/// Where a volume is served. A guest connects again when this changes.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Export {
    pub(super) socket: PathBuf,
    pub(super) pid: u32,
    pub(super) generation: Option<u64>,
}

impl Export {
    pub(super) fn connect(&self) -> Option<Client> {
        // libblkio can panic if the node dies meanwhile.
        std::panic::catch_unwind(|| Client::connect(&self.socket, DEPTH, DEPTH * MIB as usize).ok()).ok()?
    }
}

pub(super) struct Guest {
    pub(super) name: String,
    model: Mutex<Model>,
    pub(super) export: Mutex<Option<Export>>,
    pub(super) is_running: AtomicBool,
}

impl Guest {
    pub(super) fn new(name: &str, model: Model) -> Self {
        Guest {
            name: name.into(),
            model: model.into(),
            export: None.into(),
            is_running: false.into(),
        }
    }

    pub(super) fn model(&self) -> MutexGuard<'_, Model> {
        self.model.lock().unwrap()
    }

    pub(super) fn export(&self) -> Option<Export> {
        self.export.lock().unwrap().clone()
    }

    /// Sends requests that do not overlap. Returns those that have failed, or `None` if it has stopped waiting. `waits` is
    /// asked twice a second, with the time so far.
    pub(super) fn send(
        &self,
        client: &mut Client,
        requests: &[Request],
        mut waits: impl FnMut(Duration) -> bool,
    ) -> Option<Vec<Request>> {
        let mut tags = [ZEROS; DEPTH];
        for (slot, (op, range)) in requests.iter().enumerate() {
            let (at, len, memory) = (range.start, range.end - range.start, slot * MIB as usize);
            if *op == Op::Write {
                tags[slot] = next_tag();
            }
            if !matches!(op, Op::Read | Op::Flush) {
                self.model().begin(range.clone(), tags[slot]);
            }
            match op {
                Op::Read => {
                    // A read that leaves its buffer untouched must not pass for zeros.
                    static JUNK: [u8; MIB as usize] = [0xee; MIB as usize];
                    client
                        .memory(memory, len as usize)
                        .copy_from_slice(&JUNK[..len as usize]);
                    client.read(at, memory, len as usize, slot);
                }
                Op::Write => {
                    fill(client.memory(memory, len as usize), at, tags[slot]);
                    client.write(at, memory, len as usize, slot);
                }
                Op::Zero => client.zero(at, len, slot),
                Op::Discard => client.discard(at, len, slot),
                Op::Flush => client.flush(slot),
            }
        }
        let (mut done, mut failed) = (Vec::new(), Vec::new());
        let (begun, mut asked) = (Instant::now(), Instant::now());
        loop {
            client.poll(|slot, result| done.push((slot, result))).ok()?;
            if done.len() == requests.len() {
                break;
            }
            sleep((begun.elapsed() / 4).clamp(Duration::from_millis(1), Duration::from_millis(50)));
            if asked.elapsed() > Duration::from_millis(500) {
                asked = waits(begun.elapsed()).then(Instant::now)?;
            }
        }
        for (slot, result) in done {
            let (op, range) = requests[slot].clone();
            match op {
                _ if result < 0 => failed.push((op, range)),
                Op::Read => {
                    let bytes = client.memory(slot * MIB as usize, (range.end - range.start) as usize);
                    let verdict = self.model().read(range.start, bytes);
                    verdict.unwrap_or_else(|why| panic!("wrong bytes in {}: {why}", self.name));
                }
                Op::Write | Op::Zero => self.model().written(range, tags[slot]),
                Op::Discard => self.model().discarded(range),
                Op::Flush => {}
            }
        }
        Some(failed)
    }

    /// Works until it is stopped. It changes only 2 MiB, so that the rest can go cold. Returns the requests that have failed.
    pub(super) fn run(&self, size: u64, mut random: Random) -> Vec<(Export, Request)> {
        let is_running = || self.is_running.load(Ordering::Relaxed);
        let hot = random.below(size / MIB - 1) * MIB;
        let (mut connection, mut errors) = (None::<(Client, Export)>, Vec::new());
        while is_running() {
            connection.take_if(|(_, export)| self.export().as_ref() != Some(export));
            connection =
                connection.or_else(|| self.export().and_then(|export| Some((export.connect()?, export))));
            if let Some((client, export)) = &mut connection {
                let requests = draw(&mut random, hot..hot + 2 * MIB, size);
                match self.send(client, &requests, |_| {
                    is_running() && self.export().as_ref() == Some(export)
                }) {
                    Some(failed) => {
                        errors.extend(failed.into_iter().map(|request| (export.clone(), request)))
                    }
                    None => connection = None,
                }
            }
            std::thread::park_timeout(Duration::from_millis(random.below(200)));
        }
        errors
    }
}

fn draw(random: &mut Random, hot: Range<u64>, size: u64) -> Vec<Request> {
    use Op::{Discard, Flush, Read, Write, Zero};
    let mut requests: Vec<Request> = Vec::new();
    for _ in 0..DEPTH {
        let op = random.pick(&[Read, Read, Read, Write, Write, Write, Write, Zero, Discard, Flush]);
        let within = if op == Read && random.one_in(2) {
            0..size
        } else {
            hot.clone()
        };
        let unit = random.pick(&[512, 4096, 4096, 65_536]);
        let start = random.range(within.start, within.end - 1) / unit * unit;
        let end = within.end.min(start + unit * random.range(1, 5));
        if requests
            .iter()
            .all(|(_, other)| other.end <= start || end <= other.start)
        {
            requests.push((op, start..end));
        }
    }
    requests
}
