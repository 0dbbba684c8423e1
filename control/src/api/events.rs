//! Lists the events of the cluster, and records users' requests as events.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Json;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::Response;
use serde_json::Value;
use unibody_client::api::EventRecord;
use unibody_state::EventKind;

use super::Api;
use super::ask::PASSED_ON;
use super::failure::{Failure, bad_request};
use super::propose::check_upgraded;
use super::server::BODY_MAX;

/// Longest time that a request can wait for a new event, seconds.
const WAIT_MAX: u64 = 60;
/// The only keys of a body that are recorded. Others, such as the definition of a VM, can contain secrets.
const RECORDED_KEYS: [&str; 14] = [
    "command",
    "name",
    "node",
    "volume",
    "disk",
    "spec",
    "size",
    "to",
    "on",
    "memory",
    "subnet",
    "interface",
    "vlan",
    "vm_timeout",
];
/// Commands to nodes that change nothing.
const READING_COMMANDS: [&str; 10] = [
    "programs",
    "restart-status",
    "survey",
    "pressure",
    "status",
    "disks",
    "volume",
    "vmms",
    "lacks",
    "check-interface",
];
/// Actions on VMs that change nothing.
const READING_ACTS: [&str; 3] = ["status", "last-killed", "check-vmm"];

/// The latest events, the oldest first. To follow them, repeat the request with `after` and `wait`.
#[utoipa::path(get, path = "/v1/events",
    params(
        ("after" = Option<u64>, Query, description = "Only events with a greater number."),
        ("wait" = Option<u64>, Query, description = "Seconds to wait if there is no such event yet, at most 60."),
    ),
    responses((status = 200, body = Vec<EventRecord>), (status = "4XX", body = unibody_client::api::Problem)))]
pub(super) async fn events(State(api): State<Api>, uri: Uri) -> Result<Json<Vec<EventRecord>>, Failure> {
    let (mut after, mut wait) = (0, 0);
    for pair in uri.query().unwrap_or_default().split_terminator('&') {
        match pair
            .split_once('=')
            .map(|(key, value)| (key, value.parse::<u64>()))
        {
            Some(("after", Ok(number))) => after = number,
            Some(("wait", Ok(seconds @ ..=WAIT_MAX))) => wait = seconds,
            _ => {
                return Err(bad_request(format!(
                    "{pair:?} is not a valid parameter: use after=NUMBER, and wait=SECONDS with at most {WAIT_MAX}"
                )));
            }
        }
    }
    check_upgraded(&api.upgraded_view().await.0.state)?;
    let mut views = api.0.cluster.views();
    let has_new = views.wait_for(|view| view.state.last_event() > after);
    // Without a new event, the answer is empty.
    drop(tokio::time::timeout(Duration::from_secs(wait), has_new).await);
    let view = api.0.cluster.view();
    let records = view
        .state
        .events
        .after(&after)
        .map(|(&number, event)| EventRecord {
            number,
            time: event.time,
            node: event.node.clone(),
            kind: event.kind.clone(),
            subject: event.subject.clone(),
            text: event.text.clone(),
            user: event.user.clone(),
        });
    Ok(Json(records.collect()))
}

/// A request in progress. It is recorded when it is dropped, so also if the client disconnects before the answer.
struct Pending {
    api: Api,
    from: String,
    text: String,
    status: Option<StatusCode>,
}

impl Drop for Pending {
    fn drop(&mut self) {
        let outcome = match self.status {
            Some(status) if status.as_u16() < 400 => "done",
            Some(status) if status.is_client_error() => "refused",
            Some(_) => "failed",
            None => "the client did not wait for the answer",
        };
        let text = format!("{}, asked from {}: {outcome}", self.text, self.from);
        self.api.0.cluster.record(EventKind::Request, &self.from, text);
    }
}

/// Records requests that change something or open a connection to a VM. The token was checked and the body read before.
pub(super) async fn record_request(State(api): State<Api>, request: Request, next: Next) -> Response {
    let (is_read, headers) = (request.method().is_safe(), request.headers());
    // The node that the user has asked records these.
    let is_forwarded =
        headers.contains_key(PASSED_ON) && (is_read || request.uri().path().ends_with("/command"));
    if is_forwarded || is_read && !headers.contains_key(header::UPGRADE) {
        return next.run(request).await;
    }
    let (head, body) = request.into_parts();
    let bytes = axum::body::to_bytes(body, BODY_MAX).await.unwrap_or_default();
    if head.uri.path().starts_with("/v1/drills/")
        && head.uri.path().ends_with("/renew")
        && bytes.len() <= "{}".len()
    {
        // A renewal that changes nothing comes every few seconds.
        return next.run(Request::from_parts(head, bytes.into())).await;
    }
    let peer = head.extensions.get::<ConnectInfo<SocketAddr>>();
    let mut pending = arguments(head.uri.path(), &bytes).map(|arguments| Pending {
        api,
        from: peer.map_or("an unknown address".into(), |peer| {
            peer.ip().to_canonical().to_string()
        }),
        text: wording(head.method.as_str(), head.uri.path()) + &arguments,
        status: None,
    });
    let response = next.run(Request::from_parts(head, bytes.into())).await;
    if let Some(pending) = &mut pending {
        pending.status = Some(response.status());
    }
    response
}

