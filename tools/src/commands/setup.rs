//! `unibody setup`: asks for the settings of a new node, shows what `doctor` finds, then runs `disk format`, `node init` or `node join`, and `systemctl`.
//!
//! Invariants: nothing is changed before the last question is answered. A disk is formatted only after the answer `encrypt` or `erase`, and
//! never with `--force`. The end of the input is never taken for an answer.

use std::cell::Cell;
use std::io::{BufRead, IsTerminal, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal};
use unibody_client::Target;
use unibody_client::recovery::KeyExport;
use unibody_client::text::read_file;
use unibody_control::address::Address;
use unibody_control::cluster::check_web;
use unibody_control::disks::formatted_devices;
use unibody_control::ledger::RecoveryKey;
use unibody_control::trust::JoinToken;
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_state::{Refused, is_name};

use super::node;
use super::node::PORT;
use crate::daemon::node::join_token;
use crate::doctor::{self, Subject, look};
use crate::flags::node::{SYSTEM_DIR, client_of, is_here, local_address};
use crate::output::{self, Out};

/// Longest answer, bytes.
const ANSWER_BYTES_MAX: usize = 8192;

#[derive(clap::Args)]
pub(crate) struct WizardArgs {
    /// Directory for the node's configuration and state.
    #[arg(long, default_value = SYSTEM_DIR)]
    dir: String,
    /// The node only votes, so that two servers are highly available. It has no disks and VMs.
    #[arg(long)]
    witness: bool,
    /// A further address of this machine that serves only the web console and the API. At a terminal it is asked for.
    #[arg(long = "web-address", value_name = "ADDRESS", value_parser = node::web_address)]
    web: Vec<String>,
}

struct Disk {
    path: String,
    /// `None` if the disk is kept.
    format: Option<Format>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Encrypt,
    Erase,
}

/// Repeats a question until `parse` accepts the answer. An empty answer stands for `default`.
fn ask<T>(question: &str, default: &str, parse: impl Fn(&str) -> Result<T>) -> Result<T> {
    loop {
        match default {
            "" => write!(std::io::stderr(), "{question}: ")?,
            _ => write!(std::io::stderr(), "{question} [{default}]: ")?,
        }
        let mut line = String::new();
        let read = std::io::stdin()
            .lock()
            .take(ANSWER_BYTES_MAX as u64)
            .read_line(&mut line);
        match read.context("the answer can not be read: nothing was changed")? {
            0 => bail!("the input ended before the last question: nothing was changed"),
            ANSWER_BYTES_MAX => {
                bail!("an answer must be shorter than {ANSWER_BYTES_MAX} bytes: nothing was changed")
            }
            _ => {}
        }
        let answer = line.trim();
        match parse(if answer.is_empty() { default } else { answer }) {
            Ok(value) => return Ok(value),
            Err(error) => eprintln!("{error:#}"),
        }
    }
}

fn confirm(question: &str, default: &str) -> Result<bool> {
    ask(question, default, |answer| match answer.to_lowercase().as_str() {
        "y" | "yes" => Ok(true),
        "n" | "no" => Ok(false),
        _ => bail!("answer yes or no"),
    })
}

fn ask_address(token: Option<&JoinToken>) -> Result<String> {
    let own = look("hostname", &["--all-ip-addresses"]);
    eprintln!("Choose the fastest network between the nodes. This machine has: {own}");
    let seeds = token.map(|token| token.seeds.as_slice()).unwrap_or_default();
    let towards = seeds.iter().find_map(|seed| local_address(seed).ok());
    let is_private = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if ip.is_private());
    let private = own.split(' ').filter_map(|ip| ip.parse().ok()).find(is_private);
    let with_port = |ip| SocketAddr::new(ip, PORT).to_string();
    let default = towards.or(private).map(with_port).unwrap_or_default();
    ask("Address of this node", &default, |answer| {
        let address = answer.parse().map_or_else(|_| answer.to_owned(), with_port);
        address.parse::<Address>()?;
        ensure!(is_here(&address), "{address} is not an address of this machine");
        node::check_address(&address, &address, seeds)?;
        Ok(address)
    })
}

