//! The guests' queues on a reactor: busy ones are polled, idle ones wait for a kick.
//!
//! The ring watches the kick eventfd of every running queue. A polled queue suppresses its driver's kicks. After
//! [`QUEUE_SPIN_MS`] without a request, a queue re-enables kicks and is not polled until the next one. A thousand idle
//! devices therefore add no cost to a turn.

mod waiting;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::frontend::{Completion, Queue, Range, Request, Return};
use crate::gate::Gate;
use crate::ids::VolumeIndex;
use crate::messages::QueueKey;
use crate::reactor::{Event, Kind, Ring, Tag};

use super::Shard;
use waiting::Waiting;

/// How long a queue is still polled after its last request while other queues keep the reactor busy, milliseconds.
const QUEUE_SPIN_MS: u64 = 5;
/// Most requests taken from one queue in a turn, so that none starves the others.
const TAKE_MAX: usize = 64;
/// The same for a volume that stores data: the writes whose records fill one journal block. Their buffers and states also
/// stay in the processor's cache until they end.
const STORED_TAKE_MAX: usize = crate::store::RECORDS_PER_JOURNAL_BLOCK;

/// The tag of the reactor's own wake flag.
pub(super) fn wake_tag() -> Tag {
    Tag {
        kind: Kind::Wake,
        owner: 0,
        index: 0,
    }
}

struct Slot {
    key: QueueKey,
    volume: VolumeIndex,
    queue: Box<Queue>,
    polled: bool,
    last_work: u64,
    polls: u32,
    watched: bool,
    /// Answers wait to be published.
    dirty: bool,
    /// A call (notification) to the driver is in flight. There is at most one, because a driver may have filled its
    /// eventfd so that the write never completes.
    calling: bool,
    /// Another call is needed when the current one completes.
    call_again: bool,
    /// Cancellation of the call was requested.
    cancelled: bool,
    stopping: Option<Return>,
    /// The queue counts in [`Queues::ending`].
    is_ending: bool,
    waiting: Waiting,
}

/// All queues of a reactor.
pub(super) struct Queues {
    slots: Vec<Option<Slot>>,
    free: Vec<u32>,
    by_key: BTreeMap<QueueKey, u32>,
    /// A reuse counter per slot, so that events for an earlier queue can be ignored.
    uses: Vec<u32>,
    polled: Vec<u32>,
    dirty: Vec<u32>,
    /// Dirty queues that are deferred to the next publish because the ring was full.
    late: Vec<u32>,
    /// Slots whose watch the ring had no room for.
    unwatched: Vec<u32>,
    stopping: Vec<u32>,
    /// How many of the stopping queues each volume has, apart from those that only pause.
    ending: BTreeMap<VolumeIndex, u32>,
    taken: Vec<Request>,
    /// The queues that have requests which wait.
    blocked: Vec<u32>,
}

impl Queues {
    pub(super) fn new() -> Self {
        Queues {
            slots: Vec::new(),
            free: Vec::new(),
            by_key: BTreeMap::new(),
            uses: Vec::new(),
            polled: Vec::new(),
            dirty: Vec::new(),
            late: Vec::new(),
            unwatched: Vec::new(),
            stopping: Vec::new(),
            ending: BTreeMap::new(),
            taken: Vec::with_capacity(TAKE_MAX),
            blocked: Vec::new(),
        }
    }

    fn slot(&mut self, id: u32) -> &mut Slot {
        self.slots[id as usize].as_mut().expect("the slot holds a queue")
    }

    /// Whether answers or calls wait for the next publish.
    pub(super) fn any_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Whether the guest memory of the queue's device was truncated while mapped.
    #[inline]
    pub(super) fn poisoned(&mut self, id: u32) -> bool {
        self.slot(id).queue.poisoned()
    }

    /// Whether the guest believes that a completed write is durable.
    #[inline]
    pub(super) fn write_through(&self, id: u32) -> bool {
        self.slots[id as usize]
            .as_ref()
            .is_some_and(|slot| slot.queue.shared().write_through())
    }

    /// A range of a discard or write-zeroes request.
    pub(super) fn range(&mut self, id: u32, request: &Request, number: u32) -> Option<Range> {
        self.slot(id).queue.ranges(request).get(number as usize).copied()
    }

    /// Answers a request; the driver sees it after the turn's publish.
    #[inline]
    pub(super) fn complete(&mut self, id: u32, request: &Request, completion: Completion, took_us: u64) {
        let slot = self.slot(id);
        slot.queue.shared().traffic.record(request, took_us);
        slot.queue.complete(request.head, completion);
        if !slot.dirty {
            slot.dirty = true;
            self.dirty.push(id);
        }
    }

