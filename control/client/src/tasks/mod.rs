//! The JSON of tasks, and the calls for them. Times are seconds since 1970.

pub mod runner;
mod work;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use unibody_state::TaskState;
use utoipa::ToSchema;
pub use work::*;

use crate::cluster::path;
use crate::{Client, segment};

/// The size of each piece of an upload but the last, and the most that one request reads of a volume, bytes.
pub const PIECE_BYTES: usize = 8 << 20;

/// How far a stage of a task is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Progress {
    /// The stage, in a word.
    pub what: String,
    /// The part that is done.
    pub done: u64,
    /// The whole, in the same unit. Zero if it is not known; `done` then counts bytes.
    pub total: u64,
}

/// A task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskSummary {
    /// The id that its client has drawn.
    pub id: String,
    /// Tasks are numbered in the order of their submission.
    pub number: u64,
    /// The key of its work, such as `create-vm`.
    pub kind: String,
    /// The VM, volume or node that it is about. It may be empty.
    pub subject: String,
    /// What it does, in a few words.
    pub title: String,
    /// Who has asked. Empty for the API token.
    pub user: String,
    /// The node that runs it.
    pub node: String,
    /// Where it stands.
    pub state: TaskState,
    /// Whether it was asked to stop.
    pub cancelled: bool,
    /// How often it was begun.
    pub attempt: u32,
    /// When it was submitted.
    pub time: u64,
    /// When it ended.
    pub ended: Option<u64>,
    /// The files that it waits for.
    pub uploads: Vec<Upload>,
    /// The bytes of them that are durable: the offset of the next piece.
    pub received: u64,
    /// The volumes that it has not finished.
    pub volumes: Vec<String>,
    /// How far it is.
    pub progress: Option<Progress>,
    /// The steps of a running drill or benchmark.
    pub steps: Vec<String>,
    /// Its warnings.
    pub notes: Vec<String>,
    /// Why it has failed.
    pub error: Option<String>,
    /// Its result. Only in the answer for one task. Of long results, the last five are kept.
    pub result: Option<serde_json::Value>,
}

/// A block device of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Device {
    /// A path that survives a reboot, if it has one.
    pub path: String,
    /// Its size, bytes.
    pub size: u64,
    /// Its model.
    pub model: Option<String>,
    /// Its serial number.
    pub serial: Option<String>,
    /// The identity of the cluster's disk on it.
    pub disk: Option<String>,
    /// Whether it seems to have no data.
    pub blank: bool,
}

impl Client {
    /// Submits a task. A repetition with the same id has no effect.
    pub fn submit_task(&self, id: &str, work: &Work) -> Result<TaskSummary> {
        self.put(&path("tasks", id, ""), work)
    }

    /// The open tasks and the latest others, the oldest first.
    pub fn tasks(&self) -> Result<Vec<TaskSummary>> {
        self.get("/v1/tasks")
    }

    /// A task with its result.
    pub fn task(&self, id: &str) -> Result<TaskSummary> {
        self.get(&path("tasks", id, ""))
    }

    /// Asks a task to stop.
    pub fn cancel_task(&self, id: &str) -> Result<()> {
        self.delete(&path("tasks", id, ""))
    }

    /// Uploads the piece at [`TaskSummary::received`].
    pub fn upload(&self, id: &str, offset: u64, piece: &[u8]) -> Result<()> {
        self.put_bytes(&path("tasks", id, &format!("/data?offset={offset}")), piece)
    }

    /// Reads whole sectors of a volume that nobody uses, at most [`PIECE_BYTES`].
    pub fn read_volume(&self, name: &str, offset: u64, length: usize) -> Result<Vec<u8>> {
        self.get_bytes(&path(
            "volumes",
            name,
            &format!("/data?offset={offset}&length={length}"),
        ))
    }

    /// The backups in a repository that the cluster knows, as `unibody backup list --json` prints them.
    pub fn list_backups(&self, repository: &str) -> Result<serde_json::Value> {
        self.get(&format!("/v1/backups/list?repository={}", segment(repository)))
    }

    /// The block devices of a node.
    pub fn devices(&self, node: &str) -> Result<Vec<Device>> {
        self.get(&path("nodes", node, "/devices"))
    }
}
