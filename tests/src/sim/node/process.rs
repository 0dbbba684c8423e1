//! The faults of a node: disks, the process of the data plane and the power fail and return. The agent moves replicas.

use std::collections::BTreeSet;

use unibody_dataplane::config::{Change, Replica, ReplicaState, VolumeConfig};
use unibody_dataplane::ids::{DiskUuid, EXTENT, PowerId};
use unibody_dataplane::mirror::{Limits, Mirror, Phase};
use unibody_dataplane::store::layout::Layout;
use unibody_dataplane::store::{OpenError, OpenOptions, OpenReport, Store};
use unibody_state::planner::Placer;
use unibody_state::{Applied, Command, Disk, NodeId};

use super::World;
use super::event::Event;
use crate::sim::common::profile::Damage;
use crate::sim::common::run::{Checked, note};

impl World {
    /// Starts the data plane: opens its disks, attaches the volume, and submits the guest's operations in flight again.
    pub(super) fn start(&mut self, owner: u64) -> Checked {
        if owner != self.owner || self.mirror.is_some() {
            return Ok(());
        }
        note!(self, "start {owner}");
        self.mark(&[6, self.now, owner]);
        self.restarting = 0;
        self.replace_by_image();
        // A disk that cannot be opened is replaced, which adds another one.
        let mut next = 0..;
        while let Some(node) = next.next().filter(|node| *node < self.nodes.len()) {
            if self.faulty && self.random.one_in(self.profile.absent) {
                self.count("disk away at the start");
                let boot = self.nodes[node].boot;
                let delay = self.random.range(1_000, 6_000_000);
                self.after(delay, Event::Open { node, boot });
                continue;
            }
            self.open_disk(node)?;
        }
        self.restore_state()?;
        self.for_owners(Self::start_owner)?;
        self.tell_bases(true)?;
        self.resubmit()
    }

    fn start_owner(&mut self) -> Checked {
        let attach = Command::Attach {
            name: self.name.clone(),
            node: NodeId::LOCAL,
            generation: self.control.volumes[&self.name].generation,
        };
        let Ok(Applied::Volume(config)) = self.control.apply(&attach) else {
            return Err("the control state refused an owner".into());
        };
        let limits = Limits {
            ops: self.profile.depth + 1,
            edges: 2,
            sync: 2,
            unstable_bytes: 1 << 20,
            scrub_ms: self.profile.scrub_ms,
            deadline_ms: self.profile.pace.deadline_ms(),
            compare_ms: self.profile.compare_ms,
            io_timeout_ms: self.profile.io_timeout_ms,
            prepare: self.profile.prepare(),
            versions: self.profile.versions(),
            cold_ms: self.profile.cold_ms,
            ripen_ms: self.profile.cold_ms,
            away_ms: 30_000,
            old_copy_ms: 30_000,
            keep_zeros_ms: self.profile.keep_zeros_ms,
            ..Limits::default()
        };
        self.mirror = Some(Mirror::new(*config, limits));
        let now_ms = self.now / 1000;
        self.mirror(|mirror, out| mirror.tick(now_ms, out))?;
        for node in 0..self.nodes.len() {
            if self.nodes[node].store.is_some() && self.nodes[node].up {
                let uuid = self.nodes[node].uuid;
                self.mirror(|mirror, out| mirror.disk_up(uuid, true, out))?;
            }
        }
        self.mirror(|mirror, out| mirror.attach(out))
    }

    /// Gives the owner its next generation.
    pub(super) fn renew(&mut self, owner: u64) -> Checked {
        if owner != self.owner || self.mirror.is_none() {
            return Ok(());
        }
        let attach = Command::Attach {
            name: self.name.clone(),
            node: NodeId::LOCAL,
            generation: self.control.volumes[&self.name].generation,
        };
        let Ok(Applied::Volume(config)) = self.control.apply(&attach) else {
            return Err("the control state refused the next generation".into());
        };
        self.count("generation renewed");
        self.mirror(|mirror, out| mirror.renewed(*config, out))
    }

