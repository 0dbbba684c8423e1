//! The progress of a pass over all regions of a volume.

use std::ops::Range;

use super::index::ChunkNo;
use crate::ids::REGIONS_PER_CHUNK;

/// The chunk of a region of the volume, and its index there.
pub(crate) fn split(region: u64) -> (ChunkNo, u8) {
    let per_chunk = REGIONS_PER_CHUNK as u64;
    (ChunkNo((region / per_chunk) as u32), (region % per_chunk) as u8)
}

/// The regions that no resync of a pass has, by their index in the volume.
#[derive(Debug)]
pub(crate) struct Walk {
    untouched: Range<u64>,
    /// Regions whose resync has failed.
    again: Vec<u64>,
}

impl Walk {
    pub(crate) fn new(regions: Range<u64>) -> Self {
        Walk {
            untouched: regions,
            again: Vec::new(),
        }
    }

    /// The region that is next.
    pub(crate) fn next(&self) -> Option<u64> {
        self.again.last().copied().or(self.untouched.clone().next())
    }

    /// Gives the next region to a resync.
    pub(crate) fn advance(&mut self) {
        self.again.pop().or_else(|| self.untouched.next());
    }

    /// Takes a region back from a resync that has failed.
    pub(crate) fn repeat(&mut self, region: u64) {
        self.again.push(region);
    }

    /// The lowest of the regions.
    pub(crate) fn lowest(&self) -> Option<u64> {
        let again = self.again.iter().copied();
        again.chain(self.untouched.clone().next()).min()
    }
}
