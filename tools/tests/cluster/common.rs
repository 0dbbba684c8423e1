//! Nodes as real processes, each on its own machine of a test network ([`Net`]).

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use unibody_vmm_adapter::{Process, RuntimeRoot, find};

use crate::cluster::net::{Net, address};

const PROGRAM: &str = env!("CARGO_BIN_EXE_unibody");
const TIMEOUT: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(50);

/// Nodes `n1`, `n2` and so on.
pub(crate) struct Cluster {
    dir: tempfile::TempDir,
    pub(crate) net: Net,
    children: Vec<Option<Child>>,
    /// The node that is stopped by SIGSTOP, if there is one.
    stopped: Option<usize>,
    /// All nodes are on the first machine.
    is_shared: bool,
}

/// Waits until `condition` is true. `name` describes it in the panic after a timeout.
pub(crate) fn wait_until(name: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < end, "not within {} s: {name}", TIMEOUT.as_secs());
        std::thread::sleep(PAUSE);
    }
}

impl Cluster {
    /// Starts a node on each machine. The first `disks` nodes have a disk.
    pub(crate) fn start(net: Net, nodes: usize, disks: usize) -> Self {
        Self::start_on(net, nodes, disks, false)
    }

    /// Starts nodes without disks, all on the first machine.
    pub(crate) fn start_shared(net: Net, nodes: usize) -> Self {
        Self::start_on(net, nodes, 0, true)
    }

    fn start_on(net: Net, nodes: usize, disks: usize, is_shared: bool) -> Self {
        let mut cluster = Cluster {
            dir: tempfile::tempdir().unwrap(),
            net,
            children: Vec::new(),
            stopped: None,
            is_shared,
        };
        for node in 1..=nodes {
            cluster.children.push(None);
            cluster.join(node, node <= disks);
        }
        wait_until("all nodes and disks are there", || {
            let Some(status) = cluster.status(1) else {
                return false;
            };
            let votes = |node: &Value| matches!(node["role"].as_str(), Some("leader" | "voter"));
            let online = |disk: &Value| disk["state"] == "online";
            status["nodes"]
                .as_array()
                .unwrap()
                .iter()
                .filter(|node| votes(node))
                .count()
                == nodes
                && status["disks"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .filter(|disk| online(disk))
                    .count()
                    == disks
        });
        cluster
    }

    /// The namespace of a node's machine.
    pub(crate) fn space(&self, node: usize) -> String {
        self.net.space(if self.is_shared { 1 } else { node })
    }

    /// The path of a file in the directory of the test.
    pub(crate) fn str(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    pub(crate) fn home(&self, node: usize) -> String {
        self.str(&format!("n{node}"))
    }

    pub(crate) fn disk(&self, node: usize) -> String {
        self.str(&format!("d{node}.img"))
    }

    fn command(&self, node: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.space(node), PROGRAM])
            .args(arguments)
            .stdin(Stdio::null());
        command
    }

    fn output(&self, node: usize, arguments: &[&str]) -> Output {
        self.command(node, arguments).output().unwrap()
    }

