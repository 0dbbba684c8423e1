//! A write is sent to all required replicas and completes when all have it. It is resent if a lost replica returns.

use crate::ids::Version;
use crate::mirror::parts::chunk::ReplicaFault;
use crate::mirror::parts::index::PieceId;
use crate::mirror::parts::piece::{PieceKind, Stage};
use crate::mirror::parts::requests::Purpose;
use crate::mirror::{Effect, Mirror, OpError, OpKind};
use crate::planted::{self, Bug};
use crate::replica::{Cover, Request};

impl Mirror {
    pub(super) fn send_write(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        self.pieces[piece_id].assert_stage(&[Stage::Sent]);
        let (chunk, region) = self.pieces[piece_id].place();
        let chunk = &mut self.chunks[chunk];
        let (need, send) = chunk.targets(region);
        chunk.shortcut.untouched &= !(u64::from(!planted::on(Bug::SummaryIgnoresWrite)) << region);
        self.pieces[piece_id].need = need;
        self.send_to(piece_id, send, out);
        if send == 0 {
            self.settle(piece_id, out);
        }
    }

    #[inline(always)]
    fn epoch_of(&self, piece_id: PieceId) -> Version {
        if self.coding.is_on {
            self.coded_epoch(piece_id)
        } else {
            self.epoch
        }
    }

    fn send_to(&mut self, piece_id: PieceId, replicas: u8, out: &mut Vec<Effect>) {
        if replicas == 0 {
            return;
        }
        if self.pieces[piece_id].version == Version::ZERO {
            self.pieces[piece_id].version = self.next_version(out);
            self.pieces[piece_id].epoch = self.epoch_of(piece_id);
            self.writes.add(&mut self.pieces, piece_id);
        }
        let data = self.piece_data(piece_id);
        let mut left = replicas;
        while left != 0 {
            let replica = left.trailing_zeros() as u8;
            left &= left - 1;
            let span = self.span(piece_id, replica);
            let piece = &mut self.pieces[piece_id];
            piece.sent |= 1 << replica;
            piece.out += 1;
            let request = if piece.kind == PieceKind::Zero {
                Request::Zero {
                    span,
                    version: piece.version,
                    epoch: match planted::on(Bug::DiscardBelowCut)
                        && self.ops[piece.op as usize].kind == OpKind::Discard
                    {
                        true => Version::ZERO,
                        false => piece.epoch,
                    },
                    cover: match self.ops[piece.op as usize].kind {
                        _ if piece.epoch == Version::ZERO => Cover::Data,
                        OpKind::Zero { .. } if piece.covers => Cover::Stripe,
                        _ if piece.covers => Cover::Base,
                        OpKind::Discard if piece.hides => Cover::Data,
                        OpKind::Discard => Cover::Nothing,
                        _ if self.config.history.has_base && !planted::on(Bug::ZeroIsAbsent) => Cover::Base,
                        _ => Cover::Data,
                    },
                }
            } else {
                Request::Write {
                    span,
                    version: piece.version,
                    epoch: piece.epoch,
                    crcs: piece.crcs,
                    crc: piece.crc,
                    data,
                }
            };
            let chunk = piece.chunk;
            self.send_replica(
                chunk,
                replica,
                Purpose::Piece {
                    piece: piece_id,
                    replica,
                },
                request,
                out,
            );
        }
    }

