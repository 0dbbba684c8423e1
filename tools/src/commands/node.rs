//! `unibody node`: founds and joins clusters, runs nodes, and lists, drains and removes them.

use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::text;
use unibody_client::text::whole_path;
use unibody_control::address::Address;
use unibody_control::cluster::{Formats, NodeConfig, NodeSetup, check_web};
use unibody_control::raft::Start;
use unibody_control::trust::{JOIN_TOKEN_HOURS, JoinToken};
use unibody_dataplane::disk::open::OpenDisk;
use unibody_dataplane::disk::spec::{Backend, DiskSpec};
use unibody_state::{Refused, is_name};

use super::drain::wait_empty;
use super::node_vms;
use crate::daemon::log::LogArgs;
use crate::daemon::node::{MOVE, Run, join_token, reaches_far, run_node};
use crate::flags::node::{NODE_DIR, NodeArgs, SYSTEM_DIR, is_here, local_address};
use crate::flags::{SECONDS_MAX, whole_disk_path};
use crate::machine::Machine;
use crate::output;
use crate::output::{Out, parse_size};

/// The default port of a node.
pub(crate) const PORT: u16 = 7400;
/// Seconds that guests have by default when their machine shuts down.
const SHUTDOWN_SECONDS: u64 = 60;
/// Length of the longest path of a node's directory, bytes. The path of a socket in it, `volumes/v.sock`, has to fit
/// into 107 bytes.
const DIRECTORY_BYTES_MAX: usize = 92;
/// The default of `--out-after`.
pub(super) const OUT_AFTER_SECONDS: u64 = 1800;
/// The unit that the package installs.
pub(super) const PACKAGED_UNIT: &str = "/usr/lib/systemd/system/unibody.service";

fn first_run(start: Start, setup_only: bool) -> Run {
    Run {
        start,
        setup_only,
        shutdown_seconds: SHUTDOWN_SECONDS,
        is_in_place: false,
        upgrade_without: Vec::new(),
    }
}

