//! The rules for the record of a volume's verification: how far its owner has compared the bytes of the replicas, and what
//! has differed. Since format 13.
//!
//! * Programs before this format could leave replicas with different bytes. So the format begins a pass for every volume that
//!   has several copies.
//! * A finding stays until an operator acknowledges it. It begins a pass, unless one is running.
//! * After a finding, no snapshot so far is trusted to show what a backup has read from it. That includes those of clones.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Applied, Disk, EVENT_BYTES_MAX, Named, NodeId, Point, Refused, State, Volume, is_default};

/// The blocks that have differed while one node owned the volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Finding {
    /// The node, which has all their copies.
    pub node: NodeId,
    /// Where it has them.
    pub directory: String,
    /// The number of blocks.
    pub blocks: u64,
    /// The address of the first one, bytes.
    pub first: u64,
    /// The disks that had a copy.
    pub disks: BTreeSet<Disk>,
    /// The disks whose copies were kept.
    pub kept: BTreeSet<Disk>,
}

/// What is known about the equality of a volume's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Verification {
    /// The number of the last pass.
    pub pass: u32,
    /// The region at which it goes on, unless it is complete.
    #[serde(skip_serializing_if = "is_default")]
    pub next: Option<u64>,
    /// The findings that are not acknowledged, at most one for each node.
    #[serde(skip_serializing_if = "is_default")]
    pub findings: Vec<Finding>,
    /// How often findings were acknowledged.
    #[serde(skip_serializing_if = "is_default")]
    pub acknowledged: u32,
    /// Why the owner cannot save the copies of blocks that differ.
    #[serde(skip_serializing_if = "is_default")]
    pub problem: Option<String>,
    /// The disk whose saved copies the owner is to put back.
    #[serde(skip_serializing_if = "is_default")]
    pub take: Option<Disk>,
    /// How many blocks it has put back the last time.
    #[serde(skip_serializing_if = "is_default")]
    pub taken: u64,
    /// Backups of snapshots up to this version may have other bytes than the snapshots.
    #[serde(skip_serializing_if = "is_default")]
    pub distrusted: Point,
}

impl Verification {
    fn begin(&mut self) {
        (self.pass, self.next) = (self.pass.wrapping_add(1).max(1), Some(0));
        self.problem = None;
    }
}

/// A change of a [`Verification`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[allow(missing_docs)]
pub enum VerifyCommand {
    /// Begins the next pass.
    Begin,
    /// The owner has compared all regions below `next`, or all.
    Progress { pass: u32, next: Option<u64> },
    /// The owner has saved the copies of these blocks. It replaces the node's earlier finding.
    Found(Finding),
    /// The owner cannot save copies, for this reason.
    Stuck(String),
    /// Asks the owner to put back the saved copies of a disk.
    Take(Disk),
    /// It has done that for so many blocks.
    Taken { disk: Disk, blocks: u64 },
    /// Forgets the findings.
    Acknowledge,
}

impl State {
    pub(crate) fn verify_all(&mut self) {
        let is_mirrored = |volume: &Arc<Volume>| volume.mirror > 1 && volume.generation > 0;
        self.volumes.change_each(is_mirrored, |volume| {
            Arc::make_mut(&mut Arc::make_mut(volume).verification).begin();
        });
    }

    pub(crate) fn apply_verify(
        &mut self,
        named: &Named,
        command: &VerifyCommand,
    ) -> Result<Applied, Refused> {
        let volume = self.named(named)?;
        let mut new = Verification::clone(&volume.verification);
        match command {
            VerifyCommand::Begin => new.begin(),
            &VerifyCommand::Progress { pass, next } if pass == new.pass => {
                new.next = new.next.zip(next).map(|(before, next)| before.max(next));
                new.problem = None;
            }
            VerifyCommand::Progress { .. } => return Err(Refused::overtaken(&named.name)),
            VerifyCommand::Found(finding) => {
                new.findings.retain(|other| other.node != finding.node);
                crate::check_limit(new.findings.len(), crate::NODES_MAX, "nodes with findings")?;
                new.findings.push(finding.clone());
                new.problem = None;
                if new.next.is_none() {
                    new.begin();
                }
            }
            VerifyCommand::Stuck(why) => {
                new.problem = Some(why[..why.floor_char_boundary(EVENT_BYTES_MAX)].to_owned());
            }
            &VerifyCommand::Take(disk) => {
                self.check_take(&named.name, volume, disk)?;
                (new.take, new.taken) = (Some(disk), 0);
            }
            &VerifyCommand::Taken { disk, blocks } if new.take == Some(disk) => {
                (new.take, new.taken) = (None, blocks);
                let mut findings = new.findings.iter_mut();
                if let Some(finding) =
                    findings.find(|finding| Some(finding.node) == volume.owner && blocks > 0)
                {
                    finding.kept.retain(|_| blocks < finding.blocks);
                    finding.kept.insert(disk);
                }
            }
            VerifyCommand::Taken { .. } => return Err(Refused::overtaken(&named.name)),
            VerifyCommand::Acknowledge => {
                new.acknowledged = new.acknowledged.wrapping_add((!new.findings.is_empty()).into());
                (new.findings, new.take) = (Vec::new(), None);
            }
        }
        self.volume_mut(&named.name)?.verification = Arc::new(new);
        if matches!(command, VerifyCommand::Found(_) | VerifyCommand::Taken { .. }) {
            self.distrust_backups(named.id);
        }
        Ok(Applied::Done)
    }

