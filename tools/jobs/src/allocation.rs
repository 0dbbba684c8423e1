//! Where a volume may have data, so that an export need not read its holes. vhost-user does not tell that. The disks do,
//! for a snapshot.

use anyhow::Result;
use unibody_client::Target;
use unibody_client::snapshots::{CHANGE_BYTES, Changes, Kind};
use unibody_state::IMAGE_SNAPSHOT;

use crate::caller::Caller;

/// A volume up to this size is read faster than a snapshot is taken and freed.
const SMALL: u64 = 1 << 30;
/// If this program is killed, its snapshot is deleted after so many seconds.
const SECONDS: u32 = 600;

/// The pieces of [`CHANGE_BYTES`] that may have data, ascending. Without a list, all may.
#[derive(Default)]
pub(crate) struct Allocation(Option<Vec<u64>>);

fn changes(target: &Target, name: &str, snapshot: Option<&str>) -> Result<Changes> {
    if let Some(snapshot) = snapshot {
        return target.changes(name, snapshot, None);
    }
    if target.volume(name)?.is_some_and(|volume| volume.is_image()) {
        return target.changes(name, IMAGE_SNAPSHOT, None);
    }
    let snapshot = format!("export-{:x}", crate::now().as_nanos() as u64);
    target.take_snapshot(Kind::Volume, name, &snapshot, Some(SECONDS))?;
    let changes = target.changes(name, &snapshot, None);
    target.delete_snapshot(Kind::Volume, name, &snapshot).ok();
    changes
}

impl Allocation {
    /// Asks about a snapshot, or about the volume. Then the caller must be connected to that, so that nobody else writes.
    pub(crate) fn of(
        target: &Target,
        name: &str,
        snapshot: Option<&str>,
        size: u64,
        caller: &Caller,
    ) -> Self {
        if size <= SMALL {
            return Allocation(None);
        }
        let found = changes(target, name, snapshot).inspect_err(|why| {
            caller.warn(format!(
                "the holes of {name} are not known, and are read too: {why:#}"
            ))
        });
        let found = found.ok().filter(|found| found.size == size);
        Allocation(found.map(|found| found.pieces))
    }

    pub(crate) fn is_known(&self) -> bool {
        self.0.is_some()
    }

    /// Whether there may be data at `at`, and for how many bytes up to `end` that stays so.
    pub(crate) fn run(&self, at: u64, end: u64) -> (bool, u64) {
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
