//! `unibody status`, and the lists of nodes, disks, volumes and VMs.

pub(super) mod volume;

use std::fmt::{Display, Write};

use anyhow::Result;
use unibody_client::api::{
    Balance, ClassSpace, ClusterStatus, DiskSummary, NetworkSummary, NicSummary, NodeSummary, VmSummary,
    VolumeSummary,
};
use unibody_client::backlog::BacklogStatus;
use unibody_client::layout::{CodedStatus, LayoutStatus};
use unibody_client::moves::MoveStatus;
use unibody_client::status::{DiskStatus, NodeStatus, VolumeStatus};
use unibody_client::text::size;
use unibody_client::{Target, socket};

use super::{Out, json};
use crate::flags::node::NodeArgs;

/// The text of an answer. It is printed at once, since a system call for each of thousands of lines takes longer than
/// everything else.
#[derive(Default)]
struct Text(String);

impl Text {
    fn line(&mut self, line: impl Display) {
        writeln!(self.0, "{line}").expect("a string can always grow");
    }

    /// Adds a table with aligned columns.
    fn table(&mut self, headings: &[&str], rows: impl IntoIterator<Item = impl AsRef<[String]>>) {
        let rows: Vec<_> = rows.into_iter().collect();
        let mut widths: Vec<usize> = headings.iter().map(|heading| heading.len()).collect();
        for row in &rows {
            for (width, cell) in widths.iter_mut().zip(row.as_ref()) {
                *width = cell.chars().count().max(*width);
            }
        }
        self.row(headings.iter().copied(), &widths);
        for row in rows {
            self.row(row.as_ref().iter().map(String::as_str), &widths);
        }
    }

    fn row<'a>(&mut self, cells: impl Iterator<Item = &'a str>, widths: &[usize]) {
        for (cell, &width) in cells.zip(widths) {
            write!(self.0, "{cell:width$}  ").expect("a string can always grow");
        }
        self.0.truncate(self.0.trim_end_matches(' ').len());
        self.0.push('\n');
    }

    /// Adds lines below a table, for what would make it too wide.
    fn notes(&mut self, notes: impl Iterator<Item = String>) {
        notes.for_each(|note| self.line(format_args!("  {note}")));
    }
}

/// A table with aligned columns.
pub(crate) fn table(headings: &[&str], rows: &[Vec<String>]) -> String {
    let mut text = Text::default();
    text.table(headings, rows);
    text.0
}

/// Prints a part of a status: as JSON, or as text.
fn print<T: serde::Serialize>(out: Out, part: &T, text: impl FnOnce(&mut Text)) -> Result<()> {
    if out.json {
        return json(part);
    }
    let mut all = Text::default();
    text(&mut all);
    println!("{}", all.0.trim_end_matches('\n'));
    Ok(())
}

/// `unibody status`.
pub(crate) fn status(node: &NodeArgs, out: Out) -> Result<()> {
    match node.target()? {
        Target::Alone(control) => {
            let status: NodeStatus = socket::status(&control)?;
            print(out, &status, |text| node_status(text, &status))
        }
        Target::Cluster(client) => {
            let status = client.status()?;
            print(out, &status, |text| cluster_status(text, &status))
        }
    }
}

fn node_status(text: &mut Text, status: &NodeStatus) {
    volumes_of_node(text, &status.volumes);
    text.line("");
    disks_of_node(text, &status.disks);
    text.notes(status.notices.iter().cloned());
    unprotected(text, &status.unprotected, status.recovery_key.as_deref());
    backlogs(text, status.volumes.iter());
    if let Some(line) = healing(status.volumes.iter()) {
        text.line(format_args!("\n{line}"));
    }
}

