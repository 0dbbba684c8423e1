//! What a drill has measured, and the verdict. Text, JSON and HTML all come from this one structure.

use std::time::Duration;

use serde::Serialize;
use unibody_client::api::ClusterStatus;
use unibody_client::status::HashStatus;
use unibody_client::text::size;

use super::Kind;
use super::bound::{Bound, COPYING_MIN, Rebuild};
use super::comparison::Comparison;
use super::forecast::Forecast;
use super::plan::Plan;
use super::trips::{self, Trip};
use crate::load::{Expected, Tally};

/// The exit status if the drill did not get to its end, or something could not be judged.
pub const INTERRUPTED: u8 = 3;
/// The p99 while copying has to stay below this many times the one before.
const LATENCY_MAX: f64 = 1.5;
/// An idle rebuild has to reach this part of the bound.
const SPEED_MIN: f64 = 0.8;
/// The rows that no drill judges.
const EXPOSURE: &str = "exposure";
const FORECAST: &str = "real failure";
/// The length of the longest bar in the text.
const BAR: u64 = 30;
/// Fewer requests prove little, and have no p99.
pub(super) const REQUESTS_MIN: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Verdict {
    Holds,
    Fails,
    /// It should be judged, but there is too little to judge by.
    NotJudged,
    /// It has no limit in this drill.
    Reported,
}

impl Verdict {
    pub(super) fn word(self) -> &'static str {
        match self {
            Verdict::Holds => "holds",
            Verdict::Fails => "FAILS",
            Verdict::NotJudged => "not judged",
            Verdict::Reported => "reported",
        }
    }

    /// `holds`: `None` if that is not known.
    fn of(holds: Option<bool>) -> Self {
        holds.map_or(Verdict::NotJudged, |holds| {
            if holds { Verdict::Holds } else { Verdict::Fails }
        })
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) name: String,
    pub(super) verdict: Verdict,
    pub(super) text: String,
}

/// A step, at seconds since the drill began.
#[derive(Serialize)]
pub(super) struct Mark {
    pub(super) at: f64,
    pub(super) what: String,
}

/// The requests of some time. Latencies count from when a request was due.
#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct Requests {
    pub(super) iops: f64,
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
    pub(super) p999_us: f64,
}

impl Requests {
    fn new(tally: &Tally, time: Duration) -> Self {
        let [p50_us, p99_us, p999_us] =
            [50.0, 99.0, 99.9].map(|percent| tally.latency.percentile(percent) as f64 / 1e3);
        Requests {
            iops: tally.latency.count() as f64 / time.as_secs_f64(),
            p50_us,
            p99_us,
            p999_us,
        }
    }
}

#[derive(Clone, Default, Serialize)]
pub(super) struct Phase {
    pub(super) name: &'static str,
    pub(super) seconds: f64,
    count: u64,
    writes: u64,
    #[serde(flatten)]
    pub(super) requests: Requests,
}

impl Phase {
    pub(super) fn new(name: &'static str, tally: &Tally, time: Duration) -> Self {
        let (count, writes) = (tally.latency.count(), tally.writes);
        Phase {
            name,
            seconds: time.as_secs_f64(),
            count,
            writes,
            requests: Requests::new(tally, time),
        }
    }

    /// Its row in a table, under [`Phase::HEADINGS`].
    pub(super) fn cells(&self) -> [String; 6] {
        let Requests {
            iops,
            p50_us,
            p99_us,
            p999_us,
        } = self.requests;
        let [iops, p50, p99, p999] = [iops, p50_us, p99_us, p999_us].map(|value| format!("{value:.0}"));
        [
            self.name.into(),
            format!("{:.1}", self.seconds),
            iops,
            p50,
            p99,
            p999,
        ]
    }

    pub(super) const HEADINGS: [&str; 6] = ["load", "seconds", "IOPS", "p50 µs", "p99 µs", "p99.9 µs"];
}

/// A point of the curves.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Point {
    pub(super) at: f64,
    #[serde(flatten)]
    pub(super) requests: Requests,
    pub(super) bytes_with_one_copy: u64,
    pub(super) bytes_to_copy: u64,
}

