//! Turns the state of a ledger into that of a cluster which goes on with the same data disks.
//!
//! * A ledger may lag behind its disks, so it is compared with their stamps like any `restored` state.
//! * To the disks a rescue is a loss of power. No guest goes on, and no earlier node is trusted.
//! * An absent disk may know later generations, configurations and volumes. Their numbers are skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use unibody_dataplane::store::Position;

use crate::ids::position;
use crate::recovery::revisions::LEAP;
use crate::storage::owners::GENERATIONS_END;
use crate::{
    Command, Disk, DiskContents, FORMAT, Named, NodeId, Refused, Replica, ReplicaState, RestoredCommand,
    Secret, State, Volume,
};

/// [`LEAP`] for generations, of which a volume has few.
const GENERATION_LEAP: u32 = 1 << 10;

/// A disk that takes part in a rescue.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FoundDisk {
    /// How far it has got.
    #[serde(with = "position")]
    pub position: Position,
    /// What it has recorded.
    pub contents: DiskContents,
}

/// What a rescue has to work with.
pub struct Rescue<'a> {
    /// The disks. Those that the state does not know are ignored.
    pub disks: BTreeMap<Disk, &'a FoundDisk>,
    /// The nodes that go on, each with its address. Empty for a standalone node.
    pub nodes: BTreeMap<NodeId, String>,
    /// The cluster's next secret.
    pub secret: Secret,
    /// A random number.
    pub random: u128,
}

/// What a rescue brings back of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeCondition {
    /// Every flushed write.
    Exact,
    /// All its parts are there, but there may have been later writes.
    PerhapsBehind,
    /// Some parts are only on absent disks.
    Incomplete,
}

/// A volume in the report of a rescue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RescuedVolume {
    /// What comes back.
    pub condition: VolumeCondition,
    /// The disks know more of it than the ledgers, and it stays offline until an operator decides.
    pub held_back: bool,
}

fn condition(volume: &Volume, is_present: impl Fn(Disk) -> bool) -> VolumeCondition {
    let counts = |slot: &Replica| slot.state == ReplicaState::InSync;
    let lacks = |slots: &[Replica]| !slots.iter().any(|slot| counts(slot) && is_present(slot.disk));
    if volume.chunks.lists().any(|(slots, _)| lacks(slots))
        || volume
            .groups_at_risk(|disk| !is_present(disk), &is_present, 0)
            .next()
            .is_some()
    {
        VolumeCondition::Incomplete
    } else if volume.held.is_some() || volume.is_on(|disk| !is_present(disk)) {
        VolumeCondition::PerhapsBehind
    } else {
        VolumeCondition::Exact
    }
}

