//! Keeps owners with an outdated configuration away from a disk that was once an older copy of itself, or lost its newest checkpoint.
//!
//! The control state has marked the copy's replicas stale, or has accepted their old data under a new generation. An owner on
//! another node may hear that only later, and would trust them. So the disk refuses its seal until it has heard.
//!
//! The disk does not store these minimums, because its stored seals must tell which owners have used it. It gets them at each opening.

use std::collections::BTreeMap;

use crate::ids::{Generation, VolumeId};
use crate::replica::Header;
use crate::stamp::Stamp;

/// The generation and stamp that a volume had in the control state when the disk was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MinSeal {
    /// The generation.
    pub generation: Generation,
    /// The stamp.
    pub stamp: Stamp,
}

/// The minimum seal of each volume.
pub type MinSeals = BTreeMap<VolumeId, MinSeal>;

impl MinSeal {
    /// Whether a seal with this header comes too early. One without a stamp is the node's own, before it drops an orphan.
    pub fn refuses(self, seal: &Header) -> bool {
        let stamp = Stamp::unpack(seal.stable);
        stamp.is_set() && (seal.generation < self.generation || stamp.config < self.stamp.config)
    }
}