/// Only a person is asked, because scripts give a fixed list of answers.
fn ask_web(listen: &str, given: &[String]) -> Result<Vec<String>> {
    let checked = |web: Vec<String>| check_web(listen, &web).map(|()| web).map_err(anyhow::Error::msg);
    if !given.is_empty() || !std::io::stdin().is_terminal() {
        return checked(given.to_vec()).context("--web-address");
    }
    eprintln!(
        "If browsers are in another network than the nodes, a further address can serve only the web console and the API."
    );
    ask(
        "Address for the web console, or nothing for the same",
        "",
        |answer| {
            let words = answer.split([' ', ',']).filter(|word| !word.is_empty());
            checked(words.map(node::web_address).collect::<Result<_>>()?)
        },
    )
}

/// A path of a file or device that survives a reboot: its link in `links`, if there is one.
fn stable_path(given: &str, links: &Path) -> Result<PathBuf> {
    let real = std::fs::canonicalize(given).with_context(|| format!("{given} can not be used"))?;
    ensure!(
        !real.is_dir(),
        "{given} is a directory: name a block device or a file"
    );
    let entries = std::fs::read_dir(links).into_iter().flatten().flatten();
    let leads_there = |link: &PathBuf| link.canonicalize().is_ok_and(|target| target == real);
    Ok(entries
        .map(|entry| entry.path())
        .filter(leads_there)
        .min()
        .unwrap_or(real))
}

fn ask_disks() -> Result<Vec<Disk>> {
    eprintln!(
        "{}",
        look(
            "lsblk",
            &["--paths", "--output", "NAME,SIZE,MODEL,FSTYPE,MOUNTPOINT"]
        )
    );
    eprintln!(
        "A disk with a file system or partitions is refused. Erase it first with `unibody disk format --force`, and answer `keep`."
    );
    let mut disks: Vec<Disk> = Vec::new();
    loop {
        let path = ask("A disk for volumes, or nothing to go on", "", |answer| {
            if answer.is_empty() {
                return Ok(None);
            }
            let path = stable_path(answer, Path::new("/dev/disk/by-id"))?;
            let text = path.to_string_lossy().into_owned();
            let spec: DiskSpec = text.parse()?;
            let is_plain = matches!(spec.backend, Backend::Path(read) if read == path);
            ensure!(is_plain, "{text} would be read as a disk with options: rename it");
            ensure!(
                disks.iter().all(|disk| disk.path != text),
                "{answer} was named already"
            );
            Ok(Some(text))
        })?;
        let Some(path) = path else {
            return Ok(disks);
        };
        let question = format!(
            "{path}: erase all data and `encrypt` it (advised), `erase` it and encrypt it only if other disks are, `keep` what `unibody disk format` made, or `skip` it"
        );
        let format = ask(&question, "skip", |answer| match answer {
            "encrypt" => Ok(Some(Some(Format::Encrypt))),
            "erase" => Ok(Some(Some(Format::Erase))),
            "keep" => node::check_formatted(Path::new(&path)).map(|()| Some(None)),
            "skip" => Ok(None),
            _ => bail!("answer encrypt, erase, keep or skip"),
        })?;
        disks.extend(format.map(|format| Disk { path, format }));
    }
}

