//! Schedules in virtual time. The runs have no processes: a test ends them.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use unibody_client::api::ClusterStatus;
use unibody_client::backups::BackupOrder;
use unibody_dataplane::ids::DiskUuid;
use unibody_state::fixtures::{add_disk, attach, create_volume, numbered_node};
use unibody_state::{BackupRepository, FORMAT, NodeId, Retention, State, TaskOutcome, TaskStep, Timing};

use super::dispatch::SILENCE;
use super::runs::LEASE;
use super::*;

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

#[derive(Clone, Copy, PartialEq)]
enum Link {
    Works,
    LosesAnswers,
    /// Requests that start a run arrive when the test says so.
    DelaysStarts,
    Older,
}

/// Three nodes, of which the first leads.
struct World {
    state: State,
    runs: [Runs; 3],
    links: [Link; 3],
    delayed: RefCell<Vec<(u64, Option<BackupOrder>)>>,
    has_majority: bool,
    leader: Dispatcher,
    at: Instant,
    now: u64,
}

impl Nodes for World {
    fn me(&self) -> NodeId {
        NodeId(1)
    }

    fn ask(&self, node: NodeId, ticket: u64, start: Option<BackupOrder>) -> Result<Answer, NoAnswer> {
        let n = node.0 as usize - 1;
        match self.links[n] {
            Link::Older => return Err(NoAnswer::Older),
            Link::DelaysStarts if start.is_some() => self.delayed.borrow_mut().push((ticket, start)),
            Link::LosesAnswers => _ = self.runs[n].answer(ticket, start, self.at),
            _ => return Ok(self.runs[n].answer(ticket, start, self.at)),
        }
        Err(NoAnswer::Silent)
    }

    fn state_if_leading(&self) -> Option<Arc<State>> {
        self.has_majority.then(|| self.state.clone().into())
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
            state,
            runs: Default::default(),
            links: [Link::Works; 3],
            delayed: RefCell::default(),
            has_majority: true,
            leader: Dispatcher::default(),
            at: Instant::now(),
            now: MONDAY,
        }
    }

    /// Makes a round after so many seconds. Returns what each node runs; `-` is a prune.
    fn after(&mut self, seconds: u64) -> [String; 3] {
        (self.at, self.now) = (self.at + Duration::from_secs(seconds), self.now + seconds);
        let mut leader = std::mem::take(&mut self.leader);
        if leader.has_work(&self.state.backups, self.now) {
            let late = leader.round(self, &[1, 2, 3].map(NodeId), self.at, self.now);
            self.state.apply_all(late);
        }
        self.leader = leader;
        let name = |order: BackupOrder| {
            if order.prune {
                "-".to_owned()
            } else {
                order.job.name
            }
        };
        self.runs
            .each_ref()
            .map(|runs| runs.orders().into_iter().map(name).collect())
    }

    fn end(&mut self, name: char, is_unpruned: bool) {
        for runs in &self.runs {
            if let Some(BackupOrder { job, time, prune }) =
                runs.orders().into_iter().find(|one| one.job == job(name))
            {
                runs.end(&job, is_unpruned);
                let run = BackupRun { time, error: None };
                self.state
                    .apply_all((!prune).then_some(Command::Backups(BackupCommand::Ran { job, run })));
            }
        }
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
    world.leader = Dispatcher::default();
    for _ in 0..LEASE.as_secs() {
        assert_eq!(world.after(2), ["a", "bc", "e"]);
        assert!(world.runs.iter().all(|runs| runs.has_lease(world.at)));
    }
    "abe".chars().for_each(|name| world.end(name, false));
    assert_eq!(world.after(2), ["", "cd", ""]);
}

#[test]
fn the_run_of_a_silent_node_is_repeated_only_after_its_lease() {
    let mut world = World::new(["", "a", ""]);
    world.after(2);
    world.links[1] = Link::LosesAnswers;
    for second in 1..=SILENCE.as_secs() {
        // A round without a majority does not begin the wait again.
        world.has_majority = second != LEASE.as_secs();
        assert_eq!(world.after(1), ["", "a", ""]);
        assert_eq!(world.runs[1].has_lease(world.at), second < LEASE.as_secs());
    }
    assert_eq!(world.after(1)[0], "a");
}

#[test]
fn a_late_request_and_a_leader_without_a_majority_start_nothing() {
    let mut world = World::new(["", "a", "b"]);
    world.links[1] = Link::DelaysStarts;
    assert_eq!(world.after(2), ["", "", "b"]);
    world.links[1] = Link::Works;
    world.after(2);
    let (ticket, start) = world.delayed.take().remove(0);
    world.runs[1].answer(ticket, start, world.at);
    assert_eq!(world.after(2), ["", "a", "b"]);

    world.has_majority = false;
    world.runs[2].end(&job('b'), false);
    for _ in 0..LEASE.as_secs() {
        assert_eq!(world.after(1), ["", "a", ""]);
    }
    assert!(!world.runs[1].has_lease(world.at));
}

