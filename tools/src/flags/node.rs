//! Finds the node that a command talks to: a node by itself by its control socket, or a cluster by the API of one of
//! its nodes.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use serde::Serialize;
use serde::de::DeserializeOwned;
use unibody_client::api::{ClusterStatus, DiskSummary, Problem};
use unibody_client::connection::{Credentials, Security, Untrusted};
use unibody_client::local_request::LocalRequest;
use unibody_control::api::Stream;
use unibody_control::cluster::NodeConfig;

/// The default directory of a cluster's node.
pub(crate) const NODE_DIR: &str = "./node";
/// The directory of the node that systemd runs.
pub(crate) const SYSTEM_DIR: &str = "/var/lib/unibody";
/// The default control socket of a node by itself.
const CONTROL: &str = "./state/control.sock";
/// Time for a node to answer. Some requests wait for other nodes.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The node to talk to. A flag comes before the environment, where UNIBODY_API comes before UNIBODY_NODE and
/// UNIBODY_CONTROL. Without any of these it is the first that there is of ./node, ./state/control.sock and
/// /var/lib/unibody.
#[derive(Args, Clone, Default)]
pub(crate) struct NodeArgs {
    /// The control socket of a node by itself (`unibody serve`). VM commands are then for the VMs of this machine [env:
    /// UNIBODY_CONTROL].
    #[arg(long, global = true, value_name = "SOCKET")]
    control: Option<PathBuf>,
    /// The directory of a cluster's node on this machine [env: UNIBODY_NODE].
    #[arg(long, global = true, value_name = "DIR")]
    node_dir: Option<PathBuf>,
    /// The address of any node of a cluster, HOST:PORT. With https:// in front, a node without TLS is refused.
    /// UNIBODY_TOKEN must have the API token [env: UNIBODY_API].
    #[arg(long, global = true, value_name = "ADDRESS")]
    api: Option<String>,
}

/// The node or cluster that a command talks to.
pub(crate) enum Target {
    /// A node by itself, at this control socket.
    Alone(PathBuf),
    /// A cluster.
    Cluster(Client),
}

/// How the node was named.
#[derive(Debug, PartialEq, Eq)]
enum Named {
    Api(String),
    Dir(PathBuf),
    Control(PathBuf),
}

impl NodeArgs {
    /// Applies the rule for all commands. `set` reads a variable of the environment.
    fn named(&self, set: impl Fn(&str) -> Option<OsString>) -> Result<Named> {
        let flags = [
            self.api.clone().map(Named::Api),
            self.node_dir.clone().map(Named::Dir),
            self.control.clone().map(Named::Control),
        ];
        let mut flags = flags.into_iter().flatten();
        if let Some(named) = flags.next() {
            if flags.next().is_some() {
                bail!("--api, --node-dir and --control each name a node: use only one of them");
            }
            return Ok(named);
        }
        if let Some(address) = set("UNIBODY_API") {
            return Ok(Named::Api(address.to_string_lossy().into_owned()));
        }
        if let Some(dir) = set("UNIBODY_NODE") {
            return Ok(Named::Dir(dir.into()));
        }
        if let Some(control) = set("UNIBODY_CONTROL") {
            return Ok(Named::Control(control.into()));
        }
        let has_node = |dir: &str| Path::new(dir).join("node.json").exists();
        Ok(match has_node(NODE_DIR) {
            true => Named::Dir(NODE_DIR.into()),
            false if !Path::new(CONTROL).exists() && has_node(SYSTEM_DIR) => Named::Dir(SYSTEM_DIR.into()),
            false => Named::Control(CONTROL.into()),
        })
    }

    /// The node or cluster that the flags and the environment name.
    pub(crate) fn target(&self) -> Result<Target> {
        match self.named(|name| std::env::var_os(name).filter(|value| !value.is_empty()))? {
            Named::Api(address) => {
                let token = std::env::var("UNIBODY_TOKEN")
                    .context("UNIBODY_TOKEN is not set: `unibody node token --api` prints it on a node")?;
                let token = token.trim();
                if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
                    bail!("UNIBODY_TOKEN is not a token: `unibody node token --api` prints it on a node");
                }
                Ok(Target::Cluster(Client::new(&address, token)))
            }
            Named::Dir(dir) => Client::of(&dir).map(Target::Cluster),
            Named::Control(control) => Ok(Target::Alone(control)),
        }
    }

    /// The same for commands that only a cluster has.
    pub(crate) fn cluster(&self) -> Result<Client> {
        match self.target()? {
            Target::Cluster(client) => Ok(client),
            Target::Alone(_) => {
                bail!("this command needs a cluster: name one of its nodes with --node-dir or --api")
            }
        }
    }
}

/// The runtime directory for the VMs of a cluster's node.
pub(crate) fn runtime(dir: &Path) -> PathBuf {
    dir.join("vms")
}

fn agent(credentials: &Credentials, security: Security, timeout: Duration) -> ureq::Agent {
    let config = ureq::Agent::config_builder()
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .proxy(None);
    credentials.agent(config.build(), security)
}

/// The API of a node.
#[derive(Clone)]
pub(crate) struct Client {
    address: String,
    token: String,
    credentials: Credentials,
    security: Security,
    agent: ureq::Agent,
    /// The variable of the environment that names the same node, and its value.
    variable: (&'static str, OsString),
}

impl Client {
    fn new(given: &str, token: &str) -> Self {
        let (security, address) = match given.split_once("://") {
            Some(("https", address)) => (Security::Tls, address),
            Some(("http", address)) => (Security::Plain, address),
            _ => (Security::TlsIfSupported, given),
        };
        let credentials = Credentials::new(token);
        Client {
            address: address.trim_end_matches('/').to_owned(),
            token: token.to_owned(),
            agent: agent(&credentials, security, TIMEOUT),
            credentials,
            security,
            variable: ("UNIBODY_API", given.into()),
        }
    }

