//! How a node talks to the processes that work for it. Both sides are the same program, so this is no format.
//!
//! * `unibody task run`, `list-backups` and `poll-backups` read an [`Assignment`] as one line, and write a [`Report`] a line. They
//!   clean up and stop when their input ends.
//! * `unibody task write SOCKET OFFSET LENGTH` writes so many bytes of its input to a volume, and flushes it.
//!   `unibody task read SOCKET OFFSET LENGTH` writes a part of one to its output.

use serde::{Deserialize, Serialize};
use unibody_state::Secret;

use super::Progress;

/// What a runner is to do: a [`Work`](super::Work), or the location of the repository to list. A poll also gets its last listing.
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
