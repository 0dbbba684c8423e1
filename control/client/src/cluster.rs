//! The client for the API of a cluster. What a node by itself can do too is in [`Target`](crate::Target).

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::api::{
    Attached, ClusterStatus, DiskSummary, Drain, ErrorCode, EventRecord, FailOver, GivenUp, Maintenance,
    NetworkEdit, NetworkSummary, NewNetwork, NodeMemory, OnNode, Problem, Settings, Space, Swap,
    VmDefinition, VmDetail, VmReboot, VmStop, VolumeOff,
};
use crate::connection::{Credentials, Security, Untrusted, is_unsent};
use crate::drills::{DrillStatus, NewDrill, Renewal, Step};
use crate::layout::{Code, DefaultCode, Storage};
use crate::local_request::LocalRequest;
use crate::moves::{Advice, MoveStatus, NewMove};
use crate::text::size;
use crate::usage::Usage;
use crate::vm_control::VmVolume;
use crate::vm_limit::{VmLimitChange, VmLimits};

/// Time for a node to answer. Some requests wait for other nodes.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Longest answer, bytes.
const ANSWER_MAX: u64 = 64 << 20;

/// The API of one node of a cluster. A call fails if the node does not answer or refuses; the error says what to do.
#[derive(Clone)]
pub struct Client {
    address: String,
    credentials: Credentials,
    security: Security,
    agent: ureq::Agent,
}

fn agent(credentials: &Credentials, security: Security, timeout: Duration) -> ureq::Agent {
    let config = ureq::Agent::config_builder()
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .proxy(None);
    credentials.agent(config.build(), security)
}

/// The path of a VM, a node or the like, followed by `rest`.
pub(crate) fn path(kind: &str, name: &str, rest: &str) -> String {
    format!("/v1/{kind}/{}{rest}", segment(name))
}

fn is_loopback(address: &str) -> bool {
    let address = address.trim_end_matches('/');
    let is_named = address
        .rsplit_once(':')
        .is_some_and(|(host, _)| host == "localhost");
    is_named
        || address
            .parse()
            .is_ok_and(|address: std::net::SocketAddr| address.ip().is_loopback())
}

impl Client {
    /// The client for `HOST:PORT`. It uses TLS, unless the address begins with `http://` and names this machine.
    pub fn new(address: &str, token: &str) -> Self {
        Client::with(address, Credentials::new(token))
    }

    /// The same with credentials.
    pub fn with(given: &str, credentials: Credentials) -> Self {
        let (security, address) = match given.split_once("://") {
            Some(("http", address)) if is_loopback(address) => (Security::Plain, address),
            Some(("http" | "https", address)) => (Security::Tls, address),
            _ => (Security::Tls, given),
        };
        Client {
            address: address.trim_end_matches('/').to_owned(),
            agent: agent(&credentials, security, TIMEOUT),
            credentials,
            security,
        }
    }

    /// The same client with a longer timeout.
    pub fn with_more_time(&self, more: Duration) -> Self {
        Client {
            agent: agent(&self.credentials, self.security, TIMEOUT + more),
            ..self.clone()
        }
    }

    /// The API of another node of the same cluster.
    pub fn at(&self, address: &str) -> Self {
        Client::with(address, self.credentials.clone())
    }

    /// What another connection to the same node needs: the credentials, the address, and whether it is encrypted.
    pub fn connection(&self) -> (&Credentials, &str, Security) {
        (&self.credentials, &self.address, self.security)
    }

    fn request<B>(
        &self,
        method: fn(&ureq::Agent, String) -> ureq::RequestBuilder<B>,
        path: &str,
    ) -> ureq::RequestBuilder<B> {
        method(&self.agent, format!("http://{}{path}", self.address))
            .header("authorization", self.credentials.bearer())
    }

