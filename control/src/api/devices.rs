//! Lists the block devices of a node, so that a person can find a failed disk and choose a new one.

use std::fs;
use std::path::PathBuf;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use serde::Deserialize;
use tokio::sync::Semaphore;
use unibody_client::local_request::LocalRequest;
use unibody_client::status::{DiskStatus, NodeStatus};
use unibody_client::tasks::Device;

use super::extract::Path;
use super::{Api, Reply};
use crate::failure::{find_node, unavailable};
use crate::stream::PASSED_ON;

/// A line of `lsblk`.
#[derive(Deserialize)]
struct Line {
    path: PathBuf,
    size: u64,
    ro: bool,
    model: Option<String>,
    serial: Option<String>,
    fstype: Option<String>,
    pttype: Option<String>,
    mountpoint: Option<String>,
}

#[derive(Deserialize)]
struct Listing {
    blockdevices: Vec<Line>,
}

fn list(disks: &[DiskStatus]) -> std::io::Result<Vec<Device>> {
    let columns = "PATH,SIZE,RO,MODEL,SERIAL,FSTYPE,PTTYPE,MOUNTPOINT";
    let output = std::process::Command::new("lsblk")
        .args(["--json", "--bytes", "--nodeps", "--output", columns])
        .output()?;
    let lines = if output.stdout.is_empty() {
        Vec::new()
    } else {
        serde_json::from_slice::<Listing>(&output.stdout)?.blockdevices
    };
    let links: Vec<_> = fs::read_dir("/dev/disk/by-id")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect();
    let device = |line: Line| {
        let leads_here = |path: &std::path::Path| path.canonicalize().is_ok_and(|target| target == line.path);
        let disk = disks
            .iter()
            .find(|disk| leads_here(disk.name.as_ref()))
            .map(|disk| disk.uuid.clone());
        Device {
            path: links
                .iter()
                .filter(|link| leads_here(link))
                .min()
                .unwrap_or(&line.path)
                .display()
                .to_string(),
            blank: !line.ro
                && [&disk, &line.fstype, &line.pttype, &line.mountpoint]
                    .iter()
                    .all(|sign| sign.is_none()),
            size: line.size,
            model: line.model,
            serial: line.serial,
            disk,
        }
    };
    Ok(lines
        .into_iter()
        .filter(|line| line.size > 0)
        .map(device)
        .collect())
}

/// The block devices of a node, without their partitions.
#[utoipa::path(get, path = "/v1/nodes/{node}/devices", params(("node" = String, Path)),
    responses((status = 200, body = Vec<Device>)))]
pub(super) async fn devices(
    State(api): State<Api>,
    Path(node): Path<String>,
    headers: HeaderMap,
) -> Reply<Vec<Device>> {
    // A device that hangs must not take a thread for each request.
    static TURN: Semaphore = Semaphore::const_new(1);
    let view = api.cluster.view();
    let node = find_node(&view.state, &node)?;
    if node != api.me && !headers.contains_key(PASSED_ON) {
        return api
            .get(&view.state, node, format!("/v1/nodes/{node}/devices"))
            .await
            .map(Json)
            .map_err(unavailable);
    }
    let status = api
        .ask(&view.state, node, LocalRequest::Disks)
        .await
        .map_err(unavailable)?;
    let (status, turn) = (
        serde_json::from_value::<NodeStatus>(status).unwrap_or_default(),
        TURN.acquire().await,
    );
    let listed = tokio::task::spawn_blocking(move || (list(&status.disks), turn).0).await;
    listed
        .unwrap_or_else(|error| Err(error.into()))
        .map(Json)
        .map_err(|error| unavailable(format!("lsblk does not list the devices: {error}")))
}
