//! Volumes whose newest data cannot be read, on a node by itself or in a cluster.
//!
//! * `status`: what the status says of them. `plan`: what a salvage would do.

mod plan;
mod status;

use std::collections::BTreeMap;

pub(crate) use status::describe;
use unibody_client::api::Problem;
use unibody_client::salvage::{SalvageAction, SalvagePlan, SalvageRequest};
use unibody_state::{AbsentDisk, Command, Disk, Named, RestoredCommand, SalvageCommand, State};

use crate::random::random;
use crate::volumes::{AnyNode, Failed};

/// The disks that are not in service.
#[derive(Debug, Default)]
pub(crate) struct Outage {
    /// The disks that are certainly out of service, each with its name for an operator.
    pub(crate) away: BTreeMap<Disk, String>,
    /// The disks that may be in service in a moment, each with the reason.
    pub(crate) uncertain: BTreeMap<Disk, Problem>,
    /// The volumes that wait until a restored control state can be compared with their disks, each with what to do.
    pub(crate) held_back: BTreeMap<String, String>,
}

/// Carries out a request, if there is one. Returns the plan from before. `outage` was observed after `state`.
pub(crate) fn perform(
    any_node: &dyn AnyNode,
    state: &State,
    outage: &Outage,
    name: &str,
    request: Option<&SalvageRequest>,
) -> Result<SalvagePlan, Failed> {
    let volume = state.volume(name)?;
    let refuse = |why: String| Err(Failed::Other(why.into()));
    if let Some(why) = state
        .with_bases(name)
        .find_map(|(name, _)| outage.held_back.get(name))
    {
        return refuse(format!(
            "volume {name} is held back, which a salvage does not change: {why}"
        ));
    }
    let is_held = !state.mismatches(name)?.is_empty();
    let (plan, open) = match is_held {
        true => (plan::of_held(state, name), Vec::new()),
        false => plan::of(state, name, &|disk| !outage.away.contains_key(&disk)),
    };
    let action = request.map(|request| request.action);
    if matches!(action, None | Some(SalvageAction::Serve))
        && let Some((disk, why)) = outage.uncertain.iter().find(|(disk, _)| {
            state.old_copy_on(**disk).is_some()
                || state
                    .with_bases(name)
                    .any(|(_, volume)| volume.is_on(|other| other == **disk))
        })
    {
        return Err(Failed::Other(why.reworded(format!(
            "it is not known whether disk {disk} can be read, and it may have newer data: {why}"
        ))));
    }
    let Some(request) = request else { return Ok(plan) };
    if request.plan.as_ref().is_some_and(|id| *id != plan.id) {
        return refuse(format!(
            "what is left of volume {name} has changed since it was shown, so nothing was done: look at it again"
        ));
    }
    let commit = |name: &str, command| {
        any_node.commit(Command::Salvage(
            Named {
                name: name.to_owned(),
                id: state.volumes[name].id,
            },
            command,
        ))
    };
    match request.action {
        SalvageAction::Serve if is_held => {
            let named = Named {
                name: name.to_owned(),
                id: volume.id,
            };
            any_node.commit(Command::Restored(RestoredCommand::Accept(named, random())))?;
        }
        _ if is_held => return refuse(format!("volume {name} is held back: see `unibody status`")),
        SalvageAction::Serve if open.is_empty() => return refuse(plan.lines.join(" ")),
        SalvageAction::Serve => {
            let absent = state
                .disks
                .iter()
                .filter(|(disk, _)| outage.away.contains_key(disk));
            let absent = Vec::from_iter(absent.map(|(disk, record)| AbsentDisk {
                disk: disk.0,
                boot: record.boot,
            }));
            for name in open.iter().rev() {
                commit(
                    name,
                    SalvageCommand::Serve {
                        absent: absent.clone(),
                        salt: random(),
                    },
                )?;
                tracing::warn!(
                    volume = name,
                    "volume {name} was salvaged: parts of it have older data now"
                );
            }
        }
        SalvageAction::Discard if !volume.salvage.is_open() => {
            return refuse(format!(
                "no older data of volume {name} is being kept: that begins when a disk is given up with `--lost`"
            ));
        }
        SalvageAction::Discard => {
            // A standby gets its data from the repository, and cannot end the protection that its VM had here.
            if state.follower_of(name).is_none() {
                state.check_volume_unprotected(name)?;
            }
            commit(name, SalvageCommand::Discard)?;
        }
        SalvageAction::Acknowledge if volume.salvage.is_open() => {
            return refuse(format!(
                "older data of volume {name} is still being kept: salvage it, or give it up with --discard first"
            ));
        }
        SalvageAction::Acknowledge if volume.salvage.unfinished => commit(name, SalvageCommand::Finish)?,
        SalvageAction::Acknowledge => commit(name, SalvageCommand::Acknowledge)?,
    }
    Ok(plan)
}

/// Why a disk that is out of service must not be removed without `--lost`, although it has no in-sync replica that is needed.
pub(crate) fn why_needed(state: &State, disk: Disk, can_be_read: impl Fn(Disk) -> bool) -> Option<String> {
    state.best_copy_on(disk, can_be_read).map(|name| {
        format!("volume {name} cannot be read, and this disk has its best remaining copy: put the disk back into service, and see `unibody volume salvage {}`. If it is gone for good, add --lost", unibody_state::shell_word(name))
    })
}
