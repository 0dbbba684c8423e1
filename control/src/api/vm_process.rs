//! Changes VMs while they run. Any node accepts the request and forwards it to the VM's node. If the change concerns
//! the definition of the VM, it is also made in the control state, so that it still applies after the next start, on
//! any node.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde_json::Value;
use unibody_client::api::{Cause, Swap, VmDetail, VmReboot, VolumeOff};
use unibody_client::definition::listed_vmm;
use unibody_client::local_request::LocalRequest;
use unibody_client::snapshots::{Action, Kind, NewClones, SnapshotRequest};
use unibody_client::vm_control::{VmAct, VmChange, VmVolume};
use unibody_client::vms::{Inserted, Insertion};
use unibody_state::{Command, DefinitionDigest, FORMAT_WITH_SAFE_DEFAULTS, Refused, Role, VmCommand, VmSpec};
use unibody_vmm_adapter::VmmError;

use super::extract::{JsonBody, OptionalBody, Path};
use super::vms::{check_protection, check_rights, check_seconds, check_vmm, extend_schedule, stop};
use super::{Api, Done, Reply};
use crate::access::Identity;
use crate::cluster::handle::propose::check_format;
use crate::cluster::handle::status;
use crate::cluster::handle::volumes::attach;
use crate::failure::{Failure, bad_request, conflict, name_of, unavailable};
use crate::volumes::snapshots::perform;

/// Most attempts to change a definition. An attempt fails if another request changes the definition at the same time.
const AMEND_ATTEMPTS_MAX: u32 = 50;
/// Most nodes on which a change is tried. It is repeated on the next one if the VM was moved in the meantime.
const MOVES_MAX: u32 = 5;
/// Seconds that a guest has to release a volume whose addition is undone.
const UNDO_SECONDS: u64 = 10;
/// The clone of an image that no VM has is deleted when it is so many seconds old.
const MEDIUM_SECONDS: u32 = 60;
/// Attempts to add a volume that its node is attaching again, and the pause between them.
const SERVED_ATTEMPTS: u32 = 100;
const SERVED_PAUSE: Duration = Duration::from_millis(200);

fn request(name: &str, act: VmAct) -> LocalRequest {
    LocalRequest::Vm {
        name: name.to_owned(),
        act,
    }
}

/// Asks the node of a running VM to carry out an action.
async fn act(api: &Api, name: &str, act: VmAct) -> Done {
    let (view, _) = api.view().await;
    let Some(node) = view.state.vm(name)?.node else {
        return Err(conflict(format!("VM {name} does not run: start it first")));
    };
    let done = api.ask(&view.state, node, request(name, act)).await;
    done.map_err(conflict)?;
    Ok(StatusCode::NO_CONTENT)
}

fn check_reboot(how: VmReboot) -> Result<VmReboot, Failure> {
    for seconds in how.seconds.into_iter().chain(how.wait) {
        check_seconds(seconds)?;
    }
    Ok(how)
}

/// Ends the guest of a VM that is to run, so that its node starts it again. Returns false if the guest was asked, and still runs.
async fn end_guest(api: &Api, name: &str, how: VmReboot) -> Result<bool, Failure> {
    let (view, _) = api.view().await;
    let Some(node) = view.state.vm(name)?.node else {
        return Err(conflict(format!("VM {name} does not run: start it first")));
    };
    let seconds = how.patience();
    let act = match how.seconds {
        Some(_) => VmAct::Stop { seconds },
        None => VmAct::ShutDown { seconds },
    };
    let answer = api.ask(&view.state, node, request(name, act)).await;
    if matches!(&answer, Err(why) if why.cause == Some(Cause::UnknownRequest)) {
        check_format(&view.state, FORMAT_WITH_SAFE_DEFAULTS)?;
    }
    Ok(answer.map_err(conflict)? != true)
}

/// The failure of a reboot whose guest takes longer than the request waits.
fn still_runs(name: &str, how: VmReboot) -> Failure {
    conflict(format!(
        "the guest of VM {name} has not shut down within {} s. It starts again with its present definition when it has; `unibody \
         vm reboot {name} --timeout 0` cuts its power",
        how.patience()
    ))
}

