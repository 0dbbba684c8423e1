//! A rig that measures rebuilds in virtual time: the real mirrors, stores, pacing, planner and control state, on modelled disks
//! and links.
//!
//! Processors take no time, and Raft commits an entry of each node in a fixed time. Guests write zeros, which the devices do not store.

mod guests;
mod measure;
mod scenes;
mod volumes;
mod world;

use std::collections::{BTreeMap, BinaryHeap};

pub use guests::Guests;
pub use measure::Outcome;
pub use scenes::{Figures, Scene, Workload};
use unibody_dataplane::disk::{Io, Token};
use unibody_dataplane::ids::{BootId, DiskUuid, PowerId, VolumeIndex};
use unibody_dataplane::memory::Arena;
use unibody_dataplane::mirror::Mirror;
use unibody_dataplane::pace::{self, Counts, Pacing, Pressure};
use unibody_dataplane::store::{FormatOptions, OpenOptions, Store};
use unibody_state::planner::{NodeHealth, ObservedState};
use unibody_state::{Command, Disk, FORMAT, NodeId, State};
use world::{Event, Message, Timed};

use super::{Device, Kind};
use crate::sim::common::random::Random;

/// The bytes per second of each direction of a node's link: 10 Gbit/s.
pub const LINK: u64 = 1_250_000_000;
/// The size of a disk. The planner must not find it full.
const DISK_BYTES: u64 = 64 << 30;
const CACHE_BYTES: usize = 16 << 20;

/// The hardware.
#[derive(Clone, Copy, Debug)]
pub struct Hardware {
    /// The number of nodes.
    pub nodes: usize,
    /// The disks of each node.
    pub disks: usize,
    /// The reactors of each node.
    pub reactors: usize,
    /// The kind of the disks.
    pub kind: Kind,
    /// The rate of the links, such as [`LINK`].
    pub link: u64,
}

struct Drive {
    device: Device,
    /// None while it is out of service.
    store: Option<Store>,
    boots: u128,
    /// The I/Os of the present turn.
    queued: Vec<(Token, Io)>,
}

#[derive(Default)]
struct Node {
    pressure: Pressure,
    /// When each direction of its link is free, nanoseconds.
    sends: u64,
    receives: u64,
    /// The last report of each other node, and its own sign of copying at the last exchange.
    heard: BTreeMap<usize, Counts>,
    copies: u64,
    /// Proposals for its next entry, each with its volume, and whether an entry is on its way.
    proposals: Vec<(usize, Command)>,
    is_proposing: bool,
}

struct Reactor {
    pacing: Pacing,
    counts: Counts,
    volumes: Vec<usize>,
    awake: Vec<VolumeIndex>,
}

struct Volume {
    name: String,
    reactor: usize,
    mirror: Mirror,
    /// The end of its sleep.
    sleeps_until: Option<u64>,
    /// The number of disks in its table that it has been told of.
    connected: usize,
    guest: pace::Guest,
    /// The operations in flight, by their ids: when each began, and whether it is a write.
    ops: Vec<Option<(u64, bool)>>,
}

/// A cluster.
pub struct Rig {
    hardware: Hardware,
    /// New volumes have the node of their owner as their home.
    has_homes: bool,
    state: State,
    observed: ObservedState,
    nodes: Vec<Node>,
    reactors: Vec<Reactor>,
    drives: Vec<Drive>,
    volumes: Vec<Volume>,
    /// Microseconds.
    now: u64,
    events: BinaryHeap<Timed>,
    arrivals: u64,
    /// Devices and links take their time. Otherwise volumes are being set up.
    is_timed: bool,
    /// The stores that had work in the present turn, and its messages by the nodes that send and receive them.
    touched: Vec<usize>,
    outbox: BTreeMap<(usize, usize), Vec<Message>>,
    /// Operations in flight.
    pending: usize,
    guests: guests::Running,
    totals: measure::Totals,
    memory: Arena,
    random: Random,
}

fn uuid(drive: usize) -> DiskUuid {
    DiskUuid(drive as u128 + 1)
}

fn drive_of(uuid: DiskUuid) -> usize {
    uuid.0 as usize - 1
}

fn node_id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

