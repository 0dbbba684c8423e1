//! A clone reads the blocks that are absent in its own replicas from its bases, nearest first.
//!
//! These reads go straight to an in-sync replica of the base, without its owner: what a retained version shows never
//! changes. The configuration of a base may be outdated. A replica that has gone stale since still has the version, and one
//! that may have lost it refuses. A refused read is tried again at each tick.

use crate::config::{Base, REPLICAS_MAX, ReplicaState};
use crate::ids::{BLOCK, BlockMask, ChunkKey, mask_runs};
use crate::memory::Payload;
use crate::mirror::parts::chunk::{replicas_in, replicas_where};
use crate::mirror::parts::edge_memory::{HEAD, TAIL};
use crate::mirror::parts::index::PieceId;
use crate::mirror::parts::piece::{Found, Piece, Stage};
use crate::mirror::parts::requests::Purpose;
use crate::mirror::{Effect, Mirror, OpError};
use crate::planted::{self, Bug};
use crate::replica::{ChunkRef, Reply, Request, Span, View};

impl Mirror {
    /// Replaces the bases of a clone. The driver calls this before or soon after the attach, and whenever their replicas
    /// change. Their disks are in [`Mirror::disks`] from then on.
    pub fn set_bases(&mut self, bases: Vec<Base>, out: &mut Vec<Effect>) {
        for replica in bases
            .iter()
            .flat_map(|base| base.chunks.lists())
            .flat_map(|(replicas, _)| replicas)
        {
            self.disks.place(replica.disk);
        }
        for (location, _) in bases.iter().flat_map(|base| base.columns.all_locations()) {
            self.disks.place(location.disk);
        }
        let is_coded = bases
            .iter()
            .chain(&self.bases)
            .any(|base| !base.columns.is_empty())
            && !planted::on(Bug::CloneGoesOn);
        if bases.iter().chain(&self.bases).any(|base| base.salvage.is_some()) {
            self.base_holes.forget();
        }
        let old = std::mem::replace(&mut self.bases, bases);
        let [old, new] = [&old, &self.bases].map(|bases| {
            bases
                .iter()
                .map(|base| (base.id, base.epochs, base.shown, &base.columns))
        });
        if !old.eq(new) {
            self.doubt_bases();
        }
        for piece_id in self.pieces.ids() {
            if self.pieces[piece_id].base().is_some() {
                self.pieces[piece_id].tried = 0;
                self.pieces[piece_id].is_outdated |= is_coded;
            }
        }
        self.retry_bases(out);
        self.pump(out);
    }

    /// Moves a piece whose blocks were absent to the next level. Returns false if there is none: they are zeros.
    pub(in crate::mirror) fn descend(&mut self, piece_id: PieceId) -> bool {
        let is_outdated = std::mem::take(&mut self.pieces[piece_id].is_outdated);
        let Piece { level, chunk, .. } = self.pieces[piece_id];
        // The bases may not be known yet. A chunk that was added since has no data in this base or beneath.
        let has_more = match self.bases.get(usize::from(level / 2)) {
            Some(base) => chunk.0 < base.shown,
            None => self.bases.is_empty() && self.config.history.has_base,
        };
        let next = match level % 2 {
            0 if is_outdated => level,
            0 if self.group_beneath(piece_id).is_some() => level + 1,
            _ if has_more => (level | 1) + 1,
            _ => return false,
        };
        let piece = &mut self.pieces[piece_id];
        (piece.level, piece.tried, piece.refused) = (next, 0, 0);
        true
    }

    /// Asks a column, or a replica of the piece's base, for the blocks that it lacks.
    pub(in crate::mirror) fn read_base(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        self.pieces[piece_id].assert_stage(&[Stage::Sent, Stage::EdgeRead]);
        let piece = &self.pieces[piece_id];
        if piece.level % 2 == 1 {
            return self.read_columns(piece_id, out);
        }
        let Some(base) = piece.base().and_then(|base| self.bases.get(base)) else {
            return;
        };
        if piece.chunk.0 >= base.shown {
            let absent = BlockMask::MAX;
            return match piece.stage {
                Stage::EdgeRead => self.edge_reply(piece_id, piece.edges_left, (true, false, false), out),
                _ => self.read_reply(piece_id, (absent, 0, 0, 0), out),
            };
        }
        let list = &base.chunks[piece.chunk];
        let all = (1 << list.len().min(REPLICAS_MAX)) - 1;
        let in_sync = replicas_where(all, |replica| {
            list[usize::from(replica)].state == ReplicaState::InSync
        });
        if in_sync & !piece.tried == 0
            || self
                .salvage_of(piece_id)
                .is_some_and(|salvage| salvage.withholds(piece.chunk.0))
        {
            self.give_edges(piece_id, out);
            return self.finish(piece_id, Some(OpError::Io), out);
        }
        let usable = replicas_in(in_sync & !piece.tried & !piece.refused).filter_map(|replica| {
            let there = &list[usize::from(replica)];
            let disk_no = self.disks.known(there.disk);
            let disk = &self.disks[usize::from(disk_no)];
            // The owner of the base has not marked the blocks of a `lost` replica yet.
            let cost = (
                disk.avoided_until > self.now,
                self.disk_of_run(piece_id) != Some(disk_no),
                disk.out + disk.handicap(self.far_for(piece_id)),
            );
            (disk.sealed && !there.lost).then_some((cost, replica, disk_no))
        });
        let Some((_, replica, disk)) = usable.min() else {
            return;
        };
        let (volume, layer, incarnation) = (base.id, base.layer, list[usize::from(replica)].incarnation);
        let key = ChunkKey {
            volume,
            layer,
            chunk: piece.chunk.0,
        };
        let (chunk, extent, view) = (
            ChunkRef { key, incarnation },
            piece.extent,
            View::Base(base.epochs),
        );
        self.note_read(piece_id, disk);
        self.ask_beneath(piece_id, replica, |mirror, purpose, (first, count, data)| {
            let span = Span {
                chunk,
                extent,
                first,
                count,
            };
            let request = Request::Read {
                span,
                raw: false,
                view,
                data,
            };
            mirror.send(disk, incarnation, purpose, request, out);
        });
    }

