//! The faults of a cluster: disks, processes and power fail and return, connections are cut, and processes pause.

use std::ops::Range;

use unibody_dataplane::ids::{BLOCK, BootId, PowerId};
use unibody_dataplane::mirror::Phase;
use unibody_dataplane::store::layout::Layout;
use unibody_dataplane::store::{OpenError, OpenOptions, Store};
use unibody_state::{Command, Disk, ReplicaState};

use super::network::Ailment;
use super::{Cluster, Event};
use crate::sim::common::run::{Checked, note};

/// What the faults of one moment hit.
struct Targets {
    node: usize,
    drive: usize,
    /// The drive that is lost for a while.
    lost: usize,
}

impl Cluster {
    /// Starts the process of a node.
    pub(super) fn start(&mut self, node: usize, life: u64) -> Checked {
        if self.sites[node].life != life || self.sites[node].up || self.sites[node].gone.is_some() {
            return Ok(());
        }
        note!(self, "node {node} starts");
        self.mark(&[12, self.now, node as u64]);
        let site = &mut self.sites[node];
        site.up = true;
        site.life += 1;
        (site.lease_until, site.renew_at, site.grant) = (0, 0, None);
        for seat in self.seats_of(node) {
            self.seats[seat].attaching = None;
        }
        for drive in 0..self.drives.len() {
            if self.drives[drive].node == node {
                self.open_drive(drive)?;
            }
        }
        self.start_links(node);
        Ok(())
    }

    pub(super) fn open_drive(&mut self, drive: usize) -> Checked {
        let entry = &self.drives[drive];
        if entry.gone || entry.store.is_some() {
            return Ok(());
        }
        self.return_as_image(drive);
        let entry = &self.drives[drive];
        // If the cluster has no record of the disk, because it was taken out and forgotten, it is treated as a new disk.
        let record = self.raft.state.disks.get(&Disk(entry.uuid));
        let (recorded, accepted) =
            record.map_or_else(Default::default, |record| (record.position, record.older));
        let recorded = self.known_position(drive, recorded);
        let entry = &mut self.drives[drive];
        entry.older = None;
        entry.turn += 1;
        entry.boot = BootId(self.random.name());
        if entry.disk.needs_new_power_cycle() {
            entry.power = PowerId(self.random.name());
        }
        let options = OpenOptions {
            boot: entry.boot,
            power: entry.power,
            cache_bytes: self.profile.base.cache_bytes,
            recorded,
            accepted,
            min_seals: self.raft.state.min_seals(Disk(entry.uuid)),
            upgrade: !self.profile.base.has_old_disks(),
        };
        let (mut store, report) = match Store::open(&mut entry.disk, &options) {
            Err(OpenError::Older { found, recorded }) if entry.replaced => {
                self.found_older(drive, found, recorded);
                return Ok(());
            }
            opened => opened.map_err(|e| format!("disk {drive} does not open: {e}"))?,
        };
        if self.profile.base.has_junk() {
            store.erase_in_background();
        }
        store.set_write_through(self.profile.base.is_write_through());
        (entry.opened, entry.newer) = (store.position(), None);
        entry.position = entry.position.max(entry.opened);
        if !report.damage.is_empty() && !entry.replaced {
            return Err(format!("disk {drive} was found damaged: {:?}", report.damage));
        }
        entry.span = store.power();
        let remembered = entry.span != entry.power;
        entry.store = Some(store);
        (entry.failed, entry.batched) = (false, false);
        let node = entry.node;
        if remembered {
            self.count("disk with a record of lost writes");
        }
        note!(self, "disk {drive} of node {node} opened");
        self.add("journal blocks replayed", report.replayed_blocks);
        self.report_boot(drive);
        self.notify_peers(drive);
        (self.owners_on(node).into_iter()).try_for_each(|owner| self.disk_up(owner, drive, true))
    }

    pub(super) fn open(&mut self, drive: usize, turn: u64) -> Checked {
        if self.drives[drive].turn != turn || !self.sites[self.drives[drive].node].up {
            return Ok(());
        }
        self.open_drive(drive)
    }

    /// Drops a disk's store and its I/O in flight, as in a crash. `Some(id)` also simulates a power loss; `id` is the next
    /// power cycle.
    fn drop_store(&mut self, drive: usize, power: Option<PowerId>) {
        let entry = &mut self.drives[drive];
        match power {
            Some(power) => {
                entry.disk.power_loss(&mut self.random);
                (entry.power, entry.span) = (power, power);
            }
            None => entry.disk.kill(&mut self.random),
        }
        entry.store = None;
        entry.turn += 1;
        (entry.failed, entry.batched) = (false, false);
        entry.jobs.clear();
    }

