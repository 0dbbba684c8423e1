//! The index of an operation. It has a type of its own, so that a slot, a page or a chunk's place cannot be passed for it.

/// The place of an operation in the table of `ops`. The token of an I/O carries the number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OpId(pub(super) u32);

impl OpId {
    /// The end of a list of operations.
    pub(super) const NONE: OpId = OpId(u32::MAX);
}
