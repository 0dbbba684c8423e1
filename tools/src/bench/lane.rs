//! Decides which request of a load comes next, and when.
//!
//! A *stream* is a load with its own rate and report. It has a *lane* on each volume, or several. A lane has its own
//! addresses, and its part of the tags and the memory of the volume's queues.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use unibody_jobs::load::work::{Length, Pattern, Work, due};

use super::addresses::{Addresses, Range};
use super::details::{Details, Kind};
use super::report::Report;
use super::search::{Next, Search};

/// A load, and its place among those that run with it.
#[derive(Clone, Default)]
pub(super) struct Load {
    pub(super) work: Work,
    pub(super) details: Details,
    pub(super) name: String,
    pub(super) group: usize,
    /// Its group counts as one load.
    pub(super) is_merged: bool,
}

/// A request to make.
#[derive(Clone, Copy)]
pub(super) struct Request {
    pub(super) kind: Kind,
    pub(super) at: u64,
    pub(super) len: u64,
    /// Its latency counts from then.
    pub(super) began: Instant,
    /// What it reads is checked.
    pub(super) is_checked: bool,
    /// A flush follows, and counts as a part of it.
    pub(super) is_synchronous: bool,
}

impl Request {
    pub(super) fn flush(began: Instant) -> Self {
        Request {
            kind: Kind::Flush,
            at: 0,
            len: 0,
            began,
            is_checked: false,
            is_synchronous: false,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Waiting,
    Running,
    Ended,
}

pub(super) struct Stream {
    pub(super) load: Load,
    pub(super) report: Report,
    pub(super) phase: Phase,
    /// It was ended before its time.
    pub(super) is_stopped: bool,
    pub(super) issued: u64,
    /// It makes no more requests than this, until the streams with which it shares have caught up.
    pub(super) allowed: u64,
    /// Lanes that have more requests to make, and requests in flight.
    pub(super) open_lanes: usize,
    pub(super) in_flight: usize,
    /// When it has begun, when the measurement begins, and when that ends at the latest.
    pub(super) began: Instant,
    pub(super) from: Instant,
    pub(super) until: Option<Instant>,
    pub(super) last_answer: Instant,
    /// By kind: when the next request is due at its rate.
    next_due: [Instant; 3],
    search: Search,
}

impl Stream {
    pub(super) fn new(load: &Load, open_lanes: usize, now: Instant) -> Self {
        Stream {
            load: load.clone(),
            report: Report::default(),
            phase: Phase::Waiting,
            is_stopped: false,
            issued: 0,
            allowed: if load.details.weight > 0 { 0 } else { u64::MAX },
            open_lanes,
            in_flight: 0,
            began: now,
            from: now,
            until: None,
            last_answer: now,
            next_due: [now; 3],
            search: Search::new(load.work.depth),
        }
    }

    pub(super) fn begin(&mut self, now: Instant) {
        let from = now + self.load.work.ramp;
        let limit = match self.load.work.length {
            Length::Time(time) => Some(time),
            Length::Size(limit) => limit,
        };
        (self.phase, self.began, self.next_due) = (Phase::Running, now, [now; 3]);
        (self.from, self.last_answer, self.until) = (from, from, limit.map(|time| from + time));
    }

    /// Lets it make no more requests.
    pub(super) fn stop(&mut self, now: Instant) {
        match self.phase {
            Phase::Running if !self.is_over(now) => (self.until, self.is_stopped) = (Some(now), true),
            Phase::Waiting => self.phase = Phase::Ended,
            _ => {}
        }
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now >= until)
    }

    /// The time that it has measured. As in fio, that includes the wait for its last requests.
    pub(super) fn elapsed(&self) -> Duration {
        let until = self.until.filter(|_| self.open_lanes > 0);
        until.map_or(self.last_answer, |until| until.max(self.last_answer)) - self.from
    }

    /// Counts a request that has succeeded, also if its time has ended meanwhile.
    pub(super) fn count(&mut self, request: &Request, now: Instant) {
        if now >= self.from {
            let side = match request.kind {
                Kind::Read => &mut self.report.read,
                Kind::Write => &mut self.report.write,
                Kind::Trim => &mut self.report.trim,
                Kind::Flush => &mut self.report.sync,
            };
            side.bytes += request.len;
            side.latency.record((now - request.began).as_nanos() as u64);
            self.last_answer = now;
            if let Some(target) = self.load.details.target {
                self.search.count(now - request.began > target.latency);
            }
        }
    }

    /// Whether a load with a target for its latency may make another request. It goes on with its search when a window
    /// has ended and is answered. The report is always that of the last window.
    fn follows_target(&mut self, now: Instant) -> bool {
        let Some(target) = self.load.details.target else {
            return true;
        };
        self.report.depth = Some(self.search.depth);
        if now < self.from + target.window {
            return self.in_flight < self.search.depth;
        }
        if self.in_flight == 0 {
            match self.search.end_window(target.percent) {
                Next::Window => {
                    let errors = self.report.errors;
                    (self.report, self.from) = (Report::default(), now);
                    self.report.errors = errors;
                }
                Next::Done => self.until = Some(now),
                Next::Missed => {
                    eprintln!(
                        "unibody: job {} misses its latency_target even at a depth of 1",
                        self.load.name
                    );
                    self.report.errors += 1;
                    self.until = Some(now);
                }
            }
        }
        false
    }

    /// When the next request of a kind is due.
    fn due(&self, kind: Kind, now: Instant) -> Option<Instant> {
        let due = match self.load.work.rate {
            Some(0) => return None,
            Some(rate) => self.began + due(self.issued, rate),
            None if self.load.details.rates[kind as usize] > 0 => self.next_due[kind as usize],
            None => now,
        };
        (due <= now).then_some(due)
    }

    /// Whether its rates allow no request until `then`.
    pub(super) fn rests_until(&self, then: Instant) -> bool {
        let kinds: &[Kind] = match self.load.work.pattern {
            Pattern::Read => &[Kind::Read],
            Pattern::Write => &[Kind::Write],
            Pattern::Trim => &[Kind::Trim],
            Pattern::Mixed => &[Kind::Read, Kind::Write],
        };
        kinds.iter().all(|&kind| self.due(kind, then).is_none())
    }
}

/// What a lane does once its requests are answered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Go,
    /// It pauses.
    Think,
    ThinkUntil(Instant),
    /// It reads what it has written.
    Settle,
    ReadBack,
    Done,
}

