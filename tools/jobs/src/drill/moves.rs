//! The drill of a move. A small guest checks its disk and its memory while it moves to each other server and back. It powers
//! off at the first fault, and if it boots a second time. A second guest stays on this node, and calls it over the network.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use unibody_client::Client;
use unibody_client::api::ClusterStatus;
use unibody_client::drills::caller_of;
use unibody_client::moves::NewMove;
use unibody_dataplane::ids::BLOCK;
use unibody_state::PAUSE_LIMITS_MS;
use unibody_vmm_adapter::guest;

use super::Drill;
use super::session::Session;
use super::trips::Trip;
use crate::vm::moves::MoveVm;

/// In so many reads the guest has checked all of its memory once.
const READS_PER_PASS: u64 = 260;
/// Time for the guests to reach each other. A bridge that has missed the announcement takes five minutes.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of answers to wait for: more than can already have been in flight.
const ANSWERS_MIN: u64 = 20;
/// Pause between two counts of the answers.
const POLL: Duration = Duration::from_millis(5);

/// The nodes that the guest visits. An error refuses the drill.
pub(super) fn targets(drill: &Drill, client: &Client, status: &ClusterStatus) -> Result<Vec<String>> {
    if let Some(name) = &drill.network {
        let exists = client.networks()?.iter().any(|network| network.name == *name);
        ensure!(
            exists,
            "there is no network {name}: give --network with one of `unibody network list`, or with `none`"
        );
    }
    let servers = status
        .nodes
        .iter()
        .filter(|node| !(node.witness || node.maintenance || node.draining));
    let is_target = |name: &String| *name != status.node && drill.to.as_ref().is_none_or(|only| only == name);
    let targets: Vec<_> = servers.map(|node| node.name.clone()).filter(is_target).collect();
    ensure!(
        !targets.is_empty(),
        "the VM has to migrate from node {} to another one that takes VMs: see `unibody node list`",
        status.node
    );
    Ok(targets)
}

/// Starts a guest on this node. `keys` and `tables` are parts of its definition.
fn start(session: &Session, drill: &Drill, name: &str, [keys, cmdline, tables]: [&str; 3]) -> Result<()> {
    let line = |begin: &str, value: &Option<String>| {
        value.clone().map_or_else(String::new, |value| {
            format!("{begin} = {}\n", toml::Value::String(value))
        })
    };
    // A guest reports wrong data by powering off, and the drill sees that by its next start.
    let restarts = match session.client.status()?.format >= unibody_state::FORMAT_WITH_SAFE_DEFAULTS {
        true => "stay_off = false",
        false => "",
    };
    let definition = format!(
        "name = '{name}'\nmemory = '64M'\nbalance = false\n{restarts}\n{keys}\n{}[boot]\nkernel = '{}'\ncmdline = '{cmdline}'\n{tables}\n{}",
        line("vmm", &drill.vmm),
        guest::BUILT_IN,
        line("[[networks]]\nnetwork", &drill.network),
    );
    session.client.define_new_vm(name, definition)?;
    session.client.start_vm(name, Some(session.plan.here.clone()))
}

/// Waits until the guest has checked its memory and its disk.
fn check_guest(session: &mut Session) -> Result<()> {
    let (mut first, mut vmm) = (None, None);
    session.wait("the guest's work", |session| {
        // The cluster starts a guest again that has powered off.
        let pid = session.client.vm(&session.name)?.process["status"]["process"]["pid"].as_u64();
        if pid.is_some_and(|pid| *vmm.get_or_insert(pid) != pid) {
            let why = "the guest has stopped: its disk or its memory was wrong, or it has booted again";
            session.certificate.broken = Some(why.into());
            bail!(why);
        }
        let reads = session.own().and_then(|volume| volume.counters.get("reads"));
        // A new owner counts from zero.
        first = first.into_iter().chain(reads).min();
        Ok(reads
            .zip(first)
            .is_some_and(|(reads, first)| reads >= first + READS_PER_PASS))
    })
}

