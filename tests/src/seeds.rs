//! Runs the seeds of a simulator on all cores. The tests of both simulators use this.
//!
//! `UNIBODY_SEEDS=5000` or `UNIBODY_SEEDS=1000..9000` selects other seeds than the default ones. `UNIBODY_SEED=7
//! UNIBODY_TRACE=1` replays one seed and prints every event. See `docs/developing/simulators.md`.

use std::ops::Range;
use std::sync::Mutex;

use rayon::prelude::*;
#[cfg(feature = "planted")]
use unibody_dataplane::planted::{self, Bug};

use crate::sim::common::pace::Pace;
use crate::sim::common::profile::JUNK;
use crate::sim::common::run::{Run, Stats, guarded};

/// Default number of chunks of a large volume.
const LARGE_CHUNKS: u32 = 200;

/// So many seeds must reach all probes, even if the full range is larger.
const PROBED: u64 = 1_000;

/// A simulator and the module of its tests.
#[derive(Debug)]
pub struct Simulator {
    /// The module. Messages name it in the command that replays a seed.
    pub test: &'static str,
    /// Runs a seed. If the second argument is true, it prints every event.
    pub run: fn(u64, bool) -> Run,
}

/// How many seeds a simulator runs.
#[derive(Clone, Copy, Debug)]
pub struct Seeds {
    /// The number by default.
    pub usual: u64,
    /// The number with `UNIBODY_FULL`. So many seeds must reach all probes.
    pub full: u64,
}

/// Calls `each` for all seeds, on all cores in parallel.
pub fn for_each_seed(seeds: Range<u64>, each: impl Fn(u64) + Sync + Send) {
    seeds.into_par_iter().for_each(each);
}

/// The number in an environment variable, if it is set.
///
/// # Panics
/// If it is not a number.
pub fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} must be a number, not {text}")),
    )
}

/// Chooses between the usual amount of work, and the full one, which `UNIBODY_FULL` selects.
pub fn amount<T>(usual: T, full: T) -> T {
    match std::env::var_os("UNIBODY_FULL") {
        None => usual,
        Some(_) => full,
    }
}

/// The range in `UNIBODY_SEEDS`, if it is set.
fn selected_seeds() -> Option<Range<u64>> {
    let text = std::env::var("UNIBODY_SEEDS").ok()?;
    let number = |text: &str| text.parse().expect("UNIBODY_SEEDS must be a number or from..to");
    Some(match text.split_once("..") {
        Some((from, to)) => number(from)..number(to),
        None => 0..number(&text),
    })
}

impl Simulator {
    /// Checks the result of a run.
    ///
    /// # Panics
    /// If the run found a violation. The message has the command that replays the seed.
    pub fn must_pass(&self, seed: u64, run: &Run) {
        if let Some(text) = self.describe(seed, run) {
            panic!("{text}");
        }
    }

    /// The violation that a run found, if any, and the command that replays it.
    fn describe(&self, seed: u64, run: &Run) -> Option<String> {
        let error = run.verdict.as_ref().err()?;
        let error: String = error.chars().take(1_500).collect();
        Some(format!(
            "seed {seed}: {error}\n  replay: UNIBODY_SEED={seed} UNIBODY_TRACE=1 \
             cargo only {}::replay --run-ignored only --no-capture",
            self.test
        ))
    }

    /// Runs the seed in `UNIBODY_SEED`.
    ///
    /// # Panics
    /// If that variable is not set, or the run finds a violation.
    pub fn replay(&self) {
        let seed = number("UNIBODY_SEED").expect("set UNIBODY_SEED to the seed that is to be replayed");
        let run = (self.run)(seed, std::env::var("UNIBODY_TRACE").is_ok());
        println!("{:#?}", run.stats);
        self.must_pass(seed, &run);
    }

    /// Runs seeds that once found a bug, each with a description of it.
    ///
    /// # Panics
    /// If one of them finds a violation again.
    pub fn regressions(&self, seeds: &[(u64, &str)]) {
        for &(seed, bug) in seeds {
            println!("{seed}: {bug}");
            self.must_pass(seed, &(self.run)(seed, false));
        }
    }

    /// Runs many seeds and prints their statistics. Every `twice`th seed runs twice, to check that it replays. If there are more
    /// seeds than by default, that is at most every tenth.
    ///
    /// # Panics
    /// If a seed finds a violation or does not replay, or if the full number of seeds or more never reach one of the rare
    /// events in `probes`.
    pub fn all(&self, counts: Seeds, twice: u64, probes: &[&str]) {
        let default = amount(counts.usual, counts.full);
        let seeds = selected_seeds().unwrap_or(0..default);
        let twice = match seeds.end - seeds.start > default {
            true => twice.max(10),
            false => twice,
        };
        let totals = Mutex::new((Stats::default(), Vec::new()));
        for_each_seed(seeds.clone(), |n| {
            // A third of the runs have disks that were used before.
            let seed = Pace::draw(n).seed(if n % 3 == 2 { JUNK + n } else { n });
            let run = (self.run)(seed, false);
            let differs = n.is_multiple_of(twice) && run != (self.run)(seed, false);
            let (stats, failed) = &mut *totals
                .lock()
                .expect("no thread should have panicked with the lock");
            if let Some(text) = self.describe(seed, &run) {
                failed.push((seed, text));
            }
            if differs {
                failed.push((seed, format!("seed {seed} does not replay: its traces differ")));
            }
            stats.add(run.stats);
        });
        let (stats, mut failed) = totals
            .into_inner()
            .expect("no thread should have panicked with the lock");
        failed.sort();
        println!("seeds {seeds:?}: {stats:#?}");
        for (_, text) in failed.iter().take(10) {
            println!("{text}");
        }
        let names: Vec<u64> = failed.iter().map(|(seed, _)| *seed).collect();
        assert!(failed.is_empty(), "{} seeds failed: {names:?}", failed.len());
        if seeds.end - seeds.start >= counts.full.min(PROBED) {
            let missed: Vec<_> = probes.iter().filter(|probe| !stats.saw(probe)).collect();
            assert!(missed.is_empty(), "never reached: {missed:?}");
        }
    }

