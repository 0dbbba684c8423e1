//! The state store of a node by itself: a directory instead of a Raft log.
//!
//! It has no thread. Proposals wait until the agent flushes them, and then cost one write together. If that fails, they
//! keep waiting, and the agent tries again.

mod changes;
mod files;

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use files::LocalState;
pub use files::fuzz_state;
pub(crate) use files::{ExecuteError, OpenError, encode, open_error};
use unibody_client::text::chain;
use unibody_state::{Applied, Command, Refused};

use super::{Answer, StateStore, View};

/// The file of the state, and that of its changes.
pub(crate) const FILES: [&str; 2] = [files::FILE, files::CHANGES];

/// The control state in a directory, or only in memory.
pub(crate) struct FileStore(Mutex<Inner>);

struct Inner {
    state: LocalState,
    /// The proposals that are not decided yet, and those who wait for their outcomes.
    waiting: (Vec<Command>, Vec<Answer>),
    /// Why they could not be written.
    trouble: Option<String>,
}

impl FileStore {
    /// Opens the state in `dir`, and logs damage that was found. Without a directory the state is lost when the process
    /// ends.
    pub(crate) fn open(dir: Option<&Path>) -> Result<Self, OpenError> {
        let state = dir.map_or_else(|| Ok(LocalState::in_memory()), LocalState::open)?;
        state.notice().inspect(|notice| tracing::warn!("{notice}"));
        Ok(FileStore(Mutex::new(Inner {
            state,
            waiting: Default::default(),
            trouble: None,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // The state is replaced as a whole, so a panic leaves it usable.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state at once. Unlike a proposal, a change that cannot be written is given up.
    pub(crate) fn execute(&self, command: &Command) -> Result<Applied, ExecuteError> {
        self.lock().state.execute(command)
    }

    /// The same for several commands, with one write. A refused one does not stop the others.
    pub(crate) fn execute_all(
        &self,
        commands: &[Command],
    ) -> Result<Vec<Result<Applied, Refused>>, ExecuteError> {
        self.lock().state.execute_all(commands)
    }

    /// See [`LocalState::flaw`].
    pub(crate) fn flaw(&self) -> Option<String> {
        self.lock().state.flaw()
    }

    /// See [`LocalState::reserve`].
    pub(crate) fn reserve(&self) -> io::Result<()> {
        self.lock().state.reserve()
    }

    /// See [`LocalState::write_all`].
    pub(crate) fn write_all(&self) -> Result<(), ExecuteError> {
        self.lock().state.write_all()
    }

    /// See [`LocalState::stop_appending`].
    #[cfg(test)]
    pub(crate) fn stop_appending(&self) {
        self.lock().state.stop_appending();
    }
}

impl StateStore for FileStore {
    fn view(&self) -> Arc<View> {
        Arc::clone(self.lock().state.view())
    }

    fn confirmed(&self) -> Option<Arc<View>> {
        Some(self.view())
    }

    fn propose(&self, command: Command, answer: Answer) {
        let (commands, answers) = &mut self.lock().waiting;
        commands.push(command);
        answers.push(answer);
    }

    fn flush(&self) {
        let mut guard = self.lock();
        let inner = &mut *guard;
        if inner.waiting.0.is_empty() {
            return;
        }
        match inner.state.execute_all(&inner.waiting.0) {
            Ok(outcomes) => {
                inner.trouble = None;
                let (_, answers) = std::mem::take(&mut inner.waiting);
                drop(guard);
                for (answer, outcome) in answers.into_iter().zip(outcomes) {
                    answer(outcome);
                }
            }
            Err(error) => {
                let why = chain(&error);
                if inner.trouble.as_ref() != Some(&why) {
                    tracing::error!("{why}");
                }
                inner.trouble = Some(why);
            }
        }
    }

    fn trouble(&self) -> Option<String> {
        self.lock().trouble.clone()
    }

    fn as_file(&self) -> Option<&FileStore> {
        Some(self)
    }
}
