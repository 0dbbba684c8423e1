//! Runs loads at the same time, on one polling thread, and measures each.
//!
//! A *stream* is a load with its own rate and report. It has a *lane* on each volume, or several. A lane has its own addresses,
//! and its part of the tags and the memory of a queue.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::client::{self, Client};
use super::report::{Report, Usage};
use super::stamp;
use super::work::{DEPTH_MAX, Length, Pattern, Random, Work, due};
use crate::progress::Bar;

/// The clock is read once in so many rounds without an answer.
const ROUNDS_PER_CLOCK: u32 = 16;
/// The time of which the least and the most IOPS are reported.
const SAMPLE: Duration = Duration::from_millis(500);

/// What is run.
pub(super) struct Plan<'a> {
    pub(super) sockets: &'a [PathBuf],
    pub(super) works: Vec<Work>,
    /// Each load has so many lanes on each volume, each on a queue of its own. They share its range. `None`: one lane, and
    /// loads share queues as far as they fit.
    pub(super) queues: Option<u16>,
    /// The seed in stamped blocks.
    pub(super) stamp: u64,
    /// Everything is flushed at the end.
    pub(super) ends_with_flush: bool,
    pub(super) server_pid: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
    Trim,
    Flush,
}

#[derive(Clone, Copy)]
struct Flight {
    lane: usize,
    /// Its place in the queue's memory.
    memory: usize,
    at: u64,
    kind: Kind,
    began: Instant,
}

struct Queue {
    client: Client,
    /// By tag.
    flights: Vec<Flight>,
    in_flight: usize,
}

struct Stream {
    work: Work,
    report: Report,
    issued: u64,
    /// When the measurement begins and ends at the latest.
    from: Instant,
    until: Option<Instant>,
    last_answer: Instant,
}

struct Lane {
    stream: usize,
    queue: usize,
    idle: Vec<usize>,
    random: Random,
    offset: u64,
    /// The range has `slots` requests. The lane's next one in order, and how many lanes take turns.
    slots: u64,
    next: u64,
    step: u64,
    /// Requests that are left, if the load ends with its size.
    left: u64,
    writes: u64,
    owes_flush: bool,
}

/// For each queue of a volume, the loads that have a lane on it.
fn share_queues(plan: &Plan<'_>) -> Vec<Vec<usize>> {
    if let Some(queues) = plan.queues {
        return vec![vec![0]; queues.into()];
    }
    let mut queues: Vec<Vec<usize>> = Vec::new();
    for (number, work) in plan.works.iter().enumerate() {
        let has_room = |queue: &&mut Vec<usize>| {
            queue.iter().map(|&n| plan.works[n].depth).sum::<usize>() + work.depth <= DEPTH_MAX
        };
        match queues.iter_mut().find(has_room) {
            Some(queue) => queue.push(number),
            None => queues.push(vec![number]),
        }
    }
    queues
}

/// The first byte of a load's range on a volume, and the number of requests that fit into it.
fn range(work: &Work, client: &Client) -> Result<(u64, u64)> {
    let (path, capacity) = (client.path().display(), client.capacity());
    let offset = work.offset.bytes(capacity);
    let unit = if work.is_verified {
        stamp::BLOCK as u64
    } else {
        512
    };
    if !work.bs.is_multiple_of(unit) || !offset.is_multiple_of(unit) {
        bail!(
            "--bs and --offset must be multiples of 512, and of 4096 with --fill, --verify and --verify-only"
        );
    }
    if client.is_read_only() && work.pattern != Pattern::Read {
        bail!("{path} is read-only: use --rw read or --rw randread");
    }
    let size = work
        .size
        .map_or(capacity.saturating_sub(offset), |size| size.bytes(capacity));
    if size < work.bs || offset.saturating_add(size) > capacity {
        bail!(
            "{path} has {capacity} bytes, and the requested range does not fit: change --offset and --size"
        );
    }
    Ok((offset, size / work.bs))
}