    /// Runs seeds with a large volume. `run` gets the seed, the number of chunks and whether to trace. `UNIBODY_CHUNKS` sets
    /// that number; only then does `UNIBODY_SEEDS` apply, since these runs are slow.
    ///
    /// # Panics
    /// If a seed finds a violation.
    pub fn large(&self, default: Range<u64>, run: fn(u64, u32, bool) -> Run) {
        let chosen = number("UNIBODY_CHUNKS");
        let chunks = chosen.map_or(LARGE_CHUNKS, |chunks| chunks as u32);
        let trace = std::env::var("UNIBODY_TRACE").is_ok();
        for_each_seed(chosen.and(selected_seeds()).unwrap_or(default), |seed| {
            let run = guarded(move || run(Pace::draw(seed).seed(seed), chunks, trace));
            println!("seed {seed}: {} events", run.stats.events);
            if let Err(error) = run.verdict {
                panic!(
                    "seed {seed}: {error:.1500}\n  replay: UNIBODY_CHUNKS={chunks} UNIBODY_SEEDS={seed}..{} UNIBODY_TRACE=1 \
                     cargo only {}::no_seed_finds_a_violation_with_a_large --no-capture",
                    seed + 1,
                    self.test
                );
            }
        });
    }

    /// Checks that a planted bug makes a guest read wrong data at one of these seeds, which passes without the bug.
    ///
    /// # Panics
    /// If there is no such seed.
    #[cfg(feature = "planted")]
    pub fn finds_wrong_read(&self, bug: Bug, mut seeds: impl Iterator<Item = u64>) {
        planted::set(Some(bug));
        let found = seeds.find(|&seed| {
            (self.run)(seed, false)
                .verdict
                .is_err_and(|why| why.contains("a read from"))
        });
        planted::set(None);
        let seed = found.unwrap_or_else(|| panic!("{bug:?} is not found"));
        println!("{bug:?}: seed {seed}");
        self.must_pass(seed, &(self.run)(seed, false));
    }

    /// Checks that the simulator finds each planted bug of `within` at its known seed, which is the last number, and that this
    /// seed passes without the bug. A change of the code may outdate it: `UNIBODY_FULL` then searches among as many seeds as
    /// the first number says, and prints the one that finds the bug.
    ///
    /// `UNIBODY_BUG_SEEDS=300` tries up to 300 seeds for each bug of `all` instead, and prints the first that finds each.
    /// `UNIBODY_BUGS=FlushEarly,SkipSeal` restricts this to some bugs, and `UNIBODY_SEEDS` names other seeds.
    ///
    /// # Panics
    /// If a bug is not found, unless `UNIBODY_BUG_SEEDS` is set.
    #[cfg(feature = "planted")]
    pub fn finds(&self, within: &[(Bug, u64, u64)], all: &[&[Bug]]) {
        let further = number("UNIBODY_BUG_SEEDS");
        let only = std::env::var("UNIBODY_BUGS").ok();
        let wanted = |bug: &Bug| {
            let name = format!("{bug:?}");
            only.as_ref()
                .is_none_or(|only| only.split(',').any(|one| one == name))
        };
        let work: Vec<(Bug, u64, u64)> = match further {
            Some(seeds) => {
                let all = all.iter().copied().flatten().copied();
                all.filter(wanted).map(|bug| (bug, seeds, 0)).collect()
            }
            None => within.to_vec(),
        };
        let searches = further.is_some() || amount(false, true);
        let find = |&(bug, seeds, first): &(Bug, u64, u64)| {
            // This plants the bug for the current thread only.
            planted::set(Some(bug));
            let mut order = (first..seeds).take(1).chain(
                further
                    .and(selected_seeds())
                    .unwrap_or(0..seeds)
                    .filter(|&seed| searches && seed != first),
            );
            let found = order.find_map(|seed| Some((seed, (self.run)(seed, false).verdict.err()?)));
            planted::set(None);
            match &found {
                Some((seed, error)) => {
                    let error: String = error.chars().take(110).collect();
                    println!("{bug:?}: seed {seed}: {error}");
                    self.must_pass(*seed, &(self.run)(*seed, false));
                }
                None if searches => println!("{bug:?}: not found within {seeds}"),
                None => println!("{bug:?}: not found at seed {first}; UNIBODY_FULL=1 searches for another"),
            }
            found.is_none()
        };
        let missed: Vec<_> = work.par_iter().with_max_len(1).filter(|one| find(one)).collect();
        assert!(further.is_some() || missed.is_empty(), "not found: {missed:?}");
    }
}

impl Stats {
    /// Adds the statistics of another run.
    fn add(&mut self, other: Stats) {
        self.events += other.events;
        self.ops += other.ops;
        self.ops_failed += other.ops_failed;
        self.sectors_judged += other.sectors_judged;
        self.device_ios += other.device_ios;
        self.virtual_ms += other.virtual_ms;
        for (event, n) in other.seen {
            *self.seen.entry(event).or_default() += n;
        }
    }

    /// Whether a fault or rare event has happened.
    pub fn saw(&self, event: &str) -> bool {
        self.seen.get(event).is_some_and(|&n| n > 0)
    }
}
