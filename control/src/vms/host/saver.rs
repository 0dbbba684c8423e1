//! Saves the UEFI variables and TPMs of VMs whenever their files have changed. One thread watches all files. A file has a thread of
//! its own only while it is saved, since that may wait for its volume.

use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::{Builder, sleep};
use std::time::{Duration, Instant, SystemTime};

use unibody_client::variables::{Job, Kind, is_same_lineage};

use super::node::{Node, lock, volume_of};
use super::worker;

/// Pause between two looks at the files, and between two attempts.
const PAUSE: Duration = Duration::from_secs(1);
/// Two writes within this time may leave the same time stamp.
const STAMP_RESOLUTION: Duration = Duration::from_millis(20);
/// How long the last save is repeated. Meanwhile the VM counts as running, so its volumes cannot be restored or salvaged.
const LAST_TIMEOUT: Duration = Duration::from_secs(120);

/// The inode and the time of a file, if it exists.
pub(super) type Stamp = Option<(u64, SystemTime)>;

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
    is_finishing: AtomicBool,
    /// The outcome of the last save.
    last: OnceLock<bool>,
}

impl Saver {
    pub(super) fn stamp(&self) -> Stamp {
        let meta = self.job.file.symlink_metadata().ok()?;
        Some((meta.ino(), meta.modified().ok()?))
    }

    /// `is_late`: the guest has ended some time ago, so the volume may have been restored.
    fn attempt(&self, is_late: bool) -> Result<(), Failure> {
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
        if lineage.is_none_or(|lineage| is_late && !is_same_lineage(self.job.run, lineage))
            || self.node.is_moving(&self.vm) && !self.is_source.load(Ordering::Relaxed)
        {
            return Err(Failure::Superseded);
        }
        sleep(STAMP_RESOLUTION);
        let outcome = worker::copy_variables(&self.job).map_err(|error| format!("{error:#}"));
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

    /// Saves the file if it has changed, and waits for that.
    pub(super) fn save(&self) -> Result<(), String> {
        match self.attempt(false) {
            Err(Failure::Error(why)) => Err(self.describe(&why)),
            _ => Ok(()),
        }
    }

    /// Like `save`, but a failure becomes an event, since the snapshot is taken anyway.
    pub(super) fn save_for_snapshot(&self) {
        if let Err(Failure::Error(why)) = self.attempt(false) {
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
        lock(&self.error).as_ref().map(|why| self.describe(why))
    }

    fn save_last(&self, mut is_late: bool) -> bool {
        if self.job.kind == Kind::Tpm {
            self.node.root.end_tpm(&self.vm);
        }
        let end = Instant::now() + LAST_TIMEOUT;
        loop {
            match self.attempt(std::mem::replace(&mut is_late, true)) {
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

/// The files that are watched. The thread runs while there are any.
#[derive(Default)]
pub(super) struct Savers(Arc<Mutex<Vec<Weak<Saver>>>>);

impl Savers {
    pub(super) fn add(&self, node: &Arc<Node>, vm: &str, job: Job) -> std::io::Result<Arc<Saver>> {
        let mut all = lock(&self.0);
        if all.is_empty() {
            let all = Arc::clone(&self.0);
            Builder::new().name("savers".into()).spawn(move || watch(&all))?;
        }
        let saver = Arc::new(Saver {
            vm: vm.to_owned(),
            job,
            node: Arc::clone(node),
            saved: Mutex::default(),
            error: Mutex::default(),
            is_source: AtomicBool::new(false),
            is_finishing: AtomicBool::new(false),
            last: OnceLock::new(),
        });
        all.push(Arc::downgrade(&saver));
        Ok(saver)
    }
}

fn watch(all: &Mutex<Vec<Weak<Saver>>>) {
    loop {
        sleep(PAUSE);
        let watched: Vec<_> = {
            let mut all = lock(all);
            all.retain(|saver| saver.strong_count() > 0);
            if all.is_empty() {
                return;
            }
            all.iter().filter_map(Weak::upgrade).collect()
        };
        for saver in watched {
            if saver.saved.try_lock().is_ok_and(|saved| *saved != saver.stamp())
                && matches!(saver.node.root.running(&saver.vm), Ok(Some(_)))
            {
                // Without a thread, the next look tries again.
                Builder::new()
                    .name("saver".into())
                    .spawn(move || saver.save())
                    .ok();
            }
        }
    }
}