    fn answer<T: DeserializeOwned>(
        &self,
        is_change: bool,
        answer: Result<ureq::http::Response<ureq::Body>, ureq::Error>,
    ) -> Result<T> {
        if let Err(ureq::Error::Io(error)) = &answer
            && let Some(why) = Untrusted::of(error)
        {
            bail!("the node at {} can not be used: {why}", self.address);
        }
        let may_have_changed = is_change && !answer.as_ref().is_err_and(is_unsent);
        let code = ErrorCode::unanswered(may_have_changed);
        let advice = match may_have_changed {
            true => "the change may still take effect, so look at `unibody status` before you repeat it",
            false => {
                "start it with `unibody node run`, or name another one with --api. If it runs, its log says what it waits for"
            }
        };
        let mut answer =
            answer.with_context(|| code.because(format!("no node answers at {}: {advice}", self.address)))?;
        let is_success = answer.status().is_success();
        let body = answer
            .body_mut()
            .with_config()
            .limit(ANSWER_MAX)
            .read_to_string()
            .map_err(|error| match error {
                ureq::Error::BodyExceedsLimit(_) => error.to_string().into(),
                _ => code.because(error.to_string()),
            })?;
        if !is_success {
            bail!(
                serde_json::from_str::<Problem>(&body)
                    .unwrap_or_else(|_| body.into())
                    .received(answer.headers())
            );
        }
        crate::problem::HAS_CHANGED.fetch_or(is_change, std::sync::atomic::Ordering::Relaxed);
        let text = if body.is_empty() { "null" } else { &body };
        serde_json::from_str(text).context(
            "the answer of the node can not be read: do the node and this program have the same version?",
        )
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.answer(false, self.request(ureq::Agent::get, path).call())
    }

