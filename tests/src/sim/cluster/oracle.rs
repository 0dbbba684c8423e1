//! Runs a seed from beginning to end. After the faults have ended, checks that the cluster heals and that all data is correct.

use std::collections::BTreeSet;

use unibody_dataplane::ids::Version;
use unibody_dataplane::mirror::{OpKind, Phase};
use unibody_dataplane::replica::{Header, Reply, Request, Status};
use unibody_state::{Replica, ReplicaState, Volume};

use super::world::NAME;
use super::{Cluster, Event, Job};
use crate::sim::common::coded;
use crate::sim::common::equal::{check_offline, compare_bytes, compare_records, has_no_divergence};
use crate::sim::common::events::Timeline;
use crate::sim::common::load::reads_of;
use crate::sim::common::run::Checked;

/// Virtual time for the cluster to heal.
const HEAL_MS: u64 = 180_000;
/// Further time for each chunk that was added.
const ADDED_CHUNK_MS: u64 = 20_000;
/// Virtual time for the load.
const LOAD_MS: u64 = 120_000;

impl Cluster {
    /// Runs the seed.
    pub(super) fn run(&mut self) -> Checked {
        for node in 0..self.sites.len() {
            let life = self.sites[node].life;
            self.after(0, Event::Start { node, life });
            self.after(1_000 + node as u64, Event::Tick { node });
        }
        self.after(2_000, Event::Elect);
        self.after(1_000_000, Event::Fault);
        while self.load.left > 0 && self.now < LOAD_MS * 1000 {
            self.step()?;
        }
        self.load.left = 0;
        // Wait until the disks of a destroyed node have been declared lost.
        let until = self.now + HEAL_MS * 1000;
        while self.loss_pending {
            if self.now > until {
                return Err(self.unhealed());
            }
            self.step()?;
        }
        self.heal()?;
        // The operator may have added chunks and volumes.
        let chunks = self
            .raft
            .state
            .volumes
            .values()
            .map(|volume| volume.chunks.len() as u64);
        let added = chunks.sum::<u64>() - u64::from(self.profile.base.chunks());
        let heal_ms = HEAL_MS + self.profile.base.rebuild_ms() + added * ADDED_CHUNK_MS;
        self.await_healing(heal_ms)?;
        (0..self.tenants.len()).try_for_each(|tenant| self.read_everything(tenant))?;
        self.wait_for_scrub()?;
        if self.profile.base.code.is_some() && self.profile.base.scrub_ms > 0 {
            // A scrub repairs columns and rewrites stripes, and replicas differ while their records are shed.
            self.pass(3_000 * self.profile.base.scrub_ms)?;
            self.profile.base.scrub_ms = 0;
            self.owners
                .values_mut()
                .for_each(|owner| owner.mirror.stop_scrub());
            self.await_healing(heal_ms)?;
            (0..self.tenants.len()).try_for_each(|tenant| self.read_everything(tenant))?;
        }
        for tenant in 0..self.tenants.len() {
            self.compare(tenant)?;
            self.check_snapshots(tenant)?;
        }
        self.close_and_check()
    }

    fn await_healing(&mut self, most_ms: u64) -> Checked {
        let (until, mut quiet) = (self.now + most_ms * 1000, 0);
        while quiet < 2 {
            self.pass(1_000_000)?;
            quiet = if self.healed() { quiet + 1 } else { 0 };
            if self.now > until {
                return Err(self.unhealed());
            }
        }
        Ok(())
    }

    fn healed(&self) -> bool {
        let alive = self.sites.iter().filter(|site| site.gone.is_none());
        self.owners.len() == self.tenants.len()
            && self.raft.proposals.is_empty()
            && self.raft.revokes_none()
            // A disk that is still slow may yet be given up.
            && self.drives.iter().all(|drive| !drive.failed && drive.slow_until <= self.now)
            && self.seats.iter().all(|seat| seat.ops.is_empty())
            && alive
                .clone()
                .all(|site| site.up && site.applied == self.raft.log.len())
            && (0..self.tenants.len()).all(|tenant| self.is_well(tenant))
    }