    fn check_take(&self, name: &str, volume: &Volume, disk: Disk) -> Result<(), Refused> {
        let findings = volume.verification.findings.iter();
        let mut having = findings.filter(|finding| finding.disks.contains(&disk));
        let Some(first) = having.clone().next() else {
            return Err(Refused::Conflict(format!(
                "no block of volume {name} was saved from disk {disk}: see `unibody status`"
            )));
        };
        if having.any(|finding| Some(finding.node) == volume.owner) {
            return Ok(());
        }
        let node = self.nodes.get(&first.node).map_or("(removed)", |node| &node.name);
        Err(Refused::Conflict(format!(
            "the saved blocks are on node {node}: stop what uses the volume, and run `unibody volume attach {name} --on {node}` first"
        )))
    }

    fn distrust_backups(&mut self, id: u32) {
        let reads_it =
            |volume: &Volume| volume.id == id || self.bases_of(volume).any(|(base, _)| base.id == id);
        let ids: BTreeSet<u32> = (self.volumes.values().filter(|volume| reads_it(volume)))
            .map(|volume| volume.id)
            .collect();
        self.volumes.change_each(
            |volume| ids.contains(&volume.id),
            |volume| {
                let volume = Arc::make_mut(volume);
                Arc::make_mut(&mut volume.verification).distrusted = volume.past.latest;
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::DiskUuid;

    use super::*;
    use crate::Command;
    use crate::fixtures::{Fixture, add_disk, attach, create_volume, named};

    const DISK: Disk = Disk(DiskUuid(1));

    fn found(node: u64, blocks: u64) -> VerifyCommand {
        VerifyCommand::Found(Finding {
            node: NodeId(node),
            directory: "d".into(),
            blocks,
            first: 0,
            disks: [DISK, Disk(DiskUuid(2))].into(),
            kept: [Disk(DiskUuid(2))].into(),
        })
    }

    fn apply(state: &mut State, command: VerifyCommand) -> Result<Verification, Refused> {
        state.apply(&Command::Verify(named(state, "v"), command))?;
        Ok(Verification::clone(&state.volumes["v"].verification))
    }

    #[test]
    fn the_format_begins_a_pass_for_volumes_that_were_used_with_several_copies() {
        let mut state = State::default();
        let disks = [DiskUuid(1), DiskUuid(2)];
        for (disk, domain) in disks.into_iter().zip(["a", "b"]) {
            state.apply(&add_disk(disk, NodeId::LOCAL, domain)).unwrap();
        }
        for (name, copies, is_used) in [("new", 2, false), ("single", 1, true), ("v", 2, true)] {
            state.apply_all([create_volume(name, vec![disks[..copies].to_vec()])]);
            assert!(!is_used || state.apply(&attach(name, NodeId::LOCAL, 0)).is_ok());
        }
        state.apply(&Command::UseFormat { format: 12 }).unwrap();
        assert!(apply(&mut state, VerifyCommand::Begin).is_err());
        state.apply(&Command::UseFormat { format: 13 }).unwrap();
        let passes: Vec<_> = state
            .volumes
            .values()
            .map(|volume| volume.verification.next)
            .collect();
        assert_eq!(passes, [None, None, Some(0)]);
    }

    #[test]
    fn a_late_report_neither_ends_a_newer_pass_nor_sets_one_back() {
        let state = &mut Fixture::new().state;
        let progress = |pass, next| VerifyCommand::Progress { pass, next };
        let pass = apply(state, VerifyCommand::Begin).unwrap().pass;
        assert_eq!(apply(state, progress(pass, Some(9))).unwrap().next, Some(9));
        assert_eq!(apply(state, progress(pass, Some(5))).unwrap().next, Some(9));
        assert_eq!(apply(state, progress(pass, None)).unwrap().next, None);
        assert_eq!(apply(state, progress(pass, Some(5))).unwrap().next, None);
        assert_eq!(apply(state, found(0, 1)).unwrap().next, Some(0));
        assert!(apply(state, progress(pass, None)).is_err());
    }

    #[test]
    fn only_the_node_that_has_the_saved_copies_puts_them_back() {
        let state = &mut Fixture::new().state;
        assert!(apply(state, VerifyCommand::Take(DISK)).is_err());
        apply(state, found(7, 1)).unwrap();
        let refused = apply(state, VerifyCommand::Take(DISK)).unwrap_err();
        assert!(refused.to_string().contains("volume attach v"), "{refused}");
        apply(state, found(0, 1)).unwrap();
        assert_eq!(apply(state, found(0, 2)).unwrap().findings.len(), 2);
        assert_eq!(apply(state, VerifyCommand::Take(DISK)).unwrap().take, Some(DISK));
        let taken = apply(
            state,
            VerifyCommand::Taken {
                disk: DISK,
                blocks: 2,
            },
        )
        .unwrap();
        assert_eq!((taken.take, &taken.findings[1].kept), (None, &[DISK].into()));
        assert_eq!(apply(state, VerifyCommand::Acknowledge).unwrap().findings, []);
    }

    #[test]
    fn a_finding_distrusts_the_snapshots_of_the_volume_and_of_its_clones() {
        let mut fixture = Fixture::new();
        fixture.take("v", "a").unwrap();
        fixture.clone_of("v", "a", "clone").unwrap();
        fixture.take("clone", "b").unwrap();
        apply(&mut fixture.state, found(0, 1)).unwrap();
        for volume in fixture.state.volumes.values() {
            assert_eq!(volume.verification.distrusted, volume.past.retained[0].version);
        }
    }
}
