//! The HTTP API of a cluster, for operators, their programs and other nodes. Every node serves it.
//!
//! Reads return the newest committed state if a majority confirms it. Otherwise they return the last state that this
//! node knows, and say so. Writes are proposed to the leader, whichever node gets the request. A request that only one
//! particular node can fulfil is forwarded to it.
//!
//! * `document`: the OpenAPI document; the JSON of requests and answers is in `unibody_client`
//! * `server`: serves connections and checks requests; `connections`: limits their number; `extract`: reads path and
//!   body
//! * `propose`: reads and changes the control state; `ask`: sends requests to nodes; `failure`, `names`: turn refusals
//!   and node numbers into messages for users
//! * handlers: `status` and `watch` (the state and its changes), `volumes` (with `room`, the space for them), `disks`,
//!   `vms` (which VMs are to run), `vm_process` (changes to running VMs), `usage`, `nodes`, `metrics` (with
//!   `metric_names`), `networks`, `settings`, `events`, `drills`, `snapshots` (with `site`),
//!   `backups`, `replicas`
//! * `placement`: what nodes lack for VMs; `pressure`: how much copying slows their guests down
//! * `relay`: streams to VMs, with `console` and `publish` (published ports)
//! * `moves`: moves of running VMs; `balancer`: measures the load, and moves VMs by it
//!
//! Every request carries the cluster's API token (`authorization: Bearer TOKEN`). Without it only the head of the
//! request is read. The size of heads and bodies, the number of connections and the time for a request are limited.
//! The port speaks both TLS and plain HTTP.

mod ask;
mod backups;
mod balancer;
mod connections;
mod console;
mod disks;
mod document;
mod drills;
mod events;
mod extract;
mod failure;
mod metric_names;
mod metrics;
mod moves;
mod names;
mod networks;
mod nodes;
mod placement;
mod pressure;
mod propose;
mod publish;
mod relay;
mod replicas;
mod room;
mod server;
mod settings;
mod site;
mod snapshots;
mod status;
#[cfg(test)]
mod tests;
mod usage;
mod vm_process;
mod vms;
mod volumes;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::routing::{delete, get, post, put};
pub use document::document;
use failure::Failure;
use unibody_client::local_request::LocalRequest;
use unibody_client::tls;
use unibody_client::vm_host::VmHost;
use unibody_state::NodeId;

use crate::cluster::{Member, MemberHandle, Reports};
use crate::raft::Cluster;
pub use crate::stream::Stream;

/// How often the leader asks the nodes about their disks.
const DISK_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Shared by all handlers.
struct Inner {
    agent: MemberHandle,
    cluster: Arc<Cluster>,
    host: Arc<dyn VmHost>,
    token: String,
    me: NodeId,
    relay: Arc<relay::Relay>,
    pressure: Arc<unibody_dataplane::pace::Pressure>,
    /// The cores of the reactors.
    cores: Vec<usize>,
    /// The balancer's last measurements.
    minutes: tokio::sync::watch::Sender<Vec<unibody_state::planner::load::Minute>>,
}

/// The API of one node.
#[derive(Clone)]
struct Api(Arc<Inner>);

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
    body::<LocalRequest>(bytes);
}

/// Serves the API of a node for as long as the node runs.
///
/// # Panics
/// If the API of this agent is served already.
pub fn serve(agent: &mut Member, host: Arc<dyn VmHost>) {
    let users = agent.users().expect("the API of this agent is already served");
    let cluster = agent.cluster();
    let (me, token) = (cluster.identity().node, agent.config().api_token());
    let tls = tls::server(&token, server::hosts(agent.config()), Box::new(|_| None));
    let api = Api(Arc::new(Inner {
        agent: agent.handle(),
        pressure: agent.pressure(),
        cores: agent.config().cores.clone(),
        minutes: Default::default(),
        relay: relay::Relay::new(me, cluster.views(), Arc::clone(&host), &token),
        me,
        token,
        cluster,
        host,
    }));
    let runtime = agent.runtime();
    runtime.spawn(collect_disk_reports(api.clone(), agent.reports()));
    runtime.spawn(placement::survey_for_leader(api.clone(), agent.reports()));
    runtime.spawn(server::run(users, router(api.clone()), tls.into()));
    // A witness leads only for as long as a failover takes.
    if agent.config().witness {
        return;
    }
    runtime.spawn(balancer::run(api.clone(), agent.reports()));
    runtime.spawn(pressure::run(api.clone()));
    runtime.spawn(site::do_chores(api.clone()));
    let own_address = agent.config().address.clone();
    runtime.spawn(backups::run_schedules(api.clone(), own_address));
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
            for edit in networks::mtu_corrections(&view.state, &reported) {
                // If this fails, the next round tries again.
                api.propose(edit).await.ok();
            }
        }
    }
}

