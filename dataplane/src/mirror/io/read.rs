//! Reads go to one replica, then to others for blocks that are bad there. If the lease may have expired, all required
//! replicas must confirm the generation afterwards.

use crate::geometry::follows_in_run;
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, block_mask};
use crate::mirror::parts::chunk::slots;
use crate::mirror::parts::disk::FAR;
use crate::mirror::parts::index::{ChunkNo, PieceId};
use crate::mirror::parts::piece::{Found, PieceKind, Stage};
use crate::mirror::parts::requests::{Pending, Purpose};
use crate::mirror::{Effect, Mirror, OpError};
use crate::planted::{self, Bug};
use crate::replica::{Reply, Request, Span};

/// [`FAR`] for a large read from flash. It is one request for each extent, but far fewer device operations.
const FAR_IF_LARGE: u32 = 160;

impl Mirror {
    #[inline(never)]
    pub(super) fn send_read(&mut self, p: PieceId, out: &mut Vec<Effect>) {
        if self.pieces[p].out > 0 {
            return;
        }
        if self.pieces[p].level > 0 {
            return self.read_base(p, out);
        }
        let (c, tried) = (self.pieces[p].chunk, self.pieces[p].tried);
        let (mut candidates, suspect) = (self.sources(p), self.suspect_disk.take());
        if planted::on(Bug::ReadFromStale) {
            candidates |= self.chunks[c].reachable & !tried;
        }
        let disk_of = |slot: u8| self.chunks[c].slots[usize::from(slot)].disk;
        let slot_on = |disk| slots(candidates).find(|&slot| disk_of(slot) == disk);
        let same = self.disk_of_run(p).or(suspect).and_then(slot_on);
        let Some(slot) = same.or_else(|| self.least_loaded_with(c, candidates, self.far_for(p))) else {
            if self.chunks[c].all_asked(tried) && !self.compare_first(p) {
                self.finish(p, Some(OpError::Io), out);
            }
            // Otherwise the piece waits for a replica, for its region, or for its timeout.
            return;
        };
        self.last_read = (self.pieces[p].op, self.pieces[p].extent, disk_of(slot));
        // Only missing blocks are read, since a store reads straight into this memory, even bytes that turn
        // out bad.
        let run = self.missing_run(p);
        let whole = self.span(p, slot);
        let first = run.trailing_zeros() as u8;
        let span = Span {
            first,
            count: run.count_ones() as u8,
            ..whole
        };
        let data = self
            .piece_data(p)
            .advance(usize::from(first - whole.first) * BLOCK);
        let piece = &mut self.pieces[p];
        piece.sent = 1 << slot;
        piece.out = 1;
        piece.tried |= 1 << slot;
        let request = Request::Read {
            span,
            raw: planted::on(Bug::AnswerBadBlock),
            view: self.view,
            data,
        };
        self.send_slot(c, slot, Purpose::Piece { piece: p, slot }, request, out);
    }

    /// The disk that was just asked for the extent before this piece. It can read both in one device operation.
    #[inline]
    pub(in crate::mirror) fn disk_of_run(&self, p: PieceId) -> Option<u16> {
        let (piece, (op, extent, disk)) = (&self.pieces[p], self.last_read);
        let follows = piece.skip > 0 && piece.op == op && follows_in_run(extent, piece.extent);
        follows.then_some(disk)
    }

    /// Called when no in-sync replica can read the piece's blocks. A rebuilding replica that is equal in the region may
    /// have them, so the piece is requeued behind a resync, at most once. Returns whether it was requeued.
    pub(super) fn compare_first(&mut self, p: PieceId) -> bool {
        let (c, region) = self.pieces[p].place();
        let equal = self.chunks[c].equal(region);
        if equal == 0 || std::mem::replace(&mut self.pieces[p].compared, true) {
            return false;
        }
        self.unsettle(c, region);
        self.read_again(p);
        true
    }

    /// The replicas to try next. After `compare_first` they include rebuilding ones, because the in-sync ones may not
    /// have retained the repaired data.
    pub(super) fn sources(&self, p: PieceId) -> u8 {
        let (c, region) = self.pieces[p].place();
        let (chunk, piece) = (&self.chunks[c], &self.pieces[p]);
        match chunk.readable() & !piece.tried {
            0 if piece.compared && chunk.all_asked(piece.tried) => chunk.equal(region) & !piece.tried,
            in_sync => in_sync,
        }
    }

