//! The state of a simulated cluster: nodes, disks, and the queue of events in virtual time.
//!
//! An event carries the number of the boot, process or connection that it belongs to, and is dropped if that has ended.
//! Events of a paused process wait until it resumes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use unibody_dataplane::ids::{BootId, DiskUuid, PowerId};
use unibody_dataplane::memory::Payload;
use unibody_dataplane::mirror::{Mirror, RequestId};
use unibody_dataplane::replica::{Header, Reply, Request};
use unibody_dataplane::store::{Position, Store};
use unibody_state::{Applied, Command, FORMAT, NodeId, OlderDisk, Refused, State};

use super::agent::Owner;
use super::consensus::Consensus;
use super::link::Link;
use super::network::{Ailment, Pairs};
use super::profile::Profile;
use super::tenants::{Seat, Tenant};
use crate::sim::common::buffer::Buffer;
use crate::sim::common::disk::{Image, VirtualDisk};
use crate::sim::common::events::{Events, Timeline};
use crate::sim::common::load::Load;
use crate::sim::common::op::Op;
use crate::sim::common::profile::Damage;
use crate::sim::common::random::Random;
use crate::sim::common::run::{Checked, Stats};
use crate::sim::common::trace::mix;

/// The name of the first volume. Only that one is resized, gets more copies, or has damaged data.
pub(super) const NAME: &str = "v";
/// Time between two runs of the agent of a node.
const TICK: u64 = 100_000;

/// The outcome of a proposal.
pub(super) type Answer = Result<Applied, Refused>;

/// An event in virtual time.
#[derive(Debug)]
pub(super) enum Event {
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
        message: super::link::Message,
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
pub(super) enum Job {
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
        request: Request,
        memory: Option<Buffer>,
    },
    Oracle,
}

/// A disk and its store.
pub(super) struct Drive {
    pub(super) disk: VirtualDisk,
    pub(super) uuid: DiskUuid,
    pub(super) node: usize,
    pub(super) power: PowerId,
    /// The power cycle, or the later time in it, since which the disk has lost no completed write. A flush error that loses
    /// writes begins a new one.
    pub(super) span: PowerId,
    pub(super) boot: BootId,
    pub(super) store: Option<Store>,
    /// Counts how often the disk was opened or closed.
    pub(super) turn: u64,
    /// It was destroyed.
    pub(super) gone: bool,
    /// Its store has stopped after an error, or was closed.
    pub(super) failed: bool,
    pub(super) batched: bool,
    /// An I/O that is slow or fails takes until this time, unless the disk is given up before.
    pub(super) slow_until: u64,
    /// It completes no I/O until this time.
    pub(super) stuck_until: u64,
    pub(super) jobs: BTreeMap<u64, Job>,
    pub(super) last_in: u64,
    pub(super) last_out: u64,
    /// The latest position that the disk has surely reached, and its position at the last opening.
    pub(super) position: Position,
    pub(super) opened: Position,
    /// An image of the disk, and its position at that time.
    pub(super) image: Option<(Image, Position)>,
    /// It was replaced by that image, and is not in sync yet.
    pub(super) replaced: bool,
    /// The report of the older copy, if the disk was not opened because it is one.
    pub(super) older: Option<OlderDisk>,
}

/// A node.
pub(super) struct Site {
    pub(super) id: NodeId,
    /// Whether its process runs.
    pub(super) up: bool,
    /// Counts starts and deaths of its process.
    pub(super) life: u64,
    /// The number of its current pause, or zero if it is not paused.
    pub(super) paused: u64,
    pub(super) backlog: VecDeque<Event>,
    /// When it was destroyed.
    pub(super) gone: Option<u64>,
    /// Its clock's error in millionths, and its offset.
    drift: i64,
    offset: u64,
    pub(super) power: PowerId,
    /// The control state on this node, and the number of commands that it has applied.
    pub(super) state: State,
    pub(super) applied: usize,
    /// Whether it is cut off from the consensus.
    pub(super) isolated: bool,
    /// The end of its lease, by its own clock.
    pub(super) lease_until: u64,
    pub(super) renew_at: u64,
    pub(super) grant: Option<(u64, usize)>,
}

