//! Snapshots and clones, for a node by itself and for a cluster. Each of them is a `Site`, and all else is shared.
//!
//! * `requests`: carries out an operator's request
//! * `space`: what snapshots take, and the limits for disks that fill up
//! * `survey`: what the disks say about records and changes
//! * `chores`: schedules, expiry, and the deletion of snapshots for lack of space
//! * `cut`: what the owner's node does for a snapshot

mod chores;
mod cut;
mod requests;
mod space;
mod survey;

use std::sync::Arc;
use std::time::SystemTime;

pub(crate) use chores::{CHORES_INTERVAL, Chores};
pub(crate) use cut::{Cutting, NOT_SERVED};
pub(crate) use requests::perform;
pub(crate) use space::{check_fill, fills};
pub(crate) use survey::Surveyed;
use unibody_client::snapshots::Survey;
use unibody_dataplane::ids::DiskUuid;
use unibody_state::{Command, Disk, EventKind, Named, Purpose, Refused, State};

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failed {
    /// A rule of the control state forbids it.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// Anything else, with a message that says what to do.
    #[error("{0}")]
    Other(String),
}

/// A node by itself or a cluster. The calls block.
pub(crate) trait Site {
    /// The newest control state.
    fn state(&self) -> Result<Arc<State>, Failed>;
    /// Commits a command.
    fn commit(&self, command: Command) -> Result<(), Failed>;
    /// Has the volumes' owner cut them and commit the result, see [`Cutting`].
    fn cut(&self, volumes: &[Named], purpose: &Purpose) -> Result<(), Failed>;
    /// Deletes a volume with its snapshots, unless a guest is connected to it.
    fn delete_volume(&self, volume: &Named) -> Result<(), Failed>;
    /// Chooses disks for new chunks.
    fn plan(
        &self,
        state: &Arc<State>,
        count: u32,
        copies: u32,
        class: Option<&str>,
    ) -> Result<Vec<Vec<DiskUuid>>, Failed>;
    /// How full each disk that answers is, in percent.
    fn fills(&self, state: &Arc<State>) -> Vec<(Disk, u64)>;
    /// The answer of each node that has replicas of the volume; `None` for one that does not answer.
    fn survey(&self, state: &Arc<State>, survey: &Survey) -> Vec<Option<Surveyed>>;
    /// Tells the operator about something that was done or has failed in the background.
    fn report(&self, subject: &str, text: String);
    /// The same, as an event of another kind than that of snapshots.
    fn report_as(&self, _: EventKind, subject: &str, text: String) {
        self.report(subject, text);
    }
}

/// Seconds since 1970.
pub fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
