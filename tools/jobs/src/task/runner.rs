//! The process that runs a task: see [`unibody_client::tasks::runner`]. Unlike a job, it owns the standard streams.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::process::{Signal, getpid, kill_process_group};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use unibody_client::tasks::Progress;
use unibody_client::tasks::runner::{Assignment, Report};
use unibody_client::{Client, Target};

use super::work::{self, FormatDisk};
use crate::backup::{ListBackups, standby};
use crate::caller::{Caller, Event};

/// Guests come first.
pub(super) const NICENESS: i32 = 10;
/// How long a cancelled job may take to clean up. Its node may be dead, and then nobody else would end it.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);
/// Shortest time between two reports of progress.
const PAUSE: Duration = Duration::from_millis(250);

/// `unibody task run`.
pub fn run(format_disk: FormatDisk) -> Result<()> {
    serve(|assignment, target, caller| work::run(assignment, format_disk, target, caller))
}

/// `unibody task list-backups`.
pub fn list_backups() -> Result<()> {
    serve(|assignment: Assignment<String>, target, caller| {
        let repository = work::known(Some(assignment.work));
        Ok(json!(
            ListBackups {
                repository,
                name: None,
                volume: false
            }
            .run(target, caller)?
        ))
    })
}

/// `unibody task preview`. Its result is the outcome of the check, so that a refusal differs from a failure of the process.
pub fn preview() -> Result<()> {
    serve(|assignment, _, _| {
        Ok(json!(
            work::preview(assignment.work).map_err(|error| format!("{error:#}"))
        ))
    })
}

/// `unibody task poll-backups`.
pub fn poll_backups() -> Result<()> {
    serve(|assignment, target, caller| Ok(json!(standby::poll(&assignment.work, target, caller)?)))
}

fn serve<W: DeserializeOwned>(
    job: impl FnOnce(Assignment<W>, &Target, &Caller) -> Result<Value>,
) -> Result<()> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let assignment: Assignment<W> = serde_json::from_str(&line).context("only a node starts this command")?;
    rustix::process::nice(NICENESS).ok();
    let cancel = Arc::<AtomicBool>::default();
    let caller = caller(Arc::clone(&cancel));
    std::thread::spawn(move || {
        io::copy(&mut io::stdin(), &mut io::sink()).ok();
        cancel.store(true, Ordering::Relaxed);
        std::thread::sleep(STOP_TIMEOUT);
        // A process group with this PID exists only if this process leads it.
        kill_process_group(getpid(), Signal::KILL).ok();
        std::process::exit(2);
    });
    let target = Target::Cluster(Client::new(&assignment.address, &assignment.token.0));
    send(&Report::End(
        job(assignment, &target, &caller).map_err(|error| format!("{error:#}")),
    ));
    Ok(())
}

fn send(report: &Report) {
    // If the node is gone, the input has ended too.
    writeln!(io::stdout().lock(), "{}", json!(report)).ok();
}

fn caller(cancel: Arc<AtomicBool>) -> Caller {
    let next = Mutex::new(Instant::now());
    Caller::new(cancel, move |event| match event {
        Event::Warning(text) => send(&Report::Note(text)),
        Event::Step { at, what } => send(&Report::Step(Event::step_line(at, &what))),
        Event::Progress { what, done, total } => {
            let (mut next, now) = (
                next.lock().unwrap_or_else(PoisonError::into_inner),
                Instant::now(),
            );
            if now >= *next {
                *next = now + PAUSE;
                send(&Report::Progress(Progress { what, done, total }));
            }
        }
        Event::StageEnded
        | Event::Imported { .. }
        | Event::Serving(_)
        | Event::Relayed(_)
        | Event::NeedsCleanup(_) => {}
    })
}
