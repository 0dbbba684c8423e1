//! A virtqueue that a reactor polls. The reactor takes requests, completes them in any order, and publishes the
//! completions in batches.
//!
//! Invariants:
//! * A head is Free, Taken or Completed; it is taken only while free and handed back exactly once. Caller errors here
//!   abort (asserted); the driver's errors break only the queue.
//! * Everything a [`Request`] points to stays mapped until it is completed: the queue holds the memory table, and it is
//!   stopped for a change of memory only when nothing is in flight.
//! * A head is in the log from before its request is given out until after the driver can see its answer.
//! * Each poll loads the available index once, and each publish stores the used index once. Moving cache lines between
//!   cores is the largest cost of a request.
//!
//! Deliberately absent: eventfd writes and reads. The queue reports when the driver wants a call (an interrupt), and
//! the reactor signals it through io_uring, because a hostile front end could make a plain write block.

use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use super::guest::MemoryTable;
use super::inflight::{Log, Resumed, crash_point};
use super::page_log::PageLog;
use super::request::{IOERR, Limits, OK, Parsed, Range, Request, UNSUPP, parse};
use super::ring::{DESC_INDIRECT, DESC_NEXT, Desc, Ring};
use super::slots::{Slots, State};
use super::{Shared, count, sigbus};
use crate::memory::{Seg, prefetch};

/// Maximum number of heads taken in one go: enough to overlap their cache misses, few enough to stay in the cache until
/// parsed.
const BATCH: usize = 32;
/// To suppress kicks, `avail_event` is set `PARK_AHEAD` heads ahead, and moved again after `PARK_AGAIN` heads.
const PARK_AHEAD: u16 = 0x7fff;
const PARK_AGAIN: u16 = 0x3fff;

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    /// Done.
    Ok,
    /// Failed; the contents of its blocks may be old or new.
    IoErr,
    /// The device does not support the request.
    Unsupported,
}

/// The parameters with which a session starts a queue.
pub(crate) struct Setup {
    pub(crate) shared: Arc<Shared>,
    pub(crate) memory: Arc<MemoryTable>,
    pub(crate) ring: Ring,
    /// Next position in the available ring. It counts only without a log.
    pub(crate) base: u16,
    pub(crate) event_idx: bool,
    pub(crate) kick: Option<OwnedFd>,
    pub(crate) call: Option<OwnedFd>,
    /// Signalled if the queue breaks.
    pub(crate) error: Option<OwnedFd>,
    pub(crate) log: Option<Log>,
    pub(crate) pages: Option<Arc<PageLog>>,
}

/// One virtqueue. Driven by one thread at a time.
pub struct Queue {
    ring: Ring,
    slots: Slots,
    /// Next position of the available ring to take from.
    next_avail: u16,
    /// Next position in the used ring to fill. Entries from `published` up to here are filled, but not yet visible.
    next_used: u16,
    published: u16,
    /// Heads completed since the last publish, in order.
    batch: Vec<u16>,
    /// Requests given out and not completed.
    outstanding: u32,
    event_idx: bool,
    armed: bool,
    /// The next publish calls the driver unconditionally. An earlier process may have died between publishing
    /// completions and calling the driver, and with EVENT_IDX no later publish would make up for that call.
    call_owed: bool,
    broken: bool,
    /// All requests fail: memory was truncated or the log is of another instance.
    failed: bool,
    poisonings_seen: u32,
    /// The value of `next_avail` when `avail_event` was last moved ahead.
    parked_at: u16,
    hint: usize,
    /// Heads to resubmit after a reconnect, in reverse order.
    resubmit: Vec<u16>,
    log: Option<Log>,
    pages: Option<Arc<PageLog>>,
    shared: Arc<Shared>,
    kick: Option<OwnedFd>,
    call: Option<OwnedFd>,
    error: Option<OwnedFd>,
    /// The queue broke, and its front end was not told yet.
    error_owed: bool,
    /// The last [`Queue::publish`] returned the error eventfd.
    error_told: bool,
    /// Declared last so that it is dropped last: the fields above point into this memory.
    memory: Arc<MemoryTable>,
}

