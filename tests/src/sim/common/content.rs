//! The bytes that guests write. Each sector has the id of its write, so a read shows which write it saw.
//!
//! Real data is not random: file systems end blocks with their own CRC-32C, and guests write the same bytes again and again.
//! So each seed draws a kind of content. The lowest byte of an id names the kind, and a sector follows from id and address.

use unibody_dataplane::checksum::{Crc, crc32c};
use unibody_dataplane::ids::BLOCK;

use super::SECTOR;
use super::random::Random;

/// Sectors of a block.
pub(crate) const SECTORS: u64 = (BLOCK / SECTOR) as u64;
/// Bytes of a CRC-32C.
const CRC: usize = 4;

/// What the blocks of a run have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// Nothing: no two blocks have the same checksum.
    Distinct = 0xa5,
    /// Each block ends with its own CRC-32C, so all have one checksum.
    Blocks,
    /// Each sector does. So a torn block has that checksum, too.
    Sectors,
    /// Each block has the checksum of a block of zeros.
    LikeZeros,
    /// There are three different blocks and zeros, whatever the address.
    Repeated,
}

impl Content {
    pub(crate) fn draw(seed: u64) -> Self {
        use Content::*;
        let kinds = [
            Distinct, Distinct, Distinct, Blocks, Blocks, Sectors, LikeZeros, Repeated,
        ];
        Random::new(seed ^ 0x636f_6e74_656e_7421).pick(&kinds)
    }

    /// The content for a run with snapshots. The checksum cannot tell a block like zeros from a first write that a crash
    /// has lost, see `docs/using/failures.md`.
    pub(crate) fn with_snapshots(self) -> Self {
        match self {
            Content::LikeZeros => Content::Blocks,
            other => other,
        }
    }

    /// Whether different blocks have the same checksum. Then no read can notice that a write of data was lost.
    pub(crate) fn collides(self) -> bool {
        !matches!(self, Content::Distinct | Content::Repeated)
    }

    /// The id of the operation with this number. Zero stands for zeros.
    pub(crate) fn id(self, number: u64) -> u64 {
        match (self, number % 4) {
            (Content::Repeated, 0) => 0,
            (Content::Repeated, few) => few << 8 | self as u64,
            _ => number << 8 | self as u64,
        }
    }

    /// The number in an id. That of repeated content is below four.
    pub(crate) fn number(id: u64) -> u64 {
        id >> 8
    }
}

/// The CRC-32C of bytes without the part that depends only on their length. Followed by it, they have the checksum of zeros.
fn linear_crc(bytes: &[u8]) -> u32 {
    crc32c(bytes) ^ crc32c(&[0; BLOCK][..bytes.len()])
}

fn label(bytes: &mut [u8], id: u64, sector: u64) {
    bytes.fill(id as u8);
    bytes[..8].copy_from_slice(&id.to_le_bytes());
    bytes[8..16].copy_from_slice(&sector.to_le_bytes());
}

/// Fills a sector as a write does.
pub(crate) fn stamp(bytes: &mut [u8], id: u64, sector: u64) {
    let is = |content: Content| id as u8 == content as u8;
    label(
        bytes,
        id,
        if id == 0 || is(Content::Repeated) {
            0
        } else {
            sector
        },
    );
    let crc = if is(Content::Sectors) {
        crc32c(&bytes[..SECTOR - CRC])
    } else if (is(Content::Blocks) || is(Content::LikeZeros)) && sector % SECTORS == SECTORS - 1 {
        let mut block = [0; BLOCK];
        for (bytes, sector) in block.chunks_mut(SECTOR).zip(sector + 1 - SECTORS..) {
            label(bytes, id, sector);
        }
        let crc = if is(Content::Blocks) { crc32c } else { linear_crc };
        crc(&block[..BLOCK - CRC])
    } else {
        return;
    };
    bytes[SECTOR - CRC..].copy_from_slice(&crc.to_le_bytes());
}

/// Changes a block without changing either of its checksums: it adds a multiple of both polynomials.
pub fn collide(block: &mut [u8]) {
    let [c, u] = [Crc::C, Crc::U].map(|crc| 1 | u128::from(crc.of(&[1]) ^ crc.of(&[0])) << 8);
    let change = (0..40)
        .fold(0, |product, bit| product ^ ((u >> bit & 1) * (c << bit)))
        .to_le_bytes();
    (block[100..].iter_mut().zip(change)).for_each(|(byte, change)| *byte ^= change);
}

fn word(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(
        bytes[at..at + 8]
            .try_into()
            .expect("the slice should have eight bytes"),
    )
}

/// The id of the write that a sector's content comes from.
pub(crate) fn writer_of(bytes: &[u8], sector: u64) -> Result<u64, String> {
    let id = word(bytes, 0);
    let mut expected = [0; SECTOR];
    stamp(&mut expected, id, sector);
    if bytes != expected {
        return Err(format!(
            "sector {sector} returned bytes that were never written there: id {id:#x}, address {}, then {:x?}",
            word(bytes, 8),
            &bytes[16..24]
        ));
    }
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second block of a volume, with sectors of these operations.
    fn block(content: Content, numbers: [u64; 8]) -> [u8; BLOCK] {
        let mut block = [0; BLOCK];
        for ((bytes, sector), number) in block.chunks_mut(SECTOR).zip(SECTORS..).zip(numbers) {
            stamp(bytes, content.id(number), sector);
            assert_eq!(writer_of(bytes, sector), Ok(content.id(number)));
        }
        block
    }

    #[test]
    fn each_kind_of_content_has_its_equal_checksums() {
        // Whether the checksum of a block is that of another write, of a torn block, and of zeros.
        for (content, expected) in [
            (Content::Distinct, [false, false, false]),
            (Content::Blocks, [true, false, false]),
            (Content::Sectors, [true, true, false]),
            (Content::LikeZeros, [true, false, true]),
        ] {
            let first = block(content, [1; 8]);
            let others = [
                block(content, [2; 8]),
                block(content, [1, 2, 1, 1, 1, 1, 1, 1]),
                [0; BLOCK],
            ];
            assert!(!others.contains(&first));
            assert_eq!(
                others.map(|other| crc32c(&other) == crc32c(&first)),
                expected,
                "{content:?}"
            );
        }
        assert_eq!(block(Content::Repeated, [1; 8]), block(Content::Repeated, [5; 8]));
        assert_eq!(block(Content::Repeated, [4; 8]), [0; BLOCK]);
    }

    #[test]
    fn a_collision_changes_the_bytes_and_not_the_checksum() {
        let first = block(Content::Distinct, [1; 8]);
        let mut other = first;
        collide(&mut other);
        assert!(
            other != first
                && [Crc::C, Crc::U]
                    .iter()
                    .all(|crc| crc.of(&other) == crc.of(&first))
        );
    }
}
