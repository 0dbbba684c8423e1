//! The agent of a node. It follows the committed state: it starts an owner when the node is to own the volume, and ends it when
//! another node does. It also drives the owner's mirror.

use std::collections::BTreeSet;

use unibody_dataplane::config::{Outcome, VolumeConfig};
use unibody_dataplane::mirror::{self, Limits, Mirror, OpId, Phase, RequestId};
use unibody_dataplane::planted::{self, Bug};
use unibody_dataplane::replica::{Reply, Status};
use unibody_dataplane::store::Position;
use unibody_state::{Applied, Command, Disk, Replica, ReplicaState, Volume};

use super::consensus::Purpose;
use super::owner::{Ending, Owner, Renewal};
use super::{Answer, Cluster, Event};
use crate::sim::common::run::{Checked, note};

/// An owner's resyncs at a time, and its largest allowance.
const SYNC: u16 = 2;

impl Cluster {
    /// Reconciles a node with the committed state.
    pub(super) fn reconcile(&mut self, node: usize) -> Checked {
        if self.seats[self.seat(0, node)].volume.is_none() {
            return Ok(());
        }
        self.open_accepted(node)?;
        for drive in 0..self.drives.len() {
            let entry = &self.drives[drive];
            let known = || self.sites[node].state.disks.get(&Disk(entry.uuid));
            // A late report of an earlier boot may have replaced the current one. Then report the current one again.
            let wrong = entry.node == node
                && entry.store.is_some()
                && known().is_some_and(|d| d.boot != entry.boot.0);
            let asked = |proposal: &super::consensus::PendingProposal| {
                proposal.purpose == Purpose::Boot(drive) && proposal.life == self.sites[node].life
            };
            if wrong && !self.raft.proposals.values().any(asked) && !planted::on(Bug::BootReportedOnce) {
                self.count("boot reported again");
                self.report_boot(drive);
            }
        }
        self.seats_of(node)
            .try_for_each(|seat| self.reconcile_volume(seat))
    }

    fn reconcile_volume(&mut self, seat: usize) -> Checked {
        let Some((volume, config)) = self.seats[seat].volume.clone() else {
            return Ok(());
        };
        let node = self.seats[seat].node;
        let (me, now_ms) = (self.sites[node].id, self.sites[node].clock(self.now) / 1000);
        if let Some(id) = self.seats[seat].owner {
            if self.is_of(&volume, &self.owners[&id]) {
                self.renewed(id, config.clone())?;
            }
            let Some(owner) = self.owners.get(&id) else {
                return Ok(());
            };
            let generation = owner.generation;
            let gone =
                volume.generation > generation || volume.generation == generation && volume.owner != Some(me);
            if gone && self.random.one_in(3) {
                self.count("owner noticed that it lost the volume");
                return self.end_owner(id, true);
            }
            if owner.detaching.is_some_and(|since| self.now - since > 20_000_000) {
                self.count("owner ended before it had detached");
                return self.end_owner(id, true);
            }
            if volume.generation == generation {
                let owner = self.owners.get_mut(&id).expect("the entry was found above");
                if std::mem::replace(&mut owner.size, config.size) != config.size {
                    self.count("owner noticed a new size");
                }
                self.mirror(id, |mirror, out| mirror.reconfigured(config, out))?;
            }
            self.follow_bases(id, &volume)?;
            return self.tick_owner(id, now_ms);
        }
        if self.seats[seat]
            .attaching
            .is_some_and(|token| self.raft.proposals.contains_key(&token))
        {
            return Ok(());
        }
        if volume.owner != Some(me) && self.seats[seat].guest {
            self.guest_dies(seat);
        }
        let wanted = volume.owner == Some(me) || volume.owner.is_none() && self.random.one_in(5);
        if wanted {
            let command = Command::Attach {
                name: self.tenants[self.seats[seat].tenant].name.clone(),
                node: me,
                generation: volume.generation,
            };
            let token = self.propose(node, command, Purpose::Attach(seat));
            self.seats[seat].attaching = Some(token);
        }
        Ok(())
    }

    /// Tells the owner of a clone where its bases are, if that has changed in the state of its node.
    fn follow_bases(&mut self, id: u64, volume: &Volume) -> Checked {
        let Some(owner) = self.owners.get_mut(&id) else {
            return Ok(());
        };
        let state = &self.sites[self.seats[owner.seat].node].state;
        let numbers = state.base_numbers(volume);
        if owner.bases == numbers {
            return Ok(());
        }
        let bases = state.base_configs(volume);
        if !std::mem::replace(&mut owner.bases, numbers).is_empty() {
            self.count("owner of a clone noticed a change of its base");
        }
        self.mirror(id, |mirror, out| mirror.set_bases(bases, out))
    }