/// The process of a VM, as its node reports it. Null if the VM has no node.
async fn process(api: &Api, name: &str) -> Result<Value, Failure> {
    let (view, _) = api.view().await;
    let Some(node) = view.state.vm(name)?.node else {
        return Ok(Value::Null);
    };
    let process = api.ask(&view.state, node, request(name, VmAct::Status)).await;
    process.map_err(unavailable)
}

/// Applies the addition or removal of a volume to the process of a VM. If the VM is moved in the meantime, the change
/// is repeated on its new node. A VM that does not run gets the change at its next start. Returns false if the guest has not
/// released a volume yet.
async fn apply_to_process(api: &Api, name: &str, what: &VmAct) -> Result<bool, Failure> {
    for _ in 0..MOVES_MAX {
        let (view, _) = api.view().await;
        let vm = view.state.vm(name)?;
        let Some(node) = vm.node else {
            return Ok(true);
        };
        if let Some(volume) = what.new_volume() {
            attach(api, volume, Some(&node.to_string())).await?;
        }
        let epoch = vm.epoch;
        let ask = || api.ask(&view.state, node, request(name, what.clone()));
        let mut applied = ask().await;
        // To serve a volume read-only, the node attaches it again.
        for _ in 0..SERVED_ATTEMPTS {
            match (what.new_volume(), &applied) {
                (Some(_), Err(why)) if why.cause == Some(Cause::NotServed) => {
                    tokio::time::sleep(SERVED_PAUSE).await;
                    applied = ask().await;
                }
                _ => break,
            }
        }
        let is_done = match applied {
            Err(why) if why.cause == Some(Cause::NotReleased) => false,
            other => other.map(|_| true).map_err(conflict)?,
        };
        let (view, _) = api.view().await;
        if view.state.vm(name)?.epoch == epoch {
            return Ok(is_done);
        }
    }
    Err(conflict(format!(
        "VM {name} is being migrated from node to node: try again later"
    )))
}

/// Changes the definition of a VM in the control state. Returns the former definition and the digest of the new one.
async fn amend(api: &Api, name: &str, change: &VmChange) -> Result<(VmSpec, DefinitionDigest), Failure> {
    for _ in 0..AMEND_ATTEMPTS_MAX {
        let (view, _) = api.view().await;
        let before = &view.state.vm(name)?.spec;
        let (needs, definition) = api.host.amend(&before.definition, change).map_err(bad_request)?;
        let digest = DefinitionDigest::of(&definition);
        let command = Command::DescribeVm {
            name: name.to_owned(),
            of: Some(DefinitionDigest::of(&before.definition)),
            definition,
            memory: needs.memory,
            volumes: needs.volumes,
        };
        match api.propose_raw(command).await {
            Ok(Ok(_)) => return Ok((before.clone(), digest)),
            // Another request has changed the definition. The next attempt starts from the new one.
            Ok(Err(Refused::Overtaken { .. })) => {}
            Ok(Err(refused)) => return Err(refused.into()),
            // The command may still have been committed, so the state is checked.
            Err(failure) => {
                let (view, confirmed) = api.view().await;
                let present = DefinitionDigest::of(&view.state.vm(name)?.spec.definition);
                return match confirmed && present == digest {
                    true => Ok((before.clone(), digest)),
                    false => Err(failure),
                };
            }
        }
    }
    Err(conflict(format!(
        "the definition of VM {name} keeps changing: try again later"
    )))
}

/// The state, the definition and the process of a VM. Viewers do not get `cloud_init` and `cmdline`.
#[utoipa::path(get, path = "/v1/vms/{name}", params(("name" = String, Path)), responses((status = 200, body = VmDetail)))]
pub(super) async fn vm(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    Path(name): Path<String>,
) -> Reply<VmDetail> {
    let (view, _) = api.view().await;
    let state = &view.state;
    let vm = state.vm(&name)?;
    let process = async {
        match vm.node {
            Some(node) => api.ask(state, node, request(&name, VmAct::Status)).await,
            None => Ok(Value::Null),
        }
    };
    let (reported, process) = tokio::join!(api.reports(state), process);
    let mut vms = status::vms(state, Some(&reported)).into_iter();
    let mut summary = vms.find(|vm| vm.name == name);
    status::explain_waiting(&api, state, &reported, summary.as_mut_slice()).await;
    let mut definition: Value = serde_json::from_str(&vm.spec.definition).unwrap_or_default();
    for (table, secret) in [("/spec", "cloud_init"), ("/spec/boot", "cmdline")]
        .into_iter()
        .filter(|_| who.role == Role::Viewer)
    {
        definition
            .pointer_mut(table)
            .and_then(Value::as_object_mut)
            .and_then(|table| table.remove(secret));
    }
    Ok(Json(VmDetail {
        summary: summary.unwrap_or_default(),
        definition,
        // Null if the node does not answer. The summary then says that the VM's state is unknown.
        process: process.unwrap_or_default(),
    }))
}

