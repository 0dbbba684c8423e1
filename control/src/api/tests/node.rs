//! A node for tests of the API over HTTP.

use std::io::{BufRead, BufReader};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibody_client::connection::{Credentials, Security};
use unibody_state::{Command, Disk};

use super::fake_vms::FakeVms;
use crate::api::serve;
use crate::cluster::{AgentError, Member, MemberHandle, NodeConfig};
use crate::fixtures::{free_address, node_setup};
use crate::raft::{Cluster, Start};
use crate::trust::JoinToken;

/// A node with two disks in memory. Dropping it stops the node.
pub(super) struct Node {
    pub(super) dir: tempfile::TempDir,
    pub(super) address: String,
    pub(super) token: String,

    pub(super) handle: MemberHandle,
    pub(super) cluster: Arc<Cluster>,
    pub(super) pressure: Arc<unibody_dataplane::pace::Pressure>,
    pub(super) vms: Arc<FakeVms>,
    running: Option<JoinHandle<Result<(), AgentError>>>,
}

impl Node {
    pub(super) fn start() -> Self {
        Node::named("n1", None)
    }

    /// Starts another node in the cluster of this one.
    pub(super) fn second(&self) -> Self {
        Node::named(
            "n2",
            Some(JoinToken::new(
                self.cluster.keyring(),
                1,
                vec![self.address.clone()],
            )),
        )
    }

    fn named(name: &str, join: Option<JoinToken>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let address = free_address();
        let setup = node_setup(name, &address, &["mem:256M,domain=a", "mem:256M,domain=b"]);
        let config = NodeConfig::make(dir.path(), setup, join.as_ref()).unwrap();
        let start = join.map_or(Start::Init, |token| Start::Join(token.seeds));
        let token = config.api_token(dir.path());
        let vms = Arc::new(FakeVms::default());
        let mut agent = Member::start(dir.path(), config, &start, &[], vms.clone()).unwrap();
        serve(
            &mut agent,
            vms.clone(),
            &[("index.html", b"page"), ("app.js", b"code")],
        );
        let node = Node {
            dir,
            address,
            token,
            handle: agent.handle(),
            cluster: agent.cluster(),
            pressure: agent.pressure(),
            vms,
            running: Some(std::thread::spawn(move || agent.run().map(drop))),
        };
        node.wait_for_disks("the disks are in service", |disks| {
            disks
                .iter()
                .filter(|disk| disk["node"] == name && disk["state"] == "online")
                .count()
                == 2
        });
        node
    }

    /// Sends a request, and returns the status and the text of the answer.
    pub(super) fn ask(&self, method: &str, path: &str, token: &str, body: Option<&str>) -> (u16, String) {
        let agent: ureq::Agent = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .proxy(None)
            .build()
            .into();
        let request = ureq::http::Request::builder()
            .method(method)
            .uri(format!("http://{}{path}", self.address))
            .header("host", "localhost:1")
            .header("authorization", format!("Bearer {token}"))
            .header("content-type", "application/json");
        let mut answer = match body {
            Some(body) => agent.run(request.body(body.to_owned()).unwrap()),
            None => agent.run(request.body(()).unwrap()),
        }
        .unwrap();
        let text = answer.body_mut().read_to_string().unwrap();
        (answer.status().as_u16(), text)
    }

