//! What `/proc` tells about a process of this machine: its start, its CPU time and its memory.

use std::time::{Duration, Instant};

/// The unit of times in `/proc`.
const TICK: Duration = Duration::from_millis(10);

/// A field of the process's `stat`, by its number in proc(5).
fn ticks(pid: u32, field: usize) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let ticks: u64 = stat
        .rsplit_once(')')?
        .1
        .split_whitespace()
        .nth(field - 3)?
        .parse()
        .ok()?;
    Some(TICK.mul_f64(ticks as f64))
}

pub(super) fn started(pid: u32) -> Option<Instant> {
    let uptime = std::fs::read_to_string("/proc/uptime").ok()?;
    let now = Instant::now();
    let uptime = Duration::from_secs_f64(uptime.split(' ').next()?.parse().ok()?);
    now.checked_sub(uptime.saturating_sub(ticks(pid, 22)?))
}

fn cpu(pid: u32) -> Option<Duration> {
    Some(ticks(pid, 14)? + ticks(pid, 15)?)
}

/// The resident bytes that are not shared memory. All memory of a guest with a vhost-user disk is.
pub(super) fn own_memory(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let bytes = |key| {
        let value = status.lines().find_map(|line| line.strip_prefix(key))?;
        Some(value.split_whitespace().next()?.parse::<u64>().ok()? << 10)
    };
    Some(bytes("RssAnon:")? + bytes("RssFile:")?)
}

/// The CPU time of two processes, each time that a count of requests has changed.
#[derive(Default)]
pub(super) struct Meter(Vec<(u64, [Option<Duration>; 2])>);

impl Meter {
    pub(super) fn read(&mut self, requests: u64, pids: [Option<u32>; 2]) {
        if self.0.last().is_none_or(|last| last.0 != requests) {
            self.0.push((requests, pids.map(|pid| cpu(pid?))));
        }
    }

    /// The microseconds of each process for a request. The first and the last reading are left out: the load may not have run.
    pub(super) fn per_request(&self) -> [Option<f64>; 2] {
        let [_, first, .., last, _] = &self.0[..] else {
            return [None; 2];
        };
        [0, 1].map(|index| {
            let time = last.1[index]?.checked_sub(first.1[index]?)?;
            Some(time.as_secs_f64() * 1e6 / last.0.checked_sub(first.0)? as f64)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_in_which_the_load_ran_is_counted() {
        let readings = [(0, 0), (10, 900), (500, 905), (1010, 920), (1020, 2000)];
        let meter = Meter(
            readings
                .map(|(requests, ms)| (requests, [Some(Duration::from_millis(ms)), None]))
                .into(),
        );
        assert_eq!(meter.per_request(), [Some(20.0), None]);
    }
}
