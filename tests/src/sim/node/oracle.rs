//! Runs a seed from beginning to end. After the faults have ended, checks that the node heals and that all data is correct.

use std::collections::BTreeSet;

use unibody_dataplane::config::{ReplicaState, VolumeConfig};
use unibody_dataplane::ids::{ChunkKey, DiskUuid, EXTENTS_PER_REGION, Version};
use unibody_dataplane::mirror::{OpKind, Phase};
use unibody_dataplane::replica::{ChunkRef, Header, Reply, Request};
use unibody_dataplane::store::Tag;

use super::World;
use super::event::Event;
use crate::sim::common::coded;
use crate::sim::common::equal::{check_offline, compare_bytes, compare_records};
use crate::sim::common::events::Timeline;
use crate::sim::common::load::reads_of;
use crate::sim::common::profile::Damage;
use crate::sim::common::run::Checked;

/// Virtual time for the node to heal.
const HEAL_MS: u64 = 120_000;
/// Virtual time for the load.
const LOAD_MS: u64 = 900_000;

impl World {
    /// Runs the seed.
    pub(super) fn run(&mut self) -> Checked {
        self.after(0, Event::Start { owner: 0 });
        self.after(1_000, Event::Tick);
        self.after(10_000, Event::Fault);
        self.code_new_volume()?;
        self.begin_slots();
        if self.profile.snapshots != 0 {
            self.after(20_000, Event::Snapshots);
        }
        while self.load.left > 0 {
            self.step()?;
            if self.now > LOAD_MS * 1000 {
                break;
            }
        }
        // A guest that was killed often may not have submitted all its operations.
        self.load.left = 0;
        self.heal_and_check()
    }

    /// Ends the faults, waits until the node has healed, and runs the checks.
    pub(super) fn heal_and_check(&mut self) -> Checked {
        self.heal();
        self.await_healing()?;
        self.read_everything()?;
        self.check_code()?;
        self.check_snapshots()?;
        self.check_repairs()?;
        if self.may_be_full() {
            if self.profile.code.is_some() {
                self.compare_while_full(true)?;
            } else {
                self.compare()?;
            }
            if self.profile.code.is_none() && self.profile.damage == Damage::None {
                // The disks are also checked while they have their data. A torn stripe may have to wait for room.
                self.close_and_check()?;
                self.crash(false, false)?;
                self.await_healing()?;
            }
            self.make_room_and_heal()?;
            self.check_code()?;
        }
        if self.profile.code.is_some() {
            self.await_rest()?;
        }
        self.compare()?;
        self.check_hashes()?;
        self.check_verification()?;
        self.gather();
        self.close_and_check()?;
        self.stats.device_ios = self.nodes.iter().map(|node| node.disk.done).sum();
        Ok(())
    }

    /// Waits until the node has healed, as far as its disks have room.
    pub(super) fn await_healing(&mut self) -> Checked {
        let (until, mut quiet) = (self.now + (HEAL_MS + self.profile.rebuild_ms()) * 1000, 0);
        while quiet < 3 {
            self.pass(1_000_000)?;
            quiet = if self.healed() { quiet + 1 } else { 0 };
            if self.now > until {
                return Err(self.unhealed());
            }
        }
        Ok(())
    }

    pub(super) fn healed(&self) -> bool {
        let Some(mirror) = &self.mirror else { return false };
        let status = mirror.status();
        let ready = status.unavailable == 0 && status.unready == 0;
        let order = status.phase == Phase::Serving && self.guest.ops.is_empty() && ready;
        let is_settled = |mirror: &unibody_dataplane::mirror::Mirror| {
            let status = mirror.status();
            status.phase == Phase::Serving
                && status.unready == 0
                && status.regions_unsettled == 0
                && !status.degraded
        };
        order
            && (self.may_be_full() || self.snapshots.owners().all(is_settled))
            && (self.may_be_full() || !status.degraded && status.regions_unsettled == 0 && self.all_in_sync())
    }

    fn all_in_sync(&self) -> bool {
        (self.control.volumes.values()).all(|volume| coded::is_settled(&self.control, volume))
            && self
                .configs()
                .iter()
                .flat_map(|config| &config.chunks)
                .flatten()
                .all(|slot| slot.state == ReplicaState::InSync)
    }

    pub(super) fn unhealed(&self) -> String {
        let ops: Vec<_> = self.guest.ops.iter().map(|(slot, op)| (*slot, op.kind)).collect();
        let disks: Vec<_> = self
            .nodes
            .iter()
            .map(|n| {
                (
                    n.uuid,
                    n.store.is_some(),
                    n.up,
                    n.gone,
                    n.failed,
                    n.store.as_ref().map(|s| s.idle()),
                )
            })
            .collect();
        format!(
            "not healed {HEAL_MS} ms after the faults ended: operations {ops:?}, mirror {:?}, slots {:?}, columns {:?}, disks {disks:?}",
            self.mirror.as_ref().map(|mirror| mirror.status()),
            self.config().chunks,
            self.config().code
        )
    }

    /// Reads every block that was ever used. The checker compares the data with the block's history.
    pub(super) fn read_everything(&mut self) -> Checked {
        const LATE: &str = "a read after healing was not answered";
        for (first, end) in reads_of(&self.checker.touched()) {
            self.begin(0, OpKind::Read, first, end)?;
            let await_answer = |world: &mut World| {
                world.step_until(60_000_000, LATE, |world| !world.guest.ops.contains_key(&0))
            };
            match await_answer(self) {
                Err(why) if why == LATE && self.may_need_destroyed_column() => {
                    let errors =
                        |world: &World| world.mirror.as_ref().map(|mirror| mirror.status().errors_io);
                    let before = errors(self);
                    self.give_up_destroyed()?;
                    await_answer(self)?;
                    if errors(self) == before {
                        return Err("a read has waited for a column that it did not need".into());
                    }
                }
                answered => answered?,
            }
        }
        Ok(())
    }

