//! Records this node's events in the control state. Callers only append to a bounded queue. One task proposes the
//! queue as one entry of the log, at most once a second, and keeps it while there is no majority.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use tokio::sync::Notify;
use unibody_state::{Command, EVENTS_KEPT, Event, EventKind, FORMAT_WITH_NETWORKS};

use super::core::Core;
use super::error::ProposeError;

/// Pause after each proposal.
const PAUSE: Duration = Duration::from_secs(1);
/// Most events that wait to be proposed. Requests may fill only half of the queue.
const QUEUED_MAX: usize = EVENTS_KEPT / 2;

#[derive(Default)]
struct Queue {
    events: Vec<Event>,
    /// The number of events for which there was no room.
    dropped: u64,
}

impl Queue {
    fn push(&mut self, event: Event) {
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
    added: Notify,
}

impl Recorder {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Core {
    fn event(&self, kind: EventKind, subject: &str, text: String) -> Event {
        let event = Event {
            time: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            node: self.options.name.clone(),
            kind: kind.name().into(),
            subject: subject.into(),
            text,
        };
        event.bounded()
    }

    pub(super) fn record(&self, kind: EventKind, subject: &str, text: String) {
        let event = self.event(kind, subject, text);
        self.recorder.queue().push(event);
        self.recorder.added.notify_one();
    }

    pub(super) async fn propose_events(self: Arc<Self>) {
        let mut views = self.views.clone();
        if views
            .wait_for(|view| view.state.format >= FORMAT_WITH_NETWORKS)
            .await
            .is_err()
        {
            return;
        }
        loop {
            self.recorder.added.notified().await;
            // The last space of a file system is for changes that keep volumes available.
            while self.growth_refusal().await.is_some() {
                tokio::time::sleep(PAUSE).await;
            }
            let Queue { mut events, dropped } = std::mem::take(&mut *self.recorder.queue());
            if dropped > 0 {
                let text = format!("{dropped} events were not recorded, because too many were waiting");
                events.push(self.event(EventKind::Dropped, &self.options.name, text));
            }
            if events.is_empty() {
                continue;
            }
            let (mut request, command) = (self.request(), Command::RecordEvents(events));
            loop {
                let outcome = self.propose(request, &command).await;
                tokio::time::sleep(PAUSE).await;
                match outcome {
                    Err(ProposeError::Unknown(_) | ProposeError::Unavailable(_)) => {}
                    // This node was away for long. Events that appear twice are better than none.
                    Err(ProposeError::Forgotten) => request = self.request(),
                    _ => break,
                }
            }
        }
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
