//! What happens to snapshots without a request: schedules take them, and they are deleted when they expire or a disk is
//! nearly full. The leader of a cluster does this, or a node by itself.
//!
//! A schedule keeps a number of snapshots, not an age. So an old one goes only after a new one was taken.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use unibody_client::snapshots::Kind;
use unibody_state::{BACKUP_PREFIX, BEFORE_RESTORE, Disk, Keep, Named, Period, State, Volume};

use super::requests::{delete, resolve, take};
use super::space::{CRITICAL, FULL, fullest};
use crate::volumes::AnyNode;

/// The time that the snapshot of a backup's run gets to be opened.
const BACKUP_GRACE_SECONDS: u64 = 60;
/// How often the chores are done.
pub(crate) const CHORES_INTERVAL: Duration = Duration::from_secs(2);
/// How long a scheduled snapshot that has failed waits for its next attempt, seconds.
const RETRY_SECONDS: u64 = 300;
const DAY: u64 = 24 * 3600;

/// Something to do.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Chore {
    /// Take a scheduled snapshot of a VM or volume.
    Take(Kind, String, Period),
    /// Delete a snapshot. If that is for lack of space: which disk is how full.
    Delete(Named, String, Option<(Disk, u64)>),
    /// Delete a temporary clone.
    DeleteVolume(Named),
}

/// The name of the snapshot of the hour, day or week that contains a time.
fn scheduled_name(period: Period, time: u64) -> String {
    let time = chrono::DateTime::from_timestamp(time.try_into().unwrap_or_default(), 0).unwrap_or_default();
    let form = match period {
        Period::Hourly => "hourly-%Y-%m-%d-%H",
        Period::Daily => "daily-%Y-%m-%d",
        Period::Weekly => "weekly-%G-W%V",
    };
    time.format(form).to_string()
}

/// The snapshot of a volume that has to go next. That is never `undo`.
fn to_delete<'a>(
    volume: &'a Volume,
    undo: Option<&str>,
    fills: &[(Disk, u64)],
    now: u64,
) -> Option<(&'a str, Option<(Disk, u64)>)> {
    let past = &volume.past;
    let deletable = || past.snapshots().filter(move |(name, _)| Some(*name) != undo);
    if let Some((name, _)) =
        deletable().find(|(_, retained)| matches!(retained.keep, Keep::Until(until) if until <= now))
    {
        return Some((name, None));
    }
    for (period, count) in past.schedule.periods() {
        let mut scheduled = deletable()
            .rev()
            .filter(|(_, retained)| retained.keep == Keep::Scheduled(period));
        // The snapshots of a period that was switched off stay.
        if let Some((name, _)) = scheduled.nth(count.into()).filter(|_| count > 0) {
            return Some((name, None));
        }
    }
    // A version with clones would free nothing.
    let expiring = deletable()
        .filter(|(_, retained)| retained.keep != Keep::Forever && retained.clones == 0)
        .filter(|(name, retained)| {
            !name.starts_with(BACKUP_PREFIX) || now.abs_diff(retained.time) >= BACKUP_GRACE_SECONDS
        });
    let last = expiring.clone().next()?;
    let (disk, fill) = fullest(fills, volume, CRITICAL)?;
    // The snapshot taken before a restore has data that no other snapshot has, so it is deleted last.
    let mut others = expiring.filter(|(name, _)| !name.starts_with(BEFORE_RESTORE));
    let (name, _) = match others.clone().next_back() {
        Some(newest) if fill >= FULL => newest,
        // Until the disk is full, delete one snapshot at a time: sweeping the last deletion may free enough.
        _ if past.unswept.is_some() => return None,
        _ => others.next().unwrap_or(last),
    };
    Some((name, Some((disk, fill))))
}

fn due(state: &State, fills: &[(Disk, u64)], now: u64) -> Vec<Chore> {
    let mut chores = Vec::new();
    for (name, volume) in &state.volumes {
        let named = || Named {
            name: name.clone(),
            id: volume.id,
        };
        if volume.past.until.is_some_and(|until| until <= now) && state.vm_using(name).is_none() {
            chores.push(Chore::DeleteVolume(named()));
        }
        if let Some((snapshot, why)) = to_delete(volume, state.undo_snapshot(name), fills, now) {
            chores.insert(0, Chore::Delete(named(), snapshot.to_owned(), why));
        }
        for (period, _) in volume
            .past
            .schedule
            .periods()
            .into_iter()
            .filter(|&(_, count)| count > 0 && state.follower_of(name).is_none())
        {
            if volume.past.snapshot(&scheduled_name(period, now)).is_none() {
                let (kind, name) = state
                    .vm_using(name)
                    .map_or((Kind::Volume, &**name), |vm| (Kind::Vm, vm));
                // A disk that was added to a VM waits for the next period, or the snapshot would not be of one instant.
                let has_it = |other: &Named| {
                    let past = &state.volumes[&other.name].past;
                    past.snapshot(&scheduled_name(period, now)).is_some()
                };
                let is_taken = resolve(state, kind, name).is_ok_and(|volumes| volumes.iter().any(has_it));
                let chore = Chore::Take(kind, name.to_owned(), period);
                if !is_taken && !chores.contains(&chore) {
                    chores.push(chore);
                }
            }
        }
    }
    chores
}

