//! Attaches the largest volume. Measures the CPU time of its owner from the beginning until the first write is answered, and the
//! memory for a chunk without I/O. The simulated disks answer at once, and their work is not counted.
//!
//! `--quick` uses only 1,000 chunks, to show that the benchmark works. `benches/README.md` says what the figures mean.

use std::collections::VecDeque;
use std::fs;

use unibody_dataplane::config::{Change, Outcome, Replica, ReplicaState, VolumeConfig};
use unibody_dataplane::geometry::Geometry;
use unibody_dataplane::ids::{
    BLOCK, BootId, CHUNK, ChunkKey, DiskUuid, Generation, LayerId, PowerId, VolumeId,
};
use unibody_dataplane::memory::Arena;
use unibody_dataplane::mirror::{Effect, Limits, Mirror, OpId, OpKind};
use unibody_dataplane::replica::{ChunkRef, Held, Reply, Request, Sealed};
use unibody_harness::figures::resident;

const COMPARE_MS: u64 = 6 * 3_600_000;

/// CPU time of this thread so far, nanoseconds.
fn cpu_time() -> u64 {
    let stat = fs::read_to_string("/proc/thread-self/schedstat").expect("Linux should have this file");
    let first = stat
        .split(' ')
        .next()
        .expect("the file should have a first number");
    first.parse().expect("the value should be a number")
}

/// The owner of the volume: the mirror, and the configuration that the control plane would keep.
struct Owner {
    mirror: Mirror,
    config: VolumeConfig,
    out: Vec<Effect>,
    /// CPU time spent in the mirror, nanoseconds.
    spent: u64,
    done: u32,
    commits: u32,
}

impl Owner {
    /// Calls the mirror and counts the CPU time.
    fn call(&mut self, call: impl FnOnce(&mut Mirror, &mut Vec<Effect>)) {
        let begun = cpu_time();
        call(&mut self.mirror, &mut self.out);
        self.spent += cpu_time() - begun;
    }

    /// A disk's reply when its replicas are sealed.
    fn sealed(&self, disk: DiskUuid, boot: u128) -> Reply {
        let mut chunks = Vec::new();
        for (chunk, list) in (0..).zip(&self.config.chunks) {
            let slots = list.iter().filter(|slot| slot.disk == disk);
            chunks.extend(
                slots
                    .filter(|slot| slot.boot != BootId::default())
                    .map(|slot| Held {
                        chunk: ChunkRef {
                            key: ChunkKey {
                                volume: VolumeId(1),
                                layer: LayerId(1),
                                chunk,
                            },
                            incarnation: slot.incarnation,
                        },
                        doubtful: 0,
                        suspect: false,
                    }),
            );
        }
        Reply::Sealed(Box::new(Sealed {
            disk,
            boot: BootId(boot),
            power: PowerId(1),
            stable: Default::default(),
            ages: Vec::new(),
            chunks,
        }))
    }

    fn commit(&mut self, change: Change) {
        let Change::MarkInSync {
            disk,
            chunks,
            boot,
            power,
        } = change
        else {
            unreachable!("only a lost disk causes other changes, and none is lost here")
        };
        self.commits += 1;
        self.config.config += 1;
        self.config.chunks.change(chunks, |_, list| {
            let slots = list.iter_mut().filter(|slot| slot.disk == disk);
            slots.for_each(|slot| (slot.boot, slot.power) = (boot, power));
        });
    }

