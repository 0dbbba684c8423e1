//! The erasure code: schemes, where an extent lies in the columns, and the arithmetic. Pure functions.
//!
//! The field is GF(2^8) with the polynomial 0x11D. For data extents D0 to D3, the parity is that of RAID-6:
//!
//! ```text
//! P = D0 + D1 + D2 + D3
//! Q = D0 + 2*D1 + 4*D2 + 8*D3
//! ```
//!
//! Encoding, decoding and copying are one operation: [`Scheme::solve`] expresses a column as a sum of others.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use reed_solomon_erasure::galois_8::{div, mul, mul_slice_xor};
use serde::{Deserialize, Serialize};

use crate::ids::{ChunkKey, EXTENTS_PER_CHUNK, LayerId, REGIONS_PER_CHUNK};

/// Most data columns of a group.
pub const DATA_MAX: usize = 4;
/// Most columns of a group, and the numbers that each band has for its columns.
pub const COLUMNS_MAX: usize = 6;
/// Chunks of a band: the unit that changes its scheme at once. It has one group, or two in 2+1.
pub const BAND: u32 = DATA_MAX as u32;

/// Set in the layer of every column.
const COLUMN_LAYER: u32 = 1 << 31;

/// A set of the columns of a group, or of the extents of a stripe: bit `i` is number `i`.
pub type ColumnMask = u8;

/// The members of a set.
pub fn members(mask: ColumnMask) -> impl Iterator<Item = usize> + Clone {
    (0..COLUMNS_MAX).filter(move |column| mask >> column & 1 != 0)
}

/// The members of a set for which `is` holds.
pub fn those(mask: ColumnMask, is: impl Fn(usize) -> bool) -> ColumnMask {
    members(mask).fold(0, |those, column| those | u8::from(is(column)) << column)
}

/// Whether the chunks of a layer are columns.
#[inline]
pub fn is_column(layer: LayerId) -> bool {
    layer.0 & COLUMN_LAYER != 0
}

/// What a chunk on a disk holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A copy of the mirror.
    Replica,
    /// A data column.
    Data,
    /// A parity column.
    Parity,
}

/// What the chunk with this key holds.
pub fn role(key: ChunkKey) -> Role {
    match Scheme::of_layer(key.layer) {
        None => Role::Replica,
        Some(scheme) if key.chunk % COLUMNS_MAX as u32 % scheme.width() < scheme.data() => Role::Data,
        Some(_) => Role::Parity,
    }
}

/// The numbers of data and parity extents in a stripe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Scheme {
    /// Takes 1.5 times the data on three failure domains, and survives one.
    #[serde(rename = "2+1")]
    TwoOne,
    /// Takes 1.25 times the data on five, and survives one.
    #[serde(rename = "4+1")]
    FourOne,
    /// Takes 1.5 times the data on six, and survives two.
    #[serde(rename = "4+2")]
    FourTwo,
}

impl Scheme {
    /// All schemes, the narrowest first.
    pub const ALL: [Scheme; 3] = [Scheme::TwoOne, Scheme::FourOne, Scheme::FourTwo];

    /// The number of data columns, k.
    pub fn data(self) -> u32 {
        if self == Scheme::TwoOne { 2 } else { 4 }
    }

    /// The number of parity columns, m.
    pub fn parity(self) -> u32 {
        if self == Scheme::FourTwo { 2 } else { 1 }
    }

    /// The number of all columns.
    pub fn width(self) -> u32 {
        self.data() + self.parity()
    }

    /// The copies of the mirror above the stripes.
    pub fn copies(self) -> u32 {
        self.parity() + 1
    }

    /// The data columns.
    pub fn data_mask(self) -> ColumnMask {
        (1 << self.data()) - 1
    }

    /// All columns.
    pub fn mask(self) -> ColumnMask {
        (1 << self.width()) - 1
    }

    /// The parity columns.
    pub fn parity_mask(self) -> ColumnMask {
        self.mask() & !self.data_mask()
    }

    /// The layer of its columns on a disk.
    pub fn layer(self) -> LayerId {
        LayerId(COLUMN_LAYER | self.data() << 8 | self.parity())
    }

