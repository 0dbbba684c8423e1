//! Drives the verification of the volumes that this node owns, on a thread that may block.
//!
//! A divergence is saved, then recorded in the control state, and only then corrected. So no copy is lost, and no correction
//! goes unreported. The progress of a pass is recorded only while nothing waits for a correction.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use unibody_dataplane::ids::{DiskUuid, VolumeId};
use unibody_dataplane::mirror::{Correction, Divergence};
use unibody_dataplane::plane::{Pass, Verified, Verifier};
use unibody_state::{Command, Disk, EventKind, Finding, Named, NodeId, State, VerifyCommand, Volume};

use super::{describe, saved};
use crate::volumes::{AnyNode, Failed};

/// Pause between two steps.
pub(crate) const INTERVAL: Duration = Duration::from_millis(500);
/// Pause between two records of progress. Without a pass, the reactors are asked this often for what the scrub has found.
const RECORD_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Keeper {
    verifier: Verifier,
    me: NodeId,
    /// The directory for saved copies.
    dir: PathBuf,
    recorded: Instant,
    /// For each volume whose saved copies are being put back: the owner's generation, the disk, and the number of
    /// corrections before.
    taking: BTreeMap<u32, (u32, Disk, u64)>,
}

/// The index of the copy to keep: one from a disk that the events have never seen away, or else that of the majority, or else
/// the first.
fn choose(state: &State, divergence: &Divergence) -> usize {
    let was_away = |disk: DiskUuid| {
        let node = state
            .disks
            .get(&Disk(disk))
            .and_then(|record| state.nodes.get(&record.node));
        state.events.values().any(|event| {
            event.is(EventKind::DiskFailed) && event.subject == Disk(disk).to_string()
                || event.is(EventKind::NodeLost) && node.is_some_and(|node| node.name == event.subject)
        })
    };
    let copies = &divergence.copies;
    let rank = |&n: &usize| {
        let others = copies.iter().filter(|(_, bytes)| *bytes != copies[n].1);
        (was_away(copies[n].0), others.count())
    };
    (0..copies.len()).min_by_key(rank).unwrap_or(0)
}

impl Keeper {
    /// `node_dir`: the node's directory.
    pub(crate) fn new(verifier: Verifier, me: NodeId, node_dir: &Path) -> Self {
        let dir = node_dir.join("diverged");
        Keeper {
            verifier,
            me,
            dir: std::path::absolute(&dir).unwrap_or(dir),
            recorded: Instant::now(),
            taking: BTreeMap::new(),
        }
    }

    /// Does what is due. What fails is due again at the next step.
    pub(crate) fn step(&mut self, any_node: &dyn AnyNode, state: &State) {
        let owned = || {
            state
                .volumes
                .iter()
                .filter(|(_, volume)| volume.owner == Some(self.me))
        };
        let pass = |volume: &Volume| {
            let verification = &volume.verification;
            (verification.next.is_some() || verification.take.is_some()).then(|| Pass {
                volume: VolumeId(volume.id),
                from: verification.next.map(|next| (verification.pass, next)),
            })
        };
        let passes: Vec<Pass> = owned().filter_map(|(_, volume)| pass(volume)).collect();
        let is_due = self.recorded.elapsed() >= RECORD_INTERVAL;
        if passes.is_empty() && !is_due {
            return;
        }
        let reports = self.verifier.follow(passes);
        let names: BTreeMap<u32, &String> = (owned().filter(|_| !reports.is_empty()))
            .map(|(name, volume)| (volume.id, name))
            .collect();
        for report in &reports {
            if let Some(name) = names.get(&report.volume.0)
                && let Err(error) = self.attend(any_node, state, name, report, is_due)
            {
                tracing::debug!(volume = name, "the verification of volume {name} waits: {error}");
            }
        }
        if is_due {
            self.recorded = Instant::now();
        }
    }

