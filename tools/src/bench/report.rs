//! Counts latencies and prints the results of a measurement.

use std::time::Duration;

use serde_json::{Value, json};
use unibody_jobs::load::histogram::Histogram;

/// The results of reads, writes, discards or flushes.
#[derive(Default)]
pub(crate) struct Side {
    pub(crate) bytes: u64,
    pub(crate) latency: Histogram,
    /// The IOPS of each sample, and the requests in all samples.
    samples: Vec<f64>,
    sampled: u64,
}

impl Side {
    fn merge(&mut self, other: &Side) {
        self.bytes += other.bytes;
        self.latency.merge(&other.latency);
        self.samples
            .resize(self.samples.len().max(other.samples.len()), 0.0);
        self.samples
            .iter_mut()
            .zip(&other.samples)
            .for_each(|(own, other)| *own += other);
    }

    fn json(&self, seconds: f64) -> Value {
        let latency = &self.latency;
        let percentiles: serde_json::Map<String, Value> = [
            1.0, 5.0, 10.0, 20.0, 30.0, 40.0, 50.0, 60.0, 70.0, 80.0, 90.0, 95.0, 99.0, 99.5, 99.9, 99.95,
            99.99,
        ]
        .iter()
        .map(|&percent| (format!("{percent:.6}"), json!(latency.percentile(percent))))
        .collect();
        // Requests are submitted at once, so the completion latency is the whole latency.
        let latencies = json!({
            "min": if latency.count() == 0 { 0 } else { latency.min },
            "max": latency.max,
            "mean": latency.mean(),
            "stddev": latency.deviation(),
            "N": latency.count(),
            "percentile": percentiles,
        });
        let samples = || self.samples.iter().copied();
        json!({
            "io_bytes": self.bytes,
            "io_kbytes": self.bytes / 1024,
            "iops_min": samples().reduce(f64::min).unwrap_or(0.0) as u64,
            "iops_max": samples().reduce(f64::max).unwrap_or(0.0) as u64,
            "iops_mean": samples().fold(0.0, |sum, iops| sum + iops) / self.samples.len().max(1) as f64,
            "iops_samples": self.samples.len(),
            "total_ios": latency.count(),
            "runtime": (seconds * 1000.0) as u64,
            "iops": latency.count() as f64 / seconds,
            "bw_bytes": (self.bytes as f64 / seconds) as u64,
            "bw": (self.bytes as f64 / seconds / 1024.0) as u64,
            "clat_ns": latencies,
            "lat_ns": latencies,
        })
    }

    fn line(&self, name: &str, seconds: f64) -> Option<String> {
        let latency = &self.latency;
        if latency.count() == 0 {
            return None;
        }
        let us = |percent| latency.percentile(percent) as f64 / 1000.0;
        Some(format!(
            "{name:5} {:>10.0} IOPS  {:>8.1} MiB/s  latency us: p50 {:.1}  p99 {:.1}  p99.9 {:.1}  max {:.1}",
            latency.count() as f64 / seconds,
            self.bytes as f64 / seconds / 1048576.0,
            us(50.0),
            us(99.0),
            us(99.9),
            latency.max as f64 / 1000.0,
        ))
    }
}

/// CPU time, seconds, and context switches of a process.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) user: f64,
    pub(crate) system: f64,
    pub(crate) switches: u64,
}

impl Usage {
    /// Of a process and all its threads.
    pub(crate) fn of(pid: u32) -> Option<Usage> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        // USER_HZ is 100 on all architectures.
        let ticks = |index: usize| fields.get(index)?.parse::<f64>().ok().map(|t| t / 100.0);
        let mut switches = 0;
        for task in std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
            let status = std::fs::read_to_string(task.path().join("status")).unwrap_or_default();
            switches += status
                .lines()
                .filter(|line| line.contains("ctxt_switches"))
                .filter_map(|line| line.split_whitespace().last()?.parse::<u64>().ok())
                .sum::<u64>();
        }
        Some(Usage {
            user: ticks(11)?,
            system: ticks(12)?,
            switches,
        })
    }

    pub(crate) fn since(self, before: Usage) -> Usage {
        Usage {
            user: self.user - before.user,
            system: self.system - before.system,
            switches: self.switches.saturating_sub(before.switches),
        }
    }
}

