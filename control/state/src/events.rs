//! The latest events of the cluster, numbered from 1. Requests and other events are limited separately, so that many
//! requests do not displace the record of a failure. The user with the most requests loses the oldest.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

use super::{Applied, NAME_BYTES_MAX, Refused, Row, State};

/// The number of requests that are kept, and the number of other events.
pub const EVENTS_KEPT: usize = 1000;
/// Longest text of an event, in bytes.
pub const EVENT_BYTES_MAX: usize = 400;

/// The kinds of events that this program records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// A node does not answer, and its lease is over.
    NodeLost,
    /// A lost node answers again.
    NodeBack,
    /// A disk is out of service although its node answers.
    DiskFailed,
    /// A failed disk is in service again.
    DiskBack,
    /// A VM that had to leave its node was placed on another.
    VmMoved,
    /// The balancer has begun a move, advises one, or finds none.
    Balance,
    /// Anything else about a VM.
    Vm,
    /// The kernel drops what a VM sends.
    CutOff,
    /// A VM that was cut off may send again.
    Reconnected,
    /// A node has repaired a network or its firewall rules.
    Network,
    /// A snapshot was deleted for lack of space, or a scheduled one could not be taken.
    Snapshot,
    /// The replicas of a volume have diverged.
    Diverged,
    /// The link between two nodes is bad, or works again.
    Link,
    /// A user has asked for a change.
    Request,
    /// A node could not record some events.
    Dropped,
}

impl EventKind {
    /// The value of [`Event::kind`].
    pub fn name(self) -> &'static str {
        match self {
            EventKind::NodeLost => "node-lost",
            EventKind::NodeBack => "node-back",
            EventKind::DiskFailed => "disk-failed",
            EventKind::DiskBack => "disk-back",
            EventKind::VmMoved => "vm-moved",
            EventKind::Balance => "balance",
            EventKind::Vm => "vm",
            EventKind::CutOff => "cut-off",
            EventKind::Reconnected => "reconnected",
            EventKind::Network => "network",
            EventKind::Snapshot => "snapshot",
            EventKind::Diverged => "diverged",
            EventKind::Link => "link",
            EventKind::Request => "request",
            EventKind::Dropped => "dropped",
        }
    }
}

/// Something that happened in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    /// Seconds since 1970, by the clock of the node that recorded it.
    pub time: u64,
    /// The name of that node.
    pub node: String,
    /// See [`EventKind`]. It is text, so that a new kind needs no new format.
    pub kind: String,
    /// The node, disk, VM or network that it is about, or the address from which a request came.
    pub subject: String,
    /// What happened.
    pub text: String,
    /// The user or named token that has asked. Since format 17.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
}

impl Event {
    /// The event with texts of limited length that are safe to print on a terminal.
    pub fn bounded(&self) -> Event {
        let bound =
            |text: &str, bytes| text[..text.floor_char_boundary(bytes)].replace(char::is_control, " ");
        Event {
            time: self.time,
            node: bound(&self.node, NAME_BYTES_MAX),
            kind: bound(&self.kind, NAME_BYTES_MAX),
            subject: bound(&self.subject, NAME_BYTES_MAX),
            text: bound(&self.text, EVENT_BYTES_MAX),
            user: bound(&self.user, 2 * NAME_BYTES_MAX),
        }
    }

    /// Whether the event is of a kind.
    pub fn is(&self, kind: EventKind) -> bool {
        self.kind == kind.name()
    }
}

impl Row for Event {
    type Key = u64;
    type Counts = ();

    fn count(_: &mut (), _: &u64, _: Option<&Self>, _: Option<&Self>) {}
}

impl State {
    /// The number of the newest event, or zero.
    pub fn last_event(&self) -> u64 {
        self.events.iter().next_back().map_or(0, |(number, _)| *number)
    }

    pub(super) fn record_events(&mut self, events: &[Event]) -> Result<Applied, Refused> {
        let mut number = self.last_event();
        for event in events {
            number = number.saturating_add(1);
            self.events.insert(number, event.bounded());
        }
        for is_request in [true, false] {
            let mut by_user: BTreeMap<String, VecDeque<u64>> = BTreeMap::new();
            for (number, event) in self
                .events
                .iter()
                .filter(|(_, event)| event.is(EventKind::Request) == is_request)
            {
                by_user.entry(event.user.clone()).or_default().push_back(*number);
            }
            for _ in EVENTS_KEPT..by_user.values().map(VecDeque::len).sum() {
                let oldest = by_user
                    .values_mut()
                    .max_by_key(|numbers| numbers.len())
                    .and_then(VecDeque::pop_front);
                oldest.and_then(|number| self.events.remove(&number));
            }
        }
        // Readers follow events by their numbers, so the list of changed rows is not needed.
        self.events.update_counts();
        self.events.take_changed();
        Ok(Applied::Done)
    }
}