    /// Sends a request over TLS with further headers. The answer is null if it is not JSON.
    pub(super) fn ask_with(
        &self,
        token: &str,
        line: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> (u16, Value) {
        let (method, path) = line.split_once(' ').unwrap();
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .proxy(None)
            .build();
        let agent =
            Credentials::new(if token.is_empty() { &self.token } else { token }).agent(config, Security::Tls);
        let request = ureq::http::Request::builder()
            .method(method)
            .uri(format!("http://{}{path}", self.address))
            .header("authorization", format!("Bearer {token}"))
            .header("content-type", "application/json");
        let request = headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, *value));
        let mut answer = match body {
            Value::Null => agent.run(request.body(()).unwrap()),
            _ => agent.run(request.body(body.to_string()).unwrap()),
        }
        .unwrap();
        let is_json = answer.body().mime_type() == Some("application/json");
        (
            answer.status().as_u16(),
            if is_json {
                answer.body_mut().read_json().unwrap()
            } else {
                Value::Null
            },
        )
    }

    /// Sends a GET request, which has to succeed, and returns the answer.
    pub(super) fn get(&self, path: &str) -> Value {
        let (status, body) = self.ask("GET", path, &self.token, None);
        assert_eq!(status, 200, "{body}");
        serde_json::from_str(&body).unwrap()
    }

    /// Sends a request with a JSON body, and returns the status and the answer, which is null if it is not JSON.
    pub(super) fn send(&self, method: &str, path: &str, body: &Value) -> (u16, Value) {
        let (status, body) = self.ask(method, path, &self.token, Some(&body.to_string()));
        (status, serde_json::from_str(&body).unwrap_or(Value::Null))
    }

    /// Sends a request with a JSON body, which has to succeed.
    pub(super) fn done(&self, method: &str, path: &str, body: &Value) {
        let answer = self.send(method, path, body);
        assert!((200..300).contains(&answer.0), "{method} {path}: {answer:?}");
    }

    /// Sends a request without a body, and returns the status of the answer.
    pub(super) fn status_of(&self, method: &str, path: &str) -> u16 {
        self.ask(method, path, &self.token, None).0
    }

    /// Sends a POST request, which has to succeed.
    pub(super) fn post(&self, path: &str, body: Value) {
        self.done("POST", path, &body);
    }

    /// Sends a request for this node alone.
    pub(super) fn command(&self, request: Value) -> (u16, Value) {
        self.send("POST", "/v1/nodes/n1/command", &request)
    }

    pub(super) fn add_disk(&self, spec: &str) {
        let (status, answer) = self.command(json!({ "command": "disk-add", "spec": spec }));
        assert_eq!(status, 200, "{answer}");
    }

    /// Commits a command without the API.
    pub(super) fn propose(&self, command: Command) {
        self.cluster.propose(self.cluster.request(), &command).unwrap();
    }

    pub(super) fn first_disk(&self) -> Disk {
        *self.cluster.view().state.disks.keys().next().unwrap()
    }

    /// Waits until the node has ended, because it was removed.
    pub(super) fn wait_for_removal(&mut self) {
        assert!(self.running.take().unwrap().join().unwrap().is_err());
    }

    /// The lines of the stream of changes.
    pub(super) fn watch(&self) -> impl Iterator<Item = Value> + use<> {
        let request = ureq::get(format!("http://{}/v1/watch", self.address)).header("host", "localhost:1");
        let stream = request.header("authorization", format!("Bearer {}", self.token));
        let lines = BufReader::new(stream.call().unwrap().into_body().into_reader()).lines();
        lines.map(|line| serde_json::from_str(&line.unwrap()).unwrap())
    }

    /// [`Node::wait`] for the disks in the status.
    pub(super) fn wait_for_disks(&self, what: &str, is_so: impl Fn(&[Value]) -> bool) {
        self.wait(what, |status| is_so(status["disks"].as_array().unwrap()));
    }

    /// Waits until the status of the cluster satisfies a condition, at most 30 s.
    pub(super) fn wait(&self, what: &str, is_so: impl Fn(&Value) -> bool) {
        let end = Instant::now() + Duration::from_secs(30);
        loop {
            let status = self.get("/v1/status");
            if is_so(&status) {
                return;
            }
            assert!(Instant::now() < end, "not within 30 s: {what}: {status}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.handle.stop();
        let ended = self.running.take().map(JoinHandle::join);
        if let Some(ended) = ended.filter(|_| !std::thread::panicking()) {
            ended.unwrap().unwrap();
        }
    }
}
