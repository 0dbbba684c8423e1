//! Defines, starts, stops and deletes VMs. Each of these only changes the control state; the VM's node then acts on it.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use unibody_client::api::{OnNode, VmDefinition, VmStop};
use unibody_client::definition::{known_features, listed_vmm};
use unibody_client::local_request::LocalRequest;
use unibody_client::vm_control::{NicLink, SECONDS_MAX, VmAct, VmChange, VmNeeds};
use unibody_client::vm_limit::{VmLimitChange, VmLimits};
use unibody_client::vms::{Renaming, RestoreStep};
use unibody_state::{
    Applied, Command, DefineVm, DefinitionDigest, EventKind, Keep, Link, Named, NicSpec, Publish, Refused,
    Replaces, Retained, Role, Schedule, SnapshotCommand, State as Control, Vm, VmCommand, VmLimit, VmOptions,
};
use unibody_vmm_adapter::{Feature, VmmError};

use super::extract::{JsonBody, Making, OptionalBody, Path};
use super::{Api, Done, Reply};
use crate::access::{Credential, Identity};
use crate::cluster::handle::propose::check_format;
use crate::failure::{Failure, bad_request, conflict, explain, find_optional, forbidden, name_of};

/// Refuses a timeout for a guest that is too long.
pub(super) fn check_seconds(seconds: u64) -> Result<u64, Failure> {
    match seconds <= SECONDS_MAX {
        true => Ok(seconds),
        false => Err(bad_request(format!(
            "{seconds} s is too long to wait for a guest: use {SECONDS_MAX} at most"
        ))),
    }
}

/// The NICs, published ports and `ha` of a definition, as the state takes them.
fn options(needs: &VmNeeds) -> Result<VmOptions, Failure> {
    let mut options = VmOptions {
        ha: needs.ha,
        rules: needs.rules.clone(),
        labels: needs.labels.clone(),
        ..VmOptions::default()
    };
    for nic in &needs.nics {
        let link = match nic.link.clone() {
            NicLink::Network(name) => Link::Network(name),
            NicLink::Tap(name) => Link::Tap(name),
        };
        let mac = nic
            .mac
            .as_deref()
            .map(str::parse)
            .transpose()
            .map_err(bad_request)?;
        options.nics.push(NicSpec {
            link,
            mac,
            filter: nic.filter.clone(),
        });
    }
    for &(node_port, guest_port) in &needs.publish {
        if node_port == crate::network::DNS_PORT {
            return Err(bad_request(format!(
                "the nodes use port {node_port} for the DNS of guests: publish another port"
            )));
        }
        options.publish.push(Publish {
            node_port,
            guest_port,
        });
    }
    Ok(options)
}

/// Refuses a definition by which somebody who is no admin would add a way to a node's files, ports or networks.
pub(super) fn check_rights(
    api: &Api,
    state: &Control,
    who: &Identity,
    needs: &VmNeeds,
    definition: &str,
) -> Result<(), Failure> {
    if who.role == Role::Admin {
        return Ok(());
    }
    let (host, before) = (&api.host, state.vms.get(&needs.name));
    let had = before
        .and_then(|vm| host.privileges(&vm.spec.definition).ok())
        .unwrap_or_default();
    // A backup has the MACs that the cluster had given the VM.
    let is_restore = matches!(&who.credential, Credential::Task(attempt) if state.tasks.get(&attempt.task).is_some_and(|task| task.order.kind == "restore"));
    let is_allowed = |value: &String| had.contains(value) || is_restore && value.starts_with("mac =");
    if let Some(new) = host
        .privileges(definition)
        .map_err(bad_request)?
        .iter()
        .find(|value| !is_allowed(value))
    {
        return Err(forbidden(format!(
            "only an admin may give a VM `{new}`, because that gives access to the nodes"
        )));
    }
    for nic in &needs.nics {
        if let NicLink::Network(name) = &nic.link
            && !before.is_some_and(|vm| {
                (vm.nics.iter())
                    .filter(|had| had.network() == Some(name))
                    .any(|had| {
                        (&had.filter.addresses, &had.filter.ips) == (&nic.filter.addresses, &nic.filter.ips)
                    })
            })
        {
            check_open_to_operators(state, name)?;
        }
    }
    Ok(())
}

