//! Lists conditions, manages the receivers of alerts, and sends what `crate::alerts` plans.
//!
//! The leader sends, and commits what it has sent. So a new leader repeats one message at most.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use futures_util::future::join_all;
use unibody_client::alerts::{
    Acknowledgement, AlertDelay, AlertSettings, AlertTest, Condition, ReceiverSummary,
};
use unibody_state::{AlertCommand, Alerts, Channel, Command, NodeId, Receiver, Secret, Told};

use super::ask::PASSED_ON;
use super::extract::{JsonBody, Path};
use super::failure::{Failure, conflict, name_of};
use super::{Api, Done, status};
use crate::alerts::conditions::no_majority;
use crate::alerts::plan::{Message, Watch};
use crate::alerts::send::deliver;
use crate::snapshots::now;

/// The seconds between two looks at the cluster, unless the delay of alerts is shorter.
const LOOK_SECONDS: u32 = 15;
/// Heartbeats are sent, and failed deliveries tried again, after so many looks.
const LOOKS_PER_MINUTE: u64 = 4;
/// How often a node that has no majority says so.
const ALONE_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// A restart or an election takes less than this.
const ALONE_MIN: Duration = Duration::from_secs(30);

async fn send(api: &Api, channel: &Channel, mut message: Message) -> Result<(), String> {
    message.text += &format!("https://{}/\n", api.0.address);
    deliver(channel, &message, now()).await
}

/// Sends a receiver what is due, and returns what it knows then, if that has changed.
async fn serve(
    api: &Api,
    watch: &Watch,
    Receiver { channel, told }: &Receiver,
    is_minute: bool,
) -> Option<Told> {
    let (message, after) = match channel {
        Channel::Heartbeat(_) => is_minute.then(Default::default)?,
        _ => watch
            .message(told)
            .filter(|_| is_minute || told.failure.is_none())?,
    };
    match send(api, channel, message).await {
        Ok(()) => (after != *told).then_some(after),
        Err(why) => told.failure.is_none().then(|| Told {
            failure: Some(why),
            ..told.clone()
        }),
    }
}

/// One look of the leader at the cluster.
async fn look(api: &Api, watch: &mut Watch, is_minute: bool) {
    let (status, conditions) = status::with_conditions(api).await;
    let alerts = &api.0.cluster.view().state.alerts;
    if !status.confirmed {
        return;
    }
    watch.observe(conditions, alerts.delay().into(), now());
    let served = join_all(Vec::from_iter(
        alerts
            .receivers
            .values()
            .map(|receiver| serve(api, watch, receiver, is_minute)),
    ))
    .await;
    let told = alerts
        .receivers
        .keys()
        .zip(served)
        .filter_map(|(name, told)| Some(AlertCommand::Tell(name.clone(), told?)));
    let ended = alerts
        .acknowledged
        .iter()
        .filter(|key| watch.has_ended(key))
        .map(|key| AlertCommand::Acknowledge(key.clone(), false));
    let commands: Vec<_> = told.chain(ended).map(Command::Alerts).collect();
    // While the state cannot be written, the same messages would be sent again and again.
    while !commands.is_empty()
        && api.propose(Command::Batch(commands.clone())).await.is_err()
        && api.0.cluster.since_lease() < Some(ALONE_MIN)
        && api.0.cluster.is_leader()
    {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Tells all receivers that this node has no majority. Returns whether any has got that.
async fn call_for_help(api: &Api, alerts: &Alerts) -> bool {
    let alone = no_majority(&name_of(&api.0.cluster.view().state, api.0.me));
    let message = Message {
        subject: alone.title.clone(),
        text: format!("{}.\n{}.\n\n", alone.title, alone.text),
        open: vec![alone],
        ended: Vec::new(),
    };
    let people = alerts
        .receivers
        .values()
        .filter(|receiver| !matches!(receiver.channel, Channel::Heartbeat(_)));
    join_all(Vec::from_iter(
        people.map(|receiver| send(api, &receiver.channel, message.clone())),
    ))
    .await
    .iter()
    .any(Result::is_ok)
}

/// Sends alerts for as long as the node runs.
pub(super) async fn run(api: Api) {
    let (started, mut views) = (Instant::now(), api.0.cluster.views());
    let (mut watch, mut called) = (None, None::<Instant>);
    for round in 0u64.. {
        let alerts = api.0.cluster.view().state.alerts.clone();
        let (delay, is_minute) = (alerts.delay(), round.is_multiple_of(LOOKS_PER_MINUTE));
        let is_alone = api.0.cluster.since_lease().unwrap_or(started.elapsed())
            > Duration::from_secs(delay.into()).max(ALONE_MIN);
        called.take_if(|_| !is_alone);
        if is_alone
            && is_minute
            && called.is_none_or(|at| at.elapsed() > ALONE_INTERVAL)
            && call_for_help(&api, &alerts).await
        {
            called = Some(Instant::now());
        }
        match api.0.cluster.is_leader() && !is_alone && alerts.receivers.len() + alerts.acknowledged.len() > 0
        {
            true => look(&api, watch.get_or_insert_with(|| Watch::new(now())), is_minute).await,
            false => watch = None,
        }
        let changed = async {
            views
                .wait_for(|view| view.state.alerts.delay() != delay)
                .await
                .is_ok()
        };
        if tokio::time::timeout(Duration::from_secs(delay.min(LOOK_SECONDS).into()), changed).await
            == Ok(false)
        {
            return;
        }
    }
}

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
    JsonBody(channel): JsonBody<Channel>,
) -> Done {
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
) -> Result<Json<AlertTest>, Failure> {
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
        .filter(|node| *node == api.0.me || !headers.contains_key(PASSED_ON))
        .collect();
    let from = |node: NodeId| async move {
        if node != api.0.me {
            let theirs: AlertTest = api
                .post_empty(state, node, format!("/v1/alerts/receivers/{name}/test"))
                .await?;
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