    /// Requeues the piece, to read all of its blocks again.
    fn read_again(&mut self, p: PieceId) {
        let piece = &mut self.pieces[p];
        (piece.again, piece.tried) = (false, 0);
        piece.bad = block_mask(piece.first, piece.count);
        self.step_back(p);
        let (c, region) = self.pieces[p].place();
        self.recheck_region(c, region);
    }

    /// The candidate whose disk has the fewest outstanding requests.
    #[inline]
    pub(in crate::mirror) fn least_loaded(&self, c: ChunkNo, candidates: u8) -> Option<u8> {
        self.least_loaded_with(c, candidates, FAR)
    }

    /// The requests that the network counts for, in the choice of a replica for this piece.
    #[inline]
    pub(in crate::mirror) fn far_for(&self, p: PieceId) -> u32 {
        let op = &self.ops[self.pieces[p].op as usize];
        if op.end - op.first > BLOCKS_PER_EXTENT as u64 {
            FAR_IF_LARGE
        } else {
            FAR
        }
    }

    #[inline]
    fn least_loaded_with(&self, c: ChunkNo, mut candidates: u8, far: u32) -> Option<u8> {
        let mut best: Option<(u32, u8)> = None;
        while candidates != 0 {
            let slot = candidates.trailing_zeros() as u8;
            candidates &= candidates - 1;
            let disk = &self.disks[usize::from(self.chunks[c].slots[usize::from(slot)].disk)];
            let load = disk.out + disk.direct + disk.handicap(far);
            if best.is_none_or(|(least, _)| load < least) {
                best = Some((load, slot));
            }
        }
        best.map(|(_, slot)| slot)
    }

