//! Completion of pieces and operations.
//!
//! A finished piece may still have outstanding requests to a lost disk. Its operation is then answered before its
//! memory is free. A successful read is the exception: it waits, since the disk may still write to the memory that the
//! guest is about to use.

use crate::mirror::parts::index::PieceId;
use crate::mirror::parts::piece::{PieceKind, Stage};
use crate::mirror::{Effect, Mirror, OpError, OpId, OpKind};

impl Mirror {
    /// Finishes a piece that holds its blocks.
    pub(in crate::mirror) fn finish(
        &mut self,
        piece_id: PieceId,
        error: Option<OpError>,
        out: &mut Vec<Effect>,
    ) {
        assert!(
            !matches!(self.pieces[piece_id].stage, Stage::Waiting | Stage::Ended),
            "a piece that finishes holds its blocks"
        );
        if self.pieces[piece_id].kind == PieceKind::Zero && error.is_none() {
            self.count_if_ignored(piece_id);
        }
        // The control state knows what is withheld.
        if error == Some(OpError::Io) && !self.is_withheld(self.pieces[piece_id].chunk) {
            self.report_damage(
                (self.pieces[piece_id].chunk, self.pieces[piece_id].extent),
                None,
                out,
            );
        }
        self.writes.remove(&mut self.pieces, piece_id);
        self.leave(piece_id);
        self.ended(piece_id, error, out);
    }

    #[inline(always)]
    pub(in crate::mirror) fn ended(
        &mut self,
        piece_id: PieceId,
        error: Option<OpError>,
        out: &mut Vec<Effect>,
    ) {
        let (op, busy) = (self.pieces[piece_id].op, self.pieces[piece_id].out > 0);
        assert!(self.pieces[piece_id].stage != Stage::Ended, "a piece ends once");
        self.pieces[piece_id].stage = Stage::Ended;
        assert!(
            self.ops[op as usize].left > 0,
            "an operation counts each piece in flight"
        );
        self.ops[op as usize].left -= 1;
        if busy {
            self.ops[op as usize].held += 1;
        } else {
            self.give_piece(piece_id);
        }
        self.ops[op as usize].progress = self.now;
        if error.is_some() && self.ops[op as usize].result.is_none() {
            self.ops[op as usize].result = error;
        }
        if self.ops[op as usize].next < self.ops[op as usize].end {
            self.feed(op, &[]);
        }
        self.maybe_done(op, out);
    }

    #[inline(always)]
    fn give_piece(&mut self, piece_id: PieceId) {
        let chunk_no = self.pieces[piece_id].chunk;
        let chunk = &mut self.chunks[chunk_no];
        assert!(chunk.pieces > 0, "a chunk counts each of its pieces");
        chunk.pieces -= 1;
        if !chunk.ready {
            self.touch(chunk_no);
        }
        self.pieces.give(piece_id);
    }

    /// Answers the operation if none of its pieces is in flight.
    #[inline(always)]
    pub(super) fn maybe_done(&mut self, id: u32, out: &mut Vec<Effect>) {
        let op = &mut self.ops[id as usize];
        if op.left > 0 || op.next < op.end || op.answered {
            return;
        }
        // An outstanding request may still overwrite the data of a successful read. A failed read has no data to
        // protect.
        if op.kind == OpKind::Read && op.result.is_none() && op.held > 0 {
            return;
        }
        op.answered = true;
        let (result, released) = (op.result, op.held == 0);
        match result {
            Some(OpError::Io) => self.counts.io += 1,
            // The guest of a patient driver sees neither of the next two.
            _ if self.timeouts.is_patient => {}
            Some(OpError::NoSpace) => self.counts.no_space += 1,
            Some(OpError::TimedOut) => self.counts.timeout += 1,
            _ => {}
        }
        if released {
            self.ops.end(id);
        }
        out.push(Effect::Done {
            op: OpId(id),
            result: result.map_or(Ok(()), Err),
            released,
        });
    }

    /// Handles the end of a request whose piece has already finished. The last such request releases the memory.
    pub(in crate::mirror) fn piece_released(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        self.pieces[piece_id].assert_stage(&[Stage::Ended]);
        if self.pieces[piece_id].out > 0 {
            return;
        }
        let id = self.pieces[piece_id].op;
        self.give_piece(piece_id);
        let op = &mut self.ops[id as usize];
        assert!(
            op.held > 0,
            "an operation counts each piece that has ended with requests"
        );
        op.held -= 1;
        if op.held > 0 {
            return;
        }
        if op.answered {
            self.ops.end(id);
            out.push(Effect::Release { op: OpId(id) });
        } else {
            self.maybe_done(id, out);
        }
    }

    /// Ends a flush operation that waits.
    pub(in crate::mirror) fn flush_done(&mut self, id: u32, error: Option<OpError>, out: &mut Vec<Effect>) {
        let op = &mut self.ops[id as usize];
        assert!(op.kind == OpKind::Flush && op.waits(), "a flush ends once");
        op.left = 0;
        op.result = error;
        self.maybe_done(id, out);
    }
}
