//! How a job reports to whoever runs it, and how it is cancelled.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// The interval at which a waiting thread checks whether its job is cancelled.
pub(crate) const NOTICED: Duration = Duration::from_millis(200);

/// What a job reports while it runs.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Something that the operator should know. The job goes on.
    Warning(String),
    /// A stage has come this far.
    Progress {
        /// The stage, in a word.
        what: String,
        /// The part that is done.
        done: u64,
        /// The whole, in the same unit. Zero if it is not known; `done` then counts bytes.
        total: u64,
    },
    /// That stage has ended.
    StageEnded,
    /// A step of a drill or an upgrade.
    Step {
        /// Seconds since it began.
        at: f64,
        /// What has happened.
        what: String,
    },
    /// A step of a task, as [`Event::step_line`] has written it on its node.
    Relayed(String),
    /// An image is in its volume.
    Imported {
        /// The size of its disk.
        bytes: u64,
        /// How long it took.
        seconds: f64,
    },
    /// A volume is served at this NBD URI until the job is cancelled.
    Serving(String),
    /// Whether killing the job would leave something behind from now on. If so, cancel it instead.
    NeedsCleanup(bool),
}

impl Event {
    /// A step as people read it.
    pub fn step_line(at: f64, what: &str) -> String {
        format!("[{at:7.2} s] {what}")
    }
}

/// Whoever runs a job. The default one ignores all events and never cancels.
#[derive(Clone)]
pub struct Caller {
    cancel: Arc<AtomicBool>,
    sink: Arc<dyn Fn(Event) + Send + Sync>,
    is_forcing: bool,
}

impl Default for Caller {
    fn default() -> Self {
        Caller::new(Arc::default(), drop)
    }
}

impl Caller {
    /// `sink` gets the events, on any thread. Once `cancel` is set, the job removes what it has half made, and fails. If its
    /// work was complete by then, the error says so.
    pub fn new(cancel: Arc<AtomicBool>, sink: impl Fn(Event) + Send + Sync + 'static) -> Self {
        Caller {
            cancel,
            sink: Arc::new(sink),
            is_forcing: false,
        }
    }

    /// The same caller, who has given `--force` or not. With it, a job takes input that seems to be old, cut off or broken.
    #[must_use]
    pub fn forcing(&self, is_forcing: bool) -> Self {
        Caller {
            is_forcing,
            ..self.clone()
        }
    }

    /// Refuses input that is probably wrong, unless the caller forces it. `remedy` is what to do about it.
    pub(crate) fn doubt(&self, why: &str, remedy: &str) -> Result<()> {
        ensure!(
            self.is_forcing,
            "{why}: {remedy}, or take it as it is with --force"
        );
        self.warn(why.to_owned());
        Ok(())
    }

    /// Passes an event on.
    pub fn report(&self, event: Event) {
        (self.sink)(event);
    }

    pub(crate) fn warn(&self, text: String) {
        self.report(Event::Warning(text));
    }

    pub(crate) fn warn_if(&self, warning: Option<String>) {
        warning.into_iter().for_each(|text| self.warn(text));
    }

    pub(crate) fn progress(&self, what: &str, done: u64, total: u64) {
        self.report(Event::Progress {
            what: what.to_owned(),
            done,
            total,
        });
    }

    pub(crate) fn end_stage(&self) {
        self.report(Event::StageEnded);
    }

    /// Reports [`Event::NeedsCleanup`].
    pub fn needs_cleanup(&self) {
        self.report(Event::NeedsCleanup(true));
    }

    /// Reports that nothing is left to clean up. Fails if the job was cancelled before.
    pub(crate) fn is_clean(&self) -> Result<()> {
        self.report(Event::NeedsCleanup(false));
        self.check()
    }

    pub(crate) fn has_cancelled(&self) -> bool {
        self.cancel.load(Ordering::Relaxed)
    }

    /// Fails if the job is cancelled.
    pub(crate) fn check(&self) -> Result<()> {
        ensure!(!self.has_cancelled(), "interrupted");
        Ok(())
    }

    /// Waits until `from` is readable. Fails if the job is cancelled first.
    pub fn await_input(&self, from: &impl AsFd) -> Result<()> {
        while !is_readable(from, NOTICED)? {
            self.check()?;
        }
        Ok(())
    }
}

/// Whether `from` is readable, or becomes readable within `wait`.
pub(crate) fn is_readable(from: &impl AsFd, wait: Duration) -> io::Result<bool> {
    let mut fds = [PollFd::new(from, PollFlags::IN)];
    let wait = Timespec::try_from(wait).map_err(io::Error::other)?;
    match poll(&mut fds, Some(&wait)) {
        Ok(ready) => Ok(ready > 0),
        Err(rustix::io::Errno::INTR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}