    /// Opens a disk and tells the mirror, if there is one.
    pub(super) fn open_disk(&mut self, node: usize) -> Checked {
        let (boot, crashing) = (
            self.new_boot(),
            self.faulty && self.random.one_in(self.profile.open_crash),
        );
        let calls = self.random.below(120);
        let entry = &mut self.nodes[node];
        if entry.gone || entry.store.is_some() {
            return Ok(());
        }
        entry.older = None;
        entry.boot += 1;
        entry.line += 1;
        if entry.disk.needs_new_power_cycle() {
            entry.power = PowerId(self.random.name());
        }
        entry.disk.set_fuse(crashing.then_some(calls));
        let options = OpenOptions {
            boot,
            power: entry.power,
            cache_bytes: self.profile.cache_bytes,
            recorded: entry.position,
            upgrade: !self.profile.has_old_disks(),
            accepted: self.control.disks[&Disk(entry.uuid)].older,
            min_seals: self.control.min_seals(Disk(entry.uuid)),
        };
        let opened = Store::open(&mut entry.disk, &options);
        let blown = entry.disk.blown();
        entry.disk.set_fuse(None);
        match opened {
            Ok((store, report)) => self.opened(node, store, &report),
            Err(OpenError::Older { found, recorded })
                if self.nodes[node].replaced
                    || self.profile.damage == Damage::Within && node == self.victim =>
            {
                note!(self, "disk {node} is an older copy");
                self.count("older copy refused");
                (self.nodes[node].older, self.nodes[node].position) = (Some(found), recorded);
                Ok(())
            }
            Err(error) if blown => {
                note!(self, "open {node} crashed: {error}");
                self.count("crash while opening");
                if self.random.one_in(3) && self.profile.power != 0 {
                    self.cut_power(node);
                }
                let boot = self.nodes[node].boot;
                let delay = self.random.range(1_000, 300_000);
                self.after(delay, Event::Open { node, boot });
                Ok(())
            }
            Err(error) => {
                if self.profile.damage == Damage::Within && node == self.victim {
                    self.count("disk beyond opening");
                    self.replace(node)?;
                    if !self.nodes[node].gone {
                        // The operator waits for a safe moment.
                        let boot = self.nodes[node].boot;
                        self.after(30_000_000, Event::Open { node, boot });
                    }
                    return Ok(());
                }
                Err(format!("disk {node} does not open: {error}"))
            }
        }
    }

    /// Puts the store of a disk that has opened into service.
    fn opened(&mut self, node: usize, mut store: Store, report: &OpenReport) -> Checked {
        let entry = &mut self.nodes[node];
        if self.profile.has_junk() {
            store.erase_in_background();
        }
        store.set_write_through(self.profile.is_write_through());
        let remembered = store.power() != entry.power;
        entry.position = entry.position.max(store.position());
        let stats = store.stats();
        let usable = stats.capacity_bytes / EXTENT as u64 - stats.quarantined_slots.min(entry.rotten);
        // The guest also writes the last extent of the volume.
        entry.worn_out = usable
            <= self.profile.spread
                * if self.profile.snapshots == 0 {
                    1
                } else {
                    super::snapshots::RECORDS
                };
        entry.store = Some(store);
        (entry.up, entry.cut, entry.failed, entry.batched) = (true, false, false, false);
        (entry.tags, entry.reads) = Default::default();
        note!(self, "open {node} {report:?}");
        self.mark(&[
            7,
            self.now,
            node as u64,
            report.replayed_blocks,
            report.in_doubt_regions,
        ]);
        self.add("journal blocks replayed", report.replayed_blocks);
        self.add("disk with a record of lost writes", u64::from(remembered));
        self.add("regions in doubt", report.in_doubt_regions);
        self.add("clean openings", u64::from(report.clean));
        self.add("damage found at opening", u64::from(!report.damage.is_empty()));
        if !report.damage.is_empty() && self.profile.damage == Damage::None && !self.nodes[node].replaced {
            return Err(format!("disk {node} was found damaged: {:?}", report.damage));
        }
        self.record(node)?;
        let uuid = self.nodes[node].uuid;
        self.mirrors(|mirror, out| mirror.disk_up(uuid, true, out))
    }

