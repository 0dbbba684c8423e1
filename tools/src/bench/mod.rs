//! `unibody bench`: a polled vhost-user-blk load generator.

pub(crate) mod client;
mod report;
pub(crate) mod stamp;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};

use crate::output::{self, Out, parse_size};
use crate::progress::Bar;
use client::Client;
use report::{Report, Side, Usage};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Pattern {
    /// Random reads.
    Randread,
    /// Random writes.
    Randwrite,
    /// Random reads and writes, see --rwmix.
    Randrw,
    /// Sequential reads.
    Read,
    /// Sequential writes.
    Write,
    /// Random discards.
    Trim,
}

#[derive(Args)]
pub(crate) struct BenchArgs {
    /// The sockets of the volumes. One polling thread drives all of them.
    #[arg(required = true)]
    sockets: Vec<PathBuf>,
    /// The kind of load.
    #[arg(long, value_enum, default_value = "randread")]
    rw: Pattern,
    /// Share of reads in a mixed load, percent.
    #[arg(long, default_value_t = 70, value_parser = clap::value_parser!(u8).range(0..=100))]
    rwmix: u8,
    /// Size of a request.
    #[arg(long, value_parser = request_size, default_value = "4K")]
    bs: u64,
    /// Number of requests in flight for each queue.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=128))]
    iodepth: u16,
    /// Number of virtqueues for each socket. The volume has to be served with at least as many.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    queues: u16,
    /// Limit for all requests together, requests per second.
    #[arg(long)]
    rate: Option<u64>,
    /// Seconds to measure. Ignored with --fill and --verify-only.
    #[arg(long, default_value_t = 5.0, value_parser = seconds)]
    runtime: f64,
    /// Seconds to run before the measurement.
    #[arg(long, default_value_t = 0.5, value_parser = seconds)]
    ramp: f64,
    /// Use only a part of the volume: its first byte.
    #[arg(long, value_parser = |text: &str| if text == "0" { Ok(0) } else { parse_size(text) }, default_value = "0")]
    offset: u64,
    /// Use only a part of the volume: its size [default: up to the end].
    #[arg(long, value_parser = parse_size)]
    size: Option<u64>,
    /// Write the whole range once, then stop. It prepares a volume for --verify and --verify-only.
    #[arg(long)]
    fill: bool,
    /// Write recognisable blocks and check every block that is read. Blocks that --fill or --verify has not written
    /// count as errors.
    #[arg(long)]
    verify: bool,
    /// Read the whole range once and check every block.
    #[arg(long)]
    verify_only: bool,
    /// Seed for random addresses. It is also in the blocks: check with the same seed that was used for writing.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run on this CPU core.
    #[arg(long)]
    core: Option<usize>,
    /// Process id of the server, to report its CPU time [default: the process that listens on the first socket].
    #[arg(long)]
    server_pid: Option<u32>,
}

/// Reads the size of a request. All requests in flight have to fit into memory.
fn request_size(text: &str) -> Result<u64, String> {
    match parse_size(text)? {
        bytes if bytes > REQUEST_MAX => Err(format!(
            "a request can have {} at most",
            output::size(REQUEST_MAX)
        )),
        bytes => Ok(bytes),
    }
}

/// Reads a time in seconds.
fn seconds(text: &str) -> Result<f64, String> {
    let seconds = text.parse().ok();
    let fits = seconds.filter(|seconds| (0.0..=1e9).contains(seconds));
    fits.ok_or_else(|| "a number of seconds is needed, 0 to 1000000000".into())
}

/// Size of the largest request, bytes.
const REQUEST_MAX: u64 = 1 << 30;
/// The clock is read once in so many rounds without an answer.
const ROUNDS_PER_CLOCK: u32 = 16;

/// Chooses the addresses of requests.
struct Addresses {
    state: u64,
    next: u64,
    /// The queues of a volume share its range. Sequential requests of a queue use every `step`th slot.
    step: u64,
    slots: u64,
}

