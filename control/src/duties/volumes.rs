//! Drives the background work of `crate::volumes`: snapshots and verification.

use crate::cluster::handle::ClusterHandle;
use crate::cluster::handle::any_node::ClusterNode;
use crate::volumes::snapshots::{CHORES_INTERVAL, Chores};
use crate::volumes::verify::{self, Keeper};

/// While this node leads, takes scheduled snapshots and deletes those that have to go.
pub(crate) async fn do_chores(handle: ClusterHandle) {
    let mut chores = Chores::default();
    loop {
        tokio::time::sleep(CHORES_INTERVAL).await;
        let view = handle.cluster.view();
        if handle.cluster.is_leader() && view.state.shutdown.is_none() && Chores::are_possible(&view.state) {
            let any_node = ClusterNode::new(handle.clone());
            let round = tokio::task::spawn_blocking(move || {
                chores.run(&any_node);
                chores
            });
            chores = round.await.unwrap_or_default();
        }
    }
}

/// Drives the verification of the volumes that this node owns.
pub(crate) async fn verify_replicas(handle: ClusterHandle, mut keeper: Keeper) {
    loop {
        tokio::time::sleep(verify::INTERVAL).await;
        let (any_node, view) = (ClusterNode::new(handle.clone()), handle.cluster.view());
        let step = tokio::task::spawn_blocking(move || {
            keeper.step(&any_node, &view.state);
            keeper
        });
        let Ok(back) = step.await else { return };
        keeper = back;
    }
}