    /// Checks that bad blocks were repaired if a read has found them and another replica has their data.
    fn check_repairs(&mut self) -> Checked {
        let until = self.now + 3_000_000;
        while !self.met.is_empty() && self.now < until {
            self.step()?;
        }
        let config = self.config();
        for (node, chunk, extent, block) in std::mem::take(&mut self.met) {
            let slots = &config.chunks[chunk as usize];
            let in_sync = slots.iter().filter(|slot| slot.state == ReplicaState::InSync);
            let uuid = self.nodes[node].uuid;
            let slot = in_sync.clone().find(|slot| slot.disk == uuid);
            let (Some(slot), true, Damage::Within) = (slot, in_sync.count() > 1, self.profile.damage) else {
                continue;
            };
            let key = ChunkKey {
                volume: config.id,
                layer: config.head,
                chunk,
            };
            let request = Request::Digest {
                chunk: ChunkRef {
                    key,
                    incarnation: slot.incarnation,
                },
                region: (usize::from(extent) / EXTENTS_PER_REGION) as u8,
                verify: true,
                epoch: Default::default(),
            };
            self.count("repaired blocks");
            if let Reply::Digest { extents, .. } = self.ask(node, request)?
                && extents[usize::from(extent) % EXTENTS_PER_REGION].bad >> block & 1 == 1
            {
                return Err(format!(
                    "disk {node} chunk {chunk} extent {extent} block {block}: a read found it bad, and it was not repaired"
                ));
            }
        }
        Ok(())
    }

    /// Asks a store directly.
    pub(super) fn ask(&mut self, node: usize, request: Request) -> Result<Reply, String> {
        self.ask_for(&self.config(), node, request)
    }

    fn ask_for(&mut self, config: &VolumeConfig, node: usize, request: Request) -> Result<Reply, String> {
        let header = Header {
            volume: config.id,
            generation: config.generation,
            stable: Version::ZERO,
        };
        self.tag += 1;
        let tag = self.tag;
        self.nodes[node]
            .tags
            .insert(tag, (u64::MAX, unibody_dataplane::mirror::RequestId(0)));
        self.oracle_reply = None;
        self.store(node, |store, out| store.submit(Tag(tag), header, request, out))?;
        let late = format!("disk {node} does not answer");
        self.step_until(60_000_000, &late, |world| world.oracle_reply.is_some())?;
        self.oracle_reply.take().ok_or(late)
    }

    /// Checks that in-sync replicas are equal and have no bad blocks.
    pub(super) fn compare(&mut self) -> Checked {
        let verify = self.profile.damage == Damage::None;
        compare_records(
            &self.config(),
            &self.checker.touched(),
            verify,
            |disk, request| self.ask_disk(disk, request),
        )?;
        self.compare_bytes()
    }

    pub(super) fn compare_bytes(&mut self) -> Checked {
        compare_bytes(&self.config(), &self.checker.touched(), |disk, request| {
            self.ask_disk(disk, request)
        })
    }

    pub(super) fn ask_disk(&mut self, disk: DiskUuid, request: Request) -> Result<Reply, String> {
        self.ask(self.node(disk).ok_or("a slot on an unknown disk")?, request)
    }

    /// Drops a volume's orphaned columns, as the agent does.
    fn drop_orphaned_columns(&mut self, config: &VolumeConfig) {
        for node in 0..self.nodes.len() {
            let there = &self.nodes[node];
            let store = there.store.as_ref().filter(|_| !there.failed);
            for column in coded::orphans(&self.control, config.id, there.uuid, store) {
                // If the disk is away, the column stays for the offline check.
                self.ask_for(config, node, Request::Seal)
                    .and_then(|_| self.ask_for(config, node, Request::DropChunk(column)))
                    .ok();
            }
        }
    }

    /// Detaches the volume, closes all disks, and checks each of them offline.
    fn close_and_check(&mut self) -> Checked {
        self.configs()
            .iter()
            .for_each(|config| self.drop_orphaned_columns(config));
        self.mirrors(|mirror, out| mirror.detach(out))?;
        let until = self.now + 60_000_000;
        while self
            .mirror
            .iter()
            .chain(self.snapshots.owners())
            .any(|mirror| mirror.phase() != Phase::Detached)
        {
            self.step()?;
            if self.now > until {
                return Err("the volume does not detach".into());
            }
        }
        let mut closed = BTreeSet::new();
        while self.nodes.iter().any(|node| node.store.is_some() && !node.failed) {
            // A disk that has no replica may still be away, and be opened only now.
            for node in 0..self.nodes.len() {
                if closed.insert((node, self.nodes[node].boot)) {
                    self.store(node, |store, out| store.close(out))?;
                }
            }
            self.step()?;
            if self.now > until + 60_000_000 {
                return Err("a disk does not close".into());
            }
        }
        for (n, node) in self.nodes.iter_mut().enumerate() {
            if node.gone || self.profile.damage != Damage::None {
                continue;
            }
            check_offline(n, &mut node.disk)?;
        }
        Ok(())
    }
}
