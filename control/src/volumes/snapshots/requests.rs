//! Carries out an operator's request about snapshots or clones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibody_client::api::Cause;
use unibody_client::snapshots::{Action, Kind, NewClones, SnapshotList, SnapshotRequest, SnapshotSummary};
use unibody_dataplane::ids::DiskUuid;
use unibody_state::planner::classes::of_mirrors;
use unibody_state::{
    BEFORE_RESTORE, Command, IMAGE_SNAPSHOT, Keep, Named, Point, Purpose, Refused, Replica, ReplicaState,
    Retained, SalvageCommand, SnapshotCommand, State, Volume, is_name, is_of_backup,
};

use super::space::{CRITICAL, TIGHT, check_fill, held};
use super::survey::{changes, usage};
use crate::random::random;
use crate::volumes::{AnyNode, Failed};

/// How long a cut is tried again while its volumes are being attached, and the pause between two attempts.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(20);
/// How long a node may take to notice that a client is gone.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the snapshot that clones are made from stays if the request is broken off, seconds.
const CLONING_SECONDS: u64 = 3600;
/// Most clones of one request.
const CLONES_MAX: usize = 1000;

/// The volumes that a name stands for. Images and other read-only volumes of a VM never change, and are left out.
pub(super) fn resolve(state: &State, kind: Kind, name: &str) -> Result<Vec<Named>, Refused> {
    let named = |name: &String| {
        state.volumes.get(name).map(|volume| Named {
            name: name.clone(),
            id: volume.id,
        })
    };
    match (kind, state.vms.get(name)) {
        (Kind::Any | Kind::Vm, Some(vm)) => {
            let changing = vm
                .spec
                .volumes
                .iter()
                .filter(|name| !state.volumes[*name].read_only);
            let volumes: Vec<_> = changing.filter_map(named).collect();
            match volumes.is_empty() {
                true => Err(Refused::Conflict(format!(
                    "VM {name} has no volume that can be written"
                ))),
                false => Ok(volumes),
            }
        }
        (Kind::Vm, None) => Err(Refused::NoVm(name.to_owned())),
        _ => Ok(vec![
            named(&name.to_owned()).ok_or_else(|| Refused::NoVolume(name.to_owned()))?,
        ]),
    }
}

/// Carries out a request, and returns its answer.
pub(crate) fn perform(any_node: &dyn AnyNode, request: &SnapshotRequest) -> Result<Value, Failed> {
    let state = any_node.state()?;
    let is_for_volume = matches!(
        request.action,
        Action::Changes(..) | Action::Clone(_) | Action::MakeImage | Action::Finish | Action::DeleteVolume
    );
    let volumes = resolve(
        &state,
        if is_for_volume { Kind::Volume } else { request.kind },
        &request.name,
    )?;
    let having = |name: &str| {
        let has = |volume: &&Named| part(&state, volume, name).is_some();
        let having: Vec<_> = volumes.iter().filter(has).cloned().collect();
        let missing = || Refused::NoSnapshot(format!("{name} of {}", request.name));
        Some(having)
            .filter(|having| !having.is_empty())
            .ok_or_else(missing)
    };
    match &request.action {
        Action::List => return Ok(json!(list(any_node, &state, &volumes))),
        Action::Take(new) => {
            let keep = new.seconds.map_or(Keep::Forever, |seconds| {
                Keep::Until(end_of(any_node, &state, seconds.into()))
            });
            take(any_node, &state, &volumes, &new.name, keep)?;
        }
        Action::Delete(name) => {
            for volume in having(name)? {
                delete(any_node, &state, volume, name)?;
            }
        }
        Action::Restore(name, how) => {
            let (mut volumes, name, keeps_present) = (having(name)?, name.clone(), !how.discard);
            if request.kind != Kind::Volume && state.vms.contains_key(&request.name) {
                keep_one_instant(&state, &mut volumes, &name)?;
            }
            for volume in &volumes {
                // These two only take back what an update or a restore has partly written.
                let point = (state.follower_of(&volume.name))
                    .and_then(|(_, standby)| standby.point.as_ref()?.snapshots.get(&volume.name));
                if point != Some(&name) && state.undo_snapshot(&volume.name) != Some(&name) {
                    state.check_volume_unprotected(&volume.name)?;
                }
            }
            if keeps_present && state.deletes_snapshots_early() {
                check_room_for_present(any_node, &state, &volumes)?;
            }
            let purpose = Purpose::Restore { name, keeps_present };
            state.check_purpose(&purpose, &volumes)?;
            cut(any_node, &volumes, &purpose)?;
            return Ok(volumes.into_iter().map(|volume| volume.name).collect());
        }
        Action::Changes(name, since) => {
            let volume = &volumes[0];
            let past = &state.volumes[&volume.name].past;
            let find = |name: &String| {
                past.snapshot(name)
                    .ok_or_else(|| Refused::NoSnapshot(format!("{name} of volume {}", volume.name)))
            };
            let (snapshot, since) = (find(name)?, since.as_ref().map(find).transpose()?);
            let found = changes(
                any_node,
                &state,
                &volume.name,
                snapshot,
                since.map(|since| since.version),
            );
            // The records of a snapshot that was deleted meanwhile may have been merged.
            let still = any_node.state()?;
            for retained in since.into_iter().chain([snapshot]) {
                if retained.doubtful
                    || version_of(&still, volume, retained.name.as_deref().unwrap_or_default())?
                        != retained.version
                {
                    return Err(Refused::Overtaken {
                        name: volume.name.clone(),
                    }
                    .into());
                }
            }
            return Ok(json!(found));
        }
        &Action::Schedule(schedule) => any_node.commit(Command::Snapshots(SnapshotCommand::Schedule {
            volumes,
            schedule,
        }))?,
        Action::Clone(new) => clone(any_node, &state, &volumes[0], new)?,
        Action::MakeImage => {
            make_image(any_node, &state, &volumes[0])?;
        }
        Action::Finish => any_node.commit(Command::Salvage(volumes[0].clone(), SalvageCommand::Finish))?,
        Action::DeleteVolume => any_node.delete_volume(&volumes[0])?,
    }
    Ok(Value::Null)
}

