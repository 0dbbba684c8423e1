//! Lets admins manage users and named tokens, and open hosts and networks to operators.

use axum::extract::State;
use axum::{Extension, Json};
use unibody_client::access::{CreatedToken, Invitation, NewRole, NewUser, TokenSummary, UserSummary};
use unibody_state::{
    AccessCommand, Command, FORMAT_WITH_SAFE_DEFAULTS, NamedToken, OperatorRights, Proof, Secret, User,
    UserChange, token_user,
};

use super::extract::{JsonBody, Path};
use super::sessions::change;
use super::{Api, Done, Reply};
use crate::access::{Credential, Identity, digest};
use crate::clock::now;
use crate::duties::certificates;
use crate::random::draw;

/// How long an invitation is valid.
const INVITATION_SECONDS: u64 = 3600;

async fn invite(api: &Api, name: &str, how: impl FnOnce(Proof) -> UserChange) -> Reply<Invitation> {
    // The link has to work at once, and the authority is not widened once there is a user.
    certificates::renew_if_due(api).await?;
    let (code, until) = (format!("{name}.{}", draw()), now() + INVITATION_SECONDS);
    api.propose(change(
        name,
        how(Proof::Invitation {
            hash: digest(&code),
            until,
        }),
    ))
    .await?;
    Ok(Json(Invitation {
        link: Secret(format!("{}#/invitation/{code}", api.page())),
        invitation: Secret(code),
        until,
    }))
}

/// All users.
#[utoipa::path(get, path = "/v1/users", responses((status = 200, body = Vec<UserSummary>)))]
pub(super) async fn list_users(State(api): State<Api>) -> Json<Vec<UserSummary>> {
    let summary = |(name, user): (&String, &User)| UserSummary {
        name: name.clone(),
        role: user.role,
        totp: user.totp.is_some(),
        invited_until: match user.proof {
            Proof::Invitation { until, .. } => Some(until),
            Proof::Password(_) => None,
        },
    };
    Json(
        api.view()
            .await
            .0
            .state
            .access
            .users
            .iter()
            .map(summary)
            .collect(),
    )
}

/// Adds a user. The invitation lets them set a password, once, within an hour.
#[utoipa::path(post, path = "/v1/users", request_body = NewUser, responses((status = 200, body = Invitation)))]
pub(super) async fn add_user(State(api): State<Api>, JsonBody(new): JsonBody<NewUser>) -> Reply<Invitation> {
    invite(&api, &new.name, |proof| UserChange::Add(new.role, proof)).await
}

/// Changes the role of a user. It applies to their next request. A lower role ends their tokens and tasks.
#[utoipa::path(put, path = "/v1/users/{name}", params(("name" = String, Path)),
    request_body = NewRole, responses((status = 204)))]
pub(super) async fn set_role(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(new): JsonBody<NewRole>,
) -> Done {
    api.propose_no_content(change(&name, UserChange::Role(new.role)))
        .await
}

/// Ends a user's password, one-time codes, sessions, tokens and tasks, and invites them again.
#[utoipa::path(post, path = "/v1/users/{name}/reset", params(("name" = String, Path)),
    responses((status = 200, body = Invitation)))]
pub(super) async fn reset_user(State(api): State<Api>, Path(name): Path<String>) -> Reply<Invitation> {
    invite(&api, &name, UserChange::Reset).await
}

/// Removes a user, and ends their sessions, tokens and tasks.
#[utoipa::path(delete, path = "/v1/users/{name}", params(("name" = String, Path)),
    responses((status = 204)))]
pub(super) async fn remove_user(State(api): State<Api>, Path(name): Path<String>) -> Done {
    api.propose_no_content(change(&name, UserChange::Remove)).await
}

/// All named tokens.
#[utoipa::path(get, path = "/v1/tokens", responses((status = 200, body = Vec<TokenSummary>)))]
pub(super) async fn list_tokens(State(api): State<Api>) -> Json<Vec<TokenSummary>> {
    let summary = |(name, token): (&String, &NamedToken)| TokenSummary {
        name: name.clone(),
        role: token.role,
        until: token.until,
        maker: token.maker.clone(),
    };
    Json(
        api.view()
            .await
            .0
            .state
            .access
            .tokens
            .iter()
            .map(summary)
            .collect(),
    )
}

/// The user with whom a new token ends. One that a token makes ends with the maker of that.
fn maker(api: &Api, who: Identity) -> Option<String> {
    let state = &api.cluster.view().state;
    match who.credential {
        _ if state.format < FORMAT_WITH_SAFE_DEFAULTS => None,
        Credential::NamedToken => {
            let mut tokens = state.access.tokens.iter();
            // If the token has just ended, this is the name of no user, which the state refuses.
            let own = tokens.find(|(name, _)| token_user(name) == who.user);
            own.map_or(Some(who.user), |(_, token)| token.maker.clone())
        }
        _ => Some(who.user),
    }
}

/// Makes a named token. Only its hash is stored. It ends when its maker is deleted, reset or demoted.
#[utoipa::path(post, path = "/v1/tokens", request_body = TokenSummary, responses((status = 200, body = CreatedToken)))]
pub(super) async fn add_token(
    State(api): State<Api>,
    Extension(who): Extension<Identity>,
    JsonBody(TokenSummary {
        name, role, until, ..
    }): JsonBody<TokenSummary>,
) -> Reply<CreatedToken> {
    let token = api.keys.get().named_token(&name);
    api.propose(Command::Access(AccessCommand::AddToken(
        name,
        NamedToken {
            role,
            hash: digest(&token),
            until,
            maker: maker(&api, who),
        },
    )))
    .await?;
    Ok(Json(CreatedToken { token: Secret(token) }))
}

/// Revokes a named token, and ends its tasks.
#[utoipa::path(delete, path = "/v1/tokens/{name}", params(("name" = String, Path)),
    responses((status = 204)))]
pub(super) async fn remove_token(State(api): State<Api>, Path(name): Path<String>) -> Done {
    api.propose_no_content(Command::Access(AccessCommand::RemoveToken(name)))
        .await
}

/// The private hosts and the bridged networks that operators may use.
#[utoipa::path(get, path = "/v1/settings/operators", responses((status = 200, body = OperatorRights)))]
pub(super) async fn operator_rights(State(api): State<Api>) -> Json<OperatorRights> {
    Json(api.view().await.0.state.access.operators.clone())
}

/// Replaces them.
#[utoipa::path(put, path = "/v1/settings/operators", request_body = OperatorRights, responses((status = 204)))]
pub(super) async fn set_operator_rights(
    State(api): State<Api>,
    JsonBody(rights): JsonBody<OperatorRights>,
) -> Done {
    api.propose_no_content(Command::Access(AccessCommand::Operators(rights)))
        .await
}
