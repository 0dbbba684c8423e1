//! The state of in-flight operations and their pieces.
//!
//! An operation is split into pieces, each within one extent. An operation is identified by its id, a piece by its
//! index in the table.

use std::ops::{Deref, DerefMut};

use super::edge_memory::NO_PAIR;
use super::index::{ChunkNo, PieceId};
use super::types::{OpError, OpKind};
use crate::checksum::Crc;
use crate::ids::{BlockMask, EXTENTS_PER_REGION, Version};
use crate::memory::Payload;
use crate::replica::Crcs;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PieceKind {
    #[default]
    Read,
    Write,
    Zero,
}

/// The processing stage of a piece. Each step asserts the stage that it needs, also in a release: a piece that takes a step twice or
/// out of turn could unlock the blocks of another, or answer an operation whose memory a disk still uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Queued for the blocks of its extent.
    #[default]
    Waiting,
    /// Holds its blocks and is runnable.
    Ready,
    /// Waits for edge memory.
    EdgeWait,
    /// Its edges are being read.
    EdgeRead,
    /// The driver merges its edges.
    Merging,
    /// Its requests are at the replicas.
    Sent,
    /// Read without a lease. Every required replica must confirm the owner's generation.
    Confirming,
    /// Written, and waits for a flush of the only remaining replica.
    Flushing,
    /// Finished, but with outstanding requests.
    Ended,
}

/// What one replica or column says about the blocks that a piece has `asked` it for. The masks are those of `Reply::Read`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Found {
    pub(crate) asked: BlockMask,
    pub(crate) holes: BlockMask,
    pub(crate) absent: BlockMask,
    pub(crate) bad: BlockMask,
    pub(crate) lost: BlockMask,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Piece {
    /// The operation that it is a part of.
    pub(crate) op: u32,
    pub(crate) chunk: ChunkNo,
    pub(crate) extent: u16,
    /// Its first block in the extent, and the number of its blocks.
    pub(crate) first: u8,
    pub(crate) count: u8,
    pub(crate) kind: PieceKind,
    pub(crate) stage: Stage,
    /// Replicas whose answer is required and missing.
    pub(crate) need: u8,
    /// Replicas with an outstanding request.
    pub(crate) sent: u8,
    /// Replicas that have acknowledged it.
    pub(crate) acked: u8,
    /// Replicas that had no space for it.
    pub(crate) no_space: u8,
    /// Number of outstanding requests, including those to replicas that were replaced.
    pub(crate) out: u8,
    /// Replicas that a read was tried at.
    pub(crate) tried: u8,
    pub(crate) bad: BlockMask,
    pub(crate) lost: BlockMask,
    /// The blocks, or for a write the edges, that were absent at this level.
    pub(crate) absent: BlockMask,
    /// What is read: 0 the volume's replicas, 1 its columns, 2 the replicas of its base, 3 the columns of that, and so on.
    pub(crate) level: u8,
    /// The replicas of that base which have refused since the last tick.
    pub(crate) refused: u8,
    /// The replies so far to its reads above level 0. `None` if one was refused.
    pub(crate) found: Option<Found>,
    /// The decoder that reads for it.
    pub(crate) decoder: Option<u8>,
    /// The base may have lifted the blocks since its replica was asked.
    pub(crate) is_outdated: bool,
    /// The columns of a base could not give the blocks once, or no replica had a slot for a discard.
    pub(crate) has_failed: bool,
    /// The blocks or edges that a mirror has lost, and that are looked for in its stripes.
    pub(crate) sought: BlockMask,
    /// Its zeros have to hide a stripe.
    pub(crate) covers: bool,
    /// It is a discard that hides older records.
    pub(crate) hides: bool,
    /// A replica was changed by its zeros.
    pub(crate) has_zeroed: bool,
    /// The epoch that it was last sent with.
    pub(crate) epoch: Version,
    /// The piece has already triggered a resync of its region, because no in-sync replica could read its blocks.
    pub(crate) compared: bool,
    /// Requeue the piece once it has no outstanding requests.
    pub(crate) again: bool,
    pub(crate) version: Version,
    /// The first version that it was sent with, see `write_order`.
    pub(crate) since: Version,
    pub(crate) crcs: Crcs,
    pub(crate) crc: Crc,
    /// Bytes of the operation's payload before this piece.
    pub(crate) skip: u32,
    /// The `seq` that `flush_disk` has to flush first.
    pub(crate) want: u64,
    pub(crate) flush_disk: u16,
    pub(crate) edges: u8,
    pub(crate) edges_left: u8,
    /// Its pair of blocks in `EdgeMemory`.
    pub(crate) edge_pair: u16,
    /// Identifies the current round of confirmations, so that replies to earlier rounds are ignored.
    pub(crate) turn: u32,
    pub(crate) next: PieceId,
    pub(crate) older: PieceId,
    pub(crate) newer: PieceId,
}

impl Piece {
    /// Panics unless the piece is at one of these stages.
    #[inline(always)]
    #[track_caller]
    pub(crate) fn assert_stage(&self, stages: &[Stage]) {
        if !stages.contains(&self.stage) {
            self.out_of_turn();
        }
    }

    #[cold]
    #[inline(never)]
    #[track_caller]
    fn out_of_turn(&self) -> ! {
        panic!("a piece takes a step that its stage does not allow: {self:?}")
    }