fn cluster_status(text: &mut Text, status: &ClusterStatus) {
    if !status.confirmed {
        text.line(format_args!(
            "No majority of the nodes answers: this is the last state that node {} knows.\n",
            status.node
        ));
    }
    nodes_table(text, &status.nodes);
    text.line("");
    disks_of_cluster(text, &status.disks);
    text.line("");
    volumes_of_cluster(text, &status.volumes);
    if !status.networks.is_empty() {
        text.line("");
        networks_table(text, &status.networks);
    }
    if !status.vms.is_empty() {
        text.line("");
        vms_table(text, &status.vms);
    }
    backlogs(text, status.volumes.iter().map(|volume| &volume.volume));
    let lines = match &status.rebuild {
        Some(rebuild) => {
            let waits = rebuild.waits.iter().map(|wait| format!("Waiting: {wait}."));
            Vec::from_iter(
                rebuild
                    .line()
                    .map(|line| format!("Rebuild: {line}."))
                    .into_iter()
                    .chain(waits),
            )
        }
        None => Vec::from_iter(healing(status.volumes.iter().map(|volume| &volume.volume))),
    };
    if !lines.is_empty() {
        text.line(format_args!("\n{}", lines.join("\n")));
    }
    text.line(format_args!("\n{}", space(status)));
    text.notes(status.space.classes.iter().map(
        |ClassSpace {
             class,
             disks,
             usable,
             spare,
         }| {
            let own = status
                .disks
                .iter()
                .filter(|disk| disk.disk.class == *class && !disk.leaving);
            let [free, disks, usable] =
                [own.filter_map(|disk| disk.disk.free).sum(), *disks, *usable].map(size);
            format!(
                "{class}: {free} of {disks} free; {usable} for two copies, {} room for the loss of a node",
                if *spare { "with" } else { "without" }
            )
        },
    ));
    headroom(text, status);
    if let Some(risk) = &status.double_failure {
        text.line(format_args!("Two copies: {risk}."));
    }
    for warning in &status.warnings {
        text.line(format_args!("Warning: {warning}"));
    }
    unprotected(text, &status.unprotected, status.recovery_key.as_deref());
    let Balance { moving, left } = status.balance;
    if moving + left > 0 {
        text.line(format_args!(
            "\nBalancing disks: {moving} chunks are moving, about {left} more will follow."
        ));
    }
}

fn unprotected(text: &mut Text, all: &[String], recovery_key: Option<&str>) {
    if let Some(end) = recovery_key {
        text.line(format_args!("The recovery key in use ends in {end}."));
    }
    all.iter()
        .for_each(|what| text.line(format_args!("Security: {what}")));
}

/// The space of the cluster.
fn space(status: &ClusterStatus) -> String {
    let (space, usable) = (&status.space, size(status.space.usable));
    let mut nodes = status
        .disks
        .iter()
        .filter(|disk| !disk.leaving)
        .map(|disk| &disk.node);
    let is_one_node = nodes.next().is_none_or(|first| nodes.all(|node| node == first));
    let copies = match space.spare {
        _ if space.usable == 0 => {
            "none for volumes with two copies, which need disks in two failure domains".into()
        }
        Some(true) => format!("{usable} for volumes with two copies, with room for the loss of a node"),
        Some(false) if is_one_node => format!("{usable} for volumes with two copies, both on one node"),
        Some(false) => {
            format!("{usable} for volumes with two copies, of which a lost node's could not be made again")
        }
        None => format!("about {usable} for volumes with two copies"),
    };
    format!(
        "Space: {copies}. The disks hold {}, full volumes would take {}.",
        size(space.disks),
        size(space.promised)
    )
}

/// Adds a table of the background work, if there is any.
fn backlogs<'a>(text: &mut Text, volumes: impl Iterator<Item = &'a VolumeStatus>) {
    let sums = BacklogStatus::sums(volumes.flat_map(VolumeStatus::backlogs));
    let row = |(sum, names): (BacklogStatus, Vec<&str>)| {
        let deadline = match sum.behind {
            true => "missed".into(),
            false => format!("in {} h", sum.seconds_left.div_ceil(3600)),
        };
        [sum.work, names.len().to_string(), size(sum.bytes), deadline]
    };
    if !sums.is_empty() {
        text.line("");
        text.table(
            &["WORK", "VOLUMES", "BACKLOG", "DEADLINE"],
            sums.into_iter().map(row),
        );
    }
}

