//! Checks an import early, so that no long upload or copy ends in a refusal that was certain. A short process parses the beginning of its file.

use axum::body::Body;
use axum::extract::State;
use axum::{Extension, Json};
use serde::Deserialize;
use tokio::sync::Semaphore;
use unibody_client::tasks::runner::{HEAD_BYTES, Preview};
use unibody_client::tasks::{ImportChoices, Source, Upload, VmImporting, Work};
use unibody_client::vms::{ImportCheck, ImportPlan};
use unibody_state::Role;

use crate::access::Identity;
use crate::api::admit::read_body;
use crate::api::extract::{JsonBody, Query};
use crate::api::{Api, Reply, vms};
use crate::cluster::handle::{room, status};
use crate::duties::tasks::ask;
use crate::failure::{Failure, bad_request, unavailable};

static TURNS: Semaphore = Semaphore::const_new(4);
/// Time for the beginning of a file to arrive.
const HEAD_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(150);

/// The inner error is the refusal of the work.
async fn run(
    api: &Api,
    work: Work,
    head: &[u8],
    is_final: bool,
) -> Result<Result<Option<ImportPlan>, String>, Failure> {
    let _turn = TURNS.acquire().await;
    let head = data_encoding::BASE64.encode(&head[..head.len().min(HEAD_BYTES)]);
    let answer = ask(
        api,
        "preview",
        Preview {
            work,
            head,
            is_final,
            status: status::read(api).await,
        },
    )
    .await;
    serde_json::from_value(answer.map_err(unavailable)?).map_err(|error| unavailable(error.to_string()))
}

/// Why the task for some work would fail, judged by the first piece of its upload. If the check itself fails, the task decides.
pub(super) async fn refusal(api: &Api, who: &Identity, work: Work, piece: &[u8]) -> Option<String> {
    let length = work.uploads().first()?.size.min(piece.len() as u64);
    let plan = match run(api, work, &piece[..length as usize], true).await.ok()? {
        Ok(plan) => plan?,
        Err(why) => return Some(why),
    };
    lacking_right(api, who, &plan.definition)
}

/// Why a user may not have the VM that an import would make.
fn lacking_right(api: &Api, who: &Identity, definition: &str) -> Option<String> {
    let (needs, kept) = api.host.check(definition).ok()?;
    let why = vms::check_rights(api, &api.cluster.view().state, who, &needs, &kept)
        .err()?
        .1
        .error;
    Some(match why.contains("`mac =") {
        true => format!("{why}: import it with --new-macs"),
        false => why,
    })
}

/// Why the caller may not have this VM, or its disks cannot have their layout, or else null. An import asks before it copies them.
#[utoipa::path(post, path = "/v1/imports/check", request_body = ImportCheck, responses((status = 200, body = Option<String>)))]
pub(in crate::api) async fn check_import(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    JsonBody(vm): JsonBody<ImportCheck>,
) -> Reply<Option<String>> {
    api.host.check(&vm.definition).map_err(bad_request)?;
    let view = api.cluster.view();
    let place = async {
        let (layout, copies) = crate::volumes::layout::of_new(&view.state, &vm.layout, vm.copies)?;
        room::plan(&api, &view.state, 1, copies, layout.class.as_deref(), None).await
    };
    let unplaced = place.await.err().map(|failure| failure.1.error);
    Ok(Json(lacking_right(&api, &who, &vm.definition).or(unplaced)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::api) struct Named {
    file: String,
}

/// What the import of an OVA would make, judged by its first bytes: at most 4 MiB. Null if its description comes later.
#[utoipa::path(post, path = "/v1/imports/preview", params(("file" = String, Query, description = "The name of the file.")),
    request_body(content_type = "application/octet-stream"), responses((status = 200, body = Option<ImportPlan>)))]
pub(in crate::api) async fn preview_import(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    Query(Named { file }): Query<Named>,
    body: Body,
) -> Reply<Option<ImportPlan>> {
    let head = read_body(body, HEAD_BYTES, HEAD_TIMEOUT).await?;
    let from = Source::Upload(Upload {
        file,
        size: 0,
        fingerprint: String::new(),
    });
    let choices = ImportChoices {
        new_macs: who.role < Role::Admin,
        ..ImportChoices::default()
    };
    run(
        &api,
        Work::ImportVm(VmImporting {
            from,
            choices,
            force: false,
        }),
        &head,
        false,
    )
    .await?
    .map(Json)
    .map_err(bad_request)
}
