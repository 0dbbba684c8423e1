//! Counts what requests cost on a full disk: the real mirror and store on devices without faults, in virtual time.
//!
//! The volume has one block in each of evenly spaced extents, so that it fills the records of its disk. With one extent for
//! each region, a small disk meets clean regions as often as one that is 16 times as large.

pub mod cluster;
mod coding;
mod device;
mod upkeep;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use device::{Device, Kind};
use unibody_dataplane::checksum::Crc;
use unibody_dataplane::config::{Base, Change, Outcome, Replica, ReplicaState, VolumeConfig};
use unibody_dataplane::disk::Completion;
use unibody_dataplane::geometry::Geometry;
use unibody_dataplane::history::{Epochs, History};
use unibody_dataplane::ids::{
    BLOCK, BootId, CHUNK, DiskUuid, EXTENT, Generation, LayerId, PowerId, VolumeId,
};
use unibody_dataplane::memory::Arena;
use unibody_dataplane::mirror::{self, Allowance, Limits, Mirror, OpId, OpKind, RequestId};
use unibody_dataplane::placement::Placement;
use unibody_dataplane::stamp::Stamp;
use unibody_dataplane::store::{self, FormatOptions, OpenOptions, Store, Tag};

use crate::sim::common::pace::Pace;
use crate::sim::common::random::Random;

const DISK: DiskUuid = DiskUuid(1);
/// The pages of the largest request.
const PAGES: usize = 256;
const TICK_US: u64 = 100_000;

/// What a guest does with each block that it picks.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Its requests, one after the other. They count as one.
    pub steps: &'static [OpKind],
    /// How many blocks it works on at once.
    pub depth: u32,
    /// The pause after each block, in microseconds.
    pub pause: u64,
    /// The length of each request.
    pub bytes: u64,
}

impl Load {
    /// Reads at depth 1.
    pub const READ: Load = Load {
        steps: &[OpKind::Read],
        depth: 1,
        pause: 0,
        bytes: BLOCK as u64,
    };
    /// Writes at depth 1.
    pub const WRITE: Load = Load {
        steps: &[OpKind::Write],
        ..Load::READ
    };
    /// Writes at depth 32.
    pub const DEEP: Load = Load {
        depth: 32,
        ..Load::WRITE
    };
    /// A hundred writes a second.
    pub const SLOW: Load = Load {
        pause: 10_000,
        ..Load::WRITE
    };
    /// A write and a flush.
    pub const COMMIT: Load = Load {
        steps: &[OpKind::Write, OpKind::Flush],
        ..Load::READ
    };
    /// Two writes of one block.
    pub const TWICE: Load = Load {
        steps: &[OpKind::Write, OpKind::Write],
        ..Load::READ
    };
}

/// The cost of one request, on average.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// Messages from the owner to the replica.
    pub messages: f64,
    /// Device reads.
    pub reads: f64,
    /// Device writes.
    pub writes: f64,
    /// Blocks written.
    pub blocks: f64,
    /// Blocks zeroed.
    pub zeroed: f64,
    /// Device flushes.
    pub flushes: f64,
    /// All device operations, with adjacent extents joined.
    pub operations: f64,
    /// The latency in microseconds.
    pub mean: f64,
    /// The longest latency.
    pub longest: u64,
}

enum Event {
    Tick,
    Completed(usize, Completion),
    Begin(u32),
}

/// The chunks of a new volume.
fn new_chunks(bytes: u64) -> Placement<Replica> {
    let slot = Replica {
        disk: DISK,
        state: ReplicaState::InSync,
        incarnation: 1,
        boot: BootId::default(),
        power: PowerId::default(),
        lost: false,
        past: Default::default(),
    };
    (0..bytes.div_ceil(CHUNK)).map(|_| vec![slot]).collect()
}

