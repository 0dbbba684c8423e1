//! The table of pending requests to replicas, which matches replies to requests.
//!
//! A request id consists of a table index (the *place*) and that entry's reuse counter (the *turn*). The counter
//! identifies a late reply to an earlier request with the same index.

use crate::columns::LocationState;
use crate::ids::Generation;

use super::index::{ChunkNo, JobId, PieceId, ResyncId};
use super::slab::Slab;
use super::types::RequestId;

/// What a request is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Purpose {
    #[default]
    Nothing,
    /// In this and the next, `incarnation` is the configuration of the stamp.
    Seal,
    Stamp,
    Flush {
        covers: u64,
    },
    Create {
        chunk: ChunkNo,
        replica: u8,
        /// Progress of a `begins_lost` replica: the number of regions given up, plus one for the final `CreateChunk`.
        lost: u8,
    },
    Drop,
    /// Only carries the stable version.
    Tell,
    Piece {
        piece: PieceId,
        replica: u8,
    },
    Edge {
        piece: PieceId,
        replica: u8,
        edge: u8,
    },
    /// A read of a column, or of a base from the replica with this index in its list. `edge` is zero unless it is for a write.
    Base {
        piece: PieceId,
        replica: u8,
        edge: u8,
    },
    /// An abandoned edge read. It may still write to this pair of blocks.
    LateEdge {
        pair: u16,
    },
    Confirm {
        piece: PieceId,
        replica: u8,
        turn: u32,
    },
    Resync {
        resync: ResyncId,
        step: Step,
    },
    /// A request of a visit or a mend.
    Job {
        job: JobId,
        step: JobStep,
    },
    /// A flush of the stripes of several visits.
    FlushStripes,
    /// A request that brings the location of a column, in this state, into use.
    Location {
        column: u32,
        state: LocationState,
        step: LocationStep,
    },
    Decode {
        decoder: u8,
        column: u8,
    },
    Map {
        chunk: ChunkNo,
    },
    Room,
    /// Looks for data in a base, for the probe with this index (`base_holes`).
    Probe {
        probe: u8,
    },
}

/// What a request of a job is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobStep {
    Digest {
        member: u8,
    },
    Read {
        stripe: u8,
        column: u8,
    },
    /// A change or flush of a column.
    Column,
    /// A read of a replica's record with these blocks, into a place of the sheet.
    Mirror {
        stripe: u8,
        place: u8,
        valid: u16,
    },
    /// A change of a replica's records.
    Change {
        chunk: ChunkNo,
        replica: u8,
    },
    /// A flush or guard of a replica.
    Replica,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LocationStep {
    Create,
    Map,
    Flush,
    Guard,
}

/// What a request of a resync is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Digest {
        replica: u8,
    },
    /// A map or a summary.
    Summary {
        replica: u8,
    },
    Read {
        replica: u8,
        extent: u8,
        first: u8,
        count: u8,
    },
    /// A read of an extent into this place of the resync's memory, to compare its bytes.
    Compare {
        replica: u8,
        place: u8,
    },
    /// A read for the hash pass.
    Hash {
        replica: u8,
        extent: u8,
    },
    Merge {
        replica: u8,
    },
    Install {
        replica: u8,
    },
    Flush {
        replica: u8,
        covers: u64,
    },
    Settle {
        replica: u8,
    },
    GiveUp {
        replica: u8,
    },
}

impl Step {
    pub(crate) fn replica(self) -> u8 {
        match self {
            Step::Digest { replica }
            | Step::Summary { replica }
            | Step::Read { replica, .. }
            | Step::Compare { replica, .. }
            | Step::Hash { replica, .. }
            | Step::Merge { replica }
            | Step::Install { replica }
            | Step::Flush { replica, .. }
            | Step::Settle { replica }
            | Step::GiveUp { replica } => replica,
        }
    }

    /// Whether it may change the replica.
    pub(crate) fn changes(self) -> bool {
        matches!(
            self,
            Step::Merge { .. } | Step::Install { .. } | Step::Settle { .. } | Step::GiveUp { .. }
        )
    }
}

/// A request that is outstanding, or held back while the generation changes (`versions`).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pending {
    /// Reuse counter of the table entry, see [`Requests::add`].
    pub(crate) turn: u16,
    pub(crate) disk: u16,
    /// The generation in which the request was made. Only seals need it.
    pub(crate) generation: Generation,
    /// Incarnation of the replica it is for.
    pub(crate) incarnation: u32,
    pub(crate) purpose: Purpose,
    /// When it was sent.
    pub(crate) at: u64,
}

/// The low bits of a request id hold the table index; the others hold the reuse counter.
const PLACE_BITS: u32 = 20;
const TURN_MAX: u16 = (1 << (u32::BITS - PLACE_BITS)) - 1;

#[derive(Debug, Default)]
pub(crate) struct Requests(Slab<u32, Pending>);

fn place(id: RequestId) -> u32 {
    id.0 & ((1 << PLACE_BITS) - 1)
}

impl Requests {
    /// Adds a request and increments the reuse counter of its entry.
    #[inline(always)]
    pub(crate) fn add(&mut self, pending: Pending) -> RequestId {
        let at = self.0.take();
        assert!(at < 1 << PLACE_BITS, "requests are bounded by the pieces");
        let turn = self.0[at].turn.wrapping_add(1) & TURN_MAX;
        self.0[at] = Pending { turn, ..pending };
        RequestId(u32::from(turn) << PLACE_BITS | at)
    }

    /// The table index of the request, unless it has ended.
    #[inline]
    pub(crate) fn find(&self, id: RequestId) -> Option<u32> {
        let at = place(id);
        (self.0.is_used(at) && u32::from(self.0[at].turn) == id.0 >> PLACE_BITS).then_some(at)
    }

    /// The request with this id, which must still be pending.
    #[inline]
    pub(crate) fn named(&mut self, id: RequestId) -> &mut Pending {
        &mut self.0[place(id)]
    }

    /// The request at a table index, if any.
    #[inline]
    pub(crate) fn get(&self, at: u32) -> Option<&Pending> {
        self.0.is_used(at).then(|| &self.0[at])
    }

    #[inline]
    pub(crate) fn end(&mut self, at: u32) -> Pending {
        self.0.give(at);
        self.0[at]
    }

    /// The exclusive upper bound of table indexes.
    pub(crate) fn places(&self) -> u32 {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.live() == 0
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Pending> {
        (0..self.0.len()).filter_map(|at| self.get(at))
    }

    /// Detaches the outstanding edge reads from a piece that releases its pair of edge blocks.
    pub(crate) fn make_late(&mut self, piece: PieceId, pair: u16) {
        for at in 0..self.0.len() {
            if self.0.is_used(at)
                && matches!(self.0[at].purpose, Purpose::Edge { piece: of, .. } | Purpose::Base { piece: of, .. } if of == piece)
            {
                self.0[at].purpose = Purpose::LateEdge { pair };
            }
        }
    }
}
