//! The status of the whole cluster: the control state, combined with the reports of the nodes.

mod rebuild;
mod standbys;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use unibody_client::alerts::Condition;
use unibody_client::api::{
    Balance, ClusterStatus, DiskSummary, HomeStatus, NicSummary, NodeSummary, VmSummary, VolumeSummary,
};
use unibody_client::moves::MoveStatus;
use unibody_client::status::{DiskStatus, NodeStatus, VolumeStatus};
use unibody_state::planner::balance::{self, DiskUsage};
use unibody_state::planner::evacuate::can_evacuate;
use unibody_state::planner::{headroom, homes};
use unibody_state::{
    Disk, DiskRecord, Fence, HA_NODES_MIN, Link, MoveOutcome, Nic, Node, NodeId, ReplicaState, State, Vm,
    VmMove, Volume,
};

use super::ask::Reported;
use super::outage::outage;
use super::{ClusterHandle, networks, placement, room};
use crate::alerts::conditions;
use crate::cluster::DiskReport;
use crate::cluster::leader::{fit, vacate};
use crate::failure::name_of;
use crate::raft;

/// Asks all nodes for their reports.
pub(crate) async fn read(handle: &ClusterHandle) -> ClusterStatus {
    let (view, confirmed) = handle.view().await;
    let mut reported = handle.reports(&view.state).await;
    let raft = handle.cluster.status();
    let state = &*view.state;
    let mut vms = vms(state, Some(&reported));
    explain_waiting(handle, state, &reported, &mut vms).await;
    let disks = disks(state, &reported);
    let mut unprotected = crate::unprotected::cluster(state, &reported);
    unprotected.extend(crate::unprotected::disks(disks.iter().map(|one| &one.disk)));
    let mut status = ClusterStatus {
        warnings: warnings::all(state, &raft, &disks),
        unprotected,
        rebuild: rebuild::status(state, &reported, &disks),
        double_failure: rebuild::double_failure(state),
        node: name_of(state, handle.me),
        leader: raft.leader.map(|leader| name_of(state, leader)),
        confirmed,
        applied: view.applied,
        nodes: nodes(state, &raft, &reported),
        disks: with_warnings(state, &reported, disks),
        vms,
        volumes: volumes(state, &mut reported),
        balance: Balance {
            moving: balance::moving(state) as u64,
            left: balance::remaining(state),
        },
        space: room::space(state),
        networks: networks::summaries(state, &reported),
        format: state.format,
        site: state.keys.site(),
        shutdown: crate::shutdown::status(state),
        recovery_key: crate::volumes::recovery_key::fingerprint(state),
        standbys: (state.standbys.iter())
            .map(|(name, one)| standbys::summary(state, name, one, crate::clock::now()))
            .collect(),
        risks: (state.nodes.len() > 1).then(|| {
            headroom::risks(state, &Vec::from_iter(raft.voters.iter().copied()), |node| {
                reported.contains_key(&node)
            })
        }),
    };
    status.warnings.extend(warnings::firmwares(state, &reported));
    let volumes = status.volumes.iter().map(|one| &one.volume);
    status.warnings.extend(conditions::backlog_warnings(volumes));
    let others = [
        conditions::of_waiting(&status, state),
        conditions::of_standbys(&status),
        conditions::of_shutdown(&status),
    ]
    .into_iter()
    .flatten();
    status
        .warnings
        .extend(others.map(|one| format!("{}. {}", one.title, one.text)));
    status
}

/// The status, and what is wrong according to it.
pub(crate) async fn with_conditions(handle: &ClusterHandle) -> (ClusterStatus, Vec<Condition>) {
    let (status, view) = (read(handle).await, handle.cluster.view());
    let advice = warnings::advice(&view.state, &handle.cluster.status(), &status.disks);
    let conditions = conditions::all(&status, &view.state, advice, crate::clock::now());
    (status, conditions)
}

