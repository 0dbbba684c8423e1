//! Runs a node of a cluster.

use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::json;
use unibody_client::text::whole_path;
use unibody_control::address::Address;
use unibody_control::api;
use unibody_control::cluster::{Member, MemberHandle, NodeConfig};
use unibody_control::raft::Start;
use unibody_control::trust::{JOIN_TOKEN_HOURS, JoinToken};
use unibody_control::vms::host::Host;
use unibody_vmm_adapter::RuntimeRoot;

use super::{in_place, ready, systemd};
use crate::flags::node::{is_here, runtime};
use crate::output::{self, Out};

/// How to make a node reachable that listens only on the loopback address.
pub(crate) const MOVE: &str = "set `listen` and `address` in its node.json to its machine's address in the cluster's network, and restart it with \
                    `unibody node run`";

/// Whether nodes on other machines can reach a node at an address. An error if no node can.
pub(crate) fn reaches_far(listen: &str, address: &str) -> Result<bool> {
    let parsed: Address = address.parse()?;
    let host = parsed.host();
    let ip: Option<IpAddr> = host.parse().ok();
    if ip.is_some_and(|ip| ip.is_unspecified()) {
        bail!(
            "other nodes can not connect to {host}, which stands for all addresses of this machine: name one of them with --address"
        );
    }
    let ip = match ip {
        // Other nodes resolve a name by themselves. But the node listens at the address that this machine finds, which
        // is often the loopback.
        None if address == listen => {
            let found = address.to_socket_addrs().ok();
            found.and_then(|mut found| Some(found.next()?.ip()))
        }
        ip => ip,
    };
    Ok(host != "localhost" && !ip.is_some_and(|ip| ip.is_loopback()))
}

/// The join token with the address of the node in this directory.
pub(crate) fn join_token(dir: &Path) -> Result<JoinToken> {
    join_token_for(dir, JOIN_TOKEN_HOURS)
}

/// The same for so many hours.
pub(crate) fn join_token_for(dir: &Path, hours: u64) -> Result<JoinToken> {
    let config = NodeConfig::load(dir)?;
    Ok(JoinToken::new(&config.keyring(dir), hours, vec![config.address]))
}

/// Warns if other machines cannot reach a node that is restarted. Its address may have been edited.
fn warn_if_unreachable(config: &NodeConfig) {
    let NodeConfig { listen, address, .. } = config;
    // The start refuses an invalid address.
    if matches!(reaches_far(listen, address), Ok(false))
        && let Some(other) = config.seeds.iter().find(|seed| !is_here(seed))
    {
        tracing::warn!(
            "only this machine can reach the node at {address}, and another node is at {other}: {MOVE}"
        );
    }
}

/// How a node is run.
pub(crate) struct Run {
    pub(crate) start: Start,
    /// The node ends as soon as it is ready.
    pub(crate) setup_only: bool,
    /// The time that guests have to shut down when the machine does.
    pub(crate) shutdown_seconds: u64,
    /// The last process has left its exports in the standard input.
    pub(crate) is_in_place: bool,
    /// The nodes that an upgrade from a release before 0.5.0 does not wait for.
    pub(crate) upgrade_without: Vec<String>,
}

/// Runs a node until it is stopped.
pub(crate) fn run_node(dir: &Path, run: &Run, out: Out) -> Result<()> {
    let Run {
        ref start,
        setup_only,
        shutdown_seconds,
        is_in_place,
        ..
    } = *run;
    static IS_STOPPING: AtomicBool = AtomicBool::new(false);
    let config = NodeConfig::load(dir)?;
    let dir = whole_path(dir)?;
    let stop = unibody_control::stop_on_signals().context("signals can not be caught")?;
    super::serve::raise_file_limit();
    let handover = is_in_place.then(in_place::inherit).flatten();
    let resumes = matches!(start, Start::Resume(_));
    if resumes {
        warn_if_unreachable(&config);
    }
    let running: Arc<OnceLock<MemberHandle>> = Arc::default();
    let host = Arc::new(
        Host::new(RuntimeRoot::new(runtime(&dir)).avoiding(&config.cores)).with_scopes(systemd::SCOPES),
    );
    let (started, vms) = (Arc::clone(&running), Arc::clone(&host));
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            // The channel stays open as long as the process runs.
            while stop.recv().is_ok() {
                IS_STOPPING.store(true, Ordering::Relaxed);
                match started.get() {
                    Some(agent) => {
                        systemd::before_stop(&vms, Duration::from_secs(shutdown_seconds));
                        agent.stop();
                    }
                    // The node has not opened anything yet. It may wait for its address or for other nodes for a long
                    // time.
                    None if resumes => std::process::exit(0),
                    // A new node ends only after the cluster has accepted or refused it.
                    None => started.wait().stop(),
                }
            }
        })?;
    let mut agent = match Member::start(&dir, config, start, &run.upgrade_without, host.clone()) {
        Ok(agent) => agent,
        Err(error) => {
            if error.is_outside(start) {
                NodeConfig::unmake(&dir).with_context(|| format!("{} can not be removed", dir.display()))?;
            }
            return Err(error.into());
        }
    };
    if let Some(handover) = handover {
        agent.inherit(handover);
    }
    api::serve(&mut agent, host, unibody_web::FILES);
    tracing::info!("node {} listens at {}", agent.config().name, agent.address());
    running.get_or_init(|| agent.handle());
    let handle = agent.handle();
    agent.on_power_off(move || systemd::power_off(|| handle.stop()));
    // One line in either form, for programs that wait for it.
    let line = match out.json {
        true => json!({
            "ready": true,
            "node": agent.config().name,
            "address": agent.address().to_string(),
            "join": join_token(&dir)?.to_string(),
        })
        .to_string(),
        false => "ready".to_owned(),
    };
    let (watch, handle) = (ready::Watch::new(&agent, start), agent.handle());
    let (failed, failure) = std::sync::mpsc::channel();
    std::thread::Builder::new().name("ready".into()).spawn(move || {
        if watch.wait().is_some() {
            if let Some(why) = setup_only.then(|| watch.unusable_disk()).flatten() {
                failed.send(why).ok();
            } else {
                output::tell(line);
                systemd::is_ready();
            }
        }
        if setup_only {
            handle.stop();
        }
    })?;
    let program = agent.program();
    // A signal to stop that has come during the handover would be forgotten by the `exec`.
    if let Some(handover) = agent.run()?.filter(|_| !IS_STOPPING.load(Ordering::Relaxed)) {
        return Err(in_place::exec(&program, &dir, shutdown_seconds, handover, out));
    }
    if let Ok(why) = failure.try_recv() {
        bail!(
            "the node is set up, but {why}. Start the node, and give it another disk with `unibody disk add`"
        );
    }
    Ok(())
}
