//! Reads and writes the definition of a VM as TOML, or as typed JSON with the same keys.

use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::{Extension, Json};
use unibody_client::api::{NewVolume, VmDefinition};
use unibody_client::definition::{Definition, ends_protection, known_features};
use unibody_client::local_request::LocalRequest;
use unibody_client::variables::VOLUME_BYTES;
use unibody_client::vm_control::{NicLink, VmNeeds};
use unibody_state::{DefinitionDigest, EventKind, Replaces, Role, State as Control};
use unibody_vmm_adapter::{Feature, VmSpec};

use super::extract::{JsonAsSent, JsonBody, Making, Path};
use super::vm_process::eject;
use super::vms::{check_protection, check_rights, define, extend_schedule, replaces};
use super::volumes::create_volume;
use super::{Api, Done};
use crate::access::{Credential, Identity};
use crate::failure::{Failure, bad_request, conflict, unavailable, unconfirmed};

fn tag(definition: &str) -> String {
    format!("\"{:032x}\"", DefinitionDigest::of(definition).0)
}

/// Whether a node has a VMM that keeps UEFI variables. Without one, a VM that has a volume for them would not start.
async fn keeps_variables(api: &Api, state: &Control) -> bool {
    let others = state.nodes.keys().copied().filter(|node| *node != api.me);
    for node in [api.me].into_iter().chain(others) {
        let vmms = api.ask(state, node, LocalRequest::Vmms).await.unwrap_or_default();
        let mut all = vmms.as_array().into_iter().flatten();
        if all.any(|one| known_features(&one["features"]).contains(&Feature::Variables)) {
            return true;
        }
    }
    false
}

/// See [`Definition::complete`]. This also creates the volume for UEFI variables, if the definition lacks one.
async fn complete(
    api: &Api,
    state: &Control,
    needs: VmNeeds,
    json: String,
) -> Result<(VmNeeds, String), Failure> {
    let Ok(mut definition) = Definition::parse(&json) else {
        return Ok((needs, json));
    };
    let before = state.vms.get(&needs.name);
    let before = before.and_then(|vm| Definition::parse(&vm.spec.definition).ok());
    let before = before.as_ref().map(|before| &before.spec);
    definition.complete(before, state.format);
    let boot = &definition.spec.boot;
    let is_new = boot.uefi && boot.variables.is_none() && before.is_none_or(|before| !before.boot.uefi);
    let is_possible = !is_new || keeps_variables(api, state).await;
    let variables = is_possible.then(|| definition.name_variables(before)).flatten();
    definition
        .spec
        .check()
        .map_err(|error| bad_request(error.to_string()))?;
    // A volume of that name may be left from an earlier attempt. A start refuses one with other data.
    if let Some(name) = variables.filter(|name| !state.volumes.contains_key(name)) {
        let disk = needs.volumes.first().map(|disk| state.volume(disk)).transpose()?;
        let volume = NewVolume {
            stripe_width: Some(1),
            ..NewVolume::new(&name, VOLUME_BYTES as u64, disk.map_or(1, |disk| disk.mirror))
        };
        create_volume(Making(api.clone()), JsonBody(volume)).await?;
    }
    definition.to_json().map_err(bad_request)
}

/// The definition of a VM, as `PUT` takes it. A key that has its default is left out. Viewers use `/v1/vms/{name}`, which has no secrets.
#[utoipa::path(get, path = "/v1/vms/{name}/spec", params(("name" = String, Path)),
    responses((status = 200, body = VmSpec, headers(("etag" = String)))))]
pub(super) async fn get_vm_spec(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<([(HeaderName, String); 1], Json<VmSpec>), Failure> {
    let (view, is_confirmed) = api.view().await;
    if !is_confirmed {
        return Err(unavailable(unconfirmed()));
    }
    let definition = &view.state.vm(&name)?.spec.definition;
    let spec = serde_json::from_value(api.host.spec_of(definition).map_err(conflict)?)
        .map_err(|error| conflict(error.to_string()))?;
    Ok(([(header::ETAG, tag(definition))], Json(spec)))
}

/// Defines a VM, or replaces its definition. Its volumes must exist.
#[utoipa::path(put, path = "/v1/vms/{name}/spec", request_body = VmSpec, responses((status = 204)), params(("name" = String, Path),
    ("if-match" = Option<String>, Header, nullable = false, description = "Replace only the definition with this ETag."),
    ("if-none-match" = Option<String>, Header, nullable = false, description = "With `*`, only create the VM.")))]