impl Addresses {
    fn random(&mut self) -> u64 {
        // xorshift64* is fast and spreads addresses well enough.
        self.state ^= self.state >> 12;
        self.state ^= self.state << 25;
        self.state ^= self.state >> 27;
        self.state.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    fn at(&mut self, sequential: bool) -> u64 {
        if sequential {
            let slot = self.next % self.slots;
            self.next += self.step;
            slot
        } else {
            ((u128::from(self.random()) * u128::from(self.slots)) >> 64) as u64
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Read,
    Write,
    Trim,
}

struct Flight {
    at: u64,
    direction: Direction,
    began: Instant,
}

struct Job<'a> {
    args: &'a BenchArgs,
    client: Client,
    flights: Vec<Flight>,
    idle: Vec<usize>,
    addresses: Addresses,
    offset: u64,
    sequence: u64,
}

/// `unibody bench`. The JSON has the form of fio's.
pub(crate) fn run(args: BenchArgs, out: Out) -> Result<()> {
    if let Some(core) = args.core {
        unibody_dataplane::reactor::pin::pin_current(core)
            .with_context(|| format!("CPU core {core} can not be used"))?;
    }
    let report = measure(&args, Bar::new("bench", out))?;
    if out.json {
        println!("{}", serde_json::to_string_pretty(&report.json("bench"))?);
    } else {
        report.print();
    }
    if report.errors > 0 {
        bail!("{} requests failed", report.errors);
    }
    Ok(())
}

fn jobs(args: &BenchArgs) -> Result<Vec<Job<'_>>> {
    let stamped = args.verify || args.fill || args.verify_only;
    let unit = if stamped { stamp::BLOCK as u64 } else { 512 };
    if !args.bs.is_multiple_of(unit) || !args.offset.is_multiple_of(unit) {
        bail!(
            "--bs and --offset must be multiples of 512, and of 4096 with --fill, --verify and --verify-only"
        );
    }
    let mut jobs = Vec::new();
    let depth = usize::from(args.iodepth);
    let mut clients = Vec::new();
    for socket in &args.sockets {
        let queues = Client::connect_queues(socket, args.queues, depth, depth * args.bs as usize)?;
        clients.extend(queues.into_iter().enumerate());
    }
    for (number, (queue, client)) in clients.into_iter().enumerate() {
        let only_reads = args.verify_only || matches!(args.rw, Pattern::Read | Pattern::Randread);
        if client.is_read_only() && (args.fill || !only_reads) {
            bail!(
                "{} is read-only: use --rw read or --rw randread",
                client.path().display()
            );
        }
        let size = args.size.unwrap_or(client.capacity().saturating_sub(args.offset));
        let slots = size / args.bs;
        if slots == 0 || args.offset.saturating_add(size) > client.capacity() {
            bail!(
                "{} has {} bytes, and the requested range does not fit: change --offset and --size",
                client.path().display(),
                client.capacity()
            );
        }
        let seed = args
            .seed
            .wrapping_add(number as u64)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            | 1;
        jobs.push(Job {
            args,
            client,
            flights: (0..depth)
                .map(|_| Flight {
                    at: 0,
                    direction: Direction::Read,
                    began: Instant::now(),
                })
                .collect(),
            idle: (0..depth).rev().collect(),
            addresses: Addresses {
                state: seed,
                next: queue as u64,
                step: u64::from(args.queues),
                slots,
            },
            offset: args.offset,
            sequence: 0,
        });
    }
    for job in &mut jobs {
        let len = job.args.bs as usize;
        for tag in 0..job.flights.len() {
            // Different contents make sure that the measurement does not run on shared zero pages.
            job.client
                .memory(tag * len, len)
                .iter_mut()
                .enumerate()
                .for_each(|(i, byte)| *byte = (i * 31 + tag) as u8);
        }
    }
    Ok(jobs)
}

impl Job<'_> {
    fn whole_range(&self) -> bool {
        self.args.fill || self.args.verify_only
    }

