//! Waits for the state of a cluster's VM, and describes it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use unibody_client::Client;
use unibody_client::api::{VmDetail, VmSummary};
use unibody_vmm_adapter::{Phase, VmmName};

use super::START;
use crate::output::{Out, warn};

/// Pause between two checks of a VM's state.
const PAUSE: Duration = Duration::from_millis(200);

fn summary(client: &Client, name: &str) -> Result<Option<VmSummary>> {
    Ok(client.status()?.vms.into_iter().find(|vm| vm.name == name))
}

/// The error for a VM that has not reached a state.
fn stuck(vm: &VmSummary) -> anyhow::Error {
    match &vm.error {
        Some(error) => anyhow::anyhow!("VM {} is {}; {error}", vm.name, vm.state),
        None => anyhow::anyhow!("VM {} is {}: see `unibody status`", vm.name, vm.state),
    }
}

/// Waits until a VM is in a state.
pub(super) fn until(client: &Client, name: &str, state: &str, timeout: Duration) -> Result<()> {
    let end = Instant::now() + timeout;
    loop {
        let vm = summary(client, name)?.with_context(|| format!("VM {name} was deleted meanwhile"))?;
        if vm.state == state {
            return Ok(());
        }
        if Instant::now() >= end {
            return Err(stuck(&vm));
        }
        std::thread::sleep(PAUSE);
    }
}

/// Whether a VM has a process whose start has succeeded.
fn has_started(detail: &VmDetail) -> bool {
    !detail.process.is_null() && detail.process["status"]["phase"] != json!(Phase::Starting)
}

/// Waits until a VM has started. Meanwhile it prints each new reason for the wait.
pub(crate) fn until_started(client: &Client, name: &str) -> Result<VmDetail> {
    let (end, mut told) = (Instant::now() + START, None);
    loop {
        let detail = client.vm(name)?;
        let vm = &detail.summary;
        if matches!(vm.state.as_str(), "running" | "paused") && has_started(&detail) {
            return Ok(detail);
        }
        if vm.state == "stopped" {
            bail!("VM {name} has stopped again: see `unibody events`");
        }
        if Instant::now() >= end {
            bail!(
                "{}. The cluster keeps trying until `unibody vm stop {name}`",
                stuck(vm)
            );
        }
        if vm.error.is_some() && vm.error != told {
            eprintln!("unibody: {}", stuck(vm));
            told = detail.summary.error;
        }
        std::thread::sleep(PAUSE);
    }
}

/// Waits until a VM is started, and prints where it runs.
pub(super) fn report_start(client: &Client, name: &str, out: Out) -> Result<()> {
    let (text, value) = started(client, name)?;
    out.done(&text, &value)
}

/// The same as text and as JSON.
pub(super) fn started(client: &Client, name: &str) -> Result<(String, serde_json::Value)> {
    let detail = until_started(client, name)?;
    let vm = &detail.summary;
    let node = vm.node.as_deref().unwrap_or_default();
    let mut notices = start_notices(&detail);
    if vm.nics.iter().any(|nic| nic.network.is_some()) {
        // The VM runs, so a missing status is no reason to fail.
        let nodes = client.status().unwrap_or_default().nodes.into_iter();
        let of_node = nodes
            .filter(|other| other.name == node)
            .flat_map(|node| node.notices);
        notices.extend(of_node.filter(|notice| notice.starts_with("network ")));
    }
    warn(&notices);
    let address = vm
        .nics
        .iter()
        .find_map(|nic| nic.address.as_ref().or(nic.ip.first()));
    Ok((
        format!("{name}: runs on {node}{}", connections(vm)),
        json!({ "vm": name, "node": node, "address": address, "nics": vm.nics, "notices": notices }),
    ))
}

/// What the VM's node has noted at the start, such as that the guest is emulated.
fn start_notices(detail: &VmDetail) -> Vec<String> {
    serde_json::from_value(detail.process["notices"].clone()).unwrap_or_default()
}

/// The interfaces and the published ports of a VM. Each line begins with a line break.
fn connections(vm: &VmSummary) -> String {
    let mut text = String::new();
    for nic in &vm.nics {
        let parts = [
            ("network", &nic.network),
            ("tap", &nic.tap),
            (
                "address",
                &nic.address
                    .clone()
                    .or(Some(nic.ip.join(" ")).filter(|all| !all.is_empty())),
            ),
            (
                "the guest reports",
                &Some(nic.reported.join(" ")).filter(|all| !all.is_empty()),
            ),
            ("MAC", &nic.mac),
        ];
        let parts = parts
            .iter()
            .filter_map(|(key, value)| Some(format!("{key} {}", value.as_ref()?)));
        text += &format!("\n{}", parts.collect::<Vec<_>>().join(", "));
    }
    if !vm.publish.is_empty() {
        text += &format!("\npublished on every node: {}", vm.publish.join(", "));
    }
    text
}

/// The text of `vm status`.
pub(super) fn text(detail: &VmDetail) -> String {
    let vm = &detail.summary;
    let mut text = format!("{}: {}", vm.name, vm.state);
    if vm.standby {
        text += ", as a standby for another site";
    }
    if let Some(node) = &vm.node {
        text += &format!(" on {node}");
    }
    if let Some(moving) = &vm.moving {
        text += &format!(", {}", crate::output::moving(moving));
    }
    if let Some(error) = &vm.error {
        text += &format!("; {error}");
    }
    if !detail.process.is_null() {
        text += &format!("\n{}", process_text("its process", &detail.process));
    }
    text += &connections(vm);
    text.extend(crate::output::pending(&vm.name, &vm.pending).map(|line| format!("\n{line}")));
    text.extend(vm.agent.map(|answers| {
        format!(
            "\nguest agent: {}",
            if answers { "answers" } else { "does not answer" }
        )
    }));
    if let Some(why) = &vm.cut_off {
        text += &format!("\ncut off from the network: {why}");
    }
    if !vm.ha {
        text += "\nha = false: no other node starts it when its node is lost";
    }
    for notice in start_notices(detail) {
        text += &format!("\n{notice}");
    }
    text
}

/// Waits until a VM runs under the wanted VMM, or is placed on no node.
pub(super) fn until_under(client: &Client, name: &str, to: &VmmName) -> Result<VmDetail> {
    let end = Instant::now() + START;
    loop {
        let detail = client.vm(name)?;
        if detail.summary.node.is_none() || detail.process["vmm"] == json!(to) && has_started(&detail) {
            return Ok(detail);
        }
        if Instant::now() >= end {
            bail!(
                "VM {} does not run under {to} yet: check the output of its node, and swap back if it can not run there",
                detail.summary.name
            );
        }
        std::thread::sleep(PAUSE);
    }
}

/// The process of a VM as text.
pub(super) fn process_text(who: &str, process: &Value) -> String {
    let status = &process["status"];
    let phase = match &status["phase"] {
        Value::String(phase) => phase.clone(),
        phase => phase["ended"].as_str().unwrap_or("ended").to_owned(),
    };
    let mut text = format!(
        "{who}: {phase} under {}",
        process["vmm"].as_str().unwrap_or_default()
    );
    if let Some(accel) = status["accel"].as_str() {
        text += &format!("; guest instructions: {accel}");
    }
    let gaps = status["confinement"]["gaps"].as_array().into_iter().flatten();
    for gap in gaps.filter_map(Value::as_str) {
        text += &format!("\nnot fully confined: {gap}");
    }
    text
}
