//! The page log: a bitmap in which the data plane names the guest pages that it has written, so that a VMM copies them
//! again while it moves the guest (vhost-user, "Migration").
//!
//! Invariants:
//! * A page is marked after it was written, and before its queue is returned.
//! * A queue keeps one log for as long as a reactor has it, so no request spans a change of the log.

use std::sync::atomic::{AtomicU8, Ordering};

use super::guest::{Mapping, MemoryTable};

/// Bytes of guest memory for each bit.
const PAGE: u64 = 4096;

/// A mapped page log. The devices of a VM may share it.
pub(crate) struct PageLog(pub(crate) Mapping);

impl PageLog {
    /// Marks `len` bytes of one region of `memory`. Returns false if the log has no bits for them.
    pub(crate) fn mark(&self, memory: &MemoryTable, first: *const u8, len: u64) -> bool {
        let Some(address) = memory.guest_address(first) else {
            return false;
        };
        for page in address / PAGE..(address + len).div_ceil(PAGE) {
            if page / 8 >= self.0.len() as u64 {
                return false;
            }
            // SAFETY: the byte is inside the mapping, which lives as long as `self`. An atomic tolerates the VMM's writes.
            let byte = unsafe { AtomicU8::from_ptr(self.0.start().add((page / 8) as usize)) };
            byte.fetch_or(1 << (page % 8), Ordering::SeqCst);
        }
        !self.0.poisoned()
    }
}