/// The recorded part of a body, as ` (key value, key value)`. `None` for a command that changes nothing.
fn arguments(path: &str, body: &[u8]) -> Option<String> {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let only_reads = READING_COMMANDS.iter().any(|command| body["command"] == *command)
        || READING_ACTS.iter().any(|act| body["act"]["do"] == *act);
    if path.starts_with("/v1/nodes/") && path.ends_with("/command") && only_reads {
        return None;
    }
    let argument = |key| match &body[key] {
        Value::String(text) => Some(format!("{key} {text}")),
        Value::Number(bytes) if matches!(key, "size" | "memory") => {
            Some(format!("{key} {}", size(bytes.as_u64()?)))
        }
        Value::Number(number) => Some(format!("{key} {number}")),
        Value::Bool(is_on) => Some(if *is_on { key } else { "off" }.to_owned()),
        _ => None,
    };
    let arguments: Vec<_> = RECORDED_KEYS.into_iter().filter_map(argument).collect();
    Some(match arguments.is_empty() {
        true => String::new(),
        false => format!(" ({})", arguments.join(", ")),
    })
}

/// A size in the largest unit of which it is a multiple.
fn size(bytes: u64) -> String {
    let power = (bytes.trailing_zeros() / 10).min(4) * u32::from(bytes > 0);
    let unit = ["bytes", "KiB", "MiB", "GiB", "TiB"][power as usize];
    format!("{} {unit}", bytes >> (10 * power))
}

/// What a request asks for, in the words of the commands.
fn wording(method: &str, path: &str) -> String {
    let parts: Vec<_> = path.split('/').skip(2).collect();
    let subject = |kind: &str, name: &str| match kind {
        "vms" | "vm" => format!("VM {name}"),
        "any" => name.to_owned(),
        _ => format!("{} {name}", kind.trim_end_matches('s')),
    };
    match (method, &parts[..]) {
        (_, ["settings" | "balance"]) => "change the cluster's settings".into(),
        ("PUT", ["backups", "repositories"]) => "set up a backup repository".into(),
        ("DELETE", ["backups", "repositories", name]) => format!("remove the backup repository {name}"),
        (_, ["backups", "schedules"]) => "schedule backups".into(),
        (_, ["schedules", kind, name]) => format!("schedule snapshots of {}", subject(kind, name)),
        (_, ["snapshots", kind, name]) => format!("take a snapshot of {}", subject(kind, name)),
        (_, ["snapshots", kind, name, snapshot]) => {
            format!("delete the snapshot {snapshot} of {}", subject(kind, name))
        }
        (_, ["snapshots", kind, name, snapshot, "restore"]) => {
            format!("restore {} to {snapshot}", subject(kind, name))
        }
        ("PUT", ["vms", name]) => format!("define VM {name}"),
        ("DELETE", ["vms", name, "move"]) => format!("cancel the move of VM {name}"),
        (_, ["vms", name, "volumes"]) => format!("add a volume to VM {name}"),
        (_, ["vms", name, "volumes", "remove"]) => format!("remove a volume from VM {name}"),
        (_, ["vms", name, "console"]) => format!("open the console of VM {name}"),
        (_, ["vms", name, "vnc"]) => format!("open the screen of VM {name}"),
        (_, ["vms", name, "port", port]) => format!("connect to port {port} of VM {name}"),
        (_, ["volumes", name, "image"]) => format!("make an image of volume {name}"),
        (_, ["volumes", name, "with-snapshots"]) => format!("delete volume {name} with its snapshots"),
        (_, ["nodes", name, "command"]) => format!("act on node {name}"),
        (_, ["nodes", name, what @ ("maintenance" | "memory")]) => format!("set the {what} of node {name}"),
        (_, ["disks", name, "accept-older"]) => format!("accept the older copy of disk {name}"),
        ("PUT", ["drills", name]) => format!("begin drill {name}"),
        ("DELETE", ["drills", name]) => format!("end drill {name}"),
        ("DELETE", [kind @ ("nodes" | "disks"), name]) => format!("remove {}", subject(kind, name)),
        ("DELETE", [kind, name]) => format!("delete {}", subject(kind, name)),
        (_, [kind]) => format!("create a {}", kind.trim_end_matches('s')),
        (_, [kind, name, verb]) => format!("{} {}", verb.replace('-', " "), subject(kind, name)),
        _ => format!("change {}", parts.join(" ")),
    }
}