/// The results of a run.
#[derive(Default)]
pub(crate) struct Report {
    pub(crate) elapsed: Duration,
    pub(crate) read: Side,
    pub(crate) write: Side,
    pub(crate) trim: Side,
    pub(crate) sync: Side,
    pub(crate) errors: u64,
    pub(crate) verified: u64,
    /// The depth that a search for a latency has come to.
    pub(crate) depth: Option<usize>,
    pub(crate) server: Option<Usage>,
    /// CPU usage of the load generator.
    pub(crate) own: Option<Usage>,
    /// Number of polls for completions, and of those that found none. If nearly all polls find some, the load generator
    /// is the bottleneck.
    pub(crate) polls: u64,
    pub(crate) polls_empty: u64,
}

impl Report {
    /// Adds a load that ran at the same time.
    pub(super) fn totals(&self) -> super::steady::Totals {
        let sum = |of: fn(&Side) -> f64| of(&self.read) + of(&self.write) + of(&self.trim);
        [
            sum(|side| side.latency.count() as f64),
            sum(|side| side.bytes as f64),
            sum(|side| side.latency.sum as f64),
        ]
    }

    pub(crate) fn merge(&mut self, other: &Report) {
        self.elapsed = self.elapsed.max(other.elapsed);
        self.read.merge(&other.read);
        self.write.merge(&other.write);
        self.trim.merge(&other.trim);
        self.sync.merge(&other.sync);
        self.errors += other.errors;
        self.verified += other.verified;
    }

    /// Notes the IOPS since the last sample, which was so long ago.
    pub(crate) fn sample(&mut self, passed: Duration) {
        for side in [&mut self.read, &mut self.write, &mut self.trim] {
            let count = side.latency.count() - std::mem::replace(&mut side.sampled, side.latency.count());
            side.samples.push(count as f64 / passed.as_secs_f64());
        }
    }

    /// One of fio's `jobs`.
    pub(crate) fn json(&self, name: &str, group: usize, options: &Value) -> Value {
        let seconds = self.elapsed.as_secs_f64();
        let server = self.server.map(|usage| {
            json!({ "usr_s": usage.user, "sys_s": usage.system, "cpu": (usage.user + usage.system) / seconds * 100.0, "ctx": usage.switches })
        });
        let own = self.own.unwrap_or_default();
        let sync = self.sync.json(seconds);
        json!({
            "jobname": name,
            "latency_depth": self.depth.unwrap_or(0),
            "groupid": group,
            "job options": options,
            "elapsed": seconds.ceil() as u64,
            "error": i32::from(self.errors > 0),
            "total_err": self.errors,
            "verified_blocks": self.verified,
            "read": self.read.json(seconds),
            "write": self.write.json(seconds),
            "trim": self.trim.json(seconds),
            "sync": { "total_ios": sync["total_ios"], "lat_ns": sync["lat_ns"] },
            "usr_cpu": own.user / seconds * 100.0,
            "sys_cpu": own.system / seconds * 100.0,
            "ctx": own.switches,
            "server": server,
            "polls": { "total": self.polls, "empty": self.polls_empty },
        })
    }

    pub(crate) fn print(&self) {
        let seconds = self.elapsed.as_secs_f64();
        let sides = [
            ("read", &self.read),
            ("write", &self.write),
            ("trim", &self.trim),
            ("flush", &self.sync),
        ];
        for line in sides
            .into_iter()
            .filter_map(|(name, side)| side.line(name, seconds))
        {
            println!("{line}");
        }
        if let Some(depth) = self.depth {
            println!("at a depth of {depth}");
        }
        if let Some(usage) = self.server {
            println!(
                "server {:.0} % of a core ({:.2} s user, {:.2} s system), {} context switches",
                (usage.user + usage.system) / seconds * 100.0,
                usage.user,
                usage.system,
                usage.switches
            );
        }
        if self.polls > 0 {
            println!(
                "the load generator was idle in {:.0} % of its polls",
                self.polls_empty as f64 / self.polls as f64 * 100.0
            );
        }
        if self.verified > 0 {
            println!("{} blocks verified", self.verified);
        }
    }
}