impl Point {
    pub(super) fn new(
        at: f64,
        tally: &Tally,
        time: Duration,
        bytes_with_one_copy: u64,
        bytes_to_copy: u64,
    ) -> Self {
        Point {
            at,
            requests: Requests::new(tally, time),
            bytes_with_one_copy,
            bytes_to_copy,
        }
    }
}

/// The hashes of a volume's replicas, `before` or `after` the failure.
#[derive(Serialize)]
pub(super) struct Hashed {
    pub(super) volume: String,
    pub(super) when: &'static str,
    #[serde(flatten)]
    pub(super) result: HashStatus,
}

/// The bytes that a disk has read and written for the rebuild.
#[derive(Serialize)]
pub(super) struct DiskShare {
    pub(super) disk: String,
    pub(super) read: u64,
    pub(super) written: u64,
}

/// One swap of the VMM.
#[derive(Serialize)]
pub(super) struct Outage {
    pub(super) from: String,
    pub(super) to: String,
    pub(super) stopped_s: f64,
    pub(super) started_s: f64,
    pub(super) has_found_its_data: bool,
}

#[derive(Default, Serialize)]
pub(super) struct LoadFacts {
    pub(super) description: String,
    pub(super) rate: u64,
}

/// The measurements and the verdict of a drill.
#[derive(Default, Serialize)]
pub struct Certificate {
    pub(super) title: String,
    kind: Option<Kind>,
    drill: String,
    pub(super) date: String,
    pub(super) version: &'static str,
    pub(super) disks: Vec<String>,
    pub(super) load: LoadFacts,
    /// Whether everything holds.
    holds: bool,
    pub(super) rows: Vec<Row>,
    /// Why the drill has ended early.
    pub(super) interrupted: Option<String>,
    /// A step has stalled, or the guest has found wrong data.
    #[serde(skip)]
    pub(super) broken: Option<String>,
    /// The victim is back, and all volumes of the drill have all their copies.
    #[serde(skip)]
    pub(super) is_restored: bool,
    /// Failed requests of the guests of the other volumes.
    pub(super) guest_errors: u64,
    pub(super) phases: Vec<Phase>,
    pub(super) hashes: Vec<Hashed>,
    pub(super) rebuild: Option<Rebuild>,
    pub(super) shares: Vec<DiskShare>,
    pub(super) forecast: Option<Forecast>,
    pub(super) outages: Vec<Outage>,
    #[serde(flatten)]
    pub(super) comparison: Comparison,
    pub(super) moves: Vec<Trip>,
    longest_pause_s: f64,
    pub(super) exposure_byte_seconds: f64,
    pub(super) steps: Vec<Mark>,
    pub(super) curve: Vec<Point>,
}

impl Certificate {
    /// An object with itself as `certificate`, its `text`, its `html` and the exit `status`.
    pub fn in_all_forms(&self) -> serde_json::Value {
        serde_json::json!({ "certificate": self, "text": self.text(), "html": super::html(self), "status": self.status() })
    }

    /// Drops every other point of the curves. Returns whether there was any to drop.
    pub(crate) fn thin_out(&mut self) -> bool {
        let before = self.curve.len();
        self.curve = self.curve.iter().copied().step_by(2).collect();
        self.curve.len() < before
    }