    /// Calls `ask` with the first block, the length and the memory of each run that a piece lacks, or of its next edge. The runs
    /// are read side by side, and `base_reply` joins their replies into one.
    pub(in crate::mirror) fn ask_beneath(
        &mut self,
        piece_id: PieceId,
        replica: u8,
        mut ask: impl FnMut(&mut Self, Purpose, (u8, u8, Payload)),
    ) {
        let (edge, from, _, data) = self.next_of_base(piece_id);
        let asked = match edge {
            0 => self.pieces[piece_id].bad,
            _ => 1 << from,
        };
        self.pieces[piece_id].found = Some(Found {
            asked,
            ..Found::default()
        });
        mask_runs(asked, |first, count| {
            self.pieces[piece_id].out += 1;
            let data = data.advance(usize::from(first - from) * BLOCK);
            ask(
                self,
                Purpose::Base {
                    piece: piece_id,
                    replica,
                    edge,
                },
                (first, count, data),
            );
        });
    }

    /// What a piece reads next: the edge or zero, the first block, the number of blocks, and their memory.
    pub(in crate::mirror) fn next_of_base(&self, piece_id: PieceId) -> (u8, u8, u8, Payload) {
        let piece = &self.pieces[piece_id];
        if piece.stage == Stage::EdgeRead {
            let (edge, block) = match piece.edges_left & HEAD {
                0 => (TAIL, piece.first + piece.count - 1),
                _ => (HEAD, piece.first),
            };
            return (edge, block, 1, self.edges.block(piece.edge_pair, edge));
        }
        let run = self.missing_run(piece_id);
        let first = run.trailing_zeros() as u8;
        let data = self
            .piece_data(piece_id)
            .advance(usize::from(first - piece.first) * BLOCK);
        (0, first, run.count_ones() as u8, data)
    }

    /// Handles the end of a read of a base. `reply` is `None` if the disk is gone.
    pub(in crate::mirror) fn base_reply(
        &mut self,
        piece_id: PieceId,
        replica: u8,
        edge: u8,
        reply: Option<Reply>,
        out: &mut Vec<Effect>,
    ) {
        let piece = &mut self.pieces[piece_id];
        piece.end_request();
        if piece.stage == Stage::Ended {
            return self.piece_released(piece_id, out);
        }
        piece.found = match (piece.found, reply) {
            (
                Some(found),
                Some(Reply::Read {
                    holes,
                    absent,
                    bad,
                    lost,
                    ..
                }),
            ) => Some(Found {
                asked: found.asked,
                holes: found.holes | holes,
                absent: found.absent | absent,
                bad: found.bad | bad,
                lost: found.lost | lost,
            }),
            _ => None,
        };
        if edge == 0 && piece.out > 0 {
            return;
        }
        let Some(
            found @ Found {
                holes,
                absent,
                bad,
                lost,
                ..
            },
        ) = piece.found
        else {
            piece.refused |= 1 << replica;
            return self.recheck_piece(piece_id, out);
        };
        piece.tried |= u8::from(bad != 0) << replica;
        // What a column has lost, the others may still give.
        let lost = if piece.reads_columns() { 0 } else { lost };
        if edge == 0 {
            self.take_found(piece_id, Found { lost, ..found }, out);
        } else if lost != 0 && self.seeks_in_stripes(piece_id, edge.into()) {
            self.pieces[piece_id].tried = 0;
            self.edge_reply(piece_id, edge, (false, true, false), out);
        } else {
            self.pieces[piece_id].tried &= if bad == 0 { 0 } else { u8::MAX };
            self.edge_reply(piece_id, edge, (holes != 0, absent != 0, bad != 0), out);
        }
    }

    /// Continues the reads that no replica of a base could serve.
    pub(in crate::mirror) fn retry_bases(&mut self, out: &mut Vec<Effect>) {
        if !self.config.history.has_beneath() {
            return;
        }
        for piece_id in self.pieces.ids() {
            let piece = &self.pieces[piece_id];
            if self.pieces.is_used(piece_id) && piece.level > 0 && piece.reads() && piece.out == 0 {
                self.pieces[piece_id].refused = 0;
                self.recheck_piece(piece_id, out);
            }
        }
    }
}
