//! A model of the consensus, as its users see it: commands are committed in order or lost, the leader may change or be missing,
//! answers may be lost, nodes apply commands at their own pace, and the leader grants leases.
//!
//! The rules are those of `control/src/raft`:
//!
//! * A node that does not learn the outcome of a proposal repeats it until it does.
//! * A lease counts from the moment of the request, by the node's clock. It becomes valid when the node has applied everything
//!   that was committed when the lease was granted.
//! * Only the leader proposes to take the volume from a node whose lease has expired. It first waits for the lease time and a
//!   margin, counted from its last grant or from when it became the leader. It grants the node no lease until the outcome is
//!   known.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use unibody_dataplane::config::Outcome;
use unibody_dataplane::planted::{self, Bug};
use unibody_state::planner::{ObservedState, balance, evacuate};
use unibody_state::{Applied, Command, Disk, Replica, ReplicaState, State};

use super::owner::Owner;
use super::{Answer, Cluster, Drive, Event};
use crate::sim::common::run::{Checked, note};

/// Length of a lease, the margin that the leader adds, and the time between renewals, microseconds.
pub(super) const LEASE: u64 = 6_000_000;
const MARGIN: u64 = 1_000_000;
const RENEW: u64 = 1_500_000;
/// A proposal without an outcome is repeated after this time, microseconds.
const PROPOSAL_TIMEOUT: u64 = 1_500_000;
/// The disks of a destroyed node are declared lost after this time, microseconds.
const LOST_AFTER: u64 = 4_000_000;
/// A disk of a node that answers is rebuilt after this time out of service.
const FAILED_AFTER: u64 = 500_000;

/// Who needs the outcome of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The mirror of an owner made the proposal.
    Owner(u64),
    /// An owner needs the next generation.
    Renewal(u64),
    /// An owner has cut the volume.
    Cut(u64, unibody_dataplane::ids::Version),
    /// The node of a seat wants to be the owner.
    Attach(usize),
    /// A disk was opened.
    Boot(usize),
    /// No one needs the outcome.
    Nothing,
}

/// A proposal whose outcome its node does not know yet.
#[derive(Debug)]
pub(super) struct PendingProposal {
    pub(super) node: usize,
    pub(super) life: u64,
    pub(super) command: Arc<Command>,
    pub(super) purpose: Purpose,
}

#[derive(Debug)]
struct Entry {
    token: Option<u64>,
    command: Arc<Command>,
    /// The node that gets no lease until this entry is committed.
    bars: Option<usize>,
}

/// The state of the consensus.
#[derive(Default)]
pub(super) struct Consensus {
    /// All committed commands.
    pub(super) log: Vec<Arc<Command>>,
    /// The control state after all of them.
    pub(super) state: State,
    pending: VecDeque<Entry>,
    term: u64,
    pub(super) leader: Option<usize>,
    /// When the leader was elected, by its own clock.
    since: u64,
    grants: BTreeMap<usize, u64>,
    barred: BTreeSet<usize>,
    pub(super) proposals: BTreeMap<u64, PendingProposal>,
    /// The index of the log and the observed state for which the leader's last plan was empty. Plans depend on nothing else.
    idle: Option<(usize, ObservedState)>,
    /// Since when disks have been missing, until their return has been dealt with.
    missing_since: BTreeMap<Disk, u64>,
    /// There is no quorum before this time.
    pub(super) stalled_until: u64,
}

impl Consensus {
    /// Begins anew with a state that does not follow from the log.
    pub(super) fn begin_with(&mut self, state: State) {
        *self = Consensus {
            state,
            term: self.term + 1,
            log: std::mem::take(&mut self.log),
            proposals: std::mem::take(&mut self.proposals),
            ..Consensus::default()
        };
    }

    /// Whether no revocation is pending. One that was proposed while a node was cut off may still be committed later.
    pub(super) fn revokes_none(&self) -> bool {
        self.barred.is_empty()
    }
}

impl Cluster {
    /// Whether two nodes can exchange messages of the consensus.
    fn can_talk(&self, a: usize, b: usize) -> bool {
        let well = |n: usize| self.sites[n].running() && !self.sites[n].isolated;
        a == b && well(a) || well(a) && well(b) && !self.blocked(a, b) && !self.blocked(b, a)
    }

    fn quorum(&self, leader: usize) -> bool {
        let heard = (0..self.sites.len())
            .filter(|&n| self.can_talk(leader, n))
            .count();
        self.now >= self.raft.stalled_until && heard > self.sites.len() / 2
    }

