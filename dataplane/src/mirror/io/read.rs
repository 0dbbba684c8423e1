//! Reads go to one replica, then to others for blocks that are bad there. If the lease may have expired, all required
//! replicas must confirm the generation afterwards.

use crate::geometry::follows_in_run;
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, block_mask};
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::disk::FAR;
use crate::mirror::parts::index::{ChunkNo, PieceId};
use crate::mirror::parts::piece::{Found, Piece, PieceKind, Stage};
use crate::mirror::parts::requests::{Pending, Purpose};
use crate::mirror::{Effect, Mirror, OpError};
use crate::planted::{self, Bug};
use crate::replica::{Reply, Request, Span};

/// [`FAR`] for a large read from flash. It is one request for each extent, but far fewer device operations.
const FAR_IF_LARGE: u32 = 160;

/// A read that was sent. The next extent of its operation goes to the same disk, which can join the two.
#[derive(Clone, Copy, Debug)]
struct LastRead {
    op: u32,
    extent: u16,
    disk: u16,
}

/// What one read leaves for the next.
#[derive(Debug)]
pub(in crate::mirror) struct Reads {
    /// The lease is known to be valid, so reads need no confirmation.
    pub(super) leased: bool,
    /// Counts the rounds of confirmations.
    confirms: u32,
    last: LastRead,
    /// The disk of a bad direct read, until the next read is sent.
    pub(super) suspect_disk: Option<u16>,
}

impl Default for Reads {
    fn default() -> Self {
        Reads {
            leased: true,
            confirms: 0,
            last: LastRead {
                op: u32::MAX,
                extent: 0,
                disk: 0,
            },
            suspect_disk: None,
        }
    }
}

impl Mirror {
    #[inline(never)]
    pub(super) fn send_read(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        self.pieces[piece_id].assert_stage(&[Stage::Sent]);
        if self.pieces[piece_id].out > 0 {
            return;
        }
        if self.pieces[piece_id].level > 0 {
            return self.read_base(piece_id, out);
        }
        let (chunk_no, tried) = (self.pieces[piece_id].chunk, self.pieces[piece_id].tried);
        let (mut candidates, suspect) = (self.sources(piece_id), self.reads.suspect_disk.take());
        if planted::on(Bug::ReadFromStale) {
            candidates |= self.chunks[chunk_no].reachable & !tried;
        }
        let disk_of = |replica: u8| self.chunks[chunk_no].replicas[usize::from(replica)].disk;
        let replica_on = |disk| replicas_in(candidates).find(|&replica| disk_of(replica) == disk);
        let same = self.disk_of_run(piece_id).or(suspect).and_then(replica_on);
        let Some(replica) =
            same.or_else(|| self.least_loaded_with(chunk_no, candidates, self.far_for(piece_id)))
        else {
            if self.chunks[chunk_no].all_asked(tried) && !self.compare_first(piece_id) {
                self.finish(piece_id, Some(OpError::Io), out);
            }
            // Otherwise the piece waits for a replica, for its region, or for its timeout.
            return;
        };
        self.note_read(piece_id, disk_of(replica));
        // Only missing blocks are read, since a store reads straight into this memory, even bytes that turn
        // out bad.
        let run = self.missing_run(piece_id);
        let whole = self.span(piece_id, replica);
        let first = run.trailing_zeros() as u8;
        let span = Span {
            first,
            count: run.count_ones() as u8,
            ..whole
        };
        let data = self
            .piece_data(piece_id)
            .advance(usize::from(first - whole.first) * BLOCK);
        let piece = &mut self.pieces[piece_id];
        piece.sent = 1 << replica;
        piece.out = 1;
        piece.tried |= 1 << replica;
        let request = Request::Read {
            span,
            raw: planted::on(Bug::AnswerBadBlock),
            view: self.view,
            data,
        };
        self.send_replica(
            chunk_no,
            replica,
            Purpose::Piece {
                piece: piece_id,
                replica,
            },
            request,
            out,
        );
    }

    /// Notes that a disk is asked for the blocks of a piece.
    #[inline(always)]
    pub(in crate::mirror) fn note_read(&mut self, piece_id: PieceId, disk: u16) {
        let Piece { op, extent, .. } = self.pieces[piece_id];
        self.reads.last = LastRead { op, extent, disk };
    }

