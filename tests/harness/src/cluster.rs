//! A cluster of real processes: on loopback, or each on its own machine of a [`Net`].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use rustix::process::Signal;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;
use unibody_client::Client;
use unibody_vmm_adapter::{RuntimeRoot, find};

use crate::machine::{core_flag, free_address};
use crate::net::{Net, address};
use crate::process::Owned;
use crate::program::{Place, each, program, program_path, runs, stderr, stdout};
use crate::wait::{wait, wait_slowly};

/// Time for a cluster to heal, and for a node to end.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);
/// The exit status after a panic.
const PANICKED: i32 = 101;

/// How the nodes of a cluster are made.
pub struct Plan {
    /// The directory with the files of all nodes.
    pub place: Place,
    /// The machines of the nodes. Without it they are on loopback.
    pub net: Option<Net>,
    /// All nodes are on the first machine of `net`.
    pub is_shared: bool,
    /// The size of a disk.
    pub disk: &'static str,
    /// More flags for each node.
    pub flags: Vec<String>,
    /// The program, if it is not the one under test. A restarted node runs that.
    pub program: Option<PathBuf>,
}

impl Plan {
    /// Nodes on loopback with disks of 1 GiB and these flags.
    pub fn with(flags: &[&str]) -> Self {
        Plan {
            place: Place::new(),
            net: None,
            is_shared: false,
            disk: "1G",
            flags: flags.iter().map(ToString::to_string).collect(),
            program: None,
        }
    }

    /// Nodes on `net`. A dead one keeps its replicas for an hour.
    pub fn on(net: Net) -> Self {
        let net = Some(net);
        Plan {
            net,
            ..Plan::with(&["--out-after", "3600"])
        }
    }

    /// A cluster of so many nodes whose directories and disks are in the place already. None runs.
    pub fn stopped(self, nodes: usize) -> Cluster {
        Cluster {
            plan: self,
            nodes: (0..nodes).map(|_| None).collect(),
            stopped: None,
            clients: Mutex::default(),
            environment: Vec::new(),
        }
    }

    /// Starts the nodes and waits until the cluster is ready. The first `disks` nodes have a disk.
    pub fn start(self, nodes: usize, disks: usize) -> Cluster {
        let mut cluster = self.stopped(0);
        (1..=nodes).for_each(|node| cluster.join(node, node <= disks));
        wait_slowly(TIMEOUT, "disks, voters and the format are ready", || {
            let status = cluster.try_status(1)?;
            let count = |kind: &str, key: &str, value: &str| {
                each(&status[kind]).filter(|one| one[key] == value).count()
            };
            // The number of voters is always odd.
            let votes =
                count("nodes", "role", "leader") + count("nodes", "role", "voter") == nodes - (nodes + 1) % 2;
            let has_format = cluster.plan.program.is_some() || status["format"] == unibody_state::FORMAT;
            (votes && count("disks", "state", "online") == disks && has_format).then_some(())
        });
        if cluster.plan.net.is_some() && cluster.plan.program.is_none() {
            cluster.allow_plain_tunnel("default");
        }
        cluster
    }
}

/// Nodes `n1`, `n2` and so on. They and their VMs are killed when this is dropped.
pub struct Cluster {
    plan: Plan,
    nodes: Vec<Option<Owned>>,
    /// The node that is stopped by SIGSTOP, if there is one.
    stopped: Option<usize>,
    /// The connections of [`Cluster::poll_status`], by node.
    clients: Mutex<BTreeMap<usize, Client>>,
    /// Environment variables for nodes that are restarted.
    pub environment: Vec<(&'static str, &'static str)>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in 1..=self.nodes.len() {
            self.kill(node);
        }
        for node in 1..=self.nodes.len() {
            let root = self.runtime(node);
            for name in root.names().unwrap_or_default() {
                if let Ok(Some(vmm)) = find(&root, &name) {
                    vmm.kill(&name).ok();
                }
                root.remove_tpm(&name);
            }
            if std::thread::panicking() {
                eprintln!("--- n{node} said:\n{}", self.log(node));
            }
        }
    }
}

impl Cluster {
    /// The machines of the nodes.
    pub fn net(&self) -> &Net {
        self.plan.net.as_ref().expect("the cluster should be on a net")
    }

    /// Lets a NAT network span machines whose kernel lacks WireGuard.
    pub fn allow_plain_tunnel(&self, network: &str) {
        self.run(1, &["network", "set", network, "--plain-tunnel", "on"]);
    }

    /// The namespace of a node's machine.
    pub fn space(&self, node: usize) -> String {
        self.net().space(if self.plan.is_shared { 1 } else { node })
    }

