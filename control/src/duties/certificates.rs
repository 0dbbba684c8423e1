//! Renews the certificates for browsers.

use std::time::Duration;

use tokio::sync::Mutex;
use unibody_state::{AccessCommand, Command, WebCertificates};

use crate::access::certificates;
use crate::clock::now;
use crate::cluster::handle::ClusterHandle;
use crate::failure::{Failure, conflict};

/// How often the leader checks whether the nodes need another certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn install(
    handle: &ClusterHandle,
    made: Result<WebCertificates, rcgen::Error>,
) -> Result<(), Failure> {
    let web = made.map_err(|error| {
        conflict(format!(
            "no certificate can be made for the nodes' addresses: {error}"
        ))
    })?;
    handle
        .propose(Command::Access(AccessCommand::Web(web.into())))
        .await
        .map(drop)
}

pub(crate) async fn renew_if_due(handle: &ClusterHandle) -> Result<(), Failure> {
    static TURN: Mutex<()> = Mutex::const_new(());
    let _turn = TURN.lock().await;
    // An older state could bring back an authority that was replaced.
    let (view, is_confirmed) = handle.view().await;
    match certificates::due(&view.state, now()) {
        Some(due) if is_confirmed => install(handle, due.make(&view.state, now())).await,
        _ => Ok(()),
    }
}

/// While this node leads, keeps the certificates valid for all nodes.
pub(crate) async fn keep(handle: ClusterHandle) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let view = handle.cluster.view();
        if handle.cluster.is_leader() && certificates::due(&view.state, now()).is_some() {
            // If this fails, the next round tries again.
            renew_if_due(&handle).await.ok();
        }
    }
}
