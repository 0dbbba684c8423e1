//! The requests of guests that lack room or copies. They wait for as long as it takes, because a guest drops the data of a failed write.
//!
//! Such a request is put aside with its queue. It holds no operation and no buffer, so other requests and other volumes go on. One of
//! them at a time is tried again from its beginning, and all others follow when that succeeds.
//!
//! A queue can stop with requests aside if its in-flight log has them, because its next start takes them again. The log does not move
//! with a guest, so a queue that stops for a move has to serve them first.

use std::collections::VecDeque;

use super::Queues;
use crate::frontend::{Lack, Queue, Request};
use crate::shard::Shard;

/// Pause between two attempts while they fail.
const ATTEMPT_PAUSE_MS: u64 = 250;

/// The requests that wait for the same lack.
#[derive(Default)]
struct Line {
    /// Each with the time of its first attempt, microseconds.
    aside: VecDeque<(Request, u64)>,
    /// The number of those that are being tried.
    tried: usize,
    /// The last attempt has succeeded.
    is_free: bool,
    /// When the next one is due, if it has not.
    due: u64,
}

impl Line {
    fn take_due(&mut self, now: u64) -> Option<(Request, u64)> {
        let is_due = self.is_free || self.tried == 0 && now >= self.due;
        let next = self.aside.pop_front_if(|_| is_due)?;
        self.tried += 1;
        self.due = now + ATTEMPT_PAUSE_MS;
        Some(next)
    }
}

/// The waiting requests of one queue.
#[derive(Default)]
pub(super) struct Waiting {
    lines: [Line; 2],
    /// The queue is being stopped.
    is_stopping: bool,
}

impl Waiting {
    pub(super) fn is_empty(&self) -> bool {
        (self.lines.iter()).all(|line| line.aside.is_empty() && line.tried == 0)
    }

    /// Notes that the queue is being stopped.
    pub(super) fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// How many requests may be unanswered when the queue stops.
    pub(super) fn may_stay(&self, queue: &Queue) -> usize {
        let are_logged = self.is_stopping && queue.has_log() && !queue.shared().is_moving();
        match are_logged || queue.shared().is_abandoned() {
            true => self.lines.iter().map(|line| line.aside.len()).sum(),
            false => 0,
        }
    }

    /// Forgets the requests of a queue that has stopped.
    pub(super) fn leave(&self, queue: &Queue) {
        for (lack, line) in Lack::ALL.into_iter().zip(&self.lines) {
            queue.shared().count_waiting(lack, -(line.aside.len() as i32));
        }
    }
}

impl Queues {
    /// Puts a request aside. Returns false if it has to fail instead, as that of a job does.
    #[cold]
    pub(in crate::shard) fn put_aside(
        &mut self,
        id: u32,
        request: Request,
        begun_us: u64,
        lack: Lack,
    ) -> bool {
        let slot = self.slot(id);
        if !slot.queue.is_patient() {
            return false;
        }
        let line = &mut slot.waiting.lines[lack as usize];
        line.aside.push_back((request, begun_us));
        line.is_free = false;
        slot.queue.shared().count_waiting(lack, 1);
        if !self.blocked.contains(&id) {
            self.blocked.push(id);
        }
        true
    }

    /// Notes the end of an attempt at a request that had waited for `lack`.
    #[cold]
    pub(in crate::shard) fn attempted(&mut self, id: u32, lack: Lack, is_answered: bool) {
        let slot = self.slot(id);
        let line = &mut slot.waiting.lines[lack as usize];
        line.tried -= 1;
        line.is_free |= is_answered;
        slot.queue.shared().count_waiting(lack, -1);
    }
}

impl Shard {
    /// Tries the waiting requests that are due.
    pub(in crate::shard) fn attempt_waiting(&mut self) {
        for at in (0..self.queues.blocked.len()).rev() {
            let id = self.queues.blocked[at];
            for lack in Lack::ALL {
                // Those that fail at once join the line again.
                for _ in 0..self.queues.slot(id).waiting.lines[lack as usize].aside.len() {
                    if !self.attempt_next(id, lack) {
                        break;
                    }
                }
            }
            if self.queues.slot(id).waiting.is_empty() {
                self.queues.blocked.swap_remove(at);
            }
        }
    }

    fn attempt_next(&mut self, id: u32, lack: Lack) -> bool {
        let slot = self.queues.slot(id);
        let volume = slot.volume;
        let has_room = self.ops.room() > 0
            && self
                .volumes
                .get(volume)
                .is_none_or(|volume| volume.names.room() > 0);
        if !has_room || slot.waiting.may_stay(&slot.queue) > 0 {
            return false;
        }
        let Some((request, begun_us)) = slot.waiting.lines[lack as usize].take_due(self.clock.now()) else {
            return false;
        };
        self.begin_again(id, volume, request, begun_us, lack);
        true
    }
}