    /// The disk that was just asked for the extent before this piece. It can read both in one device operation.
    #[inline]
    pub(in crate::mirror) fn disk_of_run(&self, piece_id: PieceId) -> Option<u16> {
        let piece = &self.pieces[piece_id];
        let LastRead { op, extent, disk } = self.reads.last;
        let follows = piece.skip > 0 && piece.op == op && follows_in_run(extent, piece.extent);
        follows.then_some(disk)
    }

    /// Called when no in-sync replica can read the piece's blocks. A rebuilding replica that is equal in the region may
    /// have them, so the piece is requeued behind a resync, at most once. Returns whether it was requeued.
    pub(super) fn compare_first(&mut self, piece_id: PieceId) -> bool {
        let (chunk_no, region) = self.pieces[piece_id].place();
        let equal = self.chunks[chunk_no].equal(region);
        if equal == 0 || std::mem::replace(&mut self.pieces[piece_id].compared, true) {
            return false;
        }
        self.unsettle(chunk_no, region);
        self.read_again(piece_id);
        true
    }

    /// The replicas to try next. After `compare_first` they include rebuilding ones, because the in-sync ones may not
    /// have retained the repaired data.
    pub(super) fn sources(&self, piece_id: PieceId) -> u8 {
        let (chunk_no, region) = self.pieces[piece_id].place();
        let (chunk, piece) = (&self.chunks[chunk_no], &self.pieces[piece_id]);
        match chunk.readable() & !piece.tried {
            0 if piece.compared && chunk.all_asked(piece.tried) => chunk.equal(region) & !piece.tried,
            in_sync => in_sync,
        }
    }

    /// Requeues the piece, to read all of its blocks again.
    fn read_again(&mut self, piece_id: PieceId) {
        let piece = &mut self.pieces[piece_id];
        (piece.again, piece.tried) = (false, 0);
        piece.bad = block_mask(piece.first, piece.count);
        self.step_back(piece_id);
        let (chunk_no, region) = self.pieces[piece_id].place();
        self.recheck_region(chunk_no, region);
    }

    /// The candidate whose disk has the fewest outstanding requests.
    #[inline]
    pub(in crate::mirror) fn least_loaded(&self, chunk_no: ChunkNo, candidates: u8) -> Option<u8> {
        self.least_loaded_with(chunk_no, candidates, FAR)
    }

    /// The requests that the network counts for, in the choice of a replica for this piece.
    #[inline]
    pub(in crate::mirror) fn far_for(&self, piece_id: PieceId) -> u32 {
        let op = &self.ops[self.pieces[piece_id].op as usize];
        if op.end - op.first > BLOCKS_PER_EXTENT as u64 {
            FAR_IF_LARGE
        } else {
            FAR
        }
    }

    #[inline]
    fn least_loaded_with(&self, chunk_no: ChunkNo, mut candidates: u8, far: u32) -> Option<u8> {
        let mut best: Option<(u32, u8)> = None;
        while candidates != 0 {
            let replica = candidates.trailing_zeros() as u8;
            candidates &= candidates - 1;
            let disk = &self.disks[usize::from(self.chunks[chunk_no].replicas[usize::from(replica)].disk)];
            let load = disk.out + disk.direct + disk.handicap(far);
            if best.is_none_or(|(least, _)| load < least) {
                best = Some((load, replica));
            }
        }
        best.map(|(_, replica)| replica)
    }

    /// Handles the answer for the first run that a piece lacks.
    #[inline]
    pub(in crate::mirror) fn read_reply(
        &mut self,
        piece_id: PieceId,
        masks: (BlockMask, BlockMask, BlockMask, BlockMask),
        out: &mut Vec<Effect>,
    ) {
        let (holes, absent, bad, lost) = masks;
        let asked = self.missing_run(piece_id);
        self.take_found(
            piece_id,
            Found {
                asked,
                holes,
                absent,
                bad,
                lost,
            },
            out,
        );
    }

