//! Asks the owners of volumes about them, and attaches volumes to nodes.

use std::time::Duration;

use axum::http::StatusCode;
use tokio::time::Instant;
use unibody_client::api::{Attached, Problem};
use unibody_client::local_request::LocalRequest;
use unibody_client::status::VolumeStatus;
use unibody_state::{Command, NodeId, State};

use super::ClusterHandle;
use super::ask::ACTION_TIMEOUT;
use crate::failure::{Failure, conflict, find_optional, name_of, unavailable};

/// Pause between two checks of whether a volume is served.
const PAUSE: Duration = Duration::from_millis(20);

/// Refuses a request if a guest is connected to the volume. A guest that the cluster does not manage may be connected
/// too, so ask the owner.
pub(crate) async fn check_unused(handle: &ClusterHandle, state: &State, name: &str) -> Result<(), Failure> {
    let volume = state.volume(name)?;
    let Some(owner) = volume.owner else {
        return Ok(());
    };
    let status = status_at(handle, state, owner, name).await.map_err(|why| {
        conflict(why.reworded(format!(
            "it is not known whether volume {name} is in use, because its node did not answer: {why}. Try again: if the node is dead, \
             another one gets the volume within seconds"
        )))
    })?;
    let connected = status.and_then(|status| status.counters.get("connected"));
    if connected.is_some_and(|connected| connected != 0) {
        let node = name_of(state, owner);
        let why = format!("volume {name} is in use on node {node}: stop the VM first");
        return Err(conflict(why));
    }
    Ok(())
}

/// Asks the owner of a volume for its status. `None` if the owner has not attached the volume yet.
pub(crate) async fn status_at(
    handle: &ClusterHandle,
    state: &State,
    owner: NodeId,
    name: &str,
) -> Result<Option<VolumeStatus>, Problem> {
    let volume = name.to_owned();
    let status = handle.ask(state, owner, LocalRequest::Volume { volume }).await?;
    serde_json::from_value(status).map_err(|error| error.to_string().into())
}

/// Attaches a volume to the node with this name, and waits until it is served. Without a name the volume stays at its
/// owner. If it has no owner, this node becomes the owner.
pub(crate) async fn attach(
    handle: &ClusterHandle,
    name: &str,
    node_name: Option<&str>,
) -> Result<Attached, Failure> {
    let end = Instant::now() + ACTION_TIMEOUT;
    let mut is_released = false;
    loop {
        let (view, _) = handle.view().await;
        let state = &*view.state;
        let volume = state.volume(name)?;
        state.check_not_kept(name)?;
        state.check_serves_volumes()?;
        let target = find_optional(state, node_name)?
            .or(volume.owner)
            .unwrap_or(handle.me);
        state.check_serves(target)?;
        let mut code = None;
        match volume.owner {
            Some(owner) if owner == target => {
                let status = status_at(handle, state, owner, name).await;
                code = status.as_ref().err().and_then(|why| why.code);
                if let Ok(Some(socket)) = status.map(|status| status?.socket) {
                    let node = name_of(state, owner);
                    return Ok(Attached { node, socket });
                }
            }
            Some(owner) if !is_released => {
                let release = LocalRequest::Detach {
                    volume: name.to_owned(),
                    to: Some(target),
                };
                // The answer is false if the owner has not attached the volume yet. Then the next round asks again.
                is_released = handle.ask(state, owner, release).await.map_err(conflict)? == true;
            }
            Some(_) => {}
            None => {
                let attach = Command::Attach {
                    name: name.to_owned(),
                    node: target,
                    generation: volume.generation,
                };
                match handle.propose(state.bind(attach)).await {
                    // Another node took it in the meantime.
                    Err(Failure(StatusCode::CONFLICT, _)) => {}
                    other => drop(other?),
                }
            }
        }
        if Instant::now() >= end {
            let error = format!(
                "volume {name} is not served on node {} yet: see `unibody status`",
                name_of(state, target)
            );
            return Err(unavailable(Problem::new(error, code)));
        }
        tokio::time::sleep(PAUSE).await;
    }
}
