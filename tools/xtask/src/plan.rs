//! Chooses the suites of a run, and their order.

use anyhow::{Context, Result, bail};

use crate::record::Standing;
use crate::suites::{Load, SUITES, Suite};

/// The suites that the flags ask for.
pub(crate) enum Choice {
    /// These, even if they have passed.
    Named(Vec<&'static Suite>),
    Due,
    Full,
    Nested,
    Soak,
}

pub(crate) struct Plan {
    pub(crate) choice: Choice,
    pub(crate) minutes: Option<u32>,
}

fn named(name: &str) -> Result<&'static Suite> {
    let names = Vec::from_iter(SUITES.iter().map(|suite| suite.name)).join(", ");
    SUITES
        .iter()
        .find(|suite| suite.name == name)
        .with_context(|| format!("there is no suite {name}: use one of {names}"))
}

impl Plan {
    pub(crate) fn parse(flags: &[&str]) -> Result<Self> {
        let (flags, minutes) = match flags {
            [rest @ .., "--minutes", number] | ["--minutes", number, rest @ ..] => (
                rest,
                Some(number.parse().context("--minutes takes a whole number")?),
            ),
            _ => (flags, None),
        };
        let choice = match flags {
            [] => Choice::Named(vec![&SUITES[0]]),
            ["--suite", names] => Choice::Named(names.split(',').map(named).collect::<Result<_>>()?),
            ["--due"] => Choice::Due,
            ["--full"] => Choice::Full,
            ["--nested"] => Choice::Nested,
            ["--soak"] => Choice::Soak,
            _ => bail!(crate::USAGE),
        };
        Ok(Plan { choice, minutes })
    }

    /// The suites to run, the most urgent first. With a limit on the time, those come first whose sources have changed last, by their
    /// `age`. Among equals `turn` rotates the routine suites and the slow ones, so that a machine without a record does not always run the same.
    pub(crate) fn suites(
        &self,
        standing: impl Fn(&Suite) -> Standing,
        age: impl Fn(&Suite) -> usize,
        turn: u64,
    ) -> Vec<&'static Suite> {
        let mut suites = Vec::from_iter(SUITES);
        match &self.choice {
            Choice::Named(named) => return named.clone(),
            Choice::Soak => suites.retain(|suite| !suite.is_nested()),
            Choice::Due if self.minutes.is_none() => suites.retain(|suite| standing(suite) == Standing::Due),
            Choice::Due => suites.retain(|suite| standing(suite) != Standing::Passed),
            Choice::Full => suites.retain(|suite| standing(suite) != Standing::Passed && !suite.is_nested()),
            Choice::Nested => suites.retain(|suite| standing(suite) != Standing::Passed && suite.is_nested()),
        }
        let group = |suite: &Suite| (suite.is_routine(), suite.is_nested());
        if self.minutes.is_some() {
            for alike in suites.chunk_by_mut(|one, other| group(one) == group(other)) {
                alike.rotate_left(turn as usize % alike.len());
                alike.sort_by_cached_key(|suite| age(suite));
            }
        }
        suites.sort_by_cached_key(|suite| standing(suite));
        suites
    }
}

/// The index of the waiting suite that may begin beside those that run.
pub(crate) fn next(waiting: &[&Suite], running: &[&Suite]) -> Option<usize> {
    let fits = |suite: &&Suite| match running {
        [] => true,
        [other] => match (suite.load, other.load) {
            (Load::All, _) | (_, Load::All) => false,
            (one, other) => one != other || one == Load::Machine,
        },
        _ => false,
    };
    // No suite overtakes a routine one, which might then miss the deadline.
    let open = waiting
        .iter()
        .position(|suite| suite.is_routine())
        .map_or(waiting.len(), |at| at + 1);
    waiting[..open].iter().position(fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(flags: &str, standing: impl Fn(&Suite) -> Standing, turn: u64) -> Vec<&'static str> {
        let plan = Plan::parse(&Vec::from_iter(flags.split_whitespace())).unwrap();
        plan.suites(standing, |_| 0, turn)
            .iter()
            .map(|suite| suite.name)
            .collect()
    }

    #[test]
    fn a_run_resumes_and_spends_spare_time_on_the_oldest_passes() {
        let standing = |suite: &Suite| match suite.name {
            "guests" | "package" | "nested-moves" => Standing::Due,
            "linux" => Standing::Earlier(9),
            "benches" => Standing::Earlier(2),
            _ => Standing::Passed,
        };
        for (flags, expected) in [
            ("", "basic"),
            ("--suite nodes,lints", "nodes lints"),
            ("--due", "guests package nested-moves"),
            ("--due --minutes 9", "guests package nested-moves benches linux"),
            ("--full", "guests package benches linux"),
            ("--nested", "nested-moves"),
        ] {
            assert_eq!(chosen(flags, standing, 0).join(" "), expected, "{flags}");
        }
        for wrong in [
            &["--suite", "node"][..],
            &["--minutes", "-1"],
            &["--due", "--full"],
        ] {
            assert!(Plan::parse(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn on_new_machines_each_suite_gets_its_turn_and_the_routine_ones_come_first() {
        let (routine, slow): (Vec<_>, Vec<_>) = SUITES
            .iter()
            .filter(|suite| !suite.is_nested())
            .partition(|suite| suite.is_routine());
        for (turn, suite) in (0..).zip(&slow) {
            let order = chosen("--due --minutes 50", |_| Standing::Due, turn);
            assert_eq!(
                [order[0], order[routine.len()]],
                [routine[turn as usize % routine.len()].name, suite.name]
            );
        }
    }

    #[test]
    fn without_a_record_the_slow_suites_of_the_last_commits_come_before_the_others() {
        let plan = Plan::parse(&["--due", "--minutes", "50"]).unwrap();
        let age = |suite: &Suite| match suite.name {
            "package" => 1,
            "foreign" => 4,
            _ => 30,
        };
        for turn in 0..20 {
            let mut order = plan.suites(|_| Standing::Due, age, turn);
            order.retain(|suite| !suite.is_routine());
            assert_eq!([order[0].name, order[1].name], ["package", "foreign"]);
        }
    }

    #[test]
    fn two_suites_run_at_once_only_if_no_node_starves() {
        let suites = |names: &str| Vec::from_iter(names.split_whitespace().map(|name| named(name).unwrap()));
        for (waiting, running, expected) in [
            ("slow-nodes package", "", Some(0)),
            ("seeds-node package", "nodes", None),
            ("slow-nodes debian package", "linux", Some(2)),
            ("nested-drill", "nested-moves", Some(0)),
            ("seeds-node", "linux package", None),
            ("shipped package", "guests", None),
        ] {
            assert_eq!(next(&suites(waiting), &suites(running)), expected, "{waiting}");
        }
    }
}
