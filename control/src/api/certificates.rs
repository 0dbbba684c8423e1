//! Shows, installs and renews the certificates for browsers.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use tokio::sync::Mutex;
use unibody_client::access::{Certificates, NewCertificate};
use unibody_client::tls;
use unibody_state::{AccessCommand, Command, FORMAT_WITH_USERS, WebCertificates};

use super::extract::JsonBody;
use super::failure::{Failure, bad_request, conflict};
use super::{Api, Done};
use crate::access::certificates;
use crate::snapshots::now;

/// How often the leader checks whether the nodes need another certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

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

async fn install(api: &Api, made: Result<WebCertificates, rcgen::Error>) -> Done {
    let web = made.map_err(|error| {
        conflict(format!(
            "no certificate can be made for the nodes' addresses: {error}"
        ))
    })?;
    api.propose_no_content(Command::Access(AccessCommand::Web(web.into())))
        .await
}

pub(super) async fn renew_if_due(api: &Api) -> Result<(), Failure> {
    static TURN: Mutex<()> = Mutex::const_new(());
    let _turn = TURN.lock().await;
    // An older state could bring back an authority that was replaced.
    let (view, is_confirmed) = api.view().await;
    match certificates::due(&view.state, now()) {
        Some(due) if is_confirmed => install(api, due.make(&view.state, now())).await.map(drop),
        _ => Ok(()),
    }
}

/// While this node leads, keeps the certificates valid for all nodes.
pub(super) async fn keep(api: Api) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let view = api.0.cluster.view();
        if api.0.cluster.is_leader()
            && view.state.format >= FORMAT_WITH_USERS
            && certificates::due(&view.state, now()).is_some()
        {
            // If this fails, the next round tries again.
            renew_if_due(&api).await.ok();
        }
    }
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
    let own = certificates::check(new, now()).map_err(bad_request)?;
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
    install(&api, certificates::found(&api.view().await.0.state, now())).await
}
