//! `unibody cluster upgrade` and `unibody node upgrade`.

use anyhow::Result;
use serde_json::json;
use unibody_client::Client;
use unibody_jobs::upgrade::Upgrade;

use crate::output::Out;

/// Restarts one node in place, or all that have another program installed.
pub(super) fn run(client: &Client, node: Option<String>, pause_max_ms: u64, out: Out) -> Result<()> {
    let pauses = Upgrade { node, pause_max_ms }.run(client, &out.caller())?;
    let text = match pauses.values().max() {
        Some(longest) => format!("upgraded; the longest pause was {longest} ms"),
        None => "all nodes run the program that is installed on them".to_owned(),
    };
    out.done(&text, &json!({ "pauses_ms": pauses }))
}