    fn is_well(&self, tenant: usize) -> bool {
        let Some(id) = self.serving(tenant) else {
            return false;
        };
        let (status, volume) = (self.owners[&id].mirror.status(), self.record(tenant));
        status.unavailable == 0
            && status.unready == 0
            && !status.degraded
            && status.regions_unsettled == 0
            && coded::is_settled(&self.raft.state, volume)
            && (self.profile.base.scrub_ms > 0 || coded::is_at_rest(&self.owners[&id].mirror))
            && volume.chunks.iter().all(|slots| self.is_redundant(volume, slots))
    }

    /// Whether a chunk has all its replicas, in sync and on disks in service.
    fn is_redundant(&self, volume: &Volume, slots: &[Replica]) -> bool {
        let state = &self.raft.state;
        let is_well = |slot: &Replica| slot.state == ReplicaState::InSync && !state.disks[&slot.disk].out;
        slots.len() == volume.mirror as usize && slots.iter().all(is_well)
    }

    fn unhealed(&self) -> String {
        let owners: Vec<_> = self
            .owners
            .values()
            .map(|o| {
                (
                    self.seats[o.seat].tenant,
                    self.seats[o.seat].node,
                    o.generation,
                    o.mirror.status(),
                )
            })
            .collect();
        let sites: Vec<_> = self.sites.iter().map(|s| (s.up, s.gone, s.applied)).collect();
        format!(
            "not healed {HEAL_MS} ms after the faults ended: owners {owners:?}, nodes {sites:?} of {}, proposals {:?}, volumes {:?}",
            self.raft.log.len(),
            self.raft.proposals,
            self.raft.state.volumes.values().collect::<Vec<_>>()
        )
    }

    /// Reads every block that was ever used. The checker compares the data with the block's history.
    fn read_everything(&mut self, tenant: usize) -> Checked {
        for (first, end) in reads_of(&self.tenants[tenant].checker.touched()) {
            let owner = self
                .serving(tenant)
                .ok_or("the owner ended during the reads after healing")?;
            let seat = self.owners[&owner].seat;
            self.begin(seat, 0, OpKind::Read, first, end)?;
            self.step_until(60_000_000, "a read after healing was not answered", |cluster| {
                !cluster.seats[seat].ops.contains_key(&0)
            })?;
        }
        Ok(())
    }

    /// If the run damages data, waits until a scrub has found no bad blocks on the victim.
    fn wait_for_scrub(&mut self) -> Checked {
        let Some(victim) = self.victim else {
            return Ok(());
        };
        (self.sound, self.looking) = Default::default();
        let late = "the scrub has not covered all regions without finding bad blocks";
        self.step_until(HEAL_MS * 1000, late, |cluster| cluster.is_sound(victim))
    }

    /// Whether every region that the disk should hold was read and had no bad blocks.
    fn is_sound(&self, drive: usize) -> bool {
        let chunks = self.raft.state.volumes[NAME].chunks.iter().zip(0u32..);
        chunks
            .filter(|(slots, _)| {
                let on_drive = |slot: &&Replica| self.drive(slot.disk.0) == Some(drive);
                slots
                    .iter()
                    .find(on_drive)
                    .is_some_and(|slot| slot.state == ReplicaState::InSync)
            })
            .all(|(_, chunk)| self.sound.get(&chunk) == Some(&!0))
    }

    /// Asks a store directly. A store that has not learned the owner's new generation yet refuses the request, so this
    /// repeats it.
    pub(super) fn ask_directly(
        &mut self,
        tenant: usize,
        drive: usize,
        request: Request,
    ) -> Result<Reply, String> {
        let until = self.now + 60_000_000;
        loop {
            let reply = self.answer_of(tenant, drive, request)?;
            if reply != Reply::Refused(Status::StaleGeneration) || self.now > until {
                return Ok(reply);
            }
            self.pass(100_000)?;
        }
    }

