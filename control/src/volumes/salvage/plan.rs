//! What a salvage would do. Pure functions.

use std::collections::{BTreeMap, BTreeSet};

use unibody_client::salvage::{SalvagePart, SalvagePlan, SalvageSource};
use unibody_client::text::size;
use unibody_dataplane::ids::CHUNK;
use unibody_state::{Disk, Point, State, Volume};

/// The bytes of a volume that lie in a chunk.
pub(super) fn bytes_of(volume: &Volume, chunk: u32) -> u64 {
    let geometry = volume.geometry();
    let (rest, step) = (
        volume.size.saturating_sub(geometry.address(chunk, 0)),
        geometry.unit() * u64::from(geometry.width()),
    );
    (rest / step * geometry.unit() + (rest % step).min(geometry.unit())).min(CHUNK)
}

fn parts(name: &str, volume: &Volume, can_be_read: &dyn Fn(Disk) -> bool) -> Vec<SalvagePart> {
    let nothing = BTreeSet::from_iter(volume.chunks_without(can_be_read));
    let replicas = volume.salvage.withheld.iter().map(|(&chunk, age)| {
        (
            chunk,
            if age.partial {
                SalvageSource::Partial
            } else {
                SalvageSource::Replica
            },
            age.time,
        )
    });
    let stripes = volume
        .salvage
        .buried
        .iter()
        .map(|&chunk| (chunk, SalvageSource::Stripes, None));
    let left = replicas
        .chain(stripes)
        .filter(|(chunk, ..)| !nothing.contains(chunk));
    let (mut parts, geometry) = (BTreeMap::new(), volume.geometry());
    for (chunk, source, time) in
        left.chain(nothing.iter().map(|&chunk| (chunk, SalvageSource::Nothing, None)))
    {
        let (bytes, start) = (
            bytes_of(volume, chunk),
            geometry.address(chunk, 0).min(volume.size),
        );
        let new = || SalvagePart {
            volume: name.to_owned(),
            source,
            time,
            bytes: 0,
            start,
            end: start,
        };
        let part = parts
            .entry((source, time.map(|time| time / 60)))
            .or_insert_with(new);
        (part.bytes, part.time) = (part.bytes + bytes, part.time.min(time));
        if bytes > 0 {
            part.end = part.end.max(geometry.address(chunk, bytes - 1) + 1);
        }
    }
    parts.into_values().collect()
}

fn sentence(part: &SalvagePart) -> String {
    let time = part.time.map(unibody_client::text::timestamp);
    let fate = match (part.source, time) {
        (SalvageSource::Replica, Some(time)) => {
            &format!("go back to about {}", time.strftime("%Y-%m-%d %H:%M:%S UTC"))
        }
        (SalvageSource::Replica, None) => {
            "go back to when their copy went stale, at a time that was not recorded"
        }
        (SalvageSource::Partial, _) => {
            "go back to a copy that may be incomplete. What no copy has is an I/O error until it is written"
        }
        (SalvageSource::Stripes, _) => {
            "go back to when each was last coded, which may be weeks ago. What was never coded is an I/O error until it is written"
        }
        (SalvageSource::Disks, _) => {
            "are served as the disks have them, although the restored control state does not match those. They may mix older and newer data, or lack some"
        }
        (SalvageSource::Nothing, _) => {
            "have no copy on a disk in service. They wait until their disks return, or are given up with `--lost`"
        }
    };
    format!(
        "{} of volume {}, between {} and {}, {fate}.",
        size(part.bytes),
        part.volume,
        size(part.start),
        size(part.end)
    )
}

/// The plan for a volume, and those of it and its bases that have older data.
pub(super) fn of<'a>(
    state: &'a State,
    name: &'a str,
    can_be_read: &dyn Fn(Disk) -> bool,
) -> (SalvagePlan, Vec<&'a str>) {
    let (mut plan, mut open, mut changed) = (SalvagePlan::default(), Vec::new(), BTreeMap::new());
    let mut next = None;
    for (name, volume) in state.with_bases(name) {
        let version = std::mem::replace(&mut next, volume.past.base.as_ref().map(|base| base.version));
        if version.is_some()
            && version <= volume.salvage.exact_until()
            && volume.chunks_without(can_be_read).is_empty()
        {
            // The clone reads this base as it is.
            continue;
        }
        let volume = state.before_salvage(volume, can_be_read);
        plan.parts.extend(parts(name, &volume, can_be_read));
        if let Some(exact) = volume.salvage.exact_until() {
            open.push(name);
            changed.insert(name, exact);
            changed.extend(
                state
                    .clones_after(volume.id, exact)
                    .map(|clone| (clone.as_str(), Point::default())),
            );
        }
    }
    for (name, exact) in changed {
        let snapshots = state.volumes[name]
            .past
            .snapshots()
            .filter(|(_, at)| at.version > exact);
        plan.snapshots
            .extend(snapshots.map(|(snapshot, _)| format!("{name}@{snapshot}")));
        plan.clones
            .extend((!open.contains(&name)).then(|| name.to_owned()));
        let vm = state
            .vm_using(name)
            .filter(|vm| state.vms[*vm].node.is_some())
            .map(str::to_owned);
        plan.vms.extend(vm.filter(|vm| !plan.vms.contains(vm)));
    }
    plan.lines = plan.parts.iter().map(sentence).collect();
    for (names, what) in [
        (
            &plan.snapshots,
            "These snapshots may lack writes, and can be cloned but not restored",
        ),
        (&plan.clones, "These clones go back where they have not written"),
        (&plan.vms, "These VMs are killed and started again"),
    ] {
        plan.lines
            .extend((!names.is_empty()).then(|| format!("{what}: {}.", names.join(", "))));
    }
    if plan.has_data() {
        plan.lines.push("The later writes to these parts are lost, even if their disks return. All other parts keep their newest data, so check the guest's file systems.".into());
    } else if plan.parts.is_empty() {
        plan.lines.push(format!(
            "Volume {name} has nothing to salvage: no part of it that cannot be read has an older copy."
        ));
    }
    plan.id = id(&plan.lines);
    (plan, open)
}

fn id(lines: &[String]) -> String {
    blake3::hash(lines.concat().as_bytes()).to_hex()[..16].to_owned()
}

/// The plan for a volume that is held back after the control state was restored.
pub(super) fn of_held(state: &State, name: &str) -> SalvagePlan {
    let mut plan = SalvagePlan::default();
    for (name, volume) in state.with_bases(name).filter(|(_, volume)| volume.held.is_some()) {
        plan.parts.push(SalvagePart {
            volume: name.to_owned(),
            source: SalvageSource::Disks,
            time: None,
            bytes: volume.size,
            start: 0,
            end: volume.size,
        });
        plan.snapshots.extend(
            volume
                .past
                .snapshots()
                .map(|(snapshot, _)| format!("{name}@{snapshot}")),
        );
        plan.clones = state.clones_after(volume.id, Point::default()).cloned().collect();
    }
    plan.lines = plan.parts.iter().map(sentence).collect();
    plan.lines.push("Their snapshots and clones may change, including those that only a newer state knows. If you have a newer copy of the state, put that back instead.".into());
    plan.id = id(&plan.lines);
    plan
}