/// How much data is being healed, and when that will be done.
fn healing<'a>(volumes: impl Iterator<Item = &'a VolumeStatus>) -> Option<String> {
    let (mut left, mut end) = (0, Some(1));
    for volume in volumes.filter(|volume| volume.regions_to_heal > 0) {
        left += volume.regions_to_heal;
        end = end.zip(volume.heal_seconds).map(|(a, b): (u64, u64)| a.max(b));
    }
    let end = end.map_or("the end is not known yet".to_owned(), |seconds| {
        format!("done in about {seconds} s")
    });
    (left > 0).then(|| format!("healing: {} to go, {end}", size(left << 20)))
}

/// `unibody volume list`.
pub(crate) fn volumes(node: &NodeArgs, out: Out) -> Result<()> {
    match node.target()? {
        Target::Alone(control) => {
            let volumes = socket::status(&control)?.volumes;
            print(out, &volumes, |text| volumes_of_node(text, &volumes))
        }
        Target::Cluster(client) => {
            let volumes = client.status()?.volumes;
            print(out, &volumes, |text| volumes_of_cluster(text, &volumes))
        }
    }
}

/// `unibody disk list`.
pub(crate) fn disks(node: &NodeArgs, out: Out) -> Result<()> {
    match node.target()? {
        Target::Alone(control) => {
            let disks = socket::status(&control)?.disks;
            print(out, &disks, |text| disks_of_node(text, &disks))
        }
        Target::Cluster(client) => {
            let disks = client.status()?.disks;
            print(out, &disks, |text| disks_of_cluster(text, &disks))
        }
    }
}

/// `unibody node list`.
pub(crate) fn nodes(node: &NodeArgs, out: Out) -> Result<()> {
    let nodes = node.cluster()?.status()?.nodes;
    print(out, &nodes, |text| nodes_table(text, &nodes))
}

/// `unibody vm list` for a cluster.
pub(crate) fn vms(vms: &[VmSummary], out: Out) -> Result<()> {
    print(out, &vms, |text| vms_table(text, vms))
}

fn nodes_table(text: &mut Text, nodes: &[NodeSummary]) {
    let row = |node: &NodeSummary| {
        let state = match (node.alive, node.draining) {
            (false, _) if node.maintenance => "silent, maintenance",
            (false, _) => "silent",
            (true, true) => "draining",
            (true, false) if node.maintenance => "maintenance",
            (true, false) => "alive",
        };
        vec![
            node.name.clone(),
            node.addresses.join(" ") + &String::from_iter(node.web.iter().map(|web| format!(", web {web}"))),
            node.domain.clone(),
            node.role.clone(),
            match node.witness {
                true => "(witness)".into(),
                false => format!("{} of {}", size(node.memory_free), size(node.memory)),
            },
            state.into(),
        ]
    };
    let headings = ["NODE", "ADDRESS", "DOMAIN", "ROLE", "MEMORY FREE", "STATE"];
    text.table(&headings, nodes.iter().map(row));
    text.notes(nodes.iter().flat_map(|node| {
        let notices = node.notices.iter();
        notices.map(|notice| format!("{}: {notice}", node.name))
    }));
}

/// Prints networks.
pub(crate) fn networks(networks: &[NetworkSummary], out: Out) -> Result<()> {
    print(out, &networks, |text| networks_table(text, networks))
}

fn networks_table(text: &mut Text, networks: &[NetworkSummary]) {
    let row = |network: &NetworkSummary| {
        let exceptions = network
            .exceptions
            .iter()
            .map(|(node, interface)| format!("{node}:{interface}"));
        let interfaces = network.interface.iter().cloned().chain(exceptions);
        let cells = [
            network.subnet.clone(),
            network.mtu.map(|mtu| mtu.to_string()),
            interfaces.reduce(|all, next| format!("{all} {next}")),
            network.vlan.map(|vlan| vlan.to_string()),
        ];
        let mut row = vec![network.name.clone(), network.kind.clone()];
        row.extend(cells.map(|cell| cell.unwrap_or_else(|| "-".into())));
        row.push(network.vms.len().to_string());
        row
    };
    let headings = ["NETWORK", "KIND", "SUBNET", "MTU", "INTERFACE", "VLAN", "VMS"];
    text.table(&headings, networks.iter().map(row));
    text.notes(networks.iter().flat_map(|network| {
        let lacks = network.lacks.iter();
        lacks.map(|(node, why)| format!("{} on node {node}: {why}", network.name))
    }));
}

