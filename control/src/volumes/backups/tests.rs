//! Schedules in virtual time, on a real control state. The tasks have no runners: a test ends them.

use std::cell::RefCell;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use unibody_client::api::ClusterStatus;
use unibody_client::snapshots::Survey;
use unibody_dataplane::ids::DiskUuid;
use unibody_state::fixtures::{add_disk, attach, create_volume, numbered_node};
use unibody_state::{
    BackupRepository, Disk, FORMAT, Named, NodeId, Purpose, Retention, State, TaskOutcome, TaskStep, Timing,
};

use super::scheduler::{FAILOVER_TIMEOUT, SUBMIT_SECONDS};
use super::*;
use crate::duties::tasks::attempt;
use crate::volumes::snapshots::Surveyed;

/// 2026-12-28, a Monday, at midnight.
const MONDAY: u64 = 1_798_416_000;

/// So many schedules that keep one weekly backup, and have this last run.
fn backups(count: usize, daily: u16, last: Value) -> Backups {
    let schedule = json!({
        "job": { "name": "v", "vm": false, "location": "/nas" },
        "keep": { "daily": daily, "weekly": 1 },
        "last": last,
    });
    serde_json::from_value(json!({ "schedules": vec![schedule; count] })).unwrap()
}

#[test]
fn a_schedule_that_fails_or_misses_a_period_is_named() {
    let warned = |count: usize, error: Option<&str>, now| {
        warnings(&backups(count, 1, json!({ "time": MONDAY, "error": error })), now)
    };
    assert!(warned(1, None, MONDAY + 2 * 86_400 - 1).is_empty());
    assert!(warned(1, None, MONDAY + 2 * 86_400)[0].contains("overdue: its last run began 48 hours ago"));
    let failed = warned(WARNINGS_MAX + 2, Some("no room"), MONDAY);
    assert_eq!(failed[0], "the scheduled backup of v to /nas has failed: no room");
    assert!(failed[WARNINGS_MAX].starts_with("2 more"));
}

#[test]
fn a_schedule_runs_once_in_its_shortest_period_and_again_after_a_failure() {
    let is_due = |daily: u16, last: Option<(u64, bool)>, now| {
        let last = last.map(|(time, has_failed)| json!({ "time": time, "error": has_failed.then_some("") }));
        due(&backups(1, daily, last.unwrap_or_default()), now)
            .next()
            .is_some()
    };
    assert!(is_due(0, None, MONDAY));
    assert!(is_due(0, Some((MONDAY - 1, false)), MONDAY));
    assert!(!is_due(0, Some((MONDAY, false)), MONDAY + 7 * 86_400 - 1));
    assert!(!is_due(1, Some((MONDAY, false)), MONDAY + 86_399));
    assert!(is_due(1, Some((MONDAY, false)), MONDAY + 86_400));
    assert!(!is_due(1, Some((MONDAY, true)), MONDAY + RETRY_SECONDS - 1));
    assert!(is_due(1, Some((MONDAY, true)), MONDAY + RETRY_SECONDS));
}

#[test]
fn a_failed_run_that_made_its_backup_waits_for_the_next_period() {
    let last = json!({ "time": MONDAY, "error": format!("{MADE} older ones are damaged") });
    let daily = backups(1, 1, last);
    assert_eq!(
        [86_399, 86_400].map(|later| due(&daily, MONDAY + later).count()),
        [0, 1]
    );
}

/// Three nodes, of which the first leads.
struct World {
    is_alone: bool,
    state: State,
    leader: Scheduler,
    silence: [Duration; 3],
    /// Whether a command is committed. The others are kept in `delayed`.
    commits: fn(&Command) -> bool,
    delayed: Vec<Command>,
    events: Vec<String>,
    now: u64,
}

impl AnyNode for RefCell<&mut World> {
    fn state(&self) -> Result<Arc<State>, Failed> {
        Ok(self.borrow().state.clone().into())
    }

    fn commit(&self, command: Command) -> Result<(), Failed> {
        let mut world = self.borrow_mut();
        if !(world.commits)(&command) {
            world.delayed.push(command);
            return Err("no answer".into());
        }
        Ok(world.state.apply(&command).map(drop)?)
    }

    fn report(&self, _: &str, text: String) {
        self.borrow_mut().events.push(text);
    }

    fn cut(&self, _: &[Named], _: &Purpose) -> Result<(), Failed> {
        unreachable!()
    }

