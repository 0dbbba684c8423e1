//! Runs loads at the same time, on one polling thread, and measures each.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use unibody_jobs::load::stamp;
use unibody_jobs::load::work::{Pattern, Size};
use unibody_jobs::volume_io;
use unibody_jobs::volume_io::Client;

use super::addresses::Range;
use super::details::Kind;
use super::lane::{Lane, Load, Phase, Request, Stream};
use super::report::{Report, Usage};
use super::turns::Turns;
use crate::output::progress::Bar;

/// Most requests in flight on a queue. Each takes three of its 1024 entries.
const QUEUE_DEPTH_MAX: usize = 341;
/// Pause between two rounds while no load makes requests.
const IDLE_PAUSE: Duration = Duration::from_millis(1);
/// The thread polls for so long before a request is due, because a late wake-up would count as latency.
const AWAKE_BEFORE: Duration = Duration::from_millis(10);
/// The clock is read once in so many rounds without an answer.
const ROUNDS_PER_CLOCK: u32 = 16;
/// The time of which the least and the most IOPS are reported.
const SAMPLE: Duration = Duration::from_millis(500);

/// What is run.
pub(super) struct Plan<'a> {
    pub(super) sockets: &'a [PathBuf],
    pub(super) loads: Vec<Load>,
    /// Each load has so many lanes on each volume, each on a queue of its own. They share its range. `None`: one lane, and
    /// loads share queues as far as they fit.
    pub(super) queues: Option<u16>,
    /// The seed in stamped blocks.
    pub(super) stamp: u64,
    /// Everything is flushed at the end.
    pub(super) ends_with_flush: bool,
    pub(super) server_pid: Option<u32>,
}

struct Flight {
    lane: usize,
    /// Its place in the queue's memory.
    memory: usize,
    request: Request,
}

struct Queue {
    client: Client,
    /// By tag.
    flights: Vec<Flight>,
    in_flight: usize,
}

/// For each queue of a volume, the load that each of its tags belongs to.
fn share_queues(plan: &Plan<'_>) -> Vec<Vec<usize>> {
    let loads = plan
        .loads
        .iter()
        .enumerate()
        .filter(|(_, load)| !load.details.is_null);
    let tags: Vec<_> = loads
        .flat_map(|(number, load)| vec![number; load.work.depth])
        .collect();
    match plan.queues {
        Some(queues) => vec![tags; queues.into()],
        None => tags.chunks(QUEUE_DEPTH_MAX).map(<[usize]>::to_vec).collect(),
    }
}

/// The size of a load's largest request.
fn largest(load: &Load) -> u64 {
    load.details.bounds(&load.work).max().unwrap_or_default()
}

/// The range of a load on a volume. `is_job`: errors name options, not flags.
fn range(Load { work, details, .. }: &Load, client: &Client, is_job: bool) -> Result<Range> {
    let (path, capacity, flag) = (
        client.path().display(),
        client.capacity(),
        if is_job { "" } else { "--" },
    );
    let increment = details.increment.map_or(0, |increment| increment.bytes(capacity));
    let offset = work.offset.bytes(capacity) + details.copy * increment;
    let unit = if work.is_verified {
        stamp::BLOCK as u64
    } else {
        512
    };
    if !work.bs.is_multiple_of(unit) || !offset.is_multiple_of(unit) {
        let checks = if is_job {
            "verify"
        } else {
            "--fill, --verify and --verify-only"
        };
        bail!("{flag}bs and {flag}offset must be multiples of 512, and of 4096 with {checks}");
    }
    if client.is_read_only() && work.pattern != Pattern::Read {
        bail!("{path} is read-only: use {flag}rw read or {flag}rw randread");
    }
    let size = work
        .size
        .map_or(capacity.saturating_sub(offset), |size| size.bytes(capacity));
    if details.bounds(work).any(|bs| bs > size) || offset.saturating_add(size) > capacity {
        bail!(
            "{path} has {capacity} bytes, and the requested range does not fit: change {flag}offset and {flag}size"
        );
    }
    Ok(Range {
        offset,
        size: size / unit * unit,
        is_last: offset + size == capacity,
    })
}

/// Checks that the loads fit their volumes, and makes no request.
pub(super) fn check(plan: &Plan<'_>) -> Result<()> {
    connect(plan).map(drop)
}

