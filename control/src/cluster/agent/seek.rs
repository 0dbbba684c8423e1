//! Searches for missing disks of this node, and uses them wherever it finds them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Instant;

use unibody_dataplane::ids::DiskUuid;
use unibody_state::{Disk, NodeId, State};

use super::context::Context;
use super::disks::Disks;
use super::input::Input;
use crate::disks::seek::{self, Sighting};
use crate::disks::{NodeDisk, file_path};

/// The failure domain of a disk of this node. If the disk names none, this is the empty text, which means the domain of
/// the node.
pub(super) fn domain(state: &State, me: NodeId, uuid: DiskUuid, disk: &NodeDisk) -> String {
    let known = state.disks.get(&Disk(uuid)).filter(|record| record.node == me);
    let (domain, refused) = disk.domain(state, uuid, known);
    if let Some(refused) = refused {
        tracing::warn!(
            disk = disk.name,
            "{refused}; the disk stays in its present failure domain"
        );
    }
    domain.unwrap_or_default()
}

impl Disks {
    /// The disks that belong to this node.
    fn own_disks(&self) -> impl Iterator<Item = &NodeDisk> {
        let own = self.entries.iter().filter(|entry| !entry.gone);
        own.map(|entry| &entry.disk)
    }

    /// The places to search and the missing disks: see [`seek::search_targets`].
    fn sought(&self, me: NodeId, state: &State) -> Option<(Vec<PathBuf>, BTreeSet<DiskUuid>)> {
        let known = state.disks.iter();
        let known = known.filter(|(_, record)| record.node == me && !record.out);
        seek::search_targets(self.own_disks(), |disk| disk.uuid, known.map(|(disk, _)| disk.0))
    }

    /// Opens the disks that a search has found. Each gets the number of the missing disk that it replaces.
    pub(crate) fn open_found(&mut self, context: &Context, found: Vec<Sighting>) {
        self.seeker.ended();
        for sighting in found {
            let Some(index) = seek::assign(self.own_disks(), |disk| disk.uuid, &sighting) else {
                continue;
            };
            let disk = &mut self.entry(index).disk;
            if file_path(&disk.spec) != Some(&sighting.path) {
                tracing::info!(
                    disk = disk.name,
                    "disk {} was found at {}",
                    disk.name,
                    sighting.path.display()
                );
                disk.set_path(sighting.path);
            }
            self.open(context, index);
        }
    }

    /// Starts a search for missing disks if one is due, on a thread of its own.
    pub(super) fn seek(&mut self, context: &Context, state: &State, now: Instant) {
        if let Some((paths, missing)) = self.sought(context.me, state)
            && self.seeker.start_if_due(now)
        {
            let reads = self.seeker.reads.clone();
            context.spawn_or_abort("seek", move || {
                Input::DisksFound(seek::search(&reads, &paths, &missing))
            });
        }
    }
}
