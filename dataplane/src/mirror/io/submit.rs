//! Starts guest operations: splits each into pieces, which lock their blocks and are sent to the replicas.
//!
//! A piece lies in one extent, and ends when every required replica has answered. The required set is recomputed
//! whenever a replica changes, so a lost replica delays a piece exactly until the control state has dropped it.

use crate::geometry::Piece as Place;
use crate::ids::{BLOCK, block_mask};
use crate::memory::Payload;
use crate::mirror::parts::edge_memory::{HEAD, TAIL};
use crate::mirror::parts::index::{ChunkNo, PieceId};
use crate::mirror::parts::piece::{Op, Piece, PieceKind, Stage};
use crate::mirror::{Effect, Mirror, OpError, OpId, OpKind, Phase, WINDOW};
use crate::replica::copy_crcs;

/// Limit of bytes of a read or write.
const LEN_MAX: u64 = 1 << 20;

impl Mirror {
    /// Begins an operation on bytes `offset..offset + len` of the volume.
    ///
    /// Reads and writes are at most 1 MiB. Reads are whole blocks. For a write, `data` is private memory that covers
    /// all blocks touched, with the guest's bytes at their offset. `crcs` has one checksum per block; those of
    /// unaligned edge blocks are ignored. An operation that breaks these rules fails with [`OpError::Invalid`]. Passing
    /// an id that is in use is a bug in the caller.
    #[allow(clippy::too_many_arguments)]
    pub fn submit(
        &mut self,
        id: OpId,
        kind: OpKind,
        offset: u64,
        len: u64,
        data: Payload,
        crcs: &[u32],
        out: &mut Vec<Effect>,
    ) {
        let op = id.0;
        assert!(
            self.ops.is_free(op, self.limits.ops),
            "operation ids are dense and unique"
        );
        let block = BLOCK as u64;
        let (aligned, end) = (
            offset.is_multiple_of(block) && len.is_multiple_of(block),
            offset.saturating_add(len),
        );
        let valid = match kind {
            OpKind::Read => aligned && len <= LEN_MAX,
            OpKind::Write => {
                offset.is_multiple_of(512)
                    && len.is_multiple_of(512)
                    && len <= LEN_MAX
                    && crcs.len() as u64 >= end.div_ceil(block) - offset / block
            }
            OpKind::Zero { unmap } => unmap || aligned,
            OpKind::Discard | OpKind::Flush => true,
        };
        if !valid || kind != OpKind::Flush && end > self.config.size {
            return done(id, Err(OpError::Invalid), out);
        }
        if !matches!(self.phase, Phase::New | Phase::Attaching | Phase::Serving) {
            return done(id, Err(OpError::Gone), out);
        }
        let (first, last) = match kind {
            OpKind::Zero { .. } | OpKind::Discard => (offset.div_ceil(block), end / block),
            _ => (offset / block, end.div_ceil(block)),
        };
        if kind != OpKind::Flush && first >= last {
            return done(id, Ok(()), out);
        }
        let begun = Op {
            kind,
            data,
            first,
            next: first,
            end: last,
            head: kind == OpKind::Write && !offset.is_multiple_of(block),
            tail: kind == OpKind::Write && !end.is_multiple_of(block),
            progress: self.now,
            ..Op::default()
        };
        self.ops.begin(op, begun);
        if kind == OpKind::Flush {
            self.ops[op as usize].left = 1;
            self.submit_flush(op, out);
        } else {
            self.feed(op, crcs);
        }
        self.pump(out);
    }

    /// Sets the kind of the checksums that [`Mirror::submit`] gets from now on. A node keeps the default, CRC-32U. The simulators
    /// also write CRC-32C, because old disks have such blocks, which the mirror must read, compare and repair.
    pub fn use_crc(&mut self, crc: crate::checksum::Crc) {
        self.ops.crc = crc;
    }

    /// Splits further pieces off the operation, until `WINDOW` are in flight.
    #[inline(always)]
    pub(super) fn feed(&mut self, id: u32, crcs: &[u32]) {
        let first = self.ops[id as usize].next;
        while self.ops[id as usize].left < WINDOW {
            let op = &mut self.ops[id as usize];
            if op.next >= op.end || op.result.is_some() {
                op.next = op.end;
                return;
            }
            self.split_off(id, first, crcs);
        }
    }

