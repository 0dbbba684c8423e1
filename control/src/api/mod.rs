//! The HTTP API of a cluster, for operators, their programs and other nodes. Every node serves it.
//!
//! Reads return the newest committed state if a majority confirms it. Otherwise they return the last state that this
//! node knows, and say so. Writes are proposed to the leader, whichever node gets the request. A request that only one
//! particular node can fulfil is forwarded to it.
//!
//! * `document`: the OpenAPI document; the JSON of requests and answers is in `unibody_client`
//! * `server`: serves connections; `connections`, `shares`: limit them; `admit`, `roles`: who may ask what; `routes`: which
//!   handler answers; `extract`: reads path and body
//! * `propose`: reads and changes the control state; `ask`: sends requests to nodes; `failure`, `names`: turn refusals
//!   and node numbers into messages for users
//! * handlers: `status` and `watch` (the state and its changes), `volumes` (with `room`, the space for them), `disks`,
//!   `vms` (which VMs are to run), `vm_process` (changes to running VMs), `usage`, `nodes`, `metrics` (with
//!   `metric_names`), `networks`, `settings`, `rotation`, `events`, `drills`, `snapshots` (with `site`),
//!   `backups`, `replicas`
//! * `placement`: what nodes lack for VMs; `pressure`: how much copying slows their guests down
//! * `relay`: streams to VMs, with `console` and `publish` (published ports)
//! * `moves`: moves of running VMs; `balancer`: measures the load, and moves VMs by it
//! * for the web console: `page`, `sessions`, `users`, `certificates`, `websocket`, `live` (with `activity`), `history`,
//!   `alerts`, `devices`, `tasks`
//!
//! A request carries a credential (`authorization: Bearer TOKEN`), except for the page and the login. Without one only its
//! head is read. The size of heads and bodies, the number of connections and the time for a request are limited. The port
//! speaks both TLS and plain HTTP.

mod activity;
mod admit;
mod alerts;
mod ask;
mod backups;
mod balancer;
mod certificates;
mod connections;
mod console;
mod devices;
mod disks;
mod document;
mod drills;
mod events;
mod extract;
mod failure;
mod history;
mod live;
mod metric_names;
mod metrics;
mod moves;
mod names;
mod networks;
mod nodes;
mod page;
mod placement;
mod pressure;
mod propose;
mod publish;
mod relay;
mod replicas;
mod roles;
mod room;
mod rotation;
mod routes;
mod salvage;
mod server;
mod sessions;
mod settings;
mod shares;
mod site;
mod snapshots;
mod status;
mod tasks;
#[cfg(test)]
mod tests;
mod usage;
mod users;
mod vm_process;
mod vms;
mod volumes;
mod watch;
mod websocket;

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::StatusCode;
pub use document::document;
use failure::Failure;
pub use page::PageFiles;
use unibody_client::local_request::LocalRequest;
use unibody_client::tls;
use unibody_client::vm_host::VmHost;
use unibody_state::{Attempt, NodeId};

use crate::access::Keys;
use crate::cluster::{Member, MemberHandle, Reports};
use crate::history::{Loads, Recorder};
use crate::raft::Cluster;
pub use crate::stream::Stream;
use crate::trust::{ClusterSecret, Derived};

/// How often the leader asks the nodes about their disks.
const DISK_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Shared by all handlers.
struct Inner {
    agent: MemberHandle,
    cluster: Arc<Cluster>,
    host: Arc<dyn VmHost>,

    me: NodeId,
    relay: Arc<relay::Relay>,
    pressure: Arc<unibody_dataplane::pace::Pressure>,
    /// The cores of the reactors.
    cores: Vec<usize>,
    /// The balancer's last measurements.
    minutes: tokio::sync::watch::Sender<Vec<unibody_state::planner::load::Minute>>,
    /// The address at which others reach this node.
    address: String,
    page: PageFiles,
    keys: Derived<Arc<Keys>>,
    logins: sessions::Logins,
    refusals: events::Refusals,
    shares: shares::Shares,
    /// The requests that are in progress, and become events.
    unrecorded: AtomicUsize,
    sampler: live::Sampler,
    history: Mutex<Recorder>,
    /// The last loads of this node and its VMs.
    loads: tokio::sync::watch::Sender<Loads>,
    running: tokio::sync::watch::Sender<activity::Running>,
}

