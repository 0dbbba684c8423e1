//! Uploads, reads of volumes and lists of backups. A short process answers each request, on whichever node gets it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{ConnectInfo, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Semaphore;
use unibody_client::api::NewVolume;
use unibody_client::room::Room;
use unibody_client::tasks::{PIECE_BYTES, Work};
use unibody_dataplane::ids::BLOCK;
use unibody_state::{FULL_PERCENT, TaskOutcome, TaskState, TaskStep, planner, scratch_volume};

use super::find;
use crate::access::Identity;
use crate::api::admit::read_body;
use crate::api::events::Pending;
use crate::api::extract::{JsonBody, Making, Path, Query};
use crate::api::{Api, Done, Reply, volumes};
use crate::clock::now;
use crate::cluster::handle::volumes::attach;
use crate::duties::tasks::{attempt, choose_node, process};
use crate::failure::{Failure, bad_request, conflict, forbidden, unavailable};
use crate::volumes::snapshots::{check_fill, fills};

/// The pieces that the process holds at a time, and the repositories that it has listed at a time.
static PIECES: Semaphore = Semaphore::const_new(16);
static LISTINGS: Semaphore = Semaphore::const_new(2);
/// Time for a piece to arrive: enough for 250 kbit/s.
const PIECE_TIMEOUT: Duration = Duration::from_secs(300);
/// The disks are asked for their fill after so many bytes.
const FILL_INTERVAL: u64 = 32 << 20;
/// The reads of one user in one volume are one event in this time.
const READS_INTERVAL: Duration = Duration::from_secs(600);
/// How often a socket is tried whose last client the node may not have seen off yet, and the pause in between.
const TRIES: (u32, Duration) = (5, Duration::from_millis(100));

/// Has a volume served on this node, and read or written.
async fn transfer(
    api: &Api,
    verb: &str,
    volume: &str,
    (offset, length): (u64, usize),
    input: &[u8],
) -> Result<Vec<u8>, Failure> {
    let socket = attach(api, volume, Some(&api.me.to_string())).await?.socket;
    for _ in 1..TRIES.0 {
        match process::transfer(verb, &socket, offset, length, input).await {
            Ok(bytes) => return Ok(bytes),
            Err(_) => tokio::time::sleep(TRIES.1).await,
        }
    }
    process::transfer(verb, &socket, offset, length, input)
        .await
        .map_err(unavailable)
}

async fn check_room(api: &Api, volume: &str) -> Result<(), Failure> {
    let view = api.cluster.view();
    let reported = api.disk_reports(&view.state).await;
    let fills = fills(reported.values().flat_map(|node| &node.disks));
    let record = view.state.volume(volume)?;
    Ok(check_fill(
        &fills,
        volume,
        record,
        FULL_PERCENT,
        "further pieces of uploads",
    )?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::api) struct Offset {
    offset: u64,
}

/// The next 8 MiB of a task's files, or their rest. The offset is the task's `received`. The answer comes when the piece is durable.
/// If the first piece shows that the task would fail, it fails at once.
#[utoipa::path(put, path = "/v1/tasks/{name}/data", params(("name" = String, Path), ("offset" = u64, Query)),
    request_body(content_type = "application/octet-stream"), responses((status = 204)))]