    pub(crate) fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        self.answer(true, self.request(ureq::Agent::post, path).send_json(body))
    }

    pub(crate) fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        self.answer(true, self.request(ureq::Agent::put, path).send_json(body))
    }

    pub(crate) fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.answer(true, self.request(ureq::Agent::delete, path).call())
    }

    pub(crate) fn put_bytes(&self, path: &str, bytes: &[u8]) -> Result<()> {
        self.answer(true, self.request(ureq::Agent::put, path).send(bytes))
    }

    pub(crate) fn get_bytes(&self, path: &str) -> Result<Vec<u8>> {
        match self.request(ureq::Agent::get, path).call() {
            Ok(answer) if answer.status().is_success() => {
                Ok(answer.into_body().with_config().limit(ANSWER_MAX).read_to_vec()?)
            }
            failed => self.answer(false, failed),
        }
    }

    /// An answer of any length, which may take hours.
    pub(crate) fn get_stream(&self, path: &str) -> Result<impl std::io::Read + use<>> {
        match self
            .request(ureq::Agent::get, path)
            .config()
            .timeout_global(None)
            .build()
            .call()
        {
            Ok(answer) if answer.status().is_success() => Ok(answer.into_body().into_reader()),
            failed => self
                .answer::<()>(false, failed)
                .and_then(|()| anyhow::bail!("the node has sent no data")),
        }
    }

    /// The status of the cluster.
    pub fn status(&self) -> Result<ClusterStatus> {
        self.get("/v1/status")
    }

    /// The control format of the cluster. It can be read from any release, whose status may lack other fields.
    pub fn format(&self) -> Result<Option<u64>> {
        Ok(self.get::<serde_json::Value>("/v1/status")?["format"].as_u64())
    }

    /// A warning if the volumes together are larger than the disks. There is none if the node does not answer.
    pub fn space_warning(&self) -> Option<String> {
        let Space { disks, promised, .. } = self.status().ok()?.space;
        (promised > disks).then(|| {
            format!(
                "full volumes would take {} with all copies, and the disks hold {}: add disks before guests have written that much",
                size(promised),
                size(disks)
            )
        })
    }

    /// Sends a request to one node: the named one, otherwise the one that has the disk in question, otherwise the one
    /// that this client talks to.
    pub fn command(&self, node: Option<&str>, request: &LocalRequest) -> Result<Value> {
        let node = match node {
            Some(node) => node.to_owned(),
            None => node_for(self.status()?, request)?,
        };
        let answer = self
            .request(ureq::Agent::post, &path("nodes", &node, "/command"))
            .send_json(request);
        self.answer(!request.only_reads(), answer)
    }

    /// What volumes and VMs have used so far.
    pub fn usage(&self) -> Result<Usage> {
        self.get("/v1/usage")
    }

    /// The latest events.
    pub fn events(&self) -> Result<Vec<EventRecord>> {
        self.get("/v1/events")
    }

    /// The events after the one with this number. It waits up to `seconds` for the first.
    pub fn events_after(&self, number: u64, seconds: u64) -> Result<Vec<EventRecord>> {
        self.get(&format!("/v1/events?after={number}&wait={seconds}"))
    }

    /// The settings of the cluster.
    pub fn settings(&self) -> Result<Settings> {
        self.get("/v1/settings")
    }

    /// Replaces them.
    pub fn set_settings(&self, settings: &Settings) -> Result<()> {
        self.put("/v1/settings", settings)
    }

    /// The code of new volumes.
    pub fn default_code(&self) -> Result<Code> {
        self.get("/v1/settings/code").map(|DefaultCode { code }| code)
    }

    /// Sets the code of new volumes.
    pub fn set_default_code(&self, code: Code) -> Result<()> {
        self.put("/v1/settings/code", &DefaultCode { code })
    }

    /// The settings for volumes and snapshots.
    pub fn storage(&self) -> Result<Storage> {
        self.get("/v1/settings/storage")
    }

    /// Replaces them.
    pub fn set_storage(&self, settings: unibody_state::StorageSettings) -> Result<()> {
        self.put("/v1/settings/storage", &settings)
    }

    /// Starts or ends the draining of a node.
    pub fn drain_node(&self, node: &str, on: bool, live_only: bool) -> Result<()> {
        self.post(&path("nodes", node, "/drain"), &Drain { on, live_only })
    }

    /// Starts or ends the maintenance of a node.
    pub fn set_maintenance(&self, node: &str, request: &Maintenance) -> Result<()> {
        self.post(&path("nodes", node, "/maintenance"), request)
    }

    /// Sets the memory for VMs on a node. With `None` its configuration applies again.
    pub fn set_memory(&self, node: &str, memory: Option<u64>) -> Result<()> {
        self.post(&path("nodes", node, "/memory"), &NodeMemory { memory })
    }

    /// Moves these VMs, or all, off a node that is switched off.
    pub fn fail_over(&self, node: &str, vms: Vec<String>) -> Result<FailOver> {
        self.post(&path("nodes", node, "/fail-over"), &FailOver { vms })
    }

    /// Has a disk emptied, and then removed.
    pub fn remove_disk(&self, disk: &str) -> Result<()> {
        self.delete(&path("disks", disk, ""))
    }

    /// Gives up a disk that is gone for good.
    pub fn give_up_disk(&self, disk: &str) -> Result<GivenUp> {
        self.post(&path("disks", disk, "/give-up"), &())
    }

    /// Has a volume served: on this node, or on the one that serves it now.
    pub fn attach(&self, volume: &str, node: Option<String>) -> Result<Attached> {
        self.post(&path("volumes", volume, "/attach"), &OnNode { node })
    }

    /// The same for the import or restore that writes the volume.
    pub fn attach_to_fill(&self, volume: &str, node: Option<String>) -> Result<Attached> {
        self.post(&path("volumes", volume, "/attach?fill=true"), &OnNode { node })
    }

    /// All networks.
    pub fn networks(&self) -> Result<Vec<NetworkSummary>> {
        self.get("/v1/networks")
    }

    /// Creates a network.
    pub fn create_network(&self, new: &NewNetwork) -> Result<()> {
        self.post("/v1/networks", new)
    }

    /// Changes a network.
    pub fn edit_network(&self, name: &str, edit: &NetworkEdit) -> Result<()> {
        self.post(&path("networks", name, "/edit"), edit)
    }

    /// Deletes a network.
    pub fn delete_network(&self, name: &str) -> Result<()> {
        self.delete(&path("networks", name, ""))
    }

    /// The state, definition and process of a VM.
    pub fn vm(&self, name: &str) -> Result<VmDetail> {
        self.get(&path("vms", name, ""))
    }

    /// Defines a VM, or changes its definition.
    pub fn define_vm(&self, name: &str, definition: &VmDefinition) -> Result<()> {
        self.put(&path("vms", name, ""), definition)
    }

    /// Defines a VM, unless there is one with this name.
    pub fn define_new_vm(&self, name: &str, definition: String) -> Result<()> {
        let new = VmDefinition {
            definition,
            replaces: None,
            only_new: true,
        };
        self.define_vm(name, &new)
    }

    /// Deletes a stopped VM. Its volumes stay.
    pub fn delete_vm(&self, name: &str) -> Result<()> {
        self.delete(&path("vms", name, ""))
    }

    /// Has a VM started. It does not wait for that.
    pub fn start_vm(&self, name: &str, node: Option<String>) -> Result<()> {
        self.post(&path("vms", name, "/start"), &OnNode { node })
    }

    /// Has a VM shut down, or killed after `seconds` if there are any. It does not wait for that.
    pub fn stop_vm(&self, name: &str, seconds: impl Into<Option<u64>>) -> Result<()> {
        let seconds = seconds.into();
        self.post(&path("vms", name, "/stop"), &VmStop { seconds })
    }

    /// Changes the limits of a VM on CPU and network. Returns the new ones.
    pub fn limit_vm(&self, name: &str, change: VmLimitChange) -> Result<VmLimits> {
        self.post(&path("vms", name, "/limit"), &change)
    }

    /// Shuts a VM down, and has it started again.
    pub fn reboot_vm(&self, name: &str, how: VmReboot) -> Result<()> {
        self.for_guest(how.patience())
            .post(&path("vms", name, "/reboot"), &how)
    }

    /// The same, under another VMM.
    pub fn swap_vm(&self, name: &str, to: String, how: VmReboot) -> Result<()> {
        let VmReboot { seconds, wait } = how;
        self.for_guest(how.patience())
            .post(&path("vms", name, "/swap"), &Swap { to, seconds, wait })
    }

    /// Begins to move a running VM.
    pub fn move_vm(&self, name: &str, new: &NewMove) -> Result<MoveStatus> {
        self.post(&path("vms", name, "/move"), new)
    }

    /// The present or last move of a VM.
    pub fn last_move(&self, name: &str) -> Result<MoveStatus> {
        self.get(&path("vms", name, "/move"))
    }

    /// Ends the move of a VM, which stays on its node.
    pub fn cancel_move(&self, name: &str) -> Result<()> {
        self.delete(&path("vms", name, "/move"))
    }

    /// What the balancer would do now.
    pub fn advice(&self) -> Result<Advice> {
        self.get("/v1/balance")
    }

    /// Sets what the balancer does.
    pub fn set_balancing(&self, balance: unibody_state::Balancing) -> Result<()> {
        self.put("/v1/balance", &crate::moves::BalanceSetting { balance })
    }

    /// Has a VM ended at once.
    pub fn kill_vm(&self, name: &str) -> Result<()> {
        self.post(&path("vms", name, "/kill"), &())
    }

    /// Stops the virtual CPUs of a VM, or lets them run again.
    pub fn pause_vm(&self, name: &str, is_paused: bool) -> Result<()> {
        let verb = if is_paused { "/pause" } else { "/resume" };
        self.post(&path("vms", name, verb), &())
    }

    /// Adds a volume to a VM. Its node may need a minute to attach it.
    pub fn add_volume(&self, vm: &str, volume: &VmVolume) -> Result<()> {
        self.for_guest(60).post(&path("vms", vm, "/volumes"), volume)
    }

    /// Removes a volume from a VM, whose guest has `seconds` to release it.
    pub fn remove_volume(&self, vm: &str, volume: String, seconds: u64) -> Result<()> {
        let path = path("vms", vm, "/volumes/remove");
        self.for_guest(seconds)
            .post(&path, &VolumeOff { volume, seconds })
    }

    /// Begins a drill, and creates its volume.
    pub fn begin_drill(&self, name: &str, new: &NewDrill) -> Result<()> {
        self.put(&path("drills", name, ""), new)
    }

    /// Keeps a drill alive, and changes what it does if there is a step.
    pub fn renew_drill(&self, name: &str, step: Option<Step>) -> Result<()> {
        self.post(&path("drills", name, "/renew"), &Renewal { step })
    }

    /// The state of a drill.
    pub fn drill(&self, name: &str) -> Result<DrillStatus> {
        self.get(&path("drills", name, ""))
    }

    /// The disks of each chunk of a drill's volume.
    pub fn drill_placement(&self, name: &str) -> Result<Vec<Vec<String>>> {
        self.get(&path("drills", name, "/placement"))
    }

    /// What a real failure of the disks with these identities would cause.
    pub fn drill_forecast(&self, name: &str, disks: &[String]) -> Result<crate::drills::DrillForecast> {
        self.get(&path(
            "drills",
            name,
            &format!("/forecast?disks={}", disks.join(",")),
        ))
    }

    /// Fetches bytes from the node, to measure its link. Returns their number.
    pub fn drill_probe(&self, name: &str) -> Result<u64> {
        match self
            .request(ureq::Agent::get, &path("drills", name, "/probe"))
            .call()
        {
            Ok(answer) if answer.status().is_success() => Ok(std::io::copy(
                &mut answer.into_body().into_reader(),
                &mut std::io::sink(),
            )?),
            failed => self.answer(false, failed),
        }
    }

    /// Ends a drill.
    pub fn end_drill(&self, name: &str) -> Result<()> {
        self.delete(&path("drills", name, ""))
    }

    fn for_guest(&self, seconds: u64) -> Self {
        self.with_more_time(Duration::from_secs(seconds))
    }
}

