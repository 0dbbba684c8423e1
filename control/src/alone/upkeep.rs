//! What a node by itself does for its disks without being asked, and in a cluster the leader does: replicas move off disks
//! that were replaced or are full, columns are placed, and older copies of disks are rebuilt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use unibody_client::text::chain;
use unibody_dataplane::disk::DiskKind;
use unibody_dataplane::plane::DiskIndex;
use unibody_dataplane::planted::{self, Bug};
use unibody_state::planner::balance::DiskUsage;
use unibody_state::planner::{ObservedState, Placer, balance, evacuate};
use unibody_state::{Command, Disk, State, parts};

use super::Alone;
use crate::agent::Cause;
use crate::agent::disks::partners;
use crate::cluster::leader::balancing;
use crate::disks::{OlderCopy, Phase};
use crate::state_store::StateStore;

/// How often the node checks whether an older copy can be rebuilt, or a replica can leave a full disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The reason that the status shows to an operator. `alone` has the chunks for which the older copy has the only
/// replica in service, and `newer` the disks with newer ones.
fn reason(name: &str, alone: &BTreeMap<String, u64>, newer: &[String]) -> String {
    let mut text = OlderCopy::REASON.to_owned();
    if alone.is_empty() {
        return text + ". Newer copies of everything on it are in service: it will be rebuilt from them";
    }
    let disks = match newer {
        [] => "the newer disk back in its place".to_owned(),
        disks => format!("the newer disk back in its place, or start {}", disks.join(", ")),
    };
    text += &format!(
        ". No newer copy of {} is in service: put {disks}. If the newer copies are gone for good, `unibody disk return {name} --older` continues \
         with the old data: all writes since then are lost",
        parts(alone)
    );
    text
}

impl Alone {
    pub(super) fn keep_up(&mut self, cause: Cause) {
        let state = self.state();
        let without_space = state
            .volumes
            .counts()
            .disks
            .values()
            .map(|load| load.refused)
            .sum();
        let (now, (before, tried)) = (Instant::now(), self.without_space);
        // Another disk may have been added since, or may have space by now.
        if without_space != before || now >= tried + CHECK_INTERVAL {
            self.without_space = (without_space, now);
            for disk in state.disks_without_space() {
                self.move_from(disk, true);
            }
        }
        for (&disk, _) in state.disks.iter().filter(|(_, record)| record.out) {
            if state.has_replicas(disk.0) {
                self.move_from(disk, false);
            } else if self.agent.disks.iter().all(|own| own.uuid != Some(disk.0)) {
                // A disk that is still among the node's disks is not forgotten: if a flag names it at the next start, the
                // node must know that it was replaced.
                self.decide(&[Command::ForgetDisk { disk: disk.0 }]);
            }
        }
        self.follow_layouts(now);
        let due = self
            .agent
            .disks
            .iter()
            .filter(|disk| cause == Cause::Tick && disk.older_due(now));
        for index in due.map(|disk| disk.index).collect::<Vec<_>>() {
            self.agent.disks.get_mut(index).older_at = Some(now + CHECK_INTERVAL);
            self.rebuild_older(index);
        }
    }

    /// Places columns, and moves them and replicas to their classes.
    fn follow_layouts(&mut self, now: Instant) {
        let (view, disks) = (self.store.view(), &self.agent.disks);
        let (state, (seen, at)) = (&*view.state, &self.layouts_followed);
        let is_due = now >= *at + CHECK_INTERVAL;
        if seen.as_ptr() == Arc::as_ptr(&view) && !is_due || !disks.has_caught_up() {
            return;
        }
        self.layouts_followed = (Arc::downgrade(&view), if is_due { now } else { *at });
        if state.volumes.values().any(|volume| {
            volume.is_coded
                || volume
                    .chunks
                    .lists()
                    .any(|(slots, _)| slots.len() > volume.mirror as usize)
                || volume.layout.class.is_some()
        }) {
            let online = disks
                .iter()
                .filter(|disk| disk.phase == Phase::Online && disk.kind != DiskKind::Null);
            let observed = ObservedState {
                online: online.filter_map(|disk| disk.uuid.map(Disk)).collect(),
                usage: DiskUsage {
                    complete: balance::complete(state),
                    ..self.usage()
                },
                ..ObservedState::default()
            };
            // A disk may have been replaced while a replica moved to it.
            let is_ours =
                |command: &Command| matches!(command, Command::Layout(_) | Command::RemoveReplicas { .. });
            self.decide(
                &evacuate::plan(state, &observed)
                    .into_iter()
                    .filter(is_ours)
                    .collect::<Vec<_>>(),
            );
            if is_due {
                self.decide(&balancing::plan(&self.state(), &observed));
            }
        }
    }