fn connect(plan: &Plan<'_>) -> Result<(Vec<Queue>, Vec<Lane>)> {
    let shares = share_queues(plan);
    let most = |of: fn(&Work) -> usize| {
        let sums = shares
            .iter()
            .map(|share| share.iter().map(|&n| of(&plan.works[n])).sum());
        sums.max().unwrap_or(0)
    };
    let (depth, bytes) = (
        most(|work| work.depth),
        most(|work| work.depth * work.bs as usize),
    );
    let (mut queues, mut lanes) = (Vec::new(), Vec::new());
    for socket in plan.sockets {
        let clients = Client::connect_queues(socket, shares.len() as u16, depth, bytes)?;
        for (number, (mut client, share)) in (0..).zip(clients.into_iter().zip(&shares)) {
            let (mut flights, mut memory) = (Vec::new(), 0);
            for &stream in share {
                let work = &plan.works[stream];
                let (offset, slots) = range(work, &client)?;
                let (next, step) = plan.queues.map_or((0, 1), |queues| (number, queues.into()));
                let first = flights.len();
                for tag in first..first + work.depth {
                    // Different contents make sure that the measurement does not run on shared zero pages.
                    let bytes = client.memory(memory, work.bs as usize).iter_mut();
                    bytes
                        .enumerate()
                        .for_each(|(i, byte)| *byte = (i * 31 + tag) as u8);
                    flights.push(Flight {
                        lane: lanes.len(),
                        memory,
                        at: 0,
                        kind: Kind::Read,
                        began: Instant::now(),
                    });
                    memory += work.bs as usize;
                }
                lanes.push(Lane {
                    stream,
                    queue: queues.len(),
                    idle: (first..flights.len()).rev().collect(),
                    random: Random::new(work.seed.wrapping_add(lanes.len() as u64)),
                    offset,
                    slots,
                    next,
                    step,
                    left: match work.length {
                        Length::Size(_) => slots.saturating_sub(next).div_ceil(step),
                        Length::Time(_) => u64::MAX,
                    },
                    writes: 0,
                    owes_flush: false,
                });
            }
            queues.push(Queue {
                client,
                flights,
                in_flight: 0,
            });
        }
    }
    Ok((queues, lanes))
}

impl Lane {
    /// Queues the next request, if one is due and there is room. Returns whether it did.
    fn start(
        &mut self,
        stream: &mut Stream,
        queue: &mut Queue,
        seed: u64,
        (start, now): (Instant, Instant),
    ) -> bool {
        let work = &stream.work;
        let began = work
            .rate
            .filter(|_| !self.owes_flush)
            .map_or(now, |rate| start + due(stream.issued, rate));
        if began > now || self.left == 0 && !self.owes_flush {
            return false;
        }
        let Some(tag) = self.idle.pop() else { return false };
        let Queue {
            client,
            flights,
            in_flight,
        } = queue;
        let flight = &mut flights[tag];
        *in_flight += 1;
        if std::mem::take(&mut self.owes_flush) {
            (flight.kind, flight.began) = (Kind::Flush, now);
            client.flush(tag);
            return true;
        }
        let kind = match work.pattern {
            Pattern::Read => Kind::Read,
            Pattern::Mixed if self.random.below(100) < work.read_percent => Kind::Read,
            Pattern::Write | Pattern::Mixed => Kind::Write,
            Pattern::Trim => Kind::Trim,
        };
        let slot = if work.is_random {
            self.random.below(self.slots)
        } else {
            self.next % self.slots
        };
        let (at, len) = (self.offset + slot * work.bs, work.bs as usize);
        (flight.at, flight.kind, flight.began) = (at, kind, began);
        self.next += self.step;
        // As in fio, the ramp does not count towards the size.
        self.left -= u64::from(now >= stream.from);
        stream.issued += 1;
        match kind {
            Kind::Read => client.read(at, flight.memory, len, tag),
            Kind::Write => {
                self.writes += 1;
                self.owes_flush = work.flush_every != 0 && self.writes.is_multiple_of(work.flush_every);
                if work.is_verified {
                    let blocks = client.memory(flight.memory, len).chunks_exact_mut(stamp::BLOCK);
                    for (block, address) in blocks.zip((at..).step_by(stamp::BLOCK)) {
                        stamp::fill(block, address, self.writes, seed);
                    }
                }
                client.write(at, flight.memory, len, tag);
            }
            Kind::Trim | Kind::Flush => client.discard(at, work.bs, tag),
        }
        true
    }
}

/// Checks the data of a read.
fn verify(client: &mut Client, flight: &Flight, len: u64, seed: u64) -> Result<()> {
    let blocks = client
        .memory(flight.memory, len as usize)
        .chunks_exact(stamp::BLOCK);
    let mut blocks = blocks.zip((flight.at..).step_by(stamp::BLOCK));
    let Some((block, address)) =
        blocks.find(|(block, address)| stamp::check(block, *address, seed).is_none())
    else {
        return Ok(());
    };
    let is_zero = block.iter().all(|&byte| byte == 0);
    let path = client.path().display();
    if is_zero {
        bail!(
            "there are only zeros at byte {address} of {path}: write the range with --fill first. If you have done that, the \
             data is lost"
        );
    }
    bail!("wrong data at byte {address} of {path}")
}

impl Stream {
    fn new(work: &Work, start: Instant) -> Self {
        let from = start + work.ramp;
        let limit = match work.length {
            Length::Time(time) => Some(time),
            Length::Size(limit) => limit,
        };
        Stream {
            work: work.clone(),
            report: Report::default(),
            issued: 0,
            from,
            until: limit.map(|time| from + time),
            last_answer: from,
        }
    }

    fn is_over(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now >= until)
    }
}