    /// Handles the answer for the first run that a piece lacks.
    #[inline]
    pub(in crate::mirror) fn read_reply(
        &mut self,
        p: PieceId,
        masks: (BlockMask, BlockMask, BlockMask, BlockMask),
        out: &mut Vec<Effect>,
    ) {
        let (holes, absent, bad, lost) = masks;
        let asked = self.missing_run(p);
        self.take_found(
            p,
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
    pub(in crate::mirror) fn take_found(&mut self, p: PieceId, found: Found, out: &mut Vec<Effect>) {
        let Found {
            asked,
            holes,
            absent,
            bad,
            lost,
        } = found;
        let piece = &mut self.pieces[p];
        let bad = if planted::on(Bug::AnswerBadBlock) { 0 } else { bad };
        let holes = holes & asked & !absent;
        piece.absent |= absent & asked;
        piece.bad &= !asked | bad & !lost;
        piece.lost |= asked & bad & lost;
        if piece.bad & asked == 0 {
            // The next run of blocks may be read from any replica.
            piece.tried = 0;
        }
        let (bad, lost, c) = (piece.bad, piece.lost, piece.chunk);
        if holes != 0 {
            self.zero_runs(p, holes, out);
        }
        if bad != 0 && self.pieces[p].level > 0 {
            return self.send_read(p, out);
        }
        if bad != 0 {
            if !planted::on(Bug::SkipReadRepair) {
                self.check_region(self.pieces[p].place());
            }
            self.counts.read_repairs += u64::from(bad.count_ones());
            return self.send_read(p, out);
        }
        if lost != 0 {
            if !self.seeks_in_stripes(p, lost) {
                return self.finish(p, Some(OpError::Io), out);
            }
            self.pieces[p].absent |= std::mem::take(&mut self.pieces[p].lost);
        }
        if self.pieces[p].absent != 0 {
            let absent = std::mem::take(&mut self.pieces[p].absent);
            if self.has_sought_in_vain(p, absent) {
                return self.finish(p, Some(OpError::Io), out);
            }
            if self.descend(p) {
                self.pieces[p].bad = absent;
                return self.send_read(p, out);
            }
            self.zero_runs(p, absent, out);
        }
        let skips = planted::on(Bug::BaseAnswerUnconfirmed) && self.pieces[p].level > 0;
        if self.leased || planted::on(Bug::ReadUnconfirmed) || skips {
            return self.finish(p, None, out);
        }
        // A newer owner may have sealed a replica before this read completed. Before it writes, a newer owner seals at
        // least one replica that is required here, so asking all of them after the read detects it.
        let chunk = &self.chunks[c];
        let required = chunk.in_sync | chunk.pending;
        self.confirms = self.confirms.wrapping_add(1);
        let piece = &mut self.pieces[p];
        (piece.stage, piece.need, piece.turn) = (Stage::Confirming, required, self.confirms);
        self.confirm(p, out);
    }

    /// Asks the replicas that have not confirmed yet.
    fn confirm(&mut self, p: PieceId, out: &mut Vec<Effect>) {
        let c = self.pieces[p].chunk;
        let chunk = &self.chunks[c];
        let (required, lost) = (chunk.in_sync | chunk.pending, chunk.lost);
        let piece = &mut self.pieces[p];
        piece.need &= required;
        if piece.need == 0 {
            return self.finish(p, None, out);
        }
        let turn = piece.turn;
        let mut ask = piece.need & !lost & !piece.sent;
        while ask != 0 {
            let slot = ask.trailing_zeros() as u8;
            ask &= ask - 1;
            self.pieces[p].sent |= 1 << slot;
            let purpose = Purpose::Confirm { piece: p, slot, turn };
            self.send_slot(c, slot, purpose, Request::Confirm, out);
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
        let Purpose::Confirm { piece: p, slot, turn } = pending.purpose else {
            return;
        };
        let piece = &self.pieces[p];
        if !self.pieces.is_used(p) || piece.stage != Stage::Confirming || piece.turn != turn {
            return;
        }
        let c = piece.chunk;
        let (chunk, bit) = (&self.chunks[c], 1 << slot);
        let present = chunk.slots[usize::from(slot)].incarnation == pending.incarnation;
        let good = present && chunk.lost & bit == 0 && reply == Some(Reply::Done);
        if present {
            self.pieces[p].sent &= !bit;
        }
        if good {
            self.pieces[p].need &= !bit;
        } else if let Some(Reply::Refused(status)) = reply {
            self.slot_refused(c, slot, pending.incarnation, status, out);
        }
        self.recheck_piece(p, out);
    }

    /// Sets whether the lease is known to be valid, in which case one replica suffices for a read. Initially true.
    pub fn set_leased(&mut self, leased: bool, out: &mut Vec<Effect>) {
        self.leased = leased;
        if leased {
            for p in self.pieces.ids() {
                let piece = &self.pieces[p];
                if self.pieces.is_used(p) && piece.stage == Stage::Confirming && !piece.again {
                    // Its confirmations are not needed any more.
                    self.finish(p, None, out);
                }
            }
        }
        self.pump(out);
    }

    #[cfg(test)]
    pub(crate) fn leased(&self) -> bool {
        self.leased
    }

    /// The first run of blocks that a read still lacks.
    pub(in crate::mirror) fn missing_run(&self, p: PieceId) -> BlockMask {
        let bad = self.pieces[p].bad;
        let first = bad.trailing_zeros();
        let count = (!(bad >> first)).trailing_zeros();
        block_mask(first as u8, count as u8)
    }

    /// Has the replicas of a region verified. Its chunk must be loaded.
    pub(in crate::mirror) fn check_region(&mut self, (c, region): (ChunkNo, u8)) {
        self.chunks[c].check |= 1 << region;
        self.queue_work(c);
    }

    fn zero_runs(&mut self, p: PieceId, mut holes: BlockMask, out: &mut Vec<Effect>) {
        let first = self.pieces[p].first;
        let data = self.piece_data(p);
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
    pub(in crate::mirror) fn recheck_piece(&mut self, p: PieceId, out: &mut Vec<Effect>) {
        match (self.pieces[p].kind, self.pieces[p].stage) {
            (_, Stage::Confirming) if !self.pieces[p].again => self.confirm(p, out),
            // A resync may replace the data that was read.
            (_, Stage::Confirming) => self.read_again(p),
            (PieceKind::Read, Stage::Sent) if self.pieces[p].out == 0 => {
                if self.pieces[p].again {
                    self.pieces[p].again = false;
                    self.pieces[p].tried = 0;
                    self.step_back(p);
                    let (c, region) = self.pieces[p].place();
                    self.recheck_region(c, region);
                } else {
                    self.send_read(p, out);
                }
            }
            (_, Stage::Sent) => self.settle(p, out),
            (_, Stage::EdgeRead) if self.pieces[p].out == 0 => {
                if self.pieces[p].again {
                    self.pieces[p].again = false;
                    self.give_edges(p, out);
                    self.step_back(p);
                    let (c, region) = self.pieces[p].place();
                    self.recheck_region(c, region);
                } else {
                    self.send_edges(p, out);
                }
            }
            (_, Stage::EdgeWait) if self.pieces[p].again => {
                self.pieces[p].again = false;
                self.edges.stop_waiting(p);
                self.step_back(p);
                let (c, region) = self.pieces[p].place();
                self.recheck_region(c, region);
            }
            // The driver is merging; `merged` checks whether the chunk is ready.
            (_, Stage::Merging) => self.pieces[p].again = false,
            _ => {}
        }
    }
}