    fn delete_volume(&self, _: &Named) -> Result<(), Failed> {
        unreachable!()
    }

    fn plan(
        &self,
        _: &Arc<State>,
        _: u32,
        _: u32,
        _: Option<&str>,
        _: Option<unibody_state::NodeId>,
    ) -> Result<Vec<Vec<DiskUuid>>, Failed> {
        unreachable!()
    }

    fn fills(&self, _: &Arc<State>) -> Vec<(Disk, u64)> {
        unreachable!()
    }

    fn survey(&self, _: &Arc<State>, _: &Survey) -> Vec<Option<Surveyed>> {
        unreachable!()
    }
}

fn job(name: char) -> BackupJob {
    BackupJob {
        name: name.into(),
        vm: false,
        location: "/nas".into(),
    }
}

impl World {
    /// Each letter is a volume of that node, with a daily schedule.
    fn new(volumes: [&str; 3]) -> Self {
        let (mut state, disk) = (State::default(), DiskUuid(1));
        state.apply_all([Command::UseFormat { format: FORMAT }]);
        state.apply_all((1..=3).map(|node| numbered_node(node, 0)));
        let repository = BackupRepository {
            location: "/nas".into(),
            password: "secret".into(),
            access: Default::default(),
        };
        state.apply_all([
            add_disk(disk, NodeId(1), "d1"),
            Command::Backups(BackupCommand::Connect(repository)),
        ]);
        let keep = Retention {
            daily: 1,
            ..Retention::default()
        };
        for (names, node) in volumes.into_iter().zip(1..) {
            for job in names.chars().map(job) {
                state.apply_all([create_volume(&job.name, vec![vec![disk]])]);
                state.apply_all([
                    attach(&job.name, NodeId(node), state.volumes[&job.name].generation),
                    Command::Backups(BackupCommand::Schedule {
                        job,
                        keep,
                        when: Timing::default(),
                    }),
                ]);
            }
        }
        World {
            is_alone: false,
            state,
            leader: Scheduler::default(),
            silence: Default::default(),
            commits: |_| true,
            delayed: Vec::new(),
            events: Vec::new(),
            now: MONDAY,
        }
    }

    /// Makes a round after so many seconds. Returns the open tasks of each node; `-` is a prune.
    fn after(&mut self, seconds: u64) -> [String; 3] {
        self.now += seconds;
        let (mut leader, now) = (std::mem::take(&mut self.leader), self.now);
        let servers = match self.is_alone {
            true => Servers::Alone(vec![("UNIBODY_CONTROL", "none".into())]),
            false => Servers::Cluster((1..).map(NodeId).zip(self.silence).collect()),
        };
        if leader.has_work(&self.state, now) {
            leader.round(&RefCell::new(&mut *self), &servers, now).ok();
        }
        self.leader = leader;
        let mut open =
            Vec::from_iter(tasks::open(&self.state).map(|(id, order)| (&self.state.tasks[id], order)));
        open.sort_by_key(|(task, _)| task.number);
        [1, 2, 3].map(|node| {
            let here = open.iter().filter(|(task, _)| task.node == NodeId(node));
            here.map(|(_, order)| if order.prune { "-" } else { &order.job.name })
                .collect()
        })
    }

    /// Begins the open task of a schedule, if it has one, and takes these steps.
    fn steps<const N: usize>(&mut self, name: char, steps: [TaskStep; N]) {
        let open = tasks::open(&self.state).find(|(_, order)| order.job == job(name));
        let Some(id) = open.map(|(id, _)| id.clone()) else {
            return;
        };
        let task = Arc::clone(&self.state.tasks[&id]);
        self.state
            .apply_all([attempt(&id, task.attempt).step(self.now, TaskStep::Begin(task.node))]);
        self.state
            .apply_all(steps.map(|step| attempt(&id, task.attempt + 1).step(self.now, step)));
    }

    fn end(&mut self, name: char, is_unpruned: bool) {
        let outcome = TaskOutcome {
            result: Some(json!({ "unpruned": is_unpruned }).to_string()),
            ..TaskOutcome::default()
        };
        self.steps(name, [TaskStep::End(outcome)]);
    }

    fn last(&self) -> Option<&BackupRun> {
        self.state.backups.schedules[0].last.as_ref()
    }

    /// Gives a volume to another node, as a failover does.
    fn give(&mut self, name: &str, node: u64) {
        let generation = self.state.volumes[name].generation;
        self.state.apply_all([Command::Handover {
            name: name.into(),
            generation,
            to: NodeId(node),
        }]);
    }