    pub(super) fn new(name: &str, plan: &Plan, cluster: &ClusterStatus) -> Self {
        let (victim, work) = (&plan.victim, &plan.work);
        let what = match plan.kind {
            Kind::Disk | Kind::Node => format!("{victim} fails"),
            Kind::Power => format!("{victim} loses power"),
            Kind::Network => format!("{victim} stops answering"),
            Kind::Vmm => "a VM of its own is swapped between VMMs".into(),
            Kind::Move => "a VM of its own migrates".into(),
        };
        let volumes = [&[name.to_owned()], &plan.new.volumes[..]].concat().join(", ");
        let scope = match (plan.is_demo, plan.kind) {
            (true, _) if cluster.nodes.len() > 3 => {
                format!("on {} nodes of one machine", cluster.nodes.len())
            }
            (true, _) => "on three nodes of one machine".into(),
            (false, Kind::Vmm) => format!("on node {}", plan.here),
            (false, Kind::Move) => format!("from node {} and back", plan.here),
            (false, _) => format!("only for {volumes}"),
        };
        let order = if work.is_random { "random" } else { "sequential" };
        let reads = if work.pattern == crate::load::work::Pattern::Mixed {
            work.read_percent
        } else {
            0
        };
        let disks = cluster.disks.iter().map(|disk| {
            let status = &disk.disk;
            format!(
                "node {}: {} ({}, {}, {})",
                disk.node,
                status.name,
                status.kind,
                size(status.capacity),
                status.uuid
            )
        });
        Certificate {
            title: format!("Drill: {what}, {scope}"),
            kind: Some(plan.kind),
            drill: name.into(),
            date: jiff::ZonedDateTime::now().strftime("%FT%T%:z").to_string(),
            version: env!("CARGO_PKG_VERSION"),
            disks: disks.collect(),
            load: LoadFacts {
                description: format!(
                    "{order}, {reads} % reads, {} at depth {}, on {} with {} copies{}",
                    size(work.bs),
                    work.depth,
                    size(plan.new.size),
                    plan.new.mirror,
                    plan.new
                        .layout
                        .code
                        .map(|code| format!(" above {code}"))
                        .unwrap_or_default()
                ),
                rate: 0,
            },
            ..Certificate::default()
        }
    }

    fn phase(&self, name: &str) -> Option<&Phase> {
        self.phases.iter().find(|phase| phase.name == name)
    }

    fn writes(&self, expected: &Expected) -> (Option<bool>, String) {
        if let Some(wrong) = &expected.first_wrong {
            return (
                Some(false),
                format!("{} blocks were wrong: {wrong}", expected.wrong),
            );
        }
        let errors = expected.errors + self.guest_errors;
        if errors > 0 {
            return (Some(false), format!("{errors} requests failed or got no answer"));
        }
        let has_enough = |name| self.phase(name).is_some_and(|phase| phase.writes >= REQUESTS_MIN);
        let is_proven =
            self.interrupted.is_none() && expected.checked > 0 && has_enough("before") && has_enough("after");
        let writes: u64 = self.phases.iter().map(|phase| phase.writes).sum();
        let text = format!(
            "none of {writes} was found lost; {} blocks checked, no I/O error",
            expected.checked
        );
        match is_proven || self.interrupted.is_some() {
            true => (is_proven.then_some(true), text),
            false => (
                None,
                format!("{text}; that is too few: use a longer --runtime, or a higher rate"),
            ),
        }
    }

    fn replicas(&self) -> (Option<bool>, String) {
        if let Some(Hashed { volume, when, result }) =
            self.hashes.iter().find(|one| one.result.regions_differing > 0)
        {
            let (count, first) = (
                result.regions_differing,
                result.first_differing.as_deref().unwrap_or_default(),
            );
            return (
                Some(false),
                format!(
                    "{count} regions of {volume} differed {when} the failure, first {first}; the cluster repairs them"
                ),
            );
        }
        let after: Vec<_> = self.hashes.iter().filter(|one| one.when == "after").collect();
        let Some(own) = after
            .iter()
            .find(|one| one.volume == self.drill && one.result.bytes + one.result.stripes > 0)
        else {
            return (None, "they were not hashed after the failure".into());
        };
        let bytes = size(after.iter().map(|one| one.result.bytes).sum());
        (
            Some(true),
            format!(
                "equal before and after; {bytes} hashed with BLAKE3; {} is {:.16}",
                self.drill, own.result.hash
            ),
        )
    }

    fn parity(&self) -> (Option<bool>, String) {
        if let Some(Hashed { volume, when, result }) =
            self.hashes.iter().find(|one| one.result.stripes_differing > 0)
        {
            return (
                Some(false),
                format!(
                    "{} stripes of {volume} were wrong {when} the failure",
                    result.stripes_differing
                ),
            );
        }
        match self
            .hashes
            .iter()
            .filter(|one| one.when == "after")
            .map(|one| one.result.stripes)
            .sum::<u64>()
        {
            0 => (None, "no stripe was read after the failure".into()),
            count => (
                Some(true),
                format!("right before and after; {count} stripes read and encoded again"),
            ),
        }
    }

