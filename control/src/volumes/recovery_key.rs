//! Exports the recovery key.

use unibody_client::recovery::{ExportedKey, KeyExport};
use unibody_state::{Command, FORMAT_WITH_RECOVERY, KeyCommand, RecoveryCommand, Secret, require_format};

use super::{AnyNode, Failed};
use crate::ledger::RecoveryKey;
use crate::random::{draw, random};

/// Returns the same key until the cluster's secret is rotated.
pub(crate) fn export(any_node: &dyn AnyNode, KeyExport { force }: KeyExport) -> Result<ExportedKey, Failed> {
    require_format(any_node.state()?.format, FORMAT_WITH_RECOVERY)?;
    any_node.commit(Command::Keys(KeyCommand::Disks(Secret(draw()))))?;
    let keys = &any_node.state()?.keys;
    let key = keys.disks.keys().next_back().copied().unwrap_or_default();
    any_node.commit(Command::Recovery(RecoveryCommand::Export {
        key,
        era: random(),
        force,
    }))?;
    Ok(ExportedKey {
        key: Secret(RecoveryKey(keys.disks.clone()).to_string()),
    })
}
