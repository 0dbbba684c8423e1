//! Exports the recovery key. The ledgers change to a new key only when its export is not held, since the earlier one is useless then.

use unibody_client::recovery::{ExportedKey, KeyExport};
use unibody_state::{Command, KeyCommand, Recovery, RecoveryCommand, Refused, Secret, State};

use super::{AnyNode, Failed};
use crate::ledger::RecoveryKey;
use crate::random::{draw, random};

/// The fingerprint of the key that opens the ledgers.
pub(crate) fn fingerprint(state: &State) -> Option<String> {
    let mut keys = state.keys.disks.clone();
    let newest = state.recovery.key?;
    keys.retain(|number, _| *number <= newest);
    Some(RecoveryKey(keys).fingerprint())
}

/// Returns the same key until the cluster's secret is rotated.
pub(crate) fn export(
    any_node: &dyn AnyNode,
    KeyExport { force, hold, confirm }: KeyExport,
) -> Result<ExportedKey, Failed> {
    any_node.commit(Command::Keys(KeyCommand::Disks(Secret(draw()))))?;
    let state = any_node.state()?;
    let newest = RecoveryKey(state.keys.disks.clone());
    let end = newest.fingerprint();
    if confirm.is_some_and(|stored| stored != end) {
        return Err(
            "that is not the newest recovery key of this cluster, so nothing was changed: export it again"
                .into(),
        );
    }
    if state.recovery.is_outdated && !force {
        return Err(Refused::Conflict(Recovery::OUTDATED.into()).into());
    }
    if !hold {
        any_node.commit(Command::Recovery(RecoveryCommand::Export {
            key: state.keys.disks.keys().next_back().copied().unwrap_or_default(),
            era: random(),
            force,
        }))?;
    }
    Ok(ExportedKey {
        replaces: fingerprint(&state).filter(|present| hold && *present != end),
        fingerprint: end,
        key: Secret(newest.to_string()),
    })
}