    /// Takes a disk away for a while. With `power` it also loses its power.
    pub(super) fn lose_drive(&mut self, drive: usize, power: bool) -> Checked {
        if self.drives[drive].store.is_none() {
            return Ok(());
        }
        let power = power.then(|| PowerId(self.random.name()));
        self.drop_store(drive, power);
        self.notify_peers(drive);
        let turn = self.drives[drive].turn;
        let delay = self.random.range(1_000, 4_000_000);
        self.after(delay, Event::Open { drive, turn });
        let mut owners = self.owners_on(self.drives[drive].node).into_iter();
        owners.try_for_each(|owner| self.disk_down(owner, drive))
    }

    /// Kills the process of a node, or with `power` cuts the node's power.
    pub(super) fn stop(&mut self, node: usize, power: bool) -> Checked {
        let site = &mut self.sites[node];
        if !site.up && !power {
            return Ok(());
        }
        note!(self, "node {node} dies, power {power}");
        self.mark(&[13, self.now, node as u64, u64::from(power)]);
        let was_up = std::mem::take(&mut self.sites[node].up);
        let power_id = power.then(|| PowerId(self.random.name()));
        for drive in 0..self.drives.len() {
            if self.drives[drive].node == node {
                self.drop_store(drive, power_id);
            }
        }
        let site = &mut self.sites[node];
        site.life += 1;
        site.paused = 0;
        site.backlog.clear();
        if let Some(power) = power_id {
            site.power = power;
        }
        if was_up {
            self.drop_links(node, !power);
        }
        for owner in self.owners_on(node) {
            self.end_owner(owner, power)?;
        }
        if power {
            self.seats_of(node).for_each(|seat| self.guest_dies(seat));
        }
        let life = self.sites[node].life;
        let most = self.random.pick(&[300_000, 3_000_000, 12_000_000]);
        let delay = self.random.range(10_000, most);
        self.after(delay, Event::Start { node, life });
        Ok(())
    }

    pub(super) fn resume(&mut self, node: usize, pause: u64) -> Checked {
        if self.sites[node].paused != pause {
            return Ok(());
        }
        note!(self, "node {node} goes on");
        self.sites[node].paused = 0;
        while let Some(event) = self.sites[node].backlog.pop_front() {
            self.handle(event)?;
            if self.sites[node].paused != 0 {
                return Ok(());
            }
        }
        for other in (0..self.sites.len()).filter(|&other| other != node) {
            self.unstall(node, other)?;
            self.unstall(other, node)?;
        }
        Ok(())
    }

    fn pause(&mut self, node: usize) {
        if !self.sites[node].running() {
            return;
        }
        let most = self.random.pick(&[500_000, 5_000_000, 15_000_000]);
        let delay = self.random.range(50_000, most);
        self.pause_for(node, delay);
    }

    /// Pauses the process of a node for `delay` microseconds.
    fn pause_for(&mut self, node: usize, delay: u64) {
        self.count("process paused");
        let pause = self.fresh();
        self.sites[node].paused = pause;
        self.after(delay, Event::Resume { node, pause });
    }

    /// Whether the cluster can do without the disks `lost`. Every chunk must have another in-sync replica that is online, and
    /// all nodes must agree on that. No disk may be slow or about to fail: it could be given up soon, which would be a second loss at the same
    /// time.
    pub(super) fn can_lose(&self, lost: &[usize]) -> bool {
        let settled = self.owners.values().all(|owner| {
            let status = owner.mirror.status();
            !owner.proposing && status.lost == 0 && status.phase == Phase::Serving
        });
        let slow = self.drives.iter().any(|drive| drive.slow_until > self.now);
        let online = |uuid| {
            self.drive(uuid)
                .filter(|&d| self.drives[d].store.is_some() && !self.drives[d].failed && !lost.contains(&d))
        };
        let is_lost = |disk: unibody_state::Disk| self.drive(disk.0).is_some_and(|d| lost.contains(&d));
        settled
            && !slow
            && (self.raft.state.volumes.values()).all(|volume| {
                volume
                    .groups_at_risk(is_lost, |disk| online(disk.0).is_some(), 0)
                    .next()
                    .is_none()
            })
            && self.cuts.is_empty()
            && self.raft.proposals.is_empty()
            && self
                .sites
                .iter()
                .all(|site| site.running() || site.gone.is_some())
            && (self.raft.state.volumes.values())
                .flat_map(|volume| volume.chunks.iter())
                .all(|slots| {
                    slots.iter().any(|slot| {
                        // The owner may not have noticed yet that the disk has lost power.
                        let has_all = |d: usize| slot.power == self.drives[d].span.0;
                        slot.state == ReplicaState::InSync && online(slot.disk.0).is_some_and(has_all)
                    })
                })
    }