/// Runs a command line. Only its progress and errors are shown.
fn execute(words: &[&str], input: &str) -> Result<()> {
    let line = words.join(" ");
    let program = match words[0] {
        "unibody" => std::env::current_exe()?,
        other => other.into(),
    };
    let mut command = Command::new(program);
    command
        .args(&words[1..])
        // Without it `node init` comments on a line that is not shown.
        .args((words[1] == "node").then_some("--json"))
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut child = command
        .spawn()
        .with_context(|| format!("`{line}` can not be started"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A command that does not read its input has failed, which its status shows.
        stdin.write_all(input.as_bytes()).ok();
    }
    ensure!(
        child.wait()?.success(),
        "`{line}` failed. The commands before it are done: go on from there"
    );
    Ok(())
}

/// Exports the recovery key of a new cluster. A node that is not running yet runs meanwhile.
fn export_key(dir: &Path, is_running: bool) -> Result<String> {
    let export = || {
        anyhow::Ok(
            Target::Cluster(client_of(dir)?)
                .export_key(KeyExport::default())?
                .key
                .0,
        )
    };
    if is_running {
        return export();
    }
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["node", "run", "--dir"]).arg(dir);
    let mut node = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    // It prints a line when it is ready.
    let ready = node
        .stdout
        .as_mut()
        .context("its output is piped")?
        .read_exact(&mut [0]);
    let key = ready.context("the node has not started").and_then(|()| export());
    rustix::process::kill_process(Pid::from_child(&node), Signal::TERM)?;
    node.wait()?;
    key
}

/// Asks for the key, and becomes `cluster rescue`.
fn rescue(args: &WizardArgs, out: Out) -> Result<()> {
    let key = ask("File with the recovery key", "", |answer| {
        read_file(Path::new(answer))?
            .parse::<RecoveryKey>()
            .map_err(anyhow::Error::msg)?;
        Ok(answer.to_owned())
    })?;
    let words = ["cluster", "rescue", "--dir", &args.dir, "--key", &key];
    eprintln!("\n    unibody {}\n", words.join(" "));
    Err(Command::new(std::env::current_exe()?)
        .args(words)
        .args(out.json.then_some("--json"))
        .exec()
        .into())
}

pub(crate) fn run(args: &WizardArgs, out: Out) -> Result<()> {
    let dir = Path::new(&args.dir);
    let is_system = dir == Path::new(SYSTEM_DIR);
    check_machine(args, is_system)?;
    let question = "Token of the cluster to join, or nothing to create a cluster";
    let rescues = Cell::new(false);
    let token = ask(question, "", |answer| match answer {
        "rescue" => {
            rescues.set(true);
            Ok(None)
        }
        "" if args.witness => {
            bail!("a witness joins a cluster: `unibody node token` on a server prints the token")
        }
        "" => Ok(None),
        _ => answer.parse::<JoinToken>().map(Some).map_err(anyhow::Error::msg),
    })?;
    if rescues.get() {
        return rescue(args, out);
    }
    let name = ask("Name of this node", &node::host_name(), |answer| {
        ensure!(is_name(answer), Refused::Name(answer.to_owned()));
        Ok(answer.to_owned())
    })?;
    let address = ask_address(token.as_ref())?;
    let web = ask_web(&address, &args.web)?;
    let disks = if args.witness { Vec::new() } else { ask_disks()? };
    let subject = Subject {
        dir,
        config: None,
        is_witness: args.witness,
        disks: disks
            .iter()
            .map(|disk| disk.path.parse())
            .collect::<Result<_, _>>()?,
        peers: token.iter().flat_map(|token| token.seeds.clone()).collect(),
    };
    for finding in doctor::examine(&subject).iter().filter(|finding| finding.problem) {
        eprintln!("{finding}");
    }
    let has_unit = is_system && !look("systemctl", &["cat", "unibody.service"]).is_empty();
    let start = has_unit && confirm("Run the node now and at every boot?", "yes")?;

    let mut create = match token {
        Some(_) => vec!["unibody", "node", "join", "-"],
        None => vec!["unibody", "node", "init"],
    };
    create.extend([
        "--setup-only",
        "--dir",
        &args.dir,
        "--name",
        &name,
        "--listen",
        &address,
    ]);
    create.extend(web.iter().flat_map(|web| ["--web-address", web]));
    create.extend(disks.iter().flat_map(|disk| ["--disk", &disk.path]));
    create.extend(args.witness.then_some("--witness"));
    let encrypts = disks.iter().any(|disk| disk.format == Some(Format::Encrypt));
    let mut steps = Vec::from_iter(format_step(&disks, encrypts));
    steps.push(create);
    steps.extend(start.then(|| vec!["systemctl", "enable", "--now", "unibody"]));
    eprintln!("");
    steps.iter().for_each(|step| eprintln!("    {}", step.join(" ")));
    ensure!(confirm("Run these commands?", "no")?, "nothing was changed");
    // The token goes by the standard input, because every user of the machine can see a command line.
    let token = token.map(|token| token.to_string()).unwrap_or_default();
    steps.iter().try_for_each(|step| execute(step, &token))?;

    // Encrypted disks get no data before their key is out. Only a person is asked, because scripts give a fixed list of answers.
    let question = "Print the recovery key? It rescues the cluster from its data disks, and new disks are then encrypted.";
    let exports = token.is_empty() && (encrypts || start && output::confirm(question)?);
    let key = exports.then(|| export_key(dir, start)).transpose();
    let key = key.context("the node is set up, but has no recovery key: run `unibody cluster recovery-key > FILE` before you store data")?;
    tell_of_key(key.as_deref(), token.is_empty());
    let join = join_token(dir)?.to_string();
    let state = match start {
        true => "runs: see `unibody status`".to_owned(),
        false => format!(
            "is set up: `unibody node run --dir {}` runs it",
            unibody_state::shell_word(&args.dir)
        ),
    };
    let flag = if is_system {
        String::new()
    } else {
        format!(" --node-dir {}", args.dir)
    };
    let web = format!("https://{}/", web.first().unwrap_or(&address));
    // Scripts take the last word for the token.
    let text = format!(
        "node {name} {state}\nthe web console is at {web} and `unibody user create NAME --role admin{flag}` makes a login for it\n\
         for a day, other machines join by `unibody setup` with this token: {join}"
    );
    out.done(
        &text,
        &serde_json::json!({ "node": name, "address": address, "join": join, "running": start, "web": web, "recovery_key": key }),
    )
}