    /// The leader, if it has a quorum.
    fn leader(&self) -> Option<usize> {
        self.raft.leader.filter(|&leader| self.quorum(leader))
    }

    /// Commits an operator's command at once.
    pub(super) fn commit_now(&mut self, command: Command) {
        let answer = self.raft.state.apply(&command);
        assert!(answer.is_ok(), "an operator's command was refused: {answer:?}");
        self.raft.log.push(Arc::new(command));
    }

    /// Proposes a command, and repeats that until the outcome is known.
    pub(super) fn propose(&mut self, node: usize, command: Command, purpose: Purpose) -> u64 {
        let token = self.fresh();
        let (life, command) = (self.sites[node].life, Arc::new(command));
        self.raft.proposals.insert(
            token,
            PendingProposal {
                node,
                life,
                command,
                purpose,
            },
        );
        self.send_proposal(token, node);
        token
    }

    fn send_proposal(&mut self, token: u64, from: usize) {
        let delay = self.delay(self.profile.consensus);
        let command = self.raft.proposals[&token].command.clone();
        self.after(delay, Event::Proposed { token, from, command });
        let timeout = PROPOSAL_TIMEOUT + self.random.below(PROPOSAL_TIMEOUT);
        self.after(timeout, Event::RepeatProposal { token });
    }

    pub(super) fn repeat_proposal(&mut self, token: u64) -> Checked {
        let Some(proposal) = self.raft.proposals.get(&token) else {
            return Ok(());
        };
        let (node, purpose) = (proposal.node, proposal.purpose);
        let wanted = match purpose {
            Purpose::Owner(owner) | Purpose::Renewal(owner) => self.owners.contains_key(&owner),
            _ => self.sites[node].life == proposal.life,
        };
        if !wanted {
            self.raft.proposals.remove(&token);
            return Ok(());
        }
        if !self.sites[node].running() {
            self.after(PROPOSAL_TIMEOUT, Event::RepeatProposal { token });
            return Ok(());
        }
        if let (true, Purpose::Owner(owner)) = (planted::on(Bug::UndecidedIsRefused), purpose) {
            let name = &self.tenants[self.seats[self.owners[&owner].seat].tenant].name;
            let config = self.sites[node].state.volumes[name].to_config();
            return self.outcome(token, Ok(Applied::Outcome(Outcome::Moved(config))));
        }
        self.count("proposed again");
        self.send_proposal(token, node);
        Ok(())
    }

    pub(super) fn proposed(&mut self, token: u64, from: usize, command: Arc<Command>) {
        // The sender may have ended. Its message arrives anyway.
        let heard = self
            .leader()
            .is_some_and(|leader| !self.sites[from].isolated && !self.blocked(from, leader));
        if heard
            && self
                .ledgers
                .as_ref()
                .is_none_or(|ledgers| token >= ledgers.first_proposal)
        {
            self.append(Entry {
                token: Some(token),
                command,
                bars: None,
            });
        }
    }

    fn append(&mut self, entry: Entry) {
        self.raft.pending.push_back(entry);
        let (term, delay) = (self.raft.term, self.delay(self.profile.consensus));
        self.after(delay, Event::Committed { term });
    }

    pub(super) fn committed(&mut self, term: u64) -> Checked {
        if term != self.raft.term {
            return Ok(());
        }
        if self.leader().is_none() {
            self.after(200_000, Event::Committed { term });
            return Ok(());
        }
        match self.raft.pending.pop_front() {
            Some(entry) => self.commit(entry),
            None => Ok(()),
        }
    }

