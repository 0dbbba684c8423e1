//! The space that snapshots take, and what is refused when disks fill up.

use unibody_client::status::DiskStatus;
use unibody_dataplane::history::{Epochs, History};
use unibody_dataplane::ids::{EXTENT, Version};
use unibody_dataplane::store::EpochUsage;
use unibody_state::{CRITICAL_PERCENT, Disk, FULL_PERCENT, Refused, Volume};

/// From this fill of a disk on, in percent, clones and snapshots that are kept for ever are refused.
pub(super) const TIGHT: u64 = FULL_PERCENT;
/// From this fill on all snapshots are refused, and those that may go early are deleted, the oldest first.
pub(super) const CRITICAL: u64 = CRITICAL_PERCENT;
/// From this fill on the newest are deleted first, because that lets the guest overwrite in place at once.
pub(super) const FULL: u64 = 99;

/// How full the disks in service are, in percent.
pub(crate) fn fills<'a>(disks: impl IntoIterator<Item = &'a DiskStatus>) -> Vec<(Disk, u64)> {
    let fill = |disk: &DiskStatus| {
        let uuid = u128::from_str_radix(&disk.uuid, 16).ok()?;
        let used = u128::from(disk.capacity.checked_sub(disk.free?)?);
        let percent = (used * 100).checked_div(disk.capacity.into())?;
        Some((Disk(unibody_dataplane::ids::DiskUuid(uuid)), percent as u64))
    };
    disks.into_iter().filter_map(fill).collect()
}

/// The fullest disk with a replica or a column of the volume, if it has reached `limit`.
pub(crate) fn fullest(fills: &[(Disk, u64)], volume: &Volume, limit: u64) -> Option<(Disk, u64)> {
    let reached = fills.iter().copied().filter(|&(_, fill)| fill >= limit);
    let used = reached.filter(|&(disk, _)| volume.is_on(|other| other == disk));
    used.max_by_key(|&(_, fill)| fill)
}

/// Refuses `what` if a disk of the volume has reached `limit`.
pub(crate) fn check_fill(
    fills: &[(Disk, u64)],
    name: &str,
    volume: &Volume,
    limit: u64,
    what: &str,
) -> Result<(), Refused> {
    let Some((disk, fill)) = fullest(fills, volume, limit) else {
        return Ok(());
    };
    Err(Refused::Conflict(format!(
        "disk {disk} of volume {name} is {fill} % full, and {what} are refused from {limit} % on: delete snapshots or volumes, or add disks"
    )))
}

/// For each retained version: the bytes that it holds and no earlier one does, and the bytes that its deletion frees.
pub(super) fn held(history: &History, usage: &EpochUsage, copies: u32) -> Vec<(u64, u64)> {
    let views: Vec<Epochs> = history.views().map(|view| history.epochs(view)).collect();
    let mut held = vec![(0, 0); views.len()];
    for (&(epoch, above), &records) in usage {
        let bytes = records * EXTENT as u64;
        let showing = || (0..views.len()).filter(|&n| views[n].shows(epoch));
        let Some(first) = showing().next() else { continue };
        held[first].0 += bytes;
        // A record goes when no view shows it, or when the same views show the next newer one and the two are merged.
        let mut differing = (0..views.len()).filter(|&n| views[n].shows(epoch) != views[n].shows(above));
        match (showing().count(), differing.next(), differing.next()) {
            (1, ..) => held[first].1 += bytes,
            (_, Some(only), None) if above != Version::ZERO => held[only].1 += bytes,
            _ => {}
        }
    }
    held.truncate(history.retained.len());
    let each = |(added, frees): (u64, u64)| (added / u64::from(copies), frees / u64::from(copies));
    held.into_iter().map(each).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleting_a_snapshot_frees_what_was_overwritten_before_the_next_one() {
        let history = History {
            retained: vec![Version(10), Version(20)],
            ..History::default()
        };
        // 100 extents at first. Of these 7 were written again between the snapshots, and 3 others after both.
        let counts = [
            ((0, 0), 90),
            ((0, 11), 7),
            ((11, 0), 7),
            ((0, 21), 3),
            ((21, 0), 3),
        ];
        let usage = counts.map(|((epoch, above), count)| ((Version(epoch), Version(above)), 2 * count));
        let extents = |(added, frees): (u64, u64)| (added / EXTENT as u64, frees / EXTENT as u64);
        let found: Vec<_> = held(&history, &usage.into(), 2)
            .into_iter()
            .map(extents)
            .collect();
        assert_eq!(found, [(100, 7), (7, 0)]);
    }
}
