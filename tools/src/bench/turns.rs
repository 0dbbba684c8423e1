//! Begins and ends the streams that run together, as far as they depend on each other.

use std::collections::BTreeMap;
use std::time::Instant;

use super::details::Exit;
use super::lane::{Phase, Stream};
use super::steady::Window;

/// How far a stream with a weight may be ahead of the others, in multiples of its weight. So it can fill its queue.
const LEAD: u64 = 32;

/// The order among streams.
pub(super) struct Turns {
    /// Delays count from then.
    start: Instant,
    /// For each stream that waits for a steady state, alone or for its group: its samples, and when the next is due.
    windows: BTreeMap<usize, (Window, Instant)>,
    /// A stream has ended that ends all others, also those of later stages.
    pub(super) has_ended_all: bool,
}

impl Turns {
    pub(super) fn new(start: Instant) -> Self {
        Turns {
            start,
            windows: BTreeMap::new(),
            has_ended_all: false,
        }
    }

    /// Brings all streams up to date. Returns whether one has not ended.
    pub(super) fn advance(&mut self, streams: &mut [Stream], now: Instant) -> bool {
        for number in 0..streams.len() {
            let stream = &streams[number];
            let (details, group) = (&stream.load.details, stream.load.group);
            let has_ended = |name: &String| {
                let mut named = streams[..number].iter().filter(|other| other.load.name == *name);
                named.all(|other| other.phase == Phase::Ended)
            };
            match stream.phase {
                Phase::Waiting
                    if now >= self.start + details.delay && details.after.as_ref().is_none_or(has_ended) =>
                {
                    streams[number].begin(now);
                }
                Phase::Running
                    if stream.in_flight == 0 && (stream.open_lanes == 0 || stream.is_over(now)) =>
                {
                    // A stream that was stopped by another stream does not stop further streams.
                    let exit = details.exit.filter(|_| !stream.is_stopped);
                    streams[number].phase = Phase::Ended;
                    self.has_ended_all |= exit == Some(Exit::All);
                    let ends_too = |other: &&mut Stream| match exit {
                        Some(Exit::Group) => other.load.group == group,
                        Some(Exit::Running) => other.phase == Phase::Running,
                        Some(Exit::All) => true,
                        None => false,
                    };
                    streams
                        .iter_mut()
                        .filter(ends_too)
                        .for_each(|other| other.stop(now));
                }
                Phase::Running if details.steady.is_some() => self.sample(streams, number, now),
                _ => {}
            }
        }
        let shares = |stream: &Stream| {
            stream.load.details.weight > 0 && stream.phase == Phase::Running && stream.open_lanes > 0
        };
        let rounds = streams.iter().filter(|stream| shares(stream));
        if let Some(least) = rounds
            .map(|stream| stream.issued / stream.load.details.weight)
            .min()
        {
            for stream in streams.iter_mut().filter(|stream| shares(stream)) {
                stream.allowed = (least + LEAD) * stream.load.details.weight;
            }
        }
        streams.iter().any(|stream| stream.phase != Phase::Ended)
    }

    /// Ends a stream, or its group if that counts as one, once it is steady.
    fn sample(&mut self, streams: &mut [Stream], number: usize, now: Instant) {
        let load = &streams[number].load;
        let (Some(steady), group, is_merged) = (load.details.steady, load.group, load.is_merged) else {
            return;
        };
        let belongs = |at: usize, other: &Stream| at == number || is_merged && other.load.group == group;
        let first = (0..number)
            .find(|&at| belongs(at, &streams[at]))
            .unwrap_or(number);
        let begin = streams[number].from + steady.ramp;
        let (window, due) = self
            .windows
            .entry(first)
            .or_insert_with(|| (Window::default(), begin));
        if now < *due {
            return;
        }
        *due += steady.interval;
        let mut all: Vec<_> = streams
            .iter_mut()
            .enumerate()
            .filter(|(at, other)| belongs(*at, other))
            .collect();
        let totals = [0, 1, 2].map(|of| all.iter().map(|(_, stream)| stream.report.totals()[of]).sum());
        if window.add(&steady, totals) {
            all.iter_mut().for_each(|(_, stream)| stream.stop(now));
        }
    }
}