    /// The polled queues with their volumes. A queue whose gate is closed stays among them.
    pub(super) fn polled(&self) -> impl Iterator<Item = (VolumeIndex, &Queue)> {
        let slots = self
            .polled
            .iter()
            .filter_map(|&id| self.slots[id as usize].as_ref());
        slots.map(|slot| (slot.volume, &*slot.queue))
    }

    pub(super) fn counts(&self) -> (u64, u64) {
        let all = self.by_key.len() as u64;
        (self.polled.len() as u64, all - self.polled.len() as u64)
    }

    /// Adds a queue and starts to poll it.
    pub(super) fn start(&mut self, key: QueueKey, volume: VolumeIndex, queue: Box<Queue>, now: u64) {
        let slot = Slot {
            key,
            volume,
            queue,
            polled: true,
            last_work: now,
            polls: 0,
            watched: false,
            // The first publish calls the driver, in case the queue's previous user missed a call.
            dirty: true,
            calling: false,
            call_again: false,
            cancelled: false,
            stopping: None,
            is_ending: false,
            waiting: Waiting::default(),
        };
        let id = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.uses.push(0);
            self.slots.len() as u32 - 1
        });
        self.by_key.insert(key, id);
        let id = id as usize;
        self.slots[id] = Some(slot);
        self.uses[id] = self.uses[id].wrapping_add(1);
        self.polled.push(id as u32);
        self.unwatched.push(id as u32);
        self.dirty.push(id as u32);
    }

    /// Starts to stop a queue. If the queue is not running, `back` is dropped, which tells the caller so.
    pub(super) fn stop(&mut self, key: QueueKey, back: Return) {
        let Some(&id) = self.by_key.get(&key) else {
            return;
        };
        let slot = self.slot(id);
        let polled = slot.queue.resuming() == 0 && std::mem::take(&mut slot.polled);
        slot.stopping = Some(back);
        slot.is_ending = !slot.queue.shared().is_only_pausing();
        slot.waiting.stop();
        let (volume, is_ending) = (slot.volume, slot.is_ending);
        if polled {
            self.polled.retain(|&other| other != id);
        }
        self.stopping.push(id);
        if is_ending {
            *self.ending.entry(volume).or_default() += 1;
        }
    }

    fn tag(&self, id: u32) -> Tag {
        Tag {
            kind: Kind::Kick,
            owner: id,
            index: self.uses[id as usize],
        }
    }

    fn poll_again(&mut self, id: u32, now: u64) {
        let slot = self.slot(id);
        if !slot.polled && slot.stopping.is_none() {
            slot.polled = true;
            slot.last_work = now;
            slot.queue.disarm();
            self.polled.push(id);
        }
    }

    fn watch(&mut self, ring: &mut Ring) {
        while let Some(&id) = self.unwatched.last() {
            let tag = self.tag(id);
            if let Some(slot) = &mut self.slots[id as usize]
                && let Some(fd) = slot.queue.kick_fd().filter(|_| !slot.watched)
            {
                if ring.watch(fd, tag).is_err() {
                    return;
                }
                slot.watched = true;
            }
            self.unwatched.pop();
        }
    }

    /// Whether a queue of the volume is being stopped.
    pub(super) fn is_stopping(&self, volume: VolumeIndex) -> bool {
        self.ending.contains_key(&volume)
    }

    fn call_tag(&self, id: u32) -> Tag {
        Tag {
            kind: Kind::Call,
            ..self.tag(id)
        }
    }

    fn finish_stops(&mut self, ring: &mut Ring) {
        let mut at = 0;
        while at < self.stopping.len() {
            let id = self.stopping[at];
            let slot = self.slot(id);
            if slot.queue.in_flight() + slot.queue.resuming() > slot.waiting.may_stay(&slot.queue)
                || slot.dirty
            {
                at += 1;
                continue;
            }
            if slot.calling {
                // The call may never complete, so cancel it. The kernel uses the descriptor until the completion
                // arrives.
                if !slot.cancelled {
                    let tag = self.call_tag(id);
                    self.slot(id).cancelled = ring.cancel(tag).is_ok();
                }
                at += 1;
                continue;
            }
            let watched = slot.watched;
            // If the ring is full, keep the watch and the queue until the next turn.
            if watched && ring.unwatch(self.tag(id)).is_err() {
                at += 1;
                continue;
            }
            self.stopping.swap_remove(at);
            if !watched {
                self.unwatched.retain(|&other| other != id);
            }
            let slot = self.slots[id as usize].take().expect("the slot holds a queue");
            if !slot.waiting.is_empty() {
                slot.waiting.leave(&slot.queue);
            }
            self.blocked.retain(|&other| other != id);
            if slot.polled {
                self.polled.retain(|&other| other != id);
            }
            self.by_key.remove(&slot.key);
            self.free.push(id);
            if let Some(left) = self.ending.get_mut(&slot.volume).filter(|_| slot.is_ending) {
                *left -= 1;
                if *left == 0 {
                    self.ending.remove(&slot.volume);
                }
            }
            if let Some(back) = slot.stopping {
                back.give(*slot.queue);
            }
        }
    }
}