pub(crate) fn nodes(state: &State, raft: &raft::Status, reported: &Reported) -> Vec<NodeSummary> {
    let role = |id: &NodeId| match id {
        id if raft.leader == Some(*id) => "leader",
        id if raft.voters.contains(id) => "voter",
        id if raft.learners.contains(id) => "learner",
        _ => "none",
    };
    let times = Vec::from_iter(reported.values().filter_map(|status| status.time));
    let notices = |status: &NodeStatus| {
        let clock = status
            .time
            .and_then(|own| crate::clock::difference_notice(own, &times));
        status.notices.iter().cloned().chain(clock).collect()
    };
    let summary = |(id, node): (&NodeId, &Node)| NodeSummary {
        name: node.name.clone(),
        id: id.0,
        addresses: node.addresses.clone(),
        web: node.web.clone(),
        domain: node.domain.clone(),
        role: role(id).into(),
        alive: reported.contains_key(id),
        draining: node.drain,
        maintenance: node.maintenance,
        witness: node.witness,
        memory: node.memory_for_vms(),
        memory_free: state.memory_free(*id),
        notices: reported.get(id).map(notices).unwrap_or_default(),
    };
    let mut nodes: Vec<_> = state.nodes.iter().map(summary).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    nodes
}

/// All disks of the control state, and those that only their nodes still list. If a node reports the status of a disk,
/// that is used instead of the values in the state.
pub(crate) fn disks(state: &State, reported: &Reported) -> Vec<DiskSummary> {
    let counts = state.volumes.counts();
    let mut summaries = Vec::new();
    for (disk, record) in &state.disks {
        let uuid = disk.to_string();
        let node = reported.get(&record.node);
        let found = node.and_then(|node| node.disks.iter().find(|found| found.uuid == uuid));
        let status = found.cloned().unwrap_or_else(|| DiskStatus {
            uuid: uuid.clone(),
            domain: state.domain_of(*disk).unwrap_or_default().to_owned(),
            state: match node {
                Some(_) => "missing",
                None => "unreachable",
            }
            .into(),
            class: record.class().into(),
            capacity: record.bytes,

            ..DiskStatus::default()
        });
        summaries.push(DiskSummary {
            node: name_of(state, record.node),
            leaving: record.out,
            stuck: false,
            warning: None,
            replicas: counts.disks.get(disk).map_or(0, |load| load.entries()),
            disk: status,
        });
    }
    let known: BTreeSet<String> = state.disks.keys().map(ToString::to_string).collect();
    for (node, status) in reported {
        let unknown = status.disks.iter().filter(|disk| !known.contains(&disk.uuid));
        summaries.extend(unknown.map(|disk| DiskSummary {
            node: name_of(state, *node),
            disk: disk.clone(),
            ..DiskSummary::default()
        }));
    }
    summaries.sort_by(|a, b| (&a.node, &a.disk.name).cmp(&(&b.node, &b.disk.name)));
    summaries
}

/// Marks disks that are to be emptied but cannot be, and adds warnings. The stream of changes leaves this out, because
/// it is too slow to do for every change.
fn with_warnings(state: &State, reported: &Reported, mut disks: Vec<DiskSummary>) -> Vec<DiskSummary> {
    let mut report = DiskReport::default();
    report.update(state, reported);
    let is_drained = |record: &DiskRecord| state.nodes.get(&record.node).is_some_and(|node| node.drain);
    for (disk, record) in &state.disks {
        let is_stuck =
            (record.out || is_drained(record)) && !can_evacuate(state, *disk, &report.online, &report.usage);
        let uuid = disk.to_string();
        for summary in disks.iter_mut().filter(|summary| summary.disk.uuid == uuid) {
            summary.stuck |= is_stuck;
            summary.warning = match record.slow {
                true if summary.disk.is_failing() => Some(FAILING.into()),
                true => Some(SLOW.into()),
                false => warning(*disk, &summary.disk),
            };
        }
    }
    disks
}

/// The warning for a disk that is being emptied because it is slow.
const SLOW: &str = "it was many times slower than the other disks, so its data moves to them. Find out why, remove it with `unibody disk \
                    remove`, and add another one, or the same, with `unibody disk add`";

/// The warning for a disk that is being emptied because it reports that it is failing.
const FAILING: &str = "it reports that it is failing, so its data moves to the other disks. Replace it with `unibody disk replace`";