/// The caller prints one byte for each answer.
fn answers(log: &Path) -> u64 {
    std::fs::metadata(log).map_or(0, |file| file.len())
}

fn is_answered(session: &mut Session, log: &Path) -> Result<bool> {
    let (enough, end) = (answers(log) + ANSWERS_MIN, Instant::now() + ANSWER_TIMEOUT);
    session.wait("the guest's answers", |_| {
        Ok(answers(log) >= enough || Instant::now() >= end)
    })?;
    Ok(answers(log) >= enough && guest::verdict(log).is_none())
}

/// Also returns the longest time without an answer during `work`.
fn with_silence<T>(log: &Path, work: impl FnOnce() -> T) -> (T, Duration) {
    let (working, ended) = std::sync::mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let listener = scope.spawn(move || {
            let (mut heard, mut since, mut longest) = (0, Instant::now(), Duration::ZERO);
            while ended.recv_timeout(POLL) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
                longest = longest.max(since.elapsed());
                if std::mem::replace(&mut heard, answers(log)) != heard {
                    since = Instant::now();
                }
            }
            longest
        });
        let outcome = work();
        drop(working);
        (outcome, listener.join().expect("the listener does not panic"))
    })
}

/// Moves the guest once, and checks it.
fn travel(session: &mut Session, to: &str, log: &Path, has_network: bool) -> Result<()> {
    let job = MoveVm {
        name: session.name.clone(),
        how: NewMove {
            to: Some(to.to_owned()),
            bandwidth: None,
            // A long pause is measured, and not a reason to give up.
            pause_max_ms: Some(*PAUSE_LIMITS_MS.end()),
        },
    };
    let (outcome, silence) = with_silence(log, || {
        let moved = job.follow(
            &session.client,
            &session.caller,
            session.client.move_vm(&job.name, &job.how)?,
        );
        let moved = moved.inspect_err(|error| {
            if !session.caller.has_cancelled() {
                session.certificate.broken = Some(format!("{error:#}"));
            }
        })?;
        anyhow::Ok((moved, has_network.then(|| is_answered(session, log)).transpose()?))
    });
    let (moved, is_reached) = outcome?;
    check_guest(session)?;
    session.mark(format!(
        "the guest runs on node {to}, after a pause of {} ms",
        moved.pause_ms
    ));
    session.certificate.moves.push(Trip {
        moved,
        is_reached,
        silence_ms: has_network.then_some(silence.as_millis() as u64),
    });
    Ok(())
}

pub(super) fn run(session: &mut Session, drill: &Drill, targets: &[String]) -> Result<()> {
    let (dir, name, here) = (
        session.prepare_guest()?,
        session.name.clone(),
        session.plan.here.clone(),
    );
    let (log, caller) = (dir.path().join("answers"), caller_of(&name));
    // The guest marks its first boot in the volume, so the drill no longer knows that block's content.
    session.expected().forget(BLOCK as u64);
    start(
        session,
        drill,
        &name,
        [
            "",
            &format!("roam {name}"),
            &format!("[[volumes]]\nname = '{name}'"),
        ],
    )?;
    check_guest(session)?;
    if let Some(network) = &drill.network {
        let mac = session
            .client
            .vm(&name)?
            .summary
            .nics
            .pop()
            .and_then(|nic| nic.mac);
        let keys = format!("serial_log = {}", toml::Value::String(log.display().to_string()));
        start(
            session,
            drill,
            &caller,
            [&keys, &format!("call {}", mac.context("the VM has no MAC")?), ""],
        )?;
        ensure!(
            is_answered(session, &log)?,
            "two guests on node {here} do not reach each other in network {network}"
        );
    }
    session.mark(format!("the guest runs on node {here}"));
    for to in targets.iter().flat_map(|target| [target, &here]) {
        travel(session, to, &log, drill.network.is_some())?;
    }
    if drill.network.is_some() {
        session.client.stop_vm(&caller, 0)?;
    }
    session.conclude_guest(0)
}
