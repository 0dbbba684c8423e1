//! Saves the UEFI variables of VMs whenever their files have changed. One thread watches all files. A VM has a thread of its own only
//! while it saves, since that may wait for its volume.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::Builder;
use std::time::{Duration, SystemTime};

use super::variables::Job;
use super::{lock, worker};

/// Pause between two looks at the files.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Progress {
    /// The time of the file that is known to be saved, and that at the last attempt.
    saved: Option<SystemTime>,
    seen: Option<SystemTime>,
    has_failed: bool,
    /// The last save is over.
    is_done: bool,
}

struct Variables {
    vm: String,
    job: Job,
    /// Nothing is saved while this note of a move exists.
    note: PathBuf,
    /// It is locked during a save.
    progress: Mutex<Progress>,
    is_finishing: AtomicBool,
}

impl Variables {
    fn modified(&self) -> Option<SystemTime> {
        self.job.file.metadata().and_then(|meta| meta.modified()).ok()
    }

    fn save(&self, is_last: bool) {
        let progress = &mut *lock(&self.progress);
        let modified = self.modified();
        if !progress.is_done && modified != progress.saved && !self.note.exists() {
            let outcome = worker::copy_variables(&self.job);
            match &outcome {
                // Time stamps are coarse: a write right after the first look may have left the same one.
                Ok(()) if modified == progress.seen => progress.saved = modified,
                Err(error) if !progress.has_failed => {
                    tracing::warn!(
                        vm = self.vm,
                        "VM {}: its UEFI variables are not saved yet: {error:#}",
                        self.vm
                    )
                }
                _ => {}
            }
            (progress.seen, progress.has_failed) = (modified, outcome.is_err());
        }
        progress.is_done |= is_last;
    }

    /// Returns false if no thread could be started.
    fn save_later(self: &Arc<Self>, is_last: bool) -> bool {
        let variables = Arc::clone(self);
        Builder::new()
            .name("uefi".into())
            .spawn(move || variables.save(is_last))
            .is_ok()
    }
}

/// Saves the variables of one VM, for the last time when it is dropped.
pub(super) struct Saver(Arc<Variables>);

impl Saver {
    /// Begins the last save. Returns whether that is over.
    pub(super) fn finish(&self) -> bool {
        if !self.0.is_finishing.swap(true, Ordering::Relaxed) && !self.0.save_later(true) {
            self.0.is_finishing.store(false, Ordering::Relaxed);
        }
        self.0.progress.try_lock().is_ok_and(|progress| progress.is_done)
    }

    /// Saves for the last time, and waits for that.
    pub(super) fn wait(self) {
        self.0.is_finishing.store(true, Ordering::Relaxed);
        self.0.save(true);
    }
}

impl Drop for Saver {
    fn drop(&mut self) {
        self.finish();
    }
}

/// The variables that are watched. The thread runs while there are any.
#[derive(Default)]
pub(super) struct Savers(Arc<Mutex<Vec<Weak<Variables>>>>);

impl Savers {
    pub(super) fn add(&self, vm: &str, job: Job, note: PathBuf) -> std::io::Result<Saver> {
        let mut all = lock(&self.0);
        if all.is_empty() {
            let all = Arc::clone(&self.0);
            Builder::new()
                .name("uefi-watch".into())
                .spawn(move || watch(&all))?;
        }
        let variables = Arc::new(Variables {
            vm: vm.to_owned(),
            job,
            note,
            progress: Mutex::default(),
            is_finishing: AtomicBool::new(false),
        });
        all.push(Arc::downgrade(&variables));
        Ok(Saver(variables))
    }
}

fn watch(all: &Mutex<Vec<Weak<Variables>>>) {
    loop {
        std::thread::sleep(PAUSE);
        let watched: Vec<_> = {
            let mut all = lock(all);
            all.retain(|variables| variables.strong_count() > 0);
            if all.is_empty() {
                return;
            }
            all.iter().filter_map(Weak::upgrade).collect()
        };
        for variables in watched {
            let saved = variables
                .progress
                .try_lock()
                .ok()
                .filter(|progress| !progress.is_done)
                .map(|progress| progress.saved);
            if saved.is_some_and(|saved| saved != variables.modified()) && !variables.note.exists() {
                // Without a thread, the next look tries again.
                variables.save_later(false);
            }
        }
    }
}
