//! Lists conditions, and manages the receivers of alerts.

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use futures_util::future::join_all;
use unibody_client::alerts::{
    Acknowledgement, AlertDelay, AlertSettings, AlertTest, Condition, ReceiverSummary,
};
use unibody_state::{AlertCommand, Channel, Command, NodeId, Receiver, Secret};

use super::extract::{JsonBody, Path};
use super::{Api, Done, Reply};
use crate::alerts::plan::Message;
use crate::cluster::handle::status;
use crate::duties::alerts::send;
use crate::failure::{bad_request, conflict, name_of};
use crate::stream::PASSED_ON;

/// What is wrong, the worst first.
#[utoipa::path(get, path = "/v1/conditions", responses((status = 200, body = Vec<Condition>)))]
pub(super) async fn conditions(State(api): State<Api>) -> Json<Vec<Condition>> {
    Json(status::with_conditions(&api).await.1)
}

/// The receivers of alerts, without their secrets.
#[utoipa::path(get, path = "/v1/alerts", responses((status = 200, body = AlertSettings)))]
pub(super) async fn alert_settings(State(api): State<Api>) -> Json<AlertSettings> {
    // The path of a webhook is its password.
    let host = |url: &Secret| {
        url.0
            .parse::<Uri>()
            .ok()
            .and_then(|url| url.host().map(str::to_owned))
            .unwrap_or_default()
    };
    let summary = |(name, Receiver { channel, told }): (&String, &Receiver)| {
        let (kind, to) = match channel {
            Channel::Mail(mail) => ("mail", mail.to.clone()),
            Channel::Webhook(hook) => ("webhook", host(&hook.url)),
            Channel::Heartbeat(url) => ("heartbeat", host(url)),
        };
        ReceiverSummary {
            name: name.clone(),
            kind: kind.into(),
            to,
            last: told.sent.last().copied(),
            failure: told.failure.clone(),
        }
    };
    let (view, _) = api.view().await;
    Json(AlertSettings {
        delay: view.state.alerts.delay(),
        receivers: view.state.alerts.receivers.iter().map(summary).collect(),
    })
}

/// Sets how long a condition must last before it is an alert.
#[utoipa::path(put, path = "/v1/alerts", request_body = AlertDelay, responses((status = 204)))]
pub(super) async fn set_alert_delay(State(api): State<Api>, JsonBody(new): JsonBody<AlertDelay>) -> Done {
    api.propose_no_content(Command::Alerts(AlertCommand::Delay(new.delay)))
        .await
}

/// Acknowledges an open condition until it ends, or takes that back.
#[utoipa::path(put, path = "/v1/alerts/acknowledged", request_body = Acknowledgement, responses((status = 204)))]
pub(super) async fn acknowledge(
    State(api): State<Api>,
    JsonBody(Acknowledgement { key, on }): JsonBody<Acknowledgement>,
) -> Done {
    if on
        && !status::with_conditions(&api)
            .await
            .1
            .iter()
            .any(|open| open.key == key)
    {
        return Err(conflict(format!(
            "no open condition has the key {key}: see `unibody alert list`"
        )));
    }
    api.propose_no_content(Command::Alerts(AlertCommand::Acknowledge(key, on)))
        .await
}

/// Adds or replaces a receiver. It is told what is open.
#[utoipa::path(put, path = "/v1/alerts/receivers/{name}", params(("name" = String, Path)),
    request_body = Channel, responses((status = 204)))]
pub(super) async fn set_receiver(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(mut channel): JsonBody<Channel>,
) -> Done {
    if let Channel::Mail(mail) = &mut channel
        && let Some(file) = mail.certificate.take()
    {
        let read = move || {
            let mut contents = crate::access::pem::Contents::default();
            contents.add(&file, "").map(|()| contents.chain(0))
        };
        let chain = tokio::task::spawn_blocking(read)
            .await
            .unwrap_or_else(|error| Err(error.to_string()))
            .map_err(bad_request)?;
        mail.certificate = Some(
            Some(chain)
                .filter(|chain| !chain.is_empty())
                .ok_or_else(|| bad_request("the file has no certificate"))?,
        );
    }
    api.propose_no_content(Command::Alerts(AlertCommand::Set(name, channel)))
        .await
}

/// Removes a receiver.
#[utoipa::path(delete, path = "/v1/alerts/receivers/{name}", params(("name" = String, Path)),
    responses((status = 204)))]
pub(super) async fn remove_receiver(State(api): State<Api>, Path(name): Path<String>) -> Done {
    api.propose_no_content(Command::Alerts(AlertCommand::Remove(name)))
        .await
}

/// Sends a test message from every node, since any of them may lead.
#[utoipa::path(post, path = "/v1/alerts/receivers/{name}/test", params(("name" = String, Path)),
    responses((status = 200, body = AlertTest)))]
pub(super) async fn test_receiver(
    State(api): State<Api>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Reply<AlertTest> {
    let (view, _) = api.view().await;
    let (api, name, state) = (&api, &name, &*view.state);
    let receiver = state
        .alerts
        .receivers
        .get(name)
        .ok_or_else(|| conflict(format!("there is no receiver {name}: see `unibody alert list`")))?;
    let nodes: Vec<NodeId> = state
        .nodes
        .keys()
        .copied()
        .filter(|node| *node == api.me || !headers.contains_key(PASSED_ON))
        .collect();
    let from = |node: NodeId| async move {
        if node != api.me {
            let theirs: AlertTest = api
                .post_empty(state, node, format!("/v1/alerts/receivers/{name}/test"))
                .await
                .map_err(|why| why.error)?;
            return theirs.errors.into_values().next().map_or(Ok(()), Err);
        }
        let subject = format!("Test from node {}", name_of(state, node));
        send(
            api,
            &receiver.channel,
            Message {
                text: format!("{subject}: its alerts reach you.\n\n"),
                subject,
                ..Message::default()
            },
        )
        .await
    };
    let mut test = AlertTest::default();
    for (outcome, node) in join_all(nodes.clone().into_iter().map(from))
        .await
        .into_iter()
        .zip(nodes)
    {
        match outcome {
            Ok(()) => test.sent.push(name_of(state, node)),
            Err(why) => drop(test.errors.insert(name_of(state, node), why)),
        }
    }
    test.sent.sort();
    Ok(Json(test))
}