impl State {
    /// The state after a rescue, and what becomes of each volume.
    ///
    /// # Errors
    /// If a node is unknown, or a limit is reached.
    pub fn rescued(
        mut self,
        rescue: &Rescue<'_>,
    ) -> Result<(State, BTreeMap<String, RescuedVolume>), Refused> {
        self.apply(&Command::UseFormat { format: FORMAT })?;
        // An older copy of a disk counts as absent. Its node rebuilds it later.
        let mut present = rescue.disks.clone();
        present.retain(|disk, found| {
            self.disks
                .get(disk)
                .is_some_and(|record| found.position >= record.position)
        });
        self.compare_with(&present)?;
        if !self.nodes.is_empty() {
            self.replace_nodes(rescue, present.keys().copied().collect())?;
        }
        let has_all = self.disks.keys().all(|disk| present.contains_key(disk));
        self.volumes.change_each(
            |_| true,
            |volume| {
                let volume = Arc::make_mut(volume);
                (volume.owner, volume.instance) = (None, rescue.random ^ u128::from(volume.id));
                // Others wait for the absent disks, and must be compared with them.
                if !has_all
                    && volume.held.is_none()
                    && condition(volume, |disk| present.contains_key(&disk)) < VolumeCondition::Incomplete
                {
                    // After a loss of power an owner would wait for every in-sync replica.
                    let moment = volume.next_moment(FORMAT);
                    volume.chunks.change_all(|slots| {
                        slots
                            .iter_mut()
                            .filter(|slot| !present.contains_key(&slot.disk))
                            .for_each(|slot| slot.fall_behind(moment));
                    });
                    volume.config = volume.config.saturating_add(LEAP);
                    volume.generation = (volume.generation + GENERATION_LEAP).min(GENERATIONS_END - 1);
                    volume.renew_stamp();
                }
            },
        );
        self.disks
            .change_each(|_| true, |record| record.distrust = rescue.random);
        if !has_all {
            self.skip_volumes(self.next_volume.saturating_add(LEAP))?;
        }
        self.recovery.supersede(self.format, rescue.random);
        self.recovery.begin_era(rescue.random);
        self.recovery.count_change();
        let tasks = Arc::clone(&self.tasks);
        self.interrupt_tasks();
        self.renew_stamps(&tasks);
        self.update_counts();
        self.take_changed();

        let listed = self
            .volumes
            .iter()
            .filter(|(_, volume)| !volume.past.kept && volume.past.until.is_none());
        let report = listed.map(|(name, _)| {
            let each = self
                .with_bases(name)
                .map(|(_, volume)| condition(volume, |disk| present.contains_key(&disk)));
            let condition = each.fold(VolumeCondition::Exact, Ord::max);
            (
                name.clone(),
                RescuedVolume {
                    condition,
                    held_back: self.is_held(name),
                },
            )
        });
        let report = report.collect();
        Ok((self, report))
    }

    /// Does what nodes do when they open disks that may know more than their state.
    fn compare_with(&mut self, disks: &BTreeMap<Disk, &FoundDisk>) -> Result<(), Refused> {
        let before = self.clone();
        for FoundDisk { contents, .. } in disks.values() {
            for command in [contents.hold(&before, self), contents.skip_numbers(self)]
                .iter()
                .flatten()
            {
                self.apply(command)?;
            }
        }
        for (id, name) in self.volumes.counts().held.clone() {
            if let Some(volume) = self.volumes.get(&name).filter(|volume| volume.held.is_some()) {
                let reports = disks
                    .iter()
                    .map(|(disk, found)| found.contents.report(*disk, volume))
                    .collect();
                self.apply(&Command::Restored(RestoredCommand::Report(
                    Named { name, id },
                    reports,
                )))?;
            }
        }
        Ok(())
    }

    /// Gives the nodes that go on new identities, locks out the others, and takes all VMs off their nodes.
    fn replace_nodes(&mut self, rescue: &Rescue<'_>, disks: BTreeSet<Disk>) -> Result<(), Refused> {
        for (&node, address) in &rescue.nodes {
            let record = self.nodes.get_mut(&node).ok_or(Refused::NoNode(node))?;
            (record.store, record.incarnation) = (rescue.random ^ u128::from(node.0), 0);
            record.addresses = vec![address.clone()];
        }
        self.await_only(rescue.random, rescue.nodes.keys().copied().collect(), disks);
        for (name, vm) in &self.vms.clone() {
            self.place_vm(name, None, vm.epoch)?;
            // A guest that still runs may have a placement that the ledger has missed.
            self.vm_mut(name)?.epoch = vm.epoch.wrapping_add(LEAP);
        }
        for node in Vec::from_iter(self.nodes.keys().copied()) {
            let (keys, is_absent) = (
                &mut Arc::make_mut(&mut self.keys).nodes,
                !rescue.nodes.contains_key(&node),
            );
            if is_absent && self.disks.values().any(|record| record.node == node) {
                keys.entry(node).and_modify(|key| key.public.clear());
                continue;
            }
            keys.remove(&node);
            if is_absent {
                self.nodes.remove(&node);
                self.forget_interfaces(node);
            }
        }
        self.replace_secrets(&BTreeMap::from([(
            self.keys.rotation() + 1,
            rescue.secret.clone(),
        )]))
    }
}