    pub(super) fn open(&mut self, node: usize, boot: u64) -> Checked {
        if self.nodes[node].boot != boot || self.mirror.is_none() {
            return Ok(());
        }
        self.drop_store(node, false)?;
        self.return_as_image(node);
        self.open_disk(node)
    }

    fn cut_power(&mut self, node: usize) {
        let power = PowerId(self.random.name());
        let entry = &mut self.nodes[node];
        entry.disk.power_loss(&mut self.random);
        entry.power = power;
        self.power_was_lost = true;
    }

    /// Ends the store of a disk, and its I/O in flight. With `power` the disk loses its power.
    pub(super) fn drop_store(&mut self, node: usize, power: bool) -> Checked {
        if power {
            self.cut_power(node);
        } else {
            self.nodes[node].disk.kill(&mut self.random);
        }
        let entry = &mut self.nodes[node];
        let up = std::mem::take(&mut entry.up);
        entry.store = None;
        entry.boot += 1;
        entry.line += 1;
        (entry.cut, entry.stuck, entry.failed, entry.batched) = (false, false, false, false);
        (entry.tags, entry.reads) = Default::default();
        let uuid = entry.uuid;
        if up {
            self.mirrors(|mirror, out| mirror.disk_down(uuid, out))?;
        }
        Ok(())
    }

    /// Takes a disk away for a while. With `power` it also loses its power.
    pub(super) fn lose_disk(&mut self, node: usize, power: bool) -> Checked {
        if self.nodes[node].store.is_none() || self.nodes[node].gone {
            return Ok(());
        }
        note!(self, "lose disk {node} power={power}");
        self.mark(&[8, self.now, node as u64, u64::from(power)]);
        self.drop_store(node, power)?;
        let boot = self.nodes[node].boot;
        let delay = self.random.range(1_000, 4_000_000);
        self.after(delay, Event::Open { node, boot });
        Ok(())
    }

    /// Breaks the connection between the mirror and a disk.
    fn disconnect(&mut self, node: usize) {
        let entry = &mut self.nodes[node];
        if entry.store.is_none() || !entry.up || entry.cut {
            return;
        }
        entry.cut = true;
        entry.line += 1;
        let line = entry.line;
        self.count("disconnect");
        self.after(1_000, Event::Reach { node, line });
    }

    pub(super) fn reach(&mut self, node: usize, line: u64) -> Checked {
        let entry = &mut self.nodes[node];
        if entry.line != line || entry.store.is_none() {
            return Ok(());
        }
        let uuid = entry.uuid;
        if entry.cut {
            if !entry.tags.is_empty() {
                self.after(5_000, Event::Reach { node, line });
                return Ok(());
            }
            (entry.cut, entry.up) = (false, false);
            // Drop the requests in flight, because the mirror no longer owns their memory.
            entry.line += 1;
            let line = entry.line;
            self.mirrors(|mirror, out| mirror.disk_down(uuid, out))?;
            let delay = self.random.range(1_000, 500_000);
            self.after(delay, Event::Reach { node, line });
            return Ok(());
        }
        if !entry.up {
            entry.up = true;
            self.mirrors(|mirror, out| mirror.disk_up(uuid, true, out))?;
        }
        Ok(())
    }

    /// Kills the data plane, or with `power` cuts the power of the node. With `power` or `guest` the guest dies, too.
    pub(super) fn crash(&mut self, power: bool, guest: bool) -> Checked {
        note!(self, "crash power={power} guest={guest}");
        self.mark(&[9, self.now, u64::from(power)]);
        let power_id = PowerId(self.random.name());
        for entry in &mut self.nodes {
            if power {
                entry.disk.power_loss(&mut self.random);
                entry.power = power_id;
            } else {
                entry.disk.kill(&mut self.random);
            }
        }
        if self.mirror.is_some() {
            self.gather();
        }
        for entry in &mut self.nodes {
            entry.store = None;
            entry.boot += 1;
            entry.line += 1;
            (entry.up, entry.cut, entry.stuck, entry.failed, entry.batched) =
                (false, false, false, false, false);
            (entry.tags, entry.reads) = Default::default();
        }
        self.mirror = None;
        self.snapshots.crashed();
        self.attached = false;
        self.owner += 1;
        if power {
            self.power_was_lost = true;
        }
        self.guest_after_crash(power || guest);
        if power && self.profile.volatile {
            self.clock += 1;
            self.checker.power_lost(self.clock);
        }
        let owner = self.owner;
        let delay = self.random.range(10_000, 500_000);
        self.after(delay, Event::Start { owner });
        Ok(())
    }