impl Queue {
    /// Takes over a queue from its front end, and recovers the requests in flight from the log.
    pub(crate) fn new(setup: Setup) -> std::io::Result<Self> {
        let Setup {
            shared,
            memory,
            ring,
            base,
            event_idx,
            kick,
            call,
            error,
            mut log,
            pages,
        } = setup;
        let size = ring.size();
        let used = ring.used_idx();
        let mut slots = Slots::new(size)?;
        let (mut next_avail, mut resubmit) = (base, Vec::new());
        if let Some(log) = &mut log {
            // Every head taken was either returned or is in the log. After a move, Cloud Hypervisor names the available
            // index as the base, which would skip the requests that the source has not taken.
            resubmit = log.recover(used);
            next_avail = used.wrapping_add(resubmit.len() as u16);
            resubmit.reverse();
            shared
                .counters
                .requests_resumed
                .fetch_add(resubmit.len() as u64, Ordering::Relaxed);
            for &head in &resubmit {
                slots.get(head).state = State::Taken;
            }
        }
        let failed = log.as_ref().is_some_and(|log| log.resumed() == Resumed::Foreign);
        let mut queue = Queue {
            slots,
            next_avail,
            next_used: used,
            published: used,
            batch: Vec::with_capacity(usize::from(size)),
            outstanding: 0,
            event_idx,
            armed: true,
            call_owed: true,
            broken: false,
            failed,
            poisonings_seen: sigbus::poisonings().wrapping_sub(1),
            parked_at: next_avail,
            hint: 0,
            resubmit,
            log,
            pages,
            shared,
            kick,
            call,
            error,
            error_owed: false,
            error_told: false,
            memory,
            ring,
        };
        queue.disarm();
        Ok(queue)
    }

    /// Takes up to `max` chains and passes the valid requests to `sink`. Invalid ones are answered here. Returns the
    /// number of chains taken. Call [`Queue::publish`] afterwards, even if `sink` got no request.
    #[inline]
    pub fn poll(&mut self, max: usize, mut sink: impl FnMut(Request)) -> usize {
        if self.poisonings_seen != sigbus::poisonings() {
            self.look_for_poison();
        }
        if self.broken {
            return 0;
        }
        let mut done = self.poll_resubmitted(max, &mut sink);
        let ready = self.ring.avail_idx().wrapping_sub(self.next_avail);
        if ready > self.ring.size() {
            self.break_queue();
            return done;
        }
        let mut left = usize::from(ready).min(max - done);
        while left > 0 {
            let n = left.min(BATCH);
            let taken = self.take_batch(n, &mut sink);
            done += taken;
            left -= n;
            if taken < n {
                break;
            }
        }
        done
    }

    #[inline]
    fn take_batch(&mut self, n: usize, sink: &mut impl FnMut(Request)) -> usize {
        let mut heads = [0u16; BATCH];
        let mut firsts = [Desc::default(); BATCH];
        let mut taken = 0;
        // Each stage is done for all heads before the next, so that the cache misses of a stage overlap.
        for head in &mut heads[..n] {
            *head = self.ring.head(self.next_avail);
            if *head >= self.ring.size() || self.slots.get(*head).state != State::Free {
                self.break_queue();
                break;
            }
            prefetch::<false>(self.ring.desc_ptr(*head));
            self.slots.get(*head).state = State::Taken;
            if let Some(log) = &mut self.log {
                log.taken(*head);
                crash_point();
            }
            self.next_avail = self.next_avail.wrapping_add(1);
            taken += 1;
        }
        for (head, first) in heads[..taken].iter().zip(&mut firsts) {
            *first = self.ring.desc(*head);
            if let Some((ptr, _)) = self.memory.lookup(&mut self.hint, first.addr) {
                if first.flags & DESC_INDIRECT == 0 {
                    // Prefetch the header for writing. Drivers keep the status byte next to it, so this transfers the
                    // cache line once instead of twice.
                    prefetch::<true>(ptr);
                } else {
                    prefetch::<false>(ptr);
                    // This usually covers the rest of a short indirect table.
                    if first.len > 32 {
                        prefetch::<false>(ptr.wrapping_add(47));
                    }
                }
            }
            if first.flags & DESC_NEXT != 0 && first.next < self.ring.size() {
                prefetch::<false>(self.ring.desc_ptr(first.next));
            }
        }
        for (&head, &first) in heads[..taken].iter().zip(&firsts) {
            self.parse_one(head, first, sink);
        }
        taken
    }