#[derive(Subcommand)]
pub(crate) enum NodeCommand {
    /// Create a cluster with this machine as its first node, and run the node in the foreground.
    Init {
        /// Has no effect, since every cluster accepts tokens only over TLS.
        #[arg(long, hide = true)]
        tls_only: bool,
        #[command(flatten)]
        setup: SetupArgs,
    },
    /// Join a cluster as a new node, and run the node in the foreground.
    Join {
        /// The token that `node init` and `node token` print, a file with it, or `-` to read it from the standard
        /// input. Every user of the machine can see the command line.
        token: String,
        /// The node only votes, so that two servers are highly available. It has no disks and VMs, and needs little.
        #[arg(long, conflicts_with_all = ["disks", "memory", "cores", "cache", "faults"])]
        witness: bool,
        #[command(flatten)]
        setup: SetupArgs,
    },
    /// Run an existing node in the foreground.
    Run {
        /// Its directory [default: the first of ./node and /var/lib/unibody that has a node].
        #[arg(long, default_value = existing_dir(), hide_default_value = true)]
        dir: PathBuf,
        /// Under systemd: the time that guests have to shut down when the machine shuts down. Then they are killed.
        #[arg(long, value_name = "TIME", env = "UNIBODY_SHUTDOWN_TIMEOUT", default_value_t = SHUTDOWN_SECONDS)]
        #[arg(value_parser = crate::flags::time::seconds_in(0..=SECONDS_MAX))]
        shutdown_timeout: u64,
        /// In an upgrade from a release before 0.5.0: do not wait for these nodes, which are lost. The upgrade cannot be undone then.
        #[arg(
            long,
            value_name = "NODE",
            env = "UNIBODY_UPGRADE_WITHOUT",
            value_delimiter = ','
        )]
        upgrade_without: Vec<String>,
        /// Take over from the last process, which has left its exports in the standard input.
        #[arg(long, hide = true)]
        in_place: bool,
        #[command(flatten)]
        log: LogArgs,
    },
    /// Restart one node with its installed program, while its guests stay connected. `cluster upgrade` does it for all.
    Upgrade {
        /// Its name [default: the node that is asked].
        name: Option<String>,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Print the formats that this program reads, for the node that is about to run it.
    #[command(hide = true)]
    Formats,
    /// Print a token for new nodes. Until it expires, it gives full access to the cluster.
    Token {
        /// Print the API token instead, which is for users and programs.
        #[arg(long = "for-api")]
        api: bool,
        /// The join token expires after this time, such as 30m [default: 24h].
        #[arg(long = "for", value_name = "TIME", value_parser = crate::flags::time::parse_seconds, conflicts_with = "api")]
        seconds: Option<u32>,
        /// The node's directory [default: UNIBODY_NODE, or the first of ./node and /var/lib/unibody that has a node].
        #[arg(long, default_value = named_dir(), hide_default_value = true)]
        dir: PathBuf,
    },
    /// Print the cluster's certificate, with which curl and Prometheus verify its nodes. It is not secret.
    Certificate {
        #[command(flatten)]
        node: NodeArgs,
    },
    /// List the nodes of the cluster.
    List {
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Move all data of a node to other nodes, and migrate its VMs. `node list` and `status` show the progress.
    Drain {
        /// Its name.
        name: String,
        /// Cancel the drain, and use the node again.
        #[arg(long, conflicts_with = "wait")]
        off: bool,
        /// Wait until the node is empty. If something cannot leave it, an error says what.
        #[arg(long)]
        wait: bool,
        /// Leave VMs on the node that cannot be live-migrated, instead of shutting them down.
        #[arg(long, conflicts_with = "off")]
        live_only: bool,
        #[command(flatten)]
        node: NodeArgs,
    },
    #[command(flatten)]
    Hosting(node_vms::HostingCommand),
    /// Remove an empty node from the cluster. It erases its secrets, and can join again only as a new node.
    Remove {
        /// Its name.
        name: String,
        /// Also rotate the cluster's secret, which the node knows. See `unibody cluster rotate --help`. A node that does not answer is
        /// locked out permanently, even if it cannot be removed yet.
        #[arg(long)]
        lock_out: bool,
        /// Remove it even if it does not erase its secrets. They give full access until the next rotation.
        #[arg(long, conflicts_with = "lock_out")]
        force: bool,
        #[command(flatten)]
        node: NodeArgs,
    },
}

impl NodeCommand {
    /// How a node that it runs logs.
    pub(crate) fn log(&self) -> LogArgs {
        match self {
            NodeCommand::Init { setup, .. } | NodeCommand::Join { setup, .. } => setup.log.clone(),
            NodeCommand::Run { log, .. } => log.clone(),
            _ => LogArgs::default(),
        }
    }
}

/// Settings of a new node.
#[derive(Args)]
pub(crate) struct SetupArgs {
    /// Directory for the node's configuration and state [default: ./node; with --setup-only /var/lib/unibody, if the package is installed].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Its name [default: the host name of this machine].
    #[arg(long)]
    name: Option<String>,
    /// Address where it listens for other nodes and for the API [default: 127.0.0.1:7400 for `init`, this machine's
    /// address in the cluster's network for `join`].
    #[arg(long)]
    listen: Option<String>,
    /// Address where other nodes reach it [default: the one of --listen].
    #[arg(long)]
    address: Option<String>,
    /// A further address of this machine that serves only the web console and the API, HOST or HOST:PORT. Several can be given.
    #[arg(long = "web-address", value_name = "ADDRESS", value_parser = web_address)]
    web: Vec<String>,
    /// Its failure domain, for example a rack. Two copies of the same data are never in one domain [default: the node
    /// is a domain of its own].
    #[arg(long)]
    domain: Option<String>,
    /// Memory for VMs. The cluster places no more VMs on the node than fit [default: this machine's memory less a
    /// reserve of 2 GiB and 5 %, but at least half of it, and less the caches of the disks].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    memory: Option<u64>,
    /// CPU cores for storage. One reactor runs on each [default: one for each NVMe disk, for four other SSDs and for all
    /// hard disks, at most a quarter of the cores].
    #[arg(long, value_delimiter = ',')]
    cores: Vec<usize>,
    /// A disk: a formatted file or block device, or `mem:2G` for memory. `,domain=a` after it names its failure domain.
    /// Can be repeated.
    #[arg(long = "disk", value_name = "SPEC")]
    disks: Vec<String>,
    /// Cache for extent records, for each disk. 4 KiB cover 2 MiB of data [default: enough for all records, within an
    /// eighth of the memory for all disks; at least 64M].
    #[arg(long, value_parser = parse_size)]
    cache: Option<u64>,
    /// Allow `unibody disk fault`, for drills. It makes disks a little slower.
    #[arg(long)]
    faults: bool,
    /// How long a disk or node can be unavailable before its data is copied to other disks, such as 1h [default: 30m].
    #[arg(long, default_value_t = OUT_AFTER_SECONDS, hide_default_value = true, value_parser = crate::flags::time::seconds_in(0..=SECONDS_MAX), value_name = "TIME")]
    out_after: u64,
    /// Set the node up and exit. Start it with systemd or `unibody node run`.
    #[arg(long)]
    setup_only: bool,
    #[command(flatten)]
    log: LogArgs,
}

/// Reads the token from the argument, from a file or from the standard input. A valid token is never taken for the name
/// of a file.
fn read_token(given: &str) -> Result<JoinToken> {
    let text = match given {
        "-" => {
            let bytes = text::read_bytes(std::io::stdin()).context("the standard input can not be read")?;
            text::decode(bytes).map_err(anyhow::Error::msg)?
        }
        path if given.parse::<JoinToken>().is_err() && Path::new(path).is_file() => {
            text::read(Path::new(path)).with_context(|| format!("{path} can not be read"))?
        }
        token => token.to_owned(),
    };
    text.parse().map_err(anyhow::Error::msg)
}

/// Refuses an address at which the nodes at `seeds`, which the token names, could not reach a new node.
pub(crate) fn check_address(listen: &str, address: &str, seeds: &[String]) -> Result<()> {
    let far = reaches_far(listen, address)?;
    let other = seeds.iter().find(|seed| *seed != address);
    if other.is_none() && !seeds.is_empty() {
        let host = address.trim_end_matches(char::is_numeric);
        bail!(
            "the token names the address {address}, which the new node would have itself. If the other node is on this machine, use \
             another port: --listen {host}PORT. If it is on another machine, {MOVE}. Then join with its new token"
        );
    }
    if far {
        return Ok(());
    }
    if let Some(seed) = other.filter(|seed| !is_here(seed)) {
        bail!(
            "only this machine can reach {address}, and the cluster is at {seed}: use an address of this machine in that network \
             for --listen, or leave it out"
        );
    }
    eprintln!(
        "unibody: only this machine can reach the node at {address}. Before nodes on other machines join, {MOVE}"
    );
    Ok(())
}

/// Reads an address of this machine for users. Without a port it has the usual one.
pub(crate) fn web_address(text: &str) -> Result<String> {
    let address = match text.parse() {
        Ok(ip) => SocketAddr::new(ip, PORT).to_string(),
        Err(_) if text.ends_with(']') || !text.contains(':') => format!("{text}:{PORT}"),
        Err(_) => text.to_owned(),
    };
    address.parse::<Address>()?;
    anyhow::ensure!(is_here(&address), "{address} is not an address of this machine");
    Ok(address)
}

/// Refuses a directory whose path is too long for sockets in it.
pub(super) fn check_directory(dir: &Path) -> Result<()> {
    if dir.as_os_str().len() > DIRECTORY_BYTES_MAX {
        bail!(
            "the path {} is longer than {DIRECTORY_BYTES_MAX} bytes, which is too long for the volumes' sockets in it: choose a shorter one with \
             --dir",
            dir.display()
        );
    }
    Ok(())
}

/// A disk's specification with an absolute path.
pub(crate) fn absolute(text: &str) -> Result<String> {
    let mut spec: DiskSpec = text.parse().with_context(|| format!("--disk {text}"))?;
    if let Backend::Path(path) = &mut spec.backend {
        *path = whole_disk_path(path)?;
    }
    Ok(spec.to_string())
}

/// Refuses a file or device that `disk format` has not prepared, or that another process uses.
pub(crate) fn check_formatted(path: &Path) -> Result<()> {
    let mut disk = OpenDisk::open(&Backend::Path(path.to_owned()))?;
    let blocks = disk.blocks().context("it is not a file or block device")?;
    unibody_control::disks::identify(blocks)
        .with_context(|| format!("{} can not be used", path.display()))?;
    Ok(())
}

/// The default directory of a node that exists.
fn existing_dir() -> &'static str {
    let has_node = |dir: &&str| Path::new(dir).join("node.json").exists();
    [NODE_DIR, SYSTEM_DIR]
        .into_iter()
        .find(has_node)
        .unwrap_or(NODE_DIR)
}