    /// A clean restart begins.
    fn restart(&mut self) -> Checked {
        // After a restart, a region with recent writes is in doubt, and damage there cannot be told from a torn write. In
        // runs where that must not happen, the restart waits until no region is unsettled.
        let strict = self.profile.damage == Damage::Beyond;
        let ready = self.mirror.as_ref().is_some_and(|mirror| {
            mirror.phase() == Phase::Serving && !(strict && mirror.status().regions_unsettled > 0)
        });
        let is_unsettled =
            |mirror: &Mirror| mirror.phase() != Phase::Serving || mirror.status().regions_unsettled > 0;
        if self.restarting > 0 || !ready || strict && self.snapshots.owners().any(is_unsettled) {
            return Ok(());
        }
        self.count("clean restart");
        self.restarting = 1;
        let owner = self.owner;
        let attempts = if strict { 3_000 } else { 500 };
        self.after(10_000, Event::Restart { owner, attempts });
        self.mirrors(Mirror::detach)
    }

    pub(super) fn continue_restart(&mut self, owner: u64, attempts: u64) -> Checked {
        if owner != self.owner {
            return Ok(());
        }
        let detached = self
            .mirror
            .as_ref()
            .is_some_and(|mirror| mirror.phase() == Phase::Detached)
            && self
                .snapshots
                .owners()
                .all(|mirror| mirror.phase() == Phase::Detached);
        if detached && self.restarting == 1 {
            self.restarting = 2;
            for node in 0..self.nodes.len() {
                self.store(node, |store, out| store.close(out))?;
            }
        }
        let closed = self.nodes.iter().all(|node| node.store.is_none() || node.failed);
        if detached && closed && self.restarting == 2 || attempts == 0 {
            self.count(if attempts == 0 {
                "impatient restart"
            } else {
                "closed"
            });
            return self.crash(false, false);
        }
        self.after(
            10_000,
            Event::Restart {
                owner,
                attempts: attempts - 1,
            },
        );
        Ok(())
    }

    /// Replaces a disk by an empty one, if every chunk on it has another replica.
    pub(super) fn replace(&mut self, node: usize) -> Checked {
        let (uuid, serving) = (self.nodes[node].uuid, |world: &Self, disk| {
            world.node(disk).is_some_and(|n| {
                let entry = &world.nodes[n];
                let is_there = !entry.gone && !entry.replaced;
                is_there && (entry.store.is_some() && entry.up && !entry.failed || world.mirror.is_none())
            })
        });
        let configs = self.configs();
        let safe = configs.iter().flat_map(|config| &config.chunks).all(|slots| {
            !slots.iter().any(|slot| slot.disk == uuid)
                || slots.iter().any(|slot| {
                    slot.disk != uuid && slot.state == ReplicaState::InSync && serving(self, slot.disk)
                })
        });
        let safe = safe && self.has_enough_columns(Disk(uuid), |disk| serving(self, disk.0));
        if !safe || self.nodes[node].gone || self.nodes.len() > 8.max(self.profile.disks as usize + 3) {
            return Ok(());
        }
        note!(self, "replace {node}");
        self.count("disk replaced");
        self.drop_store(node, false)?;
        self.nodes[node].gone = true;
        let out = Command::DiskOut {
            disk: uuid,
            lost: false,
        };
        self.control.apply(&out).map_err(|e| e.to_string())?;
        let profile = self.profile;
        let fresh = Self::fresh_node(&profile, &mut self.random, &mut self.control);
        self.nodes.push(fresh);
        if self.mirror.is_some() {
            self.open_disk(self.nodes.len() - 1)?;
        }
        Ok(())
    }