    fn answer_of(&mut self, tenant: usize, drive: usize, request: Request) -> Result<Reply, String> {
        let config = self.record(tenant).to_config();
        let header = Header {
            volume: config.id,
            generation: config.generation,
            stable: Version::ZERO,
        };
        self.oracle_reply = None;
        self.ask_store(drive, header, request, Job::Oracle)?;
        let late = format!("disk {drive} does not answer");
        self.step_until(60_000_000, &late, |world| world.oracle_reply.is_some())?;
        self.oracle_reply.take().ok_or(late)
    }

    /// Checks that the replicas are equal and have no bad blocks.
    fn compare(&mut self, tenant: usize) -> Checked {
        let config = self.record(tenant).to_config();
        let touched = self.tenants[tenant].checker.touched();
        compare_records(&config, &touched, true, |disk, request| {
            let drive = self.drive(disk).ok_or("a replica on an unknown disk")?;
            self.ask_directly(tenant, drive, request)
        })?;
        coded::check_stripes(&config, &touched, |disk, request| {
            let drive = self.drive(disk).ok_or("a column on an unknown disk")?;
            self.ask_directly(tenant, drive, request)
        })?;
        let mut mirrors = self.owners.values().map(|owner| &owner.mirror);
        mirrors.try_for_each(has_no_divergence)?;
        compare_bytes(&config, &touched, |disk, request| {
            let drive = self.drive(disk).ok_or("a replica on an unknown disk")?;
            self.ask_directly(tenant, drive, request)
        })
    }

    /// Drops a volume's orphaned columns, as the agent does.
    fn drop_orphaned_columns(&mut self, tenant: usize) {
        let id = self.record(tenant).to_config().id;
        for drive in 0..self.drives.len() {
            let there = &self.drives[drive];
            let store = there.store.as_ref().filter(|_| !there.failed);
            for column in coded::orphans(&self.raft.state, id, there.uuid, store) {
                // If the disk is away, the column stays for the offline check.
                self.answer_of(tenant, drive, Request::Seal)
                    .and_then(|_| self.answer_of(tenant, drive, Request::DropChunk(column)))
                    .ok();
            }
        }
    }

    /// Detaches the volumes, closes all disks, and checks each of them offline.
    fn close_and_check(&mut self) -> Checked {
        (0..self.tenants.len()).for_each(|tenant| self.drop_orphaned_columns(tenant));
        let ids: Option<Vec<u64>> = (0..self.tenants.len())
            .map(|tenant| self.serving(tenant))
            .collect();
        let ids = ids.ok_or("the owner ended before the volume was detached")?;
        for &id in &ids {
            let owner = self
                .owners
                .get_mut(&id)
                .expect("the owner that `serving` returned should exist");
            owner.detaching = Some(self.now);
            self.mirror(id, |mirror, out| mirror.detach(out))?;
        }
        let until = self.now + 60_000_000;
        while (ids.iter().filter_map(|id| self.owners.get(id)))
            .any(|owner| owner.mirror.phase() != Phase::Detached)
        {
            self.step()?;
            if self.now > until {
                return Err("a volume does not detach".into());
            }
        }
        let mut closed = BTreeSet::new();
        while self
            .drives
            .iter()
            .any(|drive| drive.store.is_some() && !drive.failed)
        {
            // Close each disk once per boot. A process that has just started may still open disks here.
            for drive in 0..self.drives.len() {
                let entry = &self.drives[drive];
                if entry.store.is_some() && !entry.failed && closed.insert((drive, entry.turn)) {
                    self.store(drive, |store, out| store.close(out))?;
                }
            }
            self.step()?;
            if self.now > until + 60_000_000 {
                return Err("a disk does not close".into());
            }
        }
        for (n, drive) in self.drives.iter_mut().enumerate() {
            // Damage in a freed slot is never repaired, so the victim may have findings.
            if drive.gone || self.sites[drive.node].gone.is_some() || self.victim == Some(n) {
                continue;
            }
            check_offline(n, &mut drive.disk)?;
        }
        Ok(())
    }
}