    fn schedule(&mut self, name: char, keep: Value, when: Value) {
        let command = json!({ "schedule": { "job": job(name), "keep": keep, "when": when } });
        self.state
            .apply_all([Command::Backups(serde_json::from_value(command).unwrap())]);
    }

    fn alert(&self) -> Option<String> {
        let all =
            crate::alerts::conditions::all(&ClusterStatus::default(), &self.state, Vec::new(), self.now);
        all.into_iter()
            .find(|one| one.kind == "backup")
            .map(|one| one.title)
    }
}

#[test]
fn each_owner_has_two_runs_and_keeps_them_under_a_new_leader() {
    let mut world = World::new(["a", "bcd", "e"]);
    assert_eq!(world.after(2), ["a", "bc", "e"]);
    world.leader = Scheduler::default();
    assert_eq!(world.after(2), ["a", "bc", "e"]);
    "abe".chars().for_each(|name| world.end(name, false));
    assert_eq!(world.after(2), ["", "cd", ""]);
}

#[test]
fn the_run_of_a_lost_node_goes_on_elsewhere_and_is_not_repeated() {
    let mut world = World::new(["", "a", "bcd"]);
    world.after(2);
    world.silence[1] = FAILOVER_TIMEOUT;
    world.give("a", 1);
    assert_eq!(world.after(2), ["", "a", "bc"]);
    world.steps('a', [TaskStep::Lose(NodeId(3))]);
    world.end('b', false);
    assert_eq!(world.after(2), ["", "", "ac"]);
    world.end('a', false);
    assert_eq!(world.after(2), ["", "", "cd"]);
    assert_eq!(
        world.last(),
        Some(&BackupRun {
            time: MONDAY + 2,
            error: None
        })
    );
}

#[test]
fn the_late_submission_of_a_deposed_leader_starts_nothing() {
    let mut world = World::new(["", "a", ""]);
    world.commits = |_| false;
    assert_eq!(world.after(2), [""; 3]);
    world.leader = Scheduler::default();
    world.commits = |_| true;
    world.give("a", 3);
    assert_eq!(world.after(2), ["", "", "a"]);
    world.state.apply_all([world.delayed[0].clone()]);
    assert_eq!(world.after(2), ["", "", "a"]);
}

#[test]
fn a_run_that_ends_during_an_election_is_recorded_and_not_repeated() {
    let mut world = World::new(["a", "", ""]);
    world.after(2);
    world.end('a', false);
    assert_eq!(world.after(LONG_SECONDS)[0], "a");
    let began = world.now;
    world.end('a', false);
    world.leader = Scheduler::default();
    assert_eq!([world.after(9), world.after(2)], [[""; 3]; 2]);
    assert_eq!(world.last().unwrap().time, began);
}

#[test]
fn the_outcome_of_a_removed_schedule_does_not_count_for_its_successor() {
    let mut world = World::new(["a", "", ""]);
    world.after(2);
    world.schedule('a', json!({}), json!({}));
    assert_eq!(world.after(2), [""; 3]);
    world.schedule('a', json!({ "daily": 1 }), json!({}));
    assert_eq!(world.after(2)[0], "a");
    assert_eq!((world.last(), world.events.len()), (None, 0));
    assert_eq!(world.state.tasks.len(), 2);
}

#[test]
fn the_run_of_a_removed_schedule_is_cancelled_also_by_a_new_leader_and_after_a_lost_commit() {
    let mut world = World::new(["", "a", ""]);
    world.after(2);
    world.steps('a', []);
    world.schedule('a', json!({}), json!({}));
    world.leader = Scheduler::default();
    world.commits = |_| false;
    assert_eq!([world.after(2), world.after(2)], [["", "a", ""]; 2]);
    world.commits = |_| true;
    assert_eq!(world.after(2), [""; 3]);
    assert!(!world.leader.has_work(&world.state, world.now));
}

#[test]
fn a_standalone_node_has_two_processes_that_end_with_their_schedules() {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("program");
    // The runs of a and b last until they are stopped.
    let script = "#!/bin/sh\nread -r schedule\ncase $schedule in *'\"c\"'*) ;; *) cat; exit 1; esac";
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o700)).unwrap();
    crate::set_program(program);
    let mut world = World::new(["", "a", "bc"]);
    world.is_alone = true;
    let has_run = |world: &mut World| {
        std::thread::sleep(Duration::from_millis(10));
        assert_eq!(world.after(0), [""; 3]);
        world.state.backups.schedules.last().unwrap().last.is_some()
    };
    assert!(!(0..20).any(|_| has_run(&mut world)));
    world.schedule('a', json!({}), json!({}));
    while !has_run(&mut world) {}
    assert_eq!((world.last(), world.events.len()), (None, 0));
}