/// Refuses a change after which no node could start a VM under the VMM that it names, if nodes define that in a file. A VM
/// that could not start before for the same reason may still be changed.
pub(super) async fn check_vmm(api: &Api, state: &Control, vm: &Vm, definition: &str) -> Result<(), Failure> {
    let Some(name) = api.host.defined_vmm(definition) else {
        return Ok(());
    };
    let mut features = Err(format!("no node has a VMM {name}: see `unibody vm vmms`"));
    for node in vm
        .node
        .into_iter()
        .chain([api.me])
        .chain(state.nodes.keys().copied())
    {
        let listed = api.ask(state, node, LocalRequest::Vmms).await.unwrap_or_default();
        match listed_vmm(&listed, &name) {
            Some(Ok(found)) => {
                features = Ok(found.clone());
                break;
            }
            Some(Err(error)) => features = Err(format!("on node {}, {error}", name_of(state, node))),
            None => {}
        }
    }
    let misfit = |definition: &str| match &features {
        Ok(features) => api.host.misfit(definition, features),
        Err(why) => Some(why.clone()),
    };
    let before = &vm.spec.definition;
    let is_old =
        |why: &String| api.host.defined_vmm(before) == Some(name) && misfit(before).as_ref() == Some(why);
    match misfit(definition) {
        Some(why) if !is_old(&why) => Err(conflict(why)),
        _ => Ok(()),
    }
}

/// Refuses a network to which only an admin may add a VM.
pub(super) fn check_open_to_operators(state: &Control, name: &str) -> Result<(), Failure> {
    let network = state
        .networks
        .get(name)
        .ok_or_else(|| Refused::NoNetwork(name.into()))?;
    match network.subnet().is_some() || state.access.operators.networks.iter().any(|open| open == name) {
        true => Ok(()),
        false => Err(forbidden(format!(
            "the network {name} is bridged, so only an admin may add a VM to it or change its addresses: an admin opens it \
             to operators with `unibody cluster set --operator-networks {name}`"
        ))),
    }
}

/// Refuses a definition that takes a disk from a protected VM. It may end the protection only if that `is_meant`.
pub(super) fn check_protection(
    api: &Api,
    state: &Control,
    (needs, definition): (&VmNeeds, &str),
    is_meant: bool,
) -> Result<(), Failure> {
    let name = &needs.name;
    let Some(vm) = state.vms.get(name).filter(|vm| vm.labels.protected) else {
        return Ok(());
    };
    let off = format!("`unibody vm set {name} --protect off`");
    if !needs.labels.protected {
        let why = format!(
            "VM {name} is protected, and this definition does not say so: add `protected = true` to it, or `protected = false` to end that"
        );
        return is_meant.then_some(()).ok_or_else(|| conflict(why));
    }
    let disks = |definition: &str, volumes: &[String]| {
        let spec = api.host.spec_of(definition).unwrap_or_default();
        let is_cdrom = |name: &String| {
            spec["cdroms"]
                .as_array()
                .is_some_and(|all| all.iter().any(|one| one == name))
        };
        Vec::from_iter(volumes.iter().filter(|name| !is_cdrom(name)).cloned())
    };
    let kept = disks(definition, &needs.volumes);
    match disks(&vm.spec.definition, &vm.spec.volumes)
        .into_iter()
        .find(|disk| !kept.contains(disk))
    {
        Some(disk) => Err(conflict(format!(
            "VM {name} is protected, so it keeps volume {disk}: first run {off}"
        ))),
        None => Ok(()),
    }
}

/// The definition that a request may replace.
pub(super) fn replaces(state: &Control, name: &str, request: &VmDefinition) -> Result<Replaces, Failure> {
    let expected = match (&request.replaces, request.only_new) {
        (None, false) => return Ok(Replaces::Any),
        (None, true) => return Ok(Replaces::Nothing),
        (Some(_), true) => {
            return Err(bad_request(
                "`replaces` and `only_new` contradict each other: use one of them",
            ));
        }
        (Some(expected), false) => expected,
    };
    let vm = state.vm(name)?;
    let present = serde_json::from_str::<serde_json::Value>(&vm.spec.definition);
    match present.is_ok_and(|present| present == *expected) {
        true => Ok(Replaces::Only(DefinitionDigest::of(&vm.spec.definition))),
        false => Err(Refused::Overtaken {
            name: name.to_owned(),
        }
        .into()),
    }
}

