//! Records this node's events in the control state. Callers only append to a bounded queue. One task proposes the
//! queue as one entry of the log, at most once a second, and keeps it while there is no majority.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use unibody_state::{Command, Event, EventKind};

use super::core::Core;
use super::error::ProposeError;
use super::event_queue::Queue;

/// Pause after each proposal.
const PAUSE: Duration = Duration::from_secs(1);

impl Core {
    fn event(&self, kind: EventKind, subject: &str, text: String) -> Event {
        let event = Event {
            time: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            node: self.options.name.clone(),
            kind: kind.name().into(),
            subject: subject.into(),
            text,
            user: String::new(),
        };
        event.bounded()
    }

    pub(super) fn record(&self, kind: EventKind, subject: &str, text: String) {
        self.queue_event(self.event(kind, subject, text));
    }

    pub(super) fn record_request(&self, user: &str, from: &str, text: String) {
        self.queue_event(Event {
            user: user.into(),
            ..self.event(EventKind::Request, from, text)
        });
    }

    fn queue_event(&self, event: Event) {
        self.recorder.queue().push(event);
        self.recorder.added.notify_one();
    }

    pub(super) async fn propose_events(self: Arc<Self>) {
        self.served().await;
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
