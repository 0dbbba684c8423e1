//! The key of the ledgers, and the history by which a state is compared with them. Since format 22.
//!
//! Once a recovery key was exported, every change is counted. Counts repeat after a directory was restored from a copy. So each
//! start of a node begins an *era* with a random id, and a state lists the count at which each of its eras began.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::Random;
use crate::{Applied, FORMAT_WITH_ANCESTRY, Refused, State, hex_u128, is_default};

/// A ledger from before these eras is taken for an ancestor.
const ERAS_KEPT: usize = 128;
/// The configurations and numbers of volumes that are skipped if a later state may have used some.
pub(crate) const LEAP: u32 = 1 << 16;

/// A place in the history of a state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Revision {
    /// How often an operator has declared one state the valid one, as a rescue does.
    pub rescues: u32,
    /// The number of changes.
    pub count: u64,
    #[serde(with = "hex_u128")]
    era: u128,
}

/// What another revision is to a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// The state has all its changes, or has superseded it.
    Past,
    /// It has changes that the state lacks.
    Ahead,
    /// A rescue has superseded the state.
    Rescued,
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Recovery {
    /// The newest master key that was exported, by its rotation. It encrypts the ledgers. Without one there are none.
    pub key: Option<u32>,
    /// A ledger is [ahead](Kinship::Ahead), so none is overwritten.
    #[serde(skip_serializing_if = "is_default")]
    pub is_outdated: bool,
    /// The [maker](crate::Ancestry::maker) of this state's branches. The first of them draws it, and each rescue. Since format 24.
    #[serde(rename = "home", skip_serializing_if = "is_default")]
    pub maker: Option<String>,
    rescues: u32,
    count: u64,
    /// The latest eras, each with the count before its first change.
    eras: Arc<Vec<(Random, u64)>>,
}

/// A change of [`Recovery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum RecoveryCommand {
    /// An operator gets the master keys up to this one.
    Export {
        /// See [`Recovery::key`].
        key: u32,
        /// The id of a new era.
        #[serde(with = "hex_u128")]
        era: u128,
        /// Gives up ledgers that are ahead.
        force: bool,
    },
    /// A standalone node has started. In a cluster, `NodeUp` begins the era.
    Started(#[serde(with = "hex_u128")] u128),
    /// A disk has a ledger with this revision. Ignored unless that is ahead.
    Found(Revision),
}

impl Recovery {
    /// The revision of the state.
    pub fn revision(&self) -> Revision {
        Revision {
            rescues: self.rescues,
            count: self.count,
            era: self.eras.last().map_or(0, |(era, _)| era.0),
        }
    }

    /// Compares a revision of the same site with the state.
    pub fn kinship(&self, other: Revision) -> Kinship {
        let ends = self
            .eras
            .iter()
            .skip(1)
            .map(|(_, begin)| *begin)
            .chain([self.count]);
        let is_listed = self
            .eras
            .iter()
            .zip(ends)
            .any(|((era, _), end)| era.0 == other.era && other.count <= end);
        let is_forgotten = self.eras.first().is_some_and(|(_, begin)| other.count <= *begin);
        match other.rescues.cmp(&self.rescues) {
            std::cmp::Ordering::Greater => Kinship::Rescued,
            std::cmp::Ordering::Equal if !is_listed && !is_forgotten => Kinship::Ahead,
            _ => Kinship::Past,
        }
    }

    /// Whether ledgers are written.
    pub fn is_active(&self) -> bool {
        self.key.is_some() && !self.is_outdated
    }

    pub(crate) fn count_change(&mut self) {
        self.count = self.count.saturating_add(self.key.is_some().into());
    }

    pub(crate) fn begin_era(&mut self, id: u128) {
        if self.key.is_some() {
            let eras = Arc::make_mut(&mut self.eras);
            eras.push((Random(id), self.count));
            eras.drain(..eras.len().saturating_sub(ERAS_KEPT));
        }
    }

    /// Makes all earlier ledgers a part of the past. The state that wrote them may still be in use, so this one gets another maker.
    pub(crate) fn supersede(&mut self, format: u32, random: u128) {
        self.maker = (format >= FORMAT_WITH_ANCESTRY).then(|| format!("{:016x}", random as u64));
        (self.rescues, self.is_outdated) = (self.rescues.saturating_add(1), false);
    }

    /// Whether only the count differs.
    pub(crate) fn is_like(&self, other: &Recovery) -> bool {
        *self
            == Recovery {
                count: self.count,
                ..other.clone()
            }
    }

    /// What to tell the operator while [`Recovery::is_outdated`].
    pub const OUTDATED: &str = "the data disks have a newer control state than the one in use, so their ledgers are no longer \
        updated. To get the newer one, stop all nodes and run `unibody cluster rescue`. To give it up, run `unibody cluster \
        recovery-key --force`";
}

impl State {
    pub(crate) fn apply_recovery(&mut self, command: &RecoveryCommand) -> Result<Applied, Refused> {
        let recovery = &mut self.recovery;
        match *command {
            RecoveryCommand::Export { key, era, force } => {
                if !self.keys.disks.contains_key(&key) || Some(key) < recovery.key {
                    return Err(Refused::overtaken("the recovery key"));
                }
                match (recovery.is_outdated, force) {
                    (true, false) => return Err(Refused::Conflict(Recovery::OUTDATED.into())),
                    (true, true) => recovery.supersede(self.format, era),
                    (false, _) => {}
                }
                recovery.key = Some(key);
                recovery.begin_era(era);
            }
            RecoveryCommand::Started(era) => recovery.begin_era(era),
            RecoveryCommand::Found(found) => {
                if !recovery.is_outdated && recovery.kinship(found) == Kinship::Ahead {
                    // The ledgers are protected even if no numbers are left.
                    self.skip_volumes(self.next_volume.saturating_add(LEAP)).ok();
                    self.recovery.is_outdated = true;
                }
            }
        }
        Ok(Applied::Done)
    }
}