/// Formats and opens a disk.
fn new_disk(uuid: DiskUuid, bytes: u64, cache_bytes: usize) -> (Device, Store) {
    let mut device = Device::new(bytes);
    let format = FormatOptions {
        uuid,
        journal_bytes: None,
        force: false,
        already_zero: true,
    };
    Store::format(&mut device, &format).expect("a blank disk should be formatted");
    let options = OpenOptions {
        boot: BootId(1),
        power: PowerId(1),
        cache_bytes,
        upgrade: true,
        ..OpenOptions::default()
    };
    let (store, _) = Store::open(&mut device, &options).expect("a new disk should open");
    (device, store)
}

/// A volume and its disks.
pub struct Meter {
    /// The device of the first disk.
    pub device: Device,
    store: Store,
    others: Vec<(Device, Store)>,
    /// What background work gets at each tick, if it is paced.
    allowance: Option<Allowance>,
    mirror: Mirror,
    config: VolumeConfig,
    /// The number of blocks in use, and the bytes from one to the next.
    places: u64,
    spacing: u64,
    memory: Arena,
    random: Random,
    now: u64,
    /// By time and order of arrival.
    events: BTreeMap<(u64, u64), Event>,
    arrivals: u64,
    messages: u64,
    of_mirror: Vec<mirror::Effect>,
    of_store: Vec<(usize, store::Effect)>,
    answered: Vec<u32>,
}

impl Meter {
    /// Fills `places` extents that lie `spacing` bytes apart, on a disk with room for `spare` more.
    pub fn new(places: u64, spacing: u64, spare: u64, cache_bytes: usize) -> Self {
        let bytes = (places + places / 128 + spare) * EXTENT as u64 + (128 << 20);
        let mut meter = Meter::empty(places, spacing, new_disk(DISK, bytes, cache_bytes));
        meter.attach();
        let mut all = 0..places;
        meter.drive(
            Load {
                depth: 256,
                ..Load::WRITE
            },
            |_| all.next(),
        );
        meter
    }

    /// A volume of one copy that is not attached.
    fn empty(places: u64, spacing: u64, (device, store): (Device, Store)) -> Self {
        let config = VolumeConfig {
            id: VolumeId(1),
            head: LayerId(1),
            size: places * spacing,
            geometry: Geometry::new(1 << 20, 1).expect("the stripe unit should be valid"),
            generation: Generation(1),
            config: 1,
            chunks: new_chunks(places * spacing),
            history: Arc::default(),
            code: Default::default(),
            stamp: Stamp { config: 1, digest: 3 },
            salvage: None,
        };
        let mut meter = Meter {
            device,
            store,
            others: Vec::new(),
            allowance: None,
            mirror: Mirror::new(config.clone(), Limits::default()),
            config,
            places,
            spacing,
            memory: Arena::new(2 * PAGES).expect("the pages should be allocated"),
            random: Random::new(1),
            now: 0,
            events: BTreeMap::new(),
            arrivals: 0,
            messages: 0,
            of_mirror: Vec::new(),
            of_store: Vec::new(),
            answered: Vec::new(),
        };
        meter.at(0, Event::Tick);
        meter
    }

    fn disk(&mut self, n: usize) -> (&mut Device, &mut Store) {
        match n.checked_sub(1).map(|n| &mut self.others[n]) {
            None => (&mut self.device, &mut self.store),
            Some((device, store)) => (device, store),
        }
    }

    fn disks(&self) -> impl Iterator<Item = (&Device, &Store)> {
        let others = self.others.iter().map(|(device, store)| (device, store));
        others.chain([(&self.device, &self.store)])
    }

    fn on_store(&mut self, n: usize, call: impl FnOnce(&mut Store, &mut Vec<store::Effect>)) {
        let mut out = Vec::new();
        call(self.disk(n).1, &mut out);
        self.of_store.extend(out.into_iter().map(|effect| (n, effect)));
    }

    fn reset_counts(&mut self) {
        self.messages = 0;
        (0..=self.others.len()).for_each(|n| self.disk(n).0.counts = Default::default());
    }

    /// Measures `count` requests at random places, after a rest in which all chunks become clean.
    pub fn measure(&mut self, kind: Kind, load: Load, count: u64) -> Cost {
        self.rest();
        self.device.set_kind(kind);
        self.store.set_write_through(!kind.has_cache());
        self.reset_counts();
        let (places, mut left) = (self.places, 0..count);
        let latencies = self.drive(load, |random| left.next().map(|_| random.below(places)));
        self.cost(count, latencies)
    }