    /// Destroys a disk, marks it out, and adds an empty one.
    fn destroy(&mut self, drive: usize) -> Checked {
        if self.drives[drive].gone
            || self.drives[drive].store.is_none()
            || self.drives.len() > 12
            || !self.can_lose(&[drive])
        {
            return Ok(());
        }
        note!(self, "disk {drive} destroyed");
        self.count("disk destroyed");
        let node = self.drives[drive].node;
        self.lose_drive(drive, true)?;
        self.drives[drive].gone = true;
        let disk = self.drives[drive].uuid;
        self.commit_now(Command::DiskOut { disk, lost: false });
        self.add_drive(node);
        self.open_drive(self.drives.len() - 1)
    }

    /// Cuts the owner off from all other nodes, which later become reachable one after the other. The owner may be paused for
    /// most of that time.
    fn cut_off_owner(&mut self) {
        let Some(id) = self.serving(self.aim()) else {
            return;
        };
        let owner = self.seats[self.owners[&id].seat].node;
        self.count("owner cut off from all");
        let mut most = self.random.range(12_000_000, 20_000_000);
        if self.random.one_in(2) && self.sites[owner].running() {
            self.pause_for(owner, most);
            most += 4_000_000;
        }
        for other in (0..self.sites.len()).filter(|&other| other != owner) {
            let cut = self.fresh();
            self.cuts
                .insert(cut, (Ailment::Cut, [(owner, other), (other, owner)].into()));
            let delay = most + self.random.below(6_000_000);
            self.after(delay, Event::Mend { cut });
        }
    }

    /// Destroys a node. No other fault happens until its disks have been declared lost.
    fn lose_node(&mut self, node: usize) -> Checked {
        let its_disks: Vec<usize> = (0..self.drives.len())
            .filter(|&d| self.drives[d].node == node)
            .collect();
        if self.sites.iter().any(|site| site.gone.is_some()) || !self.can_lose(&its_disks) {
            return Ok(());
        }
        note!(self, "node {node} is gone for good");
        self.count("node gone for good");
        self.stop(node, true)?;
        self.sites[node].gone = Some(self.now);
        self.loss_pending = true;
        Ok(())
    }

    /// The blocks of a disk that are for data.
    pub(super) fn data(&self, drive: usize) -> Range<u64> {
        let base = self.profile.base;
        let uuid = self.drives[drive].uuid.0;
        let layout = Layout::plan(uuid, base.disk_bytes, Some(base.journal_bytes));
        let layout = layout.expect("the disk should have been formatted with this layout");
        layout.data / BLOCK as u64..layout.mark / BLOCK as u64
    }

    /// Damages some data on the victim.
    fn rot(&mut self) {
        let Some(victim) = self.victim else { return };
        let data = self.data(victim);
        let mut used = self.drives[victim].disk.used();
        let is_log = |block| self.drives[victim].disk.is_in_log(block);
        used.retain(|&block| data.contains(&block) && !is_log(block));
        if used.is_empty() {
            return;
        }
        let block = self.random.pick(&used);
        note!(self, "rot {victim} {block:x}");
        let fault = self.drives[victim].disk.decay(block, true, &mut self.random);
        self.count(fault);
    }

    /// Draws the faults of the next ten milliseconds.
    pub(super) fn fault(&mut self) -> Checked {
        if !self.faulty {
            return Ok(());
        }
        self.after(10_000, Event::Fault);
        if self.loss_pending {
            self.loss_pending = !self.are_losses_declared();
            return Ok(());
        }
        let p = self.profile;
        let Targets { node, drive, lost } = self.draw_targets();
        let mut happens = |rate: u64| rate != 0 && self.random.below(rate) < 10;
        let (kill, power, blackout) = (happens(p.kill), happens(p.power), happens(p.blackout));
        let (pause, cut, isolate, snap) = (
            happens(p.pause),
            happens(p.cut),
            happens(p.isolate),
            happens(p.snap),
        );
        let (leader, stall, leave) = (happens(p.leader), happens(p.stall), happens(p.leave));
        let (loss, destroy, gone) = (happens(p.disk_loss), happens(p.destroy), happens(p.gone));
        if happens(p.base.rot) {
            self.rot();
        }
        let mut happens = |rate: u64| rate != 0 && self.random.below(rate) < 10;
        let (retire, zombie, stuck) = (happens(p.retire), happens(p.zombie), happens(p.base.stuck));
        let (resize, expand, drain) = (happens(p.resize), happens(p.expand), happens(p.drain));
        let older = happens(p.older);
        if happens(p.base.recode) {
            self.recode();
        }
        if p.older != 0 {
            self.take_image(drive);
        }
        if older {
            return self.replace_by_image(drive);
        }
        if stuck && self.drives[drive].store.is_some() {
            self.get_stuck(drive);
        }
        if resize {
            self.resize();
        }
        if expand {
            self.expand(node)?;
            self.change_copies();
        }
        if drain {
            self.drain(node)?;
        }
        if zombie && self.cuts.is_empty() {
            self.cut_off_owner();
        }
        if retire {
            self.retire(drive)?;
        }
        if cut {
            self.start_partition();
        }
        if isolate && !self.sites[node].isolated {
            self.isolate(node);
        }
        if snap {
            self.snap(node);
        }
        if leader {
            self.new_leader()?;
        }
        if stall {
            self.count("no quorum for a while");
            self.raft.stalled_until = self.now + self.random.range(500_000, 20_000_000);
        }
        if leave {
            self.detach_owner()?;
        }
        if loss {
            self.lose_for_a_while(lost)?;
        }
        if destroy {
            self.destroy(drive)?;
        }
        if gone {
            self.lose_node(node)?;
        }
        if pause {
            self.pause(node);
        }
        if kill && self.sites[node].up {
            self.count("process killed");
            self.stop(node, false)?;
        }
        if power && self.sites[node].up {
            self.count("node lost power");
            self.stop(node, true)?;
        }
        if blackout {
            self.black_out()?;
        }
        Ok(())
    }

