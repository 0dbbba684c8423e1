//! Reads the blocks that the mirror lacks from their column, or decodes them from the others.
//!
//! The owner has the blocks locked, so their stripe is complete. The owner of a clone has no lock: if it fails, or learns that the
//! base has changed, it asks the base's mirror again.

use super::decoders::{Mode, Verdict};
use super::sheet::SPARE;
use crate::code::{ColumnMask, Group, members};
use crate::columns::Columns;
use crate::ids::{BLOCK, DiskUuid, Version, block_mask};
use crate::memory::Payload;
use crate::mirror::parts::index::{Number, PieceId};
use crate::mirror::parts::piece::Stage;
use crate::mirror::parts::requests::{Pending, Purpose};
use crate::mirror::{Effect, Mirror, OpError};
use crate::replica::{Reply, Request, Span, View};

/// A column is avoided if its disk has answered nothing for so long.
pub(super) const HEDGE_MS: u64 = 300;
/// Decoders keep their memory for so long.
const KEPT_MS: u64 = 10_000;
/// In `Piece::refused`: the piece waits for the next tick.
pub(super) const WAITS: u8 = 2;
/// In `Piece::tried`: its column has failed a cross-check.
pub(super) const DISPUTED: u8 = 2;

impl Mirror {
    /// Lets a read begin at the columns if its region has no records in the mirror.
    #[inline(never)]
    pub(in crate::mirror) fn skip_mirror(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        let place = self.pieces[piece_id].place();
        if !self.coding.heat.is_mirrored(place) {
            self.pieces[piece_id].level = 1;
        } else if self.coding.heat.unmapped.contains(place.0) {
            self.map_chunk(place.0, out);
        }
    }

    /// The columns at a piece's level.
    pub(super) fn columns_of(&self, piece_id: PieceId) -> &Columns {
        self.pieces[piece_id]
            .base()
            .and_then(|base| self.bases.get(base))
            .map_or(&self.config.code.columns, |base| &base.columns)
    }

    /// The group that may have a piece's blocks at its level.
    pub(in crate::mirror) fn group_beneath(&self, piece_id: PieceId) -> Option<Group> {
        let piece = &self.pieces[piece_id];
        match piece.base() {
            None => self.stripes_beneath(piece.place()),
            Some(base) => {
                let columns = &self.bases.get(base)?.columns;
                columns
                    .group(piece.chunk.0)
                    .filter(|&group| !columns.is_new(group))
            }
        }
    }

    /// Whether a disk is in use, and with `promptly` whether it answers.
    pub(super) fn serves(&self, disk: &DiskUuid, promptly: bool) -> bool {
        let disk = &self.disks[usize::from(self.disks.known(*disk))];
        let is_slow = disk.avoided_until > self.now || disk.out > 0 && self.now - disk.progress > HEDGE_MS;
        disk.sealed && !(promptly && is_slow)
    }

    /// Whether a piece's blocks are better decoded than read from their column.
    pub(super) fn is_avoided(&self, piece_id: PieceId, group: Group) -> bool {
        let (columns, (column, _)) = (
            self.columns_of(piece_id),
            group
                .scheme
                .locate(self.pieces[piece_id].chunk.0, self.pieces[piece_id].extent),
        );
        let others = || {
            columns
                .whole_on(group, |disk| self.serves(disk, true))
                .count_ones()
        };
        (columns.whole(group.first + column as u32)).is_none_or(|location| {
            !self.serves(&location.disk, true)
                && (!self.serves(&location.disk, false) || others() >= group.scheme.data())
        })
    }

    /// Whether a request reads a column that has stopped answering, while the others do.
    pub(in crate::mirror) fn is_hedged(&self, pending: &Pending) -> bool {
        let Purpose::Base { piece: piece_id, .. } = pending.purpose else {
            return false;
        };
        self.now - pending.at > HEDGE_MS
            && self.pieces[piece_id].reads_columns()
            && self
                .group_beneath(piece_id)
                .is_some_and(|group| self.is_avoided(piece_id, group))
    }

    /// Asks a whole column for a run of the blocks that a piece lacks.
    fn ask_column(
        &mut self,
        piece_id: PieceId,
        (group, column): (Group, usize),
        (first, count, data): (u8, u8, Payload),
        purpose: Purpose,
        out: &mut Vec<Effect>,
    ) {
        let (piece, number) = (&self.pieces[piece_id], group.first + column as u32);
        let (volume, view) = piece.base().map_or((self.config.id, self.view), |base| {
            (self.bases[base].id, View::Base(self.bases[base].epochs))
        });
        let location = *self
            .columns_of(piece_id)
            .whole(number)
            .expect("only whole columns are read");
        let (_, extent) = group.scheme.locate(piece.chunk.0, piece.extent);
        let span = Span {
            chunk: location.chunk_ref(volume, number),
            extent,
            first,
            count,
        };
        self.send(
            self.disks.known(location.disk),
            location.incarnation,
            purpose,
            Request::Read {
                span,
                raw: false,
                view,
                data,
            },
            out,
        );
    }