    fn commit(&mut self, entry: Entry) -> Checked {
        let mut generations = Vec::new();
        for tenant in 0..self.tenants.len() {
            self.tenants[tenant].chunk_lost_power |= self.chunk_lost_power(tenant);
            generations.push(self.record(tenant).generation);
        }
        let answer = self.raft.state.apply(&entry.command);
        self.raft.log.push(entry.command.clone());
        for (tenant, generation) in generations.into_iter().enumerate() {
            if matches!(*entry.command, Command::Snapshots(_)) && self.record(tenant).generation != generation
            {
                self.restored(tenant)?;
            }
        }
        note!(
            self,
            "commit {} {:?} {}",
            self.raft.log.len(),
            entry.command,
            if answer.is_ok() { "ok" } else { "refused" }
        );
        self.mark(&[6, self.now, self.raft.log.len() as u64, u64::from(answer.is_ok())]);
        self.raft.state.check()?;
        self.raft.state.check_counts()?;
        if let Some(node) = entry.bars {
            self.raft.barred.remove(&node);
        }
        if answer.is_ok() {
            self.check_commit(&entry.command, entry.bars)?;
        }
        if let Ok(Applied::Outcome(outcome)) = &answer {
            match outcome {
                Outcome::Moved(_) => self.count("proposal overtaken"),
                Outcome::Fenced => self.count("proposal of an old owner"),
                Outcome::Committed(_) => {}
            }
        }
        let upto = self.raft.log.len();
        for node in 0..self.sites.len() {
            if self.raft.leader.is_some_and(|leader| self.can_talk(leader, node)) {
                let lag = self.random.below(self.profile.lag);
                let life = self.sites[node].life;
                self.after(lag, Event::Apply { node, life, upto });
            }
        }
        if let Some(token) = entry.token
            && let Some(proposal) = self.raft.proposals.get(&token)
        {
            let lost = self.faulty && self.random.one_in(self.profile.lost_answer);
            let heard = self
                .raft
                .leader
                .is_some_and(|leader| self.can_talk(leader, proposal.node));
            if lost || !heard {
                self.count("outcome unknown");
            } else {
                let delay = self.delay(self.profile.consensus);
                self.after(delay, Event::Outcome { token, answer });
            }
        }
        Ok(())
    }

    /// Checks that a committed command revokes no node under its lease.
    fn check_commit(&mut self, command: &Command, barred: Option<usize>) -> Checked {
        if let Command::Attach { name, .. } | Command::Handover { name, .. } = command {
            let tenant = self.tenant(name);
            let volume = self.record(tenant);
            let renewed = |owner: &Owner| {
                self.seats[owner.seat].tenant == tenant
                    && owner.generation < volume.generation
                    && self.is_of(volume, owner)
            };
            self.tenants[tenant].chunk_lost_power &= self.owners.values().any(renewed);
        }
        let Command::Revoke { name, .. } = command else {
            return Ok(());
        };
        let is_owner = |node: &usize| self.seats[self.seat(self.tenant(name), *node)].owner.is_some();
        let Some(node) = barred.filter(is_owner) else {
            self.count("dead owner revoked");
            return Ok(());
        };
        self.count("live owner revoked");
        if self.sites[node].isolated {
            self.count("owner cut off from the quorum revoked");
        }
        if self.sites[node].paused != 0 {
            self.count("paused owner revoked");
        }
        let clock = self.sites[node].clock(self.now);
        if clock < self.sites[node].lease_until {
            return Err(format!(
                "node {node} was revoked under its lease, at {clock} by its clock"
            ));
        }
        Ok(())
    }

    pub(super) fn outcome(&mut self, token: u64, answer: Answer) -> Checked {
        let Some(proposal) = self.raft.proposals.remove(&token) else {
            return Ok(());
        };
        if self.sites[proposal.node].life != proposal.life {
            return Ok(());
        }
        match proposal.purpose {
            Purpose::Owner(owner) => self.decided(owner, answer),
            // A refusal may mean that an earlier attempt was committed. The node sees that in the committed state.
            Purpose::Renewal(owner) => match answer {
                Ok(Applied::Volume(config)) => self.renewed(owner, *config),
                _ => Ok(()),
            },
            Purpose::Attach(seat) => self.attached(seat, answer),
            Purpose::Cut(owner, version) if answer.is_err() => self.cut_refused(owner, version),
            Purpose::Boot(_) | Purpose::Cut(..) | Purpose::Nothing => Ok(()),
        }
    }

    /// Applies committed commands on a node, up to the index `upto`.
    pub(super) fn apply(&mut self, node: usize, life: u64, upto: usize) -> Checked {
        if self.sites[node].life != life || !self.sites[node].up {
            return Ok(());
        }
        let seats = self.seats_of(node);
        let site = &mut self.sites[node];
        let before = site.applied;
        while site.applied < upto {
            let _ = site.state.apply(&self.raft.log[site.applied]);
            site.applied += 1;
        }
        for seat in seats.filter(|_| site.applied > before) {
            let seat = &mut self.seats[seat];
            let volume = site.state.volumes.get(&self.tenants[seat.tenant].name);
            let known = seat.volume.take();
            let known = known.filter(|(known, _)| volume.is_some_and(|volume| Arc::ptr_eq(known, volume)));
            seat.volume = known.or_else(|| volume.map(|volume| (Arc::clone(volume), volume.to_config())));
        }
        let caught_up = site.applied > before && site.applied == self.raft.log.len();
        if caught_up && site.state != self.raft.state {
            return Err(format!(
                "node {node} has another state than the leader at the same index"
            ));
        }
        if let Some((sent, upto)) = site.grant.take() {
            self.granted(node, sent, upto);
        }
        Ok(())
    }