impl Rig {
    /// A cluster without volumes.
    pub fn new(hardware: Hardware) -> Self {
        let reactor = |_| Reactor {
            pacing: Pacing::new(),
            counts: Counts::default(),
            volumes: Vec::new(),
            awake: Vec::new(),
        };
        let mut rig = Rig {
            hardware,
            has_homes: false,
            state: State::default(),
            observed: ObservedState::default(),
            nodes: (0..hardware.nodes).map(|_| Node::default()).collect(),
            reactors: (0..hardware.nodes * hardware.reactors).map(reactor).collect(),
            drives: Vec::new(),
            volumes: Vec::new(),
            now: 0,
            events: BinaryHeap::new(),
            arrivals: 0,
            is_timed: false,
            touched: Vec::new(),
            outbox: BTreeMap::new(),
            pending: 0,
            guests: guests::Running::default(),
            totals: measure::Totals::default(),
            memory: Arena::new(256).expect("the pages should be allocated"),
            random: Random::new(1),
        };
        for node in 0..hardware.nodes {
            let number = node as u64 + 1;
            rig.commit(&Command::AddNode {
                node: node_id(node),
                store: number.into(),
                name: format!("n{number}"),
                addresses: vec![format!("127.0.0.1:{number}")],
                domain: format!("n{number}"),
                memory: 0,
                incarnation: 1,
                witness: false,
            });
            rig.observed.nodes.insert(node_id(node), NodeHealth::Up);
        }
        rig.commit(&Command::UseFormat { format: FORMAT });
        (0..hardware.nodes * hardware.disks).for_each(|_| rig.add_drive());
        for reactor in 0..rig.reactors.len() {
            let phase = rig.random.below(world::TICK_US);
            rig.after(phase, Event::Tick(reactor));
        }
        rig.after(0, Event::Round);
        rig
    }

    /// The node of a drive. Drives are numbered across the nodes.
    fn node_of(&self, drive: usize) -> usize {
        drive % self.hardware.nodes
    }

    fn add_drive(&mut self) {
        let drive = self.drives.len();
        let mut device = Device::new(DISK_BYTES);
        let format = FormatOptions {
            uuid: uuid(drive),
            journal_bytes: None,
            force: false,
            already_zero: true,
        };
        Store::format(&mut device, &format).expect("a blank disk should be formatted");
        self.drives.push(Drive {
            device,
            store: None,
            boots: 0,
            queued: Vec::new(),
        });
        self.commit(&Command::AddDisk {
            disk: uuid(drive),
            node: node_id(self.node_of(drive)),
            domain: format!("n{}", self.node_of(drive) + 1),
            bytes: 64 * DISK_BYTES,
        });
        self.open(drive);
    }

    /// Puts a drive into service, in a new boot.
    pub fn open(&mut self, drive: usize) {
        let entry = &mut self.drives[drive];
        entry.boots += 1;
        let options = OpenOptions {
            boot: BootId(entry.boots),
            power: PowerId(1),
            cache_bytes: CACHE_BYTES,
            upgrade: true,
            ..OpenOptions::default()
        };
        let (mut store, _) = Store::open(&mut entry.device, &options).expect("the disk should open");
        store.set_write_through(!self.hardware.kind.has_cache());
        self.commit(&Command::DiskUp {
            disk: uuid(drive),
            boot: options.boot.0,
            position: store.position(),
        });
        self.drives[drive].store = Some(store);
        let disk = Disk(uuid(drive));
        self.observed.online.insert(disk);
        self.observed.missing.remove(&disk);
        self.observed.failed.remove(&disk);
        for volume in 0..self.volumes.len() {
            self.volumes[volume].connected = 0;
            self.connect(volume);
        }
    }

    /// Takes a drive out of service, once it has no I/O in flight.
    pub fn pull(&mut self, drive: usize) {
        let is_asked = |rig: &Rig| {
            rig.volumes
                .iter()
                .any(|volume| volume.mirror.outstanding(uuid(drive)) > 0)
        };
        while is_asked(self)
            || self.drives[drive].device.is_busy(self.now)
            || !self.drives[drive].queued.is_empty()
        {
            self.step();
        }
        self.drives[drive].store = None;
        self.observed.online.remove(&Disk(uuid(drive)));
        self.observed.missing.insert(Disk(uuid(drive)));
        for volume in 0..self.volumes.len() {
            self.with_mirror(volume, |mirror, out| mirror.disk_down(uuid(drive), out));
        }
    }

    /// From now on, disks and links take their time.
    pub fn start_clocks(&mut self) {
        self.is_timed = true;
        for drive in &mut self.drives {
            drive.device.set_kind(self.hardware.kind);
        }
    }

    fn commit(&mut self, command: &Command) {
        self.state.apply(command).expect("the command should be valid");
    }
}
