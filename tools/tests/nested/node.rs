//! In the machine: its node, the ways to the guest, and the guest's load.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use unibody_harness::{Owned, Signal, retry, run};

/// Time for each wait, by the machine's clock. The longest is for a boot.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);
/// Pause between two checks. The machine has one slow processor, which the guest needs.
const PAUSE: Duration = Duration::from_millis(100);
/// A changed host key is refused.
const SSH_OPTIONS: &str = "-F /dev/null -i key -o BatchMode=yes -o UserKnownHostsFile=known_hosts -o HostKeyAlias=web \
                           -o StrictHostKeyChecking=accept-new -o LogLevel=error";
const NODE_LOG: &str = "node.log";
const VMM_LOG: &str = "node/vms/web/vmm.log";
const SCREEN: &str = "screen";
const ROUNDS: &str = "rounds";
/// Two directories on the guest's first disk, and two on the added one.
const DIRECTORIES: &str = "/srv/a /srv/b /mnt/a /mnt/b";

/// The output of a command that must succeed.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    Ok(String::from_utf8_lossy(&run(command)?.stdout).trim().to_owned())
}

fn read(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// The last lines of a log, without the escape character.
pub(crate) fn tail(path: &Path) -> String {
    let text = read(path).replace(['\x1b', '\r'], "");
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(40)..].join("\n")
}

pub(crate) fn print_logs() {
    for log in [NODE_LOG, VMM_LOG, SCREEN, ROUNDS] {
        println!("--- {log}:\n{}", tail(Path::new(log)));
    }
}

/// Repeats `check` until it has a result or fails.
pub(crate) fn wait<T>(what: &str, mut check: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let outcome = retry(TIMEOUT, PAUSE, || check().transpose().ok_or(()));
    outcome.unwrap_or_else(|()| bail!("waited {TIMEOUT:?} for {what}"))
}

fn command(words: &str) -> Command {
    let mut command = Command::new("timeout");
    command.args([&TIMEOUT.as_secs().to_string(), "unibody"]);
    command.args(words.split_whitespace());
    command
}

pub(crate) fn unibody(words: &str) -> Result<String> {
    output(&mut command(words))
}

pub(crate) fn json(words: &str) -> Result<Value> {
    Ok(serde_json::from_str(&unibody(&format!("{words} --json"))?)?)
}

/// Runs a script in the guest as root.
pub(crate) fn ssh(script: &str) -> Result<String> {
    fs::write("script", script)?;
    let mut command = command(&format!("vm ssh web -- {SSH_OPTIONS} sudo sh -eu"));
    output(command.stdin(File::open("script")?)).with_context(|| script.to_owned())
}

/// The process of the node.
pub(crate) struct Node(Owned);

impl Node {
    /// Returns when the node is ready.
    pub(crate) fn start() -> Result<Self> {
        let mut command = Command::new("unibody");
        command.args(["node", "run", "--dir", "node"]);
        command.stdout(File::create("node.out")?);
        command.stderr(File::options().create(true).append(true).open(NODE_LOG)?);
        let mut node = Owned::new(command.spawn()?);
        wait("the node", || {
            ensure!(node.is_alive(), "the node has ended");
            Ok(read("node.out").contains("ready").then_some(()))
        })?;
        Ok(Node(node))
    }

    /// Ends the node with a signal, and starts it again after `meanwhile`.
    pub(crate) fn restart(&mut self, signal: Signal, meanwhile: impl FnOnce() -> Result<()>) -> Result<()> {
        ensure!(self.0.is_alive(), "the node has ended by itself");
        self.0.signal(signal);
        ensure!(self.0.wait(TIMEOUT).is_some(), "the node does not end");
        meanwhile()?;
        *self = Node::start()?;
        Ok(())
    }
}

/// Whether Cloud Hypervisor has given a disk up.
pub(crate) fn has_lost_disk() -> bool {
    read(VMM_LOG).contains("failed to reconnect")
}

/// Checks all files of the load. Returns its last complete round.
pub(crate) fn check_files() -> Result<u64> {
    Ok(ssh(&format!("python3 /srv/work.py check {DIRECTORIES}"))?.parse()?)
}

/// The guest's `work.py`. Its connection does not pass through the node.
pub(crate) struct Load(Owned);

impl Load {
    pub(crate) fn start() -> Result<Self> {
        let status = json("vm status web")?;
        let address = status["nics"][0]["address"].as_str().context("no address")?;
        let rounds = File::create(ROUNDS)?;
        let mut command = Command::new("ssh");
        command.args(SSH_OPTIONS.split_whitespace());
        command.args([
            "-n",
            "-l",
            "vm",
            address,
            "sudo python3 /srv/work.py write",
            DIRECTORIES,
        ]);
        Ok(Load(Owned::new(
            command.stdout(rounds.try_clone()?).stderr(rounds).spawn()?,
        )))
    }

    /// The last complete round that it has reported.
    fn round() -> Option<u64> {
        read(ROUNDS).rsplit('\n').nth(1)?.parse().ok()
    }

    /// Waits for a round that begins after this call, and returns it.
    pub(crate) fn progress(&mut self) -> Result<u64> {
        // One report may be on its way, and one round may have begun.
        let mut wanted = None;
        wait("the load", || {
            ensure!(self.0.is_alive(), "the load has ended");
            ensure!(!has_lost_disk(), "the guest has lost a disk");
            Ok(Load::round().filter(|round| *round >= *wanted.get_or_insert(round + 3)))
        })
    }

    /// Ends the load, and checks its files and the kernel's log. Returns the last round.
    pub(crate) fn stop(mut self) -> Result<u64> {
        ssh("touch /run/stop")?;
        ensure!(self.0.wait(TIMEOUT).is_some(), "the load does not end");
        let last = Load::round().context("the load has failed")?;
        ensure!(check_files()? == last, "files of round {last} are missing");
        let errors = ssh("rm /run/stop; dmesg | grep -E 'I/O error|EXT4-fs error|not a head' || true")?;
        ensure!(errors.is_empty(), "{errors}");
        Ok(last)
    }
}

/// A `unibody vm console`.
pub(crate) struct Console {
    process: Owned,
    keys: ChildStdin,
}

impl Console {
    pub(crate) fn open() -> Result<Self> {
        let screen = File::create(SCREEN)?;
        let mut command = Command::new("unibody");
        command.args(["vm", "console", "web"]).stdin(Stdio::piped());
        let mut process = command.stdout(screen.try_clone()?).stderr(screen).spawn()?;
        Ok(Console {
            keys: process.stdin.take().context("the console has no input")?,
            process: Owned::new(process),
        })
    }

    /// Everything that it has shown. After each new connection it repeats the guest's last output.
    pub(crate) fn screen(&mut self) -> Result<String> {
        ensure!(self.process.is_alive(), "`vm console` has ended");
        Ok(read(SCREEN))
    }

    pub(crate) fn expect(&mut self, text: &str) -> Result<()> {
        wait(&format!("{text:?} on the console"), || {
            Ok(self.screen()?.contains(text).then_some(()))
        })
    }

    pub(crate) fn type_line(&mut self, line: &str) -> Result<()> {
        Ok(write!(self.keys, "{line}\r")?)
    }
}