    pub(super) fn elect(&mut self) -> Checked {
        let delay = self.random.range(300_000, 900_000);
        self.after(delay, Event::Elect);
        if self.leader().is_some() || self.now < self.raft.stalled_until {
            return Ok(());
        }
        self.raft.leader = None;
        self.new_leader()
    }

    /// Elects a node that can reach a quorum. Pending entries are committed now or lost, as in Raft.
    pub(super) fn new_leader(&mut self) -> Checked {
        let fit: Vec<usize> = (0..self.sites.len()).filter(|&n| self.quorum(n)).collect();
        if fit.is_empty() {
            return Ok(());
        }
        let leader = self.random.pick(&fit);
        self.count("new leader");
        self.raft.term += 1;
        self.raft.leader = Some(leader);
        let kept = self.random.below(self.raft.pending.len() as u64 + 1) as usize;
        let mut pending = std::mem::take(&mut self.raft.pending);
        pending.truncate(kept);
        for entry in pending {
            self.commit(entry)?;
        }
        self.raft.barred.clear();
        self.raft.grants.clear();
        self.raft.since = self.sites[leader].clock(self.now);
        if planted::on(Bug::NewLeaderForgetsLeases) {
            self.raft.since = self.raft.since.saturating_sub(LEASE + MARGIN);
        }
        note!(self, "leader {leader} term {}", self.raft.term);
        Ok(())
    }

    // ---- leases ----------------------------------------------------------------------------------------------------

    /// Whether the node has a lease. Then no other node can have become the owner of its volume.
    pub(super) fn leased(&self, node: usize) -> bool {
        self.sites[node].clock(self.now) < self.sites[node].lease_until
    }

    pub(super) fn renew(&mut self, node: usize, life: u64, sent: u64) {
        let Some(leader) = self.leader().filter(|&leader| self.can_talk(node, leader)) else {
            return;
        };
        if self.raft.barred.contains(&node) && !planted::on(Bug::GrantWhileRevoking) {
            self.count("lease refused");
            return;
        }
        let clock = self.sites[leader].clock(self.now);
        self.raft.grants.insert(node, clock);
        let upto = self.raft.log.len();
        let delay = self.delay(self.profile.consensus);
        self.after(
            delay,
            Event::Granted {
                node,
                life,
                sent,
                upto,
            },
        );
    }

    pub(super) fn granted(&mut self, node: usize, sent: u64, upto: usize) {
        let now = self.now;
        let site = &mut self.sites[node];
        if site.applied < upto && !planted::on(Bug::LeaseBeforeApplied) {
            site.grant = Some((sent, upto));
            return;
        }
        let from = if planted::on(Bug::LeaseFromAnswer) {
            site.clock(now)
        } else {
            sent
        };
        site.lease_until = site.lease_until.max(from + LEASE);
    }

    /// The regular work of a node: it renews its lease, and the leader also moves replicas and revokes silent owners.
    pub(super) fn keep(&mut self, node: usize) -> Checked {
        let clock = self.sites[node].clock(self.now);
        let life = self.sites[node].life;
        if clock >= self.sites[node].renew_at {
            self.sites[node].renew_at = clock + RENEW;
            let delay = self.delay(self.profile.consensus);
            self.after(
                delay,
                Event::Renew {
                    node,
                    life,
                    sent: clock,
                },
            );
        }
        if let Some(leader) = self.leader()
            && self.can_talk(leader, node)
        {
            let upto = self.raft.log.len();
            let lag = self.random.below(self.profile.lag);
            self.after(lag, Event::Apply { node, life, upto });
            if leader == node {
                self.lead(node, clock);
            }
        }
        Ok(())
    }

    /// Revokes the owner of a volume, as the leader's seat shows it, if its lease has expired. Returns whether it did.
    fn revoke_if_due(&mut self, seat: usize, clock: u64) -> bool {
        let volume = self.seats[seat].volume.as_ref();
        let Some((generation, Some(owner))) = volume.map(|(volume, _)| (volume.generation, volume.owner))
        else {
            return false;
        };
        let owner = owner.0 as usize - 1;
        let last = self
            .raft
            .grants
            .get(&owner)
            .map_or(self.raft.since, |&at| at.max(self.raft.since));
        let wait = if planted::on(Bug::RevokeEarly) {
            LEASE / 3
        } else {
            LEASE + MARGIN
        };
        let is_due = clock >= last + wait && self.raft.barred.insert(owner);
        if is_due {
            let name = self.tenants[self.seats[seat].tenant].name.clone();
            self.append(Entry {
                token: None,
                command: Arc::new(Command::Revoke { name, generation }),
                bars: Some(owner),
            });
        }
        is_due
    }