fn router(api: Api) -> Router {
    Router::new()
        .route("/v1/status", get(status::status))
        .route("/v1/watch", get(watch::watch))
        .route("/v1/volumes", post(volumes::create_volume))
        .route("/v1/volumes/{name}", delete(volumes::delete_volume))
        .route("/v1/volumes/{name}/resize", post(volumes::resize_volume))
        .route("/v1/volumes/{name}/mirror", post(replicas::set_mirror))
        .route("/v1/volumes/{name}/layout", post(replicas::set_layout))
        .route(
            "/v1/volumes/{name}/verify",
            get(replicas::verification).post(replicas::verify_volume),
        )
        .route("/v1/volumes/{name}/attach", post(volumes::attach_volume))
        .route(
            "/v1/vms/{name}",
            get(vm_process::vm).put(vms::define_vm).delete(vms::delete_vm),
        )
        .route("/v1/vms/{name}/start", post(vms::start_vm))
        .route("/v1/vms/{name}/stop", post(vms::stop_vm))
        .route("/v1/vms/{name}/kill", post(vm_process::kill_vm))
        .route("/v1/vms/{name}/pause", post(vm_process::pause_vm))
        .route("/v1/vms/{name}/resume", post(vm_process::resume_vm))
        .route("/v1/vms/{name}/reboot", post(vm_process::reboot_vm))
        .route("/v1/vms/{name}/swap", post(vm_process::swap_vm))
        .route(
            "/v1/vms/{name}/move",
            get(moves::last_move)
                .post(moves::move_vm)
                .delete(moves::cancel_move),
        )
        .route("/v1/vms/{name}/arrival", get(moves::arrival))
        .route("/v1/balance", get(balancer::advice).put(balancer::set_balancing))
        .route("/v1/vms/{name}/console", get(relay::console))
        .route("/v1/vms/{name}/vnc", get(relay::vnc))
        .route("/v1/vms/{name}/port/{port}", get(relay::port))
        .route("/v1/vms/{name}/volumes", post(vm_process::add_volume))
        .route("/v1/vms/{name}/volumes/remove", post(vm_process::remove_volume))
        .route("/v1/nodes/{node}", delete(nodes::remove_node))
        .route("/v1/nodes/{node}/drain", post(nodes::drain_node))
        .route("/v1/nodes/{node}/maintenance", post(nodes::maintain_node))
        .route("/v1/nodes/{node}/memory", post(nodes::set_memory))
        .route("/v1/nodes/{node}/fail-over", post(nodes::fail_over))
        .route("/v1/nodes/{node}/command", post(nodes::command))
        .route("/v1/disks/{disk}", delete(disks::remove_disk))
        .route("/v1/disks/{disk}/give-up", post(disks::give_up_disk))
        .route("/v1/disks/{disk}/accept-older", post(disks::accept_older_disk))
        .route(
            "/v1/networks",
            get(networks::list_networks).post(networks::create_network),
        )
        .route("/v1/networks/{name}", delete(networks::delete_network))
        .route("/v1/networks/{name}/edit", post(networks::edit_network))
        .route(
            "/v1/settings",
            get(settings::settings).put(settings::set_settings),
        )
        .route(
            "/v1/drills/{name}",
            get(drills::drill)
                .put(drills::begin_drill)
                .delete(drills::end_drill),
        )
        .route("/v1/drills/{name}/renew", post(drills::renew_drill))
        .route("/v1/drills/{name}/placement", get(drills::drill_placement))
        .route("/v1/drills/{name}/probe", get(drills::drill_probe))
        .route("/v1/volumes/{name}/clone", post(snapshots::clone_volume))
        .route(
            "/v1/volumes/{name}/changes/{since}/{snapshot}",
            get(snapshots::find_changes),
        )
        .route("/v1/volumes/{name}/image", post(snapshots::make_image))
        .route(
            "/v1/volumes/{name}/with-snapshots",
            delete(snapshots::delete_with_snapshots),
        )
        .route(
            "/v1/snapshots/{kind}/{name}",
            get(snapshots::list_snapshots).post(snapshots::take_snapshot),
        )
        .route(
            "/v1/snapshots/{kind}/{name}/{snapshot}",
            delete(snapshots::delete_snapshot),
        )
        .route(
            "/v1/snapshots/{kind}/{name}/{snapshot}/restore",
            post(snapshots::restore_snapshot),
        )
        .route("/v1/schedules/{kind}/{name}", put(snapshots::set_schedule))
        .route(
            "/v1/settings/code",
            get(settings::default_code).put(settings::set_default_code),
        )
        .route("/v1/backups", get(backups::backup_settings))
        .route("/v1/backups/repositories", put(backups::connect_repository))
        .route(
            "/v1/backups/repositories/{name}",
            get(backups::repository_secrets).delete(backups::disconnect_repository),
        )
        .route("/v1/backups/schedules", put(backups::schedule_backups))
        .route("/v1/events", get(events::events))
        .route("/v1/openapi.json", get(document::openapi))
        .route("/v1/usage", get(usage::usage))
        .route("/metrics", get(metrics::metrics))
        .route_layer(from_fn_with_state(api.clone(), events::record_request))
        .fallback(async || {
            Failure(
                StatusCode::NOT_FOUND,
                "the API has no such path: see /v1/openapi.json".into(),
            )
        })
        .method_not_allowed_fallback(async || {
            Failure(
                StatusCode::METHOD_NOT_ALLOWED,
                "this path does not support the method: see /v1/openapi.json".into(),
            )
        })
        .layer(DefaultBodyLimit::max(server::BODY_MAX))
        .layer(from_fn_with_state(api.clone(), server::admit))
        .with_state(api)
}
