//! Memory for I/O: segments, payloads and page arenas.
//!
//! A `Payload` refers to bytes without owning or reading them. Mirrors and stores pass payloads on; only disk back ends
//! and the frontend access the bytes. This keeps the state machines free of I/O, and guest memory never becomes a Rust
//! reference.
//!
//! Rule: the creator of a payload keeps its segments and their memory alive, and does not reuse them, until every
//! request that carried it has been answered.

use std::ptr::NonNull;

use crate::ids::BLOCK;

/// Consecutive bytes of this process's address space, in private or in guest memory.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seg {
    /// First byte.
    pub ptr: *mut u8,
    /// Bytes.
    pub len: u32,
}

// SAFETY: a segment is only an address and a length. Every dereference is in unsafe code with its own safety argument.
unsafe impl Send for Seg {}
// SAFETY: as above, sharing the numbers is harmless.
unsafe impl Sync for Seg {}

/// Refers to the bytes of a request: a list of segments and an offset into them. The request determines the length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Payload {
    segs: *const Seg,
    count: u32,
    skip: u32,
}

// SAFETY: a payload only refers to memory. The request's owner keeps that memory alive until the request is answered,
// on whichever thread that happens (module rule).
unsafe impl Send for Payload {}

impl Payload {
    /// No bytes.
    pub const NONE: Payload = Payload {
        segs: std::ptr::null(),
        count: 0,
        skip: 0,
    };

    /// Refers to the bytes of `segs`. The list must not move until every request with this payload is answered.
    pub fn new(segs: &[Seg]) -> Self {
        Payload {
            segs: segs.as_ptr(),
            count: segs.len() as u32,
            skip: 0,
        }
    }

    /// The same bytes from `bytes` on.
    #[inline]
    pub fn advance(self, bytes: usize) -> Self {
        Payload {
            skip: self.skip + bytes as u32,
            ..self
        }
    }

    /// Calls `visit(ptr, len)` for the pieces of the first `len` bytes, in order.
    ///
    /// Returns the bytes that were missing: zero if the payload is long enough.
    ///
    /// # Safety
    /// The segment list is alive and unchanged (module rule). This function does not dereference the pieces.
    #[inline]
    pub unsafe fn pieces(self, len: usize, mut visit: impl FnMut(*mut u8, usize)) -> usize {
        let (mut skip, mut left) = (self.skip as usize, len);
        for i in 0..self.count as usize {
            if left == 0 {
                break;
            }
            // SAFETY: `i` is below the list's length and the caller keeps the list alive.
            let seg = unsafe { *self.segs.add(i) };
            let have = seg.len as usize;
            if skip >= have {
                skip -= have;
                continue;
            }
            let take = left.min(have - skip);
            visit(seg.ptr.wrapping_add(skip), take);
            skip = 0;
            left -= take;
        }
        left
    }

    /// Fills the first `len` bytes from a payload that lies in one piece.
    ///
    /// # Safety
    /// As for [`Payload::pieces`], for both. They do not overlap, and no device uses these bytes.
    pub unsafe fn copy_from(self, from: Payload, len: usize) {
        // SAFETY: the caller's promise. `next` stays within the `len` bytes that `contiguous` has checked.
        let missing = unsafe {
            let mut next = from
                .contiguous(len)
                .expect("the source lies in one piece")
                .as_ptr();
            self.pieces(len, |ptr, n| {
                ptr.copy_from_nonoverlapping(next, n);
                next = next.add(n);
            })
        };
        assert_eq!(missing, 0, "a read's memory is as long as the read");
    }

    /// Whether the first block is there, and is all zeros.
    ///
    /// # Safety
    /// As for [`Payload::pieces`]. It is private memory, and nothing writes these bytes meanwhile.
    pub(crate) unsafe fn is_zero_block(self) -> bool {
        // SAFETY: the caller's promise. `contiguous` has checked the length.
        unsafe {
            (self.contiguous(BLOCK)).is_some_and(|block| *block.cast::<[u8; BLOCK]>().as_ref() == [0; BLOCK])
        }
    }

    /// The address of the first `len` bytes if they lie in one piece.
    ///
    /// # Safety
    /// As for [`Payload::pieces`].
    #[inline]
    pub unsafe fn contiguous(self, len: usize) -> Option<NonNull<u8>> {
        let mut skip = self.skip as usize;
        for i in 0..self.count as usize {
            // SAFETY: `i` is below the list's length and the caller keeps the list alive.
            let seg = unsafe { *self.segs.add(i) };
            if skip < seg.len as usize {
                let fits = len > 0 && len <= seg.len as usize - skip;
                return NonNull::new(seg.ptr.wrapping_add(skip)).filter(|_| fits);
            }
            skip -= seg.len as usize;
        }
        None
    }
}