/// Gives the VM's schedule of snapshots to those of `volumes` that it did not have in the state `before`. A volume
/// with a schedule or scheduled snapshots of its own is left as it is, since another schedule could delete them.
pub(super) async fn extend_schedule(
    api: &Api,
    before: &Control,
    vm: &str,
    volumes: &[String],
) -> Result<(), Failure> {
    let had = before.vms.get(vm).map_or(&[][..], |vm| &vm.spec.volumes);
    let mut schedules = had
        .iter()
        .filter_map(|name| Some(before.volumes.get(name)?.past.schedule));
    let Some(schedule) = schedules.find(|schedule| *schedule != Schedule::default()) else {
        return Ok(());
    };
    let added = volumes
        .iter()
        .filter(|name| !had.contains(name))
        .filter_map(|name| {
            let volume = before.volumes.get(name).filter(|volume| !volume.read_only)?;
            let is_scheduled = |retained: &Retained| matches!(retained.keep, Keep::Scheduled(_));
            let has_own = volume.past.schedule != Schedule::default()
                || volume.past.snapshots().any(|(_, retained)| is_scheduled(retained));
            if has_own && volume.past.schedule != schedule {
                let text = format!(
                    "volume {name} keeps its own schedule and snapshots; `unibody snapshot schedule {vm}` gives it that of VM {vm}"
                );
                api.cluster.record(EventKind::Vm, vm, text);
            }
            (!has_own).then(|| Named {
                name: name.clone(),
                id: volume.id,
            })
        });
    let volumes: Vec<_> = added.collect();
    if !volumes.is_empty() {
        let command = Command::Snapshots(SnapshotCommand::Schedule { volumes, schedule });
        api.propose(command).await.map_err(|failure| {
            failure.with_consequence(&format!(
                "VM {vm} has its new volumes, but its schedule does not cover them: repeat `unibody snapshot schedule {vm}`"
            ))
        })?;
    }
    Ok(())
}

/// Proposes a definition.
pub(super) async fn define(
    api: &Api,
    state: &Control,
    (needs, definition): (VmNeeds, String),
    replaces: Replaces,
) -> Done {
    check_format(state, needs.format)?;
    let define = DefineVm {
        options: options(&needs)?,
        name: needs.name,
        replaces,
        definition,
        memory: needs.memory,
        volumes: needs.volumes,
        random: crate::raft::random(),
    };
    api.propose_no_content(Command::DefineVm(define)).await
}

/// Starts a VM on the named node, or on one on which it fits. If it fits on none, it waits, and its status says for
/// what. From then on the cluster keeps it running: if its node fails and it has `ha`, another node starts it.
#[utoipa::path(post, path = "/v1/vms/{name}/start", params(("name" = String, Path)), request_body = OnNode, responses((status = 204)))]
pub(super) async fn start_vm(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(on): JsonBody<OnNode>,
) -> Done {
    let (view, _) = api.view().await;
    let state = &*view.state;
    let vm = state.vm(&name)?;
    let wanted = find_optional(state, on.node.as_deref())?;
    let run = Command::RunVm {
        name: name.clone(),
        run: true,
        seconds: None,
    };
    let Some(node) = wanted.filter(|node| vm.node != Some(*node)) else {
        return api.propose_no_content(run).await;
    };
    if let Some(present) = vm.node {
        let node = name_of(state, present);
        let hint = match vm.failover_wait() {
            Some(_) => String::new(),
            None => format!(". If that machine is off, also run `unibody node fail-over {node}`"),
        };
        return Err(conflict(format!(
            "VM {name} is on node {node}: stop it first{hint}"
        )));
    }
    if let Err(reasons) = api.fits_on_chosen(state, &name, node).await {
        let node = name_of(state, node);
        return Err(conflict(
            reasons.reworded(format!("VM {name} can not start on node {node}: {reasons}")),
        ));
    }
    let place = Command::PlaceVm {
        name: name.clone(),
        node: Some(node),
        epoch: vm.epoch,
    };
    let Applied::Batch(outcomes) = api.propose(Command::Batch(vec![place, run])).await? else {
        let why = format!(
            "the cluster gave an unexpected answer to the start of VM {name}: check `unibody vm status {name}`"
        );
        return Err(conflict(why));
    };
    for outcome in outcomes {
        outcome.map_err(|refused| explain(state, refused))?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Shuts down a VM, which then stays stopped. Its guest is asked until it does so, and is killed only after `seconds`.
#[utoipa::path(post, path = "/v1/vms/{name}/stop", params(("name" = String, Path)), request_body = Option<VmStop>, responses((status = 204)))]
pub(super) async fn stop_vm(
    State(api): State<Api>,
    Path(name): Path<String>,
    OptionalBody(body): OptionalBody<VmStop>,
) -> Done {
    let seconds = body
        .and_then(|body| body.seconds)
        .map(check_seconds)
        .transpose()?;
    if seconds.is_none() {
        check_button(&api, &name).await?;
    }
    // The nodes of older formats kill a guest after a minute, unless it has more time.
    let is_old = api.view().await.0.state.format < unibody_state::FORMAT_WITH_SAFE_DEFAULTS;
    stop(&api, name, seconds.or(is_old.then_some(SECONDS_MAX))).await
}

/// Refuses to ask a guest to shut down whose VMM has no power button. Only a defined VMM can lack one.
pub(super) async fn check_button(api: &Api, name: &str) -> Result<(), Failure> {
    let (view, _) = api.view().await;
    let vm = view.state.vm(name)?;
    let (Some(node), Some(_)) = (vm.node, api.host.defined_vmm(&vm.spec.definition)) else {
        return Ok(());
    };
    let name = name.to_owned();
    let status = LocalRequest::Vm {
        name: name.clone(),
        act: VmAct::Status,
    };
    // The VM of a silent node can still be told to stop.
    let process = api.ask(&view.state, node, status).await.unwrap_or_default();
    match process["vmm"].as_str().and_then(|vmm| vmm.parse().ok()) {
        Some(kind) if !known_features(&process["features"]).contains(&Feature::Shutdown) => {
            Err(conflict(VmmError::NoButton { name, kind }.to_string()))
        }
        _ => Ok(()),
    }
}

/// Records in the control state that a VM is to stop, and how long its guest has to shut down.
pub(super) async fn stop(api: &Api, name: String, seconds: Option<u64>) -> Done {
    let stop = Command::RunVm {
        name,
        run: false,
        seconds: seconds.map(|seconds| seconds as u32),
    };
    api.propose_no_content(stop).await
}

/// Changes the limits of a VM on CPU and network, also while it runs. Returns the new ones.
#[utoipa::path(post, path = "/v1/vms/{name}/limit", params(("name" = String, Path)), request_body = VmLimitChange,
    responses((status = 200, body = VmLimits)))]
