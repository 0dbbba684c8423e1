//! Lists the events of the cluster, and records users' requests as events.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{ConnectInfo, MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use unibody_client::api::EventRecord;
use unibody_client::local_request::LocalRequest;
use unibody_state::EVENT_BYTES_MAX;

use super::roles::UPLOADS;
use super::{Api, Reply};
use crate::access::{Credential, Identity, digest, is_digest};
use crate::failure::{Effects, Failure, bad_request};
use crate::stream::{NODE_PROOF, PASSED_ON};

/// Longest time that a request can wait for a new event, seconds.
const WAIT_MAX: u64 = 60;
/// While so many events wait to be recorded, users wait too, at most for so long. The rest of the queue is for the API token.
const UNRECORDED_MAX: usize = 160;
const ROOM_TIMEOUT: Duration = Duration::from_secs(10);
/// A node records so many requests of one user that their role forbids, in so many minutes.
const REFUSALS: (u32, u64) = (10, 10);
/// The only keys of a body that are recorded. Others, such as the definition of a VM, can contain secrets.
const RECORDED_KEYS: [&str; 19] = [
    "command",
    "name",
    "node",
    "volume",
    "image",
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
    "role",
    "class",
    "action",
    "key",
];

/// The latest events, the oldest first. To follow them, repeat the request with `after` and `wait`.
#[utoipa::path(get, path = "/v1/events",
    params(
        ("after" = Option<u64>, Query, description = "Only events with a greater number."),
        ("wait" = Option<u64>, Query, description = "Seconds to wait if there is no such event yet, at most 60."),
    ),
    responses((status = 200, body = Vec<EventRecord>)))]
