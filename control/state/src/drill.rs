//! The record of a drill. It is the lock that allows one drill at a time, tells the owners what to cut off, and names what has
//! to be deleted afterwards. So a drill leaves nothing behind, even if its program is killed.
//!
//! Rules:
//! * A drill creates its own volume, in the same command. Only that volume is ever deleted, or rebuilt elsewhere.
//! * A fault begins only while all volumes have all their copies, and no disk or node is being emptied.
//! * It leaves every chunk of the drill's volumes a copy, and those of users two, unless the operator accepts one.
//! * A drill that has ended cuts nothing off, and cannot go on.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use unibody_dataplane::ids::CHUNK;

use super::{Applied, Command, Disk, Refused, Replica, ReplicaState, State, Volume};

/// Most volumes of users in a drill.
pub const DRILL_VOLUMES_MAX: usize = 64;

/// How the drill's volumes are cut off from the disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[schema(as = Cut)]
pub enum Isolation {
    /// They are not: the fault is over, or it is a real one.
    #[default]
    None,
    /// The disks fail.
    Failure,
    /// The disks stop answering.
    Silence,
}

/// What a drill does now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrillStep {
    /// The disks that fail. They are named until they are back.
    pub disks: BTreeSet<Disk>,
    /// How they are cut off.
    pub cut: Isolation,
    /// The replicas of the drill's own volume on them are rebuilt elsewhere.
    pub rebuild: bool,
    /// The number of the pass in which the owners hash all replicas.
    pub hash_pass: Option<u32>,
}

/// The last drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drill {
    /// The name of its own volume, and of its VM if it has one.
    pub name: String,
    /// The number of that volume.
    pub volume: u32,
    /// The numbers of the users' volumes that take part.
    pub others: BTreeSet<u32>,
    /// They may be left with one copy.
    pub accepts_one_copy: bool,
    /// What it does now.
    pub step: DrillStep,
    /// How often its program has shown that it still runs.
    pub renewals: u64,
    /// Why it has ended, if it has.
    pub ended: Option<String>,
    /// Its volume and its VM are deleted.
    pub is_cleaned_up: bool,
}

/// A change of the record of a drill. `name` names the drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[allow(missing_docs)]
pub enum DrillCommand {
    /// Begins a drill with a [`Command::CreateVolume`], whose name it takes.
    Begin {
        create: Box<Command>,
        others: BTreeSet<u32>,
        accepts_one_copy: bool,
    },
    /// Renews the drill, and sets its step if one is given.
    Renew { name: String, step: Option<DrillStep> },
    /// Ends the drill, unless it has ended.
    End { name: String, why: String },
    /// Deletes the volume of a drill that has ended, unless a VM uses it. The leader has deleted the drill's own VM.
    CleanUp { name: String },
}

impl Drill {
    /// Whether the volume takes part.
    pub fn includes(&self, volume: &Volume) -> bool {
        volume.id == self.volume || self.others.contains(&volume.id)
    }

    fn least_copies(&self, volume: &Volume) -> usize {
        match self.others.contains(&volume.id) && !self.accepts_one_copy {
            true => 2,
            false => self.includes(volume).into(),
        }
    }
}

impl State {
    /// The drill that has begun and not ended.
    pub fn running_drill(&self) -> Option<&Drill> {
        self.drill.as_ref().filter(|drill| drill.ended.is_none())
    }

    /// The drill's own volume, unless it was deleted.
    pub fn drill_volume(&self) -> Option<&Volume> {
        let drill = self.drill.as_ref()?;
        self.volume(&drill.name)
            .ok()
            .filter(|volume| volume.id == drill.volume)
    }

    fn drill_mut(&mut self, name: &str) -> Result<&mut Drill, Refused> {
        let drill = self.drill.as_mut().filter(|drill| drill.name == name);
        drill.ok_or_else(|| Refused::Absent(format!("drill {name}")))
    }

    pub(super) fn apply_drill(&mut self, command: &DrillCommand) -> Result<Applied, Refused> {
        match command {
            DrillCommand::Begin {
                create,
                others,
                accepts_one_copy,
            } => {
                let Command::CreateVolume { name, .. } = &**create else {
                    return Err(Refused::Invalid("a drill begins by creating a volume".into()));
                };
                if let Some(drill) = self.drill.as_ref().filter(|drill| !drill.is_cleaned_up) {
                    return Err(Refused::Conflict(format!(
                        "{} is not over: wait for it. If its program has died, it ends within a minute",
                        drill.name
                    )));
                }
                super::check_range(
                    "the number of volumes in a drill",
                    others.len(),
                    0..=DRILL_VOLUMES_MAX,
                )?;
                self.create_volume(create)?;
                self.drill = Some(Drill {
                    name: name.clone(),
                    volume: self.volumes[name].id,
                    others: others.clone(),
                    accepts_one_copy: *accepts_one_copy,
                    step: DrillStep::default(),
                    renewals: 0,
                    ended: None,
                    is_cleaned_up: false,
                });
            }
            DrillCommand::Renew { name, step } => {
                let mut drill = self.drill_mut(name)?.clone();
                if let Some(why) = &drill.ended {
                    return Err(Refused::Conflict(format!("the drill has ended: {why}")));
                }
                if let Some(step) = step {
                    let isolates_anew = step.cut != Isolation::None && drill.step.cut == Isolation::None;
                    if isolates_anew || !step.disks.is_subset(&drill.step.disks) {
                        let reasons = self.drill_refusals(&step.disks, |volume| drill.least_copies(volume));
                        if !reasons.is_empty() {
                            return Err(Refused::stored_conflict(reasons.join("; ")));
                        }
                    }
                    drill.step = step.clone();
                }
                drill.renewals += 1;
                self.drill = Some(drill);
            }
            DrillCommand::End { name, why } => {
                let drill = self.drill_mut(name)?;
                drill.ended.get_or_insert_with(|| why.clone());
                drill.step = DrillStep::default();
            }
            DrillCommand::CleanUp { name } => {
                if self.drill_mut(name)?.ended.is_none() {
                    return Err(Refused::Conflict(format!("{name} has not ended")));
                }
                if self.drill_volume().is_some() && self.vm_using(name).is_none() {
                    self.delete_volume(name, true)?;
                }
                self.drill_mut(name)?.is_cleaned_up = true;
            }
        }
        Ok(Applied::Done)
    }