    /// The same client with a longer timeout.
    pub(crate) fn with_more_time(self, more: Duration) -> Self {
        Client {
            agent: agent(&self.credentials, self.security, TIMEOUT + more),
            ..self
        }
    }

    /// The API of the node in a directory on this machine.
    pub(crate) fn of(dir: &Path) -> Result<Self> {
        let config = NodeConfig::load(dir)?;
        Ok(Client {
            variable: ("UNIBODY_NODE", dir.into()),
            ..Client::new(&config.address, &config.api_token())
        })
    }

    /// The API of another node of the same cluster.
    pub(crate) fn at(&self, address: &str) -> Self {
        Client::new(address, &self.token)
    }

    /// Gets an answer without keeping it. Returns its length.
    pub(crate) fn drain(&self, path: &str) -> Result<u64> {
        let answer = self
            .agent
            .get(self.url(path))
            .header("authorization", self.bearer())
            .call();
        match answer {
            Ok(answer) if answer.status().is_success() => Ok(std::io::copy(
                &mut answer.into_body().into_reader(),
                &mut std::io::sink(),
            )?),
            failed => self.answer(failed),
        }
    }

    /// Makes this program talk to the same node when `command` starts it. It finds the token where this process did.
    pub(crate) fn hand_to(&self, command: &mut Command) {
        command
            .env_remove("UNIBODY_API")
            .env(self.variable.0, &self.variable.1);
    }

    /// The certificate of the cluster, as PEM.
    pub(crate) fn certificate(&self) -> String {
        unibody_client::tls::certificate(&self.token)
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    fn bearer(&self) -> String {
        self.credentials.bearer()
    }

    fn answer<T: DeserializeOwned>(
        &self,
        answer: Result<ureq::http::Response<ureq::Body>, ureq::Error>,
    ) -> Result<T> {
        if let Err(ureq::Error::Io(error)) = &answer
            && let Some(why) = Untrusted::of(error)
        {
            bail!("the node at {} can not be used: {why}", self.address);
        }
        let mut answer = answer.with_context(|| {
            format!(
                "no node answers at {}: start it with `unibody node run`, or name another one with --api",
                self.address
            )
        })?;
        let is_success = answer.status().is_success();
        let body = answer.body_mut().with_config().limit(64 << 20).read_to_string()?;
        if !is_success {
            let problem: Result<Problem, _> = serde_json::from_str(&body);
            bail!(problem.map_or(body, |problem| problem.error));
        }
        let text = if body.is_empty() { "null" } else { &body };
        serde_json::from_str(text).context(
            "the answer of the node can not be read: do the node and this program have the same version?",
        )
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let request = self
            .agent
            .get(self.url(path))
            .header("authorization", self.bearer());
        self.answer(request.call())
    }

    pub(crate) fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        let request = self
            .agent
            .post(self.url(path))
            .header("authorization", self.bearer());
        self.answer(request.send_json(body))
    }

    pub(crate) fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        let request = self
            .agent
            .put(self.url(path))
            .header("authorization", self.bearer());
        self.answer(request.send_json(body))
    }

    pub(crate) fn delete(&self, path: &str) -> Result<()> {
        let request = self
            .agent
            .delete(self.url(path))
            .header("authorization", self.bearer());
        self.answer(request.call())
    }

    /// Opens a stream to a VM. `endpoint` is `console`, `vnc` or `port/N`.
    pub(crate) fn stream(&self, vm: &str, endpoint: &str) -> Result<Stream> {
        let path = format!("/v1/vms/{}/{endpoint}", segment(vm));
        Ok(Stream::open(
            &self.credentials,
            &self.address,
            self.security,
            &path,
        )?)
    }

    pub(crate) fn status(&self) -> Result<ClusterStatus> {
        self.get("/v1/status")
    }

    /// Sends a request to one node: the named one, otherwise the one that has the disk in question, otherwise the one
    /// that this client talks to.
    pub(crate) fn command(&self, node: Option<&str>, request: &LocalRequest) -> Result<serde_json::Value> {
        let node = match node {
            Some(node) => node.to_owned(),
            None => node_for(self.status()?, request)?,
        };
        self.post(&format!("/v1/nodes/{}/command", segment(&node)), request)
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
pub(crate) fn segment(name: &str) -> String {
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
    fn a_flag_comes_before_the_environment_and_two_flags_are_refused() {
        let given = |api: bool, dir: bool, control: bool| NodeArgs {
            api: api.then(|| "h:1".into()),
            node_dir: dir.then(|| "d".into()),
            control: control.then(|| "s".into()),
        };
        let everything = |name: &str| Some(OsString::from(name));
        let named = |args: NodeArgs| args.named(everything).unwrap();
        assert_eq!(named(given(true, false, false)), Named::Api("h:1".into()));
        assert_eq!(named(given(false, true, false)), Named::Dir("d".into()));
        assert_eq!(named(given(false, false, true)), Named::Control("s".into()));
        assert_eq!(
            named(given(false, false, false)),
            Named::Api("UNIBODY_API".into())
        );
        let control = |name: &str| (name == "UNIBODY_CONTROL").then(|| OsString::from("s"));
        let named = given(false, false, false).named(control).unwrap();
        assert_eq!(named, Named::Control("s".into()));
        let two = given(true, false, true).named(everything).unwrap_err();
        assert!(two.to_string().contains("only one"), "{two}");
    }
}
