//! `--wait` of `unibody node drain` and `unibody node maintenance`: shows the progress until a node is empty, or until it
//! is clear that something cannot leave it.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use unibody_client::Client;
use unibody_client::api::{ClusterStatus, NodeSummary, VmSummary, VolumeSummary};
use unibody_client::text::size;

use crate::output::Out;
use crate::output::progress::Bar;

/// Pause between two checks.
const PAUSE: Duration = Duration::from_millis(500);
/// The node has to be stuck for so long before the command gives up. Another node may just be restarting.
const STUCK_FOR: Duration = Duration::from_secs(30);

/// Shortest time between two lines of progress, where there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Finds a node by its name or number.
pub(crate) fn find_node<'a>(status: &'a ClusterStatus, name: &str) -> Result<&'a NodeSummary> {
    let named = status.nodes.iter().find(|node| node.name == name);
    let found = named.or_else(|| status.nodes.iter().find(|node| node.id.to_string() == name));
    found.with_context(|| format!("there is no node {name}: see `unibody node list`"))
}

/// The numbers of replicas, attached volumes and VMs on a node.
fn left_on(status: &ClusterStatus, name: &str) -> [u64; 3] {
    let disks = status.disks.iter().filter(|disk| disk.node == name);
    let replicas: u64 = disks.map(|disk| disk.replicas).sum();
    let volumes = status.volumes.iter().filter(|volume| is_of(volume, name)).count() as u64;
    [replicas, volumes, vms_on(status, name).count() as u64]
}

/// What is left on a node, as text.
fn describe(left: [u64; 3]) -> String {
    let parts = left
        .into_iter()
        .zip(["chunk", "volume", "VM"])
        .filter(|(count, _)| *count > 0);
    let parts = parts.map(|(count, what)| format!("{count} {what}{}", if count == 1 { "" } else { "s" }));
    parts.collect::<Vec<_>>().join(", ")
}

fn is_of(volume: &VolumeSummary, node: &str) -> bool {
    volume.owner.as_deref() == Some(node)
}

fn vms_on<'a>(status: &'a ClusterStatus, node: &'a str) -> impl Iterator<Item = &'a VmSummary> {
    status
        .vms
        .iter()
        .filter(move |vm| vm.node.as_deref() == Some(node))
}

/// What cannot leave a node, and what would help. `None` as long as anything can leave it.
fn stuck(status: &ClusterStatus, name: &str) -> Option<String> {
    let others = || {
        let other = |node: &&NodeSummary| {
            node.name != name && !node.draining && !node.maintenance && node.alive && !node.witness
        };
        status.nodes.iter().filter(other)
    };
    let mut stays = Vec::new();
    let disks = status.disks.iter().filter(|disk| disk.node == name);
    for disk in disks.filter(|disk| disk.replicas > 0) {
        if !disk.stuck {
            return None;
        }
        let (replicas, disk) = (disk.replicas, &disk.disk);
        stays.push(match disk.state.as_str() {
            "online" => format!(
                "{replicas} chunks on disk {} need a disk with room in another failure domain: add one with `unibody disk add`, or add \
                 a node",
                disk.name
            ),
            _ => format!(
                "{replicas} chunks on disk {0} can not be read, or have no room elsewhere: put the disk back into service, or add another \
                 one; if it is gone for good, `unibody disk remove {0}` removes it, or says what would be lost",
                disk.uuid
            ),
        });
    }
    for vm in vms_on(status, name) {
        let has_room = vm.waits_for.is_empty() && others().any(|node| node.memory_free >= vm.memory);
        let is_unwilling = vm.state == "stopping" && vm.error.is_some();
        if !vm.needs_operator
            && !vm.unmovable
            && !is_unwilling
            && (has_room || vm.moving.is_some() || matches!(vm.state.as_str(), "stopping" | "unknown"))
        {
            return None;
        }
        stays.push(match &vm.error {
            Some(why) => format!("VM {}: {why}", vm.name),
            None => format!(
                "VM {} needs {} of memory, which no other node has free: stop this VM or another one, or add a node",
                vm.name,
                size(vm.memory)
            ),
        });
    }
    let with_vm = |volume: &VolumeSummary| {
        let vm = volume.vm.as_deref();
        vms_on(status, name).any(|other| Some(other.name.as_str()) == vm)
    };
    let mut volumes = status.volumes.iter().filter(|volume| is_of(volume, name));
    if let Some(volume) = volumes.find(|volume| !with_vm(volume)) {
        if others().next().is_some() {
            return None;
        }
        stays.push(format!(
            "volume {} is attached to it, and all other nodes are being drained, are in maintenance or do not answer",
            volume.volume.name
        ));
    }
    (!stays.is_empty()).then(|| stays.join("; "))
}

/// Whether a node has been stuck for long enough. `since` keeps the time since when it has.
fn gives_up(since: &mut Option<Instant>, now: Instant, is_stuck: bool) -> bool {
    *since = is_stuck.then(|| since.unwrap_or(now));
    since.is_some_and(|since| now.duration_since(since) >= STUCK_FOR)
}

