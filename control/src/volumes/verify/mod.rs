//! Finds and corrects replicas that have diverged, for a node by itself and for a cluster.
//!
//! * here: an operator's requests, and what the status says
//! * `keeper`: what the node of a volume's owner does
//! * `saved`: the files with the copies of blocks that have differed

mod keeper;
mod saved;

use std::collections::BTreeSet;

pub(crate) use keeper::{INTERVAL, Keeper};
use unibody_client::replicas::{VerifyAction, VerifySummary};
use unibody_dataplane::ids::REGIONS_PER_CHUNK;
use unibody_state::{Command, Disk, Finding, Named, NodeId, State, VerifyCommand};

use crate::volumes::{AnyNode, Failed};

fn list(disks: &BTreeSet<Disk>) -> String {
    let short = |disk: &Disk| format!("{:.8}", disk.to_string());
    disks.iter().map(short).collect::<Vec<_>>().join(" and ")
}

/// A finding, for the status and the events.
fn describe(state: &State, name: &str, finding: &Finding) -> String {
    let node = state.nodes.get(&finding.node);
    format!(
        "volume {name}: {} differed between disks {}, the first at byte {}. The copy of {} was kept, and may be the older one; \
         all are saved in {}{}. Check the guest's file systems. The next backup reads everything",
        match finding.blocks {
            1 => "1 block".into(),
            blocks => format!("{blocks} blocks"),
        },
        list(&finding.disks),
        finding.first,
        list(&finding.kept),
        finding.directory,
        node.map_or_else(String::new, |node| format!(" on node {}", node.name)),
    )
}

/// What the status of a node says about the volumes that it owns.
pub(crate) fn notices(state: &State, me: NodeId) -> Vec<String> {
    let mut notices = Vec::new();
    for (name, volume) in state
        .volumes
        .iter()
        .filter(|(_, volume)| volume.owner == Some(me))
    {
        notices.extend(volume.verification.findings.iter().map(|finding| {
            let text = describe(state, name, finding);
            format!("{text}. Then run `unibody volume verify '{name}' --acknowledge`")
        }));
        notices.extend(volume.verification.problem.clone());
    }
    notices
}

/// Carries out an action, if there is one, and says where the verification stands then.
pub(crate) fn perform(
    any_node: &dyn AnyNode,
    name: &str,
    action: Option<&VerifyAction>,
) -> Result<VerifySummary, Failed> {
    let state = any_node.state()?;
    let volume = state.volume(name)?;
    let verification = &volume.verification;
    let command = match action {
        Some(VerifyAction::Begin) => VerifyCommand::Begin,
        Some(VerifyAction::Acknowledge) => VerifyCommand::Acknowledge,
        Some(VerifyAction::Take(text)) => {
            let saved: BTreeSet<Disk> = verification
                .findings
                .iter()
                .flat_map(|finding| &finding.disks)
                .copied()
                .collect();
            let mut matching = saved.iter().filter(|disk| disk.to_string().starts_with(text));
            match (matching.next(), matching.next()) {
                (Some(&disk), None) => VerifyCommand::Take(disk),
                _ if saved.is_empty() => {
                    return Err(Failed::Other(format!(
                        "volume {name} has no findings, or they were acknowledged: there is nothing to put back"
                    ).into()));
                }
                _ => {
                    return Err(Failed::Other(
                        format!(
                            "the blocks of volume {name} were saved from disks {}: name one of these",
                            list(&saved)
                        )
                        .into(),
                    ));
                }
            }
        }
        None => {
            let regions = (volume.chunks.len() * REGIONS_PER_CHUNK) as u64;
            let findings = verification.findings.iter();
            return Ok(VerifySummary {
                mirror: volume.mirror,
                regions,
                regions_left: verification
                    .next
                    .map_or(0, |next| regions.saturating_sub(next).max(1)),
                waits: verification.next.is_some() && !volume.is_full(),
                blocks_differing: findings.clone().map(|finding| finding.blocks).sum(),
                findings: findings.map(|finding| describe(&state, name, finding)).collect(),
                problem: verification.problem.clone(),
                taking: verification.take.is_some(),
                blocks_taken: verification.taken,
            });
        }
    };
    let named = Named {
        name: name.to_owned(),
        id: volume.id,
    };
    any_node.commit(Command::Verify(named, command))?;
    perform(any_node, name, None)
}
