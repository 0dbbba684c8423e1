//! Tells whether a volume has data that no benchmark has written. Only the content can tell that of a socket.
//!
//! A small volume is read whole. Of a larger one it reads both ends, where partition tables and file systems have their
//! headers, and blocks all over the rest.

use std::path::Path;

use anyhow::{Result, ensure};
use unibody_jobs::load::stamp::{self, BLOCK};
use unibody_jobs::volume_io::Client;

const SECTOR: usize = 512;
/// Bytes that are read at once, at each end, and the blocks that are read between the ends.
const PIECE: u64 = 128 << 10;
const END: u64 = 4 << 20;
const SAMPLES: u64 = 1024;
/// A volume up to this size is read whole.
const SMALL: u64 = 64 << 20;
/// Requests in flight.
const DEPTH: usize = 16;
/// Each byte of a write without stamps is so much more than the one before.
const STEP: u8 = 31;

/// Fills the buffer of a request that writes no stamps.
pub(super) fn fill(bytes: &mut [u8], tag: usize) {
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte = (at * usize::from(STEP) + tag) as u8;
    }
}

/// Whether each sector of a block is empty, or from a load. Small requests overwrite a stamped block in part.
fn is_own(block: &[u8], address: u64) -> bool {
    let is_plain = |sector: &[u8]| {
        sector.iter().all(|byte| *byte == 0)
            || sector.array_windows().all(|[a, b]| a.wrapping_add(STEP) == *b)
    };
    (block.chunks(SECTOR).enumerate())
        .all(|(number, sector)| is_plain(sector) || stamp::is_part(sector, address, number * SECTOR))
}

/// The offset and the length of each read.
fn probes(size: u64) -> Vec<(u64, u64)> {
    let whole = |from: u64, to: u64| {
        (from..to)
            .step_by(PIECE as usize)
            .map(move |at| (at, PIECE.min(to - at)))
    };
    if size <= SMALL {
        return whole(0, size).collect();
    }
    let block = BLOCK as u64;
    let spread = (0..SAMPLES).map(|number| (size / SAMPLES * number / block * block, block));
    whole(0, END)
        .chain(whole((size - END) / block * block, size))
        .chain(spread)
        .collect()
}

/// Refuses a volume with other data. What cannot be read is lost already, and does not count.
pub(super) fn check_is_scratch(socket: &Path) -> Result<()> {
    let mut client = Client::connect(socket, DEPTH, DEPTH * PIECE as usize)?;
    if client.is_read_only() {
        return Ok(());
    }
    for batch in probes(client.capacity()).chunks(DEPTH) {
        for (tag, &(at, len)) in batch.iter().enumerate() {
            client.read(at, tag * PIECE as usize, len as usize, tag);
        }
        let mut done = Vec::new();
        while done.len() < batch.len() {
            client.wait(|tag, result| done.push((tag, result)))?;
        }
        for (tag, _) in done.into_iter().filter(|(_, result)| *result == 0) {
            let (at, len) = batch[tag];
            let blocks = client.memory(tag * PIECE as usize, len as usize).chunks(BLOCK);
            ensure!(
                blocks
                    .zip((at..).step_by(BLOCK))
                    .all(|(block, address)| is_own(block, address)),
                "{} has data that no benchmark has written, and this load would destroy it: use a new volume, only read, or overwrite it with --force",
                socket.display()
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_its_own_in_any_mix_of_loads_and_with_no_other_byte() {
        for overwritten in 0..BLOCK / SECTOR {
            let mut block = [0; BLOCK];
            stamp::fill(&mut block, 8192, 3, 9);
            fill(&mut block[overwritten * SECTOR..][..SECTOR], 5);
            block[3 * SECTOR..4 * SECTOR].fill(0);
            assert!(is_own(&block, 8192));
            for at in (0..BLOCK).step_by(61) {
                block[at] ^= 1;
                assert!(!is_own(&block, 8192), "byte {at}");
                block[at] ^= 1;
            }
        }
    }

    #[test]
    fn the_reads_lie_in_the_volume_and_reach_both_ends() {
        for size in [512, SMALL, SMALL + 512, 63 << 40] {
            let ends = Vec::from_iter(probes(size).iter().map(|(at, len)| at + len));
            assert_eq!((probes(size)[0].0, ends.iter().max()), (0, Some(&size)));
            assert!(ends.len() < 2000);
        }
    }
}