pub(super) async fn limit_vm(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(change): JsonBody<VmLimitChange>,
) -> Reply<VmLimits> {
    let (view, _) = api.view().await;
    let before = view.state.vm(&name)?.limit;
    let limit = VmLimit {
        cpu_percent: change.cpu_percent.unwrap_or(before.cpu_percent),
        network: change.network.unwrap_or(before.network),
    };
    api.propose(Command::LimitVm { name, limit }).await?;
    Ok(Json(limit.into()))
}

/// Renames a stopped VM. Its volumes keep their names, and it keeps its backups.
#[utoipa::path(post, path = "/v1/vms/{name}/rename", params(("name" = String, Path)), request_body = Renaming, responses((status = 204)))]
pub(super) async fn rename_vm(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(Renaming { to }): JsonBody<Renaming>,
) -> Done {
    let (view, _) = api.view().await;
    let before = &view.state.vm(&name)?.spec.definition;
    let (_, definition) = api
        .host
        .amend(before, &VmChange::Rename(to.clone()))
        .map_err(bad_request)?;
    api.propose_no_content(Command::Vm(
        name,
        VmCommand::Rename {
            to,
            of: DefinitionDigest::of(before),
            definition,
        },
    ))
    .await
}

/// Begins or ends the time in which a restore writes over the volumes of a stopped VM. It cannot be started meanwhile.
#[utoipa::path(put, path = "/v1/vms/{name}/restoring", params(("name" = String, Path)), request_body = RestoreStep, responses((status = 204)))]
pub(super) async fn mark_restore(
    Making(api): Making,
    Path(name): Path<String>,
    JsonBody(RestoreStep {
        generation,
        snapshot,
        volumes,
    }): JsonBody<RestoreStep>,
) -> Done {
    let command = match snapshot {
        Some(snapshot) => VmCommand::BeginRestore {
            snapshot,
            generation,
            volumes,
        },
        None => VmCommand::EndRestore {
            generation,
            time: crate::clock::now(),
        },
    };
    api.propose_no_content(Command::Vm(name, command)).await
}

/// Deletes a stopped VM. Its volumes stay. Only an admin deletes the VM of a standby, which can still fail over.
#[utoipa::path(delete, path = "/v1/vms/{name}", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn delete_vm(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    Path(name): Path<String>,
) -> Done {
    if let Some(standby) = api.view().await.0.state.standbys.get(&name) {
        if who.role < Role::Admin {
            return Err(forbidden(format!(
                "VM {name} is a standby, which only an admin may remove"
            )));
        }
        if standby.point.is_none() {
            return Err(conflict(format!(
                "VM {name} is becoming a standby, and has no recovery point yet: repeat that command, or run `unibody standby delete {name}`"
            )));
        }
    }
    api.propose_no_content(Command::DeleteVm { name }).await
}
