//! `unibody cluster rotate` and `unibody node remove`: end what a machine knows that leaves, or is lost.

use anyhow::{Context, Result};
use serde_json::json;
use unibody_client::Client;
use unibody_client::access::Rotated;

use crate::output::Out;

fn text(rotated: &Rotated) -> String {
    let head = "The cluster has a new secret. On a node, `unibody node token --for-api` prints the new API token, and `unibody node certificate` the new \
                certificate. Browsers have to trust a new authority. Remaining steps:";
    rotated
        .left_to_do
        .iter()
        .fold(head.into(), |text, line| format!("{text}\n  {line}"))
}

pub(super) fn run(client: &Client, force: bool, out: Out) -> Result<()> {
    let rotated = client.rotate(force, None)?;
    out.done(&text(&rotated), &json!(rotated))
}

pub(super) fn remove(client: &Client, name: &str, force: bool, out: Out) -> Result<()> {
    let status = client.status()?;
    // Only another node can wait for the confirmation.
    let others = status
        .nodes
        .iter()
        .filter(|node| status.node == name && node.name != name && node.alive);
    let mut others = others
        .flat_map(|node| node.addresses.iter().chain(&node.web))
        .map(|address| client.at(address));
    let other = others.find(|other| other.status().is_ok());
    other.as_ref().unwrap_or(client).retire_node(name, force)?;
    out.done("", &json!({ "node": name, "removed": true }))
}

pub(super) fn lock_out(client: &Client, name: &str, out: Out) -> Result<()> {
    anyhow::ensure!(
        client.status()?.node != name,
        "{name} must not learn the new secret: run this command on another node, or name one with --api"
    );
    if let Err(refusal) = client.retire_node(name, true) {
        let rotated = client
            .rotate(false, Some(name.into()))
            .with_context(|| format!("{name} is not removed ({refusal}), and the secret is not rotated"))?;
        return out.done(
            &format!(
                "{}\n  {name} is locked out, but not removed yet: {refusal}",
                text(&rotated)
            ),
            &json!({ "node": name, "removed": false, "rotated": rotated }),
        );
    }
    let rotated = client.rotate(false, None).with_context(|| {
        format!("{name} is removed, but not locked out until `unibody cluster rotate` succeeds")
    })?;
    out.done(
        &text(&rotated),
        &json!({ "node": name, "removed": true, "rotated": rotated }),
    )
}