    /// Runs a command for a node on its machine. It has to succeed.
    pub(crate) fn run(&self, node: usize, arguments: &[&str]) -> String {
        let home = self.home(node);
        let output = self.output(node, &[arguments, &["--node-dir", &home]].concat());
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {error}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Runs a command that has to fail, and returns its error.
    pub(crate) fn fails(&self, node: usize, arguments: &[&str]) -> String {
        let output = self.output(node, &[arguments, &["--node-dir", &self.home(node)]].concat());
        assert!(!output.status.success(), "{arguments:?} succeeded");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Starts a VM on a node. A slow node may not say in time whether it can run the VM, and is then asked again.
    pub(crate) fn start_vm(&self, node: usize, name: &str) -> Result<(), String> {
        let (on, home, mut outcome) = (format!("n{node}"), self.home(node), Ok(()));
        wait_until("the node says whether it can run the VM", || {
            let output = self.output(node, &["vm", "start", name, "--on", &on, "--node-dir", &home]);
            let error = String::from_utf8_lossy(&output.stderr);
            outcome = output.status.success().then_some(()).ok_or(error.to_string());
            outcome.is_ok() || !error.contains("has not answered whether")
        });
        outcome
    }

    /// Removes a disk of a dead node, as soon as the cluster knows that the node is dead.
    pub(crate) fn remove_disk(&self, disk: &str) {
        let home = self.home(1);
        wait_until("the disk of the lost node can be removed", || {
            let output = self.output(1, &["disk", "remove", disk, "--node-dir", &home]);
            output.status.success()
        });
    }

    /// The status of the cluster from one node, if it answers.
    pub(crate) fn status(&self, node: usize) -> Option<Value> {
        self.children[node - 1]
            .as_ref()
            .filter(|_| self.stopped != Some(node))?;
        let home = self.home(node);
        let output = self.output(node, &["status", "--json", "--node-dir", &home]);
        let status: Value = serde_json::from_slice(&output.stdout).ok()?;
        status["error"].is_null().then_some(status)
    }

    /// The status of the volume with the highest generation that any node reports.
    pub(crate) fn volume(&self) -> Option<Value> {
        let reports = (1..=self.children.len()).filter_map(|node| self.status(node));
        reports
            .filter_map(|status| status["volumes"].as_array()?.first().cloned())
            .max_by_key(|volume| (volume["generation"].as_u64(), volume["socket"].is_string()))
    }

    /// Number of the node that owns the volume.
    pub(crate) fn owner(&self) -> Option<usize> {
        let volume = self.volume()?;
        volume["owner"].as_str()?.strip_prefix('n')?.parse().ok()
    }

    fn spawn(&mut self, node: usize, arguments: &[&str]) {
        let log = self.str(&format!("n{node}.log"));
        let log = File::options().create(true).append(true).open(log).unwrap();
        let child = self
            .command(node, arguments)
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.children[node - 1] = Some(child);
    }

    /// Creates a node, with an empty disk if `disk` is true. The first node creates the cluster.
    pub(crate) fn join(&mut self, node: usize, disk: bool) {
        if node > self.children.len() {
            self.children.push(None);
        }
        let (home, path, name) = (self.home(node), self.disk(node), format!("n{node}"));
        let listen = format!("{}:7400", address(node));
        let mut arguments = vec!["node"];
        let token;
        match node {
            1 => arguments.extend(["init", "--listen", &listen]),
            // The command that the first node prints works on every machine.
            _ => {
                wait_until("the first node has a token", || {
                    Path::new(&self.home(1)).join("cluster.redb").exists()
                });
                let output = self.output(1, &["node", "token", "--dir", &self.home(1)]);
                token = String::from_utf8(output.stdout).unwrap();
                arguments.extend(["join", token.trim()]);
            }
        }
        let beside = format!("{}:{}", address(1), 7400 + node);
        if self.is_shared && node > 1 {
            arguments.extend(["--listen", &beside]);
        }
        arguments.extend(["--dir", &home, "--name", &name, "--out-after", "3600"]);
        if disk {
            let made = self.output(node, &["disk", "format", &path, "--size", "1G"]);
            assert!(made.status.success());
            arguments.extend(["--disk", &path]);
        }
        self.spawn(node, &arguments);
    }

    /// Restarts a node.
    pub(crate) fn restart(&mut self, node: usize) {
        let home = self.home(node);
        self.spawn(node, &["node", "run", "--dir", &home]);
    }

    pub(crate) fn kill(&mut self, node: usize) {
        if let Some(mut child) = self.children[node - 1].take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Waits until a node's process has ended by itself.
    pub(crate) fn wait_end(&mut self, node: usize) {
        let child = self.children[node - 1]
            .as_mut()
            .expect("the node should be running");
        wait_until("the process ends", || child.try_wait().unwrap().is_some());
        self.children[node - 1] = None;
    }

    fn runtime(&self, node: usize) -> RuntimeRoot {
        RuntimeRoot::new(format!("{}/vms", self.home(node)))
    }

    /// The process of a VM on a node, if it runs.
    pub(crate) fn vmm(&self, node: usize, name: &str) -> Option<Process> {
        let running = self.runtime(node).running(name).unwrap();
        running.map(|state| state.process)
    }

    /// Stops a node's process with SIGSTOP.
    pub(crate) fn stop(&mut self, node: usize) {
        self.stopped = Some(node);
        self.signal(node, "-STOP");
    }

    /// Lets the process continue.
    pub(crate) fn resume(&mut self, node: usize) {
        self.signal(node, "-CONT");
        self.stopped = None;
    }

    pub(crate) fn signal(&self, node: usize, signal: &str) {
        let child = self.children[node - 1]
            .as_ref()
            .expect("the node should be running");
        let sent = Command::new("kill")
            .args([signal, &child.id().to_string()])
            .status();
        assert!(sent.unwrap().success());
    }

    /// Waits until all replicas of the volume are in sync and its owner serves it.
    pub(crate) fn wait_until_healthy(&self) {
        wait_until("full redundancy is back", || {
            self.volume().is_some_and(|volume| {
                volume["state"] == "healthy"
                    && volume["in_sync"] == volume["replicas"]
                    && volume["socket"].is_string()
            })
        });
    }

    /// Ends all nodes and checks their disks. The last owner may report that it ends as after a crash, since it has
    /// neither the other replicas nor a majority.
    pub(crate) fn end(mut self) {
        let running: Vec<usize> = (1..=self.children.len())
            .filter(|node| self.children[node - 1].is_some())
            .collect();
        for &node in &running {
            self.signal(node, "-TERM");
        }
        for &node in &running {
            let mut child = self.children[node - 1].take().unwrap();
            let status = child.wait().unwrap();
            assert!(status.code().is_some(), "n{node} ended with {status}");
            let disk = self.disk(node);
            if Path::new(&disk).exists() {
                let checked = self.output(node, &["disk", "check", &disk]);
                let report = String::from_utf8_lossy(&checked.stdout);
                assert!(checked.status.success(), "n{node}: {report}");
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in 1..=self.children.len() {
            self.kill(node);
            let root = self.runtime(node);
            for name in root.names().unwrap_or_default() {
                if let Ok(Some(vmm)) = find(&root, &name) {
                    vmm.kill(&name).ok();
                }
            }
            if std::thread::panicking() {
                let log = std::fs::read_to_string(self.str(&format!("n{node}.log"))).unwrap_or_default();
                eprintln!("--- log of n{node}:\n{log}");
            }
        }
    }
}