    fn redundancy(&self) -> (Option<bool>, String) {
        match (&self.broken, &self.rebuild) {
            (Some(broken), _) => (Some(false), broken.clone()),
            (
                None,
                Some(Rebuild {
                    noticed_s,
                    decided_s,
                    copied_s,
                    ..
                }),
            ) => {
                let all = noticed_s + decided_s + copied_s;
                let text = format!(
                    "whole after {all:.1} s: noticed in {noticed_s:.1}, begun in {decided_s:.1}, copied in {copied_s:.1}; a real failure waits first"
                );
                (self.is_restored.then_some(true), text)
            }
            (None, None) => (None, "the drill did not get that far".into()),
        }
    }

    fn speed(&self) -> (Option<bool>, String) {
        let Some(Rebuild {
            bytes,
            copied_s,
            bound,
            ..
        }) = &self.rebuild
        else {
            return (None, "nothing was copied".into());
        };
        let text = format!(
            "{} at {}/s",
            size(*bytes),
            size((*bytes as f64 / copied_s) as u64)
        );
        let Some(Bound { seconds, by }) = bound else {
            return (None, format!("{text}; there is no bound"));
        };
        let text = format!(
            "{text}, {:.2} of the bound: {seconds:.1} s for {by}",
            seconds / copied_s
        );
        match *copied_s >= COPYING_MIN {
            true => (Some(seconds / copied_s >= SPEED_MIN), text),
            false => (None, format!("{text}; too short: use a larger --size")),
        }
    }

    fn latency(&self) -> (Option<bool>, String) {
        let p99 = |name| {
            self.phase(name)
                .filter(|phase| phase.count >= REQUESTS_MIN)
                .map(|phase| phase.requests.p99_us)
        };
        match p99("before").zip(p99("copying")) {
            Some((before, during)) => (
                Some(during < LATENCY_MAX * before),
                format!("p99 while copying is {:.2} times that before", during / before),
            ),
            None => (None, "too few requests were made while copying".into()),
        }
    }

    /// Fills in the rows.
    pub(super) fn judge(&mut self, plan: &Plan, expected: &Expected) {
        let pause = expected.longest_pause.as_secs_f64();
        let mut found = vec![
            ("acknowledged writes", true, self.writes(expected)),
            ("replicas", true, self.replicas()),
        ];
        if plan.new.layout.code.is_some() || self.hashes.iter().any(|one| one.result.stripes > 0) {
            found.push(("parity", true, self.parity()));
        }
        if plan.kind == Kind::Vmm {
            found.extend(self.outages.iter().map(|Outage { from, to, stopped_s, started_s, has_found_its_data }| {
                let data = if *has_found_its_data { "found" } else { "did not find" };
                let text = format!(
                    "{from} to {to}: {:.1} s lost, {stopped_s:.1} to stop and {started_s:.1} to start; the guest {data} its data",
                    stopped_s + started_s
                );
                ("swap", true, (Some(*has_found_its_data), text))
            }));
            found.extend(
                self.broken
                    .clone()
                    .map(|broken| ("swap", true, (Some(false), broken))),
            );
        } else if plan.kind == Kind::Move {
            found.extend(trips::rows(
                &self.moves,
                self.broken.as_ref(),
                self.is_restored,
                plan.judges_times,
            ));
        } else {
            let limit = if plan.kind == Kind::Disk { 10.0 } else { 15.0 };
            let is_short = pause < limit;
            let exposure = format!(
                "{:.1} GiB-seconds with one copy",
                self.exposure_byte_seconds / f64::from(1 << 30)
            );
            let forecast = match &self.forecast {
                Some(forecast) => forecast.text(&plan.victim),
                None => "none was made; a real failure may wait for --out-after before its rebuild".into(),
            };
            found.extend([
                ("redundancy", true, self.redundancy()),
                ("speed", plan.judges_times && plan.is_idle, self.speed()),
                ("latency", plan.judges_times && !plan.is_idle, self.latency()),
                (
                    "longest pause",
                    plan.judges_times,
                    (
                        (!is_short || self.is_restored).then_some(is_short),
                        format!("{pause:.2} s, of {limit} allowed"),
                    ),
                ),
                (EXPOSURE, false, (None, exposure)),
                (FORECAST, false, (None, forecast)),
            ]);
        }
        let verdict = |is_judged: bool, holds| {
            if is_judged {
                Verdict::of(holds)
            } else {
                Verdict::Reported
            }
        };
        let rows = found.into_iter().map(|(name, is_judged, (holds, text))| Row {
            name: name.into(),
            verdict: verdict(is_judged, holds),
            text,
        });
        let vmms = self.comparison.vmms.iter().map(|vmm| {
            let (holds, text) = vmm.judge();
            Row {
                name: format!("VMM {}", vmm.name),
                verdict: Verdict::of(holds),
                text,
            }
        });
        (self.rows, self.longest_pause_s) = (rows.chain(vmms).collect(), pause);
        self.holds = self.status() == 0;
    }

