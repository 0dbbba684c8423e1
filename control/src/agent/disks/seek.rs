//! Searches for missing disks of this node, and uses them wherever it finds them.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use unibody_dataplane::plane::DiskIndex;
use unibody_state::State;

use super::Disks;
use crate::agent::context::Context;
use crate::agent::input::Input;
use crate::disks::file_path;
use crate::disks::seek::{self, Sighting};
use crate::spawn::spawn_or_abort;

/// How long [`Disks::seek_now`] waits.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

impl Disks {
    /// The slow work of a search, if a disk is missing.
    fn search(&self, state: &State) -> Option<impl FnOnce() -> Vec<Sighting> + Send + use<>> {
        let known = state.disks.iter();
        let known = known.filter(|(_, record)| record.node == self.me && !record.out);
        let known = known.map(|(disk, _)| disk.0);
        let targets = seek::search_targets(self.iter(), |disk| self.places.identity(disk), known)?;
        let reads = self.seeker.reads.clone();
        Some(move || seek::search(&reads, targets))
    }

    /// Starts a search for missing disks if one is due, on a thread of its own.
    pub(super) fn seek(&mut self, context: &Context, state: &State, now: Instant) {
        if let Some(search) = self.search(state)
            && self.seeker.start_if_due(now)
        {
            context.spawn_or_abort("seek", move || Input::DisksFound(search()));
        }
    }

    /// Searches at once, but does not wait for a device that hangs. Returns the disks that are to be opened.
    pub(crate) fn seek_now(&mut self, state: &State) -> Vec<DiskIndex> {
        let (sender, found) = mpsc::channel();
        match self.search(state) {
            Some(search) => spawn_or_abort("seek", move || drop(sender.send(search()))),
            None => drop(sender),
        }
        self.assign(found.recv_timeout(SEARCH_TIMEOUT).unwrap_or_default())
    }

    /// Opens the disks that a search has found.
    pub(in crate::agent) fn open_found(&mut self, context: &Context, found: Vec<Sighting>) {
        self.seeker.ended();
        for index in self.assign(found) {
            self.open(context, index);
        }
    }

    /// Gives each disk that was found the number of the missing disk that it replaces, and returns these numbers.
    fn assign(&mut self, found: Vec<Sighting>) -> Vec<DiskIndex> {
        let mut taken = Vec::new();
        for sighting in found {
            let free = self.iter().filter(|disk| !taken.contains(&disk.index));
            let Some(index) = seek::assign(free, |disk| self.places.identity(disk), &sighting) else {
                continue;
            };
            taken.push(index);
            let disk = self.get_mut(index);
            tracing::info!(
                disk = disk.name,
                "disk {} was found at {}",
                disk.name,
                sighting.path.display()
            );
            if file_path(&disk.spec) != Some(&sighting.path) {
                disk.set_path(sighting.path);
            }
        }
        taken
    }
}