/// Refuses a directory that cannot get a node, and points out a disk that may need a rescue.
fn check_machine(args: &WizardArgs, is_system: bool) -> Result<()> {
    if is_system && !rustix::process::geteuid().is_root() {
        bail!("only root can set up a node in {SYSTEM_DIR}: use sudo, or name another directory with --dir");
    }
    if Path::new(&args.dir).join("node.json").exists() {
        bail!(
            "{0} has a node already: see `unibody status --node-dir {0}`",
            args.dir
        );
    }
    if let Some(device) = formatted_devices().first().filter(|_| !args.witness) {
        eprintln!(
            "{} is a data disk of Unibody. If its cluster has lost its system disks or its majority, answer `rescue`.",
            device.display()
        );
    }
    Ok(())
}

fn tell_of_key(key: Option<&str>, is_first_node: bool) {
    match key {
        Some(key) => eprintln!(
            "Keep this recovery key outside of the cluster. With a data disk it opens all data:\n\n{key}\n"
        ),
        None if is_first_node => eprintln!(
            "Once the node runs, `unibody cluster recovery-key > FILE` lets you recover from the loss of its system disk."
        ),
        None => {}
    }
}

/// The command that formats the disks which need it, if there are any.
fn format_step(disks: &[Disk], encrypts: bool) -> Option<Vec<&str>> {
    let erased = disks.iter().filter(|disk| disk.format.is_some());
    let erased = Vec::from_iter(erased.map(|disk| disk.path.as_str()));
    let flag = encrypts.then_some("--encrypt");
    (!erased.is_empty()).then(|| [&["unibody", "disk", "format"], &erased[..], flag.as_slice()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_named_by_its_stable_link() {
        let dir = tempfile::tempdir().unwrap();
        let [links, sda, sdb] =
            ["by-id", "sda", "sdb"].map(|name| dir.path().canonicalize().unwrap().join(name));
        std::fs::create_dir(&links).unwrap();
        std::fs::write(&sda, "").unwrap();
        std::fs::write(&sdb, "").unwrap();
        std::os::unix::fs::symlink("../sdb", links.join("serial")).unwrap();
        let stable = |path: &Path| stable_path(path.to_str().unwrap(), &links).unwrap();
        assert_eq!(stable(&sdb), links.join("serial"));
        assert_eq!(stable(&sda), sda);
    }
}