/// How far a live migration has come.
pub(crate) fn moving(status: &MoveStatus) -> String {
    match &status.progress {
        Some(progress) => format!(
            "migrating to {}: {} sent, {} to go",
            status.to,
            size(progress.sent),
            size(progress.left)
        ),
        None => format!("migrating to {}", status.to),
    }
}

fn headroom(text: &mut Text, status: &ClusterStatus) {
    let Some(risks) = &status.risks else { return };
    if risks.is_empty() {
        text.line("Headroom: any one node may fail");
    }
    for (domain, reasons) in risks {
        let nodes: Vec<_> = status
            .nodes
            .iter()
            .filter(|node| node.domain == *domain)
            .collect();
        let what = match nodes[..] {
            [node] => node.name.clone(),
            _ => format!("failure domain {domain}"),
        };
        text.line(format_args!(
            "Headroom: {what} may not fail: {}",
            reasons.join("; ")
        ));
    }
}

fn vms_table(text: &mut Text, vms: &[VmSummary]) {
    let nic = |nic: &NicSummary| {
        nic.address
            .clone()
            .or(nic.ip.first().or(nic.reported.first()).cloned())
            .or(nic.network.clone())
            .or(nic.tap.clone())
    };
    let row = |vm: &VmSummary| {
        vec![
            vm.name.clone(),
            vm.node.clone().unwrap_or_else(|| "-".into()),
            size(vm.memory),
            vm.volumes.join(" "),
            vm.home
                .as_ref()
                .map(|home| format!("{} % on {}", home.percent, home.node))
                .unwrap_or_default(),
            match vm.cut_off {
                Some(_) => format!("{}, cut off", vm.state),
                None if vm.standby => format!("{}, standby", vm.state),
                None => vm.state.clone(),
            },
            vm.nics.iter().filter_map(nic).collect::<Vec<_>>().join(" "),
            vm.publish.join(" "),
            vm.tags.join(","),
        ]
    };
    let headings = [
        "VM", "NODE", "MEMORY", "VOLUMES", "HOME", "STATE", "NETWORK", "PORTS", "TAGS",
    ];
    text.table(&headings, vms.iter().map(row));
    let error = |vm: &VmSummary| Some(format!("{}: {}", vm.name, vm.error.as_ref()?));
    text.notes(vms.iter().filter_map(error));
    text.notes(
        vms.iter()
            .filter_map(|vm| Some(format!("{} is {}", vm.name, moving(vm.moving.as_ref()?)))),
    );
    text.notes(
        vms.iter()
            .filter_map(|vm| Some(format!("{}: {}", vm.name, super::pending(&vm.name, &vm.pending)?))),
    );
    let cut_off = |vm: &VmSummary| Some(format!("{} is cut off: {}", vm.name, vm.cut_off.as_ref()?));
    text.notes(vms.iter().filter_map(cut_off));
}

const VOLUME_HEADINGS: [&str; 7] = [
    "VOLUME", "SIZE", "COPIES", "STRIPE", "STATE", "IN SYNC", "HEALING",
];

fn volume_row(v: &VolumeStatus) -> Vec<String> {
    let mut healing = match (v.regions_to_heal, v.heal_seconds) {
        (0, _) => String::new(),
        (regions, None) => format!("{} to go", size(regions << 20)),
        (regions, Some(seconds)) => {
            format!("{} to go, about {} s", size(regions << 20), seconds.max(1))
        }
    };
    if v.stale > 0 {
        let comma = if healing.is_empty() { "" } else { ", " };
        healing += &format!("{comma}{} stale chunks", v.stale);
    }
    if healing.is_empty() {
        healing = match &v.degraded_base {
            Some(base) => format!("its base {base}"),
            None => "-".into(),
        };
    }
    vec![
        v.name.clone(),
        size(v.size),
        v.mirror.to_string(),
        format!("{} x {}", v.stripe_width, size(v.stripe_unit)),
        match (&v.unreadable, &v.damage, &*v.state) {
            (Some(_), ..) => "unavailable".into(),
            _ if v.waiting.is_some() => "waiting".into(),
            _ if v.unfinished || v.restoring.is_some() => "unfinished".into(),
            (_, Some(_), "healthy") => "damaged".into(),
            _ => v.state.clone(),
        },
        (v.in_sync * 100)
            .checked_div(v.replicas)
            .map_or("-".into(), |percent| format!("{percent} %")),
        healing,
    ]
}

