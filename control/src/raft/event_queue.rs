//! The events of this node that wait to be recorded. The queue is bounded.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use unibody_state::{EVENTS_KEPT, Event, EventKind};

/// Most events that wait to be proposed. Requests may fill only half of the queue.
const QUEUED_MAX: usize = EVENTS_KEPT / 2;

#[derive(Default)]
pub(super) struct Queue {
    pub(super) events: Vec<Event>,
    /// The number of events for which there was no room.
    pub(super) dropped: u64,
}

impl Queue {
    pub(super) fn push(&mut self, event: Event) {
        let limit = if event.is(EventKind::Request) {
            QUEUED_MAX / 2
        } else {
            QUEUED_MAX
        };
        match self.events.len() < limit {
            true => self.events.push(event),
            false => self.dropped += 1,
        }
    }
}

/// The events that wait to be proposed.
#[derive(Default)]
pub(super) struct Recorder {
    queue: Mutex<Queue>,
    pub(super) added: Notify,
}

impl Recorder {
    pub(super) fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_is_bounded_and_requests_leave_room_for_failures() {
        let mut queue = Queue::default();
        for kind in [EventKind::Request, EventKind::NodeLost] {
            (0..QUEUED_MAX).for_each(|_| queue.push(unibody_state::fixtures::event(kind, "")));
        }
        let failures = queue.events.iter().filter(|event| event.is(EventKind::NodeLost));
        assert_eq!(failures.count(), QUEUED_MAX / 2);
        assert_eq!(
            (queue.events.len(), queue.dropped),
            (QUEUED_MAX, QUEUED_MAX as u64)
        );
    }
}
