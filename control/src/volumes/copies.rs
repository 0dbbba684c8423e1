//! Changes the number of copies, the layout and the limit of volumes, for a node by itself and for a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use unibody_client::layout::LayoutChange;
use unibody_client::replicas::{Copies, LimitChange, Rates};
use unibody_dataplane::ids::VolumeId;
use unibody_state::planner::copies::plan;
use unibody_state::{Command, Disk, LayoutCommand, MIRROR_MAX, Named, Refused, State, Volume};

use crate::volumes::layout::resolve;
use crate::volumes::{AnyNode, Failed};

/// The volumes of the VM with this name, or the volume.
fn volumes_of(state: &State, name: &str, is_vm: bool) -> Result<Vec<String>, Refused> {
    match is_vm {
        true => {
            (state.vms.get(name).map(|vm| vm.spec.volumes.clone())).ok_or_else(|| Refused::NoVm(name.into()))
        }
        false => Ok(vec![name.to_owned()]),
    }
}

/// The volumes that have to change. A clone needs its bases, and a VM the images that it reads. Others may need them too, so
/// these never lose a copy.
fn affected(state: &State, name: &str, new: &Copies) -> Result<Vec<String>, Refused> {
    let mut affected = Vec::new();
    for name in volumes_of(state, name, new.vm)? {
        let mut next = Some((name, false));
        while let Some((name, is_base)) = next {
            let volume = state.volume(&name)?;
            let is_shared = is_base || new.vm && volume.past.image;
            let changes = volume.mirror < new.mirror || volume.mirror > new.mirror && !is_shared;
            if changes && !affected.contains(&name) {
                affected.push(name);
            }
            next = volume
                .past
                .base
                .as_ref()
                .map(|origin| (origin.volume.clone(), true));
        }
    }
    Ok(affected)
}

/// Checks that a volume can do with this number of copies.
fn check_fewer(state: &State, name: &str, mirror: u32) -> Result<(), Refused> {
    let volume = &state.volumes[name];
    if mirror >= volume.mirror {
        return Ok(());
    }
    let needs_more = |clone: &Volume| {
        clone.mirror > mirror && (clone.past.base.as_ref()).is_some_and(|origin| origin.volume == name)
    };
    if let Some((clone, _)) = state.volumes.iter().find(|(_, clone)| needs_more(clone)) {
        return Err(Refused::Conflict(format!(
            "volume {clone} reads from {name}, and has more copies than {mirror}: lower its number first"
        )));
    }
    // A pass waits for replicas that are not in sync, so it must not hold up a degraded volume.
    if volume.verification.next.is_some() && !state.volumes.counts().unhealthy.contains_key(name) {
        return Err(Refused::Conflict(format!(
            "the copies of volume {name} are being compared, and the one to drop may be the right one: wait for `unibody volume verify {name}`"
        )));
    }
    Ok(())
}

/// Sets the number of copies. Returns the volumes that have changed. New copies are filled in the background.
pub(crate) fn set(any_node: &dyn AnyNode, name: &str, new: &Copies) -> Result<Vec<String>, Failed> {
    let state = any_node.state()?;
    if !(1..=MIRROR_MAX).contains(&new.mirror) {
        return Err(Refused::Mirror(new.mirror).into());
    }
    let mut changes = Changes::new(any_node, &state);
    changes.set_copies(name, new)?;
    changes.commit(any_node, &state)
}

/// Changes layouts. Returns the volumes that have changed. Their data follows in the background.
pub(crate) fn set_layout(
    any_node: &dyn AnyNode,
    name: &str,
    change: &LayoutChange,
) -> Result<Vec<String>, Failed> {
    let state = any_node.state()?;
    let mut changes = Changes::new(any_node, &state);
    for name in volumes_of(&state, name, change.vm)? {
        let volume = state.volume(&name)?;
        if change.vm && volume.past.image {
            continue;
        }
        let (layout, mirror) = resolve(&state, Some(volume), &change.layout, change.mirror)?;
        if layout != *volume.layout {
            changes.add(
                &name,
                Command::Layout(LayoutCommand::Set {
                    volume: Named {
                        name: name.clone(),
                        id: volume.id,
                    },
                    layout,
                }),
            )?;
        }
        changes.set_copies(&name, &Copies { mirror, vm: false })?;
    }
    changes.commit(any_node, &state)
}

