//! Starts a simulated cluster, and handles its events in virtual time.
//!
//! An event carries the number of the boot, process or connection that it belongs to, and is dropped if that has ended.
//! Events of a paused process wait until it resumes.

use std::collections::{BTreeMap, VecDeque};

use unibody_dataplane::ids::{BootId, DiskUuid, PowerId};
use unibody_dataplane::store::Position;
use unibody_state::{Command, FORMAT, NodeId, State};

use super::consensus::Consensus;
use super::link::Link;
use super::profile::Profile;
use super::{Cluster, Drive, Event, Job, Site};
use crate::sim::common::disk::VirtualDisk;
use crate::sim::common::events::{Events, Timeline};
use crate::sim::common::load::Load;
use crate::sim::common::profile::Damage;
use crate::sim::common::random::Random;
use crate::sim::common::run::{Checked, Stats};
use crate::sim::common::trace::mix;

/// The name of the first volume. Only that one is resized, gets more copies, or has damaged data.
pub(super) const NAME: &str = "v";
/// Time between two runs of the agent of a node.
const TICK: u64 = 100_000;

impl Timeline for Cluster {
    fn now(&self) -> u64 {
        self.now
    }

    fn step(&mut self) -> Checked {
        let (time, event) = self.events.pop().ok_or("no event is left")?;
        self.now = time;
        self.stats.events += 1;
        self.stats.virtual_ms = time / 1000;
        self.write_ledgers();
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
            moves: None,
            ledgers: None,
            faulty: true,
            loss_pending: false,
            victim: None,
            sound: BTreeMap::new(),
            looking: BTreeMap::new(),
            oracle_reply: None,
            stats: Stats::default(),
        };
        cluster.commit_now(Command::UseFormat { format: FORMAT });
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
            witness: false,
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
        if base.has_junk() {
            disk.litter();
        }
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
            newer: None,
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
        self.follow_moves(node)?;
        self.report_positions(node);
        self.reconcile(node)
    }
}