/// Why a volume is not served though it should be, or is listed though it was deleted.
fn reason(volume: &VolumeStatus) -> Option<String> {
    let unfinished = volume
        .unfinished
        .then(|| unibody_state::why_unfinished(&volume.name));
    let mut troubles = Vec::from_iter(
        [
            &volume.reason,
            &volume.unreadable,
            &volume.damage,
            &unfinished,
            &volume.restoring,
        ]
        .into_iter()
        .filter_map(Option::as_deref),
    );
    troubles.dedup();
    if let Some(past) = volume
        .past
        .as_ref()
        .filter(|past| past.kept && troubles.is_empty())
    {
        return Some(format!(
            "{}: deleted, and kept for its clones ({})",
            volume.name, past.clones
        ));
    }
    (!troubles.is_empty()).then(|| format!("{}: {}", volume.name, troubles.join(". Also, ")))
}

fn limit(volume: &VolumeStatus) -> Option<String> {
    Some(format!("{}: {}", volume.name, volume.limit?))
}

/// Adds a table of the volumes that have a code or a class, if there are any.
fn layouts<'a>(text: &mut Text, volumes: impl Iterator<Item = &'a VolumeStatus>) {
    let volumes: Vec<_> = volumes
        .filter_map(|volume| Some((volume, volume.layout.as_deref()?)))
        .collect();
    let signed = |bytes: i64| {
        format!(
            "{}{}",
            if bytes < 0 { "-" } else { "" },
            size(bytes.unsigned_abs())
        )
    };
    let row = |&(volume, layout): &(&VolumeStatus, &LayoutStatus)| {
        let [hot, cold] = [&layout.class, &layout.cold_class].map(|class| class.as_deref().unwrap_or("any"));
        let class = if hot == cold || layout.code.0.is_none() {
            hot.into()
        } else {
            format!("{hot}, cold {cold}")
        };
        let [data, coded, on_disks, saved] = match volume.coded.as_deref() {
            Some(&CodedStatus {
                data: data @ 1..,
                coded,
                on_disks,
                saved,
                ..
            }) => [
                size(data),
                format!("{} %", coded * 100 / data),
                format!("{} ({:.2}x)", size(on_disks), on_disks as f64 / data as f64),
                signed(saved),
            ],
            _ => ["-"; 4].map(String::from),
        };
        let survives = format!(
            "{} failure{}",
            layout.survives,
            if layout.survives == 1 { "" } else { "s" }
        );
        [
            volume.name.clone(),
            layout.code.to_string(),
            class,
            data,
            coded,
            on_disks,
            saved,
            survives,
        ]
    };
    if !volumes.is_empty() {
        text.line("");
        text.table(
            &[
                "VOLUME", "CODE", "CLASS", "DATA", "CODED", "ON DISKS", "SAVED", "SURVIVES",
            ],
            volumes.iter().map(row),
        );
        text.notes(
            volumes.iter().flat_map(|(volume, layout)| {
                layout.notes.iter().map(|note| format!("{}: {note}", volume.name))
            }),
        );
    }
    let saved: Vec<_> = volumes
        .iter()
        .filter_map(|(volume, _)| Some(volume.coded.as_ref()?.saved))
        .collect();
    text.notes(
        (saved.len() > 1)
            .then(|| format!("saved in all: {}", signed(saved.iter().sum())))
            .into_iter(),
    );
}