    pub(in crate::mirror) fn read_columns(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        let piece = &mut self.pieces[piece_id];
        if piece.decoder.is_some() || piece.refused & WAITS != 0 {
            return;
        }
        if std::mem::take(&mut piece.is_outdated) {
            let absent = std::mem::take(&mut piece.absent);
            match piece.stage {
                Stage::EdgeRead => piece.edges_left |= absent as u8,
                _ => piece.bad |= absent,
            }
            (piece.level, piece.tried, piece.refused) = (piece.level - 1, 0, 0);
            return self.read_base(piece_id, out);
        }
        let (has_failed, place, extent) = (piece.tried | piece.refused != 0, piece.place(), piece.extent);
        let Some(group) = self.group_beneath(piece_id) else {
            return self.answer_run(piece_id, true, out);
        };
        let (column, _) = group.scheme.locate(place.0.to_u32(), extent);
        let is_usable = !has_failed && !self.is_avoided(piece_id, group);
        if is_usable && self.is_current(piece_id, (group, column)) {
            return self.ask_beneath(piece_id, 0, |mirror, purpose, run| {
                mirror.ask_column(piece_id, (group, column), run, purpose, out)
            });
        }
        if has_failed && self.pieces[piece_id].base().is_none() {
            self.repair_row(group, group.scheme.row(place.0.to_u32(), place.1));
        }
        let mode = match is_usable {
            true => Mode::CrossCheck,
            false if self.pieces[piece_id].tried & DISPUTED != 0 => Mode::DecodeFromAll,
            false => Mode::Decode,
        };
        if mode == Mode::CrossCheck {
            self.compare_row(piece_id, group);
        }
        let Some(n) = self.coding.decoders.take(piece_id, group, mode, self.now) else {
            self.pieces[piece_id].refused |= WAITS;
            return self.coding.decoders.waiting.push_back(piece_id);
        };
        self.pieces[piece_id].decoder = Some(n as u8);
        let others = self
            .columns_of(piece_id)
            .whole_on(group, |disk| self.serves(disk, true))
            & !(1 << column);
        let parity = group.scheme.parity_mask();
        let first = match mode {
            Mode::Decode => members(others)
                .take(group.scheme.data() as usize)
                .fold(0, |all, other| all | 1 << other),
            Mode::DecodeFromAll => self
                .columns_of(piece_id)
                .whole_on(group, |disk| self.serves(disk, false)),
            Mode::CrossCheck if parity & !others == 0 => parity | 1 << column,
            Mode::CrossCheck => others | 1 << column,
        };
        self.ask_columns(n, (piece_id, group), first, out);
        self.decode(n, out);
    }

    /// Ends the read of the blocks that a piece has asked for.
    pub(super) fn answer_run(&mut self, piece_id: PieceId, is_absent: bool, out: &mut Vec<Effect>) {
        let (edge, ..) = self.next_of_base(piece_id);
        (self.pieces[piece_id].tried, self.pieces[piece_id].refused) = (0, 0);
        let absent = if is_absent { u16::MAX } else { 0 };
        match edge {
            0 => self.read_reply(piece_id, (absent, absent, 0, 0), out),
            _ => self.edge_reply(piece_id, edge, (is_absent, is_absent, false), out),
        }
    }

    pub(super) fn ask_columns(
        &mut self,
        decoder_no: usize,
        (piece_id, group): (PieceId, Group),
        columns: ColumnMask,
        out: &mut Vec<Effect>,
    ) {
        let (_, first, count, _) = self.next_of_base(piece_id);
        let (own, _) = group
            .scheme
            .locate(self.pieces[piece_id].chunk.0, self.pieces[piece_id].extent);
        for column in members(columns & !self.coding.decoders.all[decoder_no].asked) {
            let decoder = &mut self.coding.decoders.all[decoder_no];
            decoder.asked |= 1 << column;
            decoder.out |= 1 << column;
            let (data, purpose) = (
                decoder.sheet.payload(column, first),
                Purpose::Decode {
                    decoder: decoder_no as u8,
                    column: column as u8,
                },
            );
            let count = if decoder.mode == Mode::CrossCheck && column != own {
                1
            } else {
                count
            };
            self.ask_column(piece_id, (group, column), (first, count, data), purpose, out);
        }
    }

