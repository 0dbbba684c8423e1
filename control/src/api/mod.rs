//! The HTTP API of a cluster, for operators, their programs and other nodes. Every node serves it.
//!
//! Reads return the newest committed state if a majority confirms it. Otherwise they return the last state that this
//! node knows, and say so. Writes are proposed to the leader, whichever node gets the request. A request that only one
//! particular node can fulfil is forwarded to it.
//!
//! * `document`: the OpenAPI document; the JSON of requests and answers is in `unibody_client`
//! * `server`: serves connections; `web`: the addresses that are only for users; `connections`, `shares`: limit them; `admit`, `roles`: who may ask what; `routes`: which
//!   handler answers; `extract`: reads path and body
//! * all other modules are handlers. They work through `crate::cluster::handle`, `crate::duties` and `crate::relay`.
//!
//! A request carries a credential (`authorization: Bearer TOKEN`), except for the page and the login. Without one only its
//! head is read. The size of heads and bodies, the number of connections and the time for a request are limited. The port
//! speaks both TLS and plain HTTP.

mod activity;
mod admit;
mod alerts;
mod backups;
mod balancer;
mod certificates;
mod connections;
mod devices;
mod disks;
mod document;
mod drills;
mod events;
mod extract;
mod files;
mod history;
mod kinds;
mod live;
mod metric_names;
mod metrics;
mod moves;
mod networks;
mod nodes;
mod page;
mod recovery;
mod relay;
mod removal;
mod replicas;
mod roles;
mod rotation;
mod routes;
mod salvage;
mod server;
mod sessions;
mod settings;
mod shares;
mod snapshots;
mod standbys;
mod status;
mod tasks;
#[cfg(test)]
pub(crate) mod tests;
mod usage;
mod users;
mod vm_process;
mod vm_spec;
mod vms;
mod volumes;
mod waits;
mod watch;
mod web;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use axum::http::StatusCode;
use unibody_client::local_request::LocalRequest;
use unibody_client::tls;
use unibody_state::Attempt;

use crate::access::Keys;
use crate::cluster::Member;
use crate::cluster::handle::{ClusterHandle, any_node};
use crate::duties::Duties;
use crate::failure::Failure;
use crate::relay::Relay;
use crate::trust::ClusterSecret;
use crate::vm_host::VmHost;
use crate::volumes::{AnyNode, Failed};

pub use page::PageFiles;
pub use routes::document;

/// What a handler gets. It is also a handle of the cluster.
#[derive(Clone)]
struct Api {
    handle: ClusterHandle,
    duties: Arc<Duties>,
    relay: Arc<Relay>,
    roles: &'static roles::Roles,
    page: PageFiles,
    clients: Arc<Clients>,
}

/// What a node remembers of its clients and their requests.
#[derive(Default)]
struct Clients {
    logins: sessions::Logins,
    refusals: events::Refusals,
    shares: shares::Shares,
    /// The requests that are in progress, and become events.
    unrecorded: AtomicUsize,
    sampler: live::Sampler,
    browsers: crate::duties::tasks::browsers::Browsers,
}

impl std::ops::Deref for Api {
    type Target = ClusterHandle;

    fn deref(&self) -> &ClusterHandle {
        &self.handle
    }
}

impl Api {
    fn new(handle: ClusterHandle, page: PageFiles) -> Self {
        let relay = Relay::new(
            handle.me,
            handle.cluster.views(),
            Arc::clone(&handle.host),
            handle.cluster.keyring().derive(ClusterSecret::credentials),
            handle.notices.clone(),
        );
        Api {
            handle,
            duties: Arc::default(),
            relay,
            roles: &routes::ROLES,
            page,
            clients: Arc::default(),
        }
    }

    /// See [`ClusterHandle::within`].
    fn within(&self, attempt: Attempt) -> Api {
        Api {
            handle: self.handle.within(attempt),
            ..self.clone()
        }
    }

    /// Answers with the result of work in `crate::volumes`.
    async fn perform<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn AnyNode) -> Result<T, Failed> + Send + 'static,
    ) -> Reply<T> {
        any_node::blocking(self, work).await.map(axum::Json)
    }

    /// Proposes a command, and answers the request with the status 204 and no content.
    async fn propose_no_content(&self, command: unibody_state::Command) -> Done {
        self.propose(command).await?;
        Ok(StatusCode::NO_CONTENT)
    }
}

/// The result of a request that is answered with JSON.
type Reply<T> = Result<axum::Json<T>, Failure>;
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
    body::<unibody_client::vm_control::VmVolume>(bytes);
    body::<unibody_client::drills::NewDrill>(bytes);
    body::<unibody_client::drills::Renewal>(bytes);
    body::<unibody_client::snapshots::NewSnapshot>(bytes);
    body::<unibody_client::snapshots::NewClones>(bytes);
    body::<unibody_client::snapshots::Restore>(bytes);
    body::<unibody_state::Schedule>(bytes);
    body::<unibody_state::BackupRepository>(bytes);
    body::<unibody_state::BackupRule>(bytes);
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
    body::<unibody_client::vms::Insertion>(bytes);
    body::<unibody_vmm_adapter::VmSpec>(bytes);
    body::<unibody_state::ShutdownOrder>(bytes);
    body::<unibody_state::StandbyCommand>(bytes);
    body::<unibody_state::Track>(bytes);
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
    routes::ROLES.need(&text, &text);
    crate::access::passwords::step_of(&Secret(text.to_string()), &text, bytes.len() as u64);
    fuzz_body(bytes);
}

/// Serves the API of a node, and runs its background loops, for as long as the node runs.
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

    let (address, cores) = (agent.config().address.clone(), agent.config().cores.clone());
    let api = Api::new(
        ClusterHandle::new(agent.handle(), cluster, host, address, cores),
        page,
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
    api.duties.start(agent, &api, &api.relay);
    let (router, runtime) = (routes::router(api), agent.runtime());
    // Each has its own limit on connections, so that users cannot keep nodes from each other.
    let at_web = web::listen(&agent.config().web, agent.notices(), &runtime);
    runtime.spawn(server::run(
        at_web,
        router.clone().layer(axum::Extension(web::AtWeb)),
        tls.clone(),
    ));
    runtime.spawn(server::run(users, router, tls));
}