    /// Handles the answer to a node's request to become the owner.
    pub(super) fn attached(&mut self, seat: usize, answer: Answer) -> Checked {
        self.seats[seat].attaching = None;
        match answer {
            Ok(Applied::Volume(config)) if self.seats[seat].owner.is_none() => {
                self.start_owner(seat, *config)
            }
            Ok(_) => Ok(()),
            Err(_) => {
                self.count("attachment refused");
                Ok(())
            }
        }
    }

    fn tick_owner(&mut self, id: u64, now_ms: u64) -> Checked {
        let (grant, mut was_due) = (self.profile.base.pace.grant(&mut self.random), false);
        self.mirror(id, |mirror, out| {
            mirror.tick(now_ms, out);
            was_due = grant.beside(mirror.background_resyncs(), SYNC).give(mirror, out);
        })?;
        if was_due {
            self.count("regions due");
        }
        Ok(())
    }

    fn start_owner(&mut self, seat: usize, config: VolumeConfig) -> Checked {
        let (node, tenant) = (self.seats[seat].node, self.seats[seat].tenant);
        let base = self.profile.base;
        let limits = Limits {
            ops: base.depth + 1,
            edges: 2,
            sync: SYNC,
            unstable_bytes: 1 << 20,
            io_timeout_ms: base.io_timeout_ms,
            scrub_ms: base.scrub_ms,
            deadline_ms: base.pace.deadline_ms(),
            compare_ms: base.compare_ms,
            prepare: base.prepare(),
            versions: base.versions(),
            cold_ms: base.cold_ms,
            ripen_ms: base.cold_ms,
            away_ms: 30_000,
            old_copy_ms: 30_000,
            keep_zeros_ms: base.keep_zeros_ms,
            ..Limits::default()
        };
        let id = self.fresh();
        note!(
            self,
            "owner {id} of volume {tenant} on node {node} generation {}",
            config.generation.0
        );
        self.mark(&[7, self.now, id, node as u64, u64::from(config.generation.0)]);
        if self
            .owners
            .values()
            .any(|owner| self.seats[owner.seat].tenant == tenant && owner.generation < config.generation.0)
        {
            self.count("new owner beside an old one");
        }
        let generation = config.generation.0;
        let size = config.size;
        let mut mirror = Mirror::new(config, limits);
        // As after a restart in place.
        if self.moves.is_some() && self.seats[seat].guest && self.random.one_in(2) {
            mirror.hurry();
        }
        let up = BTreeSet::new();
        self.owners.insert(
            id,
            Owner {
                seat,
                generation,
                mirror,
                size,
                bases: Vec::new(),
                up,
                attached: false,
                detaching: None,
                ending: None,
                proposing: false,
                renewal: Renewal::No,
                old_guest: self.seats[seat].guest,
            },
        );
        self.seats[seat].owner = Some(id);
        let now_ms = self.sites[node].clock(self.now) / 1000;
        self.mirror(id, |mirror, out| mirror.tick(now_ms, out))?;
        let near: Vec<usize> = (0..self.drives.len())
            .filter(|&d| self.drives[d].node == node && self.drives[d].store.is_some())
            .collect();
        for drive in near {
            self.disk_up(id, drive, true)?;
        }
        let far: Vec<usize> = self
            .links
            .iter()
            .filter(|((from, _), _)| *from == node)
            .flat_map(|(_, link)| link.up.keys().copied())
            .collect();
        for drive in far {
            self.disk_up(id, drive, false)?;
        }
        self.mirror(id, |mirror, out| mirror.attach(out))?;
        if self.seats[seat].guest {
            self.count("guest outlived the data plane");
            return self.resubmit(seat);
        }
        self.guest_starts(seat);
        Ok(())
    }

