//! The requests that a device has completed: how many, how many bytes, and how long they took.
//!
//! All queues of a device run on one reactor, so each counter has one writer and needs no locked instruction. Any
//! thread may read the counters.

use std::sync::atomic::{AtomicU64, Ordering};

use super::request::{Kind, Request};

/// Totals of one kind of request.
#[derive(Debug, Default)]
struct Totals {
    requests: AtomicU64,
    bytes: AtomicU64,
    microseconds: AtomicU64,
}

/// Totals of a device since it was exported.
#[derive(Debug, Default)]
pub struct Traffic {
    reads: Totals,
    writes: Totals,
    flushes: Totals,
}

impl Traffic {
    /// Counts a completed request. Only the device's reactor may call this. Discards and write-zeroes count as writes
    /// without bytes.
    #[inline]
    pub(crate) fn record(&self, request: &Request, microseconds: u64) {
        let (totals, bytes) = match request.kind {
            Kind::In => (&self.reads, request.len),
            Kind::Out => (&self.writes, request.len),
            Kind::Discard | Kind::WriteZeroes => (&self.writes, 0),
            Kind::Flush => (&self.flushes, 0),
        };
        let add = |counter: &AtomicU64, amount: u64| {
            let sum = counter.load(Ordering::Relaxed).wrapping_add(amount);
            counter.store(sum, Ordering::Relaxed);
        };
        add(&totals.requests, 1);
        add(&totals.bytes, bytes.into());
        add(&totals.microseconds, microseconds);
    }

    /// Names and present values. The times are sums over all requests. They come from a clock that the reactor reads
    /// between turns, so only their mean over many requests is meaningful. A request counts from the turn before the
    /// one that found it, up to the turn that answers it.
    pub fn list(&self) -> [(&'static str, u64); 8] {
        [
            ("reads", &self.reads.requests),
            ("bytes_read", &self.reads.bytes),
            ("read_us", &self.reads.microseconds),
            ("writes", &self.writes.requests),
            ("bytes_written", &self.writes.bytes),
            ("write_us", &self.writes.microseconds),
            ("flushes", &self.flushes.requests),
            ("flush_us", &self.flushes.microseconds),
        ]
        .map(|(name, counter)| (name, counter.load(Ordering::Relaxed)))
    }
}
