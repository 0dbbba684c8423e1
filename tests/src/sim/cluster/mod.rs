//! A deterministic simulator of a cluster. It runs the real mirrors, stores and control state of several nodes in virtual time,
//! with a simulated consensus and network.
//!
//! A volume is striped and mirrored over the disks of all nodes. The node that owns it runs a guest. When that node
//! fails, another node attaches the volume and starts a new guest. A node that was cut off or paused may still act as an
//! owner, and its answers to its guest are checked like all others. The phases of a run are those of [`crate::sim`].
//!
//! * `profile`: the parameters that a seed draws. `world`: events and nodes. `stores`: disks. `tenants`: volumes.
//! * `link`, `connect`: requests from an owner to disks of other nodes, and the connections for them. `network`: their faults.
//! * `consensus`: the log, its leader, and leases. `agent`: how a node follows the committed state, and the owner's mirror.
//!   `renew`: the next generation of the same owner.
//! * `work`: guests. `faults`: failures and returns. `older`: disks that are replaced by older copies. `operator`: changes by an
//!   operator. `snapshots`: cuts and their checks. `moves`: a guest that moves. `rescue`: lost directories. `oracle`: the checks at the end.
//!
//! The agent, the link and the consensus are small models that follow the rules of the real ones.
//!
//! Not simulated: damaged metadata, which the simulator of one node covers, and changes of Raft's members.

mod agent;
mod connect;
mod consensus;
mod faults;
mod link;
mod moves;
mod network;
mod older;
mod operator;
mod oracle;
mod owner;
pub mod profile;
mod renew;
mod rescue;
mod snapshots;
mod stores;
mod tenants;
mod work;
mod world;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

pub use moves::MoveBug;
pub use profile::Profile;
use unibody_dataplane::ids::{BootId, DiskUuid, PowerId};
use unibody_dataplane::memory::Payload;
use unibody_dataplane::mirror::{Mirror, RequestId};
use unibody_dataplane::replica::{Header, Reply, Request};
use unibody_dataplane::store::{Position, Store};
use unibody_state::{Applied, Command, NodeId, OlderDisk, Refused, State};

use self::consensus::Consensus;
use self::link::Link;
use self::network::{Ailment, Pairs};
use self::owner::Owner;
use self::tenants::{Seat, Tenant};
use crate::sim::common::buffer::Buffer;
use crate::sim::common::disk::{Image, VirtualDisk};
use crate::sim::common::events::Events;
use crate::sim::common::load::Load;
use crate::sim::common::op::Op;
use crate::sim::common::random::Random;
use crate::sim::common::run::{Run, Stats, guarded};

/// The outcome of a proposal.
type Answer = Result<Applied, Refused>;

/// An event in virtual time.
#[derive(Debug)]
enum Event {
    /// A request of an owner reaches a disk of its own node.
    Local {
        drive: usize,
        turn: u64,
        owner: u64,
        id: RequestId,
        header: Header,
        request: Request,
    },
    /// The answer of a disk of its own node reaches an owner.
    LocalAnswer {
        drive: usize,
        turn: u64,
        owner: u64,
        id: RequestId,
        reply: Reply,
    },
    /// A round of a store ends.
    Batch { drive: usize, turn: u64 },
    /// A device I/O ends.
    Done { drive: usize, turn: u64, serial: u64 },
    /// The process closes a disk whose store has stopped after an error.
    Distrust { drive: usize, turn: u64 },
    /// A message on a connection.
    Wire {
        from: usize,
        to: usize,
        session: u64,
        message: link::Message,
    },
    /// The owner's side tries to connect.
    Connect { from: usize, to: usize, session: u64 },
    /// The owner's side notices that the connection has ended.
    Ended { from: usize, to: usize, session: u64 },
    /// An owner gives up a disk that has not answered for too long.
    Abandon { owner: u64, drive: usize, turn: u64 },
    /// A proposal reaches the leader. Its sender may have ended long ago.
    Proposed {
        token: u64,
        from: usize,
        command: Arc<Command>,
    },
    /// The leader's log has reached a quorum.
    Committed { term: u64 },
    /// The outcome of a proposal reaches its node.
    Outcome { token: u64, answer: Answer },
    /// A proposal has had no outcome for too long, and is repeated.
    RepeatProposal { token: u64 },
    /// A node learns of committed commands.
    Apply { node: usize, life: u64, upto: usize },
    /// A node asks the leader for a lease.
    Renew { node: usize, life: u64, sent: u64 },
    /// A node gets a lease. It becomes valid when the node has applied the log up to `upto`.
    Granted {
        node: usize,
        life: u64,
        sent: u64,
        upto: usize,
    },
    /// A new leader is elected, if there is none.
    Elect,
    /// The agent of a node reconciles.
    Tick { node: usize },
    /// The driver has merged the edge blocks of an unaligned write.
    Merged {
        owner: u64,
        op: u32,
        head: Option<Payload>,
        tail: Option<Payload>,
    },
    /// A guest's slot submits its next operation.
    Submit { seat: usize, slot: u32, life: u64 },
    /// A disk is opened.
    Open { drive: usize, turn: u64 },
    /// A node's process starts.
    Start { node: usize, life: u64 },
    /// A paused process resumes.
    Resume { node: usize, pause: u64 },
    /// A partition ends.
    Mend { cut: u64 },
    /// A node can reach the consensus again.
    Rejoin { node: usize },
    /// The faults of the next ten milliseconds are drawn.
    Fault,
}