    fn cost(&self, count: u64, (total, longest): (u64, u64)) -> Cost {
        let each = |total: u64| total as f64 / count as f64;
        let sum =
            |of: fn(device::Counts) -> u64| each(self.disks().map(|(device, _)| of(device.counts)).sum());
        Cost {
            messages: each(self.messages),
            reads: sum(|counts| counts.reads),
            writes: sum(|counts| counts.writes),
            blocks: sum(|counts| counts.blocks),
            zeroed: sum(|counts| counts.zeroed),
            flushes: sum(|counts| counts.flushes),
            operations: sum(device::Counts::operations),
            mean: each(total),
            longest,
        }
    }

    /// Takes a snapshot.
    pub fn snapshot(&mut self) {
        self.rest();
        let version = self
            .mirror
            .cut(false, &mut self.of_mirror)
            .expect("an idle volume should be cut");
        self.rest();
        let history = Arc::make_mut(&mut self.config.history);
        history.retained.push(version);
        history.latest = version;
        self.config.config += 1;
        self.mirror.reconfigured(self.config.clone(), &mut self.of_mirror);
    }

    /// Takes a snapshot, and goes on with a clone of it.
    pub fn clone_volume(&mut self) {
        self.snapshot();
        let config = &mut self.config;
        let base = Base {
            salvage: None,
            id: config.id,
            layer: config.head,
            epochs: Epochs::new(config.history.latest, []).expect("there is no fork"),
            shown: config.chunks.len() as u32,
            chunks: config.chunks.clone(),
            columns: Default::default(),
            config: 0,
        };
        (config.id.0, config.chunks) = (config.id.0 + 1, new_chunks(config.size));
        config.history = Arc::new(History {
            has_base: true,
            ..History::default()
        });
        self.mirror = Mirror::new(config.clone(), Limits::default());
        self.mirror.tick(self.now / 1000, &mut self.of_mirror);
        self.mirror.set_bases(vec![base], &mut self.of_mirror);
        self.attach();
    }

    fn attach(&mut self) {
        for n in 0..=self.others.len() {
            self.mirror
                .disk_up(DiskUuid(DISK.0 + n as u128), n == 0, &mut self.of_mirror);
        }
        self.mirror.attach(&mut self.of_mirror);
    }

    fn rest(&mut self) {
        self.device.set_kind(Kind::EVEN);
        let until = self.now + 3_000_000;
        while self.now < until || self.store.stats().dirty_regions > 0 {
            // Only a request tells the disk the stable version.
            let mut once = Some(0);
            self.drive(
                Load {
                    pause: 1_000_000,
                    ..Load::READ
                },
                |_| once.take(),
            );
        }
    }

