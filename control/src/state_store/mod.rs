//! Where the control state is kept: in a file for a node by itself (`file`), or in Raft's log for a cluster
//! (`crate::raft`). The agent sees either as a `StateStore`.

pub(crate) mod check;
pub(crate) mod file;
mod view;

use std::sync::Arc;

pub use file::fuzz_state;
use unibody_state::{Applied, Command, Refused};
pub use view::{Changes, Follower, View};

/// Receives the outcome of a proposal.
pub(crate) type Answer = Box<dyn FnOnce(Result<Applied, Refused>) + Send>;

/// Keeps the control state, and decides proposals.
pub(crate) trait StateStore: Send + Sync {
    /// The state as this node knows it. All of it is durable.
    fn view(&self) -> Arc<View>;

    /// Waits until this node knows everything that was committed before the call. `None` if that cannot be found out
    /// now.
    fn confirmed(&self) -> Option<Arc<View>>;

    /// Makes a proposal. `answer` is called once, when the outcome is durable, however long that takes. The proposals
    /// about one volume are decided in order. The queue has no limit of its own: callers keep at most a few proposals in
    /// flight for each volume, disk or VM.
    fn propose(&self, command: Command, answer: Answer);

    /// Says that no further proposal is about to follow. A store without a thread of its own decides them now.
    fn flush(&self) {}

    /// Why the last [`StateStore::flush`] has left proposals undecided.
    fn trouble(&self) -> Option<String> {
        None
    }

    /// The store, if it is a file. That can also change the state at once.
    fn as_file(&self) -> Option<&file::FileStore> {
        None
    }
}
