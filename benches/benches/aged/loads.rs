//! Runs the same loads on fresh and aged volumes of all contenders, in turns.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use unibody_harness::figures::{range, ratio};
use unibody_harness::{JobReport, Vitastor};

use crate::args::Args;
use crate::site::{AGED, FRESH, SPREAD, Site};
use crate::sleeping;
use crate::work::{WORKS, Work};

/// A node narrows the queues of busy volumes for 3 s after the last request of a quiet one.
const NEIGHBOUR_FORGOTTEN: Duration = Duration::from_millis(3500);

/// The tables. A column is a series of samples, or the ratio of two.
const TABLES: [&[(&str, &str, &str)]; 3] = [
    &[
        ("fresh, IOPS", "fresh", ""),
        ("to Vitastor", "fresh", "Vitastor fresh"),
        ("to the other program", "fresh", "other fresh"),
        (
            "with a sleeping load, to Vitastor",
            "sleeping fresh",
            "Vitastor fresh",
        ),
        ("spread, to Vitastor", "spread", "Vitastor fresh"),
    ],
    &[
        ("aged, IOPS", "aged", ""),
        ("to Vitastor", "aged", "Vitastor aged"),
        ("to the other program", "aged", "other aged"),
        (
            "with a sleeping load, to Vitastor",
            "sleeping aged",
            "Vitastor aged",
        ),
        ("to fresh", "aged", "fresh"),
        ("beside a quiet neighbour, to alone", "neighbour", "aged"),
    ],
    &[
        ("fresh, CPU seconds per GiB", "CPU sleeping fresh", ""),
        ("to Vitastor", "CPU sleeping fresh", "CPU Vitastor fresh"),
        ("aged, CPU seconds per GiB", "CPU sleeping aged", ""),
        ("to Vitastor", "CPU sleeping aged", "CPU Vitastor aged"),
    ],
];

/// Runs `work`. Also returns its seconds, and those for which all cores together were working meanwhile.
fn with_cpu<T>(work: impl FnOnce() -> T) -> (T, f64, f64) {
    // The kernel knows the idle time exactly, and only samples the others.
    let read = || {
        let stat = std::fs::read_to_string("/proc/stat").unwrap();
        let ticks = Vec::from_iter(
            stat.split_whitespace()
                .skip(1)
                .map_while(|word| word.parse::<f64>().ok()),
        );
        let cores = stat.lines().filter(|line| line.starts_with("cpu")).count() - 1;
        (
            Instant::now(),
            (ticks[3] + ticks[4] + ticks[7]) / 100.0,
            cores as f64,
        )
    };
    let (before, result, after) = (read(), work(), read());
    let seconds = (after.0 - before.0).as_secs_f64();
    (result, seconds, after.2 * seconds - (after.1 - before.1))
}

/// The samples of one work, by series.
struct Row {
    work: Work,
    /// The cores that the idle clusters take.
    idle: f64,
    series: BTreeMap<String, Vec<f64>>,
}

impl Row {
    /// `run` returns the requests, and their number for each second.
    fn add(&mut self, series: &str, run: impl FnOnce() -> (f64, f64)) {
        let ((requests, iops), seconds, cpu) = with_cpu(run);
        let per_gib = (cpu - self.idle * seconds) / (requests * self.work.len as f64 / f64::from(1 << 30));
        for (name, value) in [(series.to_owned(), iops), (format!("CPU {series}"), per_gib)] {
            self.series.entry(name).or_default().push(value);
        }
    }

    fn cell(&self, &(_, ours, theirs): &(&str, &str, &str)) -> Option<String> {
        let ours = self.series.get(ours)?;
        Some(match theirs {
            "" => range(&mut ours.clone(), if ours[0] < 100.0 { 2 } else { 0 }),
            _ => ratio(ours, self.series.get(theirs)?),
        })
    }
}

/// The clusters. The first site is ours.
pub(crate) struct Contenders<'a> {
    pub(crate) sites: &'a [Site],
    /// Its fresh and its aged image.
    pub(crate) vitastor: Option<&'a [Vitastor; 2]>,
}