    fn direction(&mut self) -> Direction {
        if self.args.fill {
            return Direction::Write;
        }
        if self.args.verify_only {
            return Direction::Read;
        }
        match self.args.rw {
            Pattern::Randread | Pattern::Read => Direction::Read,
            Pattern::Randwrite | Pattern::Write => Direction::Write,
            Pattern::Trim => Direction::Trim,
            Pattern::Randrw if self.addresses.random() % 100 < u64::from(self.args.rwmix) => Direction::Read,
            Pattern::Randrw => Direction::Write,
        }
    }

    /// Queues one request, unless the range is done or too many requests are in flight.
    fn start(&mut self, now: Instant) -> bool {
        if self.whole_range() && self.addresses.next >= self.addresses.slots {
            return false;
        }
        let Some(tag) = self.idle.pop() else { return false };
        let len = self.args.bs as usize;
        let direction = self.direction();
        let sequential = self.whole_range() || matches!(self.args.rw, Pattern::Read | Pattern::Write);
        let at = self.offset + self.addresses.at(sequential) * self.args.bs;
        match direction {
            Direction::Read => self.client.read(at, tag * len, len, tag),
            Direction::Write => {
                if self.args.verify || self.args.fill {
                    self.sequence += 1;
                    let (seed, sequence) = (self.args.seed, self.sequence);
                    for (i, block) in self
                        .client
                        .memory(tag * len, len)
                        .chunks_exact_mut(stamp::BLOCK)
                        .enumerate()
                    {
                        stamp::fill(block, at + (i * stamp::BLOCK) as u64, sequence, seed);
                    }
                }
                self.client.write(at, tag * len, len, tag);
            }
            Direction::Trim => self.client.discard(at, len as u64, tag),
        }
        self.flights[tag] = Flight {
            at,
            direction,
            began: now,
        };
        true
    }

    /// Checks the data of a read. Returns the address of the first wrong block, and whether the block is all zeros.
    fn wrong_block(&mut self, tag: usize) -> Option<(u64, bool)> {
        let (len, at, seed) = (self.args.bs as usize, self.flights[tag].at, self.args.seed);
        let memory = self.client.memory(tag * len, len);
        memory
            .chunks_exact(stamp::BLOCK)
            .enumerate()
            .map(|(i, block)| (at + (i * stamp::BLOCK) as u64, block))
            .find(|(address, block)| stamp::check(block, *address, seed).is_none())
            .map(|(address, block)| (address, block.iter().all(|&byte| byte == 0)))
    }
}