    /// Asks for the blocks that a read still lacks after an answer, or ends it.
    pub(in crate::mirror) fn take_found(&mut self, piece_id: PieceId, found: Found, out: &mut Vec<Effect>) {
        self.pieces[piece_id].assert_stage(&[Stage::Sent]);
        let Found {
            asked,
            holes,
            absent,
            bad,
            lost,
        } = found;
        let piece = &mut self.pieces[piece_id];
        let bad = if planted::on(Bug::AnswerBadBlock) { 0 } else { bad };
        let holes = holes & asked & !absent;
        piece.absent |= absent & asked;
        piece.bad &= !asked | bad & !lost;
        piece.lost |= asked & bad & lost;
        if piece.bad & asked == 0 {
            // The next run of blocks may be read from any replica.
            piece.tried = 0;
        }
        let (bad, lost, chunk_no) = (piece.bad, piece.lost, piece.chunk);
        if holes != 0 {
            self.zero_runs(piece_id, holes, out);
        }
        if bad != 0 && self.pieces[piece_id].level > 0 {
            return self.send_read(piece_id, out);
        }
        if bad != 0 {
            if !planted::on(Bug::SkipReadRepair) {
                self.check_region(self.pieces[piece_id].place());
            }
            self.counts.read_repairs += u64::from(bad.count_ones());
            return self.send_read(piece_id, out);
        }
        if lost != 0 {
            if !self.seeks_in_stripes(piece_id, lost) {
                return self.finish(piece_id, Some(OpError::Io), out);
            }
            self.pieces[piece_id].absent |= std::mem::take(&mut self.pieces[piece_id].lost);
        }
        if self.pieces[piece_id].absent != 0 {
            let absent = std::mem::take(&mut self.pieces[piece_id].absent);
            if self.has_sought_in_vain(piece_id, absent) {
                return self.finish(piece_id, Some(OpError::Io), out);
            }
            if self.descend(piece_id) {
                self.pieces[piece_id].bad = absent;
                return self.send_read(piece_id, out);
            }
            self.zero_runs(piece_id, absent, out);
        }
        let skips = planted::on(Bug::BaseAnswerUnconfirmed) && self.pieces[piece_id].level > 0;
        if self.reads.leased || planted::on(Bug::ReadUnconfirmed) || skips {
            return self.finish(piece_id, None, out);
        }
        // A newer owner may have sealed a replica before this read completed. Before it writes, a newer owner seals at
        // least one replica that is required here, so asking all of them after the read detects it.
        let chunk = &self.chunks[chunk_no];
        let required = chunk.in_sync | chunk.pending;
        self.reads.confirms = self.reads.confirms.wrapping_add(1);
        let piece = &mut self.pieces[piece_id];
        (piece.stage, piece.need, piece.turn) = (Stage::Confirming, required, self.reads.confirms);
        self.confirm(piece_id, out);
    }

    /// Asks the replicas that have not confirmed yet.
    fn confirm(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        self.pieces[piece_id].assert_stage(&[Stage::Confirming]);
        let chunk_no = self.pieces[piece_id].chunk;
        let chunk = &self.chunks[chunk_no];
        let (required, lost) = (chunk.in_sync | chunk.pending, chunk.lost);
        let piece = &mut self.pieces[piece_id];
        piece.need &= required;
        if piece.need == 0 {
            return self.finish(piece_id, None, out);
        }
        let turn = piece.turn;
        let mut ask = piece.need & !lost & !piece.sent;
        while ask != 0 {
            let replica = ask.trailing_zeros() as u8;
            ask &= ask - 1;
            self.pieces[piece_id].sent |= 1 << replica;
            let purpose = Purpose::Confirm {
                piece: piece_id,
                replica,
                turn,
            };
            self.send_replica(chunk_no, replica, purpose, Request::Confirm, out);
        }
    }

    /// A [`Request::Confirm`] was answered. It carries no memory, so the piece may have ended without it.
    #[cold]
    pub(in crate::mirror) fn confirmed(
        &mut self,
        pending: Pending,
        reply: Option<Reply>,
        out: &mut Vec<Effect>,
    ) {
        let Purpose::Confirm {
            piece: piece_id,
            replica,
            turn,
        } = pending.purpose
        else {
            return;
        };
        let piece = &self.pieces[piece_id];
        if !self.pieces.is_used(piece_id) || piece.stage != Stage::Confirming || piece.turn != turn {
            return;
        }
        let chunk_no = piece.chunk;
        let (chunk, bit) = (&self.chunks[chunk_no], 1 << replica);
        let present = chunk.replicas[usize::from(replica)].incarnation == pending.incarnation;
        let good = present && chunk.lost & bit == 0 && reply == Some(Reply::Done);
        if present {
            self.pieces[piece_id].sent &= !bit;
        }
        if good {
            self.pieces[piece_id].need &= !bit;
        } else if let Some(Reply::Refused(status)) = reply {
            self.replica_refused(chunk_no, replica, pending.incarnation, status, out);
        }
        self.recheck_piece(piece_id, out);
    }