/// The API of one node, and the attempt at a task for which it acts.
#[derive(Clone)]
struct Api(Arc<Inner>, Option<Attempt>);

/// The result of a request whose answer has no content.
type Done = Result<StatusCode, Failure>;

/// For the fuzzer: parses `bytes` as the body of every kind of request. A body that parses must have the same value
/// after it is written and parsed again.
#[doc(hidden)]
pub fn fuzz_body(bytes: &[u8]) {
    fn body<T: serde::de::DeserializeOwned + serde::Serialize + PartialEq + std::fmt::Debug>(bytes: &[u8]) {
        if let Ok(value) = unibody_client::text::from_json::<T>(bytes) {
            let written = serde_json::to_vec(&value).expect("a body has string keys only");
            assert_eq!(
                value,
                serde_json::from_slice(&written).expect("the written body parses")
            );
        }
    }
    body::<unibody_client::api::NewVolume>(bytes);
    body::<unibody_client::api::Resize>(bytes);
    body::<unibody_client::api::OnNode>(bytes);
    body::<unibody_client::api::VmDefinition>(bytes);
    body::<unibody_client::api::Drain>(bytes);
    body::<unibody_client::api::NewNetwork>(bytes);
    body::<unibody_client::api::NetworkEdit>(bytes);
    body::<unibody_client::api::Settings>(bytes);
    body::<unibody_client::api::Maintenance>(bytes);
    body::<unibody_client::api::NodeMemory>(bytes);
    body::<unibody_client::api::FailOver>(bytes);
    body::<unibody_client::api::Swap>(bytes);
    body::<unibody_client::api::VolumeOff>(bytes);
    body::<unibody_client::api::VmStop>(bytes);
    body::<unibody_client::vm_host::VmVolume>(bytes);
    body::<unibody_client::drills::NewDrill>(bytes);
    body::<unibody_client::drills::Renewal>(bytes);
    body::<unibody_client::snapshots::NewSnapshot>(bytes);
    body::<unibody_client::snapshots::NewClones>(bytes);
    body::<unibody_client::snapshots::Restore>(bytes);
    body::<unibody_state::Schedule>(bytes);
    body::<unibody_state::BackupRepository>(bytes);
    body::<unibody_client::backups::NewBackupSchedule>(bytes);
    body::<unibody_client::replicas::Copies>(bytes);
    body::<unibody_client::replicas::VerifyRequest>(bytes);
    body::<unibody_client::moves::NewMove>(bytes);
    body::<unibody_client::moves::BalanceSetting>(bytes);
    body::<unibody_client::access::Login>(bytes);
    body::<unibody_client::access::Acceptance>(bytes);
    body::<unibody_client::tasks::Work>(bytes);
    body::<unibody_state::Channel>(bytes);
    body::<unibody_client::access::Rotation>(bytes);
    body::<unibody_client::replicas::LimitChange>(bytes);
    body::<unibody_client::salvage::SalvageRequest>(bytes);
    body::<LocalRequest>(bytes);
}

/// For the fuzzer: takes `bytes` as each thing that a node parses before a login. None may let anybody in.
#[doc(hidden)]
pub fn fuzz_login(bytes: &[u8]) {
    use axum::http::{HeaderValue, header};
    use unibody_state::{Command, FORMAT, Proof, Role, Secret, State, UserChange};
    static KEYS: std::sync::LazyLock<Keys> =
        std::sync::LazyLock::new(|| Keys::new(&crate::random::draw(), [7; 32]));

    let (mut state, text) = (State::default(), String::from_utf8_lossy(bytes));
    let user = sessions::change(
        "a",
        UserChange::Add(Role::Admin, Proof::Password(Secret::default())),
    );
    for command in [Command::UseFormat { format: FORMAT }, user] {
        state.apply(&command).expect("the commands are constant");
    }
    for name in [header::AUTHORIZATION, header::SEC_WEBSOCKET_PROTOCOL] {
        let headers = HeaderValue::from_bytes(bytes)
            .map(|value| (name, value))
            .into_iter()
            .collect();
        assert_eq!(KEYS.identify(&state, admit::bearer(&headers), 0), None);
    }
    roles::need(&text, &text);
    crate::access::passwords::step_of(&Secret(text.to_string()), &text, bytes.len() as u64);
    fuzz_body(bytes);
}

