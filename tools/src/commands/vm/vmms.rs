//! `unibody vm vmms`, and the questions of other commands about the VMMs of a cluster's nodes.

use anyhow::{Result, bail};
use serde_json::Value;
use unibody_client::Client;
use unibody_client::definition::{known_features, listed_vmm, spec_of};
use unibody_client::local_request::LocalRequest;
use unibody_vmm_adapter::{Feature, VmmName};

use crate::output::Out;

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The VMMs of one machine as text.
fn text(found: &Value) -> String {
    let mut lines = Vec::new();
    for vmm in list(found) {
        let text = |key: &str| vmm[key].as_str().unwrap_or_default();
        let words = |key: &str| Vec::from_iter(list(&vmm[key]).filter_map(Value::as_str));
        if let Some(error) = vmm["error"].as_str() {
            lines.push(format!("{}: {error}", text("vmm")));
            continue;
        }
        let [name, version, binary, accel, reason] =
            ["vmm", "version", "binary", "accel", "accel_reason"].map(text);
        lines.push(format!("{name}: {version} ({binary}); {accel}: {reason}"));
        lines.extend(vmm["outdated"].as_str().map(|why| format!("    {why}")));
        let features = Some(words("features").join(", ")).filter(|all| !all.is_empty());
        lines.push(format!("    features: {}", features.as_deref().unwrap_or("none")));
        match &words("gaps")[..] {
            [] => lines.push("    fully confined".into()),
            gaps => lines.extend(gaps.iter().map(|gap| format!("    not fully confined: {gap}"))),
        }
    }
    lines.join("\n")
}

pub(super) fn here(found: &Value, out: Out) -> Result<()> {
    out.done(&text(found), found)
}

/// The answer of each node that runs VMs, with its name.
fn of_nodes(client: &Client) -> Result<impl Iterator<Item = (String, Result<Value>)>> {
    let hosts = client.status()?.nodes.into_iter().filter(|node| !node.witness);
    Ok(hosts.map(|node| {
        let found = match node.alive {
            true => client.command(Some(&node.name), &LocalRequest::Vmms),
            false => Err(anyhow::anyhow!("the node is down")),
        };
        (node.name, found)
    }))
}

/// Nodes with equal VMMs are listed together.
pub(super) fn in_cluster(client: &Client, on: Option<&str>, out: Out) -> Result<()> {
    if on.is_some() || out.json {
        return here(&client.command(on, &LocalRequest::Vmms)?, out);
    }
    let mut groups: Vec<(Vec<String>, String)> = Vec::new();
    for (node, found) in of_nodes(client)? {
        let found = found.map_or_else(|error| format!("unknown: {error:#}"), |found| text(&found));
        match groups.iter_mut().find(|(_, same)| *same == found) {
            Some((nodes, _)) => nodes.push(node),
            None => groups.push((vec![node], found)),
        }
    }
    let texts = groups
        .iter()
        .map(|(nodes, found)| format!("On {}:\n{found}", nodes.join(", ")));
    out.done(&Vec::from_iter(texts).join("\n\n"), &Value::Null)
}

/// The features of a VMM on the first node that can run it. Refuses a name that no node can run, with the last reason.
pub(super) fn features(client: &Client, vmm: &VmmName) -> Result<Vec<Feature>> {
    if let Some(kind) = vmm.built_in() {
        return Ok(kind.features().to_vec());
    }
    let mut reason = format!(
        "no node has a VMM {vmm}: see `unibody vm vmms`, or define it in /etc/unibody/vmms/{vmm}.toml"
    );
    for (node, found) in of_nodes(client)? {
        match listed_vmm(&found.unwrap_or_default(), &vmm.to_string()) {
            Some(Ok(features)) => return Ok(known_features(features)),
            Some(Err(error)) => reason = format!("on node {node}, {error}"),
            None => {}
        }
    }
    bail!(reason)
}

/// A notice of what a VM would do without under a VMM.
pub(super) fn will_lack(client: &Client, name: &str, to: &VmmName) -> Result<Option<String>> {
    let (spec, has) = (spec_of(&client.vm(name)?.definition)?, features(client, to)?);
    Ok(spec.lacks_under(to, &has))
}

/// Whether the VMM of a VM can ask its guest to shut down. That holds unless its node says otherwise.
pub(super) fn has_button(client: &Client, name: &str) -> bool {
    let process = client.vm(name).map(|detail| detail.process).unwrap_or_default();
    let features = &process["features"];
    !features.is_array() || known_features(features).contains(&Feature::Shutdown)
}