/// The scheduled snapshots that have failed lately.
#[derive(Debug, Default)]
pub(crate) struct Chores {
    /// The time of the last failure, by VM or volume.
    failed: BTreeMap<String, u64>,
}

impl Chores {
    /// Whether a state can have chores at all. This costs no request to a node.
    pub(crate) fn are_possible(state: &State) -> bool {
        let has = |volume: &Arc<Volume>| {
            let past = &volume.past;
            past.until.is_some()
                || past.schedule != Default::default()
                || past
                    .snapshots()
                    .any(|(_, retained)| retained.keep != Keep::Forever)
        };
        state.volumes.values().any(has)
    }

    /// Does what is due. What fails is due again at the next call.
    pub(crate) fn run(&mut self, any_node: &dyn AnyNode, now: u64) {
        let Ok(state) = any_node.state() else { return };
        self.failed.retain(|_, time| now.abs_diff(*time) < DAY);
        let started = std::time::Instant::now();
        let mut chores = due(&state, &any_node.fills(&state), now);
        // Schedules that fail must not use up the time of the others.
        chores.sort_by_key(|chore| match chore {
            Chore::Take(_, name, _) => self.failed.get(name).copied(),
            _ => None,
        });
        for chore in chores {
            match chore {
                Chore::Delete(volume, name, why) => {
                    let subject = volume.name.clone();
                    if let (Ok(()), Some((disk, fill))) = (delete(any_node, &state, volume, &name), why) {
                        any_node.report(&subject, format!("snapshot {name} of volume {subject} was deleted early, because disk {disk} is {fill} % full"));
                    }
                }
                Chore::DeleteVolume(volume) => drop(any_node.delete_volume(&volume)),
                // Snapshots that wait for disks must not hold up the next deletions.
                Chore::Take(..) if started.elapsed() > 5 * CHORES_INTERVAL => {}
                Chore::Take(_, name, _)
                    if self
                        .failed
                        .get(&name)
                        .is_some_and(|time| now.abs_diff(*time) < RETRY_SECONDS) => {}
                Chore::Take(kind, name, period) => self.take(any_node, &state, (kind, &name), period, now),
            }
        }
    }