    fn lose_for_a_while(&mut self, drive: usize) -> Checked {
        let power = self.random.one_in(2);
        self.count(if power { "disk lost power" } else { "disk lost" });
        self.lose_drive(drive, power)
    }

    /// Whether the control state knows of every node that is gone for good.
    fn are_losses_declared(&self) -> bool {
        (0..self.sites.len()).all(|n| self.sites[n].gone.is_none() || self.is_declared_lost(n))
    }

    fn draw_targets(&mut self) -> Targets {
        let node = self.random.below(self.sites.len() as u64) as usize;
        let drive = self.random.below(self.drives.len() as u64) as usize;
        let owner = self
            .serving(self.aim())
            .map(|id| self.seats[self.owners[&id].seat].node);
        // Half of the faults hit the owner's node.
        let node = if self.random.one_in(2) {
            owner.unwrap_or(node)
        } else {
            node
        };
        // In runs with rot, faults of a node and temporary losses of a disk hit the rotting disk, so that the other replicas
        // stay available.
        let (node, lost) = match self.victim {
            Some(victim) => (self.drives[victim].node, victim),
            None => (node, drive),
        };
        Targets { node, drive, lost }
    }

    /// Lets a drive answer nothing for a while.
    fn get_stuck(&mut self, drive: usize) {
        self.count("stuck disk");
        let until = self.now + self.random.range(100_000, 12_000_000);
        let entry = &mut self.drives[drive];
        entry.stuck_until = until;
        entry.slow_until = entry.slow_until.max(until);
    }

    /// Cuts a node off from the quorum for a while.
    fn isolate(&mut self, node: usize) {
        self.count("node cut off from the quorum only");
        self.sites[node].isolated = true;
        let delay = self.random.range(500_000, 15_000_000);
        self.after(delay, Event::Rejoin { node });
    }

    /// Breaks the connection from a node to another.
    fn snap(&mut self, node: usize) {
        let to = (node + 1 + self.random.below(self.sites.len() as u64 - 1) as usize) % self.sites.len();
        if self.sites[node].up {
            self.count("connection broken");
            self.break_connection(node, to);
        }
    }

    /// Asks a serving owner to detach.
    fn detach_owner(&mut self) -> Checked {
        if let Some(id) = self.serving(self.aim())
            && self.sites[self.seats[self.owners[&id].seat].node].running()
        {
            self.count("detach requested");
            self.owners
                .get_mut(&id)
                .expect("the owner that `serving` returned should exist")
                .detaching = Some(self.now);
            self.mirror(id, |mirror, out| mirror.detach(out))?;
        }
        Ok(())
    }

    /// Kills all nodes, or takes their power.
    fn black_out(&mut self) -> Checked {
        let power = self.random.one_in(2);
        self.count(if power {
            "all nodes lost power"
        } else {
            "all nodes killed"
        });
        for node in 0..self.sites.len() {
            if self.sites[node].gone.is_none() {
                self.stop(node, power)?;
            }
        }
        if power {
            self.rescue()?;
        }
        Ok(())
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self) -> Checked {
        note!(self, "heal");
        self.faulty = false;
        self.raft.stalled_until = 0;
        for drive in &mut self.drives {
            drive.stuck_until = 0;
        }
        for node in 0..self.sites.len() {
            self.sites[node].isolated = false;
            let pause = self.sites[node].paused;
            if pause != 0 {
                self.resume(node, pause)?;
            }
        }
        self.end_drains()?;
        let cuts: Vec<u64> = self.cuts.keys().copied().collect();
        for cut in cuts {
            self.end_partition(cut)?;
        }
        Ok(())
    }
}