/// Takes chains one by one while the gate is open, since their cost is not known before. Returns their number.
#[inline(never)]
fn poll_through(
    gate: &mut Gate,
    queue: &mut Queue,
    room: usize,
    now_us: u64,
    taken: &mut Vec<Request>,
) -> usize {
    let (mut chains, mut passed) = (0, 0);
    while chains < room && (queue.resuming() > 0 || gate.is_open(now_us, passed)) {
        let take = |request| {
            gate.pass(&request, now_us, &mut passed);
            taken.push(request);
        };
        if queue.poll(1, take) == 0 {
            break;
        }
        chains += 1;
    }
    chains
}

impl Shard {
    /// Takes requests from the polled queues, as far as operation slots are free.
    pub(super) fn poll_queues(&mut self) -> bool {
        if !self.queues.unwatched.is_empty() {
            self.queues.watch(&mut self.ring);
        }
        let mut worked = false;
        let mut at = 0;
        while at < self.queues.polled.len() {
            let id = self.queues.polled[at];
            let volume = self.queues.slot(id).volume;
            let room = self.room(id, volume);
            if room == 0 {
                self.stats.waits += 1;
                at += 1;
                continue;
            }
            let mut taken = std::mem::take(&mut self.queues.taken);
            let slot = self.queues.slot(id);
            let chains = match self
                .volumes
                .get_mut(volume)
                .filter(|volume| volume.gate.is_narrow())
            {
                Some(volume) => poll_through(
                    &mut volume.gate,
                    &mut slot.queue,
                    room,
                    self.clock.now_us(),
                    &mut taken,
                ),
                None => slot.queue.poll(room, |request| taken.push(request)),
            };
            slot.polls = slot.polls.wrapping_add(1);
            if slot.polls.is_multiple_of(256) {
                slot.queue.keep_disarmed();
            }
            if chains > 0 || slot.queue.owes() {
                worked = true;
                slot.last_work = self.clock.now();
                if let Some(volume) = self.volumes.get_mut(volume) {
                    volume.mirror.set_patient(slot.queue.is_patient());
                }
                // `poll` may have answered some chains itself, and these must be published too.
                if !slot.dirty {
                    slot.dirty = true;
                    self.queues.dirty.push(id);
                }
                for request in &taken {
                    self.prefetch_hint(volume, request);
                }
                let kept = self.keeps(volume);
                for request in taken.drain(..) {
                    if kept
                        || !matches!(
                            request.kind,
                            crate::frontend::Kind::In | crate::frontend::Kind::Out
                        )
                    {
                        self.begin(id, volume, request);
                    } else {
                        self.stats.requests += 1;
                        self.queues.complete(id, &request, Completion::Ok, 0);
                    }
                }
            } else if self.clock.now().saturating_sub(slot.last_work) > QUEUE_SPIN_MS
                && slot.queue.in_flight() == 0
                && slot.queue.kick_fd().is_some()
                && slot.watched
                && !slot.queue.arm()
            {
                slot.polled = false;
                self.queues.polled.swap_remove(at);
                self.queues.taken = taken;
                continue;
            }
            self.queues.taken = taken;
            at += 1;
        }
        // A different queue comes first each turn.
        if self.queues.polled.len() > 1 {
            self.queues.polled.rotate_left(1);
        }
        worked
    }

    /// How many requests of a volume's queue can be taken now.
    fn room(&self, id: u32, volume: VolumeIndex) -> usize {
        let slot = self.queues.slots[id as usize]
            .as_ref()
            .expect("the slot holds a queue");
        let most = match self.volumes.get(volume) {
            Some(volume)
                if volume.gate.is_narrow()
                    && !volume.gate.is_open(self.clock.now_us(), 0)
                    && slot.queue.resuming() == 0 =>
            {
                0
            }
            Some(volume) if !volume.null => volume.names.room().min(STORED_TAKE_MAX),
            Some(volume) => volume.names.room().min(TAKE_MAX),
            None => TAKE_MAX,
        };
        let room = self.ops.room().min(most);
        match slot.stopping {
            Some(_) => room.min(slot.queue.resuming()),
            None => room,
        }
    }

