//! Keeps an outdated column from being read. Its disk may have gone back in time unnoticed, and then has old stripes with valid
//! checksums, and none where there are new ones.
//!
//! So a column is read alone only where it is *current*: it has agreed with the others since its disk was sealed. Elsewhere a
//! read *cross-checks* it: the parity columns are asked for one block each, which tells their version of the stripe. The owner
//! then has the row compared. A clone cannot do that for its base, and remembers each extent instead.

use super::decoders::{Check, Mode};
use super::reads::{DISPUTED, HEDGE_MS, WAITS};
use crate::code::Group;
use crate::config::Base;
use crate::ids::{BLOCK, EXTENTS_PER_CHUNK, block_mask};
use crate::mirror::parts::index::{Number, PieceId};
use crate::mirror::parts::piece::Piece;
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};

/// For each base with columns, a bit for each extent whose column is current.
#[derive(Debug, Default)]
pub(super) struct CurrentExtents(Vec<Vec<u64>>);

/// The word and the bit of a piece's extent.
fn bit_of(piece: &Piece) -> (usize, u64) {
    let extent = piece.chunk.to_usize() * EXTENTS_PER_CHUNK + usize::from(piece.extent);
    (extent / 64, 1 << (extent % 64))
}

impl Mirror {
    /// Forgets where the columns of the bases are current, because they or their disks have changed.
    pub(in crate::mirror) fn doubt_bases(&mut self) {
        let bits = |base: &Base| match base.columns.is_empty() {
            true => Vec::new(),
            false => vec![0; base.shown as usize * EXTENTS_PER_CHUNK / 64],
        };
        self.coding.current = CurrentExtents(self.bases.iter().map(bits).collect());
        for decoder in &mut self.coding.decoders.all {
            decoder.is_overtaken = true;
        }
    }

    /// Whether a piece may read its column alone.
    pub(super) fn is_current(&self, piece_id: PieceId, (group, column): (Group, usize)) -> bool {
        let piece = &self.pieces[piece_id];
        let ((chunk_no, region), (word, bit)) = (piece.place(), bit_of(piece));
        match piece.base() {
            _ if planted::on(Bug::OlderColumnRead) => true,
            None => {
                self.coding.groups[group].current[column] >> group.scheme.row(chunk_no.0, region) & 1 != 0
            }
            Some(base) => self.coding.current.0[base]
                .get(word)
                .is_some_and(|word| word & bit != 0),
        }
    }

    /// Has the row of a piece compared at once, unless that was done or it belongs to a base.
    pub(super) fn compare_row(&mut self, piece_id: PieceId, group: Group) {
        let (chunk_no, region) = self.pieces[piece_id].place();
        if self.pieces[piece_id].base().is_none() {
            self.coding.groups[group].read |= 1 << group.scheme.row(chunk_no.0, region);
            self.tend_later(group);
        }
    }

    /// Answers the piece of a cross-check if its column is confirmed. Otherwise asks further columns, or has the blocks decoded.
    pub(super) fn cross_check(
        &mut self,
        decoder_no: usize,
        (piece_id, group): (PieceId, Group),
        out: &mut Vec<Effect>,
    ) {
        let (_, first, count, to) = self.next_of_base(piece_id);
        let (column, _) = group
            .scheme
            .locate(self.pieces[piece_id].chunk.0, self.pieces[piece_id].extent);
        let whole = self.columns_of(piece_id).whole_on(group, |_| true);
        let decoder = &self.coding.decoders.all[decoder_no];
        debug_assert_eq!(decoder.mode, Mode::CrossCheck);
        let has_waited = decoder.out == 0 || self.now - decoder.at > HEDGE_MS;
        match decoder.check(group, whole, column, block_mask(first, count)) {
            Check::Disputed => {
                self.pieces[piece_id].tried |= DISPUTED;
                return self.read_columns(piece_id, out);
            }
            Check::Open if decoder.out >> column & 1 != 0 && self.is_avoided(piece_id, group) => {
                return self.read_columns(piece_id, out);
            }
            Check::Open if has_waited => {
                let all = self
                    .columns_of(piece_id)
                    .whole_on(group, |disk| self.serves(disk, false));
                self.ask_columns(decoder_no, (piece_id, group), all, out);
            }
            Check::Open => {}
            Check::Unopposed if !has_waited => {}
            Check::Confirmed | Check::Unopposed => {
                let (piece, is_absent) = (&self.pieces[piece_id], decoder.blank >> column & 1 != 0);
                let (word, bit) = bit_of(piece);
                if let Some(base) = piece.base().filter(|_| !decoder.is_overtaken)
                    && let Some(word) = self.coding.current.0[base].get_mut(word)
                {
                    *word |= bit;
                }
                out.extend((!is_absent).then(|| Effect::Copy {
                    from: decoder.sheet.payload(column, first),
                    to,
                    len: u32::from(count) * BLOCK as u32,
                }));
                return self.answer_run(piece_id, is_absent, out);
            }
        }
        let (decoder, piece) = (
            &mut self.coding.decoders.all[decoder_no],
            &mut self.pieces[piece_id],
        );
        match decoder.out {
            0 => (piece.refused, piece.is_outdated) = (WAITS, piece.base().is_some()),
            _ => (decoder.reader, piece.decoder) = (Some((piece_id, group)), Some(decoder_no as u8)),
        }
    }

    /// Handles a disk that was found to lack stripes. It probably lacks more, so its rows are compared at the pace of a rebuild.
    pub(super) fn found_outdated(&mut self, disk_no: u16) {
        let (columns, uuid) = (
            self.config.code.columns.clone(),
            self.disks[usize::from(disk_no)].uuid,
        );
        for group in columns.groups() {
            if columns.whole_on(group, |disk| *disk == uuid) != 0 {
                let state = &mut self.coding.groups[group];
                state.outdated = state.compare;
                self.tend_later(group);
            }
        }
    }
}
