//! Removes a node, which erases its secrets and confirms that. Then the cluster needs no rotation.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use serde::Deserialize;
use unibody_client::local_request::LocalRequest;
use unibody_state::{AccessCommand, Command, FORMAT_WITH_SAFE_DEFAULTS};

use super::extract::{Path, Query};
use super::{Api, Done, nodes};
use crate::failure::{conflict, find_node};

/// How long a removed node may take to learn that, to shut down, and to confirm.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Removal {
    #[serde(default)]
    force: bool,
}

/// Removes a node that has no data and no VMs, together with its disks. It can join again only as a new node.
///
/// The answer comes when the node has erased its secrets. The removed node itself answers before that.
#[utoipa::path(delete, path = "/v1/nodes/{node}",
    params(
        ("node" = String, Path),
        ("force" = Option<bool>, Query, description = "Remove it even if it does not erase its secrets, which give full access until a rotation."),
    ),
    responses((status = 204)))]
pub(super) async fn remove_node(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(Removal { force }): Query<Removal>,
) -> Done {
    let (view, _) = api.view().await;
    let state = &*view.state;
    let node = find_node(state, &name)?;
    let name = &state.nodes[&node].name;
    // The state knows removed nodes by name, so this one must not answer for an earlier one that has kept the secret.
    let confirm = !state.keys.removed.contains(name);
    if state.clone().apply(&Command::RemoveNode { node }).is_ok() {
        let asked = match state.format >= FORMAT_WITH_SAFE_DEFAULTS {
            true => (api
                .ask(state, node, LocalRequest::EraseWhenRemoved { confirm })
                .await)
                .map_err(|why| why.error),
            false => Err("not all nodes are upgraded".into()),
        };
        if let (Err(why), false) = (asked, force) {
            return Err(conflict(format!(
                "node {name} can not erase its secrets ({why}), and they give full access to the cluster. Start it, or remove it with \
                 --lock-out, which rotates the secret, or with --force if its system disk is destroyed or stays with you"
            )));
        }
    }
    nodes::remove_node(State(api.clone()), Path(node.to_string())).await?;
    if force || !confirm || node == api.me {
        return Ok(StatusCode::NO_CONTENT);
    }
    let mut views = api.cluster.views();
    let erased = views
        .wait_for(|view| !view.state.nodes.contains_key(&node) && !view.state.keys.removed.contains(name));
    match tokio::time::timeout(CONFIRM_TIMEOUT, erased).await {
        Ok(Ok(_)) => Ok(StatusCode::NO_CONTENT),
        _ => Err(conflict(format!(
            "node {name} is removed, but has not confirmed that it has erased its secrets: run `unibody cluster rotate`"
        ))),
    }
}

/// Records that a removed node has erased its secrets. That node says so itself.
#[utoipa::path(post, path = "/v1/nodes/{node}/erased", params(("node" = String, Path)), responses((status = 204)))]
pub(super) async fn confirm_erasure(State(api): State<Api>, Path(name): Path<String>) -> Done {
    api.propose_no_content(Command::Access(AccessCommand::Erased(name)))
        .await
}