    /// Runs a load until `next` has no more places. Returns the sum of the latencies, and the longest.
    fn drive(&mut self, load: Load, mut next: impl FnMut(&mut Random) -> Option<u64>) -> (u64, u64) {
        // For each operation: its place, its next step, and when the first began.
        let mut ops = vec![(0, 0, 0); load.depth as usize];
        (0..load.depth).for_each(|op| self.at(self.now, Event::Begin(op)));
        let (mut running, mut total, mut longest) = (load.depth, 0, 0);
        let crcs = [Crc::U.of(&[0; BLOCK]); PAGES];
        while running > 0 {
            let ((now, _), event) = self.events.pop_first().expect("there is always a tick");
            self.now = now;
            match event {
                Event::Tick => {
                    self.mirror.tick(now / 1000, &mut self.of_mirror);
                    if let Some(allowance) = self.allowance {
                        self.mirror.take_spent();
                        self.mirror.allow(allowance, &mut self.of_mirror);
                    }
                    let grant = Pace::Usual.grant(&mut self.random);
                    grant.give(&mut self.mirror, &mut self.of_mirror);
                    (0..=self.others.len())
                        .for_each(|n| self.on_store(n, |store, out| store.tick(now / 1000, out)));
                    self.at(now + TICK_US, Event::Tick);
                }
                Event::Completed(n, completion) => {
                    self.on_store(n, |store, out| store.completed(&completion, out))
                }
                Event::Begin(op) => match next(&mut self.random) {
                    Some(place) => {
                        ops[op as usize] = (place, 0, now);
                        self.answered.push(op);
                    }
                    None => running -= 1,
                },
            }
            loop {
                self.carry_out();
                let Some(op) = self.answered.pop() else { break };
                let (place, step, begun) = &mut ops[op as usize];
                if let Some(&kind) = load.steps.get(*step) {
                    *step += 1;
                    let (at, data) = (
                        *place * self.spacing,
                        self.memory.payload(PAGES * usize::from(kind == OpKind::Read)),
                    );
                    let (at, len) = if kind == OpKind::Flush {
                        (0, 0)
                    } else {
                        (at, load.bytes)
                    };
                    self.mirror
                        .submit(OpId(op), kind, at, len, data, &crcs, &mut self.of_mirror);
                } else {
                    (total, longest) = (total + now - *begun, longest.max(now - *begun));
                    self.at(now + load.pause, Event::Begin(op));
                }
            }
        }
        (total, longest)
    }

    fn at(&mut self, time: u64, event: Event) {
        self.arrivals += 1;
        self.events.insert((time, self.arrivals), event);
    }

    /// Carries out all effects. All that happens at one time is one turn of a reactor, and shares a journal block.
    fn carry_out(&mut self) {
        loop {
            if self.of_mirror.is_empty() && self.of_store.is_empty() {
                let goes_on = self
                    .events
                    .first_key_value()
                    .is_some_and(|((time, _), _)| *time == self.now);
                if goes_on || !self.answered.is_empty() {
                    return;
                }
                (0..=self.others.len()).for_each(|n| self.on_store(n, Store::flush_batch));
                if self.of_store.is_empty() {
                    return;
                }
            }
            for effect in std::mem::take(&mut self.of_mirror) {
                match effect {
                    mirror::Effect::Send {
                        disk,
                        id,
                        header,
                        request,
                    } => {
                        self.messages += 1;
                        let n = (self.mirror.disk(disk).0 - DISK.0) as usize;
                        self.on_store(n, |store, out| {
                            store.submit(Tag(id.0.into()), header, request, out)
                        });
                    }
                    mirror::Effect::Done { op, result, .. } => {
                        result.expect("no request should fail");
                        self.answered.push(op.0);
                    }
                    mirror::Effect::Propose(proposal) => self.commit(proposal.change),
                    _ => {}
                }
            }
            let now = self.now;
            for (n, effect) in std::mem::take(&mut self.of_store) {
                match effect {
                    store::Effect::Io { token, io } => {
                        let (end, completion) = self.disk(n).0.run(now, token, io);
                        self.at(end, Event::Completed(n, completion));
                    }
                    store::Effect::Reply { tag, reply } => {
                        self.mirror
                            .replied(RequestId(tag.0 as u32), reply, &mut self.of_mirror)
                    }
                    other => unreachable!("a disk without faults has {other:?}"),
                }
            }
        }
    }

    fn commit(&mut self, change: Change) {
        match change {
            Change::MarkInSync {
                disk,
                chunks,
                boot,
                power,
            } => self.config.chunks.change(chunks, |_, slots| {
                for slot in slots.iter_mut().filter(|slot| slot.disk == disk) {
                    (slot.boot, slot.power) = (boot, power);
                }
            }),
            Change::Columns(states) => {
                for (column, state) in states {
                    self.config
                        .code
                        .columns
                        .change([column], |_, homes| homes[0].state = state);
                }
            }
            Change::Swept { .. } => Arc::make_mut(&mut self.config.history).unswept = None,
            other => unreachable!("without faults, an owner does not propose {other:?}"),
        }
        self.config.config += 1;
        self.mirror
            .decided(Outcome::Committed(self.config.clone()), &mut self.of_mirror);
    }
}