/// Prefetches the cache line at `ptr`, for writing if `WRITE` is set. Harmless for any address.
#[inline]
pub(crate) fn prefetch<const WRITE: bool>(ptr: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch never faults, whatever the address.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_ET0, _MM_HINT_T0, _mm_prefetch};
        if WRITE {
            _mm_prefetch::<_MM_HINT_ET0>(ptr.cast());
        } else {
            _mm_prefetch::<_MM_HINT_T0>(ptr.cast());
        }
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = ptr;
}

/// Page-aligned private memory that is mapped once and kept, for I/O buffers and metadata pages.
///
/// A page that is being read or written by a device belongs to the device: the owner of the arena neither reads nor
/// writes it until that I/O has completed.
#[derive(Debug)]
pub struct Arena {
    base: NonNull<u8>,
    segs: Box<[Seg]>,
}

// SAFETY: the arena owns its mapping; it moves between threads as a whole.
unsafe impl Send for Arena {}

impl Arena {
    /// Maps `pages` zeroed pages of 4 KiB. Untouched pages cost no memory.
    ///
    /// # Errors
    /// When the kernel has no address space or memory for it.
    pub fn new(pages: usize) -> std::io::Result<Self> {
        let len = pages.max(1) * BLOCK;
        // SAFETY: a fresh private anonymous mapping aliases nothing.
        let p = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                len,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE,
                -1,
                0,
            )
        };
        if p == libc::MAP_FAILED {
            return Err(std::io::Error::last_os_error());
        }
        let base = NonNull::new(p.cast::<u8>()).expect("mmap without MAP_FIXED does not return null");
        let pages = pages.max(1);
        let segs = (0..pages)
            .map(|i| Seg {
                ptr: base.as_ptr().wrapping_add(i * BLOCK),
                len: ((pages - i) * BLOCK).min(1 << 30) as u32,
            })
            .collect();
        Ok(Arena { base, segs })
    }

    /// Runs `fill`, which is going to write the first `pages` in order. Meanwhile another thread has the kernel provide them, as
    /// huge pages if it can. That takes about as long as reading them from an SSD.
    pub fn filling<T>(&mut self, pages: usize, fill: impl FnOnce(&mut Arena) -> T) -> T {
        /// Less is not worth a thread. The kernel holds a lock of the whole process for each step.
        const STEP: usize = 8 << 20;
        let (base, len) = (
            self.base.as_ptr().expose_provenance(),
            pages.min(self.pages()) * BLOCK / STEP * STEP,
        );
        let advise = |at: usize, len, advice| {
            // SAFETY: the range is in our mapping, which outlives the scope. Neither advice changes a byte, and a failure only
            // affects speed.
            unsafe { libc::madvise(std::ptr::with_exposed_provenance_mut(base + at), len, advice) };
        };
        std::thread::scope(|scope| {
            if len > 0 {
                advise(0, len, libc::MADV_HUGEPAGE);
                let provide = || {
                    (0..len)
                        .step_by(STEP)
                        .for_each(|at| advise(at, STEP, libc::MADV_POPULATE_WRITE))
                };
                std::thread::Builder::new().spawn_scoped(scope, provide).ok();
            }
            fill(self)
        })
    }

    /// Pages of the arena.
    pub fn pages(&self) -> usize {
        self.segs.len()
    }

    /// The whole mapping, for registering it with a device.
    pub fn span(&self) -> (*mut u8, usize) {
        (self.base.as_ptr(), self.segs.len() * BLOCK)
    }

    /// A payload from the start of `page` to the end of the arena.
    #[inline]
    pub fn payload(&self, page: usize) -> Payload {
        Payload::new(&self.segs[page..=page])
    }

    /// The bytes of `count` pages from `page`. No device may be writing them.
    #[inline]
    pub fn bytes(&self, page: usize, count: usize) -> &[u8] {
        assert!(page + count <= self.segs.len());
        // SAFETY: the range is inside the mapping (asserted). The arena's owner ensures that no device writes it during
        // the borrow (type's rule), and `&self` excludes `bytes_mut`.
        unsafe { std::slice::from_raw_parts(self.segs[page].ptr, count * BLOCK) }
    }

    /// The bytes of `count` pages from `page`, to change. No device may be using them.
    #[inline]
    pub fn bytes_mut(&mut self, page: usize, count: usize) -> &mut [u8] {
        assert!(page + count <= self.segs.len());
        // SAFETY: as in `bytes`; `&mut self` makes it the only reference.
        unsafe { std::slice::from_raw_parts_mut(self.segs[page].ptr, count * BLOCK) }
    }

    /// Copies a page to another. No device may be writing the one or using the other.
    pub fn copy_page(&mut self, from: usize, to: usize) {
        // SAFETY: both are whole pages of the mapping (the indexes are checked), and `&mut self` excludes references.
        unsafe { self.segs[to].ptr.copy_from(self.segs[from].ptr, BLOCK) };
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours and nothing refers to it once the arena is dropped (module rule).
        unsafe { libc::munmap(self.base.as_ptr().cast(), self.segs.len() * BLOCK) };
    }
}
