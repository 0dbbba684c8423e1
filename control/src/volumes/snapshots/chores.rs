//! What happens to snapshots without a request: schedules take them, and they are deleted when their time is over. The leader of a
//! cluster does this, or a node by itself.
//!
//! A schedule keeps a number of snapshots, so an old one goes only after a new one was taken. A nearly full disk gets no new ones, and
//! there each ends at the age that its schedule promises. Only the snapshots of backups go earlier, unless a setting allows more.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use unibody_client::snapshots::Kind;
use unibody_state::{BEFORE_RESTORE, Disk, Keep, Named, Period, Retained, State, Volume, is_of_backup};

use super::requests::{delete, resolve, take};
use super::space::{CRITICAL, FULL, fullest};
use crate::clock::Time;
use crate::unprotected::some_of;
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
    /// Delete a snapshot. If that is early, for lack of space: which disk is how full.
    Delete(Named, String, Option<(Disk, u64)>),
    /// Delete a temporary clone.
    DeleteVolume(Named),
}

/// The name of the snapshot of the hour, day or week that contains a time.
fn scheduled_name(period: Period, time: u64) -> String {
    let form = match period {
        Period::Hourly => "hourly-%Y-%m-%d-%H",
        Period::Daily => "daily-%Y-%m-%d",
        Period::Weekly => "weekly-%G-W%V",
    };
    unibody_client::text::timestamp(time).strftime(form).to_string()
}

/// Whether the time of a snapshot is over. `newer` snapshots have the same schedule.
fn is_over(
    volume: &Volume,
    (name, retained): (&str, &Retained),
    newer: usize,
    is_crowded: bool,
    time: Time,
) -> bool {
    let now = time.reached_since(retained.time);
    match retained.keep {
        Keep::Forever => false,
        // That of a backup is no user's, and must not outlast a crash for long.
        Keep::Until(until) if is_of_backup(name) => until <= time.earliest,
        Keep::Until(until) => until <= now,
        Keep::Scheduled(period) => {
            let periods = volume.past.schedule.periods();
            let count = periods
                .iter()
                .find(|(of, _)| *of == period)
                .map_or(0, |&(_, count)| u64::from(count));
            let is_displaced =
                newer as u64 >= count && period.number(now) >= period.number(retained.time) + count;
            // The snapshots of a period that was switched off stay.
            count > 0 && (is_displaced || is_crowded && now >= retained.time + count * period.seconds())
        }
    }
}