/// Kills a VM at once, without a shutdown of its guest. It stays stopped.
#[utoipa::path(post, path = "/v1/vms/{name}/kill", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn kill_vm(State(api): State<Api>, Path(name): Path<String>) -> Done {
    let (view, _) = api.view().await;
    let node = view.state.vm(&name)?.node;
    // The state is changed first; otherwise the node would start the VM again. The change also stops a VM that is being
    // moved, as soon as it arrives on its new node.
    let stopped = stop(&api, name.clone(), Some(0)).await?;
    if let Some(node) = node {
        let killed = api.ask(&view.state, node, request(&name, VmAct::Kill)).await;
        killed.map_err(|why| {
            unavailable(why).with_consequence(&format!(
                "VM {name} stops as soon as its node receives the request"
            ))
        })?;
    }
    Ok(stopped)
}

/// Stops the virtual CPUs of a VM.
#[utoipa::path(post, path = "/v1/vms/{name}/pause", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn pause_vm(State(api): State<Api>, Path(name): Path<String>) -> Done {
    act(&api, &name, VmAct::Pause).await
}

/// Lets the virtual CPUs of a paused VM run again.
#[utoipa::path(post, path = "/v1/vms/{name}/resume", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn resume_vm(State(api): State<Api>, Path(name): Path<String>) -> Done {
    act(&api, &name, VmAct::Resume).await
}