    fn attend(
        &mut self,
        any_node: &dyn AnyNode,
        state: &State,
        name: &str,
        report: &Verified,
        is_due: bool,
    ) -> Result<(), Failed> {
        let volume = &state.volumes[name];
        let (recorded, present) = (&volume.verification, report.verification);
        let commit = |command| {
            let (name, id) = (name.to_owned(), volume.id);
            any_node.commit(Command::Verify(Named { name, id }, command))
        };
        let earlier = recorded.findings.iter().find(|finding| finding.node == self.me);
        if !report.divergences.is_empty() {
            let correct = |divergence: &Divergence| Correction {
                kept: choose(state, divergence),
                divergence: divergence.clone(),
            };
            let corrections: Vec<_> = report.divergences.iter().map(correct).collect();
            let own = || {
                self.dir
                    .join(format!("{name}.{}.{}", volume.id, recorded.acknowledged))
            };
            let dir = earlier.map_or_else(own, |finding| finding.directory.clone().into());
            let mut finding = match self.save(&dir, volume, &report.divergences) {
                Ok(finding) => finding,
                Err(error) => {
                    let why = format!(
                        "volume {name}: blocks differ between its copies, and stay so until they can be saved in {}: {error}",
                        dir.display()
                    );
                    return match recorded.problem {
                        None => commit(VerifyCommand::Stuck(why)),
                        Some(_) => Ok(()),
                    };
                }
            };
            finding
                .kept
                .extend(earlier.into_iter().flat_map(|earlier| &earlier.kept));
            finding.kept.extend(
                corrections
                    .iter()
                    .map(|one| Disk(one.divergence.copies[one.kept].0)),
            );
            commit(VerifyCommand::Found(finding.clone()))?;
            self.verifier.correct(report, corrections);
            if earlier.is_none() {
                any_node.report_as(EventKind::Diverged, name, describe(state, name, &finding));
            }
            return Ok(());
        }
        if present.corrections_left > 0 {
            return Ok(());
        }
        if let Some(disk) = recorded.take {
            let began = self.taking.get(&volume.id);
            if let Some(&(.., before)) = began.filter(|began| (began.0, began.1) == (volume.generation, disk))
            {
                let blocks = present.corrected.saturating_sub(before);
                commit(VerifyCommand::Taken { disk, blocks })?;
                self.taking.remove(&volume.id);
            } else {
                // Copies that are gone, or are on another node by now, count as not put back.
                let load =
                    |finding: &Finding| saved::load(finding.directory.as_ref(), volume.geometry()).ok();
                let take = |divergence: Divergence| {
                    let kept = divergence.copies.iter().position(|(from, _)| *from == disk.0)?;
                    Some(Correction { divergence, kept })
                };
                let saved = earlier.and_then(load).into_iter().flatten();
                self.verifier.correct(report, saved.filter_map(take).collect());
                self.taking
                    .insert(volume.id, (volume.generation, disk, present.corrected));
            }
        }
        let has_moved =
            present.pass == recorded.pass && recorded.next.is_some() && present.next != recorded.next;
        if has_moved && (is_due || present.next.is_none()) {
            let (pass, next) = (present.pass, present.next);
            commit(VerifyCommand::Progress { pass, next })?;
        }
        Ok(())
    }

    /// Saves the copies. Returns a finding of all that the directory has then.
    fn save(&self, dir: &Path, volume: &Volume, divergences: &[Divergence]) -> std::io::Result<Finding> {
        let geometry = volume.geometry();
        saved::save(dir, geometry, divergences)?;
        let blocks = saved::list(dir, geometry)?;
        let addresses = blocks.keys().map(|&place| saved::address(geometry, place));
        Ok(Finding {
            node: self.me,
            directory: dir.display().to_string(),
            blocks: blocks.len() as u64,
            first: addresses.min().unwrap_or(0),
            disks: blocks.into_values().flatten().map(Disk).collect(),
            kept: Default::default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::{BLOCK, Version};
    use unibody_dataplane::mirror::BlockPlace;
    use unibody_state::Event;
    use unibody_state::fixtures::Fixture;

    use super::*;

    #[test]
    fn a_disk_that_was_never_away_wins_then_the_majority_then_the_first() {
        let mut state = Fixture::new().state;
        let kept = |state: &State, bytes: &[u8]| {
            let copies = (1..)
                .map(DiskUuid)
                .zip(bytes.iter().map(|&byte| Box::new([byte; BLOCK])));
            let place = BlockPlace {
                chunk: 0,
                block: 0,
                epoch: Version::ZERO,
            };
            let copies = copies.collect();
            choose(state, &Divergence { place, copies })
        };
        assert_eq!((kept(&state, &[1, 2]), kept(&state, &[1, 2, 2])), (0, 1));
        let failed = |disk| Event {
            time: 0,
            node: "n".into(),
            kind: EventKind::DiskFailed.name().into(),
            subject: Disk(DiskUuid(disk)).to_string(),
            text: String::new(),
            user: String::new(),
        };
        state
            .apply(&Command::RecordEvents(vec![failed(1), failed(2)]))
            .unwrap();
        assert_eq!(kept(&state, &[1, 1, 2]), 2);
    }
}