/// Runs the load and measures it.
fn measure(args: &BenchArgs, mut bar: Bar) -> Result<Report> {
    let mut jobs = jobs(args)?;
    let pid = args.server_pid.or_else(|| peer_pid(&args.sockets[0]).ok());
    let whole = args.fill || args.verify_only;
    let ramp = if whole {
        Duration::ZERO
    } else {
        Duration::from_secs_f64(args.ramp)
    };
    let mut report = Report {
        elapsed: Duration::ZERO,
        read: Side::new(),
        write: Side::new(),
        trim: Side::new(),
        errors: 0,
        verified: 0,
        server: None,
        own: None,
        polls: 0,
        polls_empty: 0,
    };
    let start = Instant::now();
    let end = start + ramp + Duration::from_secs_f64(args.runtime);
    // That of the server and that of this process.
    let usages = || [pid, Some(std::process::id())].map(|pid| pid.and_then(usage));
    let mut measuring = (ramp == Duration::ZERO).then(|| (start, usages()));
    let mut done = Vec::with_capacity(client::TAKE);
    let mut issued = 0u64;
    let mut last_answer = start;
    let mut now = start;
    let mut rounds_without = 0u32;
    loop {
        if measuring.is_none() && now >= start + ramp {
            measuring = Some((now, usages()));
        }
        let over = !whole && now >= end;
        let due = args.rate.map_or(u64::MAX, |rate| {
            ((now - start).as_secs_f64() * rate as f64) as u64
        });
        let (mut active, mut answered) = (false, false);
        for job in &mut jobs {
            while !over && issued < due && job.start(now) {
                issued += 1;
            }
            if job.idle.len() == job.flights.len() {
                continue;
            }
            active = true;
            done.clear();
            job.client.poll(|tag, result| done.push((tag, result)))?;
            let measured = measuring.is_some() && !over;
            if measured {
                report.polls += 1;
                report.polls_empty += u64::from(done.is_empty());
            }
            if done.is_empty() {
                continue;
            }
            // Requests that complete together get the same time.
            now = Instant::now();
            (answered, last_answer) = (true, now);
            for &(tag, result) in &done {
                if result < 0 {
                    report.errors += 1;
                } else if job.flights[tag].direction == Direction::Read && (args.verify || args.verify_only) {
                    if let Some((address, is_zero)) = job.wrong_block(tag) {
                        let path = job.client.path().display();
                        if is_zero {
                            bail!(
                                "there are only zeros at byte {address} of {path}: write the range with --fill first. If you have \
                                 done that, the data is lost"
                            );
                        }
                        bail!("wrong data at byte {address} of {path}");
                    }
                    report.verified += args.bs / stamp::BLOCK as u64;
                }
                if result >= 0 && measured {
                    let flight = &job.flights[tag];
                    let side = match flight.direction {
                        Direction::Read => &mut report.read,
                        Direction::Write => &mut report.write,
                        Direction::Trim => &mut report.trim,
                    };
                    side.bytes += args.bs;
                    side.latency.record((now - flight.began).as_nanos() as u64);
                }
                job.idle.push(tag);
            }
        }
        if !answered {
            // Reading the clock takes longer than polling.
            rounds_without += 1;
            if args.rate.is_some() || rounds_without.is_multiple_of(ROUNDS_PER_CLOCK) {
                now = Instant::now();
            }
        }
        if bar.due(now) {
            match whole {
                true => bar.show(
                    jobs.iter().map(|job| job.addresses.next).sum(),
                    jobs.iter().map(|job| job.addresses.slots).sum(),
                ),
                false => bar.show((now - start).as_millis() as u64, (end - start).as_millis() as u64),
            }
        }
        if active && now.duration_since(last_answer) > client::TIMEOUT {
            bail!(
                "no request was answered for {} s: check whether the node is running",
                client::TIMEOUT.as_secs()
            );
        }
        if !active && (over || whole && jobs.iter().all(|job| job.addresses.next >= job.addresses.slots)) {
            break;
        }
    }
    bar.end();
    if args.fill {
        for job in &mut jobs {
            job.client.flush(0);
            job.client.finish(1)?;
        }
    }
    let (began, before) = measuring.unwrap_or((start, [None; 2]));
    report.elapsed = if whole {
        began.elapsed()
    } else {
        end.saturating_duration_since(began)
    };
    let after = usages();
    let used = |of: usize| {
        before[of].zip(after[of]).map(|(before, after)| Usage {
            user: after.user - before.user,
            system: after.system - before.system,
            switches: after.switches.saturating_sub(before.switches),
        })
    };
    (report.server, report.own) = (used(0), used(1));
    Ok(report)
}

/// The process that listens on a socket.
fn peer_pid(socket: &Path) -> Result<u32> {
    let stream = std::os::unix::net::UnixStream::connect(socket)?;
    let credentials = rustix::net::sockopt::socket_peercred(&stream)?;
    Ok(credentials.pid.as_raw_nonzero().get() as u32)
}

/// CPU time and context switches of a process and all its threads.
fn usage(pid: u32) -> Option<Usage> {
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
