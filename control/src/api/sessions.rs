//! Logs users in and out, and lets them change their own password and one-time codes.
//!
//! A login needs no majority, so the web console also shows a cluster that has none.
//!
//! A browser keeps one session, and shows it when it logs in again. No session that it has replaced outlives its logout.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, StatusCode};
use axum::{Extension, Json};
use tokio::sync::Semaphore;
use unibody_client::access::{Acceptance, Login, NewPassword, NewTotp, Session, UserSummary};
use unibody_state::{AccessCommand, Command, NAME_BYTES_MAX, Proof, Secret, User, UserChange};

use super::admit::bearer;
use super::extract::JsonBody;
use super::{Api, Done, Reply};
use crate::access::throttle::Throttle;
use crate::access::{Credential, Identity, SESSION_SECONDS, is_digest, passwords};
use crate::clock::now;
use crate::failure::{Failure, bad_request, conflict, unavailable};

/// The hashes of passwords that the process computes at a time.
static HASHING: Semaphore = Semaphore::const_new(2);
/// How long a login waits for the other nodes to learn that its one-time code is used, or that a session has ended.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// What a node remembers of logins.
#[derive(Default)]
pub(super) struct Logins(Mutex<Remembered>);

#[derive(Default)]
struct Remembered {
    throttle: Throttle,
    /// The step of each user's last one-time code, for the time without a majority.
    steps: BTreeMap<String, u64>,
}

impl Logins {
    fn lock(&self) -> MutexGuard<'_, Remembered> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(&self, name: &str, from: IpAddr) -> Result<(), Failure> {
        let allowed =
            self.lock()
                .throttle
                .begin(&name[..name.floor_char_boundary(NAME_BYTES_MAX + 1)], from, now());
        allowed.map_err(|wait| {
            Failure(
                StatusCode::TOO_MANY_REQUESTS,
                format!("too many logins have failed: try again in {wait} s").into(),
            )
        })
    }
}

fn refuse(api: &Api, from: IpAddr, why: &str) -> Failure {
    api.duties
        .failed_logins
        .send_modify(|failures| *failures = Some((failures.map_or(1, |(count, _)| count + 1), from)));
    Failure(StatusCode::UNAUTHORIZED, why.into())
}

async fn hashing<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Failure> {
    let turn = HASHING.acquire().await;
    // The blocking task holds the permit until hashing ends, even if the client disconnects.
    let done = tokio::task::spawn_blocking(move || (work(), turn).0).await;
    done.map_err(|error| unavailable(error.to_string()))
}

pub(super) fn change(name: &str, change: UserChange) -> Command {
    Command::Access(AccessCommand::User(name.into(), change))
}

fn user(api: &Api, name: &str) -> Option<User> {
    api.cluster.view().state.access.users.get(name).cloned()
}

/// A session of a user. Sessions with the same `id` end together.
fn session(api: &Api, name: &str, user: &User, id: Option<String>) -> Json<Session> {
    let until = now() + SESSION_SECONDS;
    Json(Session {
        token: Secret(api.keys.get().session(name, user, id, until)),
        until,
    })
}

/// Ends the sessions with an id. The latest of them may have begun just now, on a node whose clock is ahead.
fn end_sessions(name: &str, id: String, until: u64) -> Command {
    let now = now();
    change(
        name,
        UserChange::LogOut {
            session: id,
            until: until.max(now + 2 * SESSION_SECONDS),
            now,
        },
    )
}

/// Deals with the session that a login of `name` replaces. Returns its id if it is of that user, and ends that of another.
async fn take_over(api: &Api, name: &str, headers: &HeaderMap) -> Option<String> {
    let who = api
        .keys
        .get()
        .identify(&api.cluster.view().state, bearer(headers), now())?;
    let Credential::Session { id, until } = who.credential else {
        return None;
    };
    if who.user == name {
        return Some(id);
    }
    // Without a majority nothing can be revoked, and the login must still work.
    let ended = api.propose_raw(end_sessions(&who.user, id, until));
    tokio::time::timeout(COMMIT_TIMEOUT, ended).await.ok();
    None
}

fn admit(api: &Api, name: &str, from: IpAddr, what: &str) {
    api.clients.logins.lock().throttle.succeed(name, from, now());
    api.cluster.record_request(
        name,
        &from.to_string(),
        format!("{what}, asked from {from}: done"),
    );
}

/// Whether a one-time code was not used before.
async fn use_code(api: &Api, name: &str, step: u64) -> bool {
    let before = {
        let mut remembered = api.clients.logins.lock();
        let last = remembered.steps.entry(name.into()).or_default();
        std::mem::replace(last, step.max(*last))
    };
    let used = api.propose_raw(change(name, UserChange::UseCode(step)));
    before < step && !matches!(tokio::time::timeout(COMMIT_TIMEOUT, used).await, Ok(Ok(Err(_))))
}