/// The warning for a disk that is nearly full.
fn warning(disk: Disk, status: &DiskStatus) -> Option<String> {
    let mut usage = DiskUsage::default();
    if let Some(free) = status.free.filter(|_| status.state == "online") {
        usage.update(disk, status.capacity, free);
    }
    let (full, crowded) = (balance::FULL.0, balance::CROWDED.0);
    if usage.crowded.contains(&disk) {
        Some(format!(
            "more than {crowded} % full: its data moves to disks that have room. Add disks, or delete or discard data"
        ))
    } else if usage.full.contains(&disk) {
        Some(format!(
            "more than {full} % full: no new data goes to it. Add disks, or delete or discard data"
        ))
    } else {
        None
    }
}

/// All volumes. The reports of the owners are moved out of `reported`, because copying them would cost more than all
/// the rest of the status.
fn volumes(state: &State, reported: &mut Reported) -> Vec<VolumeSummary> {
    let outage = outage(state, reported);
    let volumes = reported.iter_mut().flat_map(|(node, status)| {
        let volumes = std::mem::take(&mut status.volumes).into_iter();
        volumes.map(|volume| (volume.name.clone(), (*node, volume)))
    });
    let mut by_name: BTreeMap<String, Vec<(NodeId, VolumeStatus)>> = BTreeMap::new();
    for (name, status) in volumes {
        by_name.entry(name).or_default().push(status);
    }
    let summary = |(name, record): (&String, &Arc<Volume>)| {
        let statuses = by_name.remove(name).into_iter().flatten();
        let mut owner_statuses = statuses.filter(|(node, _)| Some(*node) == record.owner);
        let mut summary = volume(
            state,
            name,
            record,
            owner_statuses.next().map(|(_, status)| status),
        );
        crate::volumes::salvage::describe(state, &outage, &mut summary.volume);
        summary
    };
    let mut summaries: Vec<VolumeSummary> = state.volumes.iter().map(summary).collect();
    let statuses = summaries.iter_mut().map(|summary| &mut summary.volume);
    crate::volumes::bases::inherit_states(state, &outage, statuses.collect());
    summaries
}

/// Summarises a volume with the status that its owner reports, or else with the status that the control state implies.
pub(crate) fn volume(
    state: &State,
    name: &str,
    volume: &Volume,
    reported: Option<VolumeStatus>,
) -> VolumeSummary {
    let mut status = reported.unwrap_or_else(|| status_from_state(name, volume));
    crate::volumes::layout::describe(state, volume, &mut status);
    status.limit = unibody_client::replicas::Rates::of(volume);
    VolumeSummary {
        owner: volume.owner.map(|owner| name_of(state, owner)),
        generation: volume.generation,
        configuration: volume.config,
        vm: state.vm_using(name).map(str::to_owned),
        read_only: volume.read_only,
        home: home(state, volume.home, [volume]),
        volume: status,
    }
}

/// How much of some volumes is on a node.
fn home<'a>(
    state: &State,
    node: Option<NodeId>,
    volumes: impl IntoIterator<Item = &'a Volume>,
) -> Option<HomeStatus> {
    let (&node, record) = state.nodes.get_key_value(&node?)?;
    let (there, all) = volumes.into_iter().fold((0, 0), |(there, all), volume| {
        (
            there + homes::chunks_on(state, volume, node),
            all + volume.chunks.len() as u64,
        )
    });
    Some(HomeStatus {
        node: record.name.clone(),
        percent: there * 100 / all.max(1),
    })
}

/// The status of a volume, as far as the control state knows it.
fn status_from_state(name: &str, volume: &Volume) -> VolumeStatus {
    let count = |wanted| volume.count_replicas(|slot| slot.state == wanted);
    VolumeStatus {
        past: unibody_client::snapshots::VolumePast::of(&volume.past),
        name: name.to_owned(),
        number: volume.id.into(),
        size: volume.size,
        mirror: volume.mirror,
        stripe_unit: volume.stripe_unit,
        stripe_width: volume.stripe_width,
        state: "offline".into(),
        replicas: volume.count_replicas(|_| true),
        in_sync: count(ReplicaState::InSync),
        rebuilding: count(ReplicaState::Rebuilding),
        stale: count(ReplicaState::Stale),
        ..VolumeStatus::default()
    }
}

