//! Copies a block and computes its checksum in one pass, by carry-less multiplication (x86-64).
//!
//! Each vector is loaded once, stored, and folded into one of the accumulators, which together hold 128 bytes. Folding
//! multiplies them by x^1024 modulo the polynomial, so they keep the remainder of everything before the next 128 bytes. At
//! the end they are reduced to 32 bits. The multiplications run while the processor waits for memory.
//!
//! The load is in `asm!`, because the compiler may repeat a plain one, and a guest may change its memory in between. So the
//! checksum is always that of the stored bytes.

use std::arch::asm;
use std::arch::x86_64::*;
use std::sync::LazyLock;

use super::crc::{Crc, POLYNOMIALS};
use crate::ids::BLOCK;

/// Bytes in all accumulators.
const STRIDE: usize = 128;
/// How far ahead the source is prefetched, bytes.
const AHEAD: usize = 1024;

/// `remainder` times x^n modulo a polynomial, with reflected bits.
const fn shifted(mut remainder: u32, n: usize, crc: usize) -> u32 {
    let mut i = 0;
    while i < n {
        remainder = (remainder >> 1) ^ ((remainder & 1) * POLYNOMIALS[crc]);
        i += 1;
    }
    remainder
}

/// The factors that move the first and the second 8 of 16 bytes ahead by `bytes`. A product of reflected numbers is 33 bits
/// further ahead.
const fn factors(bytes: usize, crc: usize) -> [i64; 2] {
    [
        shifted(1 << 31, 8 * bytes + 64 - 33, crc) as i64,
        shifted(1 << 31, 8 * bytes - 33, crc) as i64,
    ]
}

const U: usize = Crc::U as usize;

/// The remainders of CRC-32U for each byte of a word.
static TABLES: [[u32; 256]; 4] = {
    let (mut tables, mut i) = ([[0; 256]; 4], 0);
    while i < 4 * 256 {
        tables[i / 256][i % 256] = shifted((i % 256) as u32, 32 - i / 256 * 8, U);
        i += 1;
    }
    tables
};

/// The checksum of the accumulators.
#[inline]
#[target_feature(enable = "pclmulqdq,sse4.2")]
fn reduce<const CRC: usize>(lanes: [__m128i; STRIDE / 16]) -> u32 {
    if CRC != U {
        let step = |crc, &lane| {
            let crc = _mm_crc32_u64(crc, _mm_cvtsi128_si64(lane) as u64);
            _mm_crc32_u64(crc, _mm_extract_epi64::<1>(lane) as u64)
        };
        return !(lanes.iter().fold(0, step) as u32);
    }
    let fold = |from, [low, high]: [i64; 2], onto| {
        let by = _mm_set_epi64x(high, low);
        let moved = _mm_xor_si128(
            _mm_clmulepi64_si128::<0x00>(from, by),
            _mm_clmulepi64_si128::<0x11>(from, by),
        );
        _mm_xor_si128(moved, onto)
    };
    let four: [_; 4] = std::array::from_fn(|i| fold(lanes[i], const { factors(64, U) }, lanes[i + 4]));
    let two: [_; 2] = std::array::from_fn(|i| fold(four[i], const { factors(32, U) }, four[i + 2]));
    let one = fold(two[0], const { factors(16, U) }, two[1]);
    let words = [
        _mm_cvtsi128_si32(one),
        _mm_extract_epi32::<1>(one),
        _mm_extract_epi32::<2>(one),
        _mm_extract_epi32::<3>(one),
    ];
    !words.into_iter().fold(0, |crc, word| {
        let [a, b, c, d] = (crc ^ word as u32).to_le_bytes().map(usize::from);
        TABLES[0][a] ^ TABLES[1][b] ^ TABLES[2][c] ^ TABLES[3][d]
    })
}

/// Copies a block and returns its checksum. The last argument: whether the source goes on behind the block.
pub(super) type Kernel = unsafe fn(*const u8, *mut u8, bool) -> u32;

/// Repeats a block with each value of a constant, which an instruction can then hold.
macro_rules! unrolled {
    ($name:ident in [$($value:literal)*] $body:block) => {
        $({
            const $name: usize = $value;
            $body
        })*
    };
}