    #[inline(always)]
    fn parse_one(&mut self, head: u16, first: Desc, sink: &mut impl FnMut(Request)) {
        let shared = &*self.shared;
        let limits = Limits {
            ring: &self.ring,
            memory: &self.memory,
            counters: &shared.counters,
            serial: &shared.serial,
            read_only: shared.config.read_only,
            capacity_bytes: shared.capacity_bytes(),
        };
        match parse(&limits, &mut self.hint, &mut self.slots, head, first) {
            Parsed::Request(request) if !self.failed => {
                prefetch::<true>(self.slots.get(head).status);
                self.outstanding += 1;
                sink(request);
            }
            Parsed::Request(_) => {
                count(&shared.counters.requests_failed);
                self.finish(head, IOERR, 0);
            }
            Parsed::Answer { status, written } => {
                let written = if status == OK { written + 1 } else { 0 };
                self.finish(head, status, written);
            }
            Parsed::Broken => self.break_queue(),
        }
    }

    /// How many requests of an earlier process wait. Only the log knows them, and that does not move with a guest: so they must not
    /// be held back, and a stop must wait for them.
    pub fn resuming(&self) -> usize {
        if self.broken { 0 } else { self.resubmit.len() }
    }

    #[inline]
    fn poll_resubmitted(&mut self, max: usize, sink: &mut impl FnMut(Request)) -> usize {
        let mut done = 0;
        while done < max && !self.broken {
            let Some(head) = self.resubmit.pop() else { break };
            let first = self.ring.desc(head);
            self.parse_one(head, first, sink);
            done += 1;
        }
        done
    }

    /// Ends a request. Its memory is not touched afterwards; the driver sees it after the next [`Queue::publish`].
    /// `head` must be one given out by [`Queue::poll`] and not completed since.
    #[inline]
    pub fn complete(&mut self, head: u16, completion: Completion) {
        // Bytes copied to or from a truncated page are not the guest's.
        if self.poisonings_seen != sigbus::poisonings() {
            self.look_for_poison();
        }
        let (status, written) = match completion {
            Completion::Ok if !self.failed => (OK, self.slots.get(head).written),
            Completion::Ok | Completion::IoErr => (IOERR, 0),
            Completion::Unsupported => (UNSUPP, 0),
        };
        self.finish(head, status, written);
        self.outstanding -= 1;
    }

    #[inline(always)]
    fn finish(&mut self, head: u16, status: u8, written: u32) {
        let slot = self.slots.get(head);
        assert!(
            slot.state == State::Taken,
            "head {head} completed but not in flight"
        );
        slot.state = State::Completed;
        // SAFETY: the parser found this byte inside the guest's memory, which the queue's table keeps mapped.
        unsafe { slot.status.write_volatile(status) };
        self.ring.set_used(self.next_used, head, written);
        self.next_used = self.next_used.wrapping_add(1);
        if let Some(log) = &self.log {
            log.used(head);
        }
        // This never reallocates: the capacity covers all heads.
        self.batch.push(head);
    }

