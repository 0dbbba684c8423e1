//! The files of the control state of a node by itself.
//!
//! The whole state is one JSON file with a format number and a BLAKE3 checksum. Changes are appended to a second file
//! (`changes`), and are durable before they are published. The state is written again when the second file has grown as
//! large as the first, and when the node shuts down: the new version is written next to the old file and flushed,
//! replaces it, and the directory is flushed. The directory is locked while a node runs.
//!
//! A state that could not be read back is not written. Its changes are appended instead.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use unibody_state::{Applied, Command, FORMAT, FORMAT_OLDEST, Refused, State};

use super::changes::{Changes, Found};
use crate::durable;
use crate::envelope::{self, Unreadable};
use crate::state_store::{View, check};

pub(super) const FILE: &str = "state.json";
pub(super) const CHANGES: &str = "changes.jsonl";
const MAGIC: &str = "unibody state";
/// Bytes that are reserved for the next version, in addition to twice the size of the present one.
const RESERVE: u64 = 64 << 10;
/// The whole state is not written again before so many bytes of changes were appended, however small it is.
const CHANGES_MIN: u64 = 256 << 10;
/// The number of lists of changed rows that a view has. The agent looks after every change.
const LISTS_KEPT: usize = 2;

/// Why the state cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The operating system reported an error.
    #[error("{doing} {path} failed")]
    System {
        /// What was being done.
        doing: &'static str,
        /// The file or directory concerned.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
    /// Another running node uses the directory.
    #[error("{0} is in use by a running node: stop that one, or give this one a --state of its own")]
    InUse(PathBuf),
    /// The file is not a control state.
    #[error(
        "{path} is not a state file of Unibody: {why}. Nothing was changed; move it away to start with an empty state"
    )]
    Foreign {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The state was written by a newer program.
    #[error(
        "{path} has format {found}, but this program supports only formats up to {FORMAT}: use the newer program"
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
    /// The state has a format from before the first release.
    #[error(
        "{path} has format {found}, which was never released and is no longer supported. Nothing was changed; move it away to start with an empty state"
    )]
    Older {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
    /// The state is damaged.
    #[error("{path} is damaged: {why}. Nothing was changed; restore it from a backup")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
}

/// Why a change was not made.
#[derive(Debug, thiserror::Error)]
pub enum ExecuteError {
    /// A rule forbids it.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The change could not be made durable. The state is unchanged.
    #[error("the node's state could not be written to {path}")]
    Write {
        /// The file.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
}

/// The control state of a node by itself, and its files.
#[derive(Debug)]
pub(super) struct LocalState {
    view: Arc<View>,
    files: Option<Files>,
    notice: Option<String>,
}

/// The files of the state.
#[derive(Debug)]
struct Files {
    path: PathBuf,
    /// The length of the state's file, in bytes.
    bytes: u64,
    /// The log of changes since the file was written. If `None`, the next change writes the whole state.
    changes: Option<Changes>,
    /// The length of the log when the state last failed its check.
    checked_at: u64,
    /// Set while the state fails its check.
    flaw: Option<String>,
    _lock: File,
}

impl LocalState {
    /// A state that is not saved, for disks that keep no data.
    pub(super) fn in_memory() -> Self {
        LocalState {
            view: first_view(State::default()),
            files: None,
            notice: None,
        }
    }