pub(super) async fn set_vm_spec(
    making: Making,
    who: Extension<Identity>,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Result<JsonAsSent<VmSpec>, Failure>,
) -> Done {
    // As for TOML: the schema cannot tell all mistakes in a definition.
    let JsonAsSent(spec, sent) = body.map_err(|Failure(status, why)| {
        Failure(
            if status == StatusCode::UNPROCESSABLE_ENTITY {
                StatusCode::BAD_REQUEST
            } else {
                status
            },
            why,
        )
    })?;
    let (view, _) = making.0.view().await;
    let present = view.state.vms.get(&name).map(|vm| &vm.spec.definition);
    let (expected, only_new) = (
        headers.get(header::IF_MATCH),
        headers
            .get(header::IF_NONE_MATCH)
            .is_some_and(|value| value == "*"),
    );
    if expected
        .is_some_and(|expected| present.is_none_or(|present| expected != "*" && *expected != tag(present)))
        || only_new && present.is_some()
    {
        return Err(Failure(
            StatusCode::PRECONDITION_FAILED,
            format!("VM {name} is not as the request expects: read it again").into(),
        ));
    }
    let mut definition = spec.to_toml().map_err(|error| bad_request(error.to_string()))?;
    if serde_json::from_slice::<serde_json::Value>(&sent).is_ok_and(|sent| sent["protected"] == false) {
        definition.insert_str(0, "protected = false\n");
    }
    let replaces = expected
        .and(present)
        .and_then(|present| serde_json::from_str(present).ok());
    define_vm(
        making,
        who,
        Path(name),
        JsonBody(VmDefinition {
            definition,
            replaces,
            only_new,
        }),
    )
    .await
}

/// Defines a VM, or replaces its definition. A running VM gets the new definition at its next start.
#[utoipa::path(put, path = "/v1/vms/{name}", params(("name" = String, Path)), request_body = VmDefinition, responses((status = 204)))]
pub(super) async fn define_vm(
    Making(api): Making,
    Extension(who): Extension<Identity>,
    Path(name): Path<String>,
    JsonBody(request): JsonBody<VmDefinition>,
) -> Done {
    let (needs, definition) = api.host.check(&request.definition).map_err(bad_request)?;
    if needs.name != name {
        return Err(bad_request(format!(
            "this is the definition of VM {}, not of VM {name}",
            needs.name
        )));
    }
    let (view, _) = api.view().await;
    let state = &*view.state;
    check_rights(&api, state, &who, &needs, &definition)?;
    // A failover brings the definition that the other site has given the VM.
    if !matches!(&who.credential, Credential::Task(attempt) if state.running_task(attempt).is_some_and(|task| task.standby() == Some(&name)))
    {
        let is_meant = request.replaces.is_some() || ends_protection(&request.definition);
        check_protection(&api, state, (&needs, &definition), is_meant)?;
        if let Some(vm) = state
            .vms
            .get(&name)
            .filter(|_| !state.standbys.contains_key(&name))
            && let [Ok(old), Ok(new)] = [&vm.spec.definition, &definition].map(|json| Definition::parse(json))
            && new.spec.ignores_addresses_after(&old.spec)
        {
            return Err(conflict(format!(
                "cloud-init in VM {name} sets the network only at its first boot, and would ignore the addresses: change \
                 `cloud_init.instance` too, or use `unibody vm set`"
            )));
        }
    }
    // Only an edit is checked. A restore or a failover brings a VM even if its VMM is not defined here yet.
    if let Some(vm) = state.vms.get(&name).filter(|_| request.replaces.is_some()) {
        super::vms::check_vmm(&api, state, vm, &definition).await?;
    }
    let has_own_tap = needs.nics.iter().any(|nic| matches!(nic.link, NicLink::Tap(_)));
    if has_own_tap && state.vms.get(&name).is_some_and(|vm| vm.limit.network != 0) {
        return Err(conflict(format!(
            "the limit on the network cannot apply to a tap that the cluster does not manage: first run `unibody vm limit {name} --traffic 0`"
        )));
    }
    let replaces = match (replaces(state, &name, &request)?, state.vms.get(&name)) {
        // The rights were checked against this definition, so no other may be replaced.
        (Replaces::Any, present) if who.role < Role::Admin => present.map_or(Replaces::Nothing, |vm| {
            Replaces::Only(DefinitionDigest::of(&vm.spec.definition))
        }),
        (asked, _) => asked,
    };
    let before = state.vms.get(&name).map(|vm| &vm.spec);
    let is_taken = |text: &str| {
        let mut others = state.vms.iter().filter(|(other, _)| **other != name);
        others.any(|(_, vm)| vm.spec.definition.contains(text))
    };
    let definition = (api.host)
        .identify(
            definition,
            before.map(|spec| &*spec.definition),
            crate::raft::random(),
            &is_taken,
        )
        .map_err(bad_request)?;
    let (needs, definition) = complete(&api, state, needs, definition).await?;
    let mut dropped = before.map(|spec| spec.volumes.clone()).unwrap_or_default();
    dropped.retain(|volume| !needs.volumes.contains(volume));
    let volumes = needs.volumes.clone();
    let done = define(&api, state, (needs, definition), replaces).await?;
    // The definition is stored, so a failure of either step must not skip the other.
    let scheduled = extend_schedule(&api, state, &name, &volumes).await;
    // The clone of an inserted image is deleted now, so it cannot wait for a restart.
    for medium in Vec::from_iter(dropped.extract_if(.., |volume| {
        state
            .volumes
            .get(volume)
            .is_some_and(|volume| volume.past.until.is_some())
    })) {
        eject(&api, &name, &medium).await.map_err(|failure| {
            failure.with_consequence("the definition is changed, but the guest has lost a CD-ROM: restart it")
        })?;
    }
    scheduled?;
    if !dropped.is_empty() {
        let text = format!(
            "the new definition of VM {name} lacks volumes that it had; their data stays: {}",
            dropped.join(", ")
        );
        api.cluster.record(EventKind::Vm, &name, text);
    }
    Ok(done)
}