    /// Publishes all completed requests to the driver. Returns the eventfd to signal if the driver wants a call, or if
    /// the front end must be told that the queue broke. The eventfd stays open as long as the queue.
    #[inline]
    pub fn publish(&mut self) -> Option<RawFd> {
        self.error_told = std::mem::take(&mut self.error_owed);
        if self.error_told {
            // Report the error first. The completions wait for the next publish.
            self.call_owed |= !self.batch.is_empty();
            return self.error.as_ref().map(AsRawFd::as_raw_fd);
        }
        if self.batch.is_empty() && !self.call_owed {
            return None;
        }
        if self.pages.is_some() {
            self.mark_batch();
        }
        let owed = std::mem::take(&mut self.call_owed);
        let old = self.published;
        crash_point();
        self.ring.set_used_idx(self.next_used);
        crash_point();
        self.published = self.next_used;
        for &head in &self.batch {
            self.slots.get(head).state = State::Free;
            if let Some(log) = &self.log {
                log.returned(head);
            }
        }
        self.batch.clear();
        if let Some(log) = &self.log {
            log.batch_done(self.published);
        }
        let call = self.call.as_ref()?;
        // The driver enables calls and then reads the used index. We store the index and then check whether calls are
        // enabled. The fence ensures that one side sees the other's write.
        fence(Ordering::SeqCst);
        let wanted = owed
            || if self.event_idx {
                let event = self.ring.used_event();
                self.published.wrapping_sub(event).wrapping_sub(1) < self.published.wrapping_sub(old)
            } else {
                !self.ring.no_interrupt()
            };
        wanted.then(|| call.as_raw_fd())
    }

    /// Marks what the completed requests may have written. A failed read reports no bytes, so the segments count.
    #[cold]
    fn mark_batch(&mut self) {
        for &head in &self.batch {
            let slot = self.slots.get(head);
            let (status, has_data) = (slot.status, slot.written > 1);
            self.mark(status, 1);
            for seg in self.slots.segs(head).iter().filter(|_| has_data) {
                self.mark(seg.ptr, seg.len.into());
            }
        }
    }

    fn mark(&self, first: *const u8, len: u64) {
        if let Some(pages) = &self.pages
            && !pages.mark(&self.memory, first, len)
        {
            count(&self.shared.disturbances);
        }
    }

    /// Whether a call or an error notification is pending. If so, call [`Queue::publish`], even right after a previous
    /// publish.
    #[inline]
    pub fn owes(&self) -> bool {
        self.error_owed || self.call_owed
    }

    /// Makes the next [`Queue::publish`] repeat its last notification, because signalling it failed or another one is
    /// due.
    pub fn owe_call(&mut self) {
        match self.error_told {
            true => self.error_owed = true,
            false => self.call_owed = true,
        }
    }

    /// Enables kicks before the reactor sleeps. Returns true if work is already pending; kicks are then disabled again,
    /// and the caller must poll instead of sleeping.
    pub fn arm(&mut self) -> bool {
        self.armed = true;
        if self.event_idx {
            self.ring.set_avail_event(self.next_avail);
        } else {
            self.ring.set_no_notify(false);
        }
        // The driver stores its index and then checks whether kicks are enabled. We enable kicks and then read the
        // index.
        fence(Ordering::SeqCst);
        let work = !self.broken && (!self.resubmit.is_empty() || self.ring.avail_idx() != self.next_avail);
        if work {
            self.disarm();
        }
        work
    }

    /// The requests that the driver has offered, and that are not taken yet.
    pub fn waiting(&self) -> u64 {
        let offered = || self.ring.avail_idx().wrapping_sub(self.next_avail);
        if self.broken {
            0
        } else {
            offered().min(self.ring.size()).into()
        }
    }

    /// Tells the driver that it need not kick while the queue is polled. A few kicks may come all the same.
    pub fn disarm(&mut self) {
        self.armed = false;
        if self.event_idx {
            self.park();
        } else {
            self.ring.set_no_notify(true);
        }
    }

