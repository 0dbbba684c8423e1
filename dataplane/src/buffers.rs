//! A pool of private, page-aligned buffers for request data. It is allocated once; requests only borrow from it.
//!
//! Buffers have two sizes, a block and an extent. A request gets one buffer for each extent that it touches, so that
//! the data of each extent is contiguous. One segment list describes the buffers, and keeps its address until they are
//! returned. The most recently returned buffers are lent first, because they are still in the CPU cache.
//!
//! Invariants: a buffer is lent to one request at a time. `take` and `give` need constant time per buffer and do not
//! allocate. Buffers are not cleared between loans, so the borrower must overwrite the bytes that it uses.

use std::io;

use crate::ids::{BLOCK, EXTENT};
use crate::memory::{Arena, Payload, Seg};

/// Longest request, bytes.
pub const REQUEST_MAX: usize = 1024 * 1024;
/// Most buffers for one request. It needs an extra one if it begins inside an extent.
pub const PIECES_MAX: usize = REQUEST_MAX / EXTENT + 1;

const PAGES: usize = EXTENT / BLOCK;
const NO_SEG: Seg = Seg {
    ptr: std::ptr::null_mut(),
    len: 0,
};

/// A handle to borrowed buffers. It must be returned with `BufferPool::give`.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "buffers that are not given back are lost to the pool"]
pub struct Lent(u16);

#[derive(Debug)]
struct Loan {
    segs: [Seg; PIECES_MAX],
    pages: [u32; PIECES_MAX],
    count: usize,
    /// How many of the buffers are large ones.
    large: u32,
}

/// A fixed pool of block-sized and extent-sized buffers.
#[derive(Debug)]
pub struct BufferPool {
    arena: Arena,
    blocks: Vec<u32>,
    extents: Vec<u32>,
    extents_from: u32,
    loans: Box<[Loan]>,
    free: Vec<u16>,
}

impl BufferPool {
    /// A pool of `blocks` buffers of 4 KiB and `extents` of 64 KiB, for at most `loans` requests at a time.
    ///
    /// # Errors
    /// When the kernel has no memory for it.
    pub fn new(blocks: u32, extents: u32, loans: u16) -> io::Result<Self> {
        // Align the large buffers to extent boundaries in the arena.
        let extents_from = blocks.next_multiple_of(PAGES as u32);
        let arena = Arena::new(extents_from as usize + extents as usize * PAGES)?;
        let idle = || Loan {
            segs: [NO_SEG; PIECES_MAX],
            pages: [0; PIECES_MAX],
            count: 0,
            large: 0,
        };
        Ok(BufferPool {
            arena,
            blocks: (0..blocks).rev().collect(),
            extents: (0..extents)
                .rev()
                .map(|i| extents_from + i * PAGES as u32)
                .collect(),
            extents_from,
            loans: (0..loans).map(|_| idle()).collect(),
            free: (0..loans).rev().collect(),
        })
    }

    /// The whole memory, for registering it with a ring.
    pub fn span(&self) -> (*mut u8, usize) {
        self.arena.span()
    }

    /// The memory of the small buffers, for registering only them. Registered memory stays resident, and the large
    /// buffers are most of the pool.
    pub fn small_span(&self) -> (*mut u8, usize) {
        (self.arena.span().0, self.extents_from as usize * BLOCK)
    }

    /// Borrows buffers for `len` bytes (at most [`REQUEST_MAX`]) at byte `offset` of a volume. Returns `None` if the
    /// pool is exhausted; the caller must wait.
    #[inline(always)]
    pub fn take(&mut self, offset: u64, len: u32) -> Option<Lent> {
        assert!(len > 0 && len as usize <= REQUEST_MAX, "a request of {len} bytes");
        let id = self.free.pop()?;
        let (mut at, mut left) = ((offset % EXTENT as u64) as usize, len as usize);
        let (mut count, mut large) = (0, 0);
        while left > 0 {
            let piece = left.min(EXTENT - at);
            let small = if piece <= BLOCK { self.blocks.pop() } else { None };
            let Some(page) = small.or_else(|| self.extents.pop()) else {
                self.loans[usize::from(id)].count = count;
                self.give(Lent(id));
                return None;
            };
            let ptr = self.arena.span().0.wrapping_add(page as usize * BLOCK);
            let loan = &mut self.loans[usize::from(id)];
            loan.segs[count] = Seg {
                ptr,
                len: piece as u32,
            };
            loan.pages[count] = page;
            count += 1;
            large += u32::from(page >= self.extents_from);
            left -= piece;
            at = 0;
        }
        let loan = &mut self.loans[usize::from(id)];
        (loan.count, loan.large) = (count, large);
        Some(Lent(id))
    }

