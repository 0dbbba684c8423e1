//! The addresses of the other nodes, and the links from this node's reactors to them.

use std::collections::BTreeMap;
use std::io;
use std::net::ToSocketAddrs;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use unibody_dataplane::plane::Lane;
use unibody_state::{NodeId, State};

use super::links::Links;
use crate::agent::Context;
use crate::spawn::spawn_or_abort;
use crate::trust::Me;

/// Time for one attempt to connect to a node.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The first pause between two attempts. Each further pause is twice as long, up to `PAUSE_MAX`.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The lanes of a reactor are dialed so far apart, since a listener has room for only so many handshakes at once.
const STAGGER: Duration = Duration::from_millis(5);

/// The addresses of a node, and when it was dialed.
#[derive(Default)]
struct Entry {
    addresses: Vec<String>,
    /// When each lane was last dialed.
    dialed: BTreeMap<Lane, Instant>,
}

/// The address book of the other nodes. The threads that dial share it.
#[derive(Clone, Default)]
struct Book(Arc<Mutex<BTreeMap<NodeId, Entry>>>);

impl Book {
    fn open(&self) -> MutexGuard<'_, BTreeMap<NodeId, Entry>> {
        // Each entry is changed as a whole, so a panic leaves the map usable.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps the addresses of the other nodes, and connects the reactors to them.
pub(crate) struct Peers {
    book: Book,
    /// The nodes that were announced to the data plane, and whether all reactors have accepted them.
    announced: BTreeMap<NodeId, bool>,
    /// When to announce the nodes again that some reactor had no room for.
    retry_at: Instant,
}

impl Peers {
    pub(crate) fn new() -> Self {
        Peers {
            book: Book::default(),
            announced: BTreeMap::new(),
            retry_at: Instant::now(),
        }
    }

    /// Brings the address book and the data plane up to date with the nodes in the control state.
    pub(crate) fn reconcile(&mut self, context: &Context, state: &State) {
        let others = state.servers().filter(|(node, _)| **node != context.me);
        let others = others.map(|(node, record)| (*node, &record.addresses[..]));
        let plane = &context.plane;
        self.update(
            &others.collect(),
            Instant::now(),
            |node| plane.add_node(node),
            |node| plane.forget_node(node),
        );
    }

    /// Updates the address book, and announces new and removed nodes with `add` and `forget`.
    fn update(
        &mut self,
        others: &BTreeMap<NodeId, &[String]>,
        now: Instant,
        add: impl Fn(NodeId) -> io::Result<()>,
        forget: impl Fn(NodeId),
    ) {
        {
            let mut book = self.book.open();
            book.retain(|node, _| others.contains_key(node));
            for (node, &addresses) in others {
                let entry = book.entry(*node).or_default();
                if entry.addresses != addresses {
                    entry.addresses = addresses.to_vec();
                }
            }
        }
        self.announced.retain(|node, _| {
            let stays = others.contains_key(node);
            if !stays {
                forget(*node);
            }
            stays
        });
        let due = now >= self.retry_at;
        for &node in others.keys() {
            let announced = self.announced.get(&node).copied();
            if announced == Some(true) || announced == Some(false) && !due {
                continue;
            }
            let added = add(node);
            if let Err(error) = &added {
                self.retry_at = now + PAUSE_MAX;
                if announced.is_none() {
                    tracing::warn!(
                        node = node.0,
                        "the disks of node {node} can not be reached yet: {error}"
                    );
                }
            }
            self.announced.insert(node, added.is_ok());
        }
    }

    /// Connects a reactor to a node, on a thread of its own. Retries as long as the control state has the node.
    pub(super) fn dial(&self, me: Me, links: Arc<Links>, node: NodeId, lane: Lane) {
        let book = self.book.clone();
        let dialed = book
            .open()
            .get(&node)
            .and_then(|entry| entry.dialed.get(&lane).copied());
        let pause = pause_before_dial(dialed, Instant::now()) + STAGGER * u32::from(lane.number);
        spawn_or_abort("dial", move || {
            std::thread::sleep(pause);
            let mut pause = PAUSE;
            loop {
                let addresses = book.open().get_mut(&node).map(|entry| {
                    entry.dialed.insert(lane, Instant::now());
                    entry.addresses.clone()
                });
                let Some(addresses) = addresses else { return };
                let resolved = addresses
                    .iter()
                    .filter_map(|address| address.to_socket_addrs().ok());
                for address in resolved.flatten() {
                    let add = |connection| links.add(connection, Some(lane));
                    if me
                        .dial_link(address, lane.params(), node, DIAL_TIMEOUT, add)
                        .is_ok()
                    {
                        return;
                    }
                }
                std::thread::sleep(pause);
                pause = (pause * 2).min(PAUSE_MAX);
            }
        });
    }
}

/// How long to wait before a reactor is connected to a node again. A link that keeps ending at once is made only once a
/// second.
fn pause_before_dial(dialed: Option<Instant>, now: Instant) -> Duration {
    dialed.map_or(Duration::ZERO, |dialed| {
        (dialed + PAUSE_MAX).saturating_duration_since(now)
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn links_that_end_at_once_are_made_once_a_second() {
        let now = Instant::now();
        let ago = |ms| now.checked_sub(Duration::from_millis(ms));
        assert_eq!(pause_before_dial(None, now), Duration::ZERO);
        assert_eq!(
            pause_before_dial(ago(1_000), now),
            Duration::ZERO,
            "the last link lasted for a while"
        );
        assert_eq!(pause_before_dial(ago(10), now), Duration::from_millis(990));
    }

    #[test]
    fn a_node_that_the_data_plane_had_no_room_for_is_announced_again() {
        let mut peers = Peers::new();
        let (a, b) = (NodeId(2), NodeId(3));
        let calls = RefCell::new(Vec::new());
        let mut update = |nodes: &[NodeId], now, room: bool| {
            peers.update(
                &nodes.iter().map(|node| (*node, &[][..])).collect(),
                now,
                |node| {
                    calls.borrow_mut().push((node, true));
                    let full = node == b && !room;
                    if full {
                        Err(io::ErrorKind::OutOfMemory.into())
                    } else {
                        Ok(())
                    }
                },
                |node| calls.borrow_mut().push((node, false)),
            );
            calls.take()
        };
        let begin = Instant::now();
        assert_eq!(update(&[a, b], begin, false), [(a, true), (b, true)]);
        assert_eq!(
            update(&[a, b], begin, true),
            [],
            "there is a pause before the next attempt"
        );
        let later = begin + PAUSE_MAX;
        assert_eq!(update(&[a, b], later, false), [(b, true)]);
        assert_eq!(
            update(&[a], later, true),
            [(b, false)],
            "some reactors may have accepted the node"
        );
        assert_eq!(update(&[a, b], later, true), [(b, true)]);
        assert_eq!(update(&[a, b], later + PAUSE_MAX, true), []);
    }
}
