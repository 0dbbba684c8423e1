//! One thread watches the files of all [savers](Saver). A file has a thread of its own only while it is saved, since that may wait
//! for its volume.

use std::collections::BTreeSet;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, Weak};
use std::thread::Builder;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify;
use unibody_client::variables::{Job, Kind};

use super::node::{Node, lock};
use super::saver::Saver;

/// Pause between two looks at all files.
const PAUSE: Duration = Duration::from_secs(1);

struct Watched {
    /// Reports the renames in the directories of TPMs.
    renames: Arc<OwnedFd>,
    /// Each saver, with the watch of its directory.
    savers: Vec<(Weak<Saver>, Option<i32>)>,
}

/// The files that are watched. The thread runs while there are any.
#[derive(Default)]
pub(super) struct Savers(Arc<Mutex<Option<Watched>>>);

impl Savers {
    pub(super) fn add(&self, node: &Arc<Node>, vm: &str, job: Job) -> io::Result<Arc<Saver>> {
        let mut all = lock(&self.0);
        let watched = match &mut *all {
            Some(watched) => watched,
            none => none.insert(self.begin()?),
        };
        let dir = job.file.parent().filter(|_| job.kind == Kind::Tpm);
        // Without a watch, the TPM waits for the next look.
        let watch =
            dir.and_then(|dir| inotify::add_watch(&watched.renames, dir, inotify::WatchFlags::MOVED_TO).ok());
        let saver = Arc::new(Saver::new(node, vm, job));
        watched.savers.push((Arc::downgrade(&saver), watch));
        Ok(saver)
    }

    fn begin(&self) -> io::Result<Watched> {
        let renames = Arc::new(inotify::init(
            inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK,
        )?);
        let (all, theirs) = (Arc::clone(&self.0), Arc::clone(&renames));
        Builder::new()
            .name("savers".into())
            .spawn(move || watch(&all, &theirs))?;
        Ok(Watched {
            renames,
            savers: Vec::new(),
        })
    }
}

/// Waits for renames until `end`. Returns their watches.
fn wait(renames: &OwnedFd, end: Instant) -> BTreeSet<i32> {
    let left = Timespec::try_from(end.saturating_duration_since(Instant::now())).ok();
    // An interrupted wait only ends early.
    poll(&mut [PollFd::new(renames, PollFlags::IN)], left.as_ref()).ok();
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let (mut events, mut watches) = (inotify::Reader::new(renames, &mut buffer), BTreeSet::new());
    while let Ok(event) = events.next() {
        watches.insert(event.wd());
        if events.is_buffer_empty() {
            break;
        }
    }
    watches
}

fn watch(all: &Mutex<Option<Watched>>, renames: &OwnedFd) {
    let mut next_look = Instant::now();
    loop {
        let renamed = wait(renames, next_look);
        let savers = {
            let mut all = lock(all);
            all.take_if(|watched| {
                watched.savers.retain(|(saver, _)| saver.strong_count() > 0);
                watched.savers.is_empty()
            });
            let Some(watched) = &*all else { return };
            watched.savers.clone()
        };
        let looks = Instant::now() >= next_look;
        if looks {
            next_look = Instant::now() + PAUSE;
        }
        for (saver, watch) in savers {
            match saver.upgrade() {
                Some(saver) if watch.is_some_and(|watch| renamed.contains(&watch)) => saver.release_tpm(),
                Some(saver) if looks => saver.look(),
                _ => {}
            }
        }
    }
}
