//! The two checksums that a block can have.
//!
//! File systems and databases end their blocks with a CRC-32C. Such a block keeps its own CRC-32C when it changes, so a
//! lost write of it would pass. CRC-32U has a polynomial that no other program uses. Like that of CRC-32C it is x + 1 times a
//! primitive one of degree 31, so it finds any three wrong bits and any burst of 32.

use std::sync::LazyLock;

use crc_fast::CrcParams;

use crate::ids::{BLOCKS_PER_EXTENT, BlockMask};

/// The polynomials by [`Crc`], with reflected bits. Both checksums begin and end by inverting all bits.
pub(super) const POLYNOMIALS: [u32; 2] = [0x82f6_3b78, 0xeab5_63fe];

static PARAMS_U: LazyLock<CrcParams> = LazyLock::new(|| {
    let (polynomial, ones) = (POLYNOMIALS[Crc::U as usize].reverse_bits(), u32::MAX.into());
    CrcParams::new("CRC-32U", 32, polynomial.into(), ones, true, ones, 0)
});

/// A kind of checksum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Crc {
    /// CRC-32C, which every disk format has.
    #[default]
    C,
    /// CRC-32U, from disk format 3 on.
    U,
}

impl Crc {
    /// The kind of a block, where `crc_u` has the blocks with CRC-32U. The mask repeats after each extent.
    #[inline]
    pub fn at(crc_u: BlockMask, block: usize) -> Self {
        match crc_u >> (block % BLOCKS_PER_EXTENT) & 1 {
            0 => Crc::C,
            _ => Crc::U,
        }
    }

    /// The blocks with CRC-32U, if all have this kind.
    #[inline]
    pub fn mask(self) -> BlockMask {
        match self {
            Crc::C => 0,
            Crc::U => BlockMask::MAX,
        }
    }

    /// The checksum of private bytes.
    #[inline]
    pub fn of(self, bytes: &[u8]) -> u32 {
        match self {
            Crc::C => super::crc32c(bytes),
            Crc::U => crc_fast::checksum_with_params(*PARAMS_U, bytes) as u32,
        }
    }
}