    /// All reasons why redundancy would not survive a failure of the disks. `least`: the copies that a volume has to keep,
    /// zero if it does not take part.
    pub fn drill_refusals(&self, disks: &BTreeSet<Disk>, least: impl Fn(&Volume) -> usize) -> Vec<String> {
        let unknown = disks.iter().filter(|disk| !self.disks.contains_key(disk));
        let mut reasons: Vec<String> = unknown.map(|disk| format!("there is no disk {disk}")).collect();
        let drained = self.nodes.values().filter(|node| node.drain);
        reasons.extend(
            drained.map(|node| format!("node {} is being drained: wait for that, or end it", node.name)),
        );
        let leaving = self
            .disks
            .iter()
            .filter(|(disk, record)| record.out && self.has_replicas(disk.0));
        reasons.extend(leaving.map(|(disk, _)| format!("disk {disk} is being emptied: wait for that")));
        if let Some((name, _)) = self.volumes.iter().find(|(_, volume)| !volume.is_full()) {
            reasons.push(format!(
                "volume {name} lacks copies: wait until `unibody status` shows all volumes healthy"
            ));
        }
        for (name, volume) in self.volumes.iter().filter(|(_, volume)| least(volume) > 0) {
            let is_left = |slot: &&Replica| slot.state == ReplicaState::InSync && !disks.contains(&slot.disk);
            let bytes_below = |copies: usize| {
                let hit = volume
                    .chunks
                    .iter()
                    .filter(|slots| slots.iter().any(|slot| disks.contains(&slot.disk)));
                let below = hit.filter(|slots| self.domains(slots.iter().filter(is_left)).len() < copies);
                let groups = volume.groups_at_risk(|disk| disks.contains(&disk), |_| true, copies as u32 - 1);
                (below.count().max(groups.map(|group| group.chunks().len()).sum()) as u64 * CHUNK)
                    .min(volume.size)
            };
            match (bytes_below(1), bytes_below(least(volume))) {
                (0, 0) => {}
                (0, bytes) => reasons.push(format!(
                    "up to {} MiB of volume {name} would have one copy during the drill: leave it out, or give \
                     --accept-one-copy",
                    bytes.div_ceil(1 << 20)
                )),
                _ => reasons.push(format!("parts of volume {name} would have no copy: leave it out, or fail other disks")),
            }
        }
        reasons
    }
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::DiskUuid;

    use super::*;
    use crate::fixtures::{DISKS, begin, create_volume, drilled, fault};

    fn refusal(state: &mut State, command: &Command) -> String {
        let before = state.clone();
        let why = state.apply(command).unwrap_err().to_string();
        assert_eq!(*state, before);
        why
    }

    #[test]
    fn a_fault_is_refused_for_each_reason_alone() {
        assert!(
            refusal(&mut drilled(false), &fault(&DISKS[..1])).contains("MiB of volume v would have one copy")
        );
        assert!(refusal(&mut drilled(true), &fault(&DISKS[..2])).contains("volume v would have no copy"));
        assert!(refusal(&mut drilled(true), &fault(&[DiskUuid(9)])).contains("there is no disk"));
        let (disk, volume) = (DISKS[1], &drilled(true).volumes["v"]);
        let stale = Command::MarkReplicasStale {
            name: "v".into(),
            generation: volume.generation,
            config: volume.config,
            disk,
            chunks: vec![0],
        };
        for (trouble, words) in [
            (stale, "v lacks copies"),
            (Command::DiskLeave { disk }, "is being emptied"),
        ] {
            let mut state = drilled(true);
            state.apply(&trouble).unwrap();
            assert!(refusal(&mut state, &fault(&DISKS[2..])).contains(words));
        }
        drilled(true).apply(&fault(&DISKS[..1])).unwrap();
        drilled(false).apply(&fault(&DISKS[2..])).unwrap();
    }

    #[test]
    fn one_drill_runs_at_a_time_and_deletes_only_its_own_volume() {
        let end = Command::Drill(DrillCommand::End {
            name: "d".into(),
            why: "done".into(),
        });
        let clean_up = Command::Drill(DrillCommand::CleanUp { name: "d".into() });
        for is_replaced in [false, true] {
            let mut state = drilled(true);
            state.apply(&fault(&DISKS[..1])).unwrap();
            assert!(refusal(&mut state, &clean_up).contains("not ended"));
            state.apply(&end).unwrap();
            assert_eq!(
                (state.running_drill(), &state.drill.as_ref().unwrap().step),
                (None, &DrillStep::default())
            );
            assert!(refusal(&mut state, &fault(&DISKS[..1])).contains("has ended: done"));
            assert!(refusal(&mut state, &begin("e", true)).contains("d is not over"));
            if is_replaced {
                state.apply(&Command::DeleteVolume { name: "d".into() }).unwrap();
                state.apply_all([create_volume("d", vec![DISKS[..2].to_vec()])]);
            }
            state.apply(&clean_up).unwrap();
            assert_eq!(state.volumes.contains_key("d"), is_replaced);
            assert!(refusal(&mut state, &begin("v", true)).contains("a volume v already"));
            state.apply(&begin("e", true)).unwrap();
        }
    }
}
