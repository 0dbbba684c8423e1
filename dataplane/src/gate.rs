//! When a volume may take the next request of its guest: its limit, and its share beside quiet volumes (sans-I/O).
//!
//! A request that may not begin stays in the guest's virtqueue, and holds nothing.
//!
//! A volume that fills the queue of a disk, a link or a reactor waits in that queue as long as its neighbours do. So it needs to
//! know only its own latency: while any other volume is quiet and in use, it keeps so little in flight that its requests take not
//! much longer than at the lowest depth. The device stays busy, and a neighbour cannot slow it down by being slow itself. A request
//! that is larger than that depth is served in parts.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::frontend::{Kind, Request};

/// A limit saves up for so long, nanoseconds.
const BURST_NS: u64 = 250_000_000;
/// A request costs one, and one more for so many bytes.
const COST_BYTES: u32 = 16 << 10;
/// The cost of a discard or of zeroing, whose size the request does not show.
const ZEROING_COST: u32 = 16;
/// A volume that needs no more in flight is quiet: one request of 128 KiB, or nine small ones.
const QUIET_MAX: u32 = 9;
/// A volume may always have this cost in flight.
const DEPTH_MIN: u32 = 4;
/// Requests up to this size are never served in parts.
pub const PART_MIN: u32 = DEPTH_MIN * COST_BYTES;
/// More than the requests of a volume ever need.
const DEPTH_MAX: u32 = 1 << 15;
/// Requests may take one and a half times as long as at the lowest depth, and so much more.
const SLACK_US: u64 = 300;
/// A larger part ends with the slowest of its many pieces, which says little of queues. It may take 2.25 times as long.
const WIDE_BYTES: u32 = 128 << 10;
/// A quiet volume counts as in use for so long after its last request. Other nodes hear of it within a second.
const HOLD_US: u64 = 3_000_000;
/// The latency at the lowest depth is measured anew in each such period of the wall clock. So all volumes do it at about the same
/// time, and none takes the queue of another for the latency of a disk.
pub const PERIOD_S: u64 = 8;
/// That measurement begins after this time. By then all reactors have had a tick, and the queues are empty.
const DRAIN_US: u64 = 70_000;
/// A mean latency is taken from at least so many parts.
const SAMPLES_MIN: u64 = 4;
/// Small reads, large reads, small writes and large writes each have their own latency.
const CLASSES: usize = 4;

/// The highest rates of a volume. Zero means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limit {
    /// Requests a second.
    pub iops: u64,
    /// Bytes read and written a second.
    pub bandwidth: u64,
}

/// Counts of ticks at which a volume was in use. They are hints that only grow, so no memory order is needed.
#[derive(Debug, Default)]
pub struct Neighbours {
    quiet_here: AtomicU64,
    quiet_elsewhere: AtomicU64,
    busy_here: AtomicU64,
}

impl Neighbours {
    /// A number that grows while this node has a quiet volume in use.
    pub fn quiet_here(&self) -> u64 {
        self.quiet_here.load(Ordering::Relaxed)
    }

    /// A number that grows while it has a busy one. Meanwhile the caller should ask the other nodes for their quiet ones.
    pub fn busy_here(&self) -> u64 {
        self.busy_here.load(Ordering::Relaxed)
    }

    /// Notes that another node has a quiet volume in use.
    pub fn note_quiet_elsewhere(&self) {
        self.quiet_elsewhere.fetch_add(1, Ordering::Relaxed);
    }

    fn quiet(&self) -> u64 {
        self.quiet_here() + self.quiet_elsewhere.load(Ordering::Relaxed)
    }
}

#[inline]
fn bytes(request: &Request) -> u32 {
    if matches!(request.kind, Kind::In | Kind::Out) {
        request.len
    } else {
        0
    }
}

#[inline]
fn cost(request: &Request) -> u32 {
    match request.kind {
        Kind::Discard | Kind::WriteZeroes => ZEROING_COST,
        _ => 1 + request.len / COST_BYTES,
    }
}

/// A number of parts, and the sum of their latencies.
#[derive(Clone, Copy, Debug, Default)]
struct Samples {
    count: u64,
    sum_us: u64,
    /// Those above [`WIDE_BYTES`].
    wide: u64,
}

