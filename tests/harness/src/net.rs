//! A network of machines for tests: network namespaces on a common bridge, each with its own address.

use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::machine::skip;

/// The network. It is removed when this is dropped.
pub struct Net {
    name: String,
    machines: usize,
}

/// Runs a command whose words are separated by spaces, and returns its output.
pub fn run(command: &str) -> Result<String, String> {
    let words: Vec<&str> = command.split(' ').collect();
    let output = Command::new(words[0]).args(&words[1..]).output();
    let output = output.map_err(|error| format!("{command}: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!("{command}: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

impl Net {
    /// Creates a network with this number of machines. If that is not allowed, or `ip` or `nft` is missing, prints that
    /// the test is skipped and returns `None`.
    pub fn new(machines: usize) -> Option<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let net = Net {
            name: format!("ub{}-{number}", std::process::id()),
            machines,
        };
        // A killed test with the same process id may have left its namespaces.
        net.delete();
        if let Err(error) = run("nft --version").and_then(|_| run(&format!("ip netns add {}", net.space(0))))
        {
            skip(format!("it needs root, iproute2 and nftables: {error}"));
            return None;
        }
        net.create().expect("the network should be set up");
        Some(net)
    }

    fn delete(&self) {
        (0..=self.machines).for_each(|machine| delete_space(&self.space(machine)));
    }

    fn create(&self) -> Result<(), String> {
        let middle = self.space(0);
        run(&format!("ip -n {middle} link add name hub type bridge"))?;
        run(&format!("ip -n {middle} link set dev hub up"))?;
        for machine in 1..=self.machines {
            let space = self.space(machine);
            run(&format!("ip netns add {space}"))?;
            run(&format!(
                "ip -n {space} link add name eth0 type veth peer name p{machine} netns {middle}"
            ))?;
            run(&format!("ip -n {middle} link set dev p{machine} master hub up"))?;
            run(&format!(
                "ip -n {space} addr add {}/24 dev eth0",
                address(machine)
            ))?;
            run(&format!("ip -n {space} link set dev eth0 up"))?;
            run(&format!("ip -n {space} link set dev lo up"))?;
            let nft = format!("ip netns exec {space} nft");
            run(&format!("{nft} add table inet cut"))?;
            run(&format!(
                "{nft} add chain inet cut in {{ type filter hook input priority 0 ; }}"
            ))?;
        }
        Ok(())
    }

    /// Name of a machine's namespace.
    pub fn space(&self, machine: usize) -> String {
        format!("{}-{machine}", self.name)
    }

    /// Drops everything that one machine sends to another.
    pub fn cut(&self, from: usize, to: usize) {
        self.filter(to, &format!("ip saddr {} drop", address(from)));
    }

    /// Drops everything between a machine and some others, in both directions.
    pub fn isolate(&self, machine: usize, others: impl IntoIterator<Item = usize>) {
        for other in others.into_iter().filter(|&other| other != machine) {
            self.cut(machine, other);
            self.cut(other, machine);
        }
    }

    /// Adds a rule of nftables for the packets that a machine receives.
    pub fn filter(&self, machine: usize, rule: &str) {
        let space = self.space(machine);
        run(&format!("ip netns exec {space} nft add rule inet cut in {rule}")).unwrap();
    }

    /// Connects all machines again.
    pub fn reconnect(&self) {
        for machine in 1..=self.machines {
            run(&format!(
                "ip netns exec {} nft flush chain inet cut in",
                self.space(machine)
            ))
            .unwrap();
        }
    }
}

/// The address of a machine.
pub fn address(machine: usize) -> String {
    format!("10.77.0.{machine}")
}

impl Drop for Net {
    fn drop(&mut self) {
        self.delete();
    }
}

/// Deletes a namespace of a test if it exists, with the `dnsmasq` that outlives its nodes, and the files of that.
pub fn delete_space(space: &str) {
    let Ok(file) = std::fs::metadata(format!("/run/netns/{space}")) else {
        return;
    };
    for pid in run(&format!("ip netns pids {space}")).unwrap_or_default().lines() {
        run(&format!("kill -KILL {pid}")).ok();
    }
    let prefix = format!("{}-", file.ino());
    for entry in std::fs::read_dir("/run/unibody-net")
        .into_iter()
        .flatten()
        .flatten()
    {
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            std::fs::remove_dir_all(entry.path()).ok();
        }
    }
    run(&format!("ip netns del {space}")).ok();
}
