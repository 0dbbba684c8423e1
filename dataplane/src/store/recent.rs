//! Regions without a dirty mark that a new owner should still compare before it reads them.
//!
//! A copy of a disk from the last seconds before a crash passes for the disk (`position`). The dirty marks of the other replicas
//! name what it lacks, except in two cases:
//! * Their nodes have outlived the crash, and cleared the marks while the volume had no owner.
//! * The replica was being rebuilt, which leaves no mark on its source.
//!
//! Both are kept in memory, until an owner sends the next request. Once a seal has named a region, it stays until its digest.

use super::Store;

/// Such regions of a chunk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Recent {
    regions: u64,
    /// The count of its volume's requests for which they hold.
    requests: u64,
    /// Those that a seal has named, and no owner has compared.
    pub(super) named: u64,
}

impl Recent {
    /// Those of a replica that is opened with this standing.
    pub(super) fn at_opening(standing: Option<u32>) -> Self {
        Recent {
            regions: if standing == Some(0) { u64::MAX } else { 0 },
            ..Recent::default()
        }
    }
}

impl Store {
    fn requests_of(&self, place: u32) -> u64 {
        let volume = self.tables.chunks[place as usize].entry.chunk.key.volume;
        (self.tables.volume(volume)).map_or(0, |v| self.tables.volumes[v as usize].requests)
    }

    /// Remembers the dirty marks of a chunk, which are about to be cleared.
    pub(super) fn keep_recent(&mut self, place: u32) {
        let requests = self.requests_of(place);
        let chunk = &mut self.tables.chunks[place as usize];
        chunk.recent = Recent {
            regions: chunk.entry.dirty,
            requests,
            ..chunk.recent
        };
    }

    /// The regions of a chunk for the answer to a seal.
    pub(super) fn name_recent(&mut self, place: u32) -> u64 {
        let requests = self.requests_of(place);
        let recent = &mut self.tables.chunks[place as usize].recent;
        if recent.requests == requests {
            recent.named |= recent.regions;
        }
        recent.named
    }
}