    fn lead(&mut self, leader: usize, clock: u64) {
        if self.seats[self.seat(0, leader)].volume.is_none()
            || self.seats_of(leader).any(|seat| self.revoke_if_due(seat, clock))
        {
            return;
        }
        if !self.raft.pending.is_empty() {
            return;
        }
        let mut observed = ObservedState::default();
        for drive in &self.drives {
            let disk = Disk(drive.uuid);
            match self.sites[drive.node].gone {
                Some(since) if self.now - since > LOST_AFTER => observed.lost.insert(disk),
                _ => {
                    drive.store.is_some() && self.can_talk(leader, drive.node) && observed.online.insert(disk)
                }
            };
        }
        let told = |drive: &&Drive| self.can_talk(leader, drive.node);
        let older = self.drives.iter().filter(told).filter_map(|drive| drive.older);
        observed.older = older.collect();
        let missing = self
            .drives
            .iter()
            .filter(told)
            .filter(|drive| drive.store.is_none() && drive.older.is_none());
        observed.missing = missing.map(|drive| Disk(drive.uuid)).collect();
        for &disk in &observed.missing {
            if self.now - *self.raft.missing_since.entry(disk).or_insert(self.now) > FAILED_AFTER {
                observed.failed.insert(disk);
            }
        }
        let were_missing = self.raft.missing_since.keys().copied();
        observed.returned = were_missing
            .filter(|disk| observed.online.contains(disk))
            .collect();
        let (state, applied) = (&self.sites[leader].state, self.sites[leader].applied);
        if matches!(&self.raft.idle, Some(idle) if idle.0 == applied && idle.1 == observed) {
            return;
        }
        let mut commands = evacuate::plan(state, &observed);
        // Disks are not forgotten here: the simulator still looks up their records.
        commands.retain(|command| !matches!(command, Command::ForgetDisk { .. }));
        if commands.is_empty() {
            self.raft
                .missing_since
                .retain(|disk, _| !observed.returned.contains(disk));
            // After a drain has ended, the disks are in use again, and chunks may have one replica too many.
            let is_ready =
                |slot: &Replica| slot.state == ReplicaState::InSync && observed.online.contains(&slot.disk);
            let finished = balance::finished(state, &observed.usage, is_ready);
            if let Some((name, _, disk)) = finished.first() {
                let on_it = finished.iter().filter(|(of, _, on)| (of, on) == (name, disk));
                commands.push(Command::RemoveReplicas {
                    name: name.clone(),
                    generation: state.volumes[name].generation,
                    config: state.volumes[name].config,
                    disk: disk.0,
                    chunks: on_it.map(|(_, chunk, _)| *chunk).collect(),
                });
            }
        }
        if commands.is_empty() && self.faulty {
            commands = unibody_state::planner::columns::shifts(state, &observed);
        }
        self.raft.idle = commands.is_empty().then_some((applied, observed));
        for command in commands {
            match command {
                Command::Move { .. } => self.count("replicas moved"),
                Command::Layout(_) => self.count("columns placed"),
                Command::AddReplicas { .. } => self.count("replicas added"),
                Command::RemoveReplicas { .. } => self.count("replicas removed"),
                Command::MarkReplicasStale { .. } => self.count("replicas marked stale"),
                Command::DiskOlder(_) => self.count("older copy rebuilt"),
                _ => {}
            }
            self.append(Entry {
                token: None,
                command: Arc::new(command),
                bars: None,
            });
        }
    }

    /// Whether all replicas of a destroyed node were marked stale, so that writes do not wait for them any more.
    pub(super) fn is_declared_lost(&self, node: usize) -> bool {
        let mut drives = self
            .drives
            .iter()
            .filter(|drive| drive.node == node && !drive.gone);
        drives.all(|drive| {
            let disk = Disk(drive.uuid);
            let mut slots =
                (self.raft.state.volumes.values()).flat_map(|volume| volume.chunks.iter().flatten());
            !slots.any(|slot| slot.disk == disk && slot.state != ReplicaState::Stale)
        })
    }
}
