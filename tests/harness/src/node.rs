//! The process of one node.

use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::machine::core_flag;
use crate::process::Owned;
use crate::program::{fails, program, runs};
use crate::wait::retry;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A running node. It is killed when this is dropped.
pub struct Node {
    process: Owned,
    /// The arguments by which a command finds this node.
    address: [String; 2],
}

impl Node {
    /// Starts `unibody serve` and waits until it is ready.
    pub fn start(flags: &[&str]) -> Self {
        let after = |name: &str| flags.iter().skip_while(|flag| **flag != name).nth(1);
        let control = after("--control").map(ToString::to_string);
        let control = control.or_else(|| after("--state").map(|dir| format!("{dir}/control.sock")));
        let mut command = program();
        command.arg("serve").args(flags).args(core_flag(0, flags));
        let (node, line) = Node::spawn_command(command, ["--control", &control.unwrap_or_default()]);
        assert_eq!(line, "ready\n", "the node {flags:?} did not start");
        node
    }

    /// Starts a node with any command. `address` are the arguments by which other commands find it. Also returns the first
    /// line that it prints.
    pub fn spawn(arguments: &[&str], address: [&str; 2]) -> (Self, String) {
        let mut command = program();
        command.args(arguments);
        Node::spawn_command(command, address)
    }

    /// The same for a prepared command.
    pub fn spawn_command(mut command: Command, address: [&str; 2]) -> (Self, String) {
        let (process, mut lines) = Owned::spawn(&mut command);
        let line = lines.next().map_or_else(String::new, |line| line + "\n");
        let address = address.map(str::to_owned);
        (Node { process, address }, line)
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Ends the node with SIGTERM. Returns its exit status.
    pub fn terminate(mut self) -> Option<i32> {
        self.process.terminate(TIMEOUT).code()
    }

    /// Kills the node.
    pub fn kill(self) {}

    /// Runs a command for this node, which has to succeed.
    pub fn run(&self, arguments: &[&str]) -> String {
        runs(&[arguments, &self.address.each_ref().map(String::as_str)].concat())
    }

    /// Runs a command for this node, which has to succeed. Returns its warnings.
    pub fn warnings(&self, arguments: &[&str]) -> String {
        let output = program().args(arguments).args(&self.address).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Runs a command for this node, which has to fail. Returns its error.
    pub fn fails(&self, arguments: &[&str]) -> String {
        fails(&[arguments, &self.address.each_ref().map(String::as_str)].concat())
    }

    /// Runs a command for this node, which has to fail with an error that contains `why`.
    #[track_caller]
    pub fn refuses(&self, arguments: &[&str], why: &str) {
        let error = self.fails(arguments);
        assert!(error.contains(why), "{arguments:?} does not say {why:?}: {error}");
    }

    /// Runs a command with `--json`. It has to succeed.
    pub fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.run(&[arguments, &["--json"]].concat())).unwrap()
    }

    /// What `status --json` prints.
    pub fn status(&self) -> Value {
        self.json(&["status"])
    }

    /// Waits until all replicas of its volume are in sync.
    pub fn wait_until_healthy(&self) {
        self.wait("the volume is healthy", |status| {
            status["volumes"][0]["state"] == "healthy"
        });
    }

    /// Waits until `condition` is true for the node's status. `name` describes it in the panic after a timeout.
    pub fn wait(&self, name: &str, condition: impl Fn(&Value) -> bool) {
        let look = || {
            let status = self.status();
            if condition(&status) { Ok(()) } else { Err(status) }
        };
        if let Err(status) = retry(TIMEOUT, Duration::from_millis(100), look) {
            panic!("{name}: not within {} s: {status:#}", TIMEOUT.as_secs());
        }
    }
}