    /// Starts the next piece of an operation. `crcs` begin with the block `first`.
    #[inline(never)]
    fn split_off(&mut self, id: u32, first: u64, crcs: &[u32]) {
        let op = &mut self.ops[id as usize];
        let place: Place = self.config.geometry.piece(op.next, op.end - op.next);
        let from = (op.next - first) as usize;
        let begins = op.next == first;
        op.next += u64::from(place.count);
        op.left += 1;
        let ends = op.next == op.end;
        // One unaligned block is its own head and tail: the driver completes both sides from the head.
        let single = begins && ends && place.count == 1;
        let mut edges = 0;
        if op.kind == OpKind::Write {
            edges |= if begins && (op.head || single && op.tail) {
                HEAD
            } else {
                0
            };
            edges |= if ends && op.tail && !single { TAIL } else { 0 };
        }
        let kind = match op.kind {
            OpKind::Read => PieceKind::Read,
            OpKind::Write => PieceKind::Write,
            OpKind::Zero { .. } | OpKind::Discard | OpKind::Flush => PieceKind::Zero,
        };
        let piece_id = self.pieces.take();
        let chunk_no = ChunkNo(place.chunk);
        self.load(chunk_no);
        let chunk = &mut self.chunks[chunk_no];
        chunk.pieces += 1;
        if !chunk.ready {
            // An operation now waits for the chunk, which raises its priority.
            self.touch(chunk_no);
        }
        let piece = &mut self.pieces[piece_id];
        *piece = Piece {
            op: id,
            chunk: chunk_no,
            extent: place.extent,
            first: place.first,
            count: place.count,
            kind,
            skip: (from * BLOCK) as u32,
            edges,
            bad: block_mask(place.first, place.count),
            ..Piece::default()
        };
        if kind == PieceKind::Write {
            let (at, n) = (usize::from(place.first), usize::from(place.count));
            copy_crcs(&mut piece.crcs[at..at + n], &crcs[from..from + n]);
            piece.crc = self.ops.crc;
        }
        self.enter(piece_id);
    }

    /// Starts the I/O of a piece that holds its blocks.
    pub(in crate::mirror) fn run(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        if self.pieces[piece_id].stage != Stage::Ready {
            return;
        }
        if matches!(self.phase, Phase::Fenced | Phase::Failed) {
            return self.finish(piece_id, Some(OpError::Gone), out);
        }
        let (chunk_no, region) = self.pieces[piece_id].place();
        if self.is_withheld(chunk_no) {
            return self.finish(piece_id, Some(OpError::Io), out);
        }
        if !self.chunks[chunk_no].ready {
            // The replicas were lost and came back since the piece took its blocks.
            self.step_back(piece_id);
            return self.recheck_region(chunk_no, region);
        }
        let piece = &mut self.pieces[piece_id];
        match piece.kind {
            PieceKind::Read => {
                piece.stage = Stage::Sent;
                if piece.level > 0 || piece.absent != 0 {
                    // The piece was requeued, so its blocks may have been written meanwhile.
                    piece.start_over();
                    piece.bad = block_mask(piece.first, piece.count);
                }
                if self.coding.is_on {
                    self.skip_mirror(piece_id, out);
                }
                self.send_read(piece_id, out);
            }
            PieceKind::Write if piece.edges != 0 => self.read_edges(piece_id, out),
            PieceKind::Write | PieceKind::Zero => {
                piece.stage = Stage::Sent;
                if (piece.kind == PieceKind::Write || self.admit_zeros(piece_id, out))
                    && (!self.coding.is_on || self.admit_write(piece_id, out))
                {
                    self.send_write(piece_id, out);
                }
            }
        }
    }
}

fn done(op: OpId, result: Result<(), OpError>, out: &mut Vec<Effect>) {
    out.push(Effect::Done {
        op,
        result,
        released: true,
    });
}