    /// The segments of a loan, in order. The list keeps its address until the buffers are returned.
    #[inline]
    pub fn segs(&self, lent: &Lent) -> &[Seg] {
        let loan = &self.loans[usize::from(lent.0)];
        &loan.segs[..loan.count]
    }

    /// The lent memory as a payload.
    #[inline]
    pub fn payload(&self, lent: &Lent) -> Payload {
        Payload::new(self.segs(lent))
    }

    /// How many of the lent buffers are large ones.
    #[inline]
    pub fn large(&self, lent: &Lent) -> u32 {
        self.loans[usize::from(lent.0)].large
    }

    /// Takes buffers back. No I/O may be using them.
    #[inline(always)]
    pub fn give(&mut self, lent: Lent) {
        let loan = &mut self.loans[usize::from(lent.0)];
        for &page in loan.pages[..loan.count].iter().rev() {
            if page < self.extents_from {
                self.blocks.push(page);
            } else {
                self.extents.push(page);
            }
        }
        loan.count = 0;
        self.free.push(lent.0);
    }

    /// The numbers of free 4 KiB buffers, 64 KiB buffers and loans.
    pub fn left(&self) -> (usize, usize, usize) {
        (self.blocks.len(), self.extents.len(), self.free.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_maximal_request_not_aligned_to_an_extent_takes_seventeen_buffers() {
        let mut pool = BufferPool::new(4, 17, 4).unwrap();
        let lent = pool.take(8192, REQUEST_MAX as u32).unwrap();
        let lens: Vec<_> = pool.segs(&lent).iter().map(|seg| seg.len as usize).collect();
        assert_eq!(lens.len(), PIECES_MAX);
        assert_eq!((lens[0], lens[16]), (EXTENT - 8192, 8192));
        assert_eq!(pool.take(0, 8192), None);
        assert_eq!(pool.left(), (4, 0, 3), "a refused request keeps nothing");
        pool.give(lent);
        assert_eq!(pool.left(), (4, 17, 4));
    }

    #[test]
    fn the_last_returned_buffer_is_lent_first() {
        let mut pool = BufferPool::new(8, 0, 8).unwrap();
        let lent = pool.take(0, 4096).unwrap();
        let _other = pool.take(0, 4096).unwrap();
        let ptr = pool.segs(&lent)[0].ptr;
        pool.give(lent);
        let again = pool.take(0, 512).unwrap();
        assert_eq!(pool.segs(&again)[0].ptr, ptr);
    }

    #[test]
    fn blocks_overflow_into_extents() {
        let mut pool = BufferPool::new(1, 1, 3).unwrap();
        let small = pool.take(0, 4096).unwrap();
        let large = pool.take(0, 4096).unwrap();
        assert_eq!(pool.take(0, 4096), None);
        pool.give(large);
        pool.give(small);
        assert_eq!(pool.left(), (1, 1, 3));
    }

    proptest! {
        /// Loans never overlap. Each is page-aligned, inside the pool and split at extent boundaries, and no buffer
        /// leaks.
        #[test]
        fn loans_never_overlap(steps in prop::collection::vec((0u64..40, 1u32..=256, any::<bool>()), 1..80)) {
            let mut pool = BufferPool::new(10, 40, 20).unwrap();
            let full = pool.left();
            let (base, bytes) = pool.span();
            let mut lent = Vec::new();
            for (block, blocks, give) in steps {
                if give && !lent.is_empty() {
                    pool.give(lent.swap_remove(block as usize % lent.len()));
                } else if let Some(loan) = pool.take(block * 4096, blocks * 4096) {
                    let sum: usize = pool.segs(&loan).iter().map(|seg| seg.len as usize).sum();
                    prop_assert_eq!(sum, blocks as usize * 4096);
                    let first = pool.segs(&loan)[0].len as usize;
                    prop_assert!(first <= EXTENT - (block * 4096 % EXTENT as u64) as usize);
                    lent.push(loan);
                }
                let mut ranges: Vec<_> = lent.iter().flat_map(|loan| pool.segs(loan)).map(|seg| (seg.ptr as usize, seg.len as usize)).collect();
                ranges.sort_unstable();
                prop_assert!(ranges.windows(2).all(|w| w[0].0 + w[0].1 <= w[1].0));
                prop_assert!(ranges.iter().all(|r| r.0 % 4096 == 0 && r.0 >= base as usize && r.0 + r.1 <= base as usize + bytes));
            }
            lent.drain(..).for_each(|loan| pool.give(loan));
            prop_assert_eq!(pool.left(), full);
        }
    }
}
