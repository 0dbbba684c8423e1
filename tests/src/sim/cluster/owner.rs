//! An owner of a volume, as the agent of its node knows it.

use std::collections::BTreeSet;

use unibody_dataplane::mirror::Mirror;

/// The owner of the volume as its node sees it. Another node may have become the owner already.
pub(super) struct Owner {
    pub(super) seat: usize,
    pub(super) generation: u32,
    pub(super) mirror: Mirror,
    /// Size of the volume, as far as the owner knows.
    pub(super) size: u64,
    /// The numbers and configurations of the bases that the mirror knows.
    pub(super) bases: Vec<(u32, u32)>,
    /// Disks that the mirror considers up.
    pub(super) up: BTreeSet<usize>,
    pub(super) attached: bool,
    /// When it began to detach.
    pub(super) detaching: Option<u64>,
    /// Why it has to end, if it has to.
    pub(super) ending: Option<Ending>,
    pub(super) proposing: bool,
    /// The state of its request for the next generation.
    pub(super) renewal: Renewal,
    /// Whether its guest was running before it.
    pub(super) old_guest: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Fenced,
    Failed,
    Detached,
    /// Writes are lost that its guest may have seen.
    Lost,
}

/// Whether an owner is waiting for its next generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Renewal {
    No,
    Asked,
    /// The next generation was requested, and a proposal of the old one was refused since then.
    Refused,
}
