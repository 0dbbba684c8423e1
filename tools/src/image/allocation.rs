//! Where a volume may have data, so that an export need not read its holes. vhost-user does not tell that. The disks do,
//! for a snapshot.

use anyhow::Result;
use unibody_client::snapshots::{Action, CHANGE_BYTES, Changes, Kind, NewSnapshot};
use unibody_state::IMAGE_SNAPSHOT;

use crate::commands::volume;
use crate::flags::node::Target;
use crate::snapshot::ask;
use crate::snapshot::images::is_image;

/// A volume up to this size is read faster than a snapshot is taken and freed.
const SMALL: u64 = 1 << 30;
/// If this program is killed, its snapshot is deleted after so many seconds.
const SECONDS: u32 = 600;

/// The pieces of [`CHANGE_BYTES`] that may have data, ascending. Without a list, all may.
#[derive(Default)]
pub(super) struct Allocation(Option<Vec<u64>>);

fn changes(target: &Target, name: &str, snapshot: Option<&str>) -> Result<Changes> {
    let of = |snapshot: &str| {
        ask(
            target,
            Kind::Volume,
            name,
            Action::Changes(snapshot.to_owned(), None),
        )
    };
    if let Some(snapshot) = snapshot {
        return of(snapshot);
    }
    if volume::statuses(target)?
        .iter()
        .any(|volume| volume.name == name && is_image(volume))
    {
        return of(IMAGE_SNAPSHOT);
    }
    let nanos = std::time::SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_nanos();
    let snapshot = format!("export-{:x}", nanos as u64);
    let new = NewSnapshot {
        name: snapshot.clone(),
        seconds: Some(SECONDS),
    };
    ask::<()>(target, Kind::Volume, name, Action::Take(new))?;
    let changes = of(&snapshot);
    ask::<()>(target, Kind::Volume, name, Action::Delete(snapshot)).ok();
    changes
}

impl Allocation {
    /// Asks about a snapshot, or about the volume. Then the caller must be connected to that, so that nobody else writes.
    pub(super) fn of(target: &Target, name: &str, snapshot: Option<&str>, size: u64) -> Self {
        if size <= SMALL {
            return Allocation(None);
        }
        let found = changes(target, name, snapshot).inspect_err(|why| {
            eprintln!("unibody: the holes of {name} are not known, and are read too: {why:#}")
        });
        let found = found.ok().filter(|found| found.size == size);
        Allocation(found.map(|found| found.pieces))
    }

    pub(super) fn is_known(&self) -> bool {
        self.0.is_some()
    }

    /// Whether there may be data at `at`, and for how many bytes up to `end` that stays so.
    pub(super) fn run(&self, at: u64, end: u64) -> (bool, u64) {
        let Some(pieces) = &self.0 else {
            return (true, end - at);
        };
        let piece = at / CHANGE_BYTES;
        let (has_data, until) = match pieces.binary_search(&piece) {
            Ok(_) => (true, (piece + 1) * CHANGE_BYTES),
            Err(next) => (false, pieces.get(next).map_or(end, |next| next * CHANGE_BYTES)),
        };
        (has_data, until.min(end) - at)
    }
}
