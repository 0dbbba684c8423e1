//! Keeps the ledgers of a node's disks up to date.
//!
//! One thread turns states into frames. Each disk has a thread that writes them, so one that hangs delays no other. There are no
//! threads until a recovery key was exported.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use unibody_dataplane::ledger::{Port, Writer};
use unibody_dataplane::plane::{DiskUp, Plane};
use unibody_dataplane::replica::Status;
use unibody_state::{Delta, Kinship, State};

use super::frames::{Series, Summary};
use crate::random::random;
use crate::spawn::spawn;

/// How long the answer to a user's change waits for a ledger.
pub(crate) const WAIT: Duration = Duration::from_secs(3);
/// The least pause between two frames, unless somebody waits.
const PAUSE: Duration = Duration::from_millis(100);
/// The pause is also this many times as long as the last frame took.
const PAUSE_FACTOR: u32 = 10;
/// The pause before a frame that only has new positions of disks. Each frame advances those.
const POSITIONS_PAUSE: Duration = Duration::from_secs(600);
/// The pause after a failure.
const RETRY: Duration = Duration::from_secs(2);
/// A write that takes longer is reported.
const LATE: Duration = Duration::from_secs(30);

/// The ledger of one disk.
#[derive(Default)]
struct Progress {
    name: String,
    /// The number of changes that it covers.
    count: u64,
    /// Frames that cover fewer changes than this are not written: the ledger may have had more when its disk was opened.
    least: u64,
    writes_since: Option<Instant>,
    trouble: Option<&'static str>,
}

#[derive(Default)]
struct Board {
    /// The newest state.
    state: Arc<State>,
    /// The frames, and the number of changes that they cover.
    series: Option<(Arc<Series>, u64)>,
    /// Why they are not up to date.
    trouble: Option<String>,
    /// The disks that are written, by their boots.
    disks: BTreeMap<u128, Progress>,
    /// The highest count that anybody has waited for.
    wanted: u64,
    has_encoder: bool,
}

impl Board {
    fn count(&self) -> u64 {
        self.state.recovery.revision().count
    }

    fn covered(&self) -> u64 {
        self.series.as_ref().map_or(0, |(_, count)| *count)
    }
}

/// The ledgers of this node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Ledgers(Arc<(Mutex<Board>, Condvar)>);

impl Ledgers {
    fn lock(&self) -> MutexGuard<'_, Board> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn when(&self, limit: Duration, is_ready: impl Fn(&Board) -> bool) -> MutexGuard<'_, Board> {
        let waited = self
            .0
            .1
            .wait_timeout_while(self.lock(), limit, |board| !is_ready(board));
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    fn change(&self, change: impl FnOnce(&mut Board)) {
        change(&mut self.lock());
        self.0.1.notify_all();
    }

    /// Takes the newest state, and the disks in service with their names. It does not wait.
    pub(crate) fn follow<'a>(
        &self,
        plane: &Plane,
        state: &Arc<State>,
        disks: impl Iterator<Item = (DiskUp, &'a str, &'a Summary)>,
    ) {
        let mut board = self.lock();
        let mut has_changed = !Arc::ptr_eq(&std::mem::replace(&mut board.state, Arc::clone(state)), state);
        let mut before = std::mem::take(&mut board.disks);
        for (up, name, found) in disks {
            let (boot, worse) = (up.boot.0, found.worse);
            if let Some(progress) = before.remove(&boot) {
                board.disks.insert(boot, progress);
            } else if state.recovery.is_active()
                && found
                    .revision_for(state)
                    .is_none_or(|found| state.recovery.kinship(found) == Kinship::Past)
            {
                let (ledgers, port) = (self.clone(), plane.ledger_port(up));
                // If there is no thread now, the next call tries again.
                if spawn("ledger", move || ledgers.write(boot, Writer::new(port, worse))).is_ok() {
                    let least = board.count();
                    board.disks.insert(
                        boot,
                        Progress {
                            name: name.into(),
                            least,
                            ..Progress::default()
                        },
                    );
                }
            }
        }
        if !board.has_encoder && !board.disks.is_empty() {
            let ledgers = self.clone();
            board.has_encoder = spawn("ledgers", move || ledgers.encode()).is_ok();
        }
        has_changed |= !before.is_empty();
        if has_changed {
            self.0.1.notify_all();
        }
    }

