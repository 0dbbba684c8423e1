//! How a node talks to the processes that work for it. Both sides are the same program, so this is no format.
//!
//! * `unibody task run`, `list-backups` and `poll-backups` read an [`Assignment`] as one line, and write a [`Report`] a line. They
//!   clean up and stop when their input ends.
//! * `unibody task preview` is such a process for a [`Preview`].
//! * `unibody task browse` reads an [`Assignment`] with a [`FileSource`](crate::guest_files::FileSource), and then a
//!   [`FileRequest`](crate::guest_files::FileRequest) a line. It answers each with frames: their kind, their length as four
//!   big-endian bytes, and their content.
//! * `unibody task write SOCKET OFFSET LENGTH` writes so many bytes of its input to a volume, and flushes it.
//!   `unibody task read SOCKET OFFSET LENGTH` writes a part of one to its output.

use serde::{Deserialize, Serialize};
use unibody_state::{Ancestry, Secret};

use super::Progress;
use crate::ancestry::{Listed, Receipt};

/// What a runner is to do: a [`Work`](super::Work), the location of the repository to list, or a [`Poll`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Assignment<W> {
    /// The id of the task.
    pub task: String,
    /// The work. The password of a VM is a hash by now.
    pub work: W,
    /// The address of the node.
    pub address: String,
    /// The credential of this attempt.
    pub token: Secret,
    /// For an operator: the hosts without a public address that URLs may name. An admin may name any.
    pub import_hosts: Option<Vec<String>>,
}

/// The leader's regular look at a repository.
#[derive(Debug, Serialize, Deserialize)]
pub struct Poll {
    /// The repository.
    pub location: String,
    /// Its last listing.
    pub known: Vec<Listed>,
    /// This cluster.
    pub site: Option<String>,
    /// The branches of forced failovers whose markers are to be written.
    pub unannounced: Vec<Ancestry>,
    /// Whether receipts are to be read.
    pub wants_receipts: bool,
}

/// The result of a [`Poll`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Polled {
    /// The backups, oldest first.
    pub listing: Vec<Listed>,
    /// What standbys say about themselves.
    pub receipts: Vec<Receipt>,
}

/// A line of a runner's output.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// How far it is.
    Progress(Progress),
    /// A warning.
    Note(String),
    /// A step of a drill.
    Step(String),
    /// Its last line: the result, or the error.
    End(Result<serde_json::Value, String>),
}

/// A frame with a part of an answer.
pub const FRAME_DATA: u8 = 0;
/// The last frame of an answer. It has the error, or nothing.
pub const FRAME_END: u8 = 1;
/// So much of a file tells whether a task will refuse it, bytes.
pub const HEAD_BYTES: usize = 4 << 20;

/// Work to check before its upload. For the import of a VM, the result is an [`ImportPlan`](crate::vms::ImportPlan) or null.
#[derive(Debug, Serialize, Deserialize)]
pub struct Preview {
    /// The work.
    pub work: super::Work,
    /// The beginning of its first file, in Base64.
    pub head: String,
    /// The user has made all choices, so a conflict with the cluster is an error.
    pub is_final: bool,
    /// The cluster.
    pub status: crate::api::ClusterStatus,
}