/// On a nearly full disk, the snapshot of the present state would be deleted at once.
fn check_room_for_present(
    any_node: &dyn AnyNode,
    state: &Arc<State>,
    volumes: &[Named],
) -> Result<(), Failed> {
    let fills = any_node.fills(state);
    for Named { name, .. } in volumes {
        check_fill(
            &fills,
            name,
            &state.volumes[name],
            CRITICAL,
            "restores without --discard",
        )?;
    }
    Ok(())
}

/// The end of a duration that begins now.
fn end_of(any_node: &dyn AnyNode, state: &Arc<State>, seconds: u64) -> u64 {
    any_node.time(state).latest + seconds
}

fn part<'a>(state: &'a State, volume: &Named, name: &str) -> Option<&'a Retained> {
    state.volumes[&volume.name].past.snapshot(name)
}

/// Whether the snapshots of this name in these volumes were taken separately.
fn is_mixed(state: &State, volumes: &[Named], name: &str) -> bool {
    let parts: Vec<_> = volumes
        .iter()
        .filter_map(|volume| part(state, volume, name))
        .collect();
    let is_other = |part: &&Retained| (part.time, part.others) != (parts[0].time, parts[0].others);
    parts
        .iter()
        .any(|part| is_other(part) || parts.len() > part.others as usize + 1)
}

/// Checks that the volumes of a VM have all parts of one snapshot. Of [`BEFORE_RESTORE`], keeps those of the last restore.
fn keep_one_instant(state: &State, volumes: &mut Vec<Named>, name: &str) -> Result<(), Refused> {
    if name == BEFORE_RESTORE {
        let time = |volume: &Named| part(state, volume, name).map(|part| part.time);
        let last = volumes.iter().map(time).max().flatten();
        volumes.retain(|volume| time(volume) == last);
    }
    let others = part(state, &volumes[0], name).map_or(0, |part| part.others as usize);
    if volumes.len() == others + 1 && !is_mixed(state, volumes, name) {
        return Ok(());
    }
    let names: Vec<_> = volumes.iter().map(|volume| volume.name.as_str()).collect();
    Err(Refused::Conflict(format!(
        "snapshot {name} is not of one instant of the VM: a part of it was deleted, or its parts were taken separately. To restore what there is ({}), run `unibody snapshot restore --is-volume VOLUME {name}` for each",
        names.join(", ")
    )))
}