    /// Sets whether the lease is known to be valid, in which case one replica suffices for a read. Initially true.
    pub fn set_leased(&mut self, leased: bool, out: &mut Vec<Effect>) {
        self.reads.leased = leased;
        if leased {
            for piece_id in self.pieces.ids() {
                let piece = &self.pieces[piece_id];
                if self.pieces.is_used(piece_id) && piece.stage == Stage::Confirming && !piece.again {
                    // Its confirmations are not needed any more.
                    self.finish(piece_id, None, out);
                }
            }
        }
        self.pump(out);
    }

    #[cfg(test)]
    pub(crate) fn leased(&self) -> bool {
        self.reads.leased
    }

    /// The first run of blocks that a read still lacks.
    pub(in crate::mirror) fn missing_run(&self, piece_id: PieceId) -> BlockMask {
        let bad = self.pieces[piece_id].bad;
        let first = bad.trailing_zeros();
        let count = (!(bad >> first)).trailing_zeros();
        block_mask(first as u8, count as u8)
    }

    /// Has the replicas of a region verified. Its chunk must be loaded.
    pub(in crate::mirror) fn check_region(&mut self, (chunk_no, region): (ChunkNo, u8)) {
        self.chunks[chunk_no].check |= 1 << region;
        self.queue_work(chunk_no);
    }

    fn zero_runs(&mut self, piece_id: PieceId, mut holes: BlockMask, out: &mut Vec<Effect>) {
        let first = self.pieces[piece_id].first;
        let data = self.piece_data(piece_id);
        while holes != 0 {
            let from = holes.trailing_zeros();
            let run = (!(holes >> from)).trailing_zeros();
            out.push(Effect::ZeroFill {
                data: data.advance((from as usize - usize::from(first)) * BLOCK),
                len: run * BLOCK as u32,
            });
            holes &= !block_mask(from as u8, run as u8);
        }
    }

    /// Checks a piece again after the replicas of its chunk changed.
    pub(in crate::mirror) fn recheck_piece(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        match (self.pieces[piece_id].kind, self.pieces[piece_id].stage) {
            (_, Stage::Confirming) if !self.pieces[piece_id].again => self.confirm(piece_id, out),
            // A resync may replace the data that was read.
            (_, Stage::Confirming) => self.read_again(piece_id),
            (PieceKind::Read, Stage::Sent) if self.pieces[piece_id].out == 0 => {
                if self.pieces[piece_id].again {
                    self.pieces[piece_id].again = false;
                    self.pieces[piece_id].tried = 0;
                    self.step_back(piece_id);
                    let (chunk_no, region) = self.pieces[piece_id].place();
                    self.recheck_region(chunk_no, region);
                } else {
                    self.send_read(piece_id, out);
                }
            }
            (_, Stage::Sent) => self.settle(piece_id, out),
            (_, Stage::EdgeRead) if self.pieces[piece_id].out == 0 => {
                if self.pieces[piece_id].again {
                    self.pieces[piece_id].again = false;
                    self.give_edges(piece_id, out);
                    self.step_back(piece_id);
                    let (chunk_no, region) = self.pieces[piece_id].place();
                    self.recheck_region(chunk_no, region);
                } else {
                    self.send_edges(piece_id, out);
                }
            }
            (_, Stage::EdgeWait) if self.pieces[piece_id].again => {
                self.pieces[piece_id].again = false;
                self.edges.stop_waiting(piece_id);
                self.step_back(piece_id);
                let (chunk_no, region) = self.pieces[piece_id].place();
                self.recheck_region(chunk_no, region);
            }
            // The driver is merging; `merged` checks whether the chunk is ready.
            (_, Stage::Merging) => self.pieces[piece_id].again = false,
            _ => {}
        }
    }
}