pub(in crate::api) async fn upload(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    Path(id): Path<String>,
    Query(Offset { offset }): Query<Offset>,
    body: Body,
) -> Done {
    let _turn = PIECES.acquire().await;
    let piece = read_body(body, PIECE_BYTES, PIECE_TIMEOUT).await?;
    let (view, _) = api.view().await;
    let (state, volume) = (&*view.state, scratch_volume(&id));
    let task = find(state, &id)?;
    let length = (task.order.upload - task.received).min(PIECE_BYTES as u64);
    if task.order.user != who.user {
        return Err(forbidden("only the user of a task uploads its files"));
    }
    if task.state != TaskState::Uploading {
        return Err(conflict(format!(
            "task {id} waits for no upload: see `unibody task show {id}`"
        )));
    }
    if (offset, piece.len() as u64) != (task.received, length) {
        return Err(conflict(format!(
            "the next piece has {length} bytes, at the offset {}",
            task.received
        )));
    }
    if offset == 0
        && length < task.order.upload
        && let Some((work, _)) = Work::of(task)
        && let Some(why) = super::preview::refusal(&api, &who, work, &piece).await
    {
        api.propose(attempt(&id, 0).step(now(), TaskStep::End(TaskOutcome::failed(&why))))
            .await?;
        return Err(bad_request(why));
    }
    if state.task_making(&volume) != Some(&id) {
        if offset > 0 {
            return Err(conflict(
                "the volume of the upload was deleted: cancel the task, and begin again",
            ));
        }
        let copies = planner::classes::domains(state, None).clamp(1, 2) as u32;
        let mut new = NewVolume {
            near: Some(api.me.to_string()),
            ..NewVolume::new(&volume, task.order.upload.next_multiple_of(BLOCK as u64), copies)
        };
        let reported = api.disk_reports(&view.state).await;
        let room = Room::of_cluster(crate::cluster::handle::status::disks(state, &reported));
        new.layout.class = room.scratch_class(copies, new.size);
        volumes::create_volume(Making(api.within(attempt(&id, 0))), JsonBody(new)).await?;
    }
    if offset.is_multiple_of(FILL_INTERVAL) {
        check_room(&api, &volume).await?;
    }
    if let Err(failure) = transfer(&api, "write", &volume, (offset, piece.len()), &piece).await {
        return check_room(&api, &volume).await.and(Err(failure));
    }
    api.propose_no_content(attempt(&id, 0).step(
        now(),
        TaskStep::Receive(offset, offset + length, choose_node(&api, state)),
    ))
    .await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::api) struct Part {
    offset: u64,
    length: usize,
}

/// The reads that were recorded lately, by user and volume.
fn recent_reads() -> MutexGuard<'static, BTreeMap<(String, u32), Instant>> {
    static RECENT: Mutex<BTreeMap<(String, u32), Instant>> = Mutex::new(BTreeMap::new());
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    recent.retain(|_, at| at.elapsed() < READS_INTERVAL);
    recent
}

/// Whole sectors of a volume that nobody uses, at most 8 MiB. Read a temporary clone in place of one that is in use.
#[utoipa::path(get, path = "/v1/volumes/{name}/data", params(("name" = String, Path), ("offset" = u64, Query), ("length" = u64, Query)),
    responses((status = 200, content_type = "application/octet-stream")))]
pub(in crate::api) async fn read_volume(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(name): Path<String>,
    Query(Part { offset, length }): Query<Part>,
) -> Result<Vec<u8>, Failure> {
    let (view, _) = api.view().await;
    let volume = view.state.volume(&name)?;
    view.state.check_finished(&name)?;
    view.state.check_volume_restored(&name)?;
    if view.state.node_using(&name).is_some() {
        return Err(conflict(format!(
            "a VM uses volume {name}: stop it, or read a snapshot"
        )));
    }
    if !(1..=PIECE_BYTES).contains(&length)
        || !(offset | length as u64).is_multiple_of(512)
        || offset.saturating_add(length as u64) > volume.size
    {
        return Err(bad_request(format!(
            "read whole sectors of 512 bytes within the volume, at most {} MiB",
            PIECE_BYTES >> 20
        )));
    }
    let read = (who.user.clone(), volume.id);
    if !recent_reads().contains_key(&read) {
        let mut event =
            Pending::new(&api, &who, peer.ip().to_string(), format!("read volume {name}")).await?;
        // The event covers all reads of the interval, so it records success even if this read fails.
        event.status = Some(StatusCode::OK);
        recent_reads().insert(read, Instant::now());
    }
    let _turn = PIECES.acquire().await;
    transfer(&api, "read", &name, (offset, length), &[]).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::api) struct Repository {
    repository: String,
}

/// The backups in a repository that the cluster knows, as `unibody backup list --json` prints them.
#[utoipa::path(get, path = "/v1/backups/list", params(("repository" = String, Query, description = "Its location.")),
    responses((status = 200, body = Vec<Object>)))]
pub(in crate::api) async fn list_backups(
    State(api): State<Api>,
    Query(Repository { repository }): Query<Repository>,
) -> Reply<Value> {
    api.cluster.view().state.backups.repository(&repository)?;
    let _turn = LISTINGS.acquire().await;
    crate::duties::tasks::ask(&api, "list-backups", repository)
        .await
        .map(Json)
        .map_err(unavailable)
}
