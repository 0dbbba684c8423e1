//! Replaces the cluster's secret.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use unibody_client::access::{Rotated, Rotation};
use unibody_client::api::{ErrorCode, Problem};
use unibody_state::{Command, KeyCommand, SCHEDULED_BACKUP, STANDBY_ROUND, State as Control};

use super::extract::JsonBody;
use super::{Api, Reply};
use crate::failure::{conflict, find_node, unavailable};
use crate::state_store::View;

/// How long a rotation waits for nodes that are joining or leaving.
const SETTLING: Duration = Duration::from_secs(30);

/// Whether the log, and so the new secret, reaches no node that was removed.
fn reaches_only_nodes(view: &View) -> bool {
    view.members
        .keys()
        .all(|node| view.state.nodes.contains_key(node))
}

/// Replaces the cluster's secret. The API token, join tokens, named tokens, sessions, invitations and both authorities end with it. No
/// answer has the new API token: `unibody node token --for-api` prints it on a node.
#[utoipa::path(post, path = "/v1/rotate", request_body = Rotation,
    responses((status = 200, body = Rotated)))]
pub(super) async fn rotate(
    State(api): State<Api>,
    JsonBody(Rotation { force, lock_out }): JsonBody<Rotation>,
) -> Reply<Rotated> {
    let (cluster, mut views) = (Arc::clone(&api.cluster), api.cluster.views());
    let settled = views
        .wait_for(|view| reaches_only_nodes(view) && view.state.keys.nodes.len() == view.state.nodes.len());
    tokio::time::timeout(SETTLING, settled).await.map(drop).ok();
    let (view, is_confirmed) = api.view().await;
    let state = &view.state;
    if !state.nodes.contains_key(&api.me) {
        return Err(conflict("this node was removed: ask another one"));
    }
    if !is_confirmed || !reaches_only_nodes(&view) {
        return Err(unavailable(ErrorCode::NoMajority.because(
            "no majority has confirmed which nodes are left: try again when `unibody status` shows a leader",
        )));
    }
    let reported = api.disk_reports(state).await;
    if let Some(name) = &lock_out {
        let node = find_node(state, name)?;
        if reported.contains_key(&node) {
            return Err(conflict(format!(
                "{name} still answers: drain it, or disconnect it"
            )));
        }
        // A node that is only slow to answer may be part of the majority.
        let voters = cluster.status().voters;
        if 2 * voters.iter().filter(|voter| reported.contains_key(voter)).count() <= voters.len() {
            return Err(unavailable(ErrorCode::NoMajority.because(format!(
                "the nodes that answer have no majority without {name}: start the others"
            ))));
        }
        api.propose(Command::Keys(KeyCommand::Revoke(node))).await?;
    }
    // The node key is revoked even if the rotation has to wait: otherwise the lost machine would keep receiving the log.
    let refuse = |why: Problem| {
        let done = lock_out
            .as_ref()
            .map_or_else(String::new, |name| format!("the key of {name} is revoked, but "));
        Err(conflict(why.reworded(format!(
            "{done}{why}, or run `unibody cluster rotate --force`"
        ))))
    };
    let keys = Arc::clone(&cluster.view().state.keys);
    let away = names(
        state
            .nodes
            .iter()
            .filter(|(node, _)| !reported.contains_key(node) && !keys.is_revoked(**node))
            .map(|(_, node)| &node.name),
    );
    if !away.is_empty() && !force {
        return refuse(ErrorCode::NodeLate.because(format!(
            "there is no answer from {away}, which would trust the old secret until it has caught up: start it, remove it"
        )));
    }
    // Schedules and standbys repeat a run that has failed, and may never pause.
    let open = state.tasks.values().filter(|task| {
        !task.state.has_ended() && ![SCHEDULED_BACKUP, STANDBY_ROUND].contains(&&*task.order.kind)
    });
    let open = names(open.map(|task| &task.order.title));
    if !open.is_empty() && !force {
        return refuse(format!("these tasks would fail: {open}. Wait for them").into());
    }
    let encrypted = reported
        .values()
        .flat_map(|status| &status.disks)
        .filter(|disk| disk.encrypted)
        .count();
    api.propose(Command::Keys(cluster.keyring().rotation(state)))
        .await?;
    // The caller's next command needs the file. The status tells of a failure.
    tokio::task::spawn_blocking(move || cluster.save_keyring())
        .await
        .ok();
    Ok(Json(Rotated {
        rotation: api.cluster.keyring().secret().rotation,
        left_to_do: left_to_do(state, &keys, away, encrypted),
    }))
}

fn names<'a>(all: impl Iterator<Item = &'a String>) -> String {
    Vec::from_iter(all.map(String::as_str)).join(", ")
}

/// `state` is from before the rotation.
fn left_to_do(state: &Control, keys: &unibody_state::Keys, away: String, encrypted: usize) -> Vec<String> {
    let count = |count: usize| {
        if count == 0 {
            String::new()
        } else {
            count.to_string()
        }
    };
    let all = [
        (
            "check that these nodes are all yours",
            names(
                state
                    .nodes
                    .iter()
                    .filter(|(node, _)| !keys.is_revoked(**node))
                    .map(|(_, node)| &node.name),
            ),
        ),
        (
            "keep lost machines from these nodes until they have caught up",
            away,
        ),
        ("make these named tokens again", names(state.access.tokens.keys())),
        (
            "check these users, and revoke their passwords and one-time codes with `unibody user reset`",
            names(state.access.users.keys()),
        ),
        (
            "check these receivers of alerts, and change their secrets",
            names(state.alerts.receivers.keys()),
        ),
        (
            "replace the certificate that you have installed for",
            names(state.access.own.iter().flat_map(|own| &own.names)),
        ),
        (
            "repositories of backups whose passwords and keys stay",
            count(state.backups.repositories.len()),
        ),
        (
            "encrypted disks whose keys stay until they are removed and formatted",
            count(encrypted),
        ),
        (
            "run `unibody cluster recovery-key` again",
            "until then, ledgers and new encrypted disks use the last one that you exported".into(),
        ),
    ];
    all.iter()
        .filter(|(_, which)| !which.is_empty())
        .map(|(what, which)| format!("{what}: {which}"))
        .collect()
}