    /// Ends the threads.
    pub(crate) fn close(&self) {
        self.change(|board| board.disks.clear());
    }

    /// Waits at most for [`WAIT`] until a disk has so many changes. Returns whether one has.
    pub(crate) fn wait(&self, count: u64) -> bool {
        self.change(|board| board.wanted = board.wanted.max(count));
        let is_done = |board: &Board| board.disks.values().any(|disk| disk.count >= count);
        let is_stuck = |board: &Board| {
            board.trouble.is_some() || board.disks.values().all(|disk| disk.trouble.is_some())
        };
        is_done(&self.when(WAIT, |board| {
            is_done(board) || board.count() >= count && is_stuck(board)
        }))
    }

    /// Names the disks whose ledgers are missing or behind.
    pub(crate) fn notices(&self) -> Vec<String> {
        let board = self.lock();
        let notice = |disk: &Progress| {
            let late = disk
                .writes_since
                .filter(|since| since.elapsed() > LATE)
                .map(|_| "the disk does not answer");
            let why = board.trouble.as_deref().or(disk.trouble).or(late)?;
            Some(format!(
                "disk {} has no current ledger for a rescue: {why}",
                disk.name
            ))
        };
        board.disks.values().filter_map(notice).collect()
    }

    fn encode(&self) {
        let (mut last, mut framed) = (None::<Arc<Series>>, Instant::now());
        loop {
            let mut board = self.when(Duration::MAX, |board| {
                board.disks.is_empty() || board.state.recovery.is_active() && board.count() != board.covered()
            });
            if board.disks.is_empty() {
                board.has_encoder = false;
                return;
            }
            let (state, count, began) = (Arc::clone(&board.state), board.count(), Instant::now());
            drop(board);
            let extended = last.take().and_then(|mut series| {
                let delta = Delta::between(&series.state, &state);
                if framed.elapsed() >= POSITIONS_PAUSE || !delta.is_minor(&series.state) {
                    framed = began;
                    Arc::make_mut(&mut series).push(&state, &delta).ok()?;
                }
                Some(series)
            });
            let pause = || PAUSE.max(began.elapsed() * PAUSE_FACTOR);
            match extended.map_or_else(|| Series::new(random(), &state).map(Arc::new), Ok) {
                Ok(series) => {
                    last = Some(Arc::clone(&series));
                    self.change(|board| (board.series, board.trouble) = (Some((series, count)), None));
                    drop(self.when(pause(), |board| board.wanted > count));
                }
                Err(why) => {
                    self.change(|board| board.trouble = Some(why));
                    std::thread::sleep(pause().max(RETRY));
                }
            }
        }
    }

    fn write(&self, boot: u128, mut writer: Writer<impl Port>) {
        // The series on the disk, and the number of its frames.
        let mut written = None;
        loop {
            let mut board = self.when(Duration::MAX, |board| {
                board
                    .disks
                    .get(&boot)
                    .is_none_or(|disk| disk.count != board.covered() && disk.least <= board.covered())
            });
            let (Some((series, count)), Some(disk)) = (board.series.clone(), board.disks.get_mut(&boot))
            else {
                return;
            };
            disk.writes_since = Some(Instant::now());
            drop(board);
            let outcome = match written.filter(|(id, _)| *id == series.id) {
                Some((_, frames)) if frames == series.len() => Ok(()),
                Some((_, frames)) => writer.append(series.offset(frames), &series.since(frames)),
                None => writer.replace(&series.whole()),
            };
            written = outcome.is_ok().then(|| (series.id, series.len()));
            self.change(|board| {
                let Some(disk) = board.disks.get_mut(&boot) else {
                    return;
                };
                (disk.writes_since, disk.count) = (None, outcome.map_or(disk.count, |()| count));
                disk.trouble = outcome.err().map(|status| match status {
                    Status::NoSpace => "it is full. Add disks, or delete data",
                    _ => "it can not be written",
                });
            });
            if outcome.is_err() {
                std::thread::sleep(RETRY);
            }
        }
    }
}
