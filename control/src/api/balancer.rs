//! Shows the advice of the balancer, and switches it.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use unibody_client::moves::{Advice, AdvisedMove, BalanceSetting};
use unibody_state::planner::load::Plan;
use unibody_state::{Command, MigrationCommand};

use super::extract::JsonBody;
use super::{Api, Done};
use crate::duties::balancer::plan;
use crate::failure::name_of;
use crate::stream::PASSED_ON;

/// What the balancer would move now, and why. Nothing is changed.
#[utoipa::path(get, path = "/v1/balance", responses((status = 200, body = Advice)))]
pub(super) async fn advice(State(api): State<Api>, headers: HeaderMap) -> Json<Advice> {
    let state = Arc::clone(&api.view().await.0.state);
    let mut advice = Advice {
        balance: state.balancing,
        ..Advice::default()
    };
    let planned = match api.cluster.status().leader {
        _ if state.nodes.len() == 1 || state.vms.is_empty() => Ok(Plan::default()),
        Some(leader) if leader == api.me => plan(&api, &api.duties.minutes, &state).await,
        Some(leader) if !headers.contains_key(PASSED_ON) => {
            match api.get(&state, leader, "/v1/balance".into()).await {
                Ok(advice) => return Json(advice),
                Err(why) => Err(why.error),
            }
        }
        _ => Err("the cluster has no leader".into()),
    };
    match planned {
        Ok(plan) => {
            (advice.troubles, advice.rejected) = (plan.troubles, plan.rejected);
            advice.next = plan.choice.map(|choice| AdvisedMove {
                vm: choice.vm,
                to: name_of(&state, choice.to),
                text: choice.text,
            });
        }
        Err(why) => advice.waits = Some(why),
    }
    Json(advice)
}

/// Sets whether the balancer moves VMs, only advises in events, or does nothing.
#[utoipa::path(put, path = "/v1/balance", request_body = BalanceSetting, responses((status = 204)))]
pub(super) async fn set_balancing(State(api): State<Api>, JsonBody(new): JsonBody<BalanceSetting>) -> Done {
    api.propose_no_content(Command::Migration(MigrationCommand::SetBalancing(new.balance)))
        .await
}