    /// Ends an owner, and its guest too if `guest` is true.
    pub(super) fn end_owner(&mut self, id: u64, guest: bool) -> Checked {
        let Some(owner) = self.owners.remove(&id) else {
            return Ok(());
        };
        note!(self, "owner {id} ends, guest too: {guest}");
        let status = owner.mirror.status();
        crate::sim::common::coded::counters(&status.coding).for_each(|(name, count)| self.add(name, count));
        self.add("bytes resynced", status.bytes_synced);
        self.add("blocks adopted", status.blocks_adopted);
        self.add("operations failed", status.errors_io);
        self.add("read repairs", status.read_repairs);
        self.add("blocks repaired by the scrub", status.blocks_repaired);
        if status.blocks_lost > 0 && self.victim.is_some() {
            return Err(format!(
                "{} blocks were lost although one copy was good",
                status.blocks_lost
            ));
        }
        self.add("answers that matched no request", status.answers_odd);
        let (node, seat) = (self.seats[owner.seat].node, owner.seat);
        if self.seats[seat].owner == Some(id) {
            self.seats[seat].owner = None;
        }
        self.drop_requests(id, node);
        // Disks of the same node may still use the mirror's memory.
        self.old_mirrors.push(owner.mirror);
        match guest {
            true => self.guest_dies(seat),
            false => self.remove_answered(seat),
        }
        Ok(())
    }

    pub(super) fn disk_up(&mut self, id: u64, drive: usize, near: bool) -> Checked {
        let Some(owner) = self.owners.get_mut(&id) else {
            return Ok(());
        };
        if !owner.up.insert(drive) {
            return Ok(());
        }
        let uuid = self.drives[drive].uuid;
        self.mirror(id, |mirror, out| mirror.disk_up(uuid, near, out))
    }

    pub(super) fn disk_down(&mut self, id: u64, drive: usize) -> Checked {
        let Some(owner) = self.owners.get_mut(&id) else {
            return Ok(());
        };
        if !owner.up.remove(&drive) {
            return Ok(());
        }
        // Tell the mirror before `set_leased` is called: a lease could let it send a request to that disk.
        let mut out = Vec::new();
        owner.mirror.disk_down(self.drives[drive].uuid, &mut out);
        for effect in out {
            self.carry_out(id, effect)?;
        }
        self.end_if_due(id)
    }

    /// Passes a replica's answer to the mirror of an owner.
    pub(super) fn replied(&mut self, id: u64, drive: usize, request: RequestId, reply: Reply) -> Checked {
        let Some(owner) = self.owners.get(&id) else {
            return Ok(());
        };
        if reply == Reply::Refused(Status::StaleGeneration) {
            let newest = self.record(self.seats[owner.seat].tenant).generation;
            if newest == owner.generation {
                return Err(format!("disk {drive} refuses the newest owner as an old one"));
            }
            self.count("old owner refused");
        }
        note!(
            self,
            "answer to {id} from disk {drive} {request:?} {}",
            crate::sim::common::trace::brief(&reply)
        );
        let read = matches!(reply, Reply::Read { .. });
        if read && !self.may_read_from_one(id) {
            self.count("read needs confirmation");
        }
        self.mirror(id, |mirror, out| mirror.replied(request, reply, out))
    }

    /// Passes the outcome of a proposal to the mirror of an owner.
    pub(super) fn decided(&mut self, id: u64, answer: Answer) -> Checked {
        let outcome = match answer {
            Ok(Applied::Outcome(outcome)) => outcome,
            other => return Err(format!("a proposal was answered by {other:?}")),
        };
        let Some(owner) = self.owners.get_mut(&id) else {
            return Ok(());
        };
        if outcome == Outcome::Fenced && owner.renewal == Renewal::Asked {
            owner.renewal = Renewal::Refused;
            return Ok(());
        }
        owner.proposing = false;
        if outcome == Outcome::Fenced {
            self.count("proposal refused: fenced");
        }
        self.mirror(id, |mirror, out| mirror.decided(outcome, out))
    }

    /// Whether an owner may answer reads from one replica. It needs a lease, and must not have applied that another node owns
    /// the volume.
    pub(super) fn may_read_from_one(&self, id: u64) -> bool {
        let owner = &self.owners[&id];
        let volume = self.seats[owner.seat].volume.as_ref().map(|(volume, _)| volume);
        let mine = volume.is_some_and(|v| v.generation < owner.generation || self.is_of(v, owner));
        mine && self.leased(self.seats[owner.seat].node) || planted::on(Bug::LeaseIgnored)
    }

    /// Calls the mirror of an owner, and carries out its effects. The lease is checked before each call.
    pub(super) fn mirror(
        &mut self,
        id: u64,
        f: impl FnOnce(&mut Mirror, &mut Vec<mirror::Effect>),
    ) -> Checked {
        if !self.owners.contains_key(&id) {
            return Ok(());
        }
        let leased = self.may_read_from_one(id);
        let mut out = Vec::new();
        let owner = self.owners.get_mut(&id).expect("the entry was found above");
        let stale = planted::on(Bug::LeaseLookedAtLate) && self.random.below(40) != 0;
        if !stale {
            owner.mirror.set_leased(leased, &mut out);
        }
        f(&mut owner.mirror, &mut out);
        for effect in out {
            self.carry_out(id, effect)?;
        }
        self.end_if_due(id)
    }

