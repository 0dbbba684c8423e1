//! Lets a new disk follow its node: it is encrypted if the others are, or if a recovery key would save its data.
//!
//! `disk format` runs without a node, so it makes a plain disk. The node that first opens that formats it once more.
//!
//! Invariant: a disk that the control state knows, or that has any data, stays as it is.

use unibody_dataplane::disk::open::OpenDisk;
use unibody_dataplane::ids::{BLOCK, DiskUuid};
use unibody_dataplane::store::codec::Superblock;
use unibody_dataplane::store::{FormatOptions, Store};
use unibody_state::State;

use super::label::{Label, Masters};
use super::peek::Past;
use super::positions::KnownDisks;
use super::{DiskError, format, peek};
use crate::random::random;

/// The identity of a disk that is to stay plain ends in these bits. So no format of disks had to change.
const STAYS_PLAIN: u32 = u32::from_be_bytes(*b"open");

/// Whether a disk is encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encryption {
    /// The first node that opens it decides.
    #[default]
    AsItsNode,
    /// It is.
    On,
    /// It is not.
    Off,
}

impl Encryption {
    /// The identity of a new disk.
    pub(super) fn draw_uuid(self) -> DiskUuid {
        let mut uuid: u128 = random();
        while uuid as u32 == STAYS_PLAIN {
            uuid = random();
        }
        match self {
            Encryption::Off => DiskUuid(uuid >> 32 << 32 | u128::from(STAYS_PLAIN)),
            _ => DiskUuid(uuid),
        }
    }
}

/// What becomes of a new plain disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NewDisks {
    Plain,
    /// It is encrypted, unless it is to stay plain.
    Encrypted,
    /// It is encrypted, or else refused: any volume could get a plain copy there.
    OnlyEncrypted,
}

impl NewDisks {
    pub(crate) fn of(state: &State) -> Self {
        match state.recovery.key {
            _ if state.has_encrypted_disk() => NewDisks::OnlyEncrypted,
            Some(_) => NewDisks::Encrypted,
            None => NewDisks::Plain,
        }
    }
}

/// What the opening of a disk needs to know about encryption.
#[derive(Clone, Copy)]
pub(crate) struct Keying<'a> {
    pub(crate) masters: Masters<'a>,
    pub(crate) new_disks: NewDisks,
}

#[cfg(test)]
impl Keying<'static> {
    /// For a node without encrypted disks.
    pub(crate) const PLAIN: Self = Keying {
        masters: &|_| Err("it has no keys".into()),
        new_disks: NewDisks::Plain,
    };
}

/// Makes a new plain disk an encrypted one without a key, or refuses it, if its node wants that.
pub(super) fn follow(
    name: &str,
    disk: &mut OpenDisk,
    known: KnownDisks<'_>,
    new_disks: NewDisks,
) -> Result<(), DiskError> {
    let Some(blocks) = disk.blocks().filter(|_| new_disks != NewDisks::Plain) else {
        return Ok(());
    };
    // The opening reports what is wrong with a disk.
    let (None, Ok(uuid)) = (Label::find(blocks), Store::identify(blocks)) else {
        return Ok(());
    };
    if known(uuid).is_some() {
        return Ok(());
    }
    match (peek::past(blocks), new_disks) {
        (Past::Unused, _) if uuid.0 as u32 != STAYS_PLAIN => {}
        (Past::Unused | Past::Emptied, NewDisks::OnlyEncrypted) => {
            return Err(DiskError::PlainAmongEncrypted(name.to_owned()));
        }
        _ => return Ok(()),
    }
    let mut first = [0; BLOCK];
    let superblock = blocks
        .read(0, &mut first)
        .ok()
        .and_then(|()| Superblock::decode(&first).ok());
    let options = FormatOptions {
        uuid,
        journal_bytes: superblock.map(|superblock| superblock.journal_blocks * BLOCK as u64),
        force: true,
        already_zero: false,
    };
    format::replace(name, disk, &options, true, &mut |_, _| {})
}