    /// Carries out the mirror's effects, until there are no more. `boot` is the boot of all disks.
    fn carry_out(&mut self, boot: u128) {
        let mut effects = VecDeque::from(std::mem::take(&mut self.out));
        while let Some(effect) = effects.pop_front() {
            match effect {
                Effect::Send {
                    disk, id, request, ..
                } => {
                    let reply = match request {
                        Request::Seal => self.sealed(self.mirror.disk(disk), boot),
                        Request::Digest { .. } => Reply::Digest {
                            in_doubt: false,
                            given_up: false,
                            suspect: false,
                            extents: Box::default(),
                            others: Default::default(),
                        },
                        _ => Reply::Done,
                    };
                    self.call(|mirror, out| mirror.replied(id, reply, out));
                }
                Effect::Propose(proposal) => {
                    self.commit(proposal.change);
                    let outcome = Outcome::Committed(self.config.clone());
                    self.call(|mirror, out| mirror.decided(outcome, out));
                }
                Effect::Done { result, .. } => {
                    result.expect("every operation should succeed");
                    self.done += 1;
                }
                _ => {}
            }
            effects.extend(self.out.drain(..));
        }
    }

    /// Runs a new mirror until the first write is answered, and then until all chunks are ready. Prints the figures as the row
    /// `name`.
    fn run(config: VolumeConfig, disks: u128, boot: u128, name: &str) -> VolumeConfig {
        let chunks = config.chunks.len() as u64;
        let arena = Arena::new(1).expect("one page should be allocated");
        let before = resident(std::process::id());
        let begun = cpu_time();
        let limits = Limits {
            compare_ms: COMPARE_MS,
            ..Limits::default()
        };
        let mut owner = Owner {
            mirror: Mirror::new(config.clone(), limits),
            config,
            out: Vec::new(),
            spent: 0,
            done: 0,
            commits: 0,
        };
        owner.spent = cpu_time() - begun;
        for disk in 1..=disks {
            owner.call(|mirror, out| mirror.disk_up(DiskUuid(disk), true, out));
        }
        owner.call(|mirror, out| mirror.attach(out));
        let at = (chunks - 1) * CHUNK;
        owner.call(|mirror, out| {
            let data = arena.payload(0);
            mirror.submit(OpId(0), OpKind::Write, at, BLOCK as u64, data, &[0], out);
        });
        while owner.done == 0 {
            owner.carry_out(boot);
        }
        let first_write = owner.spent;
        let mut now = 0;
        while owner.mirror.status().unready > 0
            || !owner
                .config
                .chunks
                .iter()
                .flatten()
                .all(|slot| slot.boot.0 == boot)
        {
            now += 100;
            owner.call(|mirror, out| mirror.tick(now, out));
            owner.carry_out(boot);
        }
        let memory = resident(std::process::id()).saturating_sub(before) / chunks;
        println!(
            "| {name}, {disks} disks | {:.3} | {:.1} | {now} | {} | {memory} |",
            first_write as f64 / 1e9,
            owner.spent as f64 / 1e9,
            owner.commits
        );
        owner.config
    }
}

fn main() {
    let quick = std::env::args().any(|arg| arg == "--quick");
    let chunks: u128 = if quick { 1_000 } else { 1_000_000 };
    println!("{chunks} chunks, two copies\n");
    println!(
        "| | s to the first write | s in all until every chunk is ready | ms of ticks | commits | bytes a chunk |"
    );
    println!("| --- | --- | --- | --- | --- | --- |");
    for disks in [3, 100] {
        let slot = |n: u128| Replica {
            disk: DiskUuid(n % disks + 1),
            state: ReplicaState::InSync,
            incarnation: 1,
            boot: BootId::default(),
            power: PowerId::default(),
            lost: false,
            past: Default::default(),
        };
        let lists = (0..chunks).map(|c| vec![slot(c), slot(c + 1 + c / disks % (disks - 1))]);
        let config = VolumeConfig {
            id: VolumeId(1),
            head: LayerId(1),
            size: CHUNK * chunks as u64,
            geometry: Geometry::new(256 << 10, 1).expect("the stripe unit should be valid"),
            generation: Generation(1),
            config: 1,
            chunks: lists.collect(),
            history: Default::default(),
            code: Default::default(),
            stamp: Default::default(),
            salvage: None,
        };
        let mut config = Owner::run(config, disks, 1, "new");
        config.generation = Generation(2);
        Owner::run(config, disks, 2, "after a restart");
    }
}