pub(super) struct Lane {
    pub(super) stream: usize,
    /// The queue and the tag of each request that it may still make.
    pub(super) idle: Vec<(usize, usize)>,
    addresses: Addresses,
    /// The bytes and the requests of a pass, and those that are left of this one.
    pass: (u64, u64),
    left: (u64, u64),
    repeats: u64,
    /// Bytes that it has requested, not counting the ramp.
    pub(super) moved: u64,
    requests: u64,
    pub(super) writes: u64,
    owes_flush: bool,
    pub(super) owes_last_flush: bool,
    /// It reads back after so many writes.
    backlog: Option<u64>,
    /// Writes that are not read back yet.
    written: VecDeque<(u64, u64)>,
    step: Step,
    /// It has filled its queue, and waits for [`Details::refill`] answers.
    is_full: bool,
}

impl Lane {
    /// `turn`: its number among the lanes that share the range, and their count.
    pub(super) fn new(stream: usize, load: &Load, range: Range, turn: (u64, u64), seed: u64) -> Self {
        let Load { work, details, .. } = load;
        let least = details.bounds(work).min().unwrap_or(work.bs);
        let own = (range.size / least).saturating_sub(turn.0).div_ceil(turn.1) * least;
        let loops = details.repeats + 1;
        let (pass, repeats) = match (work.length, details.amount, details.requests) {
            (Length::Time(_), ..) => ((u64::MAX, u64::MAX), 0),
            (Length::Size(_), None, None) => ((own, u64::MAX), details.repeats),
            // As in fio, loops multiply these limits, and do not begin anew.
            (Length::Size(_), amount, requests) => {
                let bytes = amount.map_or(own, |amount| amount.bytes(range.size));
                let requests = requests.unwrap_or(u64::MAX);
                ((bytes.saturating_mul(loops), requests.saturating_mul(loops)), 0)
            }
        };
        let is_long = pass.0 > own || !work.ramp.is_zero();
        Lane {
            stream,
            idle: Vec::new(),
            addresses: Addresses::new(work, details, range, turn, work.seed.wrapping_add(seed), is_long),
            pass,
            left: pass,
            repeats,
            moved: 0,
            requests: 0,
            writes: 0,
            owes_flush: false,
            owes_last_flush: false,
            // As in fio, a job that runs for a time reads back after each pass over its range.
            backlog: match (details.read_back, work.length) {
                (Some(u64::MAX), Length::Time(_)) => Some(own / least),
                (backlog, _) => backlog,
            },
            written: VecDeque::new(),
            step: Step::Go,
            is_full: false,
        }
    }