/// All VMs. With `reported`, their states take into account which VMs run on the nodes; otherwise they follow from the
/// control state alone.
pub(crate) fn vms(state: &State, reported: Option<&Reported>) -> Vec<VmSummary> {
    let all = reported.into_iter().flatten();
    let running = all.map(|(node, status)| (*node, status.vms.iter().map(String::as_str).collect()));
    let running: BTreeMap<NodeId, BTreeSet<&str>> = running.collect();
    let summary = |(name, record): (&String, &Arc<Vm>)| {
        let runs_on = |node| running.get(&node).map(|vms| vms.contains(name.as_str()));
        let runs = match reported {
            Some(_) => record.node.map_or(Some(false), runs_on),
            None => Some(false),
        };
        let mut summary = vm(state, name, record, runs);
        let may_have_failed = matches!(&*summary.state, "starting" | "stopping" | "waiting");
        summary.error = reported
            .filter(|_| may_have_failed)
            .and_then(|reported| last_error(state, reported, name, record.node));
        match reported
            .zip(record.node)
            .map(|(reported, node)| (node, reported.get(&node)))
        {
            Some((node, Some(status))) => {
                if summary.state == "running" && status.paused.contains(name) {
                    summary.state = "paused".into();
                }
                if matches!(&*summary.state, "running" | "paused") {
                    summary.error = status.vm_errors.get(name).cloned();
                }
                if let Some(guest) = status.guests.get(name) {
                    (summary.pending, summary.agent) = (guest.pending.clone(), guest.agent);
                    summary.lacks_migration = guest.lacks_migration;
                    for nic in &mut summary.nics {
                        nic.reported = nic
                            .mac
                            .as_ref()
                            .and_then(|mac| guest.addresses.get(mac).cloned())
                            .unwrap_or_default();
                    }
                }
                summary.cut_off = status.cut_off.get(name).cloned();
                summary.moving = record
                    .moving()
                    .map(|open| of_move(state, name, open, Some(status)));
                if record.leaves && summary.error.is_some() {
                    summary.unmovable = true;
                } else if state.nodes[&node].is_vacating()
                    && let Some(last) = record.failed_to_vacate(crate::clock::now())
                    && let MoveOutcome::Kept(why) = &last.outcome
                {
                    summary.error = Some(format!("it could not be live-migrated: {why}"));
                    summary.unmovable = vacate::is_unmovable(state, last);
                }
            }
            Some((node, None)) => {
                summary.needs_operator = record.failover_wait().is_none();
                summary.error = Some(on_silent_node(state, record, node));
            }
            None => {
                summary.error = summary
                    .error
                    .or(state.check_restored(name).err().map(|why| why.to_string()))
            }
        }
        summary
    };
    state.vms.iter().map(summary).collect()
}

/// What happens to a VM whose node does not answer.
fn on_silent_node(state: &State, vm: &Vm, node: NodeId) -> String {
    let node = name_of(state, node);
    let next = match (vm.failover_wait(), vm.fence) {
        (Some(_), Fence::Seconds(seconds)) => {
            format!(
                "{seconds} s after its last lease the VM is cut off from the network, and then restarts on another node by itself"
            )
        }
        (Some(_), _) => "The VM restarts on another node by itself when its lease has expired".into(),
        (None, _) => {
            let why = match (vm.ha, state.nodes.len() < HA_NODES_MIN) {
                (false, _) => "it has `ha = false`",
                (true, true) => "a cluster of fewer than three nodes can not cut it off",
                (true, false) => "the node has not confirmed that it would cut it off",
            };
            let volumes = match vm.stranded {
                true => "Other nodes have taken its volumes, so it restarts when the node returns",
                false => "Its volumes start to heal when the node has been away for `--out-after`",
            };
            format!(
                "The VM may still run, and stays there because {why}. {volumes}. If the machine is off, `unibody node fail-over {node}` starts the VM elsewhere"
            )
        }
    };
    format!("node {node} does not answer. {next}")
}