/// Logs a user in for 12 hours. The status 428 says that a one-time code is needed too.
///
/// If the request has a session of this user as its token, a logout ends both. One of another user ends now.
#[utoipa::path(post, path = "/v1/session", request_body = Login, security(()), responses((status = 200, body = Session)))]
pub(super) async fn log_in(
    State(api): State<Api>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    JsonBody(Login { name, password, code }): JsonBody<Login>,
) -> Reply<Session> {
    let (logins, from) = (&api.clients.logins, peer.ip());
    logins.begin(&name, from)?;
    let user = user(&api, &name);
    let stored = match &user {
        Some(User {
            proof: Proof::Password(hash),
            ..
        }) => Some(hash.clone()),
        _ => None,
    };
    let is_right = hashing(move || passwords::verify(&password.0, stored.as_ref())).await?;
    let user = user
        .filter(|_| is_right)
        .ok_or_else(|| refuse(&api, from, "the name or the password is wrong"))?;
    if let Some(key) = &user.totp {
        let Some(code) = code else {
            logins.lock().throttle.take_back(&name, from);
            return Err(Failure(
                StatusCode::PRECONDITION_REQUIRED,
                "a one-time code is needed too".into(),
            ));
        };
        match passwords::step_of(key, &code, now()) {
            Some(step) if step > user.totp_step && use_code(&api, &name, step).await => {}
            _ => {
                return Err(refuse(
                    &api,
                    from,
                    "the code is wrong or was used before: wait for the next one",
                ));
            }
        }
    }
    admit(&api, &name, from, "log in");
    let id = take_over(&api, &name, &headers).await;
    Ok(session(&api, &name, &user, id))
}

/// Sets a password, which ends all sessions of the user. Returns a new one.
async fn set_password(api: &Api, name: &str, before: &User, password: Secret) -> Reply<Session> {
    let hash = hashing(move || passwords::hash(&password.0))
        .await?
        .map_err(bad_request)?;
    api.propose(change(name, UserChange::Password(before.epoch, hash.clone())))
        .await?;
    let user = user(api, name).filter(|user| user.proof == Proof::Password(hash));
    Ok(session(
        api,
        name,
        &user.ok_or_else(|| conflict("the user was changed meanwhile: ask an admin"))?,
        None,
    ))
}

/// Sets the password of an invited user, and logs them in.
#[utoipa::path(post, path = "/v1/session/invitation", request_body = Acceptance, security(()), responses((status = 200, body = Session)))]
pub(super) async fn accept_invitation(
    State(api): State<Api>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    JsonBody(Acceptance { invitation, password }): JsonBody<Acceptance>,
) -> Reply<Session> {
    let (name, _) = invitation.0.rsplit_once('.').unwrap_or_default();
    // The code cannot be guessed, so a user who has mistyped an old password need not wait.
    let is_invited = |user: &User| matches!(&user.proof, Proof::Invitation { hash, until } if now() < *until && is_digest(&invitation.0, hash));
    let refuse = || {
        refuse(
            &api,
            peer.ip(),
            "this link was used or has expired: `unibody user reset NAME` makes another",
        )
    };
    let session = set_password(
        &api,
        name,
        &user(&api, name).filter(is_invited).ok_or_else(refuse)?,
        password,
    )
    .await?;
    admit(&api, name, peer.ip(), "accept an invitation");
    take_over(&api, name, &headers).await;
    Ok(session)
}

/// The user who asks. Tokens have none.
fn own(api: &Api, who: &Identity) -> Result<User, Failure> {
    let user = user(api, &who.user).filter(|_| matches!(who.credential, Credential::Session { .. }));
    user.ok_or_else(|| conflict("this is for the session of a user: log in first"))
}

/// Who asks.
#[utoipa::path(get, path = "/v1/session", responses((status = 200, body = UserSummary)))]
pub(super) async fn who_am_i(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
) -> Json<UserSummary> {
    let user = own(&api, &who).ok();
    Json(UserSummary {
        name: who.user,
        role: user.as_ref().map_or(who.role, |user| user.role),
        totp: user.is_some_and(|user| user.totp.is_some()),
        invited_until: None,
    })
}

/// Ends the session that asks, and those that it has replaced, on all nodes.
#[utoipa::path(delete, path = "/v1/session", responses((status = 204)))]
pub(super) async fn log_out(State(api): State<Api>, Extension(who): Extension<Identity>) -> Done {
    let Credential::Session { id, until } = who.credential else {
        return Err(conflict(
            "a token has no session: `unibody token delete` revokes a named one",
        ));
    };
    api.propose_no_content(end_sessions(&who.user, id, until)).await
}

/// Changes one's own password. All sessions end, and the answer has a new one.
#[utoipa::path(put, path = "/v1/session/password", request_body = NewPassword, responses((status = 200, body = Session)))]
pub(super) async fn change_password(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    JsonBody(new): JsonBody<NewPassword>,
) -> Reply<Session> {
    set_password(&api, &who.user, &own(&api, &who)?, new.password).await
}

/// Turns one's own one-time codes on.
#[utoipa::path(put, path = "/v1/session/totp", request_body = NewTotp, responses((status = 204)))]
pub(super) async fn set_totp(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    JsonBody(new): JsonBody<NewTotp>,
) -> Done {
    own(&api, &who)?;
    let step = passwords::step_of(&new.key, &new.code, now()).ok_or_else(|| {
        bad_request("this is not the current code of the key: check the clocks of the device and of the node")
    })?;
    api.propose_no_content(change(&who.user, UserChange::Totp(Some((new.key, step)))))
        .await
}

/// Turns them off.
#[utoipa::path(delete, path = "/v1/session/totp", responses((status = 204)))]
pub(super) async fn remove_totp(State(api): State<Api>, Extension(who): Extension<Identity>) -> Done {
    own(&api, &who)?;
    api.propose_no_content(change(&who.user, UserChange::Totp(None)))
        .await
}
