//! Before a handler gets a request, this finds out who asks, checks their role, and reads the body within its limits.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use unibody_state::Role;

use super::Api;
use super::connections::Connection;
use super::events::record_refusal;
use super::roles::{self, Need};
use super::server::Plain;
use crate::access::{Credential, Identity, SESSION_SECONDS};
use crate::clock::now;
use crate::failure::{EFFECTS, Effects, Failure, forbidden};
use crate::stream::PASSED_ON;

/// Longest body of a request, and of one without a credential, bytes.
pub(super) const BODY_MAX: usize = 256 << 10;
const PUBLIC_BODY_MAX: usize = 4 << 10;
/// Time within which the body of a request must arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(15);

/// For so long after a login, a session may change credentials. Seconds.
const FRESH_SECONDS: u64 = 300;
/// A node that has had no lease for so long may have missed that a credential was revoked.
const OUT_OF_TOUCH: Duration = Duration::from_secs(60);
/// How often an open stream checks its credential.
const RECHECK: Duration = Duration::from_secs(1);

/// The right to one request. A stream ends when it does.
#[derive(Clone)]
pub(super) struct Permit {
    api: Api,
    token: String,
    role: Role,
}

impl Permit {
    fn identify(&self) -> Result<Identity, Failure> {
        let cluster = &self.api.cluster;
        self.api.keys.get().identify(&cluster.view().state, &self.token, now()).ok_or_else(|| {
            let why = match self.token.split_once('.') {
                Some(("session", _)) => "the session has ended: log in again",
                Some(("token", _)) => "the token is wrong, has expired or was removed: an admin makes another with `unibody token create`",
                Some(("task", _)) => "the task has ended",
                _ => "the API token is missing or wrong: `unibody node token --for-api` prints it on a node",
            };
            Failure(StatusCode::UNAUTHORIZED, why.into())
        })
    }

    fn check(&self, who: Identity) -> Result<Identity, Failure> {
        let cluster = &self.api.cluster;
        require(&who, self.role)?;
        match cluster.since_lease().is_none_or(|time| time > OUT_OF_TOUCH)
            && who.credential != Credential::ApiToken
        {
            true if self.role > Role::Viewer => Err(forbidden(
                "this node is out of touch with the cluster, so it only shows what it knows: use another node, or the API token",
            )),
            true => Ok(Identity {
                role: Role::Viewer,
                ..who
            }),
            false => Ok(who),
        }
    }

    /// Waits until the credential has ended, or has lost the role.
    pub(super) async fn ended(self) {
        while self.identify().and_then(|who| self.check(who)).is_ok() {
            tokio::time::sleep(RECHECK).await;
        }
    }
}

/// Refuses somebody who has a lower role.
pub(super) fn require(who: &Identity, role: Role) -> Result<(), Failure> {
    match who.role >= role {
        true => Ok(()),
        false => Err(forbidden(format!(
            "this needs the role {role}, and {} has the role {}: ask an admin",
            who.user, who.role
        ))),
    }
}

/// The token of a request. A browser can give a WebSocket no header but its subprotocols.
pub(super) fn bearer(headers: &HeaderMap) -> &str {
    let after = |name, prefix| headers.get(name)?.to_str().ok()?.strip_prefix(prefix);
    after(header::AUTHORIZATION, "Bearer ")
        .or_else(|| after(header::SEC_WEBSOCKET_PROTOCOL, "unibody,").map(str::trim))
        .unwrap_or_default()
}

/// Whether others may have read a request. One for `localhost` has not left the machine.
pub(super) fn is_exposed(head: &Parts) -> bool {
    let is_local = head
        .headers
        .get(header::HOST)
        .is_some_and(|host| host.as_bytes().starts_with(b"localhost:"));
    head.extensions
        .get()
        .is_some_and(|Plain(peer)| !(is_local && peer.ip().is_loopback()))
}

/// Reads a whole body, within limits for its size and time.
pub(super) async fn read_body(
    body: axum::body::Body,
    most: usize,
    timeout: Duration,
) -> Result<axum::body::Bytes, Failure> {
    match tokio::time::timeout(timeout, axum::body::to_bytes(body, most)).await {
        Ok(Ok(bytes)) => Ok(bytes),
        // The client may also have disconnected. Then nothing reads this answer.
        Ok(Err(_)) => Err(Failure(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the body is longer than {} KiB", most >> 10).into(),
        )),
        Err(_) => Err(Failure(
            StatusCode::REQUEST_TIMEOUT,
            format!("the body did not arrive within {} s", timeout.as_secs()).into(),
        )),
    }
}

