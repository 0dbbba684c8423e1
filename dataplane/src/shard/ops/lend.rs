//! Allocates private buffers to windows, and queues the windows that must wait.
//!
//! A hung disk holds its buffers indefinitely. Of the large buffers that are not held this way, requests in flight may
//! use at most half, and one volume an eighth of that half. If all these requests hang too, the other half remains for
//! later ones. The timeout for buffers is the same as for a replica, counted from the volume's last completed window.

use std::collections::VecDeque;
use std::io;

use crate::buffers::{BufferPool, Lent};
use crate::frontend::{Kind, Lack};
use crate::ids::{BLOCK, VolumeIndex};
use crate::reactor::Ring;

use super::State;
use crate::shard::{OPS_MAX, Shard};

/// Number of buffers of each size. A buffer costs no memory until its first use.
const SMALL_BUFFERS: u32 = 4096;
const LARGE_BUFFERS: u32 = 2048;
/// Half of the loans are for operations, the other half for detached buffers that a hung disk still holds.
const LOANS: u16 = 2 * OPS_MAX as u16;
/// One volume may use 1/`VOLUMES` of the buffers that are available to requests in flight.
const VOLUMES: u32 = 8;

/// The buffers of a reactor, and the operations that wait for some.
pub(in crate::shard) struct Lending {
    pub(in crate::shard) pool: BufferPool,
    /// The small buffers are registered with the ring, so direct I/O need not pin their pages each time.
    registered: bool,
    /// Number of large buffers lent to operations in flight.
    large: u32,
    waiting: VecDeque<u32>,
    /// The waiting operations should be retried, because buffers were returned or time has passed.
    given: bool,
    /// `retry_waiting` is running.
    retrying: bool,
    /// The pool ran out of large buffers during this retry, so later operations that need them must wait too.
    exhausted: bool,
    /// Detached buffers: a late request still uses them, but their operation has continued. `None` for a request
    /// without memory.
    behind: Vec<Option<Lent>>,
    behind_free: Vec<u32>,
}

impl Lending {
    pub(in crate::shard) fn new() -> io::Result<Self> {
        Ok(Lending {
            pool: BufferPool::new(SMALL_BUFFERS, LARGE_BUFFERS, LOANS)?,
            registered: false,
            large: 0,
            waiting: VecDeque::with_capacity(OPS_MAX),
            given: false,
            retrying: false,
            exhausted: false,
            behind: Vec::new(),
            behind_free: Vec::new(),
        })
    }

    /// Registers the small buffers with the ring, for a disk with direct I/O.
    pub(in crate::shard) fn register(&mut self, ring: &mut Ring) {
        if !self.registered {
            let (base, bytes) = self.pool.small_span();
            // SAFETY: this is the pool's own private mapping, which outlives the ring (`Shard::run`). If the
            // registration fails, requests are only slower.
            self.registered = unsafe { ring.register_memory(base, bytes) };
        }
    }

    /// Number of large buffers lent to operations in flight. Excludes detached buffers that a hung disk holds.
    pub(in crate::shard) fn large(&self) -> u32 {
        self.large
    }

