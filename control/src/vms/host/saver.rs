//! Saves the file with the UEFI variables or the TPM of a VM to its volume.
//!
//! Invariant: a guest sees a change complete only when the volume has it. Until then the worker of the flash holds back its answer,
//! and `swtpm` is stopped.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{Builder, sleep};
use std::time::{Duration, Instant, SystemTime};

use unibody_client::variables::{Job, Kind, is_same_lineage};

use super::node::{Node, lock, volume_of};
use super::worker;

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(200);
/// How often, and at which interval, a TPM that has replaced its file is expected to have stopped.
const STOP_LOOKS: (u32, Duration) = (100, Duration::from_micros(200));
/// The status names a guest that has waited for so long.
const SHOWN_AFTER: Duration = Duration::from_secs(5);
/// Two writes within this time may leave the same time stamp.
const STAMP_RESOLUTION: Duration = Duration::from_millis(20);
/// How long the last save is repeated. Meanwhile the VM counts as running, so its volumes cannot be restored or salvaged.
const LAST_TIMEOUT: Duration = Duration::from_secs(120);

/// The inode and the time of a file, if it exists.
pub(super) type Stamp = Option<(u64, SystemTime)>;

/// When a save is made.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Moment {
    /// The guest waits for it, so the file does not change.
    Held,
    /// The guest runs, or has just ended.
    Free,
    /// The guest has ended some time ago, so the volume may have been restored.
    Late,
}

enum Failure {
    /// The file is not the VM's present one.
    Superseded,
    Error(String),
}

/// One file of a VM.
pub(super) struct Saver {
    vm: String,
    job: Job,
    node: Arc<Node>,
    /// The file as it is known to be saved. It is locked during a save.
    saved: Mutex<Stamp>,
    /// Why the last attempt has failed.
    error: Mutex<Option<String>>,
    /// The VM is moving off this machine. On the target the file is blank until the guest runs, and must not be saved.
    pub(super) is_source: AtomicBool,
    /// Since when the guest has waited for a save. This stays if the guest ends meanwhile.
    held_since: Mutex<Option<Instant>>,
    worker: worker::Lifeline,
    /// How often [`Saver::release_tpm`] was called since its thread has last looked.
    calls: AtomicUsize,
    is_finishing: AtomicBool,
    /// The outcome of the last save.
    last: OnceLock<bool>,
}

impl Saver {
    pub(super) fn new(node: &Arc<Node>, vm: &str, job: Job) -> Self {
        Saver {
            vm: vm.to_owned(),
            job,
            node: Arc::clone(node),
            saved: Mutex::default(),
            error: Mutex::default(),
            is_source: AtomicBool::new(false),
            held_since: Mutex::default(),
            worker: Mutex::default(),
            calls: AtomicUsize::new(0),
            is_finishing: AtomicBool::new(false),
            last: OnceLock::new(),
        }
    }

    pub(super) fn file(&self) -> &Path {
        &self.job.file
    }

    fn runs(&self) -> bool {
        matches!(self.node.root.running(&self.vm), Ok(Some(_)))
    }

    fn is_target(&self) -> bool {
        self.node.is_moving(&self.vm) && !self.is_source.load(Ordering::Relaxed)
    }

    pub(super) fn stamp(&self) -> Stamp {
        let meta = self.job.file.symlink_metadata().ok()?;
        Some((meta.ino(), meta.modified().ok()?))
    }

    fn attempt(&self, moment: Moment) -> Result<(), Failure> {
        let (mut saved, stamp) = (lock(&self.saved), self.stamp());
        if stamp == *saved || self.last.get().is_some() {
            return Ok(());
        }
        let volumes = self
            .node
            .volumes
            .get()
            .ok_or_else(|| Failure::Error("the node is starting".into()))?;
        let lineage = volumes.lineage(&self.vm, volume_of(&self.job.volume));
        if lineage.is_none_or(|lineage| moment == Moment::Late && !is_same_lineage(self.job.run, lineage))
            || moment != Moment::Held && self.is_target()
        {
            return Err(Failure::Superseded);
        }
        if moment != Moment::Held {
            sleep(STAMP_RESOLUTION);
        }
        let outcome = worker::copy_variables(&self.job, &self.worker).map_err(|error| format!("{error:#}"));
        *lock(&self.error) = match &outcome {
            Ok(true) => None,
            Ok(false) => Some("the volume has other contents than at the VM's start".into()),
            Err(why) => Some(why.clone()),
        };
        outcome
            .map_err(Failure::Error)?
            .then(|| *saved = stamp)
            .ok_or(Failure::Superseded)
    }

    /// Saves a change that the guest waits for, however long that takes. Returns false if the guest has ended meanwhile.
    fn save_held(&self) -> bool {
        while self.runs() && self.last.get().is_none() {
            lock(&self.held_since).get_or_insert_with(Instant::now);
            match self.attempt(Moment::Held) {
                Err(Failure::Error(_)) => {
                    sleep(PAUSE);
                    continue;
                }
                // No save will ever succeed. The target of a move loads what its source has saved.
                Err(Failure::Superseded) if !self.node.is_moving(&self.vm) => {
                    lock(&self.error).get_or_insert_with(|| "the VM no longer has their volume here".into());
                }
                _ => {}
            }
            *lock(&self.held_since) = None;
            return true;
        }
        false
    }