impl Site {
    /// The time on the node's own clock, which drifts.
    pub(super) fn clock(&self, now: u64) -> u64 {
        self.offset + now.wrapping_add_signed(now as i64 * self.drift / 1_000_000)
    }

    pub(super) fn running(&self) -> bool {
        self.up && self.paused == 0
    }
}

/// A simulated cluster.
pub(super) struct Cluster {
    pub(super) random: Random,
    pub(super) profile: Profile,
    /// Virtual time, microseconds.
    pub(super) now: u64,
    /// The time that the checker uses. It increases with every event that the checker has to order.
    pub(super) clock: u64,
    events: Events<Event>,
    /// The hash of all events so far.
    pub(super) hash: u64,
    pub(super) trace: bool,
    pub(super) sites: Vec<Site>,
    pub(super) drives: Vec<Drive>,
    /// Links, by the owner's node and the replica's node.
    pub(super) links: BTreeMap<(usize, usize), Link>,
    pub(super) raft: Consensus,
    pub(super) owners: BTreeMap<u64, Owner>,
    /// Current partitions, by number: the pairs (from, to) of nodes between which no message passes.
    pub(super) cuts: BTreeMap<u64, (Ailment, Pairs)>,
    /// The last number that [`Cluster::fresh`] has returned.
    pub(super) number: u64,
    pub(super) load: Load,
    pub(super) buried: Vec<Op>,
    pub(super) old_mirrors: Vec<Mirror>,
    pub(super) tenants: Vec<Tenant>,
    /// For each volume, one for each node.
    pub(super) seats: Vec<Seat>,
    /// Whether faults happen.
    pub(super) faulty: bool,
    /// A node was destroyed, and its disks have not been declared lost yet. Until then no other fault may happen.
    pub(super) loss_pending: bool,
    /// The disk whose data gets damaged.
    pub(super) victim: Option<usize>,
    /// For each chunk on the victim, a mask of the regions that had no bad blocks when they were last read.
    pub(super) sound: BTreeMap<u32, u64>,
    /// The chunks and regions that are being read there, by the number of the request.
    pub(super) looking: BTreeMap<u64, (u32, u8)>,
    /// The answer to a request of the oracle.
    pub(super) oracle_reply: Option<Reply>,
    pub(super) stats: Stats,
}

impl Timeline for Cluster {
    fn now(&self) -> u64 {
        self.now
    }

    fn step(&mut self) -> Checked {
        let (time, event) = self.events.pop().ok_or("no event is left")?;
        self.now = time;
        self.stats.events += 1;
        self.stats.virtual_ms = time / 1000;
        match self.node_of(&event) {
            Some(node) if self.sites[node].paused != 0 => {
                self.sites[node].backlog.push_back(event);
                Ok(())
            }
            _ => self.handle(event),
        }
    }
}

impl Cluster {
    /// A cluster before its first event.
    pub(super) fn new(profile: Profile, trace: bool) -> Self {
        let mut random = Random::new(profile.seed);
        let size = u64::from(profile.base.chunks()) * unibody_dataplane::ids::CHUNK;
        let load = Load::new(&profile.base, size, &mut random);
        let mut cluster = Cluster {
            random,
            profile,
            now: 0,
            clock: 1,
            events: Events::new(),
            hash: 1,
            trace,
            sites: Vec::new(),
            drives: Vec::new(),
            links: BTreeMap::new(),
            raft: Consensus::default(),
            owners: BTreeMap::new(),
            cuts: BTreeMap::new(),
            number: 0,
            load,
            buried: Vec::new(),
            old_mirrors: Vec::new(),
            tenants: Vec::new(),
            seats: Vec::new(),
            faulty: true,
            loss_pending: false,
            victim: None,
            sound: BTreeMap::new(),
            looking: BTreeMap::new(),
            oracle_reply: None,
            stats: Stats::default(),
        };
        if profile.older != 0 {
            // The control state records positions of disks since this format.
            cluster.commit_now(Command::UseFormat { format: FORMAT });
        }
        for node in 0..profile.nodes {
            cluster.add_site(node);
        }
        let chunks = cluster.create_volume(NAME);
        if profile.base.damage == Damage::Within {
            let disks = chunks.concat();
            let victim = cluster.random.pick(&disks);
            cluster.victim = cluster.drive(victim);
        }
        cluster
    }