    /// The path of a file in the directory of the cluster.
    pub fn str(&self, name: &str) -> String {
        self.plan.place.str(name)
    }

    /// The directory of a node.
    pub fn home(&self, node: usize) -> String {
        self.str(&format!("n{node}"))
    }

    /// Where a node listens.
    pub fn address(&self, node: usize) -> String {
        self.setting(node, "listen")
    }

    fn setting(&self, node: usize, key: &str) -> String {
        let config = fs::read(format!("{}/node.json", self.home(node))).unwrap();
        let config: Value = serde_json::from_slice(&config).unwrap();
        config[key].as_str().unwrap().to_owned()
    }

    /// The disk with which a node has joined.
    pub fn disk(&self, node: usize) -> String {
        self.str(&format!("d{node}.img"))
    }

    /// Runs a script in the directory of the cluster, which has to succeed. Returns its output.
    pub fn shell(&self, script: &str) -> String {
        crate::program::stdout(Command::new("sh").args(["-ec", script]).current_dir(self.str("")))
    }

    /// Formats another disk. Returns its path.
    pub fn new_disk(&self, name: &str, size: &str) -> String {
        self.plan.place.disk(name, size)
    }

    /// What a node has logged.
    pub fn log(&self, node: usize) -> String {
        fs::read_to_string(self.str(&format!("n{node}.log"))).unwrap_or_default()
    }

    /// The directory of a node's VMs.
    pub fn runtime(&self, node: usize) -> RuntimeRoot {
        RuntimeRoot::new(format!("{}/vms", self.home(node)))
    }

