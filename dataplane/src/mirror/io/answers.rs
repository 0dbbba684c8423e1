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
    pub(super) fn span(&self, piece_id: PieceId, replica: u8) -> Span {
        let piece = &self.pieces[piece_id];
        Span {
            chunk: self.chunk_ref(piece.chunk, replica),
            extent: piece.extent,
            first: piece.first,
            count: piece.count,
        }
    }

    #[inline]
    pub(in crate::mirror) fn piece_data(&self, piece_id: PieceId) -> Payload {
        let piece = &self.pieces[piece_id];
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
        let (piece_id, replica) = match pending.purpose {
            Purpose::Piece { piece, replica } | Purpose::Edge { piece, replica, .. } => (piece, replica),
            _ => return,
        };
        let bit = 1 << replica;
        let chunk_no = self.pieces[piece_id].chunk;
        let present = self.chunks[chunk_no].replicas[usize::from(replica)].incarnation == pending.incarnation;
        let piece = &mut self.pieces[piece_id];
        piece.end_request();
        if present {
            piece.sent &= !bit;
        }
        if let Some(Reply::Refused(status)) = reply {
            self.refused(chunk_no, replica, pending.incarnation, status, piece_id, out);
        }
        if self.pieces[piece_id].stage == Stage::Ended {
            self.sync_queue.resyncs_due = true; // A resync may be waiting for this request to end.
            return self.piece_released(piece_id, out);
        }
        if let Purpose::Edge { edge, .. } = pending.purpose {
            return match reply {
                Some(Reply::Read { lost: 1.., .. }) if self.seeks_in_stripes(piece_id, edge.into()) => {
                    self.edge_reply(piece_id, edge, (false, true, false), out)
                }
                Some(Reply::Read {
                    holes, absent, bad, ..
                }) => {
                    self.edge_reply(piece_id, edge, (holes != 0, absent != 0, bad != 0), out);
                }
                _ => {
                    // As for a read below: the replica is unreachable, but its block may be intact.
                    self.pieces[piece_id].tried &= !bit;
                    self.edge_reply(piece_id, edge, (false, false, true), out);
                }
            };
        }
        match (self.pieces[piece_id].kind, reply) {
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
                    return self.read_reply(piece_id, (holes, absent, bad, lost), out);
                }
                self.recheck_piece(piece_id, out);
            }
            (PieceKind::Read, _) => {
                // The replica is unreachable, but its blocks may be intact. It may be tried again when it returns.
                self.pieces[piece_id].tried &= !bit;
                self.recheck_piece(piece_id, out);
            }
            (_, Some(reply @ (Reply::Done | Reply::Durable))) => {
                let disk_no = usize::from(pending.disk);
                // The answer says nothing about earlier writes.
                let was_flushed = self.disks[disk_no].is_flushed(u64::MAX);
                self.count_write(&pending, chunk_no, replica);
                if reply == Reply::Durable && was_flushed {
                    self.flushed_to(disk_no, self.flushes.seq());
                }
                let mut bytes = u64::from(self.pieces[piece_id].count) * BLOCK as u64;
                if self.pieces[piece_id].kind == PieceKind::Zero {
                    self.pieces[piece_id].has_zeroed |= reply == Reply::Done;
                    // Zeros take little room in the cache of a disk.
                    bytes = BLOCK as u64;
                }
                self.count_unstable(bytes, out);
                if present && self.chunks[chunk_no].lost & bit == 0 {
                    let piece = &mut self.pieces[piece_id];
                    piece.acked |= bit;
                    piece.need &= !bit;
                }
                self.settle(piece_id, out);
            }
            _ => self.settle(piece_id, out),
        }
    }

    fn refused(
        &mut self,
        chunk_no: ChunkNo,
        replica: u8,
        incarnation: u32,
        status: Status,
        piece_id: PieceId,
        out: &mut Vec<Effect>,
    ) {
        if status == Status::NoSpace
            && self.chunks[chunk_no].replicas[usize::from(replica)].incarnation == incarnation
        {
            self.pieces[piece_id].no_space |= 1 << replica;
            return;
        }
        self.replica_refused(chunk_no, replica, incarnation, status, out);
    }

    /// Clears a replica from the masks of all pieces, so that its replies do not count for the next one with its number.
    pub(in crate::mirror) fn forget_replica(&mut self, chunk_no: ChunkNo, replica: usize) {
        if self.chunks[chunk_no].pieces == 0 {
            return;
        }
        for piece_id in self.pieces.ids() {
            let piece = &mut self.pieces[piece_id];
            if piece.chunk != chunk_no {
                continue;
            }
            for mask in [
                &mut piece.need,
                &mut piece.sent,
                &mut piece.acked,
                &mut piece.no_space,
                &mut piece.tried,
            ] {
                *mask &= !(1 << replica);
            }
        }
    }
}
