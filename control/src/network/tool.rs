//! Runs `ip`, `nft` and the other programs of the machine. No shell is involved, and no file on a disk.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::thread::{CapabilitySet, capabilities};

/// A program that takes longer is killed.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two checks whether a program has ended.
const POLL: Duration = Duration::from_millis(5);

/// A program, and the Debian package that has it.
#[derive(Clone, Copy)]
pub(super) struct Tool(&'static str, &'static str);

pub(super) const BRIDGE: Tool = Tool("bridge", "iproute2");
pub(super) const DNSMASQ: Tool = Tool("dnsmasq", "dnsmasq-base");
pub(super) const ETHTOOL: Tool = Tool("ethtool", "ethtool");
pub(super) const FIREWALL_CMD: Tool = Tool("firewall-cmd", "firewalld");
pub(super) const IP: Tool = Tool("ip", "iproute2");
pub(super) const IPTABLES: Tool = Tool("iptables", "iptables");
pub(super) const MODPROBE: Tool = Tool("modprobe", "kmod");
pub(super) const NFT: Tool = Tool("nft", "nftables");
pub(super) const NMCLI: Tool = Tool("nmcli", "network-manager");
pub(super) const TC: Tool = Tool("tc", "iproute2");
pub(super) const WG: Tool = Tool("wg", "wireguard-tools");

impl Tool {
    /// The path of the program.
    pub(super) fn find(self) -> Result<PathBuf, String> {
        let Tool(name, package) = self;
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path)
            .filter(|dir| dir.is_absolute())
            .chain(["/usr/sbin", "/sbin", "/usr/bin"].map(PathBuf::from))
            .map(|dir| dir.join(name))
            .find(|path| path.is_file())
            .ok_or_else(|| format!("the program {name} is missing: install the package {package}"))
    }

    /// Runs the program, and returns its output.
    pub(super) fn run(self, arguments: &[&str]) -> Result<String, String> {
        self.feed(arguments, "")
    }

    /// Runs the program with this input, and returns its output.
    pub(super) fn feed(self, arguments: &[&str], input: &str) -> Result<String, String> {
        output(Command::new(self.find()?).args(arguments), input)
            .map_err(|error| format!("`{} {}` failed: {error}", self.0, arguments.join(" ")))
    }
}

/// Applies rules in one transaction.
pub(super) fn nft(rules: &str) -> Result<(), String> {
    NFT.feed(&["-f", "-"], rules).map(drop)
}

/// The text of a table, without what changes with the traffic: the elements of its sets, and their number.
pub(super) fn list_table(family: &str, name: &str) -> Result<String, String> {
    let listed = NFT.run(&["--terse", "list", "table", family, name])?;
    let lines = listed.lines().filter_map(|line| line.split("# count").next());
    Ok(lines.flat_map(|line| [line.trim_end(), "\n"]).collect())
}

/// Runs commands of `ip`, up to the first one that fails.
pub(super) fn ip(commands: &[String]) -> Result<(), String> {
    if commands.is_empty() {
        return Ok(());
    }
    let outcome = IP.feed(&["-batch", "-"], &(commands.join("\n") + "\n"));
    outcome.map(drop).map_err(|error| {
        let with_command = error.split_once("; Command failed -:").and_then(|(why, line)| {
            let command = commands.get(line.parse::<usize>().ok()?.checked_sub(1)?)?;
            Some(why.replacen("-batch -", command, 1))
        });
        with_command.unwrap_or(error)
    })
}

/// Checks that this process may change devices and rules.
pub(super) fn check_rights() -> Result<(), String> {
    match capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN)) {
        true => Ok(()),
        false => Err(
            "the node may not change the machine's network: run it as root, or create VMs with \
                      `--network none`"
                .into(),
        ),
    }
}

fn output(command: &mut Command, input: &str) -> io::Result<String> {
    // Files in memory cannot fill up like pipes, so one thread is enough.
    let file = || memfd_create("tool", MemfdFlags::CLOEXEC).map(File::from);
    let (mut stdin, stdout, stderr) = (file()?, file()?, file()?);
    stdin.write_all(input.as_bytes())?;
    stdin.rewind()?;
    let mut child = command
        .stdin(stdin)
        .stdout(stdout.try_clone()?)
        .stderr(stderr.try_clone()?)
        .spawn()?;
    let end = Instant::now() + TIMEOUT;
    let status = loop {
        match child.try_wait()? {
            Some(status) => break status,
            None if Instant::now() < end => std::thread::sleep(POLL),
            None => {
                child.kill()?;
                child.wait()?;
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    };
    if status.success() {
        return read(stdout);
    }
    let errors = read(stderr)?;
    let lines = errors.lines().map(str::trim).filter(|line| !line.is_empty());
    Err(io::Error::other(match &lines.take(2).collect::<Vec<_>>()[..] {
        [] => status.to_string(),
        lines => lines.join("; "),
    }))
}

fn read(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
