//! Runs the suites of a plan, records those that pass, and names those that are left.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, anyhow, ensure};

use crate::needs::{Environment, Need};
use crate::plan::{self, Choice, Plan};
use crate::record::{Record, Standing, TOOLS, Tree};
use crate::report::{self, Report};
use crate::step::{source, step};
use crate::suites::{Load, SUITES, Suite};
use crate::{checks, install};

/// No test begins in the last minutes before the deadline, so that those which run can end.
const LAST_TESTS: Duration = Duration::from_secs(2 * 60);
const SOAK: [(&str, &str); 3] = [
    ("NEXTEST_PROFILE", "soak"),
    ("UNIBODY_CHAOS", "minutes=180"),
    ("UNIBODY_DRILL_SEED", "any"),
];
const SOAK_SEEDS: (&str, &str) = ("UNIBODY_SEEDS", "50000");

struct Session {
    plan: Plan,
    deadline: Option<SystemTime>,
    record: Record,
    /// The sources before they were compiled.
    tree: Result<Tree>,
    provided: BTreeSet<Need>,
    environment: Environment,
    /// A line for each suite that is dealt with.
    summary: Vec<String>,
    reports: Vec<Report>,
    failed: Vec<&'static str>,
}

/// Prints how each suite stands.
pub(crate) fn list() -> Result<()> {
    let (record, tree) = (Record::of_user(), Tree::read(source())?);
    for suite in SUITES {
        let standing = match record.standing(suite, &tree) {
            Standing::Due => "due",
            Standing::Earlier(_) => "passed, and only other code has changed",
            Standing::Passed => "passed",
        };
        println!("{:19}{:3.0} min  {standing}", suite.name, record.minutes(suite));
    }
    Ok(())
}

/// Runs all suites of a plan, also after a failure.
pub(crate) fn run(plan: Plan) -> Result<()> {
    std::env::set_current_dir(source())?;
    let mut session = Session {
        deadline: plan
            .minutes
            .map(|minutes| SystemTime::now() + Duration::from_mins(minutes.into())),
        plan,
        record: Record::of_user(),
        tree: Tree::read(source()),
        provided: BTreeSet::new(),
        environment: Environment::new(),
        summary: Vec::new(),
        reports: Vec::new(),
        failed: Vec::new(),
    };
    let turn = session.tree.as_ref().map_or(0, Tree::code);
    let age = |suite: &Suite| session.tree.as_ref().map_or(0, |tree| tree.age(suite));
    let mut waiting = session.plan.suites(|suite| session.standing(suite), age, turn);
    waiting.retain(|suite| session.is_possible(suite) && session.has_time(suite));
    install::check_node()?;
    std::fs::write(checks::times(), "")?;
    std::thread::scope(|scope| {
        // Downloads leave the processors to the compiler.
        let mut quick = waiting
            .iter()
            .flat_map(|suite| suite.needs)
            .filter(|need| need.is_download());
        let compiled = scope.spawn(|| step("compilation", || checks::compile(&waiting)));
        quick
            .try_for_each(|need| session.provide(*need))
            .and(compiled.join().expect("the compilation should not panic"))
    })?;
    session.run_all(waiting);
    session.finish()
}

impl Session {
    fn standing(&self, suite: &Suite) -> Standing {
        self.tree
            .as_ref()
            .map_or(Standing::Due, |tree| self.record.standing(suite, tree))
    }

    fn note(&mut self, suite: &Suite, text: &str) {
        self.summary.push(format!("{:19}{text}", suite.name));
    }

    /// Only a run with a deadline may leave out a suite that this machine cannot run.
    fn is_possible(&mut self, suite: &'static Suite) -> bool {
        let Some(advice) = suite.needs.iter().find_map(|need| need.obstacle()) else {
            return true;
        };
        self.note(suite, &format!("cannot run here: {advice}"));
        self.failed.extend(self.deadline.is_none().then_some(suite.name));
        false
    }

    fn has_time(&mut self, suite: &Suite) -> bool {
        let preparation: f64 = suite.needs.iter().map(|need| need.minutes()).sum();
        let minutes = self.record.minutes(suite) + preparation * self.record.slowness();
        let end = SystemTime::now() + Duration::from_secs_f64(60.0 * minutes) + LAST_TESTS;
        let fits = self.deadline.is_none_or(|deadline| end <= deadline);
        if !fits {
            self.note(
                suite,
                &format!("left for lack of time: it takes about {minutes:.0} min"),
            );
        }
        fits
    }