fn volumes_of_node(text: &mut Text, volumes: &[VolumeStatus]) {
    let row = |volume: &VolumeStatus| {
        let mut row = volume_row(volume);
        let socket = volume.socket.as_ref();
        row.push(socket.map_or("-".into(), |path| path.display().to_string()));
        row
    };
    text.table(
        &[&VOLUME_HEADINGS[..], &["SOCKET"]].concat(),
        volumes.iter().map(row),
    );
    text.notes(volumes.iter().filter_map(reason));
    text.notes(volumes.iter().filter_map(limit));
    layouts(text, volumes.iter());
}

/// The table has no sockets: they are of use on one node only, and `volume attach` prints them.
fn volumes_of_cluster(text: &mut Text, volumes: &[VolumeSummary]) {
    let row = |volume: &VolumeSummary| {
        let mut row = volume_row(&volume.volume);
        row.insert(1, volume.owner.clone().unwrap_or_else(|| "-".into()));
        row
    };
    let mut headings = VOLUME_HEADINGS.to_vec();
    headings.insert(1, "NODE");
    text.table(&headings, volumes.iter().map(row));
    text.notes(volumes.iter().filter_map(|volume| reason(&volume.volume)));
    text.notes(volumes.iter().filter_map(|volume| limit(&volume.volume)));
    layouts(text, volumes.iter().map(|volume| &volume.volume));
}

const DISK_HEADINGS: [&str; 7] = ["DISK", "DOMAIN", "KIND", "CAPACITY", "FREE", "STATE", "CLASS"];

fn disk_row(d: &DiskStatus) -> Vec<String> {
    let state = match d.suspect {
        true => format!("{} (suspect)", d.state),
        false => d.state.clone(),
    };
    let health = d.health.as_ref().map(|health| format!(" (SMART {health})"));
    let ways = [
        (d.direct, ", direct"),
        (d.iopoll, ", polled"),
        (d.encrypted, ", encrypted"),
    ];
    let ways = ways.into_iter().filter(|(is, _)| *is).map(|(_, way)| way);
    vec![
        d.name.clone(),
        d.domain.clone(),
        d.kind.clone() + &ways.collect::<String>(),
        size(d.capacity),
        d.free.map_or_else(|| "-".into(), size),
        state + &health.unwrap_or_default(),
        if d.class.is_empty() {
            "-".into()
        } else {
            d.class.clone()
        },
    ]
}

fn health_note(disk: &DiskStatus) -> Option<String> {
    match &disk.health {
        Some(health) => health.warning(),
        None => Some(format!(
            "its health is not watched: {}",
            disk.health_error.as_ref()?
        )),
    }
}

fn disks_of_node(text: &mut Text, disks: &[DiskStatus]) {
    text.table(&DISK_HEADINGS, disks.iter().map(disk_row));
    let reason = |disk: &DiskStatus| Some(format!("{}: {}", disk.name, disk.reason.as_ref()?));
    text.notes(disks.iter().filter_map(reason));
    let health = |disk: &DiskStatus| Some(format!("{}: {}", disk.name, health_note(disk)?));
    text.notes(disks.iter().filter_map(health));
}

fn disks_of_cluster(text: &mut Text, disks: &[DiskSummary]) {
    let row = |disk: &DiskSummary| {
        let mut row = disk_row(&disk.disk);
        if disk.leaving {
            row[5] += ", leaving";
        }
        row.insert(0, disk.node.clone());
        row.push(disk.disk.uuid.clone());
        row
    };
    let headings = [&["NODE"], &DISK_HEADINGS[..], &["IDENTITY"]].concat();
    text.table(&headings, disks.iter().map(row));
    text.notes(disks.iter().flat_map(|disk| {
        let replicas = disk.replicas;
        let moves = match (disk.stuck, disk.leaving) {
            (true, _) => Some(format!(
                "its {replicas} chunks can not leave it: add a disk in another failure domain"
            )),
            (false, true) if replicas > 0 => Some(format!("{replicas} chunks to move")),
            (false, _) => None,
        };
        let health = health_note(&disk.disk);
        let all = [disk.disk.reason.clone(), moves, disk.warning.clone(), health];
        let name = format!("{} {}", disk.node, disk.disk.name);
        all.into_iter()
            .flatten()
            .map(move |note| format!("{name}: {note}"))
    }));
}

#[cfg(test)]
mod tests;