impl Contenders<'_> {
    /// One run of each series.
    fn run(&self, args: &Args, row: &mut Row, mib: &Range<u64>, seed: usize) {
        let (work, ours) = (row.work, &self.sites[0]);
        // Each run needs its own seed, or it would meet the blocks of the last one.
        let seed = Cell::new(100 * seed);
        let next_seed = || seed.replace(seed.get() + 1);
        let job = || work.job(mib, args.seconds, next_seed());
        let figures = |report: JobReport| (report.requests, report.iops);
        let polling = |site: &Site, volume: &str| match args.quick {
            true => figures(job().on_any_core(site.socket(volume))),
            false => figures(job().on_volume(site.socket(volume))),
        };
        let sleeping = |volume: &str| {
            sleeping::run(
                ours.socket(volume),
                work,
                mib,
                args.seconds,
                next_seed(),
                !args.quick,
            )
        };
        // Without a new snapshot, only the first run of writes would pay for one.
        let mut aged = |site: &Site, series: &str, run: &dyn Fn() -> (f64, f64)| {
            let snapshot = |verb| work.writes.then(|| site.snapshot(verb, 1, "run"));
            snapshot("create");
            row.add(series, run);
            snapshot("delete").map(|()| site.nodes.settle());
        };
        aged(ours, "aged", &|| polling(ours, AGED));
        aged(ours, "sleeping aged", &|| sleeping(AGED));
        for other in &self.sites[1..] {
            aged(other, "other aged", &|| polling(other, AGED));
        }
        aged(ours, "neighbour", &|| ours.beside_quiet(|| polling(ours, AGED)));
        let forgotten = Instant::now() + NEIGHBOUR_FORGOTTEN;
        if let Some([fresh, aged]) = self.vitastor {
            work.writes.then(|| aged.snapshot("run"));
            row.add("Vitastor aged", || figures(aged.run(&job())));
            work.writes.then(|| aged.delete_snapshot("run"));
            std::thread::sleep(Duration::from_secs(work.writes.into()));
            row.add("Vitastor fresh", || figures(fresh.run(&job())));
        }
        for other in &self.sites[1..] {
            row.add("other fresh", || polling(other, FRESH));
        }
        if !args.quick {
            std::thread::sleep(forgotten.saturating_duration_since(Instant::now()));
        }
        row.add("fresh", || polling(ours, FRESH));
        row.add("sleeping fresh", || sleeping(FRESH));
        row.add("spread", || polling(ours, SPREAD));
    }

    /// Runs the loads on these MiB of each volume, and prints the tables.
    pub(crate) fn measure(&self, args: &Args, mib: &Range<u64>) {
        let ((), seconds, cpu) =
            with_cpu(|| std::thread::sleep(Duration::from_secs(args.seconds.into()) * 2));
        let measure = |(number, work): (usize, Work)| {
            eprintln!("{}", work.name);
            let mut row = Row {
                work,
                idle: cpu / seconds,
                series: BTreeMap::new(),
            };
            let runs = usize::from(args.runs);
            (number * runs + 1..=(number + 1) * runs).for_each(|seed| self.run(args, &mut row, mib, seed));
            row
        };
        let rows = Vec::from_iter(
            WORKS
                .into_iter()
                .enumerate()
                .step_by(if args.quick { 3 } else { 1 })
                .map(measure),
        );
        for table in TABLES {
            let columns = Vec::from_iter(table.iter().filter(|column| rows[0].cell(column).is_some()));
            let headings = Vec::from_iter(columns.iter().map(|column| column.0));
            println!(
                "\n| work | {} |\n|{}",
                headings.join(" | "),
                "---|".repeat(columns.len() + 1)
            );
            for row in &rows {
                let cells = Vec::from_iter(columns.iter().filter_map(|column| row.cell(column)));
                println!("| {} | {} |", row.work.name, cells.join(" | "));
            }
        }
    }
}
