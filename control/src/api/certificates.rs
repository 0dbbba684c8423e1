//! Shows, installs and renews the certificates for browsers.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use unibody_client::access::{Certificates, NewCertificate};
use unibody_client::tls;
use unibody_state::{AccessCommand, Command};

use super::extract::JsonBody;
use super::{Api, Done};
use crate::access::certificates;
use crate::clock::now;
use crate::duties::certificates::install;
use crate::failure::bad_request;

/// Chooses the certificate for each connection of a browser.
pub(super) fn for_browsers(
    views: tokio::sync::watch::Receiver<Arc<crate::state_store::View>>,
    me: unibody_state::NodeId,
) -> tls::ForBrowsers {
    Box::new(move |name| {
        let state = Arc::clone(&views.borrow().state);
        let chosen = certificates::choose(&state.access, state.nodes.get(&me), name)?;
        tls::certified_key(&chosen.chain, &chosen.key.0)
            .ok()
            .map(Arc::new)
    })
}

/// The certificates for browsers, without their keys.
#[utoipa::path(get, path = "/v1/certificate", responses((status = 200, body = Certificates)))]
pub(super) async fn list_certificates(State(api): State<Api>) -> Json<Certificates> {
    let (view, _) = api.view().await;
    let (web, own) = (view.state.access.web.as_ref(), view.state.access.own.as_ref());
    let [authority, nodes, own] = [web.map(|web| &web.authority), web.map(|web| &web.nodes), own]
        .map(|one| one.map(certificates::summary));
    Json(Certificates {
        authority,
        nodes,
        own,
    })
}

/// Installs one's own certificate on all nodes.
#[utoipa::path(put, path = "/v1/certificate", request_body = NewCertificate, responses((status = 204)))]
pub(super) async fn set_certificate(State(api): State<Api>, JsonBody(new): JsonBody<NewCertificate>) -> Done {
    let own = tokio::task::spawn_blocking(|| certificates::check(new, now())).await;
    let own = own
        .unwrap_or_else(|error| Err(error.to_string()))
        .map_err(bad_request)?;
    api.propose_no_content(Command::Access(AccessCommand::Own(Some(own))))
        .await
}

/// Removes it.
#[utoipa::path(delete, path = "/v1/certificate", responses((status = 204)))]
pub(super) async fn remove_certificate(State(api): State<Api>) -> Done {
    api.propose_no_content(Command::Access(AccessCommand::Own(None)))
        .await
}

/// Draws a new web authority for the present nodes. Browsers have to trust it anew.
#[utoipa::path(post, path = "/v1/certificate/renew", responses((status = 204)))]
pub(super) async fn renew_authority(State(api): State<Api>) -> Done {
    install(&api, certificates::found(&api.view().await.0.state, now())).await?;
    Ok(StatusCode::NO_CONTENT)
}
