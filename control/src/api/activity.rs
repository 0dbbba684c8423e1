//! What only the memory of each node has: its present load, and how far its tasks are.

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use unibody_state::NodeId;

use super::Api;
use crate::duties::tasks::Running;
use crate::load_history::Loads;

const PATH: &str = "/v1/live/node";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Activity {
    pub(super) loads: Loads,
    pub(super) tasks: Running,
}

fn own(api: &Api) -> Activity {
    Activity {
        loads: api.duties.loads.borrow().clone(),
        tasks: api.duties.running.borrow().clone(),
    }
}

/// The activity of a node. It is empty if the node does not answer.
pub(super) async fn of(api: &Api, node: NodeId) -> Activity {
    match node == api.me {
        true => own(api),
        false => api
            .get(&api.cluster.view().state, node, PATH.into())
            .await
            .unwrap_or_default(),
    }
}

/// That of all nodes that answer.
pub(super) async fn of_all(api: &Api) -> Activity {
    let mut all = own(api);
    for other in api
        .get_from_others::<Activity>(&api.cluster.view().state, PATH)
        .await
        .into_iter()
        .flat_map(|(_, answer)| answer)
    {
        all.loads.extend(other.loads);
        all.tasks.extend(other.tasks);
    }
    all
}

/// The load of this node, and the progress of its tasks. Nodes ask this.
#[utoipa::path(get, path = "/v1/live/node", responses((status = 200, body = Object)))]
pub(super) async fn activity(State(api): State<Api>) -> Json<Activity> {
    Json(own(&api))
}