/// Adds to VMs that need a node and fit on none what each node lacks. `vms` is sorted by name.
pub(crate) async fn explain_waiting(
    handle: &ClusterHandle,
    state: &State,
    reported: &Reported,
    vms: &mut [VmSummary],
) {
    if state.shutdown.is_some() {
        return;
    }
    let mut question = fit::question(state, |node| reported.contains_key(&node));
    question
        .vms
        .retain(|name, _| vms.binary_search_by(|vm| vm.name.cmp(name)).is_ok());
    let survey = handle.survey(state, question).await;
    for vm in vms.iter_mut().filter(|vm| vm.moving.is_none()) {
        vm.waits_for = placement::waits_for(state, &survey, &vm.name);
        if !vm.waits_for.is_empty() {
            let other = if vm.node.is_some() { "other " } else { "" };
            let nodes = vm
                .waits_for
                .iter()
                .map(|(node, reasons)| format!("Node {node}: {}", reasons.join("; ")));
            let silent = vm.error.take().filter(|_| vm.state == "unknown");
            let parts: Vec<_> = [format!("it fits on no {other}node")]
                .into_iter()
                .chain(nodes)
                .collect();
            vm.error = Some(silent.map_or(String::new(), |silent| silent + ", but ") + &parts.join(". "));
        }
    }
}

/// Summarises a VM. `runs`: whether it runs on the node on which it is placed, or `None` if that is unknown.
pub(crate) fn vm(state: &State, name: &str, vm: &Vm, runs: Option<bool>) -> VmSummary {
    let phase = match (vm.spec.run, vm.node, runs) {
        (true, None, _) => "waiting",
        (false, None, _) => "stopped",
        (_, Some(_), None) => "unknown",
        (true, Some(_), Some(true)) => "running",
        (true, Some(_), Some(false)) => "starting",
        (false, Some(_), Some(_)) => "stopping",
    };
    VmSummary {
        name: name.to_owned(),
        node: vm.node.map(|node| name_of(state, node)),
        memory: vm.spec.memory,
        volumes: vm.spec.volumes.clone(),
        home: home(
            state,
            state.home_of(vm),
            vm.spec
                .volumes
                .iter()
                .filter_map(|name| Some(&**state.volumes.get(name)?)),
        ),
        state: phase.into(),
        nics: vm.nics.iter().map(|one| nic(vm, one)).collect(),
        publish: vm.publish.iter().map(ToString::to_string).collect(),
        ha: vm.ha,
        tags: vm.labels.tags.clone(),
        standby: state.standbys.contains_key(name),
        protected: vm.labels.protected,
        restoring: vm.restoring.clone(),
        limit: (vm.limit != Default::default()).then(|| vm.limit.into()),
        moving: vm.moving().map(|open| of_move(state, name, open, None)),
        ..VmSummary::default()
    }
}

/// Summarises a move, with the progress in the report of its source.
pub(crate) fn of_move(state: &State, name: &str, last: &VmMove, source: Option<&NodeStatus>) -> MoveStatus {
    let (phase, error) = match &last.outcome {
        MoveOutcome::Open => ("moving", None),
        MoveOutcome::Switched => ("moved", None),
        MoveOutcome::Kept(why) => ("failed", Some(why.clone())),
    };
    let progress = source.and_then(|source| source.departures.get(name));
    MoveStatus {
        number: last.number,
        from: name_of(state, last.from),
        to: name_of(state, last.order.to),
        state: phase.into(),
        error,
        progress: progress
            .filter(|progress| progress.number == last.number)
            .cloned(),
    }
}

fn nic(vm: &Vm, nic: &Nic) -> NicSummary {
    let former = vm
        .former
        .ips
        .iter()
        .filter(|(network, _)| nic.network() == Some(network));
    NicSummary {
        reported: Vec::new(),
        ip: former
            .map(|(_, ip)| ip)
            .chain(&nic.filter.ips)
            .map(ToString::to_string)
            .collect(),
        network: nic.network().map(str::to_owned),
        tap: match &nic.link {
            Link::Tap(tap) => Some(tap.clone()),
            Link::Network(_) => None,
        },
        mac: nic.mac.map(String::from),
        address: nic.address.map(|address| address.to_string()),
    }
}

/// The last error of a VM: from the node on which it is placed, or else from another node that reports one.
fn last_error(state: &State, reported: &Reported, name: &str, on: Option<NodeId>) -> Option<String> {
    let error = |(node, status): (&NodeId, &NodeStatus)| Some((*node, status.vm_errors.get(name)?.clone()));
    let errors = reported.iter().filter_map(error);
    let (node, why) = errors.max_by_key(|(node, _)| on == Some(*node))?;
    Some(format!("on node {}: {why}", name_of(state, node)))
}
