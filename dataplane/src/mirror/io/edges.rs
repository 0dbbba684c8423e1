//! Writes that cover a block in part. The rest of the block is read into memory of the mirror first, and the
//! driver merges both.

use crate::mirror::parts::edge_memory::{HEAD, NO_PAIR, TAIL};
use crate::mirror::parts::index::PieceId;
use crate::mirror::parts::piece::Stage;
use crate::mirror::parts::requests::Purpose;
use crate::mirror::{Effect, Mirror, OpError, OpId};
use crate::replica::Request;

impl Mirror {
    #[cold]
    #[inline(never)]
    pub(super) fn read_edges(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        self.pieces[piece_id].assert_stage(&[Stage::Ready, Stage::EdgeRead]);
        let Some(pair) = self.edges.take(self.limits.edges) else {
            self.pieces[piece_id].stage = Stage::EdgeWait;
            return self.edges.wait(piece_id);
        };
        let piece = &mut self.pieces[piece_id];
        (piece.edge_pair, piece.edges_left, piece.stage, piece.tried) =
            (pair, piece.edges, Stage::EdgeRead, 0);
        piece.start_over();
        self.send_edges(piece_id, out);
    }

    pub(super) fn send_edges(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        self.pieces[piece_id].assert_stage(&[Stage::EdgeRead]);
        if self.pieces[piece_id].level > 0 {
            return self.read_base(piece_id, out);
        }
        let (chunk_no, tried) = (self.pieces[piece_id].chunk, self.pieces[piece_id].tried);
        let Some(replica) = self.least_loaded(chunk_no, self.sources(piece_id)) else {
            if self.chunks[chunk_no].all_asked(tried) {
                self.give_edges(piece_id, out);
                if !self.compare_first(piece_id) {
                    self.finish(piece_id, Some(OpError::Io), out);
                }
            }
            return;
        };
        self.pieces[piece_id].tried |= 1 << replica;
        for edge in [HEAD, TAIL] {
            if self.pieces[piece_id].edges_left & edge == 0 {
                continue;
            }
            let mut span = self.span(piece_id, replica);
            if edge == TAIL {
                span.first += span.count - 1;
            }
            span.count = 1;
            let data = self.edges.block(self.pieces[piece_id].edge_pair, edge);
            let piece = &mut self.pieces[piece_id];
            piece.out += 1;
            piece.sent |= 1 << replica;
            let purpose = Purpose::Edge {
                piece: piece_id,
                replica,
                edge,
            };
            let request = Request::Read {
                span,
                raw: false,
                view: self.view,
                data,
            };
            self.send_replica(chunk_no, replica, purpose, request, out);
        }
    }

    /// Handles the end of the read of `edges`, which were found to be a hole, absent, or bad.
    pub(in crate::mirror) fn edge_reply(
        &mut self,
        piece_id: PieceId,
        edges: u8,
        found: (bool, bool, bool),
        out: &mut Vec<Effect>,
    ) {
        self.pieces[piece_id].assert_stage(&[Stage::EdgeRead]);
        let (hole, absent, bad) = found;
        if !bad {
            self.pieces[piece_id].edges_left &= !edges;
            self.pieces[piece_id].absent |= if absent { edges.into() } else { 0 };
            for edge in [HEAD, TAIL].into_iter().filter(|edge| hole && edges & edge != 0) {
                self.edges.fill_with_zeros(self.pieces[piece_id].edge_pair, edge);
            }
        }
        if self.pieces[piece_id].out > 0 {
            return;
        }
        if self.pieces[piece_id].again {
            return self.recheck_piece(piece_id, out);
        }
        if self.pieces[piece_id].edges_left != 0 {
            if self.pieces[piece_id].level == 0 {
                self.check_region(self.pieces[piece_id].place());
            }
            return self.send_edges(piece_id, out);
        }
        let absent = std::mem::take(&mut self.pieces[piece_id].absent) as u8;
        if self.has_sought_in_vain(piece_id, absent.into()) {
            self.give_edges(piece_id, out);
            return self.finish(piece_id, Some(OpError::Io), out);
        }
        if absent != 0 && self.descend(piece_id) {
            self.pieces[piece_id].edges_left = absent;
            return self.send_edges(piece_id, out);
        }
        self.pieces[piece_id].stage = Stage::Merging;
        let piece = &self.pieces[piece_id];
        let payload = |edge: u8| (piece.edges & edge != 0).then(|| self.edges.block(piece.edge_pair, edge));
        out.push(Effect::Merge {
            op: OpId(piece.op),
            head: payload(HEAD),
            tail: payload(TAIL),
        });
    }

    /// The driver completed the edge blocks that [`Effect::Merge`] named. These are their new checksums.
    pub fn merged(&mut self, op: OpId, head: Option<u32>, tail: Option<u32>, out: &mut Vec<Effect>) {
        let edges = if head.is_some() { HEAD } else { 0 } | if tail.is_some() { TAIL } else { 0 };
        let found = self.pieces.ids().find(|&piece_id| {
            let piece = &self.pieces[piece_id];
            self.pieces.is_used(piece_id)
                && piece.op == op.0
                && piece.edges == edges
                && piece.stage == Stage::Merging
        });
        // No piece is found if the operation has failed meanwhile.
        if let Some(piece_id) = found {
            let piece = &mut self.pieces[piece_id];
            if let Some(crc) = head {
                piece.crcs[usize::from(piece.first)] = crc;
            }
            if let Some(crc) = tail {
                piece.crcs[usize::from(piece.first + piece.count - 1)] = crc;
            }
            (piece.edges, piece.stage, piece.sent, piece.tried) = (0, Stage::Ready, 0, 0);
            self.give_edges(piece_id, out);
            let chunk_no = self.pieces[piece_id].chunk;
            if self.chunks[chunk_no].ready {
                self.run(piece_id, out);
            } else {
                self.step_back(piece_id);
                let (chunk_no, region) = self.pieces[piece_id].place();
                self.recheck_region(chunk_no, region);
            }
        }
        self.pump(out);
    }

    /// Releases the piece's edge memory. If reads into it are outstanding, it is freed when they have ended.
    pub(in crate::mirror) fn give_edges(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        let pair = std::mem::replace(&mut self.pieces[piece_id].edge_pair, NO_PAIR);
        if pair == NO_PAIR {
            return;
        }
        if self.pieces[piece_id].out == 0 {
            self.edges.give(pair);
        } else {
            (self.pieces[piece_id].out, self.pieces[piece_id].sent) = (0, 0);
            self.edges.give_late();
            self.requests.make_late(piece_id, pair);
        }
        self.next_edges(out);
    }

    /// Handles the end of an abandoned edge read.
    pub(in crate::mirror) fn late_edge(&mut self, pair: u16, out: &mut Vec<Effect>) {
        let carries = Purpose::LateEdge { pair };
        if !self.requests.iter().any(|pending| pending.purpose == carries) {
            self.edges.late_read_ended(pair);
            self.next_edges(out);
        }
    }

    fn next_edges(&mut self, out: &mut Vec<Effect>) {
        if let Some(next) = self.edges.next_waiting() {
            self.pieces[next].assert_stage(&[Stage::EdgeWait]);
            self.pieces[next].stage = Stage::Ready;
            self.read_edges(next, out);
        }
    }
}
