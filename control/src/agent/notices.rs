//! What an operator has to know about this node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The notices that operators see in the status of this node, by topic.
#[derive(Clone, Default)]
pub(crate) struct Notices(Arc<Mutex<BTreeMap<&'static str, String>>>);

impl Notices {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, String>> {
        // Each text is changed as a whole, so a panic leaves the map usable.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets or clears the notice of a topic. A new notice is also logged, once.
    pub(crate) fn set(&self, topic: &'static str, what: Option<String>) {
        let mut all = self.lock();
        if let Some(what) = &what
            && all.get(topic) != Some(what)
        {
            tracing::warn!("{what}");
        }
        match what {
            Some(what) => all.insert(topic, what),
            None => all.remove(topic),
        };
    }

    /// All notices.
    pub(crate) fn list(&self) -> Vec<String> {
        self.lock().values().cloned().collect()
    }
}
