//! Decides when a receiver gets a message, and what it says. Times are seconds, and `delay` is the cluster's setting.
//!
//! * A condition is news once it has lasted for the delay, and has ended once it has been gone five times as long.
//! * Conditions that have a parent, and notices, are no news.
//! * Messages are two and a half delays apart, and each has all news. Unreadable data waits for neither.
//! * Open conditions are repeated daily, unless they are acknowledged.

use std::collections::BTreeMap;

use unibody_client::alerts::{Condition, Severity};
use unibody_state::Told;

use super::conditions::{MAINTENANCE, UNAVAILABLE};

const DAY: u64 = 24 * 3600;
/// Most messages to one receiver in a day.
const DAILY_MAX: usize = 48;
/// How long a node in maintenance may be silent.
const MAINTENANCE_SECONDS: u64 = 30 * 60;

/// What a receiver is told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) subject: String,
    pub(crate) text: String,
    pub(crate) open: Vec<Condition>,
    /// The keys of the conditions that have ended.
    pub(crate) ended: Vec<String>,
}

struct Seen {
    condition: Condition,
    last: u64,
    /// For how long it has needed a person. Pauses do not count, so one that keeps coming back is told too.
    lasted: u64,
}

/// The conditions that a leader has seen.
pub(crate) struct Watch {
    began: u64,
    now: u64,
    delay: u64,
    seen: BTreeMap<String, Seen>,
}

fn needs_person(condition: &Condition) -> bool {
    condition.severity != Severity::Notice && condition.parent.is_none()
}

impl Watch {
    pub(crate) fn new(now: u64) -> Self {
        Watch {
            began: now,
            now,
            delay: 0,
            seen: BTreeMap::new(),
        }
    }

    /// Takes the present conditions.
    pub(crate) fn observe(&mut self, conditions: Vec<Condition>, delay: u64, now: u64) {
        for condition in conditions {
            let before = self.seen.get(&condition.key);
            let goes_on = needs_person(&condition)
                && before.is_some_and(|seen| seen.last == self.now && needs_person(&seen.condition));
            let lasted =
                before.map_or(0, |seen| seen.lasted) + if goes_on { now.saturating_sub(self.now) } else { 0 };
            self.seen.insert(
                condition.key.clone(),
                Seen {
                    condition,
                    last: now,
                    lasted,
                },
            );
        }
        (self.now, self.delay) = (now, delay);
        self.seen.retain(|_, seen| now.abs_diff(seen.last) < 5 * delay);
    }

    /// Whether a condition has been gone for long enough.
    pub(crate) fn has_ended(&self, key: &str) -> bool {
        !self.seen.contains_key(key) && self.now.abs_diff(self.began) >= 5 * self.delay
    }

    /// The message that is due for a receiver, and what it knows once it has got that.
    pub(crate) fn message(&self, told: &Told) -> Option<(Message, Told)> {
        let needed = |seen: &Seen| match &*seen.condition.kind {
            UNAVAILABLE => 1,
            MAINTENANCE => MAINTENANCE_SECONDS,
            _ => self.delay,
        };
        let present = self
            .seen
            .values()
            .filter(|seen| seen.last == self.now && needs_person(&seen.condition));
        let (old, mut new): (Vec<_>, Vec<_>) =
            present.partition(|seen| told.open.contains_key(&seen.condition.key));
        // One look is not enough: after a failover, a volume is unavailable until the dead node's replicas are dropped.
        new.retain(|seen| {
            !seen.condition.acknowledged
                && seen.lasted > 0
                && (seen.condition.kind != MAINTENANCE || seen.lasted >= needed(seen))
        });
        // Once one new condition has lasted long enough, the younger conditions are sent in the same message.
        let is_ripe = |seen: &&Seen| seen.lasted >= needed(seen);
        if !new.iter().any(is_ripe) {
            new.clear();
        }
        new.sort_by_key(|seen| (seen.condition.kind != "node-lost", seen.condition.severity));
        let ended: BTreeMap<_, _> = told.open.iter().filter(|(key, _)| self.has_ended(key)).collect();

        let mut after = Told {
            failure: None,
            ..told.clone()
        };
        after.sent.retain(|time| self.now.abs_diff(*time) < DAY);
        let is_urgent = new
            .iter()
            .any(|seen| seen.condition.kind == UNAVAILABLE && is_ripe(seen));
        let may_send = after.sent.len() < DAILY_MAX
            && after
                .sent
                .last()
                .is_none_or(|last| self.now.abs_diff(*last) >= self.delay * 5 / 2);
        let reminder = old
            .iter()
            .find(|seen| after.sent.is_empty() && !seen.condition.acknowledged);
        let subject = match (new.first(), ended.values().next(), reminder) {
            _ if !may_send && !is_urgent => return None,
            (Some(first), ..) if new.len() > 1 => {
                format!("{}, and {} more", first.condition.title, new.len() - 1)
            }
            (Some(only), ..) => only.condition.title.clone(),
            (_, Some(title), _) => format!("Ended: {title}"),
            (_, _, reminder) => format!("Still open: {}", reminder?.condition.title),
        };
        let paragraph =
            |word, seen: &&Seen| format!("{word}: {}.\n{}.\n\n", seen.condition.title, seen.condition.text);
        let text = (new.iter().map(|seen| paragraph("New", seen)))
            .chain(old.iter().map(|seen| paragraph("Still open", seen)))
            .chain(ended.values().map(|title| format!("Ended: {title}.\n\n")))
            .collect();
        let open: Vec<_> = new
            .iter()
            .chain(&old)
            .map(|seen| seen.condition.clone())
            .collect();
        after.open.retain(|key, _| !ended.contains_key(key));
        after.open.extend(
            open.iter()
                .map(|condition| (condition.key.clone(), condition.title.clone())),
        );
        after.sent.push(self.now);
        Some((
            Message {
                subject,
                text,
                open,
                ended: ended.into_keys().cloned().collect(),
            },
            after,
        ))
    }
}
