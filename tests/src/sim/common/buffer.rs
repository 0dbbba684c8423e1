//! Memory of a simulated operation or message. It comes from the heap: an `Arena` for each would cost two system calls
//! and its page faults.

use unibody_dataplane::ids::BLOCK;
use unibody_dataplane::memory::{Payload, Seg};

/// Pages to which payloads can refer.
#[derive(Debug)]
pub(crate) struct Buffer {
    /// On the heap, because payloads keep its address. It owns the bytes.
    seg: Vec<Seg>,
}

impl Buffer {
    /// Pages that are filled with zeros.
    pub(crate) fn new(pages: usize) -> Self {
        let len = pages * BLOCK;
        let ptr = Box::into_raw(vec![0u8; len].into_boxed_slice()).cast();
        Buffer {
            seg: vec![Seg { ptr, len: len as u32 }],
        }
    }

    pub(crate) fn pages(&self) -> usize {
        self.seg[0].len as usize / BLOCK
    }

    /// A payload of all pages.
    pub(crate) fn payload(&self) -> Payload {
        Payload::new(&self.seg)
    }

    fn slice(&self, page: usize, count: usize) -> *mut [u8] {
        assert!(page + count <= self.pages());
        std::ptr::slice_from_raw_parts_mut(self.seg[0].ptr.wrapping_add(page * BLOCK), count * BLOCK)
    }

    /// The bytes of `count` pages from `page`.
    pub(crate) fn bytes(&self, page: usize, count: usize) -> &[u8] {
        // SAFETY: the range is inside the allocation. A simulator has one thread, and uses payloads only while it holds
        // no such reference.
        unsafe { &*self.slice(page, count) }
    }

    /// The bytes of `count` pages from `page`, to change.
    pub(crate) fn bytes_mut(&mut self, page: usize, count: usize) -> &mut [u8] {
        // SAFETY: as in `bytes`; `&mut self` makes it the only reference.
        unsafe { &mut *self.slice(page, count) }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // SAFETY: this is the pointer that `new` got from a box, and it is freed only here.
        drop(unsafe { Box::from_raw(self.slice(0, self.pages())) });
    }
}
