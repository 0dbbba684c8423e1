//! The stamp of a volume, by which a disk shows that a control state is older than its data.
//!
//! The control state renews the stamp whenever an earlier record of the volume could misread the disks. The owner stores it
//! on each disk before it acts on the change there. Since disk format 5.

use serde::{Deserialize, Serialize};

use crate::ids::Version;

/// A stamp. The default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stamp {
    /// The configuration in which it was last renewed.
    pub config: u32,
    /// A hash of what the records on the disks cannot tell of the volume. It is odd.
    pub digest: u32,
}

impl Stamp {
    /// Whether this is a stamp.
    pub fn is_set(self) -> bool {
        self.config > 0 && self.digest & 1 == 1
    }

    /// The stamp as [`Header::stable`](crate::replica::Header::stable) carries it.
    pub fn pack(self) -> Version {
        Version(u64::from(self.digest) << 32 | u64::from(self.config))
    }

    /// The inverse of [`Stamp::pack`].
    pub fn unpack(Version(both): Version) -> Self {
        Stamp {
            config: both as u32,
            digest: (both >> 32) as u32,
        }
    }
}