/// Changes limits. Returns the new ones, by volume.
pub(crate) fn set_limit(
    any_node: &dyn AnyNode,
    name: &str,
    change: &LimitChange,
) -> Result<BTreeMap<String, Rates>, Failed> {
    let state = any_node.state()?;
    let (mut changes, mut rates) = (Changes::new(any_node, &state), BTreeMap::new());
    for name in volumes_of(&state, name, change.vm)? {
        let volume = state.volume(&name)?;
        // Other VMs read the same image.
        if change.vm && volume.past.image {
            continue;
        }
        let (iops, bandwidth) = (
            change.iops.unwrap_or(volume.limit.iops),
            change.bandwidth.unwrap_or(volume.limit.bandwidth),
        );
        let limit = unibody_state::Limit { iops, bandwidth };
        changes.add(
            &name,
            state.bind(Command::SetLimit {
                name: name.clone(),
                limit,
            }),
        )?;
        rates.insert(name, Rates { iops, bandwidth });
    }
    changes.commit(any_node, &state).map(|_| rates)
}

/// Changes of volumes. All are planned before the first is committed, so that a refusal changes nothing.
struct Changes {
    after: State,
    fills: BTreeMap<Disk, u64>,
    commands: Vec<Command>,
    names: Vec<String>,
}

impl Changes {
    fn new(any_node: &dyn AnyNode, state: &Arc<State>) -> Self {
        Changes {
            after: State::clone(state),
            fills: any_node.fills(state).into_iter().collect(),
            commands: Vec::new(),
            names: Vec::new(),
        }
    }

    fn add(&mut self, name: &String, command: Command) -> Result<(), Refused> {
        self.after.apply(&command)?;
        self.commands.push(command);
        self.names
            .extend((!self.names.contains(name)).then(|| name.clone()));
        Ok(())
    }

    fn set_copies(&mut self, name: &str, new: &Copies) -> Result<(), Failed> {
        for name in affected(&self.after, name, new)? {
            let volume = &self.after.volumes[&name];
            check_fewer(&self.after, &name, new.mirror)?;
            let chunks = plan(&self.after, volume, new.mirror, &self.fills);
            let command = Command::SetMirror {
                name: name.clone(),
                mirror: new.mirror,
                chunks: chunks.map_err(|error| Failed::Other(format!("volume {name}: {error}").into()))?,
            };
            self.add(&name, command.of(VolumeId(volume.id)))?;
        }
        Ok(())
    }

    /// Returns the volumes that have changed.
    fn commit(self, any_node: &dyn AnyNode, before: &State) -> Result<Vec<String>, Failed> {
        let entries = |state: &State, disk| {
            state
                .volumes
                .counts()
                .disks
                .get(disk)
                .map_or(0, |load| load.entries())
        };
        for (disk, record) in &self.after.disks {
            if entries(&self.after, disk) > entries(before, disk).max(record.replicas_max()) {
                return Err(Failed::Other(format!(
                    "disk {disk} would have more chunks than it can hold even if they stay empty: add disks"
                ).into()));
            }
        }
        self.commands
            .into_iter()
            .try_for_each(|command| any_node.commit(command))?;
        Ok(self.names)
    }
}

#[cfg(test)]
mod tests {
    use unibody_state::fixtures::Fixture;
    use unibody_state::{FORMAT, Named, VerifyCommand};

    use super::*;

    #[test]
    fn a_base_gains_copies_with_its_clone_and_loses_none() {
        let mut fixture = Fixture::new();
        fixture.take("v", "a").unwrap();
        fixture.clone_of("v", "a", "clone").unwrap();
        let present = fixture.state.volumes["v"].mirror;
        let changed = |mirror| affected(&fixture.state, "clone", &Copies { mirror, vm: false }).unwrap();
        assert_eq!(changed(present + 1), ["clone", "v"]);
        assert_eq!(changed(present - 1), ["clone"]);
        assert!(changed(present).is_empty());
        let refusal = check_fewer(&fixture.state, "v", present - 1).unwrap_err();
        assert!(refusal.to_string().contains("clone reads from v"), "{refusal}");
    }

    #[test]
    fn no_copy_is_dropped_before_it_is_compared() {
        let mut state = Fixture::new().state;
        state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
        let (id, fewer) = (state.volumes["v"].id, state.volumes["v"].mirror - 1);
        let mut is_allowed_after = |command: &dyn Fn(u32) -> VerifyCommand| {
            let command = command(state.volumes["v"].verification.pass);
            let volume = Named { name: "v".into(), id };
            state.apply(&Command::Verify(volume, command)).unwrap();
            check_fewer(&state, "v", fewer).is_ok()
        };
        assert!(!is_allowed_after(&|_| VerifyCommand::Begin));
        assert!(is_allowed_after(&|pass| VerifyCommand::Progress {
            pass,
            next: None
        }));
    }
}
