//! Changes the number of copies of volumes, for a node by itself and for a cluster.

use std::collections::BTreeMap;

use unibody_client::replicas::Copies;
use unibody_dataplane::ids::VolumeId;
use unibody_state::planner::copies::plan;
use unibody_state::{Command, Disk, FORMAT_WITH_VERIFICATION, MIRROR_MAX, Refused, State, Volume};

use crate::snapshots::{Failed, Site};

/// The volumes that have to change. A clone needs its bases, and a VM the images that it reads. Others may need them too, so
/// these never lose a copy.
fn affected(state: &State, name: &str, new: &Copies) -> Result<Vec<String>, Refused> {
    let names = match new.vm {
        true => (state.vms.get(name).map(|vm| vm.spec.volumes.clone()))
            .ok_or_else(|| Refused::NoVm(name.into()))?,
        false => vec![name.to_owned()],
    };
    let mut affected = Vec::new();
    for name in names {
        let mut next = Some((name, false));
        while let Some((name, is_base)) = next {
            let volume = state
                .volumes
                .get(&name)
                .ok_or_else(|| Refused::NoVolume(name.clone()))?;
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
pub(crate) fn set(site: &dyn Site, name: &str, new: &Copies) -> Result<Vec<String>, Failed> {
    let state = site.state()?;
    if state.format < FORMAT_WITH_VERIFICATION {
        return Err(Failed::Other(
            "changing the number of copies needs this version on all nodes: upgrade the others first".into(),
        ));
    }
    if !(1..=MIRROR_MAX).contains(&new.mirror) {
        return Err(Refused::Mirror(new.mirror).into());
    }
    let (names, fills) = (affected(&state, name, new)?, site.fills(&state));
    let fills: BTreeMap<Disk, u64> = fills.into_iter().collect();
    // All are planned before the first is changed, so that a refusal changes nothing.
    let (mut after, mut commands) = (State::clone(&state), Vec::new());
    for name in &names {
        let volume = &after.volumes[name];
        check_fewer(&after, name, new.mirror)?;
        let chunks = plan(&after, volume, new.mirror, &fills);
        let command = Command::SetMirror {
            name: name.clone(),
            mirror: new.mirror,
            chunks: chunks.map_err(|error| Failed::Other(format!("volume {name}: {error}")))?,
        };
        let command = command.of(VolumeId(volume.id));
        after.apply(&command)?;
        commands.push(command);
    }
    let replicas = |state: &State, disk| {
        state
            .volumes
            .counts()
            .disks
            .get(disk)
            .map_or(0, |load| load.replicas)
    };
    for (disk, record) in &after.disks {
        if replicas(&after, disk) > replicas(&state, disk).max(record.replicas_max()) {
            return Err(Failed::Other(format!(
                "disk {disk} would have more chunks than it can hold even if they stay empty: add disks"
            )));
        }
    }
    commands
        .into_iter()
        .try_for_each(|command| site.commit(command))?;
    Ok(names)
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