    /// Answers a decoder's piece if it can, or asks the remaining columns.
    fn decode(&mut self, decoder_no: usize, out: &mut Vec<Effect>) {
        let Some((piece_id, group)) = self.coding.decoders.all[decoder_no].reader.take() else {
            return;
        };
        if !self.pieces.is_used(piece_id)
            || !self.pieces[piece_id].reads()
            || self.pieces[piece_id].decoder != Some(decoder_no as u8)
        {
            return;
        }
        self.pieces[piece_id].decoder = None;
        if self.pieces[piece_id].is_outdated || self.group_beneath(piece_id) != Some(group) {
            return self.read_columns(piece_id, out);
        }
        if self.coding.decoders.all[decoder_no].mode == Mode::CrossCheck {
            return self.cross_check(decoder_no, (piece_id, group), out);
        }
        let (_, first, count, to) = self.next_of_base(piece_id);
        let (column, _) = group
            .scheme
            .locate(self.pieces[piece_id].chunk.0, self.pieces[piece_id].extent);
        let whole = self.columns_of(piece_id).whole_on(group, |_| true);
        let decoder = &mut self.coding.decoders.all[decoder_no];
        let has_waited = decoder.out == 0 || self.now - decoder.at > HEDGE_MS;
        let verdict = match decoder.mode {
            Mode::DecodeFromAll if !has_waited => Verdict::Open,
            _ => decoder.judge(group, whole, column, block_mask(first, count)),
        };
        match verdict {
            Verdict::Absent => return self.answer_run(piece_id, true, out),
            Verdict::Decoded => {
                out.push(Effect::Copy {
                    from: decoder.sheet.payload(SPARE, first),
                    to,
                    len: u32::from(count) * BLOCK as u32,
                });
                self.coding.counts.blocks_decoded += u64::from(count);
                return self.answer_run(piece_id, false, out);
            }
            Verdict::Open if has_waited => {
                self.ask_columns(
                    decoder_no,
                    (piece_id, group),
                    self.columns_of(piece_id)
                        .whole_on(group, |disk| self.serves(disk, false)),
                    out,
                );
            }
            Verdict::Open => {}
        }
        let (decoder, piece) = (
            &mut self.coding.decoders.all[decoder_no],
            &mut self.pieces[piece_id],
        );
        if decoder.out != 0 {
            (decoder.reader, piece.decoder) = (Some((piece_id, group)), Some(decoder_no as u8));
            return;
        }
        let is_own = piece.base().is_none();
        if whole & !decoder.answered == 0
            && (is_own || !decoder.is_mixed() && std::mem::replace(&mut piece.has_failed, true))
        {
            self.give_edges(piece_id, out);
            return self.finish(piece_id, Some(OpError::Io), out);
        }
        (piece.refused, piece.is_outdated) = (WAITS, !is_own);
    }

    #[inline(never)]
    pub(in crate::mirror) fn decode_reply(
        &mut self,
        decoder_no: usize,
        column: usize,
        reply: Option<Reply>,
        out: &mut Vec<Effect>,
    ) {
        let decoder = &mut self.coding.decoders.all[decoder_no];
        decoder.out &= !(1 << column);
        if let Some(Reply::Read {
            holes,
            bad,
            lost,
            stripe,
            ..
        }) = reply
        {
            decoder.answered |= 1 << column;
            decoder.blank |= u8::from(stripe == Version::ZERO && bad == 0) << column;
            (decoder.versions[column], decoder.sheet.good[column]) = (stripe, !(holes | bad));
            // The read may not need this block, but the next failure would.
            if let Some((piece_id, group)) = decoder.reader.filter(|_| bad & !lost != 0)
                && self.pieces.is_used(piece_id)
                && self.pieces[piece_id].decoder == Some(decoder_no as u8)
                && self.pieces[piece_id].base().is_none()
                && self.group_beneath(piece_id) == Some(group)
            {
                let (chunk, region) = self.pieces[piece_id].place();
                self.repair_row(group, group.scheme.row(chunk.0, region));
            }
        }
        self.decode(decoder_no, out);
        if self.coding.decoders.all[decoder_no].out == 0
            && let Some(piece_id) = self.coding.decoders.waiting.pop_front()
            && self.pieces.is_used(piece_id)
            && self.pieces[piece_id].reads_columns()
        {
            self.pieces[piece_id].refused &= !WAITS;
            self.recheck_piece(piece_id, out);
        }
    }

    /// Has the decoders that wait for long ask all columns. The pieces that wait for a decoder are retried by the same tick.
    pub(super) fn hedge_decodes(&mut self, out: &mut Vec<Effect>) {
        self.coding.decoders.waiting.clear();
        self.coding.decoders.shrink(self.now.saturating_sub(KEPT_MS));
        for n in 0..self.coding.decoders.all.len() {
            self.decode(n, out);
        }
    }
}