    /// The bytes of all its passes.
    pub(super) fn planned(&self) -> u64 {
        self.pass.0.saturating_mul(self.repeats + 1)
    }

    /// The next request, if one is due. The caller has a tag for it.
    pub(super) fn next(&mut self, stream: &mut Stream, now: Instant) -> Option<Request> {
        if self.is_full && self.idle.len() < stream.load.details.refill {
            return None;
        }
        let request = self.next_step(stream, now);
        self.is_full = request.is_some() && self.idle.len() == 1;
        request
    }

    fn next_step(&mut self, stream: &mut Stream, now: Instant) -> Option<Request> {
        loop {
            if std::mem::take(&mut self.owes_flush) {
                return Some(Request::flush(now));
            }
            let is_quiet = self.idle.len() == stream.load.work.depth;
            self.step = match self.step {
                Step::Go if self.left.0 > 0 && self.left.1 > 0 => match self.of_pass(stream, now) {
                    None if self.left.0 == 0 => continue,
                    request => return request,
                },
                Step::Go if self.owes_last_flush || !self.written.is_empty() => Step::Settle,
                Step::Go if self.repeats > 0 && self.left != self.pass => {
                    (self.repeats, self.left) = (self.repeats - 1, self.pass);
                    self.addresses.rewind();
                    Step::Go
                }
                Step::Go => {
                    stream.open_lanes -= 1;
                    Step::Done
                }
                Step::Think if is_quiet => Step::ThinkUntil(now + stream.load.details.think?.0),
                Step::ThinkUntil(end) if now >= end => Step::Go,
                Step::Settle if is_quiet => {
                    let has_ended = self.left.0 == 0 || self.left.1 == 0;
                    self.owes_flush = has_ended && std::mem::take(&mut self.owes_last_flush);
                    Step::ReadBack
                }
                Step::ReadBack => match self.written.pop_front() {
                    Some((at, len)) => {
                        return Some(Request {
                            kind: Kind::Read,
                            at,
                            len,
                            began: now,
                            is_checked: true,
                            is_synchronous: false,
                        });
                    }
                    None => Step::Go,
                },
                Step::Think | Step::ThinkUntil(_) | Step::Settle | Step::Done => return None,
            };
        }
    }

