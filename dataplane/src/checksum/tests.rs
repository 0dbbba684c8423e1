//! Differential tests of the checksum and the copy routines against naive implementations.

use proptest::prelude::*;

use super::*;
use crate::memory::Seg;

/// CRC-32C by its definition, a bit at a time.
fn bitwise(bytes: &[u8]) -> u32 {
    divided(bytes, 0x82f6_3b78)
}

/// The checksum for a polynomial with reflected bits.
fn divided(bytes: &[u8], polynomial: u32) -> u32 {
    let mut crc = !0u32;
    for &byte in bytes {
        crc ^= u32::from(byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 {
                crc >> 1 ^ polynomial
            } else {
                crc >> 1
            };
        }
    }
    !crc
}

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed | 1;
    (0..len)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state as u8
        })
        .collect()
}

/// Splits `bytes` into segments at the positions in `cuts`, modulo its length.
fn cut(bytes: &mut [u8], cuts: &[usize]) -> Vec<Seg> {
    let len = bytes.len();
    let mut at: Vec<usize> = cuts.iter().map(|cut| cut % (len + 1)).chain([0, len]).collect();
    at.sort_unstable();
    at.windows(2)
        .map(|w| Seg {
            ptr: bytes.as_mut_ptr().wrapping_add(w[0]),
            len: (w[1] - w[0]) as u32,
        })
        .collect()
}

#[test]
fn known_vectors() {
    // From RFC 3720, B.4.
    assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
    assert_eq!(crc32c(&[0xff; 32]), 0x62a8_ab43);
    assert_eq!(bitwise(b"123456789"), 0xe306_9283);
}

#[test]
fn the_checksum_is_that_of_the_copy_while_the_source_changes() {
    use std::sync::atomic::Ordering::Relaxed;
    use std::sync::atomic::{AtomicBool, AtomicU8};
    let (guest, done) = ([const { AtomicU8::new(0) }; BLOCK], AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in (0..=u8::MAX).cycle().take_while(|_| !done.load(Relaxed)) {
                guest
                    .iter()
                    .step_by(61)
                    .for_each(|byte| byte.store(round, Relaxed));
            }
        });
        let mut private = [0u8; BLOCK];
        let wrong = (0..50_000).any(|_| {
            let to = private.as_mut_ptr();
            // SAFETY: two separate blocks, and only the source is changed by the other thread.
            let crc = unsafe { copy_block(guest.as_ptr().cast(), to, to, false, Crc::U) };
            crc != Crc::U.of(&private)
        });
        done.store(true, Relaxed);
        assert!(!wrong);
    });
}

