//! What the requests of guests have waited for, and how long they took.
//!
//! A reactor looks at its requests in flight every few milliseconds, and adds the time since the last look to what each is waiting
//! for. So all times are sums over requests, in microseconds, and no request reads a clock.

use std::collections::BTreeMap;

use crate::ids::DiskUuid;

/// What a request waits for, if it is not a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The reactor, which is busy with other work. This is counted when the request ends, and overlaps the other causes.
    Reactor,
    /// The volume's limit. The request is still in the guest's queue.
    Limit,
    /// The shorter queue that a volume keeps beside quiet ones. The request is still in the guest's queue.
    Neighbours,
    /// Private memory.
    Buffers,
    /// A region that a rebuild has locked.
    Rebuild,
    /// A region that other background work has locked.
    Background,
    /// An earlier request to the same blocks.
    Overlap,
    /// Replicas that are away, or a decision of the control plane about them.
    Replicas,
    /// Free space.
    Space,
}

impl Cause {
    /// All causes, in the order of [`Waits::causes`].
    pub const ALL: [Cause; 9] = [
        Cause::Reactor,
        Cause::Limit,
        Cause::Neighbours,
        Cause::Buffers,
        Cause::Rebuild,
        Cause::Background,
        Cause::Overlap,
        Cause::Replicas,
        Cause::Space,
    ];
}

/// The times of one volume, or of all volumes of a reactor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Waits {
    /// The whole time of the requests that have ended, from when they were taken from their queues.
    pub served_us: u64,
    /// By [`Cause`].
    pub causes: [u64; Cause::ALL.len()],
    /// By disk, with the link if it is on another node.
    pub disks: BTreeMap<DiskUuid, u64>,
}

impl Waits {
    /// Counts a request that has ended.
    #[inline]
    pub(crate) fn count(&mut self, took_us: u64, reactor_us: u64) {
        self.served_us += took_us;
        self.causes[Cause::Reactor as usize] += reactor_us;
    }
}

/// The background work that the volumes of a reactor have had at one disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Background {
    /// The times of its requests.
    pub requests_us: u64,
    /// The part of this that is of rebuilds.
    pub rebuild_us: u64,
    /// The time in which it had any request there.
    pub present_us: u64,
}

/// How many requests took how long. Bucket `n` has those below 2^n microseconds that are in no lower one, and the last has the rest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// The numbers of requests.
    pub buckets: [u64; 26],
    /// The sum of their times.
    pub sum_us: u64,
}

impl Histogram {
    #[inline]
    pub(crate) fn count(&mut self, us: u64) {
        let bits = (u64::BITS - us.leading_zeros()) as usize;
        self.buckets[bits.min(self.buckets.len() - 1)] += 1;
        self.sum_us += us;
    }
}

/// What a reactor reports.
#[derive(Clone, Debug, Default)]
pub struct ReactorWaits {
    /// The sums over its volumes, also those that it had before.
    pub all: Waits,
    /// By disk.
    pub background: BTreeMap<DiskUuid, Background>,
    /// The latencies of reads, of writes and discards, and of flushes.
    pub latencies: [Histogram; 3],
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_has_the_times_below_its_power_of_two() {
        let mut histogram = Histogram::default();
        for us in [0, 1, 63, 64, 3_600_000_000] {
            histogram.count(us);
        }
        let used = (0..).zip(histogram.buckets).filter(|(_, count)| *count > 0);
        assert_eq!(Vec::from_iter(used), [(0, 1), (1, 1), (6, 1), (7, 1), (25, 1)]);
    }
}