/// The node for a request if none was named.
fn node_for(status: ClusterStatus, request: &LocalRequest) -> Result<String> {
    let (LocalRequest::DiskFail { disk, .. }
    | LocalRequest::DiskReturn { disk }
    | LocalRequest::DiskFault { disk, .. }) = request
    else {
        return Ok(status.node);
    };
    let is_it = |found: &&DiskSummary| found.disk.name == *disk || found.disk.uuid == *disk;
    let nodes: BTreeSet<_> = status.disks.iter().filter(is_it).map(|disk| &disk.node).collect();
    match nodes.first() {
        _ if nodes.contains(&status.node) => Ok(status.node),
        Some(node) if nodes.len() == 1 => Ok((*node).clone()),
        Some(_) => {
            bail!("several nodes have a disk {disk}: name the node with --on, or use the disk's identity")
        }
        None => bail!("there is no disk {disk}: see `unibody disk list`"),
    }
}

/// A name as a segment of a URL's path. The node refuses invalid names.
pub fn segment(name: &str) -> String {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    let escape = |byte: u8| match fits(byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    name.bytes().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_found_by_its_name_or_identity_on_whichever_node_has_it() {
        let disk = |node: &str, name: &str, uuid: &str| {
            let mut disk = DiskSummary {
                node: node.into(),
                ..DiskSummary::default()
            };
            (disk.disk.name, disk.disk.uuid) = (name.into(), uuid.into());
            disk
        };
        let status = ClusterStatus {
            node: "n1".into(),
            disks: vec![
                disk("n1", "/a", "1"),
                disk("n2", "/a", "2"),
                disk("n2", "/b", "3"),
                disk("n2", "/c", "4"),
                disk("n3", "/c", "5"),
            ],
            ..ClusterStatus::default()
        };
        let node = |disk: &str| {
            let disk = disk.to_owned();
            node_for(status.clone(), &LocalRequest::DiskReturn { disk })
        };
        assert_eq!(node("/b").unwrap(), "n2");
        assert_eq!(node("2").unwrap(), "n2");
        assert_eq!(node("/a").unwrap(), "n1", "the node that answers");
        assert!(node("/c").unwrap_err().to_string().contains("--on"));
        assert!(node("/d").is_err());
        assert_eq!(node_for(status.clone(), &LocalRequest::Vmms).unwrap(), "n1");
    }

    #[test]
    fn a_token_leaves_this_machine_only_over_tls() {
        let is_plain = |address| Client::new(address, "token").security == Security::Plain;
        assert!(
            ["http://localhost:1", "http://127.0.0.1:1/", "http://[::1]:1"]
                .into_iter()
                .all(is_plain)
        );
        assert!(
            ![
                "http://192.0.2.1:1",
                "http://localhost.example:1",
                "localhost:1",
                "https://localhost:1"
            ]
            .into_iter()
            .any(is_plain)
        );
    }
}