    /// After a rebuilt replica has become in sync, the disk that it was copied from may be destroyed at once.
    pub(super) fn may_lose_source(&mut self, before: &VolumeConfig, command: &Command) {
        let Command::Propose { proposal, .. } = command else {
            return;
        };
        let Change::MarkInSync { disk, chunks, .. } = &proposal.change else {
            return;
        };
        let after = self.config();
        let source = chunks.iter().find_map(|&c| {
            let slots = &before.chunks[c as usize];
            let was = slots.iter().find(|slot| slot.disk == *disk)?;
            let is = after.chunks[c as usize].iter().find(|slot| slot.disk == *disk)?;
            if (was.state, is.state) != (ReplicaState::Rebuilding, ReplicaState::InSync) {
                return None;
            }
            let other = slots
                .iter()
                .find(|slot| slot.state == ReplicaState::InSync && slot.disk != *disk)?;
            Some(other.disk)
        });
        if let Some(disk) = source
            && self.faulty
            && self.random.one_in(self.profile.source_lost)
        {
            let delay = self.random.below(2_000);
            self.after(delay, Event::SourceLost { disk, power: false });
        }
    }

    pub(super) fn source_lost(&mut self, disk: DiskUuid, power: bool) -> Checked {
        if !self.faulty {
            return Ok(());
        }
        if power {
            self.count("power lost");
            return self.crash(true, false);
        }
        let Some(node) = self.node(disk) else {
            return Ok(());
        };
        self.replace(node)?;
        if self.nodes[node].gone {
            self.count("disk copied from destroyed");
            let delay = self.random.below(30_000);
            self.after(delay, Event::SourceLost { disk, power: true });
        }
        Ok(())
    }

    /// Moves replicas away from disks that are out or full.
    pub(super) fn agent(&mut self) -> Checked {
        self.rebuild_older()?;
        let state = &self.control;
        if state.disks_without_space().is_empty() && !self.nodes.iter().any(|node| node.gone) {
            return Ok(());
        }
        self.for_owners(Self::move_replicas)
    }

    fn move_replicas(&mut self) -> Checked {
        for node in 0..self.nodes.len() {
            let uuid = self.nodes[node].uuid;
            let volume = &self.control.volumes[&self.name];
            let mut places = Placer::new(&self.control, BTreeSet::new());
            let moves = places.plan_stale(volume, uuid, !self.nodes[node].gone);
            if moves.is_empty() {
                continue;
            }
            let command = Command::Move {
                name: self.name.clone(),
                generation: volume.generation,
                config: volume.config,
                from: uuid,
                to: moves,
            };
            note!(self, "{command:?}");
            self.count("replicas moved");
            let Ok(Applied::Volume(config)) = self.control.apply(&command) else {
                return Err("the control state refused what its planner proposed".into());
            };
            self.mirror(|mirror, out| mirror.reconfigured(*config, out))?;
        }
        Ok(())
    }

    /// Draws the faults of the next ten milliseconds.
    pub(super) fn fault(&mut self) -> Checked {
        if !self.faulty {
            return Ok(());
        }
        self.after(10_000, Event::Fault);
        self.draw_faults(10)
    }

    /// Draws the faults of so many milliseconds, and lets them happen now.
    pub(super) fn draw_faults(&mut self, ms: u64) -> Checked {
        let mut p = self.profile;
        let node = self.random.below(self.nodes.len() as u64) as usize;
        // If a disk is destroyed and the others lose power before its replicas are committed as stale, no owner may give up
        // the lost writes by itself, and there is no command by which an operator could. So avoid losing power until then.
        let is_lost = |slot: &Replica| {
            slot.state == ReplicaState::InSync && self.node(slot.disk).is_none_or(|n| self.nodes[n].gone)
        };
        let is_any_gone = self.nodes.iter().any(|node| node.gone);
        if is_any_gone
            && self
                .configs()
                .iter()
                .flat_map(|config| config.chunks.lists())
                .flat_map(|(slots, _)| slots)
                .any(is_lost)
        {
            (p.power, p.disk_loss, p.flush_error) = (0, 0, 0);
        }
        let mut happens = |rate: u64| rate != 0 && self.random.below(rate) < ms;
        let (kill, power, restart) = (happens(p.kill), happens(p.power), happens(p.restart));
        let (loss, cut, replace) = (happens(p.disk_loss), happens(p.disconnect), happens(p.replace));
        let (stuck, rot) = (happens(p.stuck), happens(p.rot));
        if rot {
            self.rot();
        }
        if p.older != 0 {
            self.take_image(node);
        }
        if stuck && self.nodes[node].store.is_some() {
            self.count("stuck disk");
            self.nodes[node].stuck = true;
        }
        if cut {
            self.disconnect(node);
        }
        if loss {
            let power = p.power != 0 && self.random.one_in(2);
            self.count(if power { "disk lost power" } else { "disk lost" });
            self.lose_disk(node, power)?;
        }
        if replace {
            self.replace(node)?;
        }
        if restart {
            self.restart()?;
        }
        // Most crashes happen while the volume is served, and some during an attach.
        if (kill || power) && (self.attached || self.random.one_in(8)) {
            self.count(if power { "power lost" } else { "killed" });
            self.crash(power, false)?;
        }
        Ok(())
    }

