//! Treats states that differ only in the order of the replicas as one state. No rule depends on that order, and this leaves
//! fewer states to visit.
//!
//! The checker identifies states by their hashes. So the hash of a state combines everything that is not about a single
//! replica with the sorted hashes of its replicas.

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};

use super::SLOTS;
use super::control::{Change, Proposal};
use super::owner::{Owner, Resync};
use super::system::{Node, State};

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        // List all fields, so that the compiler reports a new one that is missing here.
        let State {
            control,
            replicas: _,
            nodes,
            register,
            deceit,
            writes,
            breaks,
            reboots,
            events,
        } = self;
        (
            control.generation,
            control.owner,
            register,
            deceit,
            writes,
            breaks,
            reboots,
            events,
        )
            .hash(hasher);
        for Node {
            owner,
            wires: _,
            proposal,
        } in nodes
        {
            proposal
                .map(
                    |Proposal {
                         generation,
                         fresh,
                         change,
                     }| (generation, fresh, nameless(change)),
                )
                .hash(hasher);
            owner.is_some().hash(hasher);
            if let Some(owner) = owner {
                hash_owner(owner, hasher);
            }
        }
        let mut each: [u64; SLOTS] = std::array::from_fn(|r| self.hash_replica(r));
        each.sort_unstable();
        each.hash(hasher);
    }
}

/// Hashes an owner, without what it knows of single replicas.
fn hash_owner(owner: &Owner, hasher: &mut impl Hasher) {
    let Owner {
        generation,
        phase,
        served,
        leased,
        unflushed,
        slots: _,
        fresh,
        proposed,
        views: _,
        resync,
        writes,
    } = owner;
    (generation, phase, served, leased, unflushed, fresh, writes).hash(hasher);
    (proposed.map(nameless), resync.renamed(|_| 0)).hash(hasher);
}

impl State {
    /// Hashes everything in the state that is about one replica.
    fn hash_replica(&self, r: usize) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.control.slots[r], self.replicas[r]).hash(&mut hasher);
        for node in &self.nodes {
            let proposed = node
                .proposal
                .is_some_and(|proposal| proposal.change.replica() == r);
            (node.wires[r], proposed).hash(&mut hasher);
            if let Some(owner) = &node.owner {
                let proposed = owner.proposed.is_some_and(|change| change.replica() == r);
                (owner.slots[r], owner.views[r], proposed).hash(&mut hasher);
                owner
                    .resync
                    .renamed(|name| usize::from(name == r))
                    .hash(&mut hasher);
            }
        }
        hasher.finish()
    }
}

fn nameless(change: Change) -> Change {
    match change {
        Change::MarkStale { .. } => Change::MarkStale { replica: 0 },
        Change::StartRebuild { .. } => Change::StartRebuild { replica: 0 },
        Change::MarkInSync { boot, .. } => Change::MarkInSync { replica: 0, boot },
    }
}

impl Resync {
    fn renamed(self, name: impl Fn(usize) -> usize) -> Resync {
        match self {
            Resync::Confirm { value, from, began } => Resync::Confirm {
                value,
                from: name(from),
                began,
            },
            Resync::Rebuild { version, target } => Resync::Rebuild {
                version,
                target: name(target),
            },
            Resync::Idle | Resync::Write { .. } | Resync::Flush { .. } => self,
        }
    }
}