/// Shuts a VM down. Its node then starts it again with its present definition. It is killed only after `seconds`.
#[utoipa::path(post, path = "/v1/vms/{name}/reboot", params(("name" = String, Path)), request_body = Option<VmReboot>, responses((status = 204)))]
pub(super) async fn reboot_vm(
    State(api): State<Api>,
    Path(name): Path<String>,
    OptionalBody(body): OptionalBody<VmReboot>,
) -> Done {
    let how = check_reboot(body.unwrap_or_default())?;
    let (view, _) = api.view().await;
    let vm = view.state.vm(&name)?;
    if !vm.spec.run {
        return Err(conflict(format!(
            "VM {name} was stopped: use `unibody vm start {name}`"
        )));
    }
    if !end_guest(&api, &name, how).await? {
        return Err(still_runs(&name, how));
    }
    if vm.former != Default::default() {
        let rebooted = VmCommand::Rebooted(DefinitionDigest::of(&vm.spec.definition));
        // If this is refused, the addresses stay reserved until the next reboot.
        api.propose(Command::Vm(name, rebooted)).await.ok();
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Runs a VM under another VMM. The VM is shut down, and its node starts it again with the same volumes. A stopped VM
/// uses the other VMM from its next start on. Only an admin may choose a VMM that the nodes define in a file.
#[utoipa::path(post, path = "/v1/vms/{name}/swap", params(("name" = String, Path)), request_body = Swap, responses((status = 204)))]
pub(super) async fn swap_vm(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    Path(name): Path<String>,
    JsonBody(Swap { to, seconds, wait }): JsonBody<Swap>,
) -> Done {
    let how = check_reboot(VmReboot { seconds, wait })?;
    let (view, _) = api.view().await;
    let vm = view.state.vm(&name)?;
    let swapped = api.host.amend(&vm.spec.definition, &VmChange::Vmm(to.clone()));
    let ((needs, definition), node) = (swapped.map_err(bad_request)?, vm.node);
    check_format(&view.state, needs.format)?;
    check_rights(&api, &view.state, &who, &needs, &definition)?;
    check_vmm(&api, &view.state, vm, &definition).await?;
    if let Some(node) = node {
        // The VM must not be shut down if its node cannot run the other VMM.
        let vmms = api.ask(&view.state, node, LocalRequest::Vmms).await;
        let vmms = vmms.map_err(conflict)?;
        let broken = listed_vmm(&vmms, &to).and_then(Result::err);
        let (vmm, definition) = (to.clone(), Some(definition));
        let check = request(&name, VmAct::CheckVmm { vmm, definition });
        let unfit = api.ask(&view.state, node, check).await.unwrap_or_default();
        if let Some(why) = broken.or(unfit.as_str()) {
            let node = name_of(&view.state, node);
            return Err(conflict(format!("VM {name} is on node {node}, where {why}")));
        }
    }
    if process(&api, &name).await?["vmm"] == to.as_str() {
        // The VM already runs under that VMM. Only its definition may name another one.
        amend(&api, &name, &VmChange::Vmm(to)).await?;
        return Ok(StatusCode::NO_CONTENT);
    }
    let (before, amended) = amend(&api, &name, &VmChange::Vmm(to.clone())).await?;
    if node.is_none() {
        return Ok(StatusCode::NO_CONTENT);
    }
    let failure = match end_guest(&api, &name, how).await {
        Ok(true) => return Ok(StatusCode::NO_CONTENT),
        // The guest may shut down at any time, so the definition keeps the new VMM.
        Ok(false) => return Err(still_runs(&name, how)),
        Err(failure) => failure,
    };
    match process(&api, &name).await {
        // The VM still runs under the former VMM, so its definition gets the former VMM back.
        Ok(process) if process.is_object() && process["vmm"] != to.as_str() => {
            let undo = Command::DescribeVm {
                name: name.clone(),
                of: Some(amended),
                definition: before.definition,
                memory: before.memory,
                volumes: before.volumes,
            };
            match api.propose(undo).await {
                Ok(_) => Err(failure),
                Err(why) => Err(failure.with_consequence(&format!(
                    "VM {name} will run under {to} after its next start: {}",
                    why.1
                ))),
            }
        }
        Ok(_) => Ok(StatusCode::NO_CONTENT),
        Err(_) => Err(failure.with_consequence(&format!(
            "VM {name} will run under {to} after its next start, and may already do so: check `unibody vm status {name}`"
        ))),
    }
}

/// Adds a volume to a VM: to its process at once if it runs, and to its definition.
#[utoipa::path(post, path = "/v1/vms/{name}/volumes", params(("name" = String, Path)), request_body = VmVolume, responses((status = 204)))]
pub(super) async fn add_volume(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(volume): JsonBody<VmVolume>,
) -> Done {
    let (before, _) = api.view().await;
    let added = [volume.volume.clone()];
    let done = add_to_vm(api.clone(), name.clone(), volume).await?;
    extend_schedule(&api, &before.state, &name, &added).await?;
    Ok(done)
}

async fn add_to_vm(api: Api, name: String, volume: VmVolume) -> Done {
    // The definition is changed first, so that every later start has the volume, on any node.
    amend(&api, &name, &VmChange::AddVolume(volume.clone())).await?;
    let Err(failure) = apply_to_process(&api, &name, &VmAct::AddVolume(volume.clone())).await else {
        return Ok(StatusCode::NO_CONTENT);
    };
    let volume = volume.volume;
    // The node may have added the volume although its answer got lost.
    match process(&api, &name).await {
        Ok(process) if lists(&process["volumes"], &volume) => Ok(StatusCode::NO_CONTENT),
        Ok(_) => {
            // The definition must not keep a volume that the VM cannot use, or the VM would not start again. The node
            // may still be adding the volume, so it is removed from the process too.
            let undo = async {
                amend(&api, &name, &VmChange::RemoveVolume(volume.clone())).await?;
                let remove = VmAct::RemoveVolume {
                    volume: volume.clone(),
                    seconds: UNDO_SECONDS,
                };
                apply_to_process(&api, &name, &remove).await
            };
            match undo.await {
                Ok(_) => Err(failure),
                Err(why) => Err(failure.with_consequence(&format!(
                    "the change could not be undone ({}): remove volume {volume} from VM {name} again",
                    why.1
                ))),
            }
        }
        Err(_) => Err(unavailable(failure.1).with_consequence(&format!(
            "VM {name} will have volume {volume} after its next start, and may already have it: check `unibody vm status {name}`"
        ))),
    }
}

/// Puts an image into a CD-ROM drive of a VM, at once if it runs and has a drive. To eject it, remove its volume from the VM.
#[utoipa::path(post, path = "/v1/vms/{name}/insert", params(("name" = String, Path)), request_body = Insertion, responses((status = 200, body = Inserted)))]
pub(super) async fn insert_image(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(Insertion { image, add }): JsonBody<Insertion>,
) -> Reply<Inserted> {
    let (view, _) = api.view().await;
    let volume = format!("{image:.54}.cd-{:06x}", crate::raft::random() as u32 >> 8);
    let (change, definition) = (
        VmChange::Insert(volume.clone(), add),
        &view.state.vm(&name)?.spec.definition,
    );
    if !view
        .state
        .volumes
        .get(&image)
        .is_some_and(|volume| volume.past.image)
    {
        return Err(Failure(
            StatusCode::NOT_FOUND,
            format!("there is no image {image}: import the ISO with `unibody image create`").into(),
        ));
    }
    let (needs, amended) = api.host.amend(definition, &change).map_err(conflict)?;
    check_vmm(&api, &view.state, view.state.vm(&name)?, &amended).await?;
    let kept = needs.volumes;
    let action = Action::Clone(NewClones {
        names: vec![volume.clone()],
        snapshot: None,
        seconds: Some(MEDIUM_SECONDS),
        near: Default::default(),
    });
    let clone = SnapshotRequest {
        kind: Kind::Volume,
        name: image,
        action,
    };
    drop(api.perform(move |any_node| perform(any_node, &clone)).await?);
    for old in &view.state.vm(&name)?.spec.volumes {
        if !kept.contains(old) {
            eject(&api, &name, old).await?;
        }
    }
    amend(&api, &name, &change).await?;
    let applied = apply_to_process(
        &api,
        &name,
        &VmAct::Insert {
            volume: volume.clone(),
        },
    )
    .await;
    applied.map_err(|failure| {
        failure.with_consequence(&format!("VM {name} gets the image at its next start"))
    })?;
    let pending = process(&api, &name).await?["cdroms"]
        .as_array()
        .is_some_and(|all| all.iter().all(|one| *one != volume));
    Ok(Json(Inserted { volume, pending }))
}

pub(super) async fn eject(api: &Api, name: &str, volume: &str) -> Result<(), Failure> {
    apply_to_process(
        api,
        name,
        &VmAct::RemoveVolume {
            volume: volume.into(),
            seconds: 0,
        },
    )
    .await
    .map(drop)
}

/// Whether a list in the status of a process has a volume.
fn lists(volumes: &Value, volume: &str) -> bool {
    volumes
        .as_array()
        .into_iter()
        .flatten()
        .any(|listed| listed == volume)
}

/// Removes a volume from a VM. If its guest has not released the volume after `seconds`, the request fails, but the removal
/// goes on: no VMM can take it back.
#[utoipa::path(post, path = "/v1/vms/{name}/volumes/remove", params(("name" = String, Path)), request_body = VolumeOff, responses((status = 204)))]
pub(super) async fn remove_volume(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(VolumeOff { volume, seconds }): JsonBody<VolumeOff>,
) -> Done {
    let seconds = check_seconds(seconds)?;
    let (view, _) = api.view().await;
    let spec = &view.state.vm(&name)?.spec;
    let remove = VmAct::RemoveVolume {
        volume: volume.clone(),
        seconds,
    };
    let mut may_be_released = true;
    if spec.volumes.contains(&volume) {
        // The process must not lose a volume that the definition needs.
        let change = VmChange::RemoveVolume(volume.clone());
        let (needs, definition) = api.host.amend(&spec.definition, &change).map_err(conflict)?;
        check_protection(&api, &view.state, (&needs, &definition), false)?;
        // The definition keeps the volume if the guest cannot be asked.
        may_be_released = apply_to_process(&api, &name, &remove).await?;
        amend(&api, &name, &change).await?;
    } else if !lists(&process(&api, &name).await?["leaving"], &volume) {
        let why = format!("VM {name} has no volume {volume}: see `unibody vm status {name}`");
        return Err(Failure(StatusCode::NOT_FOUND, why.into()));
    }
    // The VM may have been started in between and still have the volume, so the removal is repeated.
    match may_be_released && apply_to_process(&api, &name, &remove).await? {
        true => Ok(StatusCode::NO_CONTENT),
        false => Err(conflict(VmmError::NotReleased { volume }.to_string())
            .with_consequence(&format!("the definition of VM {name} no longer has it"))),
    }
}