/// How much a volume may have in flight beside quiet ones.
#[derive(Debug, Default)]
struct Share {
    depth: u32,
    /// While the latency at the lowest depth is measured: the depth before.
    resumes: Option<u32>,
    /// Since that measurement began, the volume has always had more in flight than its depth.
    is_draining: bool,
    period: u64,
    /// The mean latency of each class at the lowest depth, once it is measured.
    lowest_us: [Option<u64>; CLASSES],
    /// The parts that have begun since the last step, and have ended.
    since_us: u64,
    samples: [Samples; CLASSES],
    /// What was recently in flight without a queue. One slow step, as from a pause of the disk, does not narrow below this.
    harmless: u32,
    /// Ticks at which the depth was used up, since a part last ended.
    stalls: u32,
}

impl Share {
    fn has_room(&self, used: u32, next: u32) -> bool {
        used < DEPTH_MIN || used + next.max(1) <= self.depth
    }

    fn part_bytes(&self) -> u32 {
        self.depth / DEPTH_MIN * PART_MIN
    }

    fn begin_step(&mut self, depth: u32, since_us: u64) {
        self.depth = depth.clamp(DEPTH_MIN, DEPTH_MAX);
        (self.since_us, self.samples) = (since_us, Default::default());
    }

    fn measure(&mut self, now_us: u64) {
        self.resumes.get_or_insert(self.depth);
        self.is_draining = true;
        self.begin_step(DEPTH_MIN, now_us + DRAIN_US);
    }

    /// Takes the latency of a part. `others` is the cost of the other requests in flight.
    fn sample(&mut self, kind: Kind, len: u32, others: u32, begun_us: u64, now_us: u64) {
        self.stalls = 0;
        self.is_draining &= others >= self.depth;
        if matches!(kind, Kind::In | Kind::Out) && begun_us >= self.since_us && !self.is_draining {
            let samples =
                &mut self.samples[2 * usize::from(kind == Kind::Out) + usize::from(len > COST_BYTES)];
            samples.count += 1;
            samples.wide += u64::from(len > WIDE_BYTES);
            samples.sum_us += now_us - begun_us;
        }
    }

    fn tick(&mut self, now_us: u64, period: u64, peak: u32, is_used_up: bool) {
        self.stalls += u32::from(is_used_up);
        if self.stalls > 2 {
            // Requests that wait for a dead disk or for room must not hold up the others.
            return self.begin_step(2 * self.depth, now_us);
        }
        if std::mem::replace(&mut self.period, period) != period {
            return self.measure(now_us);
        }
        if self.samples.iter().all(|samples| samples.count < SAMPLES_MIN) {
            return;
        }
        let Some(before) = self.resumes.take() else {
            return self.adjust(now_us, peak, is_used_up);
        };
        for (lowest, samples) in self.lowest_us.iter_mut().zip(self.samples) {
            if samples.count >= lowest.map_or(1, |_| SAMPLES_MIN) {
                *lowest = Some(samples.sum_us / samples.count);
            }
        }
        self.begin_step(before, now_us);
    }

    /// Sets the depth from the latencies of this step.
    fn adjust(&mut self, now_us: u64, peak: u32, is_used_up: bool) {
        let (mut known, mut unknown, mut took_us, mut lowest_us, mut allowed_us) = (0, 0, 0, 0, 0);
        for (lowest, samples) in self.lowest_us.into_iter().zip(self.samples) {
            if let Some(lowest) = lowest {
                known += samples.count;
                took_us += samples.sum_us;
                lowest_us += samples.count * lowest;
                allowed_us += samples.count * (lowest * 3 / 2 + SLACK_US)
                    + samples.wide * (lowest * 3 / 4).saturating_sub(SLACK_US);
            } else {
                unknown += samples.count;
            }
        }
        if unknown >= known {
            return self.measure(now_us);
        }
        let waits = took_us > lowest_us * 5 / 4;
        // Whole requests may leave a part of the depth unused. If they wait already, that part must not add up to one more.
        let used = if waits && is_used_up {
            self.depth.min(peak)
        } else {
            self.depth
        };
        // A depth that is not used does not grow, so a burst gains nothing.
        let most = if is_used_up { 2 * self.depth } else { self.depth };
        // Little's law.
        let fitting = u64::from(used) * allowed_us / took_us.max(1);
        let next = if took_us <= lowest_us * 9 / 8 {
            most
        } else {
            fitting.min(most.into()) as u32
        };
        let harmless = if waits {
            self.harmless / 2
        } else {
            self.depth.min(peak)
        };
        let least = std::mem::replace(&mut self.harmless, harmless);
        self.begin_step(next.max(least), now_us);
    }
}

/// The gate of one volume.
#[derive(Debug, Default)]
pub struct Gate {
    /// It has a limit or a share.
    is_narrow: bool,
    /// The cost in flight, and its peak since the last tick.
    in_flight: u32,
    peak: u32,
    /// The cost of the last request that has passed. The next is taken to cost the same.
    last: u32,
    limit: Limit,
    /// When the requests so far are paid for, and when their bytes are.
    paid_ns: [u64; 2],
    share: Option<Share>,
    /// The count of quiet ticks that the volume knows of, and until when the last one of another volume counts.
    seen: u64,
    shares_until_us: u64,
}

