//! Replaces the control state by a backup of any age, or rescues it, while the data plane is down.
//!
//! If the backup takes all volumes over, the run goes on with it, and the guest must find all its data. If it holds one back, the
//! operator puts the newer state back. The agent's part is a model of `control/src/agent/disks/recovery/`.

use std::sync::Arc;

use unibody_dataplane::config::{Replica, ReplicaState};
use unibody_dataplane::ids::PowerId;
use unibody_state::{Command, Disk, FoundDisk, Mismatch, Named, RestoredCommand, State};

use super::{Profile, World, coded, snapshots};
use crate::sim::common::copies::{Copies, found, have_heard, rescue};
use crate::sim::common::profile::{Damage, tries};
use crate::sim::common::run::{Checked, note};

/// The backups, and what the disks were told.
#[derive(Default)]
pub(super) struct Backups {
    copies: Copies,
    /// The state is lost instead, and rescued from a ledger that may lag.
    rescues: bool,
}

impl Backups {
    pub(super) fn as_ledgers() -> Self {
        Backups {
            rescues: true,
            ..Backups::default()
        }
    }
}

/// The profile of a seed: in turn with snapshots and with a code, and always with kills. Of the others' seeds, those with
/// damage are passed over, since they do not allow for kills.
pub(super) fn profile(seed: u64) -> Profile {
    let draw = [snapshots::profile, coded::profile][seed as usize % 2];
    let mut profiles = tries(seed % 1_000_000 / 2).map(draw);
    let profile = profiles
        .find(|profile| profile.damage == Damage::None)
        .expect("there is no end of seeds");
    Profile {
        older: 0,
        kill: if profile.kill == 0 { 1_000 } else { profile.kill },
        ..profile
    }
}

fn apply(state: &mut State, command: &Command) -> Checked {
    state
        .apply(command)
        .map_err(|error| format!("{command:?}: {error}"))?;
    state.check().and(state.check_counts())
}

/// What a node does with the disks that it opens.
fn compare(state: &mut State, disks: &[(Disk, FoundDisk)]) -> Checked {
    for (_, FoundDisk { contents, .. }) in disks {
        for command in contents
            .hold(state, state)
            .into_iter()
            .chain(contents.skip_numbers(state))
        {
            apply(state, &command)?;
        }
    }
    for (id, name) in state.volumes.counts().held.clone() {
        let reports = disks
            .iter()
            .map(|(disk, found)| found.contents.report(*disk, &state.volumes[&name]))
            .collect();
        apply(
            state,
            &Command::Restored(RestoredCommand::Report(Named { name, id }, reports)),
        )?;
    }
    Ok(())
}

impl World {
    pub(super) fn follow_state(&mut self) {
        if let Some(backups) = &mut self.backups {
            let stores = self
                .nodes
                .iter_mut()
                .filter_map(|node| Some((node.uuid, node.boot, node.store.as_mut()?)));
            backups.copies.follow(&self.control, stores);
        }
    }

    /// Restores a backup. The disks were just opened, and no volume has an owner yet.
    pub(super) fn restore_state(&mut self) -> Checked {
        let Some(backups) = self
            .backups
            .as_ref()
            .filter(|backups| self.faulty && !backups.copies.states.is_empty())
        else {
            return Ok(());
        };
        let (rescues, count) = (backups.rescues, backups.copies.states.len());
        let mut state = match rescues {
            true => backups.copies.ledger(&mut self.random),
            false => backups.copies.states[self.random.below(count as u64) as usize].clone(),
        };
        let known = self
            .nodes
            .iter()
            .filter(|node| state.disks.contains_key(&Disk(node.uuid)));
        let (gone, there): (Vec<_>, Vec<_>) = known.partition(|node| node.gone);
        let read = there
            .iter()
            .map(|node| Some(found(node.uuid, node.store.as_ref()?)));
        // The volumes would wait for a disk that is away.
        let Some(disks) = read.collect::<Option<Vec<_>>>() else {
            return Ok(());
        };
        if !have_heard(&disks, &self.control) {
            return Ok(());
        }
        if rescues {
            state = rescue(state, &disks)?;
        } else {
            compare(&mut state, &disks)?;
        }
        for node in gone {
            apply(
                &mut state,
                &Command::DiskOut {
                    disk: node.uuid,
                    lost: false,
                },
            )?;
        }
        self.check_later_clones(&state)?;
        if let Some(held) = state.volumes.values().find_map(|volume| volume.held.as_ref()) {
            self.count(
                match held
                    .mismatch
                    .ok_or("a volume waits although all disks have reported")?
                {
                    Mismatch::History | Mismatch::Deleted => "held back for its history",
                    Mismatch::Replicas => "held back for replicas",
                    Mismatch::Columns => "held back for columns",
                },
            );
        } else if state.volumes.keys().eq(self.control.volumes.keys()) {
            self.go_on_with(state)?;
        }
        Ok(())
    }

