//! Draws the operations of guests.

use unibody_dataplane::ids::BLOCK;
use unibody_dataplane::mirror::OpKind;

use super::content::SECTORS;
use super::profile::Profile;
use super::random::Random;

/// Number of rows of a large volume that the load uses.
const BUSY_ROWS: u64 = 5;

/// The blocks that the guests use, and the number of operations that are left.
pub(crate) struct Load {
    pub(crate) left: u64,
    hot: Vec<u64>,
    blocks: u64,
    last: u64,
}

/// The first and end sectors of reads that cover the blocks of these sectors, at most 16 blocks each.
pub(crate) fn reads_of(sectors: &[u64]) -> Vec<(u64, u64)> {
    let mut blocks: Vec<u64> = sectors.iter().map(|sector| sector / SECTORS).collect();
    blocks.dedup();
    let reads = blocks.chunk_by(|a, b| a + 1 == *b).flat_map(|run| run.chunks(16));
    reads
        .map(|run| (run[0] * SECTORS, (run[run.len() - 1] + 1) * SECTORS))
        .collect()
}

impl Load {
    pub(crate) fn new(profile: &Profile, size: u64, random: &mut Random) -> Self {
        let blocks = profile.spread * 16;
        let border = |random: &mut Random| {
            (random.below(profile.spread.max(2)) * 16 + random.below(3)).min(blocks - 1)
        };
        Load {
            left: profile.ops,
            hot: (0..profile.hot).map(|_| border(random)).collect(),
            blocks,
            last: size / BLOCK as u64 - 1,
        }
    }

    /// Tells the guest the new size of its device.
    pub(crate) fn resized(&mut self, size: u64) {
        self.last = size / BLOCK as u64 - 1;
    }

    pub(crate) fn draw(&self, profile: &Profile, random: &mut Random) -> (OpKind, u64, u64) {
        let (reads, flushes, zeros) = profile.mix;
        let dice = random.below(100);
        let kind = match dice {
            d if d < reads => OpKind::Read,
            d if d < reads + flushes => return (OpKind::Flush, 0, 0),
            d if d < reads + flushes + zeros => OpKind::Zero {
                unmap: random.one_in(2),
            },
            _ => OpKind::Write,
        };
        let block = match random.below(16) {
            0 => self.last,
            1..=9 => random.pick(&self.hot),
            _ => random.below(self.blocks),
        };
        let long = random.one_in(if profile.code.is_some() { 3 } else { 12 });
        let block = if long && profile.code.is_some() && block != self.last && random.one_in(2) {
            block / 16 * 16
        } else {
            block
        };
        let count = if long {
            random.pick(&[16, 32, 100, 256])
        } else {
            random.pick(&[1, 1, 1, 2, 3, 5])
        };
        let end = (block + count).min(if block == self.last {
            self.last + 1
        } else {
            self.blocks
        });
        // In a large volume the same pattern is used in some rows that are far apart.
        let row = match profile.rows > 1 && block != self.last {
            true => random.below(BUSY_ROWS) * u64::from(profile.rows) / BUSY_ROWS,
            false => 0,
        };
        let shift = row * u64::from(profile.width) * unibody_dataplane::ids::CHUNK / BLOCK as u64;
        let (mut first, mut end) = ((shift + block) * SECTORS, (shift + end) * SECTORS);
        if kind == OpKind::Write && random.one_in(3) {
            first += random.below(SECTORS);
            end = (first + 1 + random.below(end - first)).min(end);
        }
        (kind, first, end)
    }
}
