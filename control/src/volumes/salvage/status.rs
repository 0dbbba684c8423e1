//! Says in the status of a volume what cannot be read. It goes by the control state and the disks, so it needs no owner.

use std::collections::BTreeSet;

use unibody_client::status::VolumeStatus;
use unibody_client::text::size;
use unibody_state::{DAMAGED_MAX, Disk, ReplicaState, State, Volume, shell_word};

use super::Outage;
use super::plan::bytes_of;
use crate::unprotected::some_of;

/// The disks without which a part of a volume cannot be read.
fn awaited(volume: &Volume, outage: &Outage, with_columns: bool) -> BTreeSet<Disk> {
    let (mut disks, is_away) = (BTreeSet::new(), |disk: Disk| outage.away.contains_key(&disk));
    if outage.away.is_empty() {
        return disks;
    }
    for (slots, _) in volume.chunks.lists() {
        let in_sync = slots
            .iter()
            .filter(|slot| slot.state == ReplicaState::InSync)
            .map(|slot| slot.disk);
        if in_sync.clone().all(is_away) {
            disks.extend(in_sync);
        }
    }
    if with_columns {
        let homes = volume
            .groups_at_risk(is_away, |_| true, 0)
            .flat_map(|group| volume.columns.of_group(group));
        disks.extend(homes.map(|(_, home)| home.disk).filter(|&disk| is_away(disk)));
    }
    disks
}

fn why_unreadable(state: &State, outage: &Outage, status: &VolumeStatus, is_served: bool) -> Option<String> {
    let (name, mut version) = (&*status.name, None);
    let word = shell_word(name);
    let give_up = if state.nodes.is_empty() {
        "`unibody disk replace DISK NEW --lost`"
    } else {
        "`unibody disk remove DISK --lost`"
    };
    let names =
        |disks: BTreeSet<Disk>| Vec::from_iter(disks.iter().map(|disk| &*outage.away[disk])).join(", ");
    for (key, volume) in state.with_bases(name) {
        let it = || {
            if key == name {
                "it".into()
            } else {
                format!("its base {key}")
            }
        };
        // An owner knows which groups have stripes.
        let disks = awaited(volume, outage, key != name || !is_served);
        if !disks.is_empty() {
            return Some(format!(
                "{} waits for these disks: {}. Bring them back, and nothing is lost. If they are gone for good, `unibody volume salvage {word}` shows what older data is left, and {give_up} gives them up",
                it(),
                names(disks)
            ));
        }
        if volume
            .salvage
            .withheld
            .values()
            .any(|age| version.is_none_or(|version| age.latest < version))
        {
            return Some(format!(
                "{} has lost its newest data in some parts, which can be neither read nor written. An older copy is kept: `unibody volume salvage {word}` serves it",
                it()
            ));
        }
        version = volume.past.base.as_ref().map(|base| base.version);
    }
    // A replica that has lost power or records is not served without the others.
    let in_sync = state
        .volumes
        .get(name)
        .filter(|_| status.state == "unavailable" || status.unreadable.is_some())?
        .chunks
        .lists()
        .flat_map(|(slots, _)| slots);
    let disks = in_sync
        .filter(|slot| slot.state == ReplicaState::InSync)
        .map(|slot| slot.disk);
    let disks = BTreeSet::from_iter(disks.filter(|disk| outage.away.contains_key(disk)));
    (!disks.is_empty()).then(|| {
        format!("it waits for these disks, which may have writes that the others lack: {}. Bring them back. If they are gone for good, {give_up} goes on without them", names(disks))
    })
}

fn damage(state: &State, status: &VolumeStatus) -> Option<String> {
    let of_state = state.with_unmended_bases(&status.name).find_map(|(key, volume)| {
        let (chunks, then) = match (&volume.salvage.buried, &volume.salvage.lost) {
            (buried, _) if !buried.is_empty() => (buried, format!("Older data is kept in stripes, which keep their code until then: `unibody volume salvage {}` serves it, and its --discard gives it up", shell_word(&status.name))),
            (_, lost) if !lost.is_empty() => (lost, format!("Restore a backup, or check the guest. `unibody volume salvage '{key}' --acknowledge` clears this notice")),
            _ => return None,
        };
        let it = if key == status.name { "it".into() } else { format!("its base {key}") };
        let bytes = chunks.iter().map(|&chunk| bytes_of(volume, chunk)).sum();
        Some(format!("{it} has lost up to {}, which are I/O errors until they are written. {then}", size(bytes)))
    });
    let of_blocks = || {
        state.with_unmended_bases(&status.name).find_map(|(key, volume)| {
        let damaged = &volume.salvage.damaged;
        let it = if key == status.name { "it".into() } else { format!("its base {key}") };
        let more = if damaged.len() == DAMAGED_MAX { "at least " } else { "" };
        Some(format!(
            "{it} or its snapshots had blocks without a valid copy, in {more}{} of 64 KiB (at byte {}). They are I/O errors until they are written, and new backups lack them. Restore a backup, or check the guest. `unibody volume salvage {} --acknowledge` clears this notice",
            if damaged.len() == 1 { "one range".into() } else { format!("{} ranges", damaged.len()) },
            some_of(damaged.iter().map(u64::to_string))?,
            shell_word(key)
        ))
    })
    };
    of_state.or_else(of_blocks)
}

/// Completes the status of a volume.
pub(crate) fn describe(state: &State, outage: &Outage, status: &mut VolumeStatus) {
    let is_served = status.is_served();
    // An owner waits for disks that are being opened, however long that takes.
    let is_starting = |volume: &Volume| volume.is_on(|disk| outage.uncertain.contains_key(&disk));
    status.unreadable.take_if(|_| {
        state
            .volumes
            .get(&status.name)
            .is_some_and(|volume| is_starting(volume))
    });
    let held_back = state
        .why_held(&status.name)
        .or_else(|| outage.held_back.get(&status.name).cloned());
    status.unreadable = held_back
        .or_else(|| why_unreadable(state, outage, status, is_served))
        .or(status.unreadable.take());
    status.damage = damage(state, status);
    status.unfinished = state.check_filled(&status.name).is_err();
    status.restoring = (state.check_volume_restored(&status.name).err()).map(|why| why.to_string());
    if status.unreadable.is_some() {
        status.layout.iter_mut().for_each(|layout| layout.survives = 0);
        if is_served {
            status.state = "unavailable".into();
        }
    }
}
