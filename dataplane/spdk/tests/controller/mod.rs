//! SPDK's own NVMe/TCP target on the loopback: a real controller that needs no device, root or huge pages.
#![allow(dead_code, reason = "each test binary uses its part")]

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const NQN: &str = "nqn.2016-06.io.spdk:test";

/// A configuration of SPDK, from the calls of each subsystem.
pub(crate) fn config(subsystems: &[(&str, &[String])]) -> String {
    let subsystem = |(name, calls): &(&str, &[String])| {
        let calls: Vec<_> = calls
            .iter()
            .map(|call| format!(r#"{{"method": {call}}}"#))
            .collect();
        format!(r#"{{"subsystem": "{name}", "config": [{}]}}"#, calls.join(","))
    };
    let all: Vec<_> = subsystems.iter().map(subsystem).collect();
    format!(r#"{{"subsystems": [{}]}}"#, all.join(","))
}

pub(crate) struct Target {
    command: Command,
    process: Child,
    address: SocketAddr,
}

impl Target {
    /// A controller with so many bytes in memory. `None`, with a message, if there is no SPDK.
    pub(crate) fn start(dir: &Path, bytes: u64) -> Option<Self> {
        let Some((_, program)) = unibody_spdk::version().zip(std::env::var_os("UNIBODY_SPDK_TARGET")) else {
            eprintln!(
                "SKIPPED: SPDK or UNIBODY_SPDK_TARGET is missing, so no real NVMe controller was tested"
            );
            return None;
        };
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let (blocks, port) = (bytes / 512, address.port());
        let bdev = [format!(
            r#""bdev_malloc_create", "params": {{"name": "m", "block_size": 512, "num_blocks": {blocks}}}"#
        )];
        let place =
            format!(r#"{{"trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": "{port}"}}"#);
        let nvmf = [
            r#""nvmf_create_transport", "params": {"trtype": "TCP"}"#.into(),
            format!(r#""nvmf_create_subsystem", "params": {{"nqn": "{NQN}", "allow_any_host": true}}"#),
            format!(
                r#""nvmf_subsystem_add_ns", "params": {{"nqn": "{NQN}", "namespace": {{"bdev_name": "m"}}}}"#
            ),
            format!(
                r#""nvmf_subsystem_add_listener", "params": {{"nqn": "{NQN}", "listen_address": {place}}}"#
            ),
        ];
        std::fs::write(
            dir.join("target.json"),
            config(&[("bdev", &bdev), ("nvmf", &nvmf)]),
        )
        .unwrap();
        let mut command = Command::new(program);
        command.args([
            "--no-huge",
            "--no-pci",
            "--disable-cpumask-locks",
            "-s",
            "1536",
            "-c",
        ]);
        command
            .arg(dir.join("target.json"))
            .arg("-r")
            .arg(dir.join("target.sock"));
        let process = command.stdout(Stdio::null()).spawn().unwrap();
        Some(
            Target {
                command,
                process,
                address,
            }
            .listening(),
        )
    }

    fn listening(mut self) -> Self {
        while TcpStream::connect(self.address).is_err() {
            assert_eq!(self.process.try_wait().unwrap(), None, "the target has ended");
            std::thread::sleep(Duration::from_millis(50));
        }
        self
    }

    /// Kills the target, and starts an empty one at the same address.
    pub(crate) fn restart(mut self) -> Self {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        self.process = self.command.spawn().unwrap();
        self.listening()
    }

    /// What follows `spdk:`.
    pub(crate) fn name(&self) -> String {
        format!("tcp={}/{NQN}", self.address)
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}