    /// Counts the end of one of its requests.
    #[inline(always)]
    pub(crate) fn end_request(&mut self) {
        assert!(self.out > 0, "a piece that gets a reply has a request");
        self.out -= 1;
    }

    /// Its chunk and region.
    #[inline]
    pub(crate) fn place(&self) -> (ChunkNo, u8) {
        let region = usize::from(self.extent) / EXTENTS_PER_REGION;
        (self.chunk, region as u8)
    }

    /// Whether the piece is a write that covers only part of a block.
    pub(crate) fn has_edges(&self) -> bool {
        self.edges != 0
    }

    /// The index of the base at its level.
    pub(crate) fn base(&self) -> Option<usize> {
        usize::from(self.level / 2).checked_sub(1)
    }

    /// Whether it waits for data from a column.
    pub(crate) fn reads_columns(&self) -> bool {
        self.level % 2 == 1 && self.reads()
    }

    /// Lets it read from the top.
    pub(crate) fn start_over(&mut self) {
        (self.level, self.absent, self.tried, self.refused) = (0, 0, 0, 0);
        (self.decoder, self.is_outdated, self.sought) = (None, false, 0);
    }

    /// Whether the piece waits for data from a replica.
    pub(crate) fn reads(&self) -> bool {
        self.stage == Stage::EdgeRead || self.stage == Stage::Sent && self.kind == PieceKind::Read
    }
}

impl Default for Piece {
    fn default() -> Self {
        Piece {
            op: 0,
            chunk: ChunkNo::FIRST,
            extent: 0,
            first: 0,
            count: 1,
            kind: PieceKind::Read,
            stage: Stage::Waiting,
            need: 0,
            sent: 0,
            acked: 0,
            no_space: 0,
            out: 0,
            tried: 0,
            bad: 0,
            lost: 0,
            absent: 0,
            level: 0,
            refused: 0,
            found: None,
            decoder: None,
            is_outdated: false,
            has_failed: false,
            sought: 0,
            covers: false,
            hides: false,
            has_zeroed: false,
            epoch: Version::ZERO,
            compared: false,
            again: false,
            version: Version::ZERO,
            since: Version::ZERO,
            crcs: [0; 16],
            crc: Crc::U,
            skip: 0,
            want: 0,
            flush_disk: 0,
            edges: 0,
            edges_left: 0,
            edge_pair: NO_PAIR,
            turn: 0,
            next: PieceId::NONE,
            older: PieceId::NONE,
            newer: PieceId::NONE,
        }
    }
}

/// An operation. It is `live` until it is answered and its memory is free.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Op {
    pub(crate) live: bool,
    pub(crate) answered: bool,
    pub(crate) kind: OpKind,
    pub(crate) data: Payload,
    /// Its first block in the volume.
    pub(crate) first: u64,
    /// The blocks of the volume that are not cut into pieces yet.
    pub(crate) next: u64,
    pub(crate) end: u64,
    pub(crate) head: bool,
    pub(crate) tail: bool,
    pub(crate) result: Option<OpError>,
    /// Number of pieces in flight (`left`), and of finished pieces with outstanding requests (`held`).
    pub(crate) left: u32,
    pub(crate) held: u32,
    /// When it last made progress.
    pub(crate) progress: u64,
}

impl Op {
    /// Whether the operation is live and not answered yet.
    pub(crate) fn waits(&self) -> bool {
        self.live && !self.answered
    }
}

impl Default for Op {
    fn default() -> Self {
        Op {
            live: false,
            answered: false,
            kind: OpKind::Flush,
            data: Payload::NONE,
            first: 0,
            next: 0,
            end: 0,
            head: false,
            tail: false,
            result: None,
            left: 0,
            held: 0,
            progress: 0,
        }
    }
}

/// The operations, indexed by id. The table grows with the peak number of concurrent operations.
#[derive(Debug)]
pub(crate) struct Ops {
    list: Vec<Op>,
    live: u32,
    /// The kind of the checksums of new writes.
    pub(crate) crc: Crc,
}

impl Default for Ops {
    fn default() -> Self {
        Ops {
            list: Vec::new(),
            live: 0,
            crc: Crc::U,
        }
    }
}

impl Ops {
    /// Number of operations that are unanswered or whose memory is still in use.
    pub(crate) fn live(&self) -> u32 {
        self.live
    }

    /// Whether the id names no operation, and is below `max`.
    #[inline]
    pub(crate) fn is_free(&self, id: u32, max: u32) -> bool {
        id < max && self.list.get(id as usize).is_none_or(|op| !op.live)
    }

    #[inline]
    pub(crate) fn begin(&mut self, id: u32, op: Op) {
        if id as usize >= self.list.len() {
            let more = (id as usize + 1).next_power_of_two();
            self.list.resize_with(more, Op::default);
        }
        self.list[id as usize] = Op { live: true, ..op };
        self.live += 1;
    }

    /// Frees the id of an operation that is answered and whose memory is no longer in use.
    #[inline]
    pub(crate) fn end(&mut self, id: u32) {
        self.list[id as usize].live = false;
        self.live -= 1;
    }
}

impl Deref for Ops {
    type Target = [Op];
    fn deref(&self) -> &[Op] {
        &self.list
    }
}

impl DerefMut for Ops {
    fn deref_mut(&mut self) -> &mut [Op] {
        &mut self.list
    }
}
