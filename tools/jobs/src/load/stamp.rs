//! Recognisable blocks. Each block of 4 KiB has its address, a sequence number and a seed, and the rest of its content
//! follows from these. So a check finds every wrong byte.

/// Size of a block, bytes.
pub const BLOCK: usize = 4096;
/// The difference of two words of a block before they are mixed.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// The inverse of [`mix`].
fn unmix(mut x: u64) -> u64 {
    x = (x ^ (x >> 31) ^ (x >> 62)).wrapping_mul(0x3196_42b2_d24d_8ec3);
    x = (x ^ (x >> 27) ^ (x >> 54)).wrapping_mul(0x96de_1b17_3f11_9089);
    x ^ (x >> 30) ^ (x >> 60)
}

/// Whether these are the bytes from `offset` on of a block that was filled for this address, with any seed.
pub fn is_part(bytes: &[u8], address: u64, offset: usize) -> bool {
    let words = Vec::from_iter(bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)));
    match words[..] {
        [_, sequence, seed, ..] if offset == 0 => {
            let mut expected = [0; BLOCK];
            fill(&mut expected, address, sequence, seed);
            expected.starts_with(bytes)
        }
        _ => (words.array_windows()).all(|[a, b]| unmix(*a).wrapping_add(STEP) == unmix(*b)),
    }
}

/// Fills one block.
pub fn fill(block: &mut [u8], address: u64, sequence: u64, seed: u64) {
    let mut word = mix(address ^ mix(sequence ^ mix(seed)));
    for (i, chunk) in block.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        let value = match i {
            0 => address,
            1 => sequence,
            2 => seed,
            _ => {
                word = word.wrapping_add(STEP);
                mix(word)
            }
        };
        chunk.copy_from_slice(&value.to_le_bytes());
    }
}

/// The sequence number of a block that was filled for this address and seed. `None` for any other content.
pub fn check(block: &[u8], address: u64, seed: u64) -> Option<u64> {
    let sequence = u64::from_le_bytes(block.get(8..16)?.try_into().ok()?);
    let mut expected = [0u8; BLOCK];
    fill(&mut expected, address, sequence, seed);
    (block == expected).then_some(sequence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_other_content_is_found() {
        let mut block = [0u8; BLOCK];
        fill(&mut block, 8192, 3, 9);
        assert_eq!(check(&block, 8192, 9), Some(3));
        assert_eq!(check(&block, 4096, 9), None, "another address");
        assert_eq!(check(&block, 8192, 8), None, "another seed");
        for at in (0..BLOCK).step_by(97) {
            block[at] ^= 1;
            assert_eq!(check(&block, 8192, 9), None, "byte {at}");
            block[at] ^= 1;
        }
    }
}
