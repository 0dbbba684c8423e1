//! Memory for the extents of one stripe, and the arithmetic on it.

use crate::checksum::Crc;
use crate::code::{self, COLUMNS_MAX, ColumnMask, DATA_MAX, Scheme, members, those};
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask};
use crate::memory::{Arena, Payload};
use crate::replica::ExtentImage;

/// The places of a sheet: one for each column, a spare one, and one for each extent of the mirror.
pub(super) const SPARE: usize = COLUMNS_MAX;
pub(super) const MIRROR: usize = SPARE + 1;
pub(super) const PLACES: usize = MIRROR + DATA_MAX;

/// The blocks of a mask.
pub(super) fn blocks(mask: BlockMask) -> impl Iterator<Item = usize> {
    (0..BLOCKS_PER_EXTENT).filter(move |b| mask >> b & 1 != 0)
}

#[derive(Debug, Default)]
pub(super) struct Sheet {
    /// Each place has its own memory, because a disk may still write to one while the others are used.
    places: Vec<Arena>,
    /// The blocks of each place that have the right bytes.
    pub(super) good: [BlockMask; PLACES],
}

impl Sheet {
    /// Makes sure that there is memory for so many places. Returns false if there is none.
    pub(super) fn take_memory(&mut self, places: usize) -> bool {
        let more = (self.places.len()..places).map_while(|_| Arena::new(BLOCKS_PER_EXTENT).ok());
        self.places.extend(more);
        self.places.len() >= places
    }

    pub(super) fn payload(&self, place: usize, block: u8) -> Payload {
        self.places[place].payload(block.into())
    }

    pub(super) fn bytes(&self, place: usize) -> &[u8] {
        self.places[place].bytes(0, BLOCKS_PER_EXTENT)
    }

    pub(super) fn fill_with_zeros(&mut self, place: usize, mask: BlockMask) {
        blocks(mask).for_each(|b| self.places[place].bytes_mut(b, 1).fill(0));
    }

    /// Those of these blocks that are all zeros.
    pub(super) fn zeros(&self, place: usize, mask: BlockMask) -> BlockMask {
        blocks(mask).fold(0, |all, b| {
            all | u16::from(self.places[place].bytes(b, 1) == [0; BLOCK]) << b
        })
    }

    /// Makes these blocks valid in a record.
    pub(super) fn describe(&self, place: usize, mask: BlockMask, image: &mut ExtentImage) {
        (image.valid, image.lost) = (image.valid | mask, image.lost & !mask);
        for b in blocks(mask) {
            image.set_sum(b, (Crc::U, Crc::U.of(self.places[place].bytes(b, 1))));
        }
    }

    /// Computes the `wanted` blocks of a column from the good blocks of the columns in `from`, into the place `to`. Returns whether
    /// all of them are good there now.
    pub(super) fn restore(
        &mut self,
        (scheme, filled): (Scheme, ColumnMask),
        from: ColumnMask,
        (column, to): (usize, usize),
        wanted: BlockMask,
    ) -> bool {
        for b in blocks(wanted & !self.good[to]) {
            let have = those(from, |other| self.good[other] >> b & 1 != 0);
            let Some(factors) = scheme.solve(filled, have, column) else {
                continue;
            };
            self.places[to].bytes_mut(b, 1).fill(0);
            for other in members(have).filter(|&other| factors[other] != 0) {
                let [sum, part] = self
                    .places
                    .get_disjoint_mut([to, other])
                    .expect("a good block is not restored");
                code::add(sum.bytes_mut(b, 1), factors[other], part.bytes(b, 1));
            }
            self.good[to] |= 1 << b;
        }
        wanted & !self.good[to] == 0
    }

    /// Whether all of a stripe is good, and its data encodes to its parity.
    pub(super) fn is_proved(&mut self, scheme: Scheme, filled: ColumnMask) -> bool {
        members(scheme.parity_mask()).all(|parity| {
            self.good[SPARE] = 0;
            self.restore((scheme, filled), filled, (parity, SPARE), BlockMask::MAX)
                && self.are_equal(parity, SPARE)
        })
    }

    /// Whether two places are all good, and have the same bytes.
    pub(super) fn are_equal(&self, one: usize, other: usize) -> bool {
        self.good[one] & self.good[other] == BlockMask::MAX && self.bytes(one) == self.bytes(other)
    }
}