    /// Opens the state in `dir`. Creates the directory if it does not exist.
    ///
    /// # Errors
    /// When the state is in use, foreign, newer or damaged, or the system reports an error.
    pub(super) fn open(dir: &Path) -> Result<Self, OpenError> {
        let system = |doing, path: &Path| {
            let path = path.to_path_buf();
            move |source| OpenError::System { doing, path, source }
        };
        durable::make_directory(dir).map_err(system("making the directory", dir))?;
        let lock_path = dir.join("lock");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock_path)
            .map_err(system("opening", &lock_path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => return Err(OpenError::InUse(dir.to_path_buf())),
            Err(fs::TryLockError::Error(source)) => return Err(system("locking", &lock_path)(source)),
        }
        // The node acts on this state, so the next start must find the same one even after a loss of power.
        durable::flush_directory(dir).map_err(system("flushing the directory", dir))?;
        let path = dir.join(FILE);
        let (mut state, bytes, found) = match fs::read(&path) {
            Ok(bytes) => {
                let state = decode(&bytes).map_err(|error| open_error(error, &path))?;
                let log = dir.join(CHANGES);
                let found = Changes::open(&log, &bytes).map_err(system("reading", &log))?;
                let found = found.map_err(|error| open_error(error, &log))?;
                (state, bytes.len() as u64, found)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => (State::default(), 0, Found::default()),
            Err(source) => return Err(system("reading", &path)(source)),
        };
        // The log of changes is replayed by the rules of the file's format. So a file of an older format gets no further changes.
        let is_newest = state.format == FORMAT;
        let Found {
            is_whole,
            changes,
            commands,
            is_last_damaged,
        } = found;
        let notice = is_last_damaged.then(|| {
            format!(
                "the last line of {} is damaged and was ignored. Unless the machine crashed while writing it, the last \
                 change of the state is lost: check the volumes with `unibody status`, and check the system disk",
                dir.join(CHANGES).display()
            )
        });
        for command in &commands {
            // A command that was refused before is refused again.
            state.apply(command).ok();
        }
        // The lines have checksums, so this is the state with which the node has run.
        let mut flaw = None;
        if !commands.is_empty()
            && let Err(why) = check::invariants(&state)
        {
            check::report(&mut flaw, &why);
        }
        let local = LocalState {
            view: first_view(state),
            notice,
            files: Some(Files {
                path,
                bytes,
                changes: changes.filter(|_| is_newest && is_whole),
                checked_at: 0,
                flaw,
                _lock: lock,
            }),
        };
        // An error is ignored: the present reserve may be enough.
        local.reserve().ok();
        Ok(local)
    }

    /// Reserves space for the next version of the state, so that the node's own changes can be written even when the
    /// file system is full.
    ///
    /// # Errors
    /// When there is not enough space. Then users' changes should be refused, because they could use up the rest.
    pub(super) fn reserve(&self) -> io::Result<()> {
        match &self.files {
            Some(files) => durable::reserve(&files.path, files.bytes * 2 + RESERVE),
            None => Ok(()),
        }
    }

    /// A message for the operator, if damage was found when the state was opened.
    pub(super) fn notice(&self) -> Option<&str> {
        self.notice.as_deref()
    }

    /// A message for the operator while the state fails its check.
    pub(super) fn flaw(&self) -> Option<String> {
        self.files.as_ref()?.flaw.clone()
    }

    /// The present state. It is durable.
    pub(super) fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Changes the state durably.
    ///
    /// # Errors
    /// When a rule forbids the change or it cannot be written. Then nothing was changed.
    ///
    /// If it is not known whether the change is durable, this returns only once that is settled: the node must not act
    /// on a state that the next start may not find.
    pub(super) fn execute(&mut self, command: &Command) -> Result<Applied, ExecuteError> {
        let mut answers = self.execute_all(std::slice::from_ref(command))?;
        Ok(answers.pop().expect("each command has an answer")?)
    }

    /// Applies several commands in turn, with one write. A refused command does not stop the others.
    ///
    /// # Errors
    /// When the changes cannot be written. Then nothing was changed.
    pub(super) fn execute_all(
        &mut self,
        commands: &[Command],
    ) -> Result<Vec<Result<Applied, Refused>>, ExecuteError> {
        let mut next = State::clone(&self.view.state);
        let answers: Vec<_> = commands.iter().map(|command| next.apply(command)).collect();
        if answers.iter().all(Result::is_err) {
            return Ok(answers);
        }
        if let Some(files) = &mut self.files {
            files.save_changes(&next, commands)?;
        }
        let view = Arc::make_mut(&mut self.view);
        view.changes.add(next.take_changed());
        view.changes.keep(LISTS_KEPT);
        view.state = Arc::new(next);
        Ok(answers)
    }

    /// Makes the next change write the whole state, as when nothing can be appended.
    #[cfg(test)]
    pub(super) fn stop_appending(&mut self) {
        self.files.as_mut().expect("the state has files").changes = None;
    }

    /// Writes the whole state if there are appended changes, so that its file is complete while the node is off.
    ///
    /// # Errors
    /// When the file cannot be written. The appended changes are still durable.
    pub(super) fn write_all(&mut self) -> Result<(), ExecuteError> {
        match &mut self.files {
            Some(files) if files.changes.as_ref().is_none_or(|changes| changes.len() > 0) => {
                files.write(&self.view.state)
            }
            _ => Ok(()),
        }
    }
}

impl Files {
    /// Makes the state `next` durable, which is the result of these commands.
    fn save_changes(&mut self, next: &State, commands: &[Command]) -> Result<(), ExecuteError> {
        let most = self.checked_at + self.bytes.max(CHANGES_MIN);
        if self.changes.as_ref().is_some_and(|changes| changes.len() < most) {
            return self.append(next, commands);
        }
        match self.write(next) {
            Err(_) if self.flaw.is_some() => {
                // The file may have an older format, which was raised only in memory.
                self.append(
                    next,
                    &[&[Command::UseFormat { format: next.format }], commands].concat(),
                )
            }
            written => written,
        }
    }