/// Waits until a node that is being drained is empty, or with `only_vms` until one in maintenance has no VMs.
pub(crate) fn wait_empty(client: &Client, name: &str, only_vms: bool, out: Out) -> Result<()> {
    let (what, command) = match only_vms {
        true => ("maintenance", "maintenance"),
        false => ("draining", "drain"),
    };
    let has_lines = !out.json && !std::io::stderr().is_terminal();
    let (mut most, mut since) = (0, None);
    let mut printed: Option<(Instant, String)> = None;
    let mut status = client.status()?;
    let name = &find_node(&status, name)?.name.clone();
    loop {
        let node = find_node(&status, name)?;
        let is_on = if only_vms { node.maintenance } else { node.draining };
        if !is_on {
            bail!("the {what} of node {name} was ended by another command");
        }
        if only_vms {
            status.disks.clear();
            status.volumes.clear();
        }
        let counts = left_on(&status, name);
        let left: u64 = counts.iter().sum();
        most = left.max(most);
        if left == 0 {
            return Ok(());
        }
        // A state that no majority has confirmed may be old.
        let why = stuck(&status, name).filter(|_| status.confirmed);
        let gives_up = gives_up(&mut since, Instant::now(), why.is_some());
        if let Some(why) = why.filter(|_| gives_up) {
            bail!(
                "node {name} can not be emptied now: {why}. Everything else has left it. The {what} continues by itself; \
                 `unibody node {command} {name} --off` ends it"
            );
        }
        let line = format!("{name}: {} to move", describe(counts));
        let mut bar = Bar::new(&line, out);
        bar.show(most - left, most);
        if has_lines
            && printed
                .as_ref()
                .is_none_or(|(at, last)| *last != line && at.elapsed() >= LINE_INTERVAL)
        {
            eprintln!("{line}");
            printed = Some((Instant::now(), line));
        }
        std::thread::sleep(PAUSE);
        let next = client.status();
        bar.end();
        status = next?;
    }
}

#[cfg(test)]
mod tests {
    use unibody_client::api::DiskSummary;

    use super::*;

    fn node(name: &str, draining: bool, memory_free: u64) -> NodeSummary {
        NodeSummary {
            name: name.into(),
            draining,
            memory_free,
            alive: true,
            ..NodeSummary::default()
        }
    }

    fn disk(replicas: u64, stuck: bool) -> DiskSummary {
        let mut disk = DiskSummary {
            node: "n1".into(),
            replicas,
            stuck,
            ..DiskSummary::default()
        };
        (disk.disk.name, disk.disk.state) = ("d.img".into(), "online".into());
        disk
    }

    fn vm(memory: u64, state: &str) -> VmSummary {
        VmSummary {
            name: "web".into(),
            node: Some("n1".into()),
            memory,
            state: state.into(),
            ..VmSummary::default()
        }
    }

    fn volume(vm: Option<&str>) -> VolumeSummary {
        let mut volume = VolumeSummary {
            owner: Some("n1".into()),
            vm: vm.map(str::to_owned),
            ..VolumeSummary::default()
        };
        volume.volume.name = "v".into();
        volume
    }

    #[test]
    fn a_node_is_stuck_when_nothing_that_is_left_on_it_can_leave() {
        let mut status = ClusterStatus {
            nodes: vec![node("n1", true, 9), node("n2", false, 5), node("n3", true, 9)],
            ..ClusterStatus::default()
        };
        assert_eq!(stuck(&status, "n1"), None, "it is empty");
        status.disks = vec![disk(3, true), disk(0, false)];
        let why = stuck(&status, "n1").unwrap();
        assert!(
            why.contains("3 chunks on disk d.img") && why.contains("disk add"),
            "{why}"
        );
        status.disks[0].disk.state = "failed".into();
        let why = stuck(&status, "n1").unwrap();
        assert!(
            why.contains("have no room elsewhere") && !why.contains("--lost"),
            "they may have other copies: {why}"
        );
        status.disks[0].disk.state = "online".into();
        status.disks[1].replicas = 1;
        assert_eq!(stuck(&status, "n1"), None, "one disk is being emptied");
        status.disks.pop();

        status.vms = vec![vm(6, "running")];
        status.volumes = vec![volume(Some("web"))];
        let why = stuck(&status, "n1").unwrap();
        assert!(
            why.contains("d.img") && why.contains("VM web needs 6 B of memory"),
            "{why}"
        );
        assert_eq!(describe(left_on(&status, "n1")), "3 chunks, 1 volume, 1 VM");
        status.vms[0].state = "stopping".into();
        assert_eq!(stuck(&status, "n1"), None, "it ends");
        status.vms[0].error = Some("its guest has not shut down".into());
        assert!(stuck(&status, "n1").unwrap().contains("VM web: its guest"));
        status.vms[0] = vm(5, "running");
        assert_eq!(stuck(&status, "n1"), None, "there is room for it");
        status.nodes[1].alive = false;
        assert!(
            stuck(&status, "n1").is_some(),
            "not on a node that does not answer"
        );
        status.nodes[1].alive = true;
        status.vms[0]
            .waits_for
            .insert("n2".into(), vec!["no QEMU".into()]);
        status.vms[0].error = Some("no QEMU".into());
        assert!(stuck(&status, "n1").unwrap().contains("VM web: no QEMU"));
        status.vms.clear();

        assert_eq!(stuck(&status, "n1"), None, "the volume goes");
        status.nodes[1].draining = true;
        let why = stuck(&status, "n1").unwrap();
        assert!(why.contains("volume v is attached"), "{why}");
    }

    #[test]
    fn a_node_that_is_stuck_for_a_moment_is_waited_for() {
        let (mut since, start) = (None, Instant::now());
        let mut look =
            |seconds, is_stuck| gives_up(&mut since, start + Duration::from_secs(seconds), is_stuck);
        assert!(!look(0, true) && !look(29, true) && !look(30, false));
        assert!(!look(31, true) && !look(60, true) && look(61, true));
    }
}
