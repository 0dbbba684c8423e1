//! Finds the master keys of encrypted disks in the control state, and commits one if a new disk needs it.

use std::sync::{Weak, mpsc};
use std::time::{Duration, Instant};

use unibody_client::text::chain;
use unibody_state::{Command, FORMAT_WITH_KEYS, KeyCommand, Secret};

use crate::state_store::StateStore;

/// A cluster that was just founded raises its format within this time.
const FORMAT_WAIT: Duration = Duration::from_secs(10);

/// Blocks. `is_kept` says whether the state outlives this process. The error follows "the disk is encrypted, and".
pub(super) fn masters(
    store: &Weak<dyn StateStore>,

    is_new: bool,
    is_kept: bool,
) -> Result<Vec<Secret>, String> {
    const STOPS: &str = "the node is shutting down";
    let alive = || store.upgrade().ok_or(STOPS);
    let known = || alive().map(|store| store.view().state.keys.clone());
    if !is_kept {
        return Err("its key needs a state directory: start the node with --state".into());
    }
    if is_new && !known()?.has_master() {
        let end = Instant::now() + FORMAT_WAIT;
        while let Err(why) = unibody_state::require_format(alive()?.view().state.format, FORMAT_WITH_KEYS) {
            if Instant::now() >= end {
                return Err(why.into());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        let (command, (reply, answer)) = (
            Command::Keys(KeyCommand::Disks(Secret(crate::random::draw()))),
            mpsc::channel(),
        );
        match alive()?.as_file() {
            Some(file) => drop(reply.send(file.execute(&command).map_err(|error| chain(&error)))),
            None => alive()?.propose(
                command,
                Box::new(move |outcome| drop(reply.send(outcome.map_err(|error| chain(&error))))),
            ),
        }
        answer
            .recv()
            .map_err(|_| STOPS)?
            .map_err(|why| format!("its key can not be saved: {why}"))?;
    }
    // A new disk uses the last key of the list, so the key that the operator's recovery key contains is sorted last.
    let state = &alive()?.view().state;
    let mut all = Vec::from_iter(&state.keys.disks);
    all.sort_by_key(|(number, _)| Some(**number) == state.recovery.key);
    Ok(all.into_iter().map(|(_, key)| key.clone()).collect())
}
