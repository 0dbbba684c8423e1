//! The return address of a request, packed into its tag.

use crate::ids::VolumeIndex;
use crate::store;

/// The sender of a request.
#[derive(Clone, Copy)]
pub(super) enum To {
    /// A volume, with the mirror's own number for the request.
    Volume { volume: VolumeIndex, request: u32 },
    /// A peer, with the slot of its request.
    Link { link: u16, slot: u16 },
}

/// The destination of a reply: a reactor, and a volume or link on it.
#[derive(Clone, Copy)]
pub(super) struct Address {
    pub(super) shard: usize,
    pub(super) to: To,
}

impl Address {
    /// For requests whose answer is ignored.
    pub(super) const NOBODY: store::Tag = store::Tag(u64::MAX);
    /// For the request of a ledger's writer. Only `NOBODY` is higher.
    pub(super) const LEDGER: u64 = u64::MAX - 1;
    const LINK: u64 = 1 << 63;

    pub(super) fn pack(self) -> u64 {
        let shard = (self.shard as u64) << 48;
        match self.to {
            To::Volume { volume, request } => shard | u64::from(volume.0) << 32 | u64::from(request),
            To::Link { link, slot } => Self::LINK | shard | u64::from(link) << 32 | u64::from(slot),
        }
    }

    pub(super) fn unpack(tag: u64) -> Self {
        let shard = (tag >> 48) as usize & 0x7fff;
        let to = if tag & Self::LINK == 0 {
            To::Volume {
                volume: VolumeIndex((tag >> 32) as u16),
                request: tag as u32,
            }
        } else {
            To::Link {
                link: (tag >> 32) as u16,
                slot: tag as u16,
            }
        };
        Address { shard, to }
    }
}