/// Serves the API of a node for as long as the node runs.
///
/// # Panics
/// If the API of this agent is served already.
pub fn serve(agent: &mut Member, host: Arc<dyn VmHost>, page: PageFiles) {
    let users = agent.users().expect("the API of this agent is already served");
    let cluster = agent.cluster();
    let (me, keyring, views) = (
        cluster.identity().node,
        cluster.keyring().clone(),
        cluster.views(),
    );

    let api = Api(
        Arc::new(Inner {
            agent: agent.handle(),
            pressure: agent.pressure(),
            cores: agent.config().cores.clone(),
            minutes: Default::default(),
            relay: relay::Relay::new(
                me,
                cluster.views(),
                Arc::clone(&host),
                keyring.derive(ClusterSecret::credentials),
            ),
            address: agent.config().address.clone(),
            page,
            keys: keyring.derive(|secret| Keys::new(&secret.api_token(), secret.signing_key()).into()),
            logins: Default::default(),
            refusals: Default::default(),
            shares: Default::default(),
            unrecorded: Default::default(),
            sampler: Default::default(),
            history: Recorder::new(agent.dir().join("history")).into(),
            loads: Default::default(),
            running: Default::default(),
            me,
            cluster,
            host,
        }),
        None,
    );
    let hosts = server::hosts(agent.config());
    let tls = keyring.derive(move |secret| {
        tls::server(
            &secret.api_token(),
            hosts.clone(),
            certificates::for_browsers(views.clone(), me),
        )
        .into()
    });
    let runtime = agent.runtime();
    runtime.spawn(collect_disk_reports(api.clone(), agent.reports()));
    runtime.spawn(placement::survey_for_leader(api.clone(), agent.reports()));
    runtime.spawn(server::run(users, routes::router(api.clone()), tls));
    runtime.spawn(sessions::report_failures(api.clone()));
    runtime.spawn(alerts::run(api.clone()));
    runtime.spawn(certificates::keep(api.clone()));
    // A witness leads only for as long as a failover takes.
    if agent.config().witness {
        return;
    }
    runtime.spawn(balancer::run(api.clone(), agent.reports()));
    runtime.spawn(pressure::run(api.clone()));
    runtime.spawn(pressure::find_quiet_guests(api.clone()));
    runtime.spawn(site::do_chores(api.clone()));
    runtime.spawn(backups::run_schedules(api.clone()));
    runtime.spawn(tasks::supervisor::run(api.clone()));
    runtime.spawn(history::record(api.clone()));
    runtime.spawn(replicas::keep(api.clone(), agent.keeper()));
    runtime.spawn(console::keep(api.clone()));
    let address = publish::address(&agent.config().listen);
    runtime.spawn(publish::run(Arc::clone(&api.0.relay), address));
}

/// While this node leads, asks all nodes about their disks at regular intervals. The leader uses these reports to
/// decide which replicas move.
async fn collect_disk_reports(api: Api, reports: Arc<Reports>) {
    let mut interval = tokio::time::interval(DISK_REPORT_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        if api.0.cluster.is_leader() {
            let view = api.0.cluster.view();
            let reported = api.disk_reports(&view.state).await;
            reports.record(&view.state, &reported);
            let edits = networks::mtu_corrections(&view.state, &reported);
            for edit in edits
                .into_iter()
                .chain(networks::encryption(&view.state, &reported))
            {
                // If this fails, the next round tries again.
                api.propose(edit).await.ok();
            }
        }
    }
}