    fn append(&mut self, next: &State, commands: &[Command]) -> Result<(), ExecuteError> {
        let changes = match &mut self.changes {
            Some(changes) => changes,
            None => {
                let path = self.path.with_file_name(CHANGES);
                let resumed = fs::read(&self.path).and_then(|state| Changes::resume(&path, &state));
                self.changes
                    .insert(resumed.map_err(|source| ExecuteError::Write { path, source })?)
            }
        };
        let Err(failed) = changes.append(next.format, commands) else {
            return Ok(());
        };
        // Try to write the whole state instead: space is reserved for it, and its new file may be on good sectors.
        let written = self.write(next);
        if written.is_err() && !failed.is_certain {
            tracing::error!(
                "it is not known whether a change of {} is durable ({}): the node waits until the change can be undone",
                self.path.display(),
                failed.error
            );
            if let Some(changes) = &self.changes {
                changes.remove_last();
            }
        }
        written
    }

    /// Writes the whole state.
    fn write(&mut self, state: &State) -> Result<(), ExecuteError> {
        let bytes = encode(state);
        if let Err(why) = decode(&bytes) {
            check::report(&mut self.flaw, &why);
            self.checked_at = self.changes.as_ref().map_or(0, Changes::len);
            return Err(ExecuteError::Write {
                path: self.path.clone(),
                source: io::Error::other(why),
            });
        }
        (self.flaw, self.checked_at) = (None, 0);
        durable::replace_or_retry(&self.path, &bytes).map_err(|source| ExecuteError::Write {
            path: self.path.clone(),
            source,
        })?;
        self.bytes = bytes.len() as u64;
        // If the log of changes cannot be created, each change writes the whole state.
        self.changes = Changes::create(&self.path.with_file_name(CHANGES), &bytes).ok();
        // If there is no space for the next version, users' changes are refused: see `reserve`.
        durable::reserve(&self.path, self.bytes * 2 + RESERVE).ok();
        Ok(())
    }
}

/// Raises a state to the newest format at once, since there are no other nodes to wait for. The next change writes it
/// to the file.
fn first_view(mut state: State) -> Arc<View> {
    let raised = state.apply(&Command::UseFormat { format: FORMAT });
    raised.expect("this program supports its own format");
    state.take_changed();
    Arc::new(View {
        state: Arc::new(state),
        ..View::default()
    })
}

pub(crate) fn encode(state: &State) -> Vec<u8> {
    envelope::seal(MAGIC, state.format, state)
}

fn decode(bytes: &[u8]) -> Result<State, Unreadable> {
    let state: State = envelope::open(MAGIC, bytes)?;
    check::invariants(&state)?;
    Ok(state)
}

pub(crate) fn open_error(unreadable: Unreadable, path: &Path) -> OpenError {
    let path = path.to_path_buf();
    match unreadable {
        Unreadable::Foreign { why, .. } => OpenError::Foreign { path, why },
        Unreadable::Newer(found) => OpenError::Newer { path, found },
        Unreadable::Older(found) => OpenError::Older { path, found },
        Unreadable::Damaged(why) => OpenError::Damaged { path, why },
    }
}

/// Entry point for fuzzing: decodes the bytes of a state file as they are, and as a state in a valid envelope. Panics
/// only if a state that can be decoded changes when it is encoded again.
pub fn fuzz_state(bytes: &[u8]) {
    let sealed = std::str::from_utf8(bytes)
        .ok()
        .and_then(|text| serde_json::value::RawValue::from_string(text.to_owned()).ok())
        .map(|state| envelope::seal_raw(MAGIC, FORMAT_OLDEST, &state));
    for bytes in std::iter::once(bytes).chain(sealed.as_deref()) {
        if let Ok(state) = decode(bytes) {
            assert!(
                decode(&encode(&state)).is_ok_and(|duplicate| duplicate == state),
                "the state changed when it was encoded again"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::DiskUuid;
    use unibody_state::NodeId;

    use super::*;

    impl LocalState {
        fn state(&self) -> &State {
            &self.view.state
        }
    }

    fn add_disk(n: u128) -> Command {
        unibody_state::fixtures::add_disk(DiskUuid(n), NodeId::LOCAL, &format!("d{n}"))
    }

    #[test]
    fn changes_are_there_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut local = LocalState::open(dir.path()).unwrap();
        local.execute(&add_disk(1)).unwrap();
        local.execute(&add_disk(2)).unwrap();
        let before = local.state().clone();
        drop(local);
        assert_eq!(LocalState::open(dir.path()).unwrap().state(), &before);
    }

    /// The contents of the files in a state directory.
    fn files(dir: &Path) -> [Option<Vec<u8>>; 2] {
        [FILE, CHANGES].map(|name| fs::read(dir.join(name)).ok())
    }

    #[test]
    fn the_cost_of_a_change_does_not_depend_on_the_state() {
        let dir = tempfile::tempdir().unwrap();
        let mut local = LocalState::open(dir.path()).unwrap();
        let mut lengths = Vec::new();
        for disk in 1..=100 {
            local.execute(&add_disk(disk)).unwrap();
            lengths.push(files(dir.path())[1].as_ref().unwrap().len());
        }
        let [state, _] = files(dir.path());
        assert!(
            state.unwrap().len() < 1000,
            "the state's file has only the first change"
        );
        let grown = lengths.windows(2).map(|pair| pair[1] - pair[0]);
        assert!(grown.max() < Some(500));
        local.write_all().unwrap();
        assert_eq!(files(dir.path())[1], Some(Vec::new()));
        drop(local);
        assert_eq!(LocalState::open(dir.path()).unwrap().state().disks.len(), 100);
    }

    #[test]
    fn the_state_is_written_again_when_the_log_is_long() {
        let dir = tempfile::tempdir().unwrap();
        let mut local = LocalState::open(dir.path()).unwrap();
        local.execute(&add_disk(1)).unwrap();
        let mut longest = 0;
        for round in 0..2_000 {
            let distrust = Command::NewPowerCycle {
                disk: DiskUuid(1),
                salt: round,
            };
            local.execute(&distrust).unwrap();
            longest = longest.max(files(dir.path())[1].as_ref().unwrap().len() as u64);
        }
        assert!((CHANGES_MIN..CHANGES_MIN + 1000).contains(&longest), "{longest}");
        let before = local.state().clone();
        drop(local);
        assert_eq!(LocalState::open(dir.path()).unwrap().state(), &before);
    }

    /// Wherever a crash cuts off the log, everything that was reported as durable is there, and the next change can be
    /// made.
    #[test]
    fn changes_survive_a_crash_at_any_byte() {
        let dir = tempfile::tempdir().unwrap();
        let mut local = LocalState::open(dir.path()).unwrap();
        let mut durable = Vec::new();
        for disk in 1..=4 {
            local.execute(&add_disk(disk)).unwrap();
            durable.push((files(dir.path())[1].clone().unwrap().len(), disk));
        }
        drop(local);
        let [state, changes] = files(dir.path()).map(Option::unwrap);
        for cut in 0..=changes.len() {
            fs::write(dir.path().join(FILE), &state).unwrap();
            fs::write(dir.path().join(CHANGES), &changes[..cut]).unwrap();
            let mut local = LocalState::open(dir.path()).unwrap();
            assert_eq!(local.notice(), None, "cut at {cut}");
            let reported = durable
                .iter()
                .filter(|(len, _)| *len <= cut)
                .map(|(_, disk)| *disk);
            assert_eq!(
                local.state().disks.len() as u128,
                reported.max().unwrap(),
                "cut at {cut}"
            );
            local.execute(&add_disk(9)).unwrap();
            let before = local.state().clone();
            drop(local);
            assert_eq!(
                LocalState::open(dir.path()).unwrap().state(),
                &before,
                "cut at {cut}"
            );
        }
        // A damaged line with others after it is an error, and not skipped.
        let mut damaged = changes.clone();
        damaged[changes.len() / 2] ^= 1;
        fs::write(dir.path().join(FILE), &state).unwrap();
        fs::write(dir.path().join(CHANGES), &damaged).unwrap();
        let open_error = LocalState::open(dir.path()).unwrap_err().to_string();
        assert!(open_error.contains(CHANGES), "{open_error}");
    }

    #[test]
    fn a_damaged_last_line_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut local = LocalState::open(dir.path()).unwrap();
        for disk in 1..=3 {
            local.execute(&add_disk(disk)).unwrap();
        }
        drop(local);
        let [_, changes] = files(dir.path()).map(Option::unwrap);
        for from_end in [1, 20] {
            let mut damaged = changes.clone();
            damaged[changes.len() - from_end] ^= 1;
            fs::write(dir.path().join(CHANGES), damaged).unwrap();
            let local = LocalState::open(dir.path()).unwrap();
            assert_eq!(local.state().disks.len(), 2);
            assert!(local.notice().unwrap().contains(CHANGES));
        }
    }

    #[test]
    fn changes_of_another_version_of_the_file_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let mut local = LocalState::open(dir.path()).unwrap();
        local.execute(&add_disk(1)).unwrap();
        let [backup, _] = files(dir.path());
        local.execute(&add_disk(2)).unwrap();
        local.write_all().unwrap();
        for disk in 3..6 {
            local.execute(&add_disk(disk)).unwrap();
        }
        drop(local);
        fs::write(dir.path().join(FILE), backup.unwrap()).unwrap();
        for disks in 1..4 {
            let mut local = LocalState::open(dir.path()).unwrap();
            assert_eq!(local.state().disks.len(), disks);
            local.execute(&add_disk(10 + disks as u128)).unwrap();
        }
    }

    #[test]
    fn two_nodes_cannot_share_a_state() {
        let dir = tempfile::tempdir().unwrap();
        let _first = LocalState::open(dir.path()).unwrap();
        assert!(matches!(LocalState::open(dir.path()), Err(OpenError::InUse(_))));
    }

    #[test]
    fn every_changed_byte_is_detected() {
        let mut state = State::default();
        state.apply(&add_disk(7)).unwrap();
        let bytes = encode(&state);
        assert_eq!(decode(&bytes).ok(), Some(state.clone()));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            // A change of white space or of the case of a hexadecimal digit may be accepted, if the state is the same.
            if let Ok(read) = decode(&changed) {
                assert_eq!(read, state, "byte {at} changed the state unnoticed");
            }
        }
        for len in 0..bytes.len() - 1 {
            assert!(
                decode(&bytes[..len]).is_err(),
                "a file cut to {len} bytes was accepted"
            );
        }
    }