proptest! {
    #[test]
    fn a_checksum_is_continued_with_further_bytes(seed: u64, len in 0usize..40) {
        let bytes = noise(seed, len + 124);
        let (first, rest) = bytes.split_last_chunk::<124>().unwrap();
        prop_assert_eq!(crc32c_append(bitwise(first), rest), bitwise(&bytes));
        prop_assert_eq!(append_anywhere(bitwise(first), rest), bitwise(&bytes));
    }

    #[cfg(target_arch = "x86_64")]
    #[test]
    fn each_kernel_copies_a_block_and_sums_it(seed: u64, from in 0usize..70, to in 0usize..70, goes_on: bool) {
        let source = noise(seed, from + BLOCK);
        for (kernel, polynomial) in fold::runnable().flat_map(|both| both.into_iter().zip([0x82f6_3b78, 0xeab5_63fe])) {
            let mut target = vec![0xa5; to + BLOCK + 70];
            // SAFETY: both vectors are long enough and nobody else uses them.
            let crc = unsafe { kernel(source.as_ptr().add(from), target.as_mut_ptr().add(to), goes_on) };
            prop_assert_eq!(crc, divided(&source[from..], polynomial));
            prop_assert_eq!(&target[to..to + BLOCK], &source[from..]);
            prop_assert!(target[..to].iter().chain(&target[to + BLOCK..]).all(|&byte| byte == 0xa5));
        }
    }

    #[test]
    fn checksum_matches_the_bitwise_definition(seed: u64, skew in 0usize..64, len in 0usize..5000) {
        let bytes = noise(seed, skew + len);
        prop_assert_eq!(crc32c(&bytes[skew..]), bitwise(&bytes[skew..]));
        prop_assert_eq!(Crc::U.of(&bytes[skew..]), divided(&bytes[skew..], 0xeab5_63fe));
    }

    #[test]
    fn copy_copies_exactly_its_range(seed: u64, from in 0usize..200, to in 0usize..200, len in 0usize..9000) {
        let source = noise(seed, from + len);
        let mut target = vec![0xa5; to + len + 200];
        // SAFETY: both vectors are long enough and nobody else uses them.
        unsafe { copy(source.as_ptr().add(from), target.as_mut_ptr().add(to), len) };
        prop_assert_eq!(&target[to..to + len], &source[from..]);
        prop_assert!(target[..to].iter().chain(&target[to + len..]).all(|&byte| byte == 0xa5));
    }

    #[test]
    fn the_fallback_copies_exactly_its_range(seed: u64, from in 0usize..70, to in 0usize..70, vectors in 1usize..60) {
        let len = vectors * 128;
        let source = noise(seed, from + len);
        let mut target = vec![0xa5; to + len + 70];
        #[cfg(target_arch = "x86_64")]
        // SAFETY: both vectors are long enough and nobody else uses them; the length is a multiple of 128.
        unsafe { copy_sse2(source.as_ptr().add(from), target.as_mut_ptr().add(to), len) };
        #[cfg(not(target_arch = "x86_64"))]
        // SAFETY: as above.
        unsafe { copy(source.as_ptr().add(from), target.as_mut_ptr().add(to), len) };
        prop_assert_eq!(&target[to..to + len], &source[from..]);
        prop_assert!(target[..to].iter().chain(&target[to + len..]).all(|&byte| byte == 0xa5));
    }

    #[test]
    fn scattered_payloads_are_copied_in_and_out_intact(
        seed: u64,
        blocks in 1usize..5,
        skip in 0usize..600,
        cuts in prop::collection::vec(0usize..30_000, 0..12),
    ) {
        let len = blocks * BLOCK;
        let mut guest = noise(seed, skip + len);
        let expected = guest[skip..].to_vec();
        let sums_expected: Vec<u32> = expected.chunks(BLOCK).map(bitwise).collect();
        let segs = cut(&mut guest, &cuts);
        let payload = Payload::new(&segs).advance(skip);

        let mut private = vec![0u8; len];
        let mut crcs = vec![0; blocks];
        // SAFETY: `segs` and both vectors outlive the calls, are large enough and used by nobody else.
        unsafe { copy_in(payload, private.as_mut_ptr(), &mut crcs, Crc::C) };
        prop_assert_eq!(&private, &expected);
        prop_assert_eq!(&crcs, &sums_expected);

        crcs.fill(0);
        // SAFETY: as above.
        unsafe { sums(payload, &mut crcs, 0) };
        prop_assert_eq!(&crcs, &sums_expected);

        private.fill(0);
        // SAFETY: as above; whatever the target's alignment.
        unsafe { gather_streaming(payload, len, private.as_mut_ptr()) };
        stream_fence();
        prop_assert_eq!(&private, &expected);
        let mut aligned = Box::new(BlockBuffer([0; BLOCK]));
        // SAFETY: as above; one block.
        unsafe { gather_streaming(payload, BLOCK, aligned.0.as_mut_ptr()) };
        prop_assert_eq!(&aligned.0[..], &expected[..BLOCK]);

        let other = noise(!seed, len);
        // SAFETY: as above.
        unsafe { copy_out(other.as_ptr(), payload, &mut crcs, 0) };
        prop_assert_eq!(&guest[skip..], &other[..]);
        prop_assert_eq!(crcs, other.chunks(BLOCK).map(bitwise).collect::<Vec<_>>());
    }
}

#[test]
fn a_block_that_ends_with_its_crc_32c_changes_its_crc_32u() {
    let [a, b] = [1, 3].map(|seed| {
        let mut block = noise(seed, BLOCK - 4);
        block.extend(crc32c(&block).to_le_bytes());
        block
    });
    assert_eq!(Crc::C.of(&a), Crc::C.of(&b));
    assert_ne!(Crc::U.of(&a), Crc::U.of(&b));
}