    fn carry_out(&mut self, id: u64, effect: mirror::Effect) -> Checked {
        let Some(owner) = self.owners.get_mut(&id) else {
            return Ok(());
        };
        let (node, tenant, seat) = (
            self.seats[owner.seat].node,
            self.seats[owner.seat].tenant,
            owner.seat,
        );
        match effect {
            mirror::Effect::Cut(version) => self.propose_cut(id, version),
            mirror::Effect::Send {
                disk,
                id: request,
                header,
                request: what,
            } => {
                let uuid = owner.mirror.disk(disk);
                let drive = self.drive(uuid).ok_or("a request to an unknown disk")?;
                if !self.owners[&id].up.contains(&drive) {
                    return Err(format!("a request to a disk that is down: {what:?}"));
                }
                let target = self.drives[drive].node;
                if target != node {
                    return self.send_remote(id, (node, target), drive, request, header, what);
                }
                self.send_local(id, drive, request, header, what);
            }
            mirror::Effect::ZeroFill { data, len } => crate::sim::common::op::fill_zeros(data, len),
            mirror::Effect::Copy { from, to, len } => crate::sim::common::op::copy(from, to, len),
            mirror::Effect::Merge { op, head, tail } => {
                let delay = self.random.range(1, 100);
                self.after(
                    delay,
                    Event::Merged {
                        owner: id,
                        op: op.0,
                        head,
                        tail,
                    },
                );
            }
            mirror::Effect::Done {
                op: OpId(op),
                result,
                released,
            } => self.op_done(id, op, result, released)?,
            mirror::Effect::Release { op } => self.op_released(seat, op.0)?,
            mirror::Effect::Propose(proposal) => {
                owner.proposing = true;
                self.propose(
                    node,
                    Command::Propose {
                        name: self.tenants[tenant].name.clone(),
                        proposal,
                    },
                    Purpose::Owner(id),
                );
            }
            mirror::Effect::Attached { power_lost } => {
                owner.attached = true;
                self.owner_attached(id, tenant, power_lost)?;
            }
            mirror::Effect::Abandon { disk } => {
                let uuid = owner.mirror.disk(disk);
                let drive = self.drive(uuid).ok_or("an unknown disk is abandoned")?;
                self.abandon_soon(id, drive);
            }
            mirror::Effect::Fenced => {
                self.count("fenced");
                self.owners
                    .get_mut(&id)
                    .expect("the mirror that sent this effect should exist")
                    .ending = Some(Ending::Fenced);
            }
            mirror::Effect::Failed => {
                self.count("last copy lost writes");
                self.owners
                    .get_mut(&id)
                    .expect("the mirror that sent this effect should exist")
                    .ending = Some(Ending::Failed);
            }
            mirror::Effect::NewGeneration => self.request_generation(id),
            // The simulator of a node judges these reports.
            mirror::Effect::Damaged(_) => {}
            mirror::Effect::Detached => {
                self.owners
                    .get_mut(&id)
                    .expect("the mirror that sent this effect should exist")
                    .ending = Some(Ending::Detached)
            }
        }
        Ok(())
    }

    /// Judges what an owner reports when it begins to serve.
    fn owner_attached(&mut self, id: u64, tenant: usize, power_lost: bool) -> Checked {
        self.count("attached");
        self.mark(&[8, self.now, id, u64::from(power_lost)]);
        note!(self, "attached {id} power lost: {power_lost}");
        if power_lost {
            self.report_lost_writes(tenant, "at attach")?;
            let owner = self
                .owners
                .get_mut(&id)
                .expect("the mirror that sent this effect should exist");
            if owner.old_guest {
                owner.ending = Some(Ending::Lost);
            }
        }
        Ok(())
    }

    /// Takes a drive away from an owner that has given it up.
    fn abandon_soon(&mut self, id: u64, drive: usize) {
        self.count("abandoned disk");
        // A disk of the owner's node is down only when its last I/O has ended.
        let hangs = self.faulty && self.drives[drive].node == self.seats[self.owners[&id].seat].node;
        let delay = if hangs && self.random.one_in(2) {
            self.random.below(15_000_000)
        } else {
            0
        };
        let entry = &mut self.drives[drive];
        entry.slow_until = entry.slow_until.max(self.now + delay);
        let turn = entry.turn;
        self.after(
            delay,
            Event::Abandon {
                owner: id,
                drive,
                turn,
            },
        );
    }

