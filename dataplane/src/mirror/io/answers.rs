//! Handles the replies to the requests of a piece.

use crate::ids::BLOCK;
use crate::memory::Payload;
use crate::mirror::parts::index::{ChunkNo, PieceId};
use crate::mirror::parts::piece::{PieceKind, Stage};
use crate::mirror::parts::requests::{Pending, Purpose};
use crate::mirror::{Effect, Mirror};
use crate::replica::{Reply, Span, Status};

impl Mirror {
    #[inline]
    pub(super) fn span(&self, p: PieceId, slot: u8) -> Span {
        let piece = &self.pieces[p];
        Span {
            chunk: self.chunk_ref(piece.chunk, slot),
            extent: piece.extent,
            first: piece.first,
            count: piece.count,
        }
    }

    #[inline]
    pub(in crate::mirror) fn piece_data(&self, p: PieceId) -> Payload {
        let piece = &self.pieces[p];
        self.ops[piece.op as usize].data.advance(piece.skip as usize)
    }

    /// Handles the end of a piece's request. `reply` is `None` if the disk is gone.
    #[inline(always)]
    pub(in crate::mirror) fn piece_reply(
        &mut self,
        pending: Pending,
        reply: Option<Reply>,
        out: &mut Vec<Effect>,
    ) {
        let (p, slot) = match pending.purpose {
            Purpose::Piece { piece, slot } | Purpose::Edge { piece, slot, .. } => (piece, slot),
            _ => return,
        };
        let bit = 1 << slot;
        let c = self.pieces[p].chunk;
        let present = self.chunks[c].slots[usize::from(slot)].incarnation == pending.incarnation;
        let piece = &mut self.pieces[p];
        piece.out -= 1;
        if present {
            piece.sent &= !bit;
        }
        if let Some(Reply::Refused(status)) = reply {
            self.refused(c, slot, pending.incarnation, status, p, out);
        }
        if self.pieces[p].stage == Stage::Ended {
            self.sync_queue.tasks_due = true; // A resync task may be waiting for this request to end.
            return self.piece_released(p, out);
        }
        if let Purpose::Edge { edge, .. } = pending.purpose {
            return match reply {
                Some(Reply::Read { lost: 1.., .. }) if self.seeks_in_stripes(p, edge.into()) => {
                    self.edge_reply(p, edge, (false, true, false), out)
                }
                Some(Reply::Read {
                    holes, absent, bad, ..
                }) => {
                    self.edge_reply(p, edge, (holes != 0, absent != 0, bad != 0), out);
                }
                _ => {
                    // As for a read below: the replica is unreachable, but its block may be intact.
                    self.pieces[p].tried &= !bit;
                    self.edge_reply(p, edge, (false, false, true), out);
                }
            };
        }
        match (self.pieces[p].kind, reply) {
            (
                PieceKind::Read,
                Some(Reply::Read {
                    holes,
                    absent,
                    bad,
                    lost,
                    ..
                }),
            ) => {
                if present {
                    return self.read_reply(p, (holes, absent, bad, lost), out);
                }
                self.recheck_piece(p, out);
            }
            (PieceKind::Read, _) => {
                // The replica is unreachable, but its blocks may be intact. It may be tried again when it returns.
                self.pieces[p].tried &= !bit;
                self.recheck_piece(p, out);
            }
            (_, Some(reply @ (Reply::Done | Reply::Durable))) => {
                let d = usize::from(pending.disk);
                // The answer says nothing about earlier writes.
                let was_flushed = self.disks[d].is_flushed(u64::MAX);
                self.count_write(&pending, c, slot);
                if reply == Reply::Durable && was_flushed {
                    self.flushed_to(d, self.flushes.seq());
                }
                let mut bytes = u64::from(self.pieces[p].count) * BLOCK as u64;
                if self.pieces[p].kind == PieceKind::Zero {
                    self.pieces[p].has_zeroed |= reply == Reply::Done;
                    // Zeros take little room in the cache of a disk.
                    bytes = BLOCK as u64;
                }
                self.count_unstable(bytes, out);
                if present && self.chunks[c].lost & bit == 0 {
                    let piece = &mut self.pieces[p];
                    piece.acked |= bit;
                    piece.need &= !bit;
                }
                self.settle(p, out);
            }
            _ => self.settle(p, out),
        }
    }

    fn refused(
        &mut self,
        c: ChunkNo,
        slot: u8,
        incarnation: u32,
        status: Status,
        p: PieceId,
        out: &mut Vec<Effect>,
    ) {
        if status == Status::NoSpace && self.chunks[c].slots[usize::from(slot)].incarnation == incarnation {
            self.pieces[p].no_space |= 1 << slot;
            return;
        }
        self.slot_refused(c, slot, incarnation, status, out);
    }

    /// Clears a slot from the masks of all pieces, so that replies of its former replica do not count for the new one.
    pub(in crate::mirror) fn forget_slot(&mut self, c: ChunkNo, slot: usize) {
        if self.chunks[c].pieces == 0 {
            return;
        }
        for p in self.pieces.ids() {
            let piece = &mut self.pieces[p];
            if piece.chunk != c {
                continue;
            }
            for mask in [
                &mut piece.need,
                &mut piece.sent,
                &mut piece.acked,
                &mut piece.no_space,
                &mut piece.tried,
            ] {
                *mask &= !(1 << slot);
            }
        }
    }
}