    fn park(&mut self) {
        self.parked_at = self.next_avail;
        self.ring
            .set_avail_event(self.next_avail.wrapping_add(PARK_AHEAD));
    }

    /// Keeps kicks suppressed with EVENT_IDX by moving `avail_event` ahead before the driver reaches it. This is cheap;
    /// call it every few hundred polls.
    #[inline]
    pub fn keep_disarmed(&mut self) {
        if self.event_idx && !self.armed && self.next_avail.wrapping_sub(self.parked_at) > PARK_AGAIN {
            self.park();
        }
    }

    /// Whether the queue has failed, for example because its memory was truncated. Data read from that memory is
    /// invalid.
    #[inline]
    pub fn poisoned(&mut self) -> bool {
        if self.poisonings_seen != sigbus::poisonings() {
            self.look_for_poison();
        }
        self.failed
    }

    #[cold]
    fn look_for_poison(&mut self) {
        self.poisonings_seen = sigbus::poisonings();
        let poisoned = self.memory.poisoned() || self.log.as_ref().is_some_and(Log::poisoned);
        if poisoned && !self.failed {
            self.failed = true;
            count(&self.shared.counters.memory_truncated);
        }
    }

    #[cold]
    fn break_queue(&mut self) {
        if !self.broken {
            self.broken = true;
            self.error_owed = self.error.is_some();
            count(&self.shared.counters.queues_broken);
        }
    }

    /// Requests given out by [`Queue::poll`] or answered in it, and not yet published. At zero the queue may be given
    /// back.
    pub fn in_flight(&self) -> usize {
        self.outstanding as usize + self.batch.len()
    }

    /// The segments of a request that was given out and not completed.
    pub fn segs(&self, request: &Request) -> &[Seg] {
        self.slots.segs(request.head)
    }

    /// The ranges of a discard or write-zeroes request that was given out and not completed.
    pub fn ranges(&mut self, request: &Request) -> &[Range] {
        use super::Kind;
        assert!(matches!(request.kind, Kind::Discard | Kind::WriteZeroes));
        let ptr = self.slots.scratch(request.head).cast::<Range>();
        // SAFETY: the parser left `len` ranges there.
        unsafe { std::slice::from_raw_parts(ptr, request.len as usize) }
    }

    /// Whether the driver violated the protocol in a way that cannot be answered. A broken queue takes no more
    /// requests.
    pub fn broken(&self) -> bool {
        self.broken
    }

    /// Whether its requests wait for room or copies instead of failing, as those of a guest do. Only VMMs keep a log.
    #[inline]
    pub fn is_patient(&self) -> bool {
        self.has_log() || self.shared.has_guest.load(Ordering::Relaxed)
    }

    /// Whether requests that are not completed when the queue stops are taken again at its next start.
    pub fn has_log(&self) -> bool {
        self.log.is_some()
    }

    /// Whether requests of an earlier connection are being resumed.
    pub fn resumed(&self) -> Resumed {
        self.log.as_ref().map_or(Resumed::Fresh, Log::resumed)
    }

    /// The eventfd that the driver kicks. If it is `None`, the driver never kicks, and the queue must be polled.
    pub fn kick_fd(&self) -> Option<RawFd> {
        self.kick.as_ref().map(AsRawFd::as_raw_fd)
    }

    /// What the queue shares with its session: size of the device, cache mode, counters.
    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// The next position in the available ring, as reported by GET_VRING_BASE.
    pub(crate) fn next_avail(&self) -> u16 {
        self.next_avail
    }

    /// Ends the queue, and gives the eventfds back to the session.
    pub(crate) fn into_fds(self) -> (Option<OwnedFd>, Option<OwnedFd>, Option<OwnedFd>) {
        let (used, len) = self.ring.used_part();
        self.mark(used, len);
        (self.kick, self.call, self.error)
    }
}