    fn provide(&mut self, need: Need) -> Result<()> {
        if !self.provided.contains(&need) {
            step(&format!("preparation: {need:?}"), || {
                need.provide(&mut self.environment)
            })?;
            self.provided.insert(need);
        }
        Ok(())
    }

    /// Provides what a suite needs, and returns its variables.
    fn prepare(&mut self, suite: &Suite) -> Result<Environment> {
        suite.needs.iter().try_for_each(|need| self.provide(*need))?;
        let mut environment = self.environment.clone();
        if let Some(deadline) = self.deadline {
            let last_start = (deadline - LAST_TESTS).duration_since(SystemTime::UNIX_EPOCH)?;
            environment.push(("UNIBODY_LAST_START", last_start.as_secs().to_string().into()));
        }
        if matches!(self.plan.choice, Choice::Soak) {
            let soak = SOAK
                .into_iter()
                .chain((suite.load == Load::Seeds).then_some(SOAK_SEEDS));
            environment
                .extend(soak.map(|(name, value)| (name, std::env::var_os(name).unwrap_or(value.into()))));
        }
        Ok(environment)
    }

    fn run_all(&mut self, mut waiting: Vec<&'static Suite>) {
        let ((ends, ended), mut running) = (mpsc::channel(), Vec::new());
        while !waiting.is_empty() || !running.is_empty() {
            let Some(suite) = plan::next(&waiting, &running).map(|at| waiting.remove(at)) else {
                let (suite, outcome, report): (&Suite, _, _) =
                    ended.recv().expect("this thread has a sender");
                running.retain(|other: &&Suite| other.name != suite.name);
                self.conclude(suite, outcome, report);
                continue;
            };
            if self.has_time(suite) {
                let (environment, ends) = (self.prepare(suite), ends.clone());
                running.push(suite);
                std::thread::spawn(move || {
                    let (start, mut report) = (Instant::now(), Report::default());
                    let outcome =
                        environment.and_then(|environment| checks::perform(suite, &environment, &mut report));
                    ends.send((suite, outcome.map(|()| start.elapsed()), report)).ok();
                });
            }
        }
    }

    fn conclude(&mut self, suite: &'static Suite, outcome: Result<Duration>, report: Report) {
        let text = match outcome {
            Err(error) => {
                self.failed.push(suite.name);
                format!("FAILED: {error:#}")
            }
            Ok(_) if report.left > 0 => {
                format!("left for lack of time: {} tests have not begun", report.left)
            }
            Ok(time) => match self.remember(suite, time, &report) {
                Ok(()) => format!("passed in {:.1} min", time.as_secs_f64() / 60.0),
                Err(why) => format!("passed, but is not recorded: {why:#}"),
            },
        };
        println!("==> {}: {text}", suite.name);
        self.note(suite, &text);
        self.reports.push(report);
    }

    fn remember(&mut self, suite: &Suite, time: Duration, report: &Report) -> Result<()> {
        ensure!(!matches!(self.plan.choice, Choice::Soak), "it was a soak test");
        for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
            ensure!(
                !(name.starts_with("UNIBODY") || name == "PROPTEST_CASES") || TOOLS.contains(&&*name),
                "{name} is set"
            );
        }
        report.check_skips()?;
        let (before, now) = (
            self.tree.as_ref().map_err(|why| anyhow!("{why:#}"))?,
            Tree::read(source())?,
        );
        ensure!(
            before.sources(suite) == now.sources(suite) && before.code() == now.code(),
            "files were changed during the run"
        );
        self.record.add(suite, before, time.as_secs())
    }

    fn finish(self) -> Result<()> {
        report::print_slowest(&checks::times())?;
        crate::step::print_times();
        report::print(&self.reports);
        println!("\n{}", self.summary.join("\n"));
        let due = SUITES
            .iter()
            .filter(|suite| self.standing(suite) == Standing::Due);
        match Vec::from_iter(due.map(|suite| suite.name)).join(", ") {
            due if due.is_empty() => println!("No suite is due."),
            due => println!("Due before a merge (`cargo xtask test --due`): {due}"),
        }
        ensure!(
            self.failed.is_empty(),
            "these suites have not passed: {}",
            self.failed.join(", ")
        );
        Ok(())
    }
}