    /// Whether the volume stores data. False for a serving volume with only null disks: its reads and writes complete
    /// at once, without the mirror.
    fn keeps(&self, volume: VolumeIndex) -> bool {
        self.volumes
            .get(volume)
            .is_none_or(|volume| !volume.null || volume.mirror.phase() != crate::mirror::Phase::Serving)
    }

    /// Enables kicks on all polled queues before the reactor sleeps. Returns true if a queue already has work. A queue
    /// without free operation slots stays polled: the completion that frees a slot wakes the reactor.
    pub(super) fn arm_queues(&mut self) -> bool {
        let mut found = !self.queues.unwatched.is_empty();
        let mut at = 0;
        while at < self.queues.polled.len() {
            let id = self.queues.polled[at];
            let volume = self.queues.slot(id).volume;
            if self.room(id, volume) == 0 {
                at += 1;
                continue;
            }
            let slot = self.queues.slot(id);
            let kicks = slot.queue.kick_fd().is_some() && slot.watched;
            if !kicks || slot.queue.arm() {
                found |= true;
                at += 1;
            } else {
                slot.polled = false;
                self.queues.polled.swap_remove(at);
            }
        }
        found
    }

    /// How long the reactor may sleep until a limit lets one of the queues go on that [`Shard::arm_queues`] has left polled.
    pub(super) fn until_a_gate_opens(&self) -> Duration {
        let wait = |&id: &u32| {
            let volume = self
                .volumes
                .get(self.queues.slots[id as usize].as_ref()?.volume)?;
            volume.gate.opens_us().checked_sub(self.clock.now_us())
        };
        self.queues
            .polled
            .iter()
            .filter_map(wait)
            .min()
            .map_or(Duration::MAX, Duration::from_micros)
    }

    /// Handles a kick, or the end of a watch.
    pub(super) fn kicked(&mut self, event: Event) {
        let id = event.tag.owner;
        let current = self.queues.uses.get(id as usize) == Some(&event.tag.index)
            && self.queues.slots[id as usize].is_some();
        if !current {
            return;
        }
        if !event.more {
            self.queues.slot(id).watched = false;
            self.queues.unwatched.push(id);
        }
        self.queues.poll_again(id, self.clock.now());
    }

    /// Publishes completed requests, and notifies the drivers that asked for it.
    pub(super) fn publish_queues(&mut self) {
        while let Some(id) = self.queues.dirty.pop() {
            let slot = self.queues.slot(id);
            slot.dirty = false;
            if let Some(fd) = slot.queue.publish() {
                self.call(id, fd);
            }
            let slot = self.queues.slot(id);
            if slot.queue.owes() && !slot.dirty {
                slot.dirty = true;
                self.queues.late.push(id);
            }
        }
        std::mem::swap(&mut self.queues.dirty, &mut self.queues.late);
        if !self.queues.stopping.is_empty() {
            self.queues.finish_stops(&mut self.ring);
        }
    }

    /// Notifies a driver. If a call is already in flight, another one follows when it completes.
    fn call(&mut self, id: u32, fd: std::os::fd::RawFd) {
        let tag = self.queues.call_tag(id);
        let slot = self.queues.slot(id);
        if slot.calling {
            slot.call_again = true;
            return;
        }
        // SAFETY: the queue owns the descriptor, and does not leave this reactor while `calling`.
        if unsafe { self.ring.notify_as(fd, tag) }.is_ok() {
            self.queues.slot(id).calling = true;
            return;
        }
        // The ring is full. Retry at the next turn's publish.
        let slot = self.queues.slot(id);
        slot.queue.owe_call();
        if !slot.dirty {
            slot.dirty = true;
            self.queues.late.push(id);
        }
    }

    /// Handles the completion of a call.
    pub(super) fn called(&mut self, event: Event) {
        let id = event.tag.owner;
        let current = self.queues.uses.get(id as usize) == Some(&event.tag.index);
        let Some(Some(slot)) = self.queues.slots.get_mut(id as usize).filter(|_| current) else {
            return;
        };
        slot.calling = false;
        if std::mem::take(&mut slot.call_again) && slot.stopping.is_none() {
            slot.queue.owe_call();
            if !slot.dirty {
                slot.dirty = true;
                self.queues.dirty.push(id);
            }
        }
    }
}