/// Where the answer of a disk goes.
#[derive(Debug)]
enum Job {
    Local {
        owner: u64,
        id: RequestId,
    },
    Remote {
        from: usize,
        to: usize,
        session: u64,
        place: u32,
        order: u64,
        memory: Option<Buffer>,
    },
    Oracle,
}

/// A disk and its store.
struct Drive {
    disk: VirtualDisk,
    uuid: DiskUuid,
    node: usize,
    power: PowerId,
    /// The power cycle, or the later time in it, since which the disk has lost no completed write. A flush error that loses
    /// writes begins a new one.
    span: PowerId,
    boot: BootId,
    store: Option<Store>,
    /// Counts how often the disk was opened or closed.
    turn: u64,
    /// It was destroyed.
    gone: bool,
    /// Its store has stopped after an error, or was closed.
    failed: bool,
    batched: bool,
    /// An I/O that is slow or fails takes until this time, unless the disk is given up before.
    slow_until: u64,
    /// It completes no I/O until this time.
    stuck_until: u64,
    jobs: BTreeMap<u64, Job>,
    last_in: u64,
    last_out: u64,
    /// The latest position that the disk has surely reached, and the last one that its node has reported.
    position: Position,
    opened: Position,
    /// An image of the disk.
    image: Option<Image>,
    /// It was replaced by that image, and is not in sync yet.
    replaced: bool,
    /// The content that the image has replaced, until the disk is opened.
    newer: Option<Image>,
    /// The report of the older copy, if the disk was not opened because it is one.
    older: Option<OlderDisk>,
}

/// A node.
struct Site {
    id: NodeId,
    /// Whether its process runs.
    up: bool,
    /// Counts starts and deaths of its process.
    life: u64,
    /// The number of its current pause, or zero if it is not paused.
    paused: u64,
    backlog: VecDeque<Event>,
    /// When it was destroyed.
    gone: Option<u64>,
    /// Its clock's error in millionths, and its offset.
    drift: i64,
    offset: u64,
    power: PowerId,
    /// The control state on this node, and the number of commands that it has applied.
    state: State,
    applied: usize,
    /// Whether it is cut off from the consensus.
    isolated: bool,
    /// The end of its lease, by its own clock.
    lease_until: u64,
    renew_at: u64,
    grant: Option<(u64, usize)>,
}

impl Site {
    /// The time on the node's own clock, which drifts.
    fn clock(&self, now: u64) -> u64 {
        self.offset + now.wrapping_add_signed(now as i64 * self.drift / 1_000_000)
    }

    fn running(&self) -> bool {
        self.up && self.paused == 0
    }
}

