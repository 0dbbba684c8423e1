//! Allocates the operation ids (*names*) of a mirror. They are dense and few, which keeps its tables small.
//!
//! Half of the ids are for operations, the other half for detached buffers that a late request still uses. Requests
//! stuck at one disk therefore take no ids from other I/O.

use crate::mirror::OpId;

/// Flag in `holders`: the id refers to detached buffers, not to an operation.
const BEHIND: u32 = 1 << 31;

/// The holder of an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Holder {
    Operation(u32),
    /// The index of detached buffers in `Lending`.
    Behind(u32),
}

/// The id allocator of one volume.
#[derive(Debug)]
pub(in crate::shard) struct Names {
    free: Vec<u32>,
    /// For each id its operation or, with [`BEHIND`], the index of its detached buffers.
    holders: Vec<u32>,
    /// Number of the volume's operations, including waiting ones. Each holds at most one id.
    active: usize,
    behind: usize,
    /// Most concurrent operations. Ids are created on demand, because most volumes need few.
    most: usize,
}

impl Names {
    /// Creates an allocator for `ops` concurrent operations.
    pub(in crate::shard) fn new(ops: u32) -> Self {
        Names {
            free: Vec::new(),
            holders: Vec::new(),
            active: 0,
            behind: 0,
            most: ops as usize,
        }
    }

    /// How many more operations can start.
    pub(in crate::shard) fn room(&self) -> usize {
        self.most - self.active
    }

    /// Number of operations plus ids of detached buffers.
    pub(in crate::shard) fn in_flight(&self) -> usize {
        self.active + self.behind
    }

    /// Counts the start of an operation.
    pub(super) fn begin(&mut self) {
        self.active += 1;
    }

    /// Counts the end of an operation.
    pub(super) fn end(&mut self) {
        self.active -= 1;
    }

    /// Allocates an id for an operation's window.
    #[inline]
    pub(super) fn take(&mut self, op: u32) -> OpId {
        let name = self.free.pop().unwrap_or_else(|| {
            assert!(
                self.holders.len() < 2 * self.most,
                "more operations were started than `room` allowed"
            );
            self.holders.push(0);
            self.holders.len() as u32 - 1
        });
        self.holders[name as usize] = op;
        OpId(name)
    }

    /// The operation that holds the id of a window.
    #[inline]
    pub(in crate::shard) fn operation(&self, name: OpId) -> u32 {
        let op = self.holders[name.0 as usize];
        debug_assert_eq!(op & BEHIND, 0, "the id refers to detached buffers");
        op
    }

    /// Frees an id whose memory no request uses any more. Returns its former holder.
    #[inline]
    pub(in crate::shard) fn release(&mut self, name: OpId) -> Holder {
        self.free.push(name.0);
        let holder = self.holders[name.0 as usize];
        if holder & BEHIND == 0 {
            return Holder::Operation(holder);
        }
        self.behind -= 1;
        Holder::Behind(holder & !BEHIND)
    }

    /// Whether an id is available for more detached buffers.
    pub(super) fn can_leave_behind(&self) -> bool {
        self.behind < self.most
    }

    /// Transfers an id from its operation to the detached buffers at index `place`.
    pub(super) fn leave_behind(&mut self, name: OpId, place: u32) {
        self.holders[name.0 as usize] = BEHIND | place;
        self.behind += 1;
    }
}