fn make_image(any_node: &dyn AnyNode, state: &Arc<State>, volume: &Named) -> Result<(), Failed> {
    state.check_no_vm(&volume.name)?;
    take(
        any_node,
        state,
        std::slice::from_ref(volume),
        IMAGE_SNAPSHOT,
        Keep::Forever,
    )?;
    // The node may not have noticed yet that the client which wrote the image is gone.
    let end = Instant::now() + DISCONNECT_TIMEOUT;
    while let Err(failed) = any_node.commit(Command::Snapshots(SnapshotCommand::MakeImage(volume.clone()))) {
        if Instant::now() > end {
            delete(any_node, &*any_node.state()?, volume.clone(), IMAGE_SNAPSHOT).ok();
            return Err(failed);
        }
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

pub(super) fn take(
    any_node: &dyn AnyNode,
    state: &Arc<State>,
    volumes: &[Named],
    name: &str,
    keep: Keep,
) -> Result<(), Failed> {
    let purpose = Purpose::Take {
        name: name.to_owned(),
        keep,
    };
    state.check_purpose(&purpose, volumes)?;
    // A new recovery point replaces the old one, which frees space.
    let is_point = keep == Keep::Forever
        && volumes
            .iter()
            .all(|volume| state.follower_of(&volume.name).is_some());
    if is_point || is_of_backup(name) && keep != Keep::Forever {
        return cut(any_node, volumes, &purpose);
    }
    let fills = any_node.fills(state);
    for Named { name, .. } in volumes {
        check_fill(&fills, name, &state.volumes[name], CRITICAL, "snapshots")?;
        if keep == Keep::Forever {
            check_fill(
                &fills,
                name,
                &state.volumes[name],
                TIGHT,
                "images and snapshots without an expiry",
            )?;
        }
    }
    cut(any_node, volumes, &purpose)
}

fn cut(any_node: &dyn AnyNode, volumes: &[Named], purpose: &Purpose) -> Result<(), Failed> {
    let end = Instant::now() + ATTACH_TIMEOUT;
    loop {
        match any_node.cut(volumes, purpose) {
            Err(Failed::Other(why)) if why.cause == Some(Cause::NotServed) && Instant::now() < end => {
                std::thread::sleep(PAUSE)
            }
            outcome => return outcome,
        }
    }
}

pub(super) fn delete(any_node: &dyn AnyNode, state: &State, volume: Named, name: &str) -> Result<(), Failed> {
    let version = version_of(state, &volume, name)?;
    any_node.commit(Command::Snapshots(SnapshotCommand::Delete { volume, version }))
}

fn version_of(state: &State, volume: &Named, name: &str) -> Result<Point, Refused> {
    let record = state
        .volumes
        .get(&volume.name)
        .filter(|record| record.id == volume.id);
    let snapshot = record.and_then(|record| record.past.snapshot(name));
    snapshot
        .map(|snapshot| snapshot.version)
        .ok_or_else(|| Refused::NoSnapshot(format!("{name} of volume {}", volume.name)))
}

fn clone(any_node: &dyn AnyNode, state: &Arc<State>, base: &Named, new: &NewClones) -> Result<(), Failed> {
    if !(1..=CLONES_MAX).contains(&new.names.len()) {
        return Err(Refused::Invalid(format!("one request makes 1 to {CLONES_MAX} clones")).into());
    }
    for (n, name) in new.names.iter().enumerate() {
        if !is_name(name) {
            return Err(Refused::Name(name.clone()).into());
        }
        if state.volumes.contains_key(name) || new.names[..n].contains(name) {
            return Err(Refused::VolumeExists(name.clone()).into());
        }
    }
    let record = &state.volumes[&base.name];
    // A temporary clone is never written, so it takes no space.
    if new.seconds.is_none() {
        check_fill(&any_node.fills(state), &base.name, record, TIGHT, "clones")?;
    }
    if let Some(snapshot) = new
        .snapshot
        .as_deref()
        .or(record.past.image.then_some(IMAGE_SNAPSHOT))
    {
        return clone_snapshot(any_node, base, snapshot, new);
    }
    let snapshot = format!("clone-{:08x}", random() as u32);
    take(
        any_node,
        state,
        std::slice::from_ref(base),
        &snapshot,
        Keep::Until(end_of(any_node, state, CLONING_SECONDS)),
    )?;
    let cloned = clone_snapshot(any_node, base, &snapshot, new);
    // If this fails, the snapshot expires.
    delete(any_node, &*any_node.state()?, base.clone(), &snapshot).ok();
    cloned
}

fn clone_snapshot(
    any_node: &dyn AnyNode,
    base: &Named,
    snapshot: &str,
    new: &NewClones,
) -> Result<(), Failed> {
    for name in &new.names {
        let state = any_node.state()?;
        // A home is a wish, and its node may have left.
        let mut servers = state.servers();
        let near = servers
            .find(|(_, node)| new.near.get(name) == Some(&node.name))
            .map(|(id, _)| *id);
        let version = version_of(&state, base, snapshot)?;
        let record = &state.volumes[&base.name];
        let size = record.past.snapshot(snapshot).map_or(0, |snapshot| snapshot.size);
        let layout = new.seconds.map_or_else(
            || crate::volumes::layout::of_clone(&state, record),
            |_| Default::default(),
        );
        let class = layout
            .class
            .as_deref()
            .or_else(|| of_mirrors(&state, record, record.mirror));
        let chunks = match any_node.plan(&state, record.geometry().chunks(size), record.mirror, class, near) {
            // A snapshot must be readable when disks are full or few. Its temporary clone takes no space.
            Err(failed) if new.seconds.is_some() => any_node
                .plan(&state, record.geometry().chunks(size), 1, None, None)
                .ok()
                .or_else(|| beside(&state, record, size))
                .ok_or(failed),
            planned => planned,
        }?;
        let clone = Command::Snapshots(SnapshotCommand::Clone {
            name: name.clone(),
            base: base.clone(),
            version,
            until: new
                .seconds
                .map(|seconds| end_of(any_node, &state, seconds.into())),
            instance: random(),
            chunks,
        });
        any_node.commit(layout.with_home(clone, near))?;
    }
    Ok(())
}

/// Places one copy of a clone on the disks of its base.
fn beside(state: &State, base: &Volume, size: u64) -> Option<Vec<Vec<DiskUuid>>> {
    let place = |slots: &[Replica]| {
        let is_good = |slot: &&Replica| slot.state == ReplicaState::InSync && !state.disks[&slot.disk].out;
        slots.iter().find(is_good).map(|slot| vec![slot.disk.0])
    };
    (0..base.geometry().chunks(size) as usize)
        .map(|chunk| place(&base.chunks[chunk]))
        .collect()
}

fn list(any_node: &dyn AnyNode, state: &Arc<State>, volumes: &[Named]) -> SnapshotList {
    let mut list = SnapshotList::default();
    for named @ Named { name: volume, .. } in volumes {
        let record = &state.volumes[volume];
        let past = &record.past;
        list.volumes.push(volume.clone());
        list.freeing |= past.unswept.is_some();
        if list.schedule == Default::default() {
            list.schedule = past.schedule;
        }
        let usage = past
            .snapshots()
            .next()
            .and_then(|_| usage(any_node, state, named));
        let held = usage.map(|usage| held(&past.history(), &usage, record.mirror));
        for (n, retained) in past.retained.iter().enumerate() {
            let Some(name) = &retained.name else { continue };
            let at = list
                .snapshots
                .iter()
                .position(|summary| summary.name == *name)
                .unwrap_or_else(|| {
                    list.snapshots.push(SnapshotSummary {
                        name: name.clone(),
                        time: retained.time,
                        keep: retained.keep,
                        volumes: Vec::new(),
                        size: 0,
                        added: Some(0),
                        frees: Some(0),
                        clones: 0,
                        doubtful: false,
                        mixed: is_mixed(state, volumes, name),
                    });
                    list.snapshots.len() - 1
                });
            let (summary, held) = (&mut list.snapshots[at], held.as_ref().map(|held| held[n]));
            summary.volumes.push(volume.clone());
            summary.size += retained.size;
            summary.clones += retained.clones;
            summary.doubtful |= retained.doubtful;
            summary.added = summary.added.zip(held).map(|(sum, (added, _))| sum + added);
            summary.frees = summary
                .frees
                .zip(held)
                .map(|(sum, (_, frees))| sum + if retained.clones == 0 { frees } else { 0 });
        }
    }
    list.snapshots.sort_by_key(|summary| summary.time);
    list
}