/// A simulated cluster.
struct Cluster {
    random: Random,
    profile: Profile,
    /// Virtual time, microseconds.
    now: u64,
    /// The time that the checker uses. It increases with every event that the checker has to order.
    clock: u64,
    events: Events<Event>,
    /// The hash of all events so far.
    hash: u64,
    trace: bool,
    sites: Vec<Site>,
    drives: Vec<Drive>,
    /// Links, by the owner's node and the replica's node.
    links: BTreeMap<(usize, usize), Link>,
    raft: Consensus,
    owners: BTreeMap<u64, Owner>,
    /// Current partitions, by number: the pairs (from, to) of nodes between which no message passes.
    cuts: BTreeMap<u64, (Ailment, Pairs)>,
    /// The last number that [`Cluster::fresh`] has returned.
    number: u64,
    load: Load,
    buried: Vec<Op>,
    old_mirrors: Vec<Mirror>,
    tenants: Vec<Tenant>,
    /// For each volume, one for each node.
    seats: Vec<Seat>,
    /// Only in runs with moves.
    moves: Option<moves::Moves>,
    /// Only in runs with rescues.
    ledgers: Option<rescue::Ledgers>,
    /// Whether faults happen.
    faulty: bool,
    /// A node was destroyed, and its disks have not been declared lost yet. Until then no other fault may happen.
    loss_pending: bool,
    /// The disk whose data gets damaged.
    victim: Option<usize>,
    /// For each chunk on the victim, a mask of the regions that had no bad blocks when they were last read.
    sound: BTreeMap<u32, u64>,
    /// The chunks and regions that are being read there, by the number of the request.
    looking: BTreeMap<u64, (u32, u8)>,
    /// The answer to a request of the oracle.
    oracle_reply: Option<Reply>,
    stats: Stats,
}

/// Runs a profile. If `trace` is true, prints the profile and every event.
pub fn run(profile: Profile, trace: bool) -> Run {
    finish(Cluster::new(profile, trace))
}

fn finish(mut cluster: Cluster) -> Run {
    if cluster.trace {
        println!("{:?}", cluster.profile);
    }
    let verdict = cluster.run();
    Run {
        verdict,
        stats: cluster.stats.clone(),
        trace: cluster.hash,
    }
}

/// Runs a seed. A panic in the code under test counts as a violation.
pub fn run_seed(seed: u64, trace: bool) -> Run {
    guarded(move || run(Profile::paced(seed, Profile::draw), trace))
}

/// Runs a seed in which owners take snapshots.
pub fn run_with_snapshots(seed: u64, trace: bool) -> Run {
    let profile = Profile::paced(seed, |seed| snapshots::profile(seed, 1));
    guarded(move || run(profile, trace))
}

/// Runs a seed with up to three volumes, each with its own guest: snapshots are cloned, and in every other seed there are two
/// volumes from the start.
pub fn run_with_clones(seed: u64, trace: bool) -> Run {
    guarded(move || {
        let mut cluster = Cluster::new(Profile::paced(seed, |seed| snapshots::profile(seed, 3)), trace);
        if cluster.random.one_in(2) {
            cluster.create_volume("w");
        }
        finish(cluster)
    })
}

/// Runs a seed in which the guest moves. Every other one also has snapshots.
pub fn run_with_moves(seed: u64, bug: Option<MoveBug>, trace: bool) -> Run {
    guarded(move || {
        let profile = Profile::paced(seed, |seed| match seed % 2 {
            0 => Profile::draw(seed),
            _ => snapshots::profile(seed, 1),
        });
        let mut cluster = Cluster::new(profile, trace);
        cluster.create_vm(bug);
        finish(cluster)
    })
}

/// Runs a seed with coded volumes. Every other one also has snapshots and clones.
pub fn run_coded(seed: u64, trace: bool) -> Run {
    guarded(move || {
        let profile = Profile::paced(seed, |seed| match seed / 16 % 2 {
            0 => Profile::draw(seed).coded(),
            _ => snapshots::profile(seed, 3).coded(),
        });
        let mut cluster = Cluster::new(profile, trace);
        cluster.code_new_volume(world::NAME);
        finish(cluster)
    })
}

/// Runs a seed with snapshots and clones in which all nodes lose their directories.
pub fn run_rescued(seed: u64, trace: bool) -> Run {
    guarded(move || {
        let mut cluster = Cluster::new(Profile::paced(seed, rescue::profile), trace);
        cluster.ledgers = Some(Default::default());
        finish(cluster)
    })
}