/// Checks the credential of a request, and adds its [`Identity`] and its [`Permit`] unless the route needs none.
fn authorize(api: Api, head: &mut Parts, route: &str) -> Result<(), Failure> {
    let (method, token) = (head.method.as_str(), bearer(&head.headers).to_owned());
    super::web::check(head, &token)?;
    let need = api.roles.need(method, route);
    let exposed =
        || forbidden("passwords, sessions and tokens are not accepted over plain HTTP: use https://");
    let role = match need {
        Some(Need::Nothing) if !head.method.is_safe() && is_exposed(head) => return Err(exposed()),
        Some(Need::Nothing) => return Ok(()),
        Some(Need::RoleOrTask(_)) if matches!(token.split_once('.'), Some(("task" | "lister", _))) => {
            Role::Viewer
        }
        Some(Need::Role(role) | Need::RoleOrTask(role) | Need::Fresh(role)) => role,
        None => Role::Viewer,
    };
    let permit = Permit { api, token, role };
    let who = permit.identify()?;
    if who.role < role {
        record_refusal(&permit.api, &who, head, route);
    }
    let who = permit.check(who)?;
    match (need, &who.credential) {
        (None, _) if route.is_empty() => {
            return Err(Failure(
                StatusCode::NOT_FOUND,
                "the API has no such path: see /v1/openapi.json".into(),
            ));
        }
        (None, _) => {
            return Err(Failure(
                StatusCode::METHOD_NOT_ALLOWED,
                "this path does not support the method: see /v1/openapi.json".into(),
            ));
        }
        (_, Credential::ApiToken) if !is_exposed(head) => {}
        _ if is_exposed(head) => return Err(exposed()),
        (Some(Need::Fresh(_)), Credential::Task(_)) => {
            return Err(forbidden("a task does not change credentials"));
        }
        (Some(Need::Fresh(_)), Credential::Session { until, .. })
            if now() + SESSION_SECONDS > until + FRESH_SECONDS =>
        {
            return Err(Failure(
                StatusCode::PRECONDITION_REQUIRED,
                "this needs your password again: log in once more".into(),
            ));
        }
        _ => drop(head.headers.remove(PASSED_ON)),
    }
    head.extensions.insert(who);
    head.extensions.insert(permit);
    Ok(())
}

async fn check(api: Api, request: Request) -> Result<Request, Failure> {
    let (mut head, body) = request.into_parts();
    let route = head.extensions.get::<MatchedPath>().cloned();
    let route = route.as_ref().map_or("", MatchedPath::as_str);
    authorize(api, &mut head, route)?;
    let most = head
        .extensions
        .get::<Identity>()
        .map_or(PUBLIC_BODY_MAX, |_| BODY_MAX);
    let body = if roles::UPLOADS.contains(&route) {
        body
    } else {
        read_body(body, most, BODY_TIMEOUT).await?.into()
    };
    Ok(Request::from_parts(head, body))
}

/// Refuses a request, or calls its handler.
pub(super) async fn admit(State(api): State<Api>, request: Request, next: Next) -> Response {
    let request = match check(api.clone(), request).await {
        Ok(request) => request,
        // The connection is closed for two reasons: the unread rest of the body would be taken for the next request, and
        // clients without a credential must not occupy connections.
        Err(failure) => return ([(header::CONNECTION, "close")], failure).into_response(),
    };
    let extensions = request.extensions();
    let who = extensions.get::<Identity>();
    let is_upload = extensions
        .get::<MatchedPath>()
        .is_some_and(|route| roles::UPLOADS.contains(&route.as_str()));
    let person = who.filter(|who| {
        matches!(
            who.credential,
            Credential::NamedToken | Credential::Session { .. }
        )
    });
    let share = person.map(|who| api.clients.shares.take(&who.user, is_upload));
    if let Some(None) = share {
        let why = "you have too many requests in progress at this node: wait for their answers";
        return (
            [(header::CONNECTION, "close")],
            Failure(StatusCode::TOO_MANY_REQUESTS, why.into()),
        )
            .into_response();
    }
    let _busy = who
        .and(extensions.get::<Arc<Connection>>())
        .map(|connection| connection.mark_busy());
    EFFECTS.scope(Effects::default(), next.run(request)).await
}