pub(super) async fn events(State(api): State<Api>, uri: Uri) -> Reply<Vec<EventRecord>> {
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
    // A node that lags would leave out the newest events.
    api.view().await;
    let mut views = api.cluster.views();
    let has_new = views.wait_for(|view| view.state.last_event() > after);
    // Without a new event, the answer is empty.
    drop(tokio::time::timeout(Duration::from_secs(wait), has_new).await);
    let view = api.cluster.view();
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

/// In an answer: what the request has asked for, if its path does not say that.
#[derive(Clone, Debug)]
pub(super) struct Wording(pub(super) String);

/// A request in progress. It is recorded when it is dropped, so also if the client disconnects before the answer.
pub(super) struct Pending {
    api: Api,
    user: String,
    from: String,
    text: String,
    pub(super) status: Option<StatusCode>,
    effects: Effects,
}

impl Pending {
    /// Waits until the event has room.
    pub(super) async fn new(api: &Api, who: &Identity, from: String, text: String) -> Result<Self, Failure> {
        let effects = Effects::current();
        effects.swap_changes(Some(Vec::new()));
        match reserve(api, who).await {
            true => Ok(Pending {
                api: api.clone(),
                user: who.user.clone(),
                from,
                text,
                status: None,
                effects,
            }),
            false => Err(Failure(
                StatusCode::TOO_MANY_REQUESTS,
                "too many requests wait to be recorded: try again".into(),
            )),
        }
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let outcome = match self.status {
            Some(status) if status.as_u16() < 400 => "done",
            Some(status) if status.is_client_error() => "refused",
            Some(_) => "failed",
            None => "the client did not wait for the answer",
        };
        let mut text = format!("{}, asked from {}: {outcome}", shortened(&self.text), self.from);
        let changes = self.effects.swap_changes(None).unwrap_or_default();
        if !changes.is_empty() {
            text += &format!(". Changed: {}", changes.join("; "));
        }
        if !self.user.is_empty() {
            // A flood of requests displaces its sender's events, but not these lines.
            tracing::info!("{}: {}", self.user, text.escape_debug());
        }
        if text.len() > EVENT_BYTES_MAX {
            text.truncate(text.floor_char_boundary(EVENT_BYTES_MAX - '…'.len_utf8()));
            text.push('…');
        }
        self.api.cluster.record_request(&self.user, &self.from, text);
        self.api.clients.unrecorded.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Long paths and values must not push the outcome out of the event.
fn shortened(what: &str) -> &str {
    &what[..what.floor_char_boundary(EVENT_BYTES_MAX / 2)]
}

/// Whether a node has forwarded a request. The node that the user has asked records it.
fn is_forwarded(api: &Api, request: &Request) -> bool {
    let proof = request
        .headers()
        .get(NODE_PROOF)
        .and_then(|proof| proof.to_str().ok());
    request.headers().contains_key(PASSED_ON)
        && proof.is_some_and(|proof| is_digest(proof, &digest(&api.credentials.get().node_proof)))
}

/// Counts a request as unrecorded. A user waits until its event has room, so that no flood can hide one.
async fn reserve(api: &Api, who: &Identity) -> bool {
    let has_room = |open: usize| {
        (who.credential == Credential::ApiToken || open + api.cluster.queued_events() < UNRECORDED_MAX)
            .then_some(open + 1)
    };
    let waiting = async {
        while api
            .clients
            .unrecorded
            .try_update(Ordering::Relaxed, Ordering::Relaxed, has_room)
            .is_err()
        {
            tokio::time::sleep(ROOM_TIMEOUT / 100).await;
        }
    };
    tokio::time::timeout(ROOM_TIMEOUT, waiting).await.is_ok()
}

/// Whether a request changes something, reads secrets or opens a connection to a VM. A task is recorded as one request.
fn matters(who: &Identity, method: &Method, route: &str, headers: &HeaderMap) -> bool {
    match route {
        _ if matches!(who.credential, Credential::Task(_)) => false,
        _ if UPLOADS.contains(&route) => false,
        "/v1/backups/repositories/{name}" | "/v1/files/content" => true,
        "/v1/vms/{name}/console"
        | "/v1/vms/{name}/vnc"
        | "/v1/vms/{name}/port/{port}"
        | "/v1/vms/{name}/arrival" => headers.contains_key(header::UPGRADE),
        _ => !method.is_safe(),
    }
}

fn sender(head: &Parts) -> String {
    let peer = head.extensions.get::<ConnectInfo<SocketAddr>>();
    peer.map_or("an unknown address".into(), |peer| {
        peer.ip().to_canonical().to_string()
    })
}

/// For each user who was refused lately: since when, and how many more refusals are recorded.
#[derive(Default)]
pub(super) struct Refusals(Mutex<BTreeMap<String, (Instant, u32)>>);

impl Refusals {
    /// Counts a refusal. Returns how many more are recorded, or `None` if this one is not.
    fn count(&self, user: &str) -> Option<u32> {
        let mut users = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        users.retain(|_, (since, _)| since.elapsed().as_secs() < REFUSALS.1 * 60);
        let (_, left) = users.entry(user.into()).or_insert((Instant::now(), REFUSALS.0));
        *left = left.checked_sub(1)?;
        Some(*left)
    }
}

/// Records a request to a route that the user's role does not have. It has changed nothing, so it does not wait for room.
pub(super) fn record_refusal(api: &Api, who: &Identity, head: &Parts, route: &str) {
    if matters(who, &head.method, route, &head.headers)
        && api.clients.unrecorded.load(Ordering::Relaxed) + api.cluster.queued_events() < UNRECORDED_MAX
        && let Some(left) = api.clients.refusals.count(&who.user)
    {
        let (what, from) = (wording(head.method.as_str(), head.uri.path()), sender(head));
        let what = shortened(&what);
        let more = match left {
            0 => format!(
                "; further refusals are not recorded for up to {} minutes",
                REFUSALS.1
            ),
            _ => String::new(),
        };
        let text = format!(
            "{what}, asked from {from}: refused to the role {}{more}",
            who.role
        );
        api.cluster.record_request(&who.user, &from, text);
    }
}

/// Records each admitted request that [`matters`].
pub(super) async fn record_request(
    State(api): State<Api>,
    route: MatchedPath,
    request: Request,
    next: Next,
) -> Response {
    let who = request
        .extensions()
        .get::<Identity>()
        .filter(|who| matters(who, request.method(), route.as_str(), request.headers()));
    let Some(who) = who.filter(|_| !is_forwarded(&api, &request)).cloned() else {
        return next.run(request).await;
    };
    let (head, body) = request.into_parts();
    // `admit` has already read the body and enforced its size limit.
    let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    if route.as_str() == "/v1/drills/{name}/renew" && bytes.len() <= "{}".len() {
        // A renewal that changes nothing comes every few seconds.
        return next.run(Request::from_parts(head, bytes.into())).await;
    }
    let arguments = arguments(route.as_str(), &bytes);
    let Some(arguments) = arguments else {
        return next.run(Request::from_parts(head, bytes.into())).await;
    };
    let text = wording(head.method.as_str(), head.uri.path()) + &arguments;
    let mut pending = match Pending::new(&api, &who, sender(&head), text).await {
        Ok(pending) => pending,
        Err(failure) => return failure.into_response(),
    };
    let response = next.run(Request::from_parts(head, bytes.into())).await;
    pending.status = Some(response.status());
    if let Some(Wording(text)) = response.extensions().get() {
        pending.text.clone_from(text);
    }
    if response.status().is_success() && matches!(who.credential, Credential::Session { .. }) {
        api.clients.sampler.hurry();
    }
    response
}

/// The recorded part of a body, as ` (key value, key value)`. `None` for a command that changes nothing.
fn arguments(path: &str, body: &[u8]) -> Option<String> {
    let only_reads = || serde_json::from_slice(body).is_ok_and(|request: LocalRequest| request.only_reads());
    if path == "/v1/nodes/{node}/command" && only_reads() {
        return None;
    }
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    // A schedule names its VM or volume in `job`.
    let argument = |key| match body.get(key).unwrap_or(&body["job"][key]) {
        // Parentheses are replaced, so that a value cannot close the argument list and forge the request's outcome.
        Value::String(text) => Some(format!("{key} {}", text.replace(['(', ')'], "?"))),
        Value::Number(bytes) if matches!(key, "size" | "memory") => {
            Some(format!("{key} {}", size(bytes.as_u64()?)))
        }
        Value::Number(number) => Some(format!("{key} {number}")),
        Value::Bool(is_on) => Some(if *is_on { key } else { "off" }.to_owned()),
        _ => None,
    };
    // Elsewhere a key is a secret.
    let is_recorded = |key: &&str| *key != "key" || path == "/v1/alerts/acknowledged";
    let arguments: Vec<_> = RECORDED_KEYS
        .into_iter()
        .filter(is_recorded)
        .filter_map(argument)
        .collect();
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

/// A part of a path without its escapes.
fn decoded(part: &str) -> String {
    percent_encoding::percent_decode_str(part)
        .decode_utf8_lossy()
        .into()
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
        (_, ["settings", "operators"]) => "change the rights of operators".into(),
        ("PUT", ["shutdown"]) => "shut the cluster down".into(),
        (_, ["shutdown"]) => "resume the cluster".into(),
        (_, ["recovery-key"]) => "export the recovery key".into(),
        (_, ["rotate"]) => "rotate the cluster's secret".into(),
        (_, ["session"]) => "log out".into(),
        (_, ["session", "password"]) => "change their password".into(),
        ("DELETE", ["session", "totp"]) => "turn their one-time codes off".into(),
        (_, ["session", "totp"]) => "turn their one-time codes on".into(),
        ("PUT", ["users", name]) => format!("change user {name}"),
        ("PUT", ["certificate"]) => "install a certificate".into(),
        (_, ["certificate"]) => "remove the installed certificate".into(),
        (_, ["certificate", "renew"]) => "renew the web authority".into(),
        (_, ["alerts"]) => "change the delay of alerts".into(),
        (_, ["alerts", "acknowledged"]) => "acknowledge a condition".into(),
        ("PUT", ["alerts", _, name]) => format!("set the receiver {name}"),
        (_, ["alerts", _, name]) => format!("remove the receiver {name}"),
        (_, ["alerts", _, name, _]) => format!("test the receiver {name}"),
        ("PUT", ["tasks", _]) => "begin a task".into(),
        ("DELETE", ["tasks", _]) => "cancel a task".into(),
        ("GET" | "HEAD", ["backups", "repositories", name]) => {
            format!("read the secrets of the backup repository {:?}", decoded(name))
        }
        ("PUT", ["backups", "repositories"]) => "set up a backup repository".into(),
        ("DELETE", ["backups", "repositories", name]) => {
            format!("remove the backup repository {:?}", decoded(name))
        }
        (_, ["backups", "schedules"]) => "schedule backups".into(),
        (_, ["backups", "subjects"]) => "record the ancestry of a backup".into(),
        (_, ["backups", "rules"]) => "schedule backups of all VMs".into(),
        (_, ["schedules", kind, name]) => format!("schedule snapshots of {}", subject(kind, name)),
        (_, ["snapshots", kind, name]) => format!("take a snapshot of {}", subject(kind, name)),
        (_, ["snapshots", kind, name, snapshot]) => {
            format!("delete the snapshot {snapshot} of {}", subject(kind, name))
        }
        (_, ["snapshots", kind, name, snapshot, "restore"]) => {
            format!("restore {} to {snapshot}", subject(kind, name))
        }
        (_, ["files", ..]) => "download a file of a guest".into(),
        (_, ["vms", name, "insert"]) => format!("insert an image into VM {name}"),
        (_, ["vms", name, "restoring"]) => format!("restore a backup over VM {name}"),
        ("PUT", ["vms", name] | ["vms", name, "spec"]) => format!("define VM {name}"),
        ("DELETE", ["vms", name, "move"]) => format!("cancel the migration of VM {name}"),
        (_, ["vms", name, "volumes"]) => format!("add a volume to VM {name}"),
        (_, ["vms", name, "volumes", "remove"]) => format!("remove a volume from VM {name}"),
        (_, ["vms", name, "console"]) => format!("open the console of VM {name}"),
        (_, ["vms", name, "vnc"]) => format!("open the screen of VM {name}"),
        (_, ["vms", name, "port", port]) => format!("connect to port {port} of VM {name}"),
        (_, ["volumes", name, "image"]) => format!("make an image of volume {name}"),
        (_, ["volumes", name, "with-snapshots"]) => format!("delete volume {name} with its snapshots"),
        (_, ["nodes", name, "command"]) => format!("act on node {name}"),
        (_, ["nodes", name, what @ ("maintenance" | "memory")]) => format!("set the {what} of node {name}"),
        (_, ["disks", name, "class"]) => format!("set the class of disk {name}"),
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