    fn usage(&self) -> DiskUsage {
        let (mut usage, shards) = (
            DiskUsage::default(),
            self.agent.context.plane.status_without_volumes(),
        );
        for (index, stats, _) in shards.iter().flat_map(|shard| &shard.disks) {
            if let Some(uuid) = self.agent.disks.get(*index).uuid {
                usage.update(Disk(uuid), stats.capacity_bytes, stats.free_bytes);
            }
        }
        usage
    }

    /// Changes the state, and logs what fails. Returns whether all commands were applied. The agent follows in a later
    /// turn.
    fn decide(&self, commands: &[Command]) -> bool {
        if commands.is_empty() {
            return true;
        }
        let failures = match self.store.execute_all(commands) {
            Ok(outcomes) => outcomes
                .into_iter()
                .filter_map(|outcome| Some(outcome.err()?.to_string()))
                .collect(),
            Err(error) => vec![chain(&error)],
        };
        failures.iter().for_each(|why| tracing::warn!("{why}"));
        if !Arc::ptr_eq(&self.store.view(), &self.agent.view) {
            self.handle.0.wake();
        }
        failures.is_empty()
    }

    /// Moves the replicas that are not in sync off a disk. With `full`, only those for which it had no space.
    fn move_from(&self, from: Disk, full: bool) {
        let state = self.state();
        let mut placer =
            Placer::new(&state, self.excluded(&state, full)).with_offline(self.excluded(&state, false));
        // The record of a volume that waits for a disk stays as it was restored.
        let attached = state
            .volumes
            .iter()
            .filter(|(name, _)| self.agent.volumes.is_attached(name));
        let moves = attached.filter_map(|(name, record)| {
            let to = placer.plan_stale(record, from.0, full);
            (!to.is_empty()).then(|| Command::Move {
                name: name.clone(),
                generation: record.generation,
                config: record.config,
                from: from.0,
                to,
            })
        });
        self.decide(&moves.collect::<Vec<_>>());
    }

    /// The disks that must not get replicas: those not in service and, with `full`, those that are nearly full.
    fn excluded(&self, state: &State, full: bool) -> BTreeSet<Disk> {
        let usage = if full { self.usage() } else { DiskUsage::default() };
        let offline = state
            .disks
            .keys()
            .filter(|disk| !self.agent.disks.is_online(**disk));
        offline.copied().chain(usage.crowded).collect()
    }

    /// Starts the rebuild of an older copy if everything on it has newer replicas in service. Otherwise says in its
    /// status what is needed.
    fn rebuild_older(&mut self, index: DiskIndex) {
        let (disks, state) = (&self.agent.disks, self.state());
        let name = disks.get(index).name.clone();
        // If the disk itself is in service, this copy is not needed.
        let older = disks.get(index).as_older(&state);
        let Some(older) = older.filter(|older| disks.other_copy(index, older.disk).is_none()) else {
            return;
        };
        let alone = self.alone_on(older.disk);
        if !alone.is_empty() || planted::on(Bug::OlderStaysInSync) {
            let absent = partners(&state, older.disk)
                .into_iter()
                .filter(|partner| !disks.is_online(*partner));
            let newer: Vec<String> = absent.map(|partner| disks.name_of(partner)).collect();
            self.agent.disks.get_mut(index).phase = Phase::Failed(reason(&name, &alone, &newer));
        } else if self.decide(&[Command::DiskOlder(older)]) {
            tracing::warn!(
                disk = name,
                "disk {name} is an older copy of itself: all of it is rebuilt from the newer copies"
            );
            // The owners must learn that the disk's replicas are stale before the disk is in service.
            self.agent.reconcile(self.store.view(), Cause::Volumes);
            self.agent.disks.open(&self.agent.context, index);
        }
    }
}