/// The same for a command that asks a node, as those with `--node-dir` do.
fn named_dir() -> &'static OsStr {
    match std::env::var_os("UNIBODY_NODE").filter(|dir| !dir.is_empty()) {
        Some(dir) => dir.leak(),
        None => existing_dir().as_ref(),
    }
}

pub(crate) fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    name.unwrap_or_default().trim().to_owned()
}

impl SetupArgs {
    fn make(self, token: Option<&JoinToken>, witness: bool) -> Result<PathBuf> {
        let for_service = self.setup_only && Path::new(PACKAGED_UNIT).exists();
        if for_service && self.dir.is_none() && !rustix::process::geteuid().is_root() {
            bail!(
                "only root can set up a node in {SYSTEM_DIR}: use sudo, or name another directory with --dir"
            );
        }
        let default = if for_service { SYSTEM_DIR } else { NODE_DIR };
        let dir = self.dir.unwrap_or_else(|| default.into());
        let disks = self.disks.iter().map(|text| absolute(text));
        let seeds = token.map(|token| token.seeds.as_slice()).unwrap_or_default();
        let listen = match self.listen {
            Some(listen) => listen,
            None => {
                let towards = |seed: &String| {
                    local_address(seed)
                        .with_context(|| format!("the cluster's node at {seed} can not be reached"))
                };
                let first = seeds.iter().map(towards).reduce(Result::or);
                let ip = first.unwrap_or(Ok(Ipv4Addr::LOCALHOST.into()))?;
                SocketAddr::new(ip, PORT).to_string()
            }
        };
        listen
            .parse::<Address>()
            .with_context(|| format!("--listen {listen}"))?;
        let address = self.address.unwrap_or_else(|| listen.clone());
        (address.parse::<Address>()).with_context(|| format!("--address {address}"))?;
        check_web(&listen, &self.web)
            .map_err(anyhow::Error::msg)
            .context("--web-address")?;
        check_directory(&whole_path(&dir)?)?;
        check_address(&listen, &address, seeds)?;
        let name = self.name.unwrap_or_else(host_name);
        if !is_name(&name) {
            return Err(Refused::Name(name)).context("choose a name for the node with --name");
        }
        let disks: Vec<String> = disks.collect::<Result<_>>()?;
        let specs = disks.iter().map(|text| text.parse::<DiskSpec>());
        let machine = Machine::read(&specs.collect::<Result<Vec<_>, _>>()?);
        let cache = self.cache.unwrap_or_else(|| machine.cache_bytes());
        let setup = NodeSetup {
            name,
            address,
            listen,
            web: self.web,
            domain: self.domain,
            memory: self
                .memory
                .or(witness.then_some(0))
                .map_or_else(|| node_vms::default_memory(&machine, cache), Ok)?,
            cores: if self.cores.is_empty() && !witness {
                machine.cores()
            } else {
                self.cores
            },
            cache_bytes: cache as usize,
            disks,
            faults: self.faults,
            witness,
            out_after: Duration::from_secs(self.out_after),
        };
        if self.setup_only {
            // A running node retries a bad disk and reports the problem. With `--setup-only` the node would exit silently.
            for text in &setup.disks {
                if let Backend::Path(path) = text.parse::<DiskSpec>()?.backend {
                    check_formatted(&path).with_context(|| format!("nothing was set up: --disk {text}"))?;
                }
            }
        }
        NodeConfig::make(&dir, setup, token)?;
        if self.disks.is_empty() && !witness {
            eprintln!(
                "unibody: no --disk was given, so this node stores no data. To add a disk: `unibody disk format DISK`, then `unibody disk add DISK`"
            );
        }
        Ok(dir)
    }
}