    /// Takes a scheduled snapshot of those volumes of a VM that have the schedule, at one instant.
    fn take(
        &mut self,
        any_node: &dyn AnyNode,
        state: &Arc<State>,
        (kind, name): (Kind, &str),
        period: Period,
        now: u64,
    ) {
        let snapshot = scheduled_name(period, now);
        let mut volumes = resolve(state, kind, name).unwrap_or_default();
        volumes.retain(|volume| {
            let past = &state.volumes[&volume.name].past;
            past.schedule
                .periods()
                .iter()
                .any(|&(of, count)| of == period && count > 0)
                && past.snapshot(&snapshot).is_none()
        });
        if volumes.is_empty() {
            return;
        }
        match take(any_node, state, &volumes, &snapshot, Keep::Scheduled(period)) {
            Ok(()) => drop(self.failed.remove(name)),
            Err(why) => {
                self.failed.insert(name.to_owned(), now);
                any_node.report(
                    name,
                    format!("the scheduled snapshot {snapshot} of {name} was not taken: {why}"),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::DiskUuid;
    use unibody_state::fixtures::{Fixture, named};
    use unibody_state::{Command, Schedule, SnapshotCommand, VmSpec};

    use super::*;

    /// 2026-12-28, a Monday, at midnight.
    const MONDAY: u64 = 1_798_416_000;

    /// Does the chores of a time. Returns the snapshots that `v` has then.
    fn work(fixture: &mut Fixture, fill: u64, now: u64) -> Vec<String> {
        for _ in 0..3 {
            for chore in due(&fixture.state, &[(Disk(DiskUuid(1)), fill)], now) {
                match chore {
                    Chore::Take(_, name, period) => fixture
                        .take_for(&name, &scheduled_name(period, now), Keep::Scheduled(period))
                        .unwrap(),
                    Chore::Delete(volume, name, _) => fixture.delete(&volume.name, &name),
                    Chore::DeleteVolume(_) => unreachable!(),
                }
            }
        }
        fixture.state.volumes["v"]
            .past
            .snapshots()
            .map(|(name, _)| name.to_owned())
            .collect()
    }

    #[test]
    fn a_schedule_keeps_the_newest_of_each_period_however_old_they_are() {
        let mut fixture = Fixture::new();
        let schedule = Schedule {
            hourly: 2,
            daily: 0,
            weekly: 1,
        };
        let volumes = vec![named(&fixture.state, "v")];
        fixture
            .apply(SnapshotCommand::Schedule { volumes, schedule })
            .unwrap();
        fixture.take("v", "mine").unwrap();
        assert_eq!(
            work(&mut fixture, 0, MONDAY - 1),
            ["mine", "hourly-2026-12-27-23", "weekly-2026-W52"]
        );
        assert_eq!(
            work(&mut fixture, 0, MONDAY),
            [
                "mine",
                "hourly-2026-12-27-23",
                "hourly-2026-12-28-00",
                "weekly-2026-W53"
            ]
        );
        assert_eq!(
            work(&mut fixture, 0, MONDAY + 3 * DAY),
            [
                "mine",
                "hourly-2026-12-28-00",
                "weekly-2026-W53",
                "hourly-2026-12-31-00"
            ]
        );
    }

    #[test]
    fn a_disk_that_is_added_to_a_vm_joins_its_schedule_with_the_next_period() {
        let mut fixture = Fixture::new();
        let hourly = |fixture: &mut Fixture, name| {
            let schedule = Schedule {
                hourly: 2,
                ..Schedule::default()
            };
            let volumes = vec![named(&fixture.state, name)];
            fixture
                .apply(SnapshotCommand::Schedule { volumes, schedule })
                .unwrap();
        };
        hourly(&mut fixture, "v");
        let taken = work(&mut fixture, 0, MONDAY);
        fixture.clone_of("v", &taken[0], "added").unwrap();
        hourly(&mut fixture, "added");
        let vm = VmSpec {
            definition: "{}".into(),
            memory: 1 << 20,
            volumes: vec!["v".into(), "added".into()],
            run: false,
        };
        let name = "m".to_owned();
        fixture.run(&Command::CreateVm { name, vm, epoch: 1 }).unwrap();
        assert_eq!(due(&fixture.state, &[], MONDAY + 1), []);
        assert_eq!(
            due(&fixture.state, &[], MONDAY + 3600),
            [Chore::Take(Kind::Vm, "m".into(), Period::Hourly)]
        );
    }

    #[test]
    fn the_way_back_from_a_restore_neither_expires_nor_holds_up_other_snapshots() {
        let mut fixture = Fixture::new();
        for (name, until) in [("undo", 10), ("later", 20)] {
            fixture.take_for("v", name, Keep::Until(until)).unwrap();
        }
        let next = |now| to_delete(&fixture.state.volumes["v"], Some("undo"), &[], now);
        assert_eq!([next(15), next(20)], [None, Some(("later", None))]);
    }

    #[test]
    fn a_disk_that_fills_up_costs_expiring_snapshots_one_by_one_and_never_others() {
        let mut fixture = Fixture::new();
        fixture.take("v", "mine").unwrap();
        for name in ["a", "b", "c", "d"] {
            fixture
                .take_for("v", name, Keep::Until(if name == "d" { 50 } else { 100 }))
                .unwrap();
        }
        assert_eq!(work(&mut fixture, CRITICAL - 1, 49), ["mine", "a", "b", "c", "d"]);
        assert_eq!(work(&mut fixture, CRITICAL - 1, 50), ["mine", "a", "b", "c"]);
        assert_eq!(
            work(&mut fixture, CRITICAL, 50),
            ["mine", "a", "b", "c"],
            "the last one is still being freed"
        );
        fixture.sweep("v");
        assert_eq!(work(&mut fixture, CRITICAL, 50), ["mine", "b", "c"]);
        let fills = [(Disk(DiskUuid(1)), FULL)];
        let next = to_delete(&fixture.state.volumes["v"], None, &fills, 50);
        assert_eq!(next.unwrap().0, "c", "a full disk does not wait for the sweep");
        assert_eq!(work(&mut fixture, FULL, 50), ["mine"]);
    }
}