#[test]
fn a_run_needs_its_schedule_and_in_a_cluster_a_lease() {
    let mut world = World::new(["a", "", ""]);
    world.after(LONG_SECONDS);
    let (runs, known) = (&world.runs[0], &*world.state.backups);
    let (processes, order) = (Processes::new(runs.clone()), runs.orders().remove(0));
    let goes_on = |known: &Backups, needs_lease: bool| processes.wanted(known, &order, needs_lease).is_some();
    assert!(goes_on(known, true) && !goes_on(&Backups::default(), true));
    runs.revoke();
    assert!(!goes_on(known, true) && goes_on(known, false));
}

#[test]
fn beside_an_older_node_only_the_leader_has_runs() {
    let mut world = World::new(["", "a", "bc"]);
    world.links[2] = Link::Older;
    assert_eq!(world.after(2), ["ab", "", ""]);
    world.links[2] = Link::LosesAnswers;
    world.after(2);
    assert_eq!(world.after(SILENCE.as_secs()), ["ab", "", ""]);
    world.links[2] = Link::Works;
    assert_eq!(world.after(2), ["ab", "", "c"]);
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
    assert_eq!(world.alert(), None);
}

#[test]
fn a_silent_node_delays_only_what_it_owns_or_may_run() {
    let mut world = World::new(["abc", "def", ""]);
    assert_eq!(world.after(2), ["ab", "de", ""]);
    world.links[1] = Link::LosesAnswers;
    world.end('a', false);
    assert_eq!(world.after(2), ["bc", "de", ""]);
    world.give("d", 3);
    world.give("f", 3);
    assert_eq!(world.after(2), ["bc", "de", "f"]);
    // A new leader does not know what it runs.
    world.leader = Dispatcher::default();
    assert_eq!(world.after(2), ["bc", "de", "f"]);
    assert_eq!(world.after(SILENCE.as_secs())[2], "fd");
}

#[test]
fn a_start_without_an_answer_may_have_begun() {
    let mut world = World::new(["", "a", ""]);
    world.links[1] = Link::DelaysStarts;
    world.after(2);
    world.links[1] = Link::LosesAnswers;
    world.give("a", 3);
    assert_eq!(world.after(2), [""; 3]);
    assert_eq!(world.after(SILENCE.as_secs()), ["", "", "a"]);
}

#[test]
fn a_prune_waits_for_the_run_of_a_silent_node() {
    let mut world = World::new(["a", "b", ""]);
    world.after(2);
    world.links[1] = Link::LosesAnswers;
    world.end('a', true);
    world.end('b', false);
    assert_eq!(world.after(2), [""; 3]);
    assert_eq!(world.after(SILENCE.as_secs()), ["-", "", ""]);
}

#[test]
fn a_new_leader_waits_out_a_silent_node_before_backups_are_due() {
    let mut world = World::new(["a", "", ""]);
    world.after(2);
    world.end('a', false);
    (world.leader, world.links[1]) = (Dispatcher::default(), Link::LosesAnswers);
    world.after(2);
    assert!(world.leader.has_work(&world.state.backups, world.now));
    assert_eq!(world.after(LONG_SECONDS), ["a", "", ""]);
}

#[test]
fn a_schedule_with_a_time_of_day_waits_for_it_also_under_a_new_leader() {
    let mut world = World::new(["a", "", ""]);
    world.schedule('a', json!({ "monthly": 1 }), json!({ "at": "02:00" }));
    assert_eq!(world.after(3 * 3600), [""; 3]);
    assert_eq!(world.after(23 * 3600 - 1), [""; 3]);
    assert!(warnings(&world.state.backups, world.now).is_empty());
    world.leader = Dispatcher::default();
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
fn an_order_adopts_the_open_task_of_its_schedule_and_learns_its_outcome() {
    let mut state = World::new(["ab", "", ""]).state;
    let order = |state: &mut State, name, time, prune| {
        let (id, submit) = tasks::for_order(
            state,
            &BackupOrder {
                job: job(name),
                time,
                prune,
            },
            NodeId(1),
        );
        state.apply_all(submit);
        id
    };
    let first = order(&mut state, 'a', 1, false);
    assert_eq!(order(&mut state, 'a', 2, false), first);
    assert_ne!(order(&mut state, 'a', 2, true), first);
    assert_ne!(order(&mut state, 'b', 2, false), first);
    state.apply_all([
        tasks::step(&first, TaskStep::Begin(NodeId(1))),
        tasks::step(&first, TaskStep::Cancel),
    ]);
    assert_ne!(order(&mut state, 'a', 3, false), first);
    assert_eq!(tasks::outcome(&state.tasks[&first]), None);
    let end = TaskStep::End(TaskOutcome {
        result: Some(json!({ "unpruned": true }).to_string()),
        ..TaskOutcome::default()
    });
    state.apply_all([crate::duties::tasks::attempt(&first, 1).step(4, end)]);
    assert_eq!(tasks::outcome(&state.tasks[&first]), Some(Ok(true)));

    // Many runs displace each other, but no task of a user.
    let mut manual = state.tasks[&first].order.clone();
    manual.kind = "backup".into();
    state.apply_all(
        [TaskStep::Submit(manual.into(), NodeId(1)), TaskStep::Cancel]
            .map(|step| tasks::step("manual", step)),
    );
    for time in 5..300 {
        let id = order(&mut state, 'a', time, false);
        state.apply_all([tasks::step(&id, TaskStep::Cancel)]);
    }
    assert!(state.tasks.contains_key("manual") && !state.tasks.contains_key(&first));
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