    fn add_site(&mut self, node: usize) {
        let (id, store) = (NodeId(node as u64 + 1), self.random.name());
        self.commit_now(Command::AddNode {
            node: id,
            store,
            name: format!("n{node}"),
            addresses: vec![format!("10.0.0.{node}:1")],
            domain: format!("n{node}"),
            memory: 1,
            incarnation: 1,
        });
        self.sites.push(Site {
            id,
            up: false,
            life: 0,
            paused: 0,
            backlog: VecDeque::new(),
            gone: None,
            drift: self.random.range(0, 1000) as i64 - 500,
            offset: self.random.below(1 << 40),
            power: PowerId(self.random.name()),
            state: State::default(),
            applied: 0,
            isolated: false,
            lease_until: 0,
            renew_at: 0,
            grant: None,
        });
        for other in 0..self.profile.nodes {
            if other != node {
                self.links.insert((node, other), Link::default());
            }
        }
        for _ in 0..self.random.range(1, self.profile.disks) {
            self.add_drive(node);
        }
    }

    /// Formats a blank disk and adds it to a node.
    pub(super) fn add_drive(&mut self, node: usize) {
        let uuid = DiskUuid(self.random.name());
        let base = self.profile.base;
        let mut disk = VirtualDisk::new(base.disk_bytes, base.volatile);
        disk.format(uuid, base.journal_bytes);
        self.commit_now(Command::AddDisk {
            disk: uuid,
            node: self.sites[node].id,
            domain: String::new(),
            bytes: base.disk_bytes,
        });
        self.drives.push(Drive {
            disk,
            uuid,
            node,
            power: self.sites[node].power,
            span: self.sites[node].power,
            boot: BootId::default(),
            store: None,
            turn: 0,
            gone: false,
            failed: false,
            batched: false,
            slow_until: 0,
            stuck_until: 0,
            jobs: BTreeMap::new(),
            last_in: 0,
            last_out: 0,
            position: Position::default(),
            opened: Position::default(),
            image: None,
            replaced: false,
            older: None,
        });
    }

    /// Counts a fault or rare event.
    pub(super) fn count(&mut self, event: &'static str) {
        *self.stats.seen.entry(event).or_default() += 1;
    }

    pub(super) fn add(&mut self, event: &'static str, n: u64) {
        *self.stats.seen.entry(event).or_default() += n;
    }

    /// Adds an event to the hash of the run.
    pub(super) fn mark(&mut self, words: &[u64]) {
        self.hash = mix(self.hash, words);
    }