#[test]
fn a_prune_follows_the_last_run_and_gets_a_pause_after_a_day() {
    let mut world = World::new(["a", "b", ""]);
    world.after(2);
    world.end('a', true);
    assert_eq!(world.after(2), ["", "b", ""]);
    world.end('b', false);
    assert_eq!(world.after(2), ["-", "", ""]);
    assert_eq!(world.after(LONG_SECONDS), ["-", "", ""]);
    world.end('a', false);
    assert_eq!(world.after(2), ["a", "b", ""]);

    // Each run is due again before the other ends.
    let schedules = &mut Arc::make_mut(&mut world.state.backups).schedules;
    schedules.iter_mut().for_each(|schedule| schedule.keep.hourly = 1);
    let hours = "ab".repeat(24).chars().position(|name| {
        world.end(name, true);
        world.after(3600) == ["-", "", ""]
    });
    assert_eq!(hours, Some(26));
}

#[test]
fn a_first_run_that_hangs_or_waits_raises_an_alert_until_it_ends() {
    let mut world = World::new(["abc", "", ""]);
    world.after(2);
    world.after(LONG_SECONDS);
    assert_eq!(world.alert(), None);
    (0..3).for_each(|_| _ = world.after(2));
    assert!(world.alert().is_some());
    // Released versions store and read this text.
    assert_eq!(
        world.last().unwrap().error.as_deref(),
        Some("its first run has not finished in time")
    );
    assert_eq!(
        world.events.len(),
        2,
        "each run that takes a day is reported once"
    );
    let said = warnings(&world.state.backups, world.now);
    assert_eq!(
        said.iter()
            .filter(|text| text.contains("is overdue: its first run"))
            .count(),
        3
    );
    world.end('a', false);
    assert_eq!(world.after(2)[0], "bc");
    "bc".chars().for_each(|name| world.end(name, false));
    world.after(2);
    assert_eq!(world.alert(), None);
}

#[test]
fn a_silent_node_delays_only_what_it_owns() {
    let mut world = World::new(["a", "bc", ""]);
    world.silence[1] = FAILOVER_TIMEOUT / 2;
    assert_eq!(world.after(2), ["a", "", ""]);
    world.give("b", 1);
    assert_eq!(world.after(2), ["ab", "", ""]);
    world.silence[1] = FAILOVER_TIMEOUT;
    assert_eq!(world.after(2), ["ab", "", "c"]);
}

#[test]
fn a_start_without_an_answer_may_have_begun() {
    let mut world = World::new(["", "a", ""]);
    world.commits = |_| false;
    world.after(2);
    world.state.apply_all([world.delayed[0].clone()]);
    world.commits = |_| true;
    world.give("a", 3);
    assert_eq!(world.after(2), ["", "a", ""]);
    world.end('a', false);
    assert_eq!(world.after(2), [""; 3]);
}

#[test]
fn a_prune_waits_for_the_run_of_a_silent_node() {
    let mut world = World::new(["a", "b", ""]);
    world.after(2);
    world.silence[1] = FAILOVER_TIMEOUT;
    world.end('a', true);
    assert_eq!(world.after(2), ["", "b", ""]);
    world.end('b', false);
    assert_eq!(world.after(2), ["-", "", ""]);
}

#[test]
fn a_task_that_cannot_be_submitted_counts_as_a_failed_run() {
    let mut world = World::new(["a", "", ""]);
    world.commits = |command| !matches!(command, Command::Task(_));
    let alerts = [2, SUBMIT_SECONDS - 2, 1, 1, 2].map(|seconds| {
        world.after(seconds);
        world.alert().is_some()
    });
    assert_eq!(alerts, [false, false, false, false, true]);
}

