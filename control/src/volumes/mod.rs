//! Requests and background work on volumes. A node by itself and a cluster are each an [`AnyNode`], and share all the rest.

pub(crate) mod backups;
pub(crate) mod bases;
pub(crate) mod copies;
pub(crate) mod layout;
pub(crate) mod recovery_key;
pub(crate) mod salvage;
pub(crate) mod snapshots;
pub(crate) mod verify;
pub(crate) mod waiting;

use std::sync::Arc;

use snapshots::Surveyed;
use unibody_client::api::Problem;
use unibody_client::snapshots::Survey;
use unibody_dataplane::ids::DiskUuid;
use unibody_state::{Command, Disk, EventKind, Named, NodeId, Purpose, Refused, State};

use crate::clock::Time;

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failed {
    /// A rule of the control state forbids it.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// Anything else, with a message that says what to do.
    #[error("{0}")]
    Other(Problem),
}

impl From<&str> for Failed {
    fn from(why: &str) -> Self {
        Failed::Other(why.into())
    }
}

/// A node by itself or a cluster. The calls block.
pub(crate) trait AnyNode {
    /// The newest control state.
    fn state(&self) -> Result<Arc<State>, Failed>;
    /// Commits a command.
    fn commit(&self, command: Command) -> Result<(), Failed>;
    /// Has the volumes' owner cut them and commit the result, see [`snapshots::Cutting`].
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
        near: Option<NodeId>,
    ) -> Result<Vec<Vec<DiskUuid>>, Failed>;
    /// How full each disk that answers is, in percent.
    fn fills(&self, state: &Arc<State>) -> Vec<(Disk, u64)>;
    /// The present time, by the clocks of all nodes that answer.
    fn time(&self, _: &Arc<State>) -> Time {
        Time::now()
    }
    /// The answer of each node that has replicas of the volume; `None` for one that does not answer.
    fn survey(&self, state: &Arc<State>, survey: &Survey) -> Vec<Option<Surveyed>>;
    /// Tells the operator about something that was done or has failed in the background.
    fn report(&self, subject: &str, text: String);
    /// Like `report`, but with the given kind of event instead of the kind for snapshots.
    fn report_as(&self, _: EventKind, subject: &str, text: String) {
        self.report(subject, text);
    }
}