/// Runs the loads, and returns a report for each.
pub(super) fn measure(plan: &Plan<'_>, mut bar: Bar) -> Result<Vec<Report>> {
    let pid = plan.server_pid.or_else(|| peer_pid(&plan.sockets[0]).ok());
    let (mut queues, mut lanes) = connect(plan)?;
    let start = Instant::now();
    let mut streams: Vec<Stream> = plan.works.iter().map(|work| Stream::new(work, start)).collect();
    let from = streams.iter().map(|stream| stream.from).min().unwrap_or(start);
    let all: u64 = lanes.iter().fold(0, |all, lane| lane.left.saturating_add(all));
    let has_rate = plan.works.iter().any(|work| work.rate.is_some());
    // That of the server and that of this process.
    let usages = || [pid, Some(std::process::id())].map(|pid| pid.and_then(Usage::of));
    let (mut before, mut sampled) = (None, from);
    let (mut polls, mut polls_empty) = (0, 0);
    let mut done = Vec::with_capacity(client::TAKE);
    let (mut now, mut last_answer, mut rounds_without) = (start, start, 0u32);
    loop {
        if before.is_none() && now >= from {
            before = Some(usages());
        }
        let (mut has_more, mut active, mut answered) = (false, false, false);
        for lane in &mut lanes {
            let stream = &mut streams[lane.stream];
            if !stream.is_over(now) {
                while lane.start(stream, &mut queues[lane.queue], plan.stamp, (start, now)) {}
                has_more |= lane.left > 0;
            }
        }
        for queue in queues.iter_mut().filter(|queue| queue.in_flight > 0) {
            active = true;
            done.clear();
            queue.in_flight -= queue.client.poll(|tag, result| done.push((tag, result)))?;
            polls += u64::from(before.is_some());
            if done.is_empty() {
                polls_empty += u64::from(before.is_some());
                continue;
            }
            // Requests that complete together get the same time.
            now = Instant::now();
            answered = true;
            for &(tag, result) in &done {
                let flight = &queue.flights[tag];
                let lane = &mut lanes[flight.lane];
                let stream = &mut streams[lane.stream];
                lane.idle.push(tag);
                if result < 0 {
                    stream.report.errors += 1;
                    continue;
                }
                if flight.kind == Kind::Read && stream.work.is_verified {
                    verify(&mut queue.client, flight, stream.work.bs, plan.stamp)?;
                    stream.report.verified += stream.work.bs / stamp::BLOCK as u64;
                }
                if now >= stream.from && !stream.is_over(now) {
                    let (side, bytes) = match flight.kind {
                        Kind::Read => (&mut stream.report.read, stream.work.bs),
                        Kind::Write => (&mut stream.report.write, stream.work.bs),
                        Kind::Trim => (&mut stream.report.trim, stream.work.bs),
                        Kind::Flush => (&mut stream.report.sync, 0),
                    };
                    side.bytes += bytes;
                    side.latency.record((now - flight.began).as_nanos() as u64);
                    stream.last_answer = now;
                }
            }
        }
        if answered || !active {
            last_answer = now;
        }
        if !answered {
            // Reading the clock takes longer than polling.
            rounds_without += 1;
            if has_rate || rounds_without.is_multiple_of(ROUNDS_PER_CLOCK) {
                now = Instant::now();
            }
        }
        if now >= sampled + SAMPLE {
            let whole = streams
                .iter_mut()
                .filter(|stream| stream.from <= sampled && !stream.is_over(sampled + SAMPLE / 2));
            whole.for_each(|stream| stream.report.sample(now - sampled));
            sampled = now;
        }
        if bar.due(now) {
            match streams.iter().filter_map(|stream| stream.until).max() {
                Some(end) => bar.show((now - start).as_millis() as u64, (end - start).as_millis() as u64),
                None => bar.show(all - lanes.iter().map(|lane| lane.left).sum::<u64>(), all),
            }
        }
        if now.duration_since(last_answer) > client::TIMEOUT {
            bail!(
                "no request was answered for {} s: check whether the node is running",
                client::TIMEOUT.as_secs()
            );
        }
        if !active && !has_more {
            break;
        }
    }
    bar.end();
    for queue in queues.iter_mut().filter(|_| plan.ends_with_flush) {
        queue.client.flush(0);
        queue.client.finish(1)?;
        streams[0].last_answer = Instant::now();
    }
    let (before, after) = (before.unwrap_or_default(), usages());
    let [server, own] = [0, 1].map(|of| {
        before[of]
            .zip(after[of])
            .map(|(before, after)| after.since(before))
    });
    let reports = streams.into_iter().enumerate().map(|(number, stream)| {
        let is_cut_short = lanes.iter().any(|lane| lane.stream == number && lane.left > 0);
        let end = stream
            .until
            .filter(|_| is_cut_short)
            .unwrap_or(stream.last_answer);
        Report {
            elapsed: end - stream.from,
            server,
            own,
            polls,
            polls_empty,
            ..stream.report
        }
    });
    Ok(reports.collect())
}

/// The process that listens on a socket.
fn peer_pid(socket: &Path) -> Result<u32> {
    let stream = std::os::unix::net::UnixStream::connect(socket)?;
    let credentials = rustix::net::sockopt::socket_peercred(&stream)?;
    Ok(credentials.pid.as_raw_nonzero().get() as u32)
}