    /// The scheme whose columns have this layer.
    pub fn of_layer(layer: LayerId) -> Option<Scheme> {
        Scheme::ALL.into_iter().find(|scheme| scheme.layer() == layer)
    }

    /// The group of a chunk.
    pub fn group(self, chunk: u32) -> Group {
        let first = chunk / BAND * COLUMNS_MAX as u32 + chunk % BAND / self.data() * self.width();
        Group { scheme: self, first }
    }

    /// The groups of a band.
    pub fn groups(self, band: u32) -> impl Iterator<Item = Group> + Clone {
        let chunks = (band * BAND..(band + 1) * BAND).step_by(self.data() as usize);
        chunks.map(move |chunk| self.group(chunk))
    }

    /// The column of its group in which an extent of a chunk lies, and its extent there.
    pub fn locate(self, chunk: u32, extent: u16) -> (usize, u16) {
        let at = chunk % self.data() * EXTENTS_PER_CHUNK as u32 + u32::from(extent);
        ((at % self.data()) as usize, (at / self.data()) as u16)
    }

    /// The row, which is the region of the columns, beneath a region of a chunk.
    pub fn row(self, chunk: u32, region: u8) -> u8 {
        ((chunk % self.data() * REGIONS_PER_CHUNK as u32 + u32::from(region)) / self.data()) as u8
    }

    /// The regions of a chunk that lie above these rows.
    pub fn regions(self, chunk: u32, rows: u64) -> u64 {
        (0..REGIONS_PER_CHUNK as u8).fold(0, |all, region| {
            all | (rows >> self.row(chunk, region) & 1) << region
        })
    }

    /// The factor of each column of `have` in a sum that gives the column `target`. Data columns outside of `filled` are
    /// zeros. `None` if these columns are too few.
    pub fn solve(self, filled: ColumnMask, have: ColumnMask, target: usize) -> Option<[u8; COLUMNS_MAX]> {
        let mut factors = [0; COLUMNS_MAX];
        let has = |column: usize| (have & self.mask()) >> column & 1 != 0;
        if has(target) {
            factors[target] = 1;
            return Some(factors);
        }
        let (p, q) = (self.data() as usize, self.data() as usize + 1);
        let weight = |data: usize| {
            if target == q {
                1 << data
            } else {
                u8::from(target == p || target == data)
            }
        };
        // The multiples of P and Q must give the target's weights of the missing data.
        let mut missing = members(filled & self.data_mask() & !have);
        (factors[p], factors[q]) = match (missing.next(), missing.next(), missing.next()) {
            (None, ..) => (0, 0),
            (Some(x), None, _) if has(p) => (weight(x), 0),
            (Some(x), None, _) if has(q) => (0, div(weight(x), 1 << x)),
            (Some(x), Some(y), None) if has(p) && has(q) => {
                let of_q = div(weight(x) ^ weight(y), 1 << x ^ 1 << y);
                (weight(x) ^ mul(of_q, 1 << x), of_q)
            }
            _ => return None,
        };
        for data in members(filled & self.data_mask() & have) {
            factors[data] = weight(data) ^ factors[p] ^ mul(factors[q], 1 << data);
        }
        Some(factors)
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data(), self.parity())
    }
}

impl FromStr for Scheme {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Scheme::ALL
            .into_iter()
            .find(|scheme| scheme.to_string() == text.replace(' ', ""));
        found.ok_or_else(|| format!("there is no code {text:?}: use 2+1, 4+1 or 4+2"))
    }
}

/// The k consecutive chunks that share k+m columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group {
    /// Its scheme.
    pub scheme: Scheme,
    /// The number of its first column in the volume.
    pub first: u32,
}

impl Group {
    /// The numbers of its columns in the volume.
    pub fn columns(self) -> Range<u32> {
        self.first..self.first + self.scheme.width()
    }

    /// Its chunks. The volume may end before the last.
    pub fn chunks(self) -> Range<u32> {
        let first = self.first * BAND / COLUMNS_MAX as u32;
        first..first + self.scheme.data()
    }
}