    /// A new number, unique in the run.
    pub(super) fn fresh(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    pub(super) fn at(&mut self, time: u64, event: Event) {
        self.events.add(time, event);
    }

    pub(super) fn after(&mut self, delay: u64, event: Event) {
        self.at(self.now + delay, event);
    }

    pub(super) fn delay(&mut self, (least, spread): (u64, u64)) -> u64 {
        least + self.random.below(spread)
    }

    pub(super) fn drive(&self, uuid: DiskUuid) -> Option<usize> {
        self.drives.iter().position(|drive| drive.uuid == uuid)
    }

    /// The node whose process handles an event.
    fn node_of(&self, event: &Event) -> Option<usize> {
        match event {
            Event::Local { drive, .. }
            | Event::LocalAnswer { drive, .. }
            | Event::Batch { drive, .. }
            | Event::Done { drive, .. }
            | Event::Distrust { drive, .. } => Some(self.drives[*drive].node),
            Event::Wire {
                from, to, message, ..
            } => Some(if message.is_answer() { *from } else { *to }),
            Event::Ended { from, .. } => Some(*from),
            Event::Outcome { token, .. } => self.raft.proposals.get(token).map(|proposal| proposal.node),
            Event::Apply { node, .. } | Event::Granted { node, .. } => Some(*node),
            Event::Merged { owner, .. } => self.owners.get(owner).map(|owner| self.seats[owner.seat].node),
            _ => None,
        }
    }

    pub(super) fn handle(&mut self, event: Event) -> Checked {
        match event {
            Event::Local {
                drive,
                turn,
                owner,
                id,
                header,
                request,
            } => {
                if self.drives[drive].turn != turn {
                    return Ok(());
                }
                self.ask_store(drive, header, request, Job::Local { owner, id })
            }
            Event::LocalAnswer {
                drive,
                turn,
                owner,
                id,
                reply,
            } => {
                if self.drives[drive].turn != turn {
                    return Ok(());
                }
                self.mark(&[3, self.now, owner, u64::from(id.0)]);
                self.replied(owner, drive, id, reply)
            }
            Event::Batch { drive, turn } => {
                if self.drives[drive].turn == turn {
                    self.store(drive, |store, out| store.flush_batch(out))?;
                    self.drives[drive].batched = false;
                }
                Ok(())
            }
            Event::Done { drive, turn, serial } => self.io_done(drive, turn, serial),
            Event::Distrust { drive, turn } => {
                if self.drives[drive].turn == turn {
                    self.lose_drive(drive, false)
                } else {
                    Ok(())
                }
            }
            Event::Wire {
                from,
                to,
                session,
                message,
            } => self.wire(from, to, session, message),
            Event::Connect { from, to, session } => self.connect(from, to, session),
            Event::Ended { from, to, session } => {
                self.ended(from, to, session);
                Ok(())
            }
            Event::Abandon { owner, drive, turn } => self.abandon(owner, drive, turn),
            Event::Proposed { token, from, command } => {
                self.proposed(token, from, command);
                Ok(())
            }
            Event::Committed { term } => self.committed(term),
            Event::Outcome { token, answer } => self.outcome(token, answer),
            Event::RepeatProposal { token } => self.repeat_proposal(token),
            Event::Apply { node, life, upto } => self.apply(node, life, upto),
            Event::Renew { node, life, sent } => {
                self.renew(node, life, sent);
                Ok(())
            }
            Event::Granted {
                node,
                life,
                sent,
                upto,
            } => {
                if self.sites[node].life == life {
                    self.granted(node, sent, upto);
                }
                Ok(())
            }
            Event::Elect => self.elect(),
            Event::Tick { node } => self.tick(node),
            Event::Merged {
                owner,
                op,
                head,
                tail,
            } => self.merge(owner, op, head, tail),
            Event::Submit { seat, slot, life } => self.submit(seat, slot, life),
            Event::Open { drive, turn } => self.open(drive, turn),
            Event::Start { node, life } => self.start(node, life),
            Event::Resume { node, pause } => self.resume(node, pause),
            Event::Mend { cut } => self.end_partition(cut),
            Event::Rejoin { node } => {
                self.sites[node].isolated = false;
                Ok(())
            }
            Event::Fault => self.fault(),
        }
    }

    fn tick(&mut self, node: usize) -> Checked {
        let jitter = self.random.below(TICK / 4);
        self.after(TICK + jitter, Event::Tick { node });
        if !self.sites[node].running() {
            return Ok(());
        }
        let now_ms = self.sites[node].clock(self.now) / 1000;
        for drive in 0..self.drives.len() {
            if self.drives[drive].node == node {
                self.store(drive, |store, out| store.tick(now_ms, out))?;
            }
        }
        self.check_links(node)?;
        self.keep(node)?;
        for seat in self.seats_of(node) {
            self.operate_snapshots(seat)?;
        }
        self.reconcile(node)
    }
}
