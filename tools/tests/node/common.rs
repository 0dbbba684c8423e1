//! Runs the program and its nodes in a temporary directory.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The program under test. `UNIBODY_RELEASE` can name that of a release, to make its fixture.
pub(crate) fn program() -> Command {
    let release = std::env::var_os("UNIBODY_RELEASE");
    Command::new(release.unwrap_or_else(|| env!("CARGO_BIN_EXE_unibody").into()))
}

/// A directory that is removed at the end.
pub(crate) struct Place(tempfile::TempDir);

impl Place {
    pub(crate) fn new() -> Self {
        Place(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn str(&self, name: &str) -> String {
        self.path(name).to_str().unwrap().to_owned()
    }

    /// Formats a disk. Returns its path.
    pub(crate) fn disk(&self, name: &str, size: &str) -> String {
        let path = self.str(name);
        runs(&["disk", "format", &path, "--size", size]);
        path
    }

    /// Allows or prevents that the node writes its state: a directory blocks the path of the next version.
    pub(crate) fn state_can_be_written(&self, can: bool) {
        let next = self.path("state/state.new");
        if can {
            std::fs::remove_dir(&next).unwrap();
        } else {
            std::fs::remove_file(&next).ok();
            std::fs::create_dir(&next).unwrap();
            // With an incomplete line at the end, the node can not append changes and has to write the whole state.
            let changes = std::fs::OpenOptions::new()
                .append(true)
                .open(self.path("state/changes.jsonl"));
            changes.unwrap().write_all(b"{").unwrap();
        }
    }

    /// A `--volume` flag with a socket here.
    pub(crate) fn volume(&self, name: &str, options: &str) -> String {
        format!("{name},{options},socket={}", self.str(&format!("{name}.sock")))
    }
}

/// Runs the program.
pub(crate) fn output(arguments: &[&str]) -> Output {
    program().args(arguments).stdin(Stdio::null()).output().unwrap()
}

/// Runs a command that has to succeed. Returns its output.
pub(crate) fn runs(arguments: &[&str]) -> String {
    let output = output(arguments);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{arguments:?}: {}\n{errors}",
        output.status
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command in the directory of a place. It has to succeed.
pub(crate) fn runs_in(place: &Place, arguments: &[&str]) -> String {
    let mut command = program();
    let output = command
        .args(arguments)
        .current_dir(place.0.path())
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

/// Fills the first 16 MiB of a volume.
pub(crate) fn fill(socket: &str, seed: &str) {
    stamps(socket, "--fill", seed);
}

/// Reads the first 16 MiB of a volume, and checks that they were filled with this seed.
pub(crate) fn verify(socket: &str, seed: &str) {
    stamps(socket, "--verify-only", seed);
}

fn stamps(socket: &str, mode: &str, seed: &str) {
    runs(&[
        "bench", socket, mode, "--seed", seed, "--bs", "64K", "--size", "16M",
    ]);
}

/// Runs a command that has to fail. Returns its error.
pub(crate) fn fails(arguments: &[&str]) -> String {
    let output = output(arguments);
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{arguments:?} should have failed");
    assert!(!errors.contains("panicked"), "{arguments:?}: {errors}");
    errors
}

/// A running node. It is killed when this is dropped.
pub(crate) struct Node {
    child: Child,
    /// The arguments by which a command finds this node.
    address: [String; 2],
}

impl Drop for Node {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

impl Node {
    /// Starts `unibody serve` and waits until it is ready.
    pub(crate) fn start(flags: &[&str]) -> Self {
        let after = |name: &str| {
            flags
                .iter()
                .position(|flag| *flag == name)
                .map(|at| flags[at + 1].to_owned())
        };
        let control =
            after("--control").or_else(|| after("--state").map(|dir| format!("{dir}/control.sock")));
        let (node, line) = Node::spawn(
            &[&["serve"], flags].concat(),
            ["--control", &control.unwrap_or_default()],
        );
        assert_eq!(line, "ready\n", "the node {flags:?} did not start");
        node
    }

    /// Starts a node with any command. `address` are the arguments by which other commands find it. Also returns the first
    /// line that it prints.
    pub(crate) fn spawn(arguments: &[&str], address: [&str; 2]) -> (Self, String) {
        let mut command = program();
        command.args(arguments);
        Node::spawn_command(command, address)
    }

    /// The same for a prepared command.
    pub(crate) fn spawn_command(mut command: Command, address: [&str; 2]) -> (Self, String) {
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        let address = address.map(str::to_owned);
        (Node { child, address }, line)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Ends the node with SIGTERM. Returns its exit status.
    pub(crate) fn terminate(mut self) -> Option<i32> {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        let end = Instant::now() + TIMEOUT;
        while Instant::now() < end {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status.code();
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("the node did not end");
    }

    /// Kills the node.
    pub(crate) fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Runs a command for this node, which has to succeed.
    pub(crate) fn run(&self, arguments: &[&str]) -> String {
        runs(&[arguments, &self.address.each_ref().map(String::as_str)].concat())
    }

    /// Runs a command for this node, which has to fail. Returns its error.
    pub(crate) fn fails(&self, arguments: &[&str]) -> String {
        fails(&[arguments, &self.address.each_ref().map(String::as_str)].concat())
    }

    pub(crate) fn status(&self) -> serde_json::Value {
        serde_json::from_str(&self.run(&["status", "--json"])).unwrap()
    }

    /// Waits until all replicas of its volume are in sync.
    pub(crate) fn wait_until_healthy(&self) {
        self.wait("the volume is healthy", |status| {
            status["volumes"][0]["state"] == "healthy"
        });
    }

    /// Waits until `condition` is true for the node's status. `name` describes it in the panic after a timeout.
    pub(crate) fn wait(&self, name: &str, condition: impl Fn(&serde_json::Value) -> bool) {
        let end = Instant::now() + TIMEOUT;
        loop {
            let status = self.status();
            if condition(&status) {
                return;
            }
            assert!(
                Instant::now() < end,
                "{name}: not within {} s: {status:#}",
                TIMEOUT.as_secs()
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Disks, the state directory of a node, and the socket of its volume `v`.
pub(crate) struct Scene {
    pub(crate) place: Place,
    pub(crate) disks: [String; 3],
    pub(crate) state: String,
    pub(crate) socket: String,
}

impl Scene {
    pub(crate) fn new() -> Self {
        let place = Place::new();
        let disks = ["a.img", "b.img", "c.img"].map(|name| place.disk(name, "256M"));
        let [state, socket] = ["state", "v.sock"].map(|name| place.str(name));
        Scene {
            place,
            disks,
            state,
            socket,
        }
    }

    /// Starts the node with these disks and further flags.
    pub(crate) fn start_with(&self, disks: &[usize], more: &[&str]) -> Node {
        let mut flags = vec!["--state", &self.state];
        for &disk in disks {
            flags.extend(["--disk", &self.disks[disk]]);
        }
        flags.extend(more);
        Node::start(&flags)
    }

    /// Starts the node with some of the disks.
    pub(crate) fn start(&self, disks: &[usize]) -> Node {
        self.start_with(disks, &[])
    }

    /// Starts the node with these disks, and creates the volume with two copies.
    pub(crate) fn begin(&self, disks: &[usize]) -> Node {
        let node = self.start(disks);
        node.run(&["volume", "create", "v", "--size", "64M", "--socket", &self.socket]);
        node
    }

    pub(crate) fn fill(&self, seed: &str) {
        fill(&self.socket, seed);
    }

    pub(crate) fn verify(&self, seed: &str) {
        verify(&self.socket, seed);
    }
}