impl Gate {
    /// A gate without a limit.
    pub fn new(neighbours: &Neighbours) -> Self {
        Gate {
            seen: neighbours.quiet(),
            ..Gate::default()
        }
    }

    /// Replaces the limit, and forgives what the volume owes.
    pub fn set_limit(&mut self, limit: Limit) {
        (self.limit, self.paid_ns, self.is_narrow) = (limit, [0; 2], true);
    }

    /// If false, any number of requests may begin without [`Gate::pass`].
    #[inline]
    pub fn is_narrow(&self) -> bool {
        self.is_narrow
    }

    /// When the limit allows the next request.
    pub fn opens_us(&self) -> u64 {
        self.paid_ns[0].max(self.paid_ns[1]) / 1000
    }

    /// Whether the limit allows no request now.
    pub fn is_at_limit(&self, now_us: u64) -> bool {
        now_us < self.opens_us()
    }

    /// Whether a request may pass, beside a cost of `passed` that has not begun yet.
    pub fn is_open(&self, now_us: u64, passed: u32) -> bool {
        !self.is_at_limit(now_us)
            && self
                .share
                .as_ref()
                .is_none_or(|share| share.has_room(self.in_flight + passed, self.last))
    }

    /// Charges a request to the limit, and adds its cost to `passed`. A large one leaves a debt.
    pub fn pass(&mut self, request: &Request, now_us: u64, passed: &mut u32) {
        let amounts = [
            (1, self.limit.iops),
            (u64::from(bytes(request)), self.limit.bandwidth),
        ];
        for (paid, (amount, rate)) in self.paid_ns.iter_mut().zip(amounts) {
            if let Some(ns) = (amount * 1_000_000_000).checked_div(rate) {
                *paid = (*paid).max((now_us * 1000).saturating_sub(BURST_NS)) + ns;
            }
        }
        self.last = cost(request);
        *passed += self.last;
        // In memory a request can end before the next begins.
        self.peak = self.peak.max(self.in_flight + *passed);
    }

    /// The most bytes of one request that may be served at once.
    pub fn part_bytes(&self) -> u32 {
        self.share.as_ref().map_or(u32::MAX, Share::part_bytes)
    }

    /// Counts a request as in flight.
    #[inline]
    pub fn begin(&mut self, request: &Request) {
        self.in_flight += cost(request);
        self.peak = self.peak.max(self.in_flight);
    }

    /// Takes the latency of a part of `len` bytes, which may be the whole request.
    #[inline]
    pub fn end_part(&mut self, request: &Request, len: u32, begun_us: u64, now_us: u64) {
        if let Some(share) = &mut self.share {
            share.sample(
                request.kind,
                len,
                self.in_flight - cost(request),
                begun_us,
                now_us,
            );
        }
    }

    /// Counts a request as ended, after its last part.
    #[inline]
    pub fn end(&mut self, request: &Request) {
        self.in_flight -= cost(request);
    }

    /// Call this at each tick while the volume is in use. `period` counts the [`PERIOD_S`] of the wall clock.
    pub fn tick(&mut self, neighbours: &Neighbours, now_us: u64, period: u64) {
        let (peak, quiet) = (
            std::mem::replace(&mut self.peak, self.in_flight),
            neighbours.quiet(),
        );
        if std::mem::replace(&mut self.seen, quiet) != quiet {
            self.shares_until_us = now_us + HOLD_US;
        }
        let is_used_up = self
            .share
            .as_ref()
            .is_some_and(|share| !share.has_room(peak, self.last));
        if peak >= DEPTH_MIN {
            neighbours.busy_here.fetch_add(1, Ordering::Relaxed);
        }
        if (1..=QUIET_MAX).contains(&peak) && !is_used_up {
            neighbours.quiet_here.fetch_add(1, Ordering::Relaxed);
            self.seen += 1;
        }
        if now_us < self.shares_until_us {
            let share = self.share.get_or_insert_with(|| Share {
                // It returns to this depth after the first measurement, and narrows only if that shows a queue.
                depth: peak,
                period: !period,
                ..Share::default()
            });
            share.tick(now_us, period, peak, is_used_up);
        } else {
            self.share = None;
        }
        self.is_narrow = self.share.is_some() || self.limit != Limit::default();
    }
}

#[cfg(test)]
mod tests;
