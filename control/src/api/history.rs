//! Joins the histories of the load of all nodes.

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use serde::Deserialize;
use unibody_client::live::{History, Sample};
use unibody_state::is_name;

use super::extract::Query;
use super::{Api, Reply};
use crate::clock::now;
use crate::duties::history::lock;
use crate::failure::{bad_request, name_of};
use crate::load_history::{COARSE, FINE, sum};
use crate::stream::PASSED_ON;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Range {
    of: String,
    seconds: u64,
}

/// The load of the cluster, a node or a VM over time. That of a VM follows it from node to node.
#[utoipa::path(get, path = "/v1/history", params(("of" = String, Query, description = "`cluster`, `node/NAME` or `vm/NAME`."),
    ("seconds" = u64, Query, description = "How far back, at most eight days.")),
    responses((status = 200, body = History)))]
pub(super) async fn history(
    State(api): State<Api>,
    Query(Range { of, seconds }): Query<Range>,
    headers: HeaderMap,
) -> Reply<History> {
    let view = api.cluster.view();
    let subject = match of.split_once('/') {
        _ if seconds > COARSE.1 => {
            return Err(bad_request(format!(
                "the history goes back {} seconds at most",
                COARSE.1
            )));
        }
        None if of == "cluster" => format!("node/{}", name_of(&view.state, api.me)),
        Some(("node" | "vm", name)) if is_name(name) => of.clone(),
        _ => {
            return Err(bad_request(
                "there is a history of cluster, node/NAME and vm/NAME",
            ));
        }
    };
    let own = api.clone();
    let mut samples =
        tokio::task::spawn_blocking(move || lock(&own.duties.history).read(&subject, seconds, now()))
            .await
            .unwrap_or_default();
    let mut history = History {
        step: if seconds <= FINE.1 { FINE.0 } else { COARSE.0 },
        samples: Vec::new(),
        missing: Vec::new(),
    };
    // The nodes record a step at slightly different times, and a sum over only some nodes would look like a drop in load.
    let mut complete = u64::MAX;
    if !headers.contains_key(PASSED_ON) {
        if of == "cluster" {
            complete = now().saturating_sub(FINE.0 + 2);
        }
        for (node, answer) in api
            .get_from_others::<History>(&view.state, &format!("/v1/history?of={of}&seconds={seconds}"))
            .await
        {
            let name = name_of(&view.state, node);
            match answer {
                Ok(theirs) => samples.extend(theirs.samples),
                Err(_) => history.missing.extend(
                    of.strip_prefix("node/")
                        .is_none_or(|only| only == name)
                        .then_some(name),
                ),
            }
        }
    }
    samples.sort_by_key(|sample| sample.time);
    for same in samples
        .chunk_by(|a, b| a.time == b.time)
        .filter(|same| same[0].time <= complete)
    {
        let load = sum(
            same.iter().map(|sample| &sample.load),
            if of == "cluster" { 1 } else { same.len() },
        );
        history.samples.push(Sample {
            time: same[0].time,
            load,
        });
    }
    Ok(Json(history))
}