/// Whether the processor runs the crate's vector code, which is built for Haswell or NEON and checks nothing.
fn has_vectors() -> bool {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::is_x86_feature_detected as has;
        has!("avx2") && has!("bmi1") && has!("bmi2") && has!("fma") && has!("lzcnt") && has!("movbe")
    }
    #[cfg(not(target_arch = "x86_64"))]
    true
}

/// Adds `factor` times `bytes` to `sum`.
pub fn add(sum: &mut [u8], factor: u8, bytes: &[u8]) {
    match factor {
        1 => sum.iter_mut().zip(bytes).for_each(|(sum, byte)| *sum ^= byte),
        _ if has_vectors() => mul_slice_xor(factor, bytes, sum),
        _ => sum
            .iter_mut()
            .zip(bytes)
            .for_each(|(sum, byte)| *sum ^= mul(factor, *byte)),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn sum(factors: [u8; COLUMNS_MAX], columns: &[Vec<u8>]) -> Vec<u8> {
        let mut sum = vec![0; columns[0].len()];
        (factors.iter().zip(columns)).for_each(|(factor, bytes)| add(&mut sum, *factor, bytes));
        sum
    }

    #[test]
    fn the_parity_is_frozen() {
        let data = [
            [0x01, 0x80, 0xff],
            [0x01, 0x80, 0x00],
            [0x01, 0x80, 0x00],
            [0x01, 0x00, 0x80],
        ]
        .map(Vec::from);
        let parity = |column| sum(Scheme::FourTwo.solve(15, 15, column).unwrap(), &data);
        assert_eq!([parity(4), parity(5)], [[0x00, 0x80, 0x7f], [0x0f, 0xa7, 0x8b]]);
        assert_eq!(
            Scheme::ALL.map(|scheme| scheme.layer().0),
            [0x8000_0201, 0x8000_0401, 0x8000_0402]
        );
        assert_eq!(
            (Scheme::FourOne.group(6).first, Scheme::FourOne.locate(6, 37)),
            (6, (1, 521))
        );
        assert_eq!(
            (Scheme::TwoOne.group(7).first, Scheme::TwoOne.locate(7, 37)),
            (9, (1, 530))
        );
    }

    /// The parity here is computed bit by bit, without the crate.
    #[test]
    fn each_column_follows_from_any_others_that_are_enough() {
        let double = |byte: u8| byte << 1 ^ ((byte >> 7) * 0x1d);
        for (scheme, filled) in Scheme::ALL
            .into_iter()
            .flat_map(|s| (1..=s.data_mask()).map(move |f| (s, f)))
        {
            let byte = |column: u32, at: u32| (at * (2 * column + 3) + at / 7) as u8 * (filled >> column & 1);
            let data = || (0..scheme.data()).rev();
            let mut columns: Vec<Vec<u8>> = data()
                .rev()
                .map(|c| (0..999).map(|at| byte(c, at)).collect())
                .collect();
            columns.push(
                (0..999)
                    .map(|at| data().fold(0, |p, c| p ^ byte(c, at)))
                    .collect(),
            );
            columns.push(
                (0..999)
                    .map(|at| data().fold(0, |q, c| double(q) ^ byte(c, at)))
                    .collect(),
            );
            let stored = filled | scheme.parity_mask();
            for have in 0..=scheme.mask() {
                for target in members(stored & !have) {
                    let factors = scheme.solve(filled, have, target);
                    assert_eq!(
                        factors.is_some(),
                        (stored & !have).count_ones() <= scheme.parity()
                    );
                    if let Some(factors) = factors {
                        assert!(members(!(have & stored)).all(|column| factors[column] == 0));
                        assert_eq!(sum(factors, &columns), columns[target]);
                    }
                }
            }
        }
    }

    #[test]
    fn each_extent_has_a_place_of_its_own_in_the_row_of_its_region() {
        for scheme in Scheme::ALL {
            let mut places = BTreeSet::new();
            for (chunk, extent) in (0..9).flat_map(|chunk| (0..1024).map(move |extent| (chunk, extent))) {
                let (group, (column, at)) = (scheme.group(chunk), scheme.locate(chunk, extent));
                assert!(group.chunks().contains(&chunk) && places.insert((group.first + column as u32, at)));
                assert_eq!(u16::from(scheme.row(chunk, (extent / 16) as u8)), at / 16);
            }
        }
    }
}
