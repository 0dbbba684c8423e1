//! Reads the path and the body of a request. An error in them is answered like every other failure, with a `Problem`.

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use serde::Serialize;
use serde::de::DeserializeOwned;
use unibody_client::text;

use super::Api;
use crate::access::{Credential, Identity};
use crate::failure::Failure;

/// The names in the path of a request.
pub(super) struct Path<T>(pub(super) T);

impl<T: DeserializeOwned + Send> FromRequestParts<Api> for Path<T> {
    type Rejection = Failure;

    async fn from_request_parts(head: &mut Parts, api: &Api) -> Result<Self, Failure> {
        match axum::extract::Path::from_request_parts(head, api).await {
            Ok(axum::extract::Path(names)) => Ok(Path(names)),
            Err(rejection) => Err(Failure(rejection.status(), rejection.body_text().into())),
        }
    }
}

/// The parameters after the path.
pub(super) struct Query<T>(pub(super) T);

impl<T: DeserializeOwned> FromRequestParts<Api> for Query<T> {
    type Rejection = Failure;

    async fn from_request_parts(head: &mut Parts, _: &Api) -> Result<Self, Failure> {
        let parsed = axum::extract::Query::try_from_uri(&head.uri);
        parsed
            .map(|query| Query(query.0))
            .map_err(|rejection| Failure(rejection.status(), rejection.body_text().into()))
    }
}

/// The API for a request that makes or uses a volume, an image or a VM. If a task asks, that becomes part of its attempt.
pub(super) struct Making(pub(super) Api);

impl FromRequestParts<Api> for Making {
    type Rejection = Failure;

    async fn from_request_parts(head: &mut Parts, api: &Api) -> Result<Self, Failure> {
        Ok(Making(match head.extensions.get() {
            Some(Identity {
                credential: Credential::Task(attempt),
                ..
            }) => api.within(attempt.clone()),
            _ => api.clone(),
        }))
    }
}

/// A JSON body. An array in place of an object is refused, although serde would accept it.
pub(super) struct JsonBody<T>(pub(super) T);

impl<T: DeserializeOwned + Serialize> FromRequest<Api> for JsonBody<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, api: &Api) -> Result<Self, Failure> {
        let JsonAsSent(value, _) = JsonAsSent::from_request(request, api).await?;
        Ok(JsonBody(value))
    }
}

/// A JSON body and its bytes, which tell a missing key from one with the default value.
pub(super) struct JsonAsSent<T>(pub(super) T, pub(super) Bytes);

impl<T: DeserializeOwned + Serialize> FromRequest<Api> for JsonAsSent<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, api: &Api) -> Result<Self, Failure> {
        let (head, body) = request.into_parts();
        let body = read_bytes(Request::from_parts(head.clone(), body), api).await?;
        match Json::from_request(Request::from_parts(head, Body::from(body.clone())), api).await {
            Ok(Json(value)) => check(&body, value).map(|value| JsonAsSent(value, body)),
            Err(rejection) => Err(Failure(rejection.status(), rejection.body_text().into())),
        }
    }
}

/// A JSON body that may be missing, empty or `null`.
pub(super) struct OptionalBody<T>(pub(super) Option<T>);

impl<T: DeserializeOwned + Serialize> FromRequest<Api> for OptionalBody<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, api: &Api) -> Result<Self, Failure> {
        let body = read_bytes(request, api).await?;
        if body.is_empty() {
            return Ok(OptionalBody(None));
        }
        let value = serde_json::from_slice(&body).map_err(|error| unprocessable(&error))?;
        match value {
            Some(value) => check(&body, value).map(|value| OptionalBody(Some(value))),
            None => Ok(OptionalBody(None)),
        }
    }
}

async fn read_bytes(request: Request, api: &Api) -> Result<Bytes, Failure> {
    let body = Bytes::from_request(request, api).await;
    body.map_err(|rejection| Failure(rejection.status(), rejection.body_text().into()))
}

fn unprocessable(why: &impl ToString) -> Failure {
    Failure(StatusCode::UNPROCESSABLE_ENTITY, why.to_string().into())
}

/// Refuses a body that has an array in place of an object.
fn check<T: Serialize>(body: &[u8], value: T) -> Result<T, Failure> {
    match text::check_objects(body, &value) {
        Ok(()) => Ok(value),
        Err(error) => Err(unprocessable(&error)),
    }
}