fn connect(plan: &Plan<'_>) -> Result<(Vec<Queue>, Vec<Lane>)> {
    let shares = share_queues(plan);
    let lens: Vec<_> = plan.loads.iter().map(|load| largest(load) as usize).collect();
    let depth = shares.iter().map(Vec::len).max().unwrap_or(0);
    let bytes = shares
        .iter()
        .map(|tags| tags.iter().map(|&load| lens[load]).sum())
        .max()
        .unwrap_or(0);
    let (mut queues, mut lanes) = (Vec::new(), Vec::<Lane>::new());
    for socket in plan.sockets.iter().filter(|_| depth > 0) {
        let clients = Client::connect_queues(socket, shares.len() as u16, depth, bytes)?;
        let mut last = None;
        for (number, (mut client, tags)) in (0..).zip(clients.into_iter().zip(&shares)) {
            let turn = plan.queues.map_or((0, 1), |queues| (number, queues.into()));
            let (mut flights, mut memory) = (Vec::new(), 0);
            for (tag, &stream) in tags.iter().enumerate() {
                if last.replace((stream, turn)) != Some((stream, turn)) {
                    let load = &plan.loads[stream];
                    let range = range(load, &client, plan.queues.is_none())?;
                    lanes.push(Lane::new(stream, load, range, turn, lanes.len() as u64));
                }
                // Different contents make sure that the measurement does not run on shared zero pages.
                super::content::fill(client.memory(memory, lens[stream]), tag);
                let lane = lanes.len() - 1;
                lanes[lane].idle.insert(0, (queues.len(), tag));
                flights.push(Flight {
                    lane,
                    memory,
                    request: Request::flush(Instant::now()),
                });
                memory += lens[stream];
            }
            queues.push(Queue {
                client,
                flights,
                in_flight: 0,
            });
        }
    }
    for (stream, load) in plan
        .loads
        .iter()
        .enumerate()
        .filter(|(_, load)| load.details.is_null)
    {
        let size = load.work.size.unwrap_or(Size::Bytes(0)).bytes(0);
        if size < largest(load) {
            bail!("size is less than one request");
        }
        let range = Range {
            offset: 0,
            size,
            is_last: true,
        };
        let mut lane = Lane::new(stream, load, range, (0, 1), lanes.len() as u64);
        // This lane's requests are never in flight, so the tags are not used.
        lane.idle = vec![(0, 0); load.work.depth];
        lanes.push(lane);
    }
    Ok((queues, lanes))
}

/// Queues the next request of a lane, if one is due and there is room. Returns whether there may be another.
fn start(lane: &mut Lane, stream: &mut Stream, queues: &mut [Queue], seed: u64, now: Instant) -> bool {
    let Some(&(queue, tag)) = lane.idle.last() else {
        return false;
    };
    let Some(request) = lane.next(stream, now) else {
        return false;
    };
    if stream.load.details.is_null {
        stream.count(&request, Instant::now());
        return false;
    }
    let Queue {
        client,
        flights,
        in_flight,
    } = &mut queues[queue];
    lane.idle.pop();
    *in_flight += 1;
    stream.in_flight += 1;
    flights[tag].request = request;
    let (at, memory, len) = (request.at, flights[tag].memory, request.len as usize);
    match request.kind {
        Kind::Read => client.read(at, memory, len, tag),
        Kind::Write => {
            if stream.load.work.is_verified {
                let blocks = client
                    .memory(memory, len)
                    .as_chunks_mut::<{ stamp::BLOCK }>()
                    .0
                    .iter_mut();
                for (block, address) in blocks.zip((at..).step_by(stamp::BLOCK)) {
                    stamp::fill(block, address, lane.writes, seed);
                }
            }
            client.write(at, memory, len, tag);
        }
        Kind::Trim => client.discard(at, request.len, tag),
        Kind::Flush => client.flush(tag),
    }
    true
}