    /// Whether any operation waits for buffers.
    pub(in crate::shard) fn is_awaited(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The operations that wait for buffers.
    pub(in crate::shard) fn waiting(&self) -> impl Iterator<Item = u32> {
        self.waiting.iter().copied()
    }

    /// Schedules a retry of the waiting operations although no buffers were returned, so that they can time out.
    pub(in crate::shard) fn look_again(&mut self) {
        self.given = true;
    }

    /// Borrows buffers for a window whose volume already has `used` large buffers. Returns the loan and its number of
    /// large buffers. Returns `None` if the window must wait: the pool is empty, the per-volume or total limit is
    /// reached, or other windows have waited longer.
    #[inline(always)]
    fn take(&mut self, used: u32, from: u64, len: u32) -> Option<(Lent, u32)> {
        let left = self.pool.left().1 as u32;
        let share = ((left + self.large) / 2 / VOLUMES).max(1);
        // A one-block window uses a small buffer, so it does not compete with or queue behind windows that need large
        // ones.
        let many = len as usize > BLOCK;
        let behind = self.exhausted || !self.retrying && !self.waiting.is_empty();
        if used >= share || many && (behind || self.large >= left) {
            return None;
        }
        let Some(lent) = self.pool.take(from, len) else {
            self.exhausted |= many && self.retrying;
            return None;
        };
        let large = self.pool.large(&lent);
        self.large += large;
        Some((lent, large))
    }

    /// Removes a loan from the count of buffers in flight. Returns its number of large buffers.
    #[inline]
    fn uncount(&mut self, lent: &Lent) -> u32 {
        let large = self.pool.large(lent);
        self.large -= large;
        self.given = true;
        large
    }

    /// Detaches buffers that a late request still uses, so that their operation can continue. They are subtracted from
    /// the volume's count `used`; otherwise the volume's other requests would wait for the late disk. Returns their
    /// index in `behind`.
    #[cold]
    pub(super) fn leave_behind(&mut self, used: &mut u32, lent: Option<Lent>) -> u32 {
        if let Some(lent) = &lent {
            *used -= self.uncount(lent);
        }
        let place = self.behind_free.pop().unwrap_or_else(|| {
            self.behind.push(None);
            self.behind.len() as u32 - 1
        });
        self.behind[place as usize] = lent;
        place
    }

    /// Frees detached buffers after their last request has ended.
    pub(super) fn release(&mut self, place: u32) {
        if let Some(lent) = self.behind[place as usize].take() {
            self.pool.give(lent);
            self.given = true;
        }
        self.behind_free.push(place);
    }
}

impl Shard {
    /// Borrows buffers for a window. Returns `None` if the window must wait.
    #[inline(always)]
    pub(super) fn borrow(&mut self, id: u32, from: u64, len: u32) -> Option<Lent> {
        let volume = self.volumes.get_mut(self.ops.slots[id as usize].volume);
        let used = volume.as_ref().map_or(0, |volume| volume.large);
        let (lent, large) = self.lending.take(used, from, len)?;
        if let Some(volume) = volume {
            volume.large += large;
        }
        Some(lent)
    }

    #[inline(always)]
    pub(super) fn give_back(&mut self, volume: VolumeIndex, lent: Lent) {
        let large = self.lending.uncount(&lent);
        if let Some(volume) = self.volumes.get_mut(volume) {
            volume.large -= large;
        }
        self.lending.pool.give(lent);
    }

    /// Queues the window for buffers, or fails it if it has timed out.
    #[cold]
    pub(super) fn wait_for_buffers(&mut self, id: u32) {
        let op = &mut self.ops.slots[id as usize];
        op.since.get_or_insert(self.clock.now());
        if self.has_waited(id) {
            let op = &mut self.ops.slots[id as usize];
            (op.failed, op.lacks) = (true, Some(Lack::Copies));
            return self.next_window(id);
        }
        if !self.lending.retrying {
            self.stats.waits += 1;
            // Schedule a retry: if the earlier operations only wait for their own volumes' limits, this one can
            // proceed.
            self.lending.given = true;
        }
        self.ops.slots[id as usize].state = State::Waiting;
        self.lending.waiting.push_back(id);
    }

    /// Retries the waiting operations in order, if a retry is scheduled. An operation whose volume is at its limit does
    /// not block the others.
    pub(in crate::shard) fn retry_waiting(&mut self) {
        if !std::mem::take(&mut self.lending.given) {
            return;
        }
        (self.lending.retrying, self.lending.exhausted) = (true, false);
        // Try each operation once. Those that must still wait are requeued in the same order.
        for _ in 0..self.lending.waiting.len() {
            let Some(id) = self.lending.waiting.pop_front() else {
                break;
            };
            let op = &mut self.ops.slots[id as usize];
            op.state = State::Active;
            match op.request.kind {
                Kind::In => self.read_window(id),
                Kind::Out => self.write_window(id),
                _ => self.zero_window(id),
            }
        }
        (self.lending.retrying, self.lending.exhausted) = (false, false);
    }
}