/// The snapshot of a volume that has to go next. That is never `undo`. With `is_early`, all that are not permanent may go for room.
fn to_delete<'a>(
    volume: &'a Volume,
    (undo, is_early): (Option<&str>, bool),
    fills: &[(Disk, u64)],
    time: Time,
) -> Option<(&'a str, Option<(Disk, u64)>)> {
    let (past, crowded) = (&volume.past, fullest(fills, volume, CRITICAL));
    let deletable = || past.snapshots().filter(move |(name, _)| Some(*name) != undo);
    let mut newer = [0; 3];
    for snapshot @ (name, retained) in deletable().rev() {
        let newer = match retained.keep {
            Keep::Scheduled(period) => {
                newer[period as usize] += 1;
                newer[period as usize] - 1
            }
            _ => 0,
        };
        if is_over(volume, snapshot, newer, crowded.is_some(), time) {
            return Some((name, None));
        }
    }
    // A version with clones would free nothing.
    let expiring = deletable()
        .filter(|(_, retained)| retained.keep != Keep::Forever && retained.clones == 0)
        .filter(|(name, retained)| match is_of_backup(name) {
            true => time.shown.abs_diff(retained.time) >= BACKUP_GRACE_SECONDS,
            false => is_early,
        });
    let last = expiring.clone().next()?;
    let (disk, fill) = crowded?;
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

fn due(state: &State, fills: &[(Disk, u64)], time: Time) -> Vec<Chore> {
    let (mut chores, now) = (Vec::new(), time.shown);
    for (name, volume) in &state.volumes {
        let named = || Named {
            name: name.clone(),
            id: volume.id,
        };
        if volume.past.until.is_some_and(|until| until <= time.earliest) && state.vm_using(name).is_none() {
            chores.push(Chore::DeleteVolume(named()));
        }
        let allowed = (state.undo_snapshot(name), state.deletes_snapshots_early());
        if let Some((snapshot, why)) = to_delete(volume, allowed, fills, time) {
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
    pub(crate) fn run(&mut self, any_node: &dyn AnyNode) {
        let Ok(state) = any_node.state() else { return };
        let time = any_node.time(&state);
        let now = time.shown;
        self.failed.retain(|_, time| now.abs_diff(*time) < DAY);
        let started = std::time::Instant::now();
        let mut chores = due(&state, &any_node.fills(&state), time);
        // Schedules that fail must not use up the time of the others.
        chores.sort_by_key(|chore| match chore {
            Chore::Take(_, name, _) => self.failed.get(name).copied(),
            _ => None,
        });
        // Thousands of volumes may have a snapshot of the same name. Each name gets one event.
        let mut ended = BTreeMap::<String, Vec<String>>::new();
        for chore in chores {
            match chore {
                Chore::Delete(volume, name, why) => {
                    let subject = volume.name.clone();
                    match (delete(any_node, &state, volume, &name), why) {
                        (Ok(()), Some((disk, fill))) => any_node.report(&subject, format!("snapshot {name} of volume {subject} was deleted early, because disk {disk} is {fill} % full")),
                        (Ok(()), None) => ended.entry(name).or_default().push(subject),
                        (Err(_), _) => {}
                    }
                }
                Chore::DeleteVolume(volume) => {
                    if any_node.delete_volume(&volume).is_ok() {
                        any_node.report(
                            &volume.name,
                            format!(
                                "the temporary clone {} was deleted, because its time is over",
                                volume.name
                            ),
                        );
                    }
                }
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
        for (name, volumes) in ended {
            let names = some_of(&volumes).unwrap_or_default();
            any_node.report(
                &volumes[0],
                format!("snapshot {name} was deleted, because its time is over. Volumes: {names}"),
            );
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
            for chore in due(&fixture.state, &[(Disk(DiskUuid(1)), fill)], Time::exactly(now)) {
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
        assert_eq!(due(&fixture.state, &[], Time::exactly(MONDAY + 1)), []);
        assert_eq!(
            due(&fixture.state, &[], Time::exactly(MONDAY + 3600)),
            [Chore::Take(Kind::Vm, "m".into(), Period::Hourly)]
        );
    }

    #[test]
    fn the_way_back_from_a_restore_neither_expires_nor_holds_up_other_snapshots() {
        let mut fixture = Fixture::new();
        for (name, until) in [("undo", 10), ("later", 20)] {
            fixture.take_for("v", name, Keep::Until(until)).unwrap();
        }
        let next = |now| {
            to_delete(
                &fixture.state.volumes["v"],
                (Some("undo"), false),
                &[],
                Time::exactly(now),
            )
        };
        assert_eq!([next(15), next(20)], [None, Some(("later", None))]);
    }

    #[test]
    fn a_full_disk_costs_no_snapshot_before_its_promised_age_but_that_of_a_backup() {
        let mut fixture = Fixture::new();
        let (volumes, daily) = (vec![named(&fixture.state, "v")], 7);
        let schedule = Schedule {
            daily,
            ..Schedule::default()
        };
        fixture
            .apply(SnapshotCommand::Schedule { volumes, schedule })
            .unwrap();
        for (name, keep) in [
            ("daily", Keep::Scheduled(Period::Daily)),
            ("backup-of-the-month", Keep::Until(30 * DAY)),
            ("backup-0123abcd-vm-0123456789abcdef", Keep::Until(30 * DAY)),
        ] {
            fixture.take_for("v", name, keep).unwrap();
        }
        let taken = fixture.state.volumes["v"].past.snapshot("daily").unwrap().time;
        let deleted = |fixture: &Fixture, fill, now| {
            let chores = due(&fixture.state, &[(Disk(DiskUuid(1)), fill)], Time::exactly(now));
            chores.into_iter().find_map(|chore| match chore {
                Chore::Delete(_, name, _) => Some(name),
                _ => None,
            })
        };
        assert_eq!(
            deleted(&fixture, FULL, taken + DAY).unwrap(),
            "backup-0123abcd-vm-0123456789abcdef"
        );
        fixture.delete("v", "backup-0123abcd-vm-0123456789abcdef");
        fixture.sweep("v");
        assert_eq!(deleted(&fixture, FULL, taken + 7 * DAY - 1), None);
        assert_eq!(deleted(&fixture, CRITICAL - 1, taken + 8 * DAY), None);
        assert_eq!(deleted(&fixture, CRITICAL, taken + 7 * DAY).unwrap(), "daily");
    }

    #[test]
    fn with_the_setting_a_disk_that_fills_up_costs_expiring_snapshots_one_by_one_and_never_others() {
        let mut fixture = Fixture::new();
        fixture.state.storage.delete_snapshots_early = true;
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
        let next = to_delete(
            &fixture.state.volumes["v"],
            (None, true),
            &fills,
            Time::exactly(50),
        );
        assert_eq!(next.unwrap().0, "c", "a full disk does not wait for the sweep");
        assert_eq!(work(&mut fixture, FULL, 50), ["mine"]);
    }
}