/// Checks the data of a read.
fn verify(client: &mut Client, flight: &Flight, seed: u64) -> Result<()> {
    let (blocks, _) = client
        .memory(flight.memory, flight.request.len as usize)
        .as_chunks::<{ stamp::BLOCK }>();
    let mut blocks = blocks.iter().zip((flight.request.at..).step_by(stamp::BLOCK));
    let Some((block, address)) =
        blocks.find(|(block, address)| stamp::check(*block, *address, seed).is_none())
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

/// Runs the loads, and returns a report for each.
#[expect(
    clippy::too_many_lines,
    reason = "the polling loop is what is measured, and keeps its state in local variables"
)]
pub(super) fn measure(plan: &Plan<'_>, turns: &mut Turns, mut bar: Bar) -> Result<Vec<Report>> {
    let pid = plan.server_pid.or_else(|| peer_pid(&plan.sockets[0]).ok());
    let (mut queues, mut lanes) = connect(plan)?;
    let start = Instant::now();
    let stream = |(number, load)| {
        Stream::new(
            load,
            lanes.iter().filter(|lane| lane.stream == number).count(),
            start,
        )
    };
    let mut streams: Vec<Stream> = plan.loads.iter().enumerate().map(stream).collect();
    let from = start
        + plan
            .loads
            .iter()
            .map(|load| load.work.ramp)
            .min()
            .unwrap_or_default();
    let all: u64 = lanes
        .iter()
        .fold(0, |all, lane| lane.planned().saturating_add(all));
    let is_timed = |Load { work, details, .. }: &Load| {
        work.rate.is_some() || details.rates != [0; 3] || details.think.is_some() || details.is_null
    };
    let has_rate = plan.loads.iter().any(is_timed);
    // The resource usage of the server and of this process.
    let usages = || [pid, Some(std::process::id())].map(|pid| pid.and_then(Usage::of));
    let (mut before, mut sampled) = (None, from);
    let (mut polls, mut polls_empty) = (0, 0);
    let mut done = Vec::with_capacity(volume_io::TAKE);
    let (mut now, mut last_answer, mut rounds_without) = (start, start, 0u32);
    while turns.advance(&mut streams, now) {
        if before.is_none() && now >= from {
            before = Some(usages());
        }
        let (mut is_idle, mut active, mut answered) = (true, false, false);
        for lane in &mut lanes {
            let stream = &mut streams[lane.stream];
            if stream.phase == Phase::Running && !stream.is_over(now) {
                while self::start(lane, stream, &mut queues, plan.stamp, now) {}
                is_idle &= has_rate && stream.rests_until(now + AWAKE_BEFORE);
            }
        }
        for (number, queue) in queues
            .iter_mut()
            .enumerate()
            .filter(|(_, queue)| queue.in_flight > 0)
        {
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
                let flight = &mut queue.flights[tag];
                if std::mem::take(&mut flight.request.is_synchronous) && result >= 0 {
                    queue.client.flush(tag);
                    queue.in_flight += 1;
                    continue;
                }
                let lane = &mut lanes[flight.lane];
                let stream = &mut streams[lane.stream];
                lane.idle.push((number, tag));
                stream.in_flight -= 1;
                if result < 0 {
                    stream.report.errors += 1;
                    continue;
                }
                if flight.request.is_checked {
                    verify(&mut queue.client, flight, plan.stamp)?;
                    stream.report.verified += flight.request.len / stamp::BLOCK as u64;
                }
                stream.count(&flight.request, now);
            }
        }
        if answered || !active {
            last_answer = now;
        }
        if is_idle && !active {
            std::thread::sleep(IDLE_PAUSE);
            now = Instant::now();
        } else if !answered {
            // Reading the clock takes longer than polling.
            rounds_without += 1;
            if has_rate || rounds_without.is_multiple_of(ROUNDS_PER_CLOCK) {
                now = Instant::now();
            }
        }
        if now >= sampled + SAMPLE {
            let whole = streams.iter_mut().filter(|stream| {
                stream.phase != Phase::Waiting
                    && stream.from <= sampled
                    && !stream.is_over(sampled + SAMPLE / 2)
            });
            whole.for_each(|stream| stream.report.sample(now - sampled));
            sampled = now;
            match streams.iter().filter_map(|stream| stream.until).max() {
                Some(end) => bar.show((now - start).as_millis() as u64, (end - start).as_millis() as u64),
                None => bar.show(all.min(lanes.iter().map(|lane| lane.moved).sum()), all),
            }
        }
        if now.duration_since(last_answer) > volume_io::TIMEOUT {
            bail!(
                "no request was answered for {} s: check whether the node is running",
                volume_io::TIMEOUT.as_secs()
            );
        }
    }
    bar.end();
    flush_at_end(plan, &mut queues, &lanes, &mut streams)?;
    let (before, after) = (before.unwrap_or_default(), usages());
    let [server, own] = [0, 1].map(|of| {
        before[of]
            .zip(after[of])
            .map(|(before, after)| after.since(before))
    });
    let reports = streams.into_iter().map(|stream| Report {
        elapsed: stream.elapsed(),
        server,
        own,
        polls,
        polls_empty,
        ..stream.report
    });
    Ok(reports.collect())
}

/// A job whose time has ended has not made its last flush yet.
fn flush_at_end(plan: &Plan<'_>, queues: &mut [Queue], lanes: &[Lane], streams: &mut [Stream]) -> Result<()> {
    let owing = lanes
        .iter()
        .filter(|lane| lane.owes_last_flush && !streams[lane.stream].load.details.is_null);
    let mut owing = BTreeSet::from_iter(owing.map(|lane| lane.stream));
    owing.extend(plan.ends_with_flush.then_some(0));
    let began = Instant::now();
    for queue in queues.iter_mut().filter(|_| !owing.is_empty()) {
        queue.client.flush(0);
        queue.client.finish(1)?;
    }
    for stream in owing {
        let stream = &mut streams[stream];
        stream.last_answer = stream.from + stream.elapsed() + began.elapsed();
    }
    Ok(())
}

/// The process that listens on a socket.
fn peer_pid(socket: &Path) -> Result<u32> {
    let stream = std::os::unix::net::UnixStream::connect(socket)?;
    let credentials = rustix::net::sockopt::socket_peercred(&stream)?;
    Ok(credentials.pid.as_raw_nonzero().get() as u32)
}