    /// A command of `program` on the machine of a node.
    fn on_machine(&self, node: usize, program: &Path) -> Command {
        if self.plan.net.is_none() {
            return Command::new(program);
        }
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.space(node)]).arg(program);
        command
    }

    /// A command for this node.
    pub fn command(&self, node: usize, arguments: &[&str]) -> Command {
        let mut command = self.on_machine(node, &program_path());
        command
            .args(arguments)
            .env("UNIBODY_NODE", self.home(node))
            .stdin(Stdio::null());
        command
    }

    /// The address and the token of a node's API.
    fn api(&self, node: usize) -> Option<(String, String)> {
        let token = self.try_run(node, &["node", "token", "--for-api", "--dir", &self.home(node)]);
        Some((self.setting(node, "address"), token.ok()?.trim().to_owned()))
    }

    /// Runs a command for this node, which has to succeed. Returns its output.
    pub fn run(&self, node: usize, arguments: &[&str]) -> String {
        stdout(&mut self.command(node, arguments))
    }

    /// Runs a command for this node. Returns its output.
    ///
    /// # Errors
    /// It fails. The message has its output.
    pub fn try_run(&self, node: usize, arguments: &[&str]) -> anyhow::Result<String> {
        Ok(String::from_utf8(
            crate::process::run(&mut self.command(node, arguments))?.stdout,
        )?)
    }

    /// Runs a command with `--json`, which has to succeed once the `awaited` refusal is over. Returns its output.
    #[track_caller]
    pub fn run_after(&self, node: usize, arguments: &[&str], awaited: &str) -> String {
        crate::refusal::when_accepted(&mut self.command(node, arguments), &[awaited]).unwrap()
    }

    /// Runs a command that has to fail. Returns its error.
    pub fn fails(&self, node: usize, arguments: &[&str]) -> String {
        stderr(&mut self.command(node, arguments))
    }

    /// Runs a command that has to fail with an error that contains `why`.
    #[track_caller]
    pub fn refuses(&self, node: usize, arguments: &[&str], why: &str) {
        let error = self.fails(node, arguments);
        assert!(error.contains(why), "{arguments:?} does not say {why:?}: {error}");
    }

    /// Runs a command with `--json`. It has to succeed.
    pub fn json(&self, node: usize, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.run(node, &[arguments, &["--json"]].concat())).unwrap()
    }

    /// Attaches a volume to a node. Returns its socket.
    pub fn attach(&self, node: usize, volume: &str) -> String {
        let socket = self.run(node, &["volume", "attach", volume, "--on", &format!("n{node}")]);
        socket.trim().to_owned()
    }

    /// Runs a command for this node in the background.
    pub fn begin(&self, node: usize, arguments: &[&str]) -> Child {
        self.command(node, arguments)
            .stdout(Stdio::null())
            .spawn()
            .unwrap()
    }

    /// Runs a command that uses the API at an address, as on a machine without a node. It has to succeed.
    pub fn far(&self, address: &str, arguments: &[&str]) -> String {
        let token = self.token(&["--for-api"]);
        stdout(
            program()
                .args(arguments)
                .args(["--api", address])
                .env("UNIBODY_TOKEN", token),
        )
    }

    /// The join token that the first node prints.
    pub fn token(&self, which: &[&str]) -> String {
        let home = self.home(1);
        let token = self.run(1, &[&["node", "token", "--dir", &home], which].concat());
        token.trim().to_owned()
    }

    /// The status of the cluster, from this node.
    pub fn status(&self, node: usize) -> Value {
        self.json(node, &["status"])
    }

    /// The same, if the node answers.
    pub fn try_status(&self, node: usize) -> Option<Value> {
        self.nodes[node - 1]
            .as_ref()
            .filter(|_| self.stopped != Some(node))?;
        self.poll_status(node)
    }

    /// Gets the status over a connection that is kept. A command for each look would take half a core.
    fn poll_status(&self, node: usize) -> Option<Value> {
        let space = self
            .plan
            .net
            .as_ref()
            .map(|_| format!("/run/netns/{}", self.space(node)));
        let ask = |client: Client| {
            let on_machine = || {
                if let Some(space) = &space {
                    move_into_link_name_space(
                        File::open(space).unwrap().as_fd(),
                        Some(LinkNameSpaceType::Network),
                    )
                    .unwrap();
                }
                client.status().ok()
            };
            let status = std::thread::scope(|scope| scope.spawn(on_machine).join().unwrap())?;
            self.clients.lock().unwrap().insert(node, client);
            serde_json::to_value(status).ok()
        };
        let kept = self.clients.lock().unwrap().remove(&node);
        // The node may have restarted, or have another address or token by now.
        kept.and_then(ask).or_else(|| {
            let (address, token) = self.api(node)?;
            ask(Client::new(&address, &token))
        })
    }

    /// The number of the leader, from the status of `node`.
    pub fn leader(&self, node: usize) -> Option<usize> {
        let status = self.try_status(node)?;
        let leader = status["nodes"]
            .as_array()?
            .iter()
            .find(|one| one["role"] == "leader")?;
        leader["name"].as_str()?.strip_prefix('n')?.parse().ok()
    }

    /// Waits for a status. The node has to answer all the time.
    pub fn wait(&self, node: usize, what: &str, is: impl Fn(&Value) -> bool) -> Value {
        wait(what, || {
            Some(self.poll_status(node).unwrap_or_else(|| self.status(node))).filter(&is)
        })
    }

    /// Waits until all copies are in sync.
    pub fn wait_whole(&self, node: usize) {
        self.wait(node, "everything is in sync", |status| {
            let mut volumes = status["volumes"].as_array().unwrap().iter();
            volumes.all(|volume| {
                volume["state"] == "healthy"
                    && volume["in_sync"] == volume["replicas"]
                    && volume["regions_to_heal"] == 0
            })
        });
    }

    /// The status of the first volume, with the highest generation that any node reports.
    pub fn volume(&self) -> Option<Value> {
        let reports = (1..=self.nodes.len()).filter_map(|node| self.try_status(node));
        reports
            .filter_map(|status| status["volumes"].as_array()?.first().cloned())
            .max_by_key(|volume| (volume["generation"].as_u64(), volume["socket"].is_string()))
    }

    /// Number of the node that owns that volume.
    pub fn owner(&self) -> Option<usize> {
        self.volume()?["owner"].as_str()?.strip_prefix('n')?.parse().ok()
    }

    /// Waits until all replicas of that volume are in sync and its owner serves it.
    pub fn wait_until_healthy(&self) {
        wait_slowly(TIMEOUT, "full redundancy is back", || {
            self.volume().filter(|volume| {
                volume["state"] == "healthy"
                    && volume["in_sync"] == volume["replicas"]
                    && volume["socket"].is_string()
            })
        });
    }

    /// The id of a node's first disk.
    pub fn disk_id(&self, node: usize) -> String {
        let status = self.status(1);
        let disk = each(&status["disks"]).find(|disk| disk["node"] == format!("n{node}"));
        disk.unwrap()["uuid"].as_str().unwrap().to_owned()
    }

    /// Removes a disk of a dead node, as soon as the cluster knows that the node is dead.
    pub fn remove_disk(&self, disk: &str) {
        self.run_after(1, &["disk", "remove", disk], "it is not known whether");
    }

    /// The command that runs a node, with its log.
    fn daemon(&self, node: usize, program: &Path) -> Command {
        let log = self.str(&format!("n{node}.log"));
        let mut command = self.on_machine(node, program);
        command.arg("node").envs(self.environment.iter().copied());
        command.stderr(File::options().create(true).append(true).open(log).unwrap());
        command
    }

    /// Creates the next node, with an empty disk if `disk` is true. The first node creates the cluster.
    pub fn join(&mut self, node: usize, disk: bool) {
        assert_eq!(node, self.nodes.len() + 1, "nodes join in order");
        self.nodes.push(None);
        let program = self.plan.program.clone().unwrap_or_else(program_path);
        let mut command = self.daemon(node, &program);
        if node == 1 {
            command.arg("init");
        } else if self.plan.net.is_some() {
            command.args(["join", &self.token(&[])]);
        } else {
            fs::write(self.str("token"), self.token(&[])).unwrap();
            command.args(["join", &self.str("token")]);
        }
        let listen = match self.plan.net {
            None => Some(free_address()),
            Some(_) if node == 1 || self.plan.is_shared => Some(format!("{}:{}", address(1), 7399 + node)),
            // A node that joins finds its address.
            Some(_) => None,
        };
        command.args(listen.map(|listen| format!("--listen={listen}")));
        if disk {
            stdout(Command::new(&program).args([
                "disk",
                "format",
                &self.disk(node),
                "--size",
                self.plan.disk,
            ]));
            command.args(["--disk", &self.disk(node)]);
        }
        let flags: Vec<&str> = self.plan.flags.iter().map(String::as_str).collect();
        command.args(["--dir", &self.home(node), "--name", &format!("n{node}")]);
        self.nodes[node - 1] = Some(Owned::ready(command.args(&flags).args(core_flag(node, &flags))));
    }

    /// Lets the next node join as a witness, on loopback.
    pub fn join_witness(&mut self) {
        let node = self.nodes.len() + 1;
        let mut command = self.daemon(node, &program_path());
        command.args(["join", &self.token(&[]), "--witness", "--listen", &free_address()]);
        command.args(["--dir", &self.home(node), "--name", &format!("n{node}")]);
        self.nodes.push(Some(Owned::ready(&mut command)));
    }

    /// Starts a node again that has ended, and waits until it is ready.
    pub fn restart(&mut self, node: usize) {
        self.restart_with(node, &program_path());
    }

    /// The same with another program.
    pub fn restart_with(&mut self, node: usize, program: &std::path::Path) {
        let mut command = self.daemon(node, program);
        self.nodes[node - 1] = Some(Owned::ready(command.args(["run", "--dir", &self.home(node)])));
    }

    /// Starts a node again without waiting, for a node that may be cut off or refused.
    pub fn launch(&mut self, node: usize) {
        self.launch_with(node, &program_path());
    }

    /// The same with another program.
    pub fn launch_with(&mut self, node: usize, program: &Path) {
        let mut command = self.daemon(node, program);
        command
            .args(["run", "--dir", &self.home(node)])
            .stdout(Stdio::null());
        self.nodes[node - 1] = Some(Owned::server(&mut command));
    }

    /// The process of a running node.
    pub fn process(&self, node: usize) -> &Owned {
        self.nodes[node - 1].as_ref().expect("the node should be running")
    }

    /// Whether a node's process runs.
    pub fn is_alive(&mut self, node: usize) -> bool {
        self.nodes[node - 1].as_mut().is_some_and(Owned::is_alive)
    }

    /// Kills a node. Its VMs still run.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node - 1] = None;
    }

    /// Waits until a node's process has ended by itself.
    pub fn wait_end(&mut self, node: usize) -> std::process::ExitStatus {
        let mut process = self.nodes[node - 1].take().expect("the node should be running");
        process.wait(TIMEOUT).expect("the node should end")
    }

    /// Stops a node's process with SIGSTOP.
    pub fn stop(&mut self, node: usize) {
        self.stopped = Some(node);
        self.process(node).signal(Signal::STOP);
    }

    /// Lets the process continue.
    pub fn resume(&mut self, node: usize) {
        self.process(node).signal(Signal::CONT);
        self.stopped = None;
    }

    /// Ends all nodes and checks their disks. The last owner may report that it ends as after a crash, since it has
    /// neither the other replicas nor a majority.
    pub fn end(mut self) {
        self.nodes
            .iter()
            .flatten()
            .for_each(|node| node.signal(Signal::TERM));
        for node in 1..=self.nodes.len() {
            if self.nodes[node - 1].is_some() {
                let status = self.wait_end(node);
                assert!(
                    status.code().is_some_and(|code| code != PANICKED),
                    "n{node} ended with {status}"
                );
                if Path::new(&self.disk(node)).exists() {
                    runs(&["disk", "verify", &self.disk(node)]);
                }
            }
        }
    }
}