    /// The next request of the pass, if one is due. At the end of the range, nothing is left of the pass.
    fn of_pass(&mut self, stream: &mut Stream, now: Instant) -> Option<Request> {
        if stream.issued >= stream.allowed || !stream.follows_target(now) {
            return None;
        }
        let work = &stream.load.work;
        let due = |kind| Some((kind, stream.due(kind, now)?));
        let (kind, began) = match (work.pattern, work.read_percent) {
            (Pattern::Read, _) | (Pattern::Mixed, 100) => due(Kind::Read),
            (Pattern::Write, _) | (Pattern::Mixed, 0) => due(Kind::Write),
            (Pattern::Trim, _) => due(Kind::Trim),
            // As in fio, the other direction goes on while one waits for its rate.
            (Pattern::Mixed, share) => match (due(Kind::Read), due(Kind::Write)) {
                (Some(read), Some(_)) if self.addresses.random.below(100) < share => Some(read),
                (read, write) => write.or(read),
            },
        }?;
        let Some((at, len)) = self.addresses.next(kind) else {
            self.left.0 = 0;
            return None;
        };
        let details = &stream.load.details;
        // As in fio, the ramp does not count towards the size.
        if now >= stream.from {
            self.left = (self.left.0.saturating_sub(len), self.left.1 - 1);
            self.moved += len;
        }
        (stream.issued, self.requests) = (stream.issued + 1, self.requests + 1);
        if let rate @ 1.. = details.rates[kind as usize] {
            let factor = if details.is_poisson {
                -(1.0 - self.addresses.random.fraction()).ln()
            } else {
                1.0
            };
            stream.next_due[kind as usize] += Duration::from_secs_f64(factor * len as f64 / rate as f64);
        }
        if details
            .think
            .is_some_and(|(_, every)| self.requests.is_multiple_of(every))
        {
            self.step = Step::Think;
        }
        if kind == Kind::Write {
            self.writes += 1;
            self.owes_flush = work.flush_every != 0 && self.writes.is_multiple_of(work.flush_every);
            self.owes_last_flush = details.flushes_at_end;
            if let Some(backlog) = self.backlog {
                self.written.push_back((at, len));
                if self.written.len() as u64 >= backlog {
                    self.step = Step::Settle;
                }
            }
        }
        Some(Request {
            kind,
            at,
            len,
            began,
            is_checked: kind == Kind::Read && work.is_verified && !details.reads_blindly,
            is_synchronous: kind == Kind::Write && details.is_synchronous,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_ends_after_the_runtime_counts_and_extends_it() {
        let (now, seconds) = (Instant::now(), Duration::from_secs);
        let mut stream = Stream::new(&Load::default(), 1, now);
        (stream.load.work.ramp, stream.load.work.length) = (Duration::ZERO, Length::Time(seconds(6)));
        stream.begin(now);
        stream.count(&Request::flush(now + seconds(2)), now + seconds(3));
        assert_eq!(stream.elapsed(), seconds(6));
        stream.count(&Request::flush(now + seconds(3)), now + seconds(10));
        assert_eq!(
            (stream.elapsed(), stream.report.sync.latency.max),
            (seconds(10), 7_000_000_000)
        );
    }

    #[test]
    fn a_full_queue_is_refilled_only_after_a_batch_of_answers() {
        let (now, mut load) = (Instant::now(), Load::default());
        (load.work.depth, load.work.bs, load.details.refill) = (4, 4096, 3);
        let range = Range {
            offset: 0,
            size: 1 << 20,
            is_last: true,
        };
        let (mut stream, mut lane) = (Stream::new(&load, 1, now), Lane::new(0, &load, range, (0, 1), 0));
        let made = [4, 1, 1, 1].map(|answers| {
            lane.idle.extend(vec![(0, 0); answers]);
            std::iter::from_fn(|| {
                lane.idle
                    .last()
                    .copied()
                    .and_then(|_| lane.next(&mut stream, now))
                    .and_then(|_| lane.idle.pop())
            })
            .count()
        });
        assert_eq!(made, [4, 0, 0, 3]);
    }

    #[test]
    fn a_stream_rests_only_until_one_of_its_directions_is_due() {
        let (now, ms) = (Instant::now(), Duration::from_millis);
        let mut stream = Stream::new(&Load::default(), 1, now);
        stream.load.work.pattern = Pattern::Read;
        assert!(!stream.rests_until(now));
        stream.load.details.rates[Kind::Read as usize] = 4096;
        stream.next_due[Kind::Read as usize] += ms(1_000);
        assert!(stream.rests_until(now + ms(999)) && !stream.rests_until(now + ms(1_000)));
        stream.load.work.pattern = Pattern::Mixed;
        assert!(!stream.rests_until(now));
    }
}