    /// Damages a block, within the limits of the profile.
    fn rot(&mut self) {
        let within = self.profile.damage == Damage::Within;
        let node = if within {
            self.victim
        } else {
            self.random.below(self.nodes.len() as u64) as usize
        };
        let entry = &mut self.nodes[node];
        if entry.gone {
            return;
        }
        let layout = Layout::plan(
            entry.uuid.0,
            self.profile.disk_bytes,
            Some(self.profile.journal_bytes),
        );
        let layout = layout.expect("the disk should have been formatted with this layout");
        let data = layout.data / 4096..layout.mark / 4096;
        // Unless the other disks keep good copies, only data and its records are damaged.
        let range = match self.random.one_in(3) {
            _ if self.profile.damage == Damage::Records => layout.records / 4096..data.start,
            true if within => 0..u64::MAX,
            true => layout.records / 4096..data.end,
            false => data.clone(),
        };
        // The log is damaged only where all metadata is, and not for good.
        let spares_log = range.start > 0 || self.profile.weak > 0;
        let used: Vec<u64> = entry
            .disk
            .used()
            .into_iter()
            .filter(|block| range.contains(block))
            .filter(|&block| !(spares_log && entry.disk.is_in_log(block)))
            .collect();
        if used.is_empty() {
            return;
        }
        let block = used[self.random.below(used.len() as u64) as usize];
        if within && self.profile.weak > 0 {
            if data.contains(&block) && self.weak < self.profile.weak {
                note!(self, "weak {node} {block:x}");
                self.weak += 1;
                self.nodes[node].disk.weaken(block);
                self.count("weak block");
            }
            return;
        }
        note!(self, "rot {node} {block:x}");
        self.nodes[node].rotten += u64::from(!data.contains(&block));
        let fault = self.nodes[node]
            .disk
            .decay(block, data.contains(&block), &mut self.random);
        self.count(fault);
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self) {
        note!(self, "heal");
        self.faulty = false;
        for entry in &mut self.nodes {
            entry.stuck = false;
        }
    }

    /// Adds the counters of the code under test to the statistics. To be called before that code is dropped.
    pub(super) fn gather(&mut self) {
        let Some(mirror) = &self.mirror else { return };
        let status = mirror.status();
        crate::sim::common::coded::counters(&status.coding).for_each(|(name, count)| self.add(name, count));
        self.add("read repairs", status.read_repairs);
        self.add("blocks adopted", status.blocks_adopted);
        self.add("blocks lost", status.blocks_lost);
        self.add("operations timed out", status.errors_timeout);
        self.add("operations out of space", status.errors_no_space);
        self.add("operations failed", status.errors_io);
        self.add("bytes resynced", status.bytes_synced);
        for node in 0..self.nodes.len() {
            let Some(stats) = self.nodes[node].store.as_ref().map(Store::stats) else {
                continue;
            };
            self.add("checkpoints", stats.checkpoints);
            self.add("chunks marked clean", stats.cleaned);
            self.add("slots freed", stats.freed);
            self.add("checksum mismatches", stats.mismatches);
            self.add("carried writes", stats.carried);
            self.add("log blocks", stats.log_blocks);
            self.add("record pages loaded", stats.cache_misses);
            self.add("device flushes", stats.device_flushes);
        }
    }
}