    /// The exit status.
    pub fn status(&self) -> u8 {
        let has = |verdict| self.rows.iter().any(|row| row.verdict == verdict);
        match (
            has(Verdict::Fails),
            has(Verdict::NotJudged) || self.interrupted.is_some(),
        ) {
            (true, _) => 1,
            (false, true) => INTERRUPTED,
            (false, false) => 0,
        }
    }

    /// The verdict in one sentence.
    pub(super) fn summary(&self) -> String {
        let names = |verdict| {
            let rows = self.rows.iter().filter(|row| row.verdict == verdict);
            let rows = rows.filter(|row| ![EXPOSURE, FORECAST].contains(&&*row.name));
            rows.map(|row| &*row.name).collect::<Vec<_>>().join(", ")
        };
        match (self.status(), &self.interrupted) {
            (0, _) => match &*names(Verdict::Reported) {
                "" => "Everything holds.".into(),
                others => format!("Everything that was judged holds. Not judged: {others}."),
            },
            (1, _) => format!("This does not hold: {}.", names(Verdict::Fails)),
            (_, Some(why)) => format!("The drill was interrupted: {why}."),
            (_, None) => format!("This could not be judged: {}.", names(Verdict::NotJudged)),
        }
    }

    /// The most that a disk has read and written, if any has.
    pub(super) fn largest_share(&self) -> Option<u64> {
        (self.shares.iter().map(|share| share.read + share.written).max()).filter(|&most| most > 0)
    }

    /// The certificate as text.
    pub fn text(&self) -> String {
        let mut lines = vec![
            self.title.clone(),
            format!("{} requests a second, {}", self.load.rate, self.load.description),
            String::new(),
        ];
        lines.extend(
            self.rows
                .iter()
                .map(|row| format!("{:20} {:11} {}", row.name, row.verdict.word(), row.text)),
        );
        lines.extend(self.comparison.lines());
        lines.push(String::new());
        for [name, cells @ ..] in [Phase::HEADINGS.map(String::from)]
            .into_iter()
            .chain(self.phases.iter().map(Phase::cells))
        {
            lines.push(format!(
                "{name:10}{}",
                cells.map(|cell| format!("{cell:>11}")).concat()
            ));
        }
        if let Some(most) = self.largest_share() {
            lines.push(format!(
                "\n{:30} {:>10} {:>10}  disk",
                "rebuild", "read (r)", "written (w)"
            ));
            lines.extend(self.shares.iter().map(|DiskShare { disk, read, written }| {
                let [r, all] = [*read, read + written].map(|bytes| (bytes * BAR).div_ceil(most) as usize);
                let bar = "r".repeat(r) + &"w".repeat(all - r);
                format!("{bar:30} {:>10} {:>11}  {disk}", size(*read), size(*written))
            }));
        }
        lines.extend([String::new(), self.summary()]);
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests;