#[test]
fn a_schedule_with_a_time_of_day_waits_for_it_also_under_a_new_leader() {
    let mut world = World::new(["a", "", ""]);
    world.schedule('a', json!({ "monthly": 1 }), json!({ "at": "02:00" }));
    assert_eq!(world.after(3 * 3600), [""; 3]);
    assert_eq!(world.after(23 * 3600 - 1), [""; 3]);
    assert!(warnings(&world.state.backups, world.now).is_empty());
    world.leader = Scheduler::default();
    assert_eq!(world.after(1)[0], "a");
    world.end('a', false);
    assert_eq!(world.after(24 * 3600 - 1), [""; 3]);
    assert_eq!(world.after(1)[0], "a");
    assert_eq!(world.alert(), None);
}

#[test]
fn a_schedule_with_an_interval_is_repeated_and_overdue_by_it() {
    let mut world = World::new(["a", "", ""]);
    world.schedule('a', json!({ "daily": 1 }), json!({ "every": 300 }));
    assert_eq!(world.after(2)[0], "a");
    world.end('a', false);
    assert_eq!(world.after(297), [""; 3]);
    assert_eq!(world.after(1)[0], "a");
    world.after(299);
    assert_eq!(world.alert(), None);
    world.after(3);
    assert!(world.alert().is_some());
    assert!(warnings(&world.state.backups, world.now)[0].contains("10 min ago"));

    let mut failed = world.state.backups.schedules[0].clone();
    failed.last = Some(BackupRun {
        time: MONDAY,
        error: Some("no room".into()),
    });
    assert_eq!(
        [299, 300].map(|later| is_due(&failed, MONDAY + later)),
        [false, true]
    );
}

#[test]
fn a_leader_that_lacks_the_time_zone_still_backs_up_and_says_so() {
    let mut world = World::new(["a", "", ""]);
    world.schedule(
        'a',
        json!({ "daily": 1 }),
        json!({ "at": "02:00", "zone": "Mars/Olympus" }),
    );
    world.after(2);
    assert!(warnings(&world.state.backups, world.now)[0].contains("tzdata"));
    assert_eq!(world.after(2 * 3600)[0], "a");
}

#[test]
fn a_failure_is_reported_once_and_kept_until_it_is_committed() {
    let mut world = World::new(["a", "", ""]);
    world.after(2);
    world.steps('a', [TaskStep::End(TaskOutcome::failed("€".repeat(300)))]);
    world.commits = |command| matches!(command, Command::Task(_));
    assert_eq!(world.after(2), [""; 3]);
    world.commits = |_| true;
    assert_eq!(world.after(2), [""; 3]);
    assert_eq!(world.last().unwrap().error, Some("€".repeat(133)));
    assert_eq!(world.after(RETRY_SECONDS)[0], "a");
    assert_eq!(world.events.len(), 1);
}

#[test]
fn many_runs_displace_each_other_but_no_task_of_a_user() {
    let mut world = World::new(["a", "", ""]);
    world.after(2);
    let (first, task) = world.state.tasks.first_key_value().unwrap();
    let (first, mut manual) = (first.clone(), task.order.clone());
    manual.kind = "backup".into();
    let steps = [TaskStep::Submit(manual.into(), NodeId(1)), TaskStep::Cancel];
    world
        .state
        .apply_all(steps.map(|step| attempt("manual", 0).step(0, step)));
    for _ in 0..300 {
        world.end('a', false);
        assert_eq!(world.after(LONG_SECONDS)[0], "a");
    }
    assert!(world.state.tasks.contains_key("manual") && !world.state.tasks.contains_key(&first));
}

#[test]
fn nightly_runs_leave_a_place_for_a_frequent_schedule() {
    let mut world = World::new(["abc", "de", ""]);
    world.schedule('c', json!({ "last": 1 }), json!({ "every": 300 }));
    assert_eq!(world.after(2), ["ac", "de", ""]);
    world.end('c', false);
    assert_eq!(world.after(2)[0], "a");
    assert_eq!(world.after(300)[0], "ac");
    world.end('a', false);
    assert_eq!(world.after(2)[0], "cb");
    "bc".chars().for_each(|name| world.end(name, false));
    assert_eq!(world.after(LONG_SECONDS)[0], "ca");
}

#[test]
fn frequent_schedules_that_fill_a_node_delay_a_nightly_one_by_an_hour() {
    let mut world = World::new(["abc", "", ""]);
    for name in "bc".chars() {
        world.schedule(name, json!({ "last": 1 }), json!({ "every": 600 }));
    }
    let nightly = (0..200).filter(|_| {
        "abc".chars().for_each(|name| world.end(name, false));
        world.after(600)[0].contains('a')
    });
    assert_eq!(Vec::from_iter(nightly), [0, 149]);
}