    /// For how long the guest has waited for a save, if it does.
    pub(super) fn held_for(&self) -> Option<Duration> {
        lock(&self.held_since).map(|since| since.elapsed())
    }

    /// Saves the UEFI variables for their worker. Returns whether that may answer.
    pub(super) fn save_flash(&self) -> bool {
        // The file is written in place, and may have kept its time stamp.
        *lock(&self.saved) = None;
        self.save_held()
    }

    /// Saves the state of a TPM that has stopped or is about to, and resumes it. This has a thread of its own, and only one: a second
    /// could resume the TPM after its next change.
    pub(super) fn release_tpm(self: &Arc<Self>) {
        if self.calls.fetch_add(1, Ordering::AcqRel) > 0 {
            return;
        }
        let saver = Arc::clone(self);
        let thread = Builder::new().name("saver".into()).spawn(move || {
            let mut calls = 1;
            while calls > 0 {
                saver.resume_when_saved();
                calls = saver.calls.fetch_sub(calls, Ordering::AcqRel) - calls;
            }
        });
        if thread.is_err() {
            // The next look tries again.
            self.calls.store(0, Ordering::Release);
        }
    }

    fn resume_when_saved(&self) {
        let Some(tpm) = self.node.root.tpm_process(&self.vm) else {
            return;
        };
        let (looks, interval) = STOP_LOOKS;
        let has_stopped = (0..looks).any(|look| {
            sleep(interval * look.min(1));
            tpm.is_stopped()
        });
        if has_stopped && self.save_held() {
            // After a failure the next look finds it stopped.
            tpm.resume().ok();
        }
    }

    /// Catches up with what no notification has announced: a TPM that has stopped while the node was down, and the changes of a guest
    /// that an earlier release has started, which does not wait.
    pub(super) fn look(self: &Arc<Self>) {
        let has_stopped = || {
            self.node
                .root
                .tpm_process(&self.vm)
                .is_some_and(|tpm| tpm.is_stopped())
        };
        if self.job.kind == Kind::Tpm && has_stopped() {
            self.release_tpm();
        } else if self.saved.try_lock().is_ok_and(|saved| *saved != self.stamp()) && self.runs() {
            let saver = Arc::clone(self);
            // Without a thread, the next look tries again.
            Builder::new()
                .name("saver".into())
                .spawn(move || saver.save())
                .ok();
        }
    }

    /// Saves the file if it has changed, and waits for that.
    pub(super) fn save(&self) -> Result<(), String> {
        match self.attempt(Moment::Free) {
            Err(Failure::Error(why)) => Err(self.describe(&why)),
            _ => Ok(()),
        }
    }

    /// Like `save`, but a failure becomes an event, since the snapshot is taken anyway.
    pub(super) fn save_for_snapshot(&self) {
        if let Err(Failure::Error(why)) = self.attempt(Moment::Free) {
            self.record_gap(&why);
        }
    }

    fn describe(&self, why: &str) -> String {
        format!(
            "the {} of VM {} can not be saved: {why}",
            self.job.kind.words(),
            self.vm
        )
    }

    /// Records that a snapshot has an older state of the file.
    pub(super) fn record_gap(&self, why: &str) {
        self.node.record(
            &self.vm,
            format!(
                "a snapshot lacks the last changes, because {}",
                self.describe(why)
            ),
        );
    }

    pub(super) fn trouble(&self) -> Option<String> {
        let waits = self.held_for().filter(|time| *time > SHOWN_AFTER);
        let why = lock(&self.error).clone();
        let why = why.or(waits.map(|_| "their volume takes no writes, so the guest waits".into()))?;
        Some(self.describe(&why))
    }

    fn save_last(&self, is_late: bool) -> bool {
        if self.job.kind == Kind::Tpm {
            self.node.root.end_tpm(&self.vm);
        }
        if self.held_for().is_some() {
            // The volume lacks only a change that the guest has not seen complete, and may take no writes for long.
            lock(&self.worker).take();
            return true;
        }
        let end = Instant::now() + LAST_TIMEOUT;
        let mut moment = if is_late { Moment::Late } else { Moment::Free };
        loop {
            match self.attempt(std::mem::replace(&mut moment, Moment::Late)) {
                Err(Failure::Error(_)) if Instant::now() < end || self.node.volumes.get().is_none() => {
                    sleep(PAUSE)
                }
                Err(Failure::Error(why)) => {
                    let text = self.describe(&why)
                        + ". Only a start on the same node, before that reboots, has the last changes";
                    self.node.record(&self.vm, text);
                    return false;
                }
                outcome => return outcome.is_ok(),
            }
        }
    }

    /// Begins the last save, after the VM has ended. Once that is over, returns whether the volume has the file.
    pub(super) fn finish(self: &Arc<Self>, is_late: bool) -> Option<bool> {
        if !self.is_finishing.swap(true, Ordering::Relaxed) {
            let saver = Arc::clone(self);
            let thread = Builder::new()
                .name("saver".into())
                .spawn(move || saver.last.set(saver.save_last(is_late)));
            self.is_finishing.store(thread.is_ok(), Ordering::Relaxed);
        }
        self.last.get().copied()
    }

    /// Waits for a save in progress, and prevents later ones. The next start on this machine takes the file as it is.
    pub(super) fn abandon(&self) {
        let _saved = lock(&self.saved);
        self.last.get_or_init(|| false);
    }
}