    /// Ends an owner if its mirror says that it has to end.
    fn end_if_due(&mut self, id: u64) -> Checked {
        let Some(owner) = self.owners.get(&id) else {
            return Ok(());
        };
        let (node, tenant, seat, generation) = (
            self.seats[owner.seat].node,
            self.seats[owner.seat].tenant,
            owner.seat,
            owner.generation,
        );
        let Some(ending) = owner.ending else { return Ok(()) };
        if ending == Ending::Fenced && self.is_of(self.record(tenant), owner) {
            return Err("the owner was fenced although no other node owns the volume".into());
        }
        if ending == Ending::Failed {
            self.report_lost_writes(tenant, "in service")?;
        }
        self.end_owner(id, true)?;
        if ending == Ending::Detached {
            let (name, me) = (self.tenants[tenant].name.clone(), self.sites[node].id);
            let to = self.random.below(self.sites.len() as u64) as usize;
            let command = if self.random.one_in(2) && self.sites[to].gone.is_none() {
                self.count("handed over");
                Command::Handover {
                    name,
                    generation,
                    to: self.sites[to].id,
                }
            } else {
                self.count("released");
                Command::Release {
                    name,
                    node: me,
                    generation,
                }
            };
            let token = self.propose(node, command, Purpose::Nothing);
            self.seats[seat].attaching = Some(token);
        }
        Ok(())
    }

    /// Handles an owner's report that acknowledged writes may be lost. That is a violation unless all in-sync replicas of a
    /// chunk lost power.
    fn report_lost_writes(&mut self, tenant: usize, when: &str) -> Checked {
        let lost = self.tenants[tenant].chunk_lost_power || self.chunk_lost_power(tenant);
        if !lost {
            return Err(format!(
                "acknowledged writes were reported lost {when}, although an in-sync replica kept its power"
            ));
        }
        self.count("all in-sync replicas of a chunk lost power");
        if self.profile.base.volatile {
            self.clock += 1;
            self.tenants[tenant].checker.power_lost(self.clock);
        }
        Ok(())
    }

    /// Whether some chunk has lost power: all of its in-sync replicas, since their power cycle was recorded.
    pub(super) fn chunk_lost_power(&self, tenant: usize) -> bool {
        let lost = |slot: &Replica| {
            let drive = self.drive(slot.disk.0);
            drive.is_none_or(|d| self.drives[d].span.0 != slot.power)
        };
        let in_sync = |slot: &&Replica| slot.state == ReplicaState::InSync;
        let mut lists = self.record(tenant).chunks.lists();
        lists.any(|(slots, _)| slots.iter().filter(in_sync).all(lost))
    }

    /// Takes a disk from an owner because it has not answered for too long. Later answers are ignored.
    pub(super) fn abandon(&mut self, id: u64, drive: usize, turn: u64) -> Checked {
        let Some(owner) = self.owners.get(&id).filter(|owner| owner.up.contains(&drive)) else {
            return Ok(());
        };
        let (node, target) = (self.seats[owner.seat].node, self.drives[drive].node);
        match target == node {
            // The disk has failed by itself meanwhile, and was opened again.
            true if self.drives[drive].turn != turn => Ok(()),
            true => self.lose_drive(drive, false),
            false => self.abandon_remote(id, node, target, drive),
        }
    }

    /// The owner of the newest generation, if it serves the volume.
    pub(super) fn serving(&self, tenant: usize) -> Option<u64> {
        let volume = self.record(tenant);
        let found = self
            .owners
            .iter()
            .filter(|(_, owner)| self.seats[owner.seat].tenant == tenant)
            .find(|(_, owner)| owner.generation == volume.generation || self.is_of(volume, owner))?;
        (found.1.mirror.phase() == Phase::Serving).then_some(*found.0)
    }

    /// Reports to the cluster that a disk was opened.
    pub(super) fn report_boot(&mut self, drive: usize) {
        let entry = &self.drives[drive];
        let command = Command::DiskUp {
            disk: entry.uuid,
            boot: entry.boot.0,
            // Positions exist since format 7.
            position: match self.profile.older {
                0 => Position::default(),
                _ => entry.opened,
            },
        };
        let node = entry.node;
        self.propose(node, command, Purpose::Boot(drive));
    }
}