    /// Completes, fails or resends a write after replies arrived or replicas changed.
    pub(super) fn settle(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        if self.pieces[piece_id].stage != Stage::Sent || self.pieces[piece_id].kind == PieceKind::Read {
            return;
        }
        let (chunk_no, region) = self.pieces[piece_id].place();
        let (required, _) = self.chunks[chunk_no].targets(region);
        let chunk = &self.chunks[chunk_no];
        let (lost, in_sync, pending) = (chunk.lost, chunk.in_sync, chunk.pending);
        let counts = in_sync | pending | chunk.active;
        let piece = &mut self.pieces[piece_id];
        piece.need &= required;
        if piece.acked & required == 0 {
            // All required replicas may have been replaced by others that lack the write.
            piece.need = required;
        }
        if planted::on(Bug::AckAtFirst) && piece.acked & in_sync != 0 {
            piece.need = 0;
        }
        if planted::on(Bug::AckBeforeCommit) && piece.acked != 0 {
            piece.need &= !lost;
        }
        if piece.need == 0 && required != 0 {
            if !self.stamping.may_wait || !self.write_awaits_stamp(piece_id) {
                self.written(piece_id, out);
            }
            return;
        }
        if piece.sent & counts & !lost != 0 {
            return;
        }
        let epoch = self.epoch_of(piece_id);
        let piece = &mut self.pieces[piece_id];
        // A write that is sent again in another epoch reaches another record, and only some replicas have it in the first.
        let is_due = piece.need & !lost & !piece.no_space != 0;
        let crosses =
            piece.since != Version::ZERO && piece.epoch != epoch && !planted::on(Bug::ResendCrossesCut);
        if piece.again || is_due && crosses {
            // The piece has outstanding requests only at lost disks, and is resent when its chunk is ready. Its region
            // needs a resync, because some replicas may have the write and the retry may fail.
            (piece.again, piece.need, piece.acked, piece.no_space) = (false, 0, 0, 0);
            if piece.since != Version::ZERO {
                self.interrupt_write(piece_id);
            }
            self.writes.remove(&mut self.pieces, piece_id);
            self.step_back(piece_id);
            self.recheck_region(chunk_no, region);
            return;
        }
        let refused = piece.no_space & piece.need;
        if refused != 0 && piece.need & !refused & lost == 0 {
            // A replica whose promotion is undecided counts as in sync, because the promotion may already be committed.
            let have = piece.acked & (in_sync | pending);
            if have != 0 {
                // Drop the full replicas only if a trusted in-sync replica has the write. If the replica with the write
                // is lost or its promotion is undecided, the control state may still drop that one instead.
                let (holds, fulls) = (have & in_sync & !lost, refused & !lost);
                if holds != 0 && fulls != 0 {
                    self.lose_replicas(chunk_no, fulls, ReplicaFault::NoSpace);
                }
                return;
            }
            if piece.need == refused {
                // No in-sync replica has room, and none was modified. If a rebuilding replica accepted the write, its
                // region is copied again.
                let acked = piece.acked;
                if acked != 0 {
                    self.unclean(chunk_no, acked, region);
                    self.recheck_region(chunk_no, region);
                }
                if self.ops[self.pieces[piece_id].op as usize].kind == OpKind::Discard {
                    return self.discard_refused(piece_id, out);
                }
                if self.expects_room() {
                    return self.wait_for_room(piece_id);
                }
                return self.finish(piece_id, Some(OpError::NoSpace), out);
            }
        }
        let missing = piece.need & !lost & !piece.no_space;
        if missing != 0 {
            // A replica has returned, so resend the write to all replicas with a new version. With the old version it
            // could follow a newer write to other blocks of the extent, and the replicas' versions would differ.
            // `write_order` keeps the first version, because some replica may have only that.
            (piece.acked, piece.no_space, piece.version) = (0, 0, Version::ZERO);
            self.send_write(piece_id, out);
        }
    }

    fn written(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        self.pieces[piece_id].assert_stage(&[Stage::Sent]);
        let (chunk_no, region) = self.pieces[piece_id].place();
        if self.pieces[piece_id].kind == PieceKind::Zero && self.chunks[chunk_no].given_up >> region & 1 != 0
        {
            // This may have been the region's last lost block. Zeroed blocks occupy space until a comparison removes
            // the given-up mark.
            self.check_region(self.pieces[piece_id].place());
        }
        if self.pieces[piece_id].has_zeroed {
            self.flushes.note_zeros(self.pieces[piece_id].version);
            self.sweep_later(chunk_no, region);
        }
        if let Some(replica) = self.chunks[chunk_no].sole()
            && !planted::on(Bug::SoleCopyUnflushed)
        {
            if self.chunks[chunk_no].readable() == 0 {
                // The replica was lost after it answered, perhaps with the write. It gets the write again on its return.
                return self.unwritten(piece_id);
            }
            let disk = self.chunks[chunk_no].replicas[usize::from(replica)].disk;
            let want = self.flushes.seq();
            // The disk may already have flushed the write while the piece waited for a replica that is now dropped.
            if !self.disks[usize::from(disk)].is_flushed(want) {
                let piece = &mut self.pieces[piece_id];
                (piece.stage, piece.want, piece.flush_disk) = (Stage::Flushing, want, disk);
                self.flushes.add_piece(piece_id);
                self.flush_disk(usize::from(disk), out);
                return;
            }
        }
        self.finish(piece_id, None, out);
    }

    /// The only replica of a write was lost before it was flushed: the write is sent again.
    #[cold]
    pub(in crate::mirror) fn unwritten(&mut self, piece_id: PieceId) {
        self.pieces[piece_id].assert_stage(&[Stage::Sent, Stage::Flushing]);
        let (chunk_no, region) = self.pieces[piece_id].place();
        let (need, _) = self.chunks[chunk_no].targets(region);
        let piece = &mut self.pieces[piece_id];
        (piece.stage, piece.need, piece.acked) = (Stage::Sent, need, 0);
    }
}
