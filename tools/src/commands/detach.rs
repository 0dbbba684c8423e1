//! Decides whether a command runs in this process or as a task of the cluster, and runs that task.

use anyhow::{Context, Result};
use clap::Args;
use serde_json::{Value, json};
use unibody_client::Client;
use unibody_client::tasks::Work;
use unibody_jobs::Caller;
use unibody_jobs::task::{Files, Remote};

use crate::flags::node::NodeArgs;
use crate::output::Out;

#[derive(Args, Clone, Copy, Default)]
pub(crate) struct DetachArgs {
    /// Have a node do it as a task, and return once files are uploaded. Prints the id for `unibody task follow`.
    #[arg(long)]
    pub(crate) detach: bool,
}

impl DetachArgs {
    /// The cluster that is to run the command, unless this process does.
    pub(crate) fn cluster(self, node: &NodeArgs) -> Result<Option<Client>> {
        if self.detach {
            return node.cluster().context("--detach").map(Some);
        }
        // If the node does not answer, a job that only needs a repository can still run here.
        Ok(node
            .far()
            .filter(|client| self.is_bound(client) || client.status().is_ok()))
    }

    /// Whether the command must be a task even if this machine could do its work.
    pub(crate) fn is_bound(self, client: &Client) -> bool {
        self.detach || !client.connection().0.is_api_token()
    }

    /// Runs a task, and returns its result. With --detach it prints the task instead.
    pub(crate) fn run(
        self,
        client: &mut Client,
        work: &Work,
        files: &Files,
        caller: &Caller,
        out: Out,
    ) -> Result<Option<Value>> {
        let mut remote = Remote::submit(client, work, files, caller)?;
        if self.detach && !remote.task.cancelled && remote.task.error.is_none() {
            return out.done(&remote.task.id, &json!(remote.task)).map(|()| None);
        }
        let result = remote.follow()?;
        // The node that was named may be lost by now.
        *client = remote.client;
        Ok(Some(result))
    }
}