pub(crate) fn run(command: NodeCommand, out: Out) -> Result<()> {
    match command {
        NodeCommand::Init { setup, .. } => {
            let setup_only = setup.setup_only;
            let dir = setup.make(None, false)?;
            let token = join_token(&dir)?;
            if !out.json {
                let config = NodeConfig::load(&dir)?;
                let (who, more) = match reaches_far(&config.listen, &config.address)? {
                    true => ("others", ""),
                    false => (
                        "others on this machine",
                        " --listen 127.0.0.1:PORT --dir DIR --name NAME",
                    ),
                };
                let only = if setup_only { " --setup-only" } else { "" };
                output::tell(format_args!(
                    "{who} join with: unibody node join {token}{more}{only}"
                ));
                eprintln!(
                    "unibody: add `--disk DISK` to that line, after `unibody disk format DISK`: a node without a disk stores no data"
                );
            }
            run_node(&dir, &first_run(Start::Init, setup_only), out)
        }
        NodeCommand::Join {
            token,
            witness,
            setup,
        } => {
            let token = read_token(&token)?;
            let setup_only = setup.setup_only;
            let dir = setup.make(Some(&token), witness)?;
            run_node(&dir, &first_run(Start::Join(token.seeds), setup_only), out)
        }
        NodeCommand::Run {
            dir,
            shutdown_timeout,
            in_place,
            upgrade_without,
            ..
        } => {
            let config = NodeConfig::load(&dir)?;
            let run = Run {
                start: Start::Resume(config.seeds),
                setup_only: false,
                shutdown_seconds: shutdown_timeout,
                is_in_place: in_place,
                upgrade_without,
            };
            run_node(&dir, &run, out)
        }
        NodeCommand::Upgrade { name, node } => {
            let client = node.cluster()?;
            let name = name.map_or_else(|| client.status().map(|status| status.node), Ok)?;
            super::upgrade::run(&client, Some(name), u64::MAX, out)
        }
        NodeCommand::Formats => Out { json: true }.done("", &json!(Formats::own())),
        NodeCommand::Token { api, seconds, dir } => {
            let config = NodeConfig::load(&dir)?;
            let token = match api {
                true => config.api_token(&dir),
                false => {
                    let seconds = seconds.map_or(JOIN_TOKEN_HOURS * 3600, u64::from);
                    JoinToken::lasting(&config.keyring(&dir), seconds, vec![config.address]).to_string()
                }
            };
            out.done(&token, &json!({ "token": token }))
        }
        NodeCommand::Certificate { node } => {
            let certificate = node.cluster()?.connection().0.certificate();
            out.done(certificate.trim_end(), &json!({ "certificate": certificate }))
        }
        NodeCommand::Hosting(command) => node_vms::run(command, out),
        NodeCommand::List { node } => output::nodes(&node, out),
        NodeCommand::Drain {
            name,
            off,
            wait,
            live_only,
            node,
        } => {
            let client = node.cluster()?;
            client.drain_node(&name, !off, live_only)?;
            if wait {
                wait_empty(&client, &name, false, out)?;
            }
            out.done("", &json!({ "node": name, "draining": !off, "empty": wait }))
        }
        NodeCommand::Remove {
            name,
            lock_out: true,
            node,
            ..
        } => super::rotate::lock_out(&node.cluster()?, &name, out),
        NodeCommand::Remove {
            name, force, node, ..
        } => super::rotate::remove(&node.cluster()?, &name, force, out),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_leads_to_the_loopback_here_is_reached_by_nobody_elsewhere() {
        // Every resolver takes it for 127.0.0.1, as many do the machine's own name.
        let name = "127.1:7400";
        assert!(!reaches_far(name, name).unwrap());
        assert!(
            reaches_far("0.0.0.0:7400", name).unwrap(),
            "others look it up for themselves"
        );
    }

    #[test]
    fn a_token_may_lead_to_the_new_node_too_but_not_only() {
        let [me, other] = ["127.0.0.1:7400", "127.0.0.1:7401"];
        let check = |seeds: &[&str]| {
            let seeds: Vec<String> = seeds.iter().map(|&seed| seed.to_owned()).collect();
            check_address(me, me, &seeds)
        };
        assert!(check(&[me, other]).is_ok());
        assert!(check(&[me]).is_err());
    }
}