    #[test]
    fn newer_and_older_formats_are_refused_with_the_reason() {
        let text = String::from_utf8(encode(&State::default())).unwrap();
        let with_format = |format: u32| text.replacen("\"format\":6", &format!("\"format\":{format}"), 1);
        let newer = FORMAT + 1;
        assert_eq!(
            decode(with_format(newer).as_bytes()),
            Err(Unreadable::Newer(newer))
        );
        assert_eq!(decode(with_format(5).as_bytes()), Err(Unreadable::Older(5)));
    }

    #[test]
    fn the_file_format_is_unchanged() {
        let mut state = State::default();
        state.apply(&add_disk(0xabc)).unwrap();
        let create = Command::small_volume(DiskUuid(0xabc));
        state.apply(&create).unwrap();
        let golden = include_str!("../../../golden/state-6.json");
        assert_eq!(
            String::from_utf8(encode(&state)).unwrap(),
            golden,
            "the format changed: raise FORMAT and keep reading the old one"
        );
        assert_eq!(decode(golden.as_bytes()).ok(), Some(state));
    }

    #[test]
    fn a_state_that_fails_its_check_keeps_its_log() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), DiskUuid(check::SPOILER));
        let old = encode(&State::default());
        fs::write(dir.path().join(FILE), &old).unwrap();
        let mut local = LocalState::open(dir.path()).unwrap();
        local.execute(&add_disk(disk.0)).unwrap();
        for (replicas_max, torn) in [(1, ""), (2, "{"), (3, "")] {
            local.execute(&Command::DiskTable { disk, replicas_max }).unwrap();
            local.write_all().ok();
            let before = local.state().clone();
            drop(local);
            let [state, changes] = files(dir.path()).map(Option::unwrap);
            fs::write(dir.path().join(CHANGES), [&changes, torn.as_bytes()].concat()).unwrap();
            local = LocalState::open(dir.path()).unwrap();
            assert_eq!((local.state(), &state), (&before, &old));
            assert!(local.flaw().unwrap().contains("spoiler"));
        }
        local
            .execute_all(&[
                unibody_state::fixtures::disk_out(disk),
                Command::ForgetDisk { disk },
            ])
            .unwrap();
        assert_eq!((local.flaw(), &files(dir.path())[1]), (None, &Some(Vec::new())));
    }
}