    /// Whether a restore explains the owner's report of lost power: a backup cannot rule that out. The guest must lose nothing by it.
    pub(super) fn only_suspects_power_loss(&self) -> bool {
        let is_adopted = |slot: &Replica| slot.power == PowerId(1);
        let mut slots = self
            .mirror
            .iter()
            .flat_map(|mirror| mirror.config().chunks.iter().flatten());
        self.backups.is_some() && !self.power_was_lost && slots.any(is_adopted)
    }

    /// Checks that no volume would be served over a version that a clone reads.
    fn check_later_clones(&self, restored: &State) -> Checked {
        for (base, read) in self.control.bases_of(&self.control.volumes[&self.name]) {
            let mut served = restored
                .volumes
                .values()
                .filter(|volume| volume.id == base.id && volume.held.is_none());
            if served.any(|volume| {
                volume
                    .past
                    .retained
                    .iter()
                    .all(|retained| retained.version != read.version)
            }) {
                return Err(format!("volume {} would overwrite what its clone reads", base.id));
            }
        }
        Ok(())
    }

    /// Checks that no disk has a later replica than the one that it is assigned. It would refuse each rebuild.
    fn check_incarnations(&self) -> Checked {
        for node in &self.nodes {
            for (found, _) in node.store.iter().flat_map(|store| store.replicas()) {
                let volumes = self.control.volumes.values();
                let mut assigned =
                    volumes.filter_map(|volume| volume.replica(found.key.chunk, Disk(node.uuid)));
                if assigned.any(|(chunk, _)| chunk.key == found.key && chunk.incarnation < found.incarnation)
                {
                    return Err(format!(
                        "the restored state has an earlier incarnation than {found:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Takes the restored state. The operator replaces the disks that it does not know, and deletes doubtful snapshots.
    fn go_on_with(&mut self, state: State) -> Checked {
        note!(self, "restored {:x?}", state.volumes);
        self.count("state restored");
        let newest = self.config();
        self.control = state;
        self.check_incarnations()?;
        // A backup from before a chunk's first use knows no power cycle, and nothing gives it away if the loss of power took all writes
        // of that chunk. The manual has the guest restarted, so it relies only on flushes.
        let is_new = |slot: &Replica| slot.state == ReplicaState::InSync && slot.power == PowerId::default();
        let was_used = |(restored, newest): (&[Replica], &[Replica])| {
            restored.iter().any(is_new) && !newest.iter().any(is_new)
        };
        if self.power_was_lost && self.config().chunks.iter().zip(&newest.chunks).any(was_used) {
            self.report_lost_writes("at a restore")?;
        }
        for node in 0..self.nodes.len() {
            if !self.nodes[node].gone && !self.control.disks.contains_key(&Disk(self.nodes[node].uuid)) {
                self.drop_store(node, false)?;
                self.nodes[node].gone = true;
                let fresh = Self::fresh_node(&self.profile, &mut self.random, &mut self.control);
                self.nodes.push(fresh);
                self.open_disk(self.nodes.len() - 1)?;
            }
        }
        self.forget_views();
        self.for_owners(|world| {
            let past = Arc::clone(&world.control.volumes[&world.name].past);
            let mut doubtful = past.snapshots().filter(|(_, retained)| retained.doubtful);
            doubtful.try_for_each(|(_, retained)| world.delete(retained.version))
        })
    }
}
