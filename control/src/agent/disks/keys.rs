//! Finds the master keys of encrypted disks in the control state, and commits one if a new disk needs it. Records which disks are encrypted.

use std::sync::{Weak, mpsc};

use unibody_client::text::chain;
use unibody_state::{AccessCommand, Command, Disk, FORMAT_WITH_SAFE_DEFAULTS, KeyCommand, Secret};

use crate::disks::Opened;
use crate::state_store::StateStore;

const STOPS: &str = "the node is shutting down";

/// Blocks.
fn commit(store: &Weak<dyn StateStore>, command: Command) -> Result<(), String> {
    let (store, (reply, answer)) = (store.upgrade().ok_or(STOPS)?, mpsc::channel());
    if let Some(file) = store.as_file() {
        return file.execute(&command).map(drop).map_err(|error| chain(&error));
    }
    store.propose(
        command,
        Box::new(move |outcome| drop(reply.send(outcome.map_err(|error| chain(&error))))),
    );
    // The wait must not keep the store alive.
    drop(store);
    answer.recv().map_err(|_| STOPS)?.map(drop)
}

/// Records an encrypted disk, so that new ones follow it. Blocks.
pub(super) fn note_encrypted(store: &Weak<dyn StateStore>, opened: &Opened) {
    let disk = Disk(opened.uuid);
    let is_due = store.upgrade().map(|store| store.view()).is_some_and(|view| {
        view.state.format >= FORMAT_WITH_SAFE_DEFAULTS && !view.state.keys.encrypted.contains(&disk)
    });
    if opened.is_encrypted && is_due {
        // The disk must work without this. The leader or the next opening records it then.
        commit(store, Command::Access(AccessCommand::Encrypted(disk))).ok();
    }
}

/// Blocks. `is_kept` says whether the state outlives this process. The error follows "the disk is encrypted, and".
pub(super) fn masters(
    store: &Weak<dyn StateStore>,

    is_new: bool,
    is_kept: bool,
) -> Result<Vec<Secret>, String> {
    let alive = || store.upgrade().ok_or(STOPS);
    let known = || alive().map(|store| store.view().state.keys.clone());
    if !is_kept {
        return Err("its key needs a state directory: start the node with --state".into());
    }
    if is_new && !known()?.has_master() {
        let command = Command::Keys(KeyCommand::Disks(Secret(crate::random::draw())));
        commit(store, command).map_err(|why| format!("its key can not be saved: {why}"))?;
    }
    // A new disk uses the last key of the list, so the key that the operator's recovery key contains is sorted last.
    let state = &alive()?.view().state;
    let mut all = Vec::from_iter(&state.keys.disks);
    all.sort_by_key(|(number, _)| Some(**number) == state.recovery.key);
    Ok(all.into_iter().map(|(_, key)| key.clone()).collect())
}