/// Defines a kernel for a type of vector.
macro_rules! kernel {
    ($name:ident, $features:literal, $vector:ty, $class:ident, $multiply:ident, $xor:ident, $widen:expr) => {
        /// # Safety
        /// As [`super::copy`] for one block, and the processor has the features.
        #[target_feature(enable = $features)]
        unsafe fn $name<const CRC: usize>(from: *const u8, to: *mut u8, goes_on: bool) -> u32 {
            const WIDTH: usize = size_of::<$vector>();
            const STEP: usize = 16 * WIDTH;
            let prefetch = |first: usize, len: usize| {
                for line in 0..len / 64 {
                    _mm_prefetch::<_MM_HINT_T0>(from.wrapping_add(first + line * 64).cast());
                }
            };
            prefetch(0, AHEAD);
            let [low, high] = const { factors(STRIDE, CRC) };
            let factors: $vector = $widen(_mm_set_epi64x(high, low));
            let mut sums = [$widen(_mm_setzero_si128()); STRIDE / WIDTH];
            for at in (0..BLOCK / STEP).map(|step| step * STEP) {
                if goes_on || at + AHEAD < BLOCK {
                    prefetch(at + AHEAD, STEP);
                }
                unrolled!(N in [0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15] {
                    let vector: $vector;
                    // SAFETY: the offset is a multiple of the width below `BLOCK`, so both accesses are in the caller's ranges.
                    unsafe {
                        asm!(
                            "vmovdqu {vector}, [{from} + {offset}]",
                            "vmovdqu [{to} + {offset}], {vector}",
                            from = in(reg) from.wrapping_add(at),
                            to = in(reg) to.wrapping_add(at),
                            offset = const N * WIDTH,
                            vector = out($class) vector,
                            options(nostack, preserves_flags),
                        );
                    }
                    let sum = &mut sums[N % (STRIDE / WIDTH)];
                    let low = $xor($multiply::<0x00>(*sum, factors), vector);
                    *sum = $xor(low, $multiply::<0x11>(*sum, factors));
                });
            }
            // The checksum begins with all bits set, which adds a constant.
            let start = const { shifted(!0, 8 * BLOCK, CRC) };
            // SAFETY: both types are `STRIDE` bytes, and every value is valid for both.
            start ^ reduce::<CRC>(unsafe { std::mem::transmute_copy(&sums) })
        }
    };
}

kernel!(
    narrow,
    "avx,pclmulqdq,sse4.2",
    __m128i,
    xmm_reg,
    _mm_clmulepi64_si128,
    _mm_xor_si128,
    std::convert::identity
);
kernel!(
    wide,
    "avx2,pclmulqdq,vpclmulqdq,sse4.2",
    __m256i,
    ymm_reg,
    _mm256_clmulepi64_epi128,
    _mm256_xor_si256,
    _mm256_broadcastsi128_si256
);

/// [`super::crc32c_append`] by the `crc32` instruction.
#[target_feature(enable = "sse4.2")]
pub(super) fn append<const N: usize>(crc: u32, bytes: &[u8; N]) -> u32 {
    let (words, rest) = bytes.as_chunks::<8>();
    let step = |crc, word: &[u8; 8]| _mm_crc32_u64(crc, u64::from_le_bytes(*word));
    let crc = words.iter().fold(u64::from(!crc), step) as u32;
    !rest.iter().fold(crc, |crc, &byte| _mm_crc32_u8(crc, byte))
}

/// The kernels that this processor can run, by [`Crc`], the wider ones first.
pub(super) fn runnable() -> impl Iterator<Item = [Kernel; 2]> {
    let has = is_x86_feature_detected!("avx2") && is_x86_feature_detected!("pclmulqdq");
    let kernels: [(bool, [Kernel; 2]); 2] = [
        (
            has && is_x86_feature_detected!("vpclmulqdq"),
            [wide::<0>, wide::<U>],
        ),
        (has, [narrow::<0>, narrow::<U>]),
    ];
    kernels
        .into_iter()
        .filter_map(|(runs, kernel)| runs.then_some(kernel))
}

/// The kernels for this processor. `None` if a copy followed by a checksum is faster: processors without 256-bit
/// multiplication have a fast 128-bit one only if they have AVX-512.
///
/// A kernel that gives a wrong checksum for a known block is not used. Stored checksums must be the same on every processor,
/// and no test machine runs all kernels.
pub(super) static KERNELS: LazyLock<Option<[Kernel; 2]>> = LazyLock::new(|| {
    let is_fast = is_x86_feature_detected!("vpclmulqdq") || is_x86_feature_detected!("avx512f");
    let source: [u8; BLOCK] = std::array::from_fn(|at| (at * at / 7 + at) as u8);
    let is_right = |(kernel, kind): (&Kernel, Crc)| {
        let mut target = [0; BLOCK];
        // SAFETY: two separate blocks of this function, and `runnable` has checked the features.
        let crc = unsafe { kernel(source.as_ptr(), target.as_mut_ptr(), false) };
        target == source && crc == kind.of(&source)
    };
    runnable()
        .next()
        .filter(|kernels| is_fast && kernels.iter().zip([Crc::C, Crc::U]).all(is_right))
});
