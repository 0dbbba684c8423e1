//! Has older copies of disks rebuilt, once newer replicas of everything on them are in service. Until then an operator
//! can instead accept the old data.

use unibody_dataplane::planted::{self, Bug};

use super::ObservedState;
use crate::{Command, Disk, OlderDisk, State};

/// Plans the commands that have older copies rebuilt, for those whose data is all in service elsewhere.
pub(super) fn plan(state: &State, observed: &ObservedState) -> Vec<Command> {
    let is_known = |older: &OlderDisk| {
        let record = state.disks.get(&Disk(older.disk));
        record.is_none_or(|record| record.older == Some(older.found))
    };
    let can_be_rebuilt = |older: &&OlderDisk| {
        let only_copies = state.alone_on(Disk(older.disk), |disk| observed.online.contains(&disk));
        !is_known(older) && only_copies.is_empty() && !planted::on(Bug::OlderStaysInSync)
    };
    observed
        .older
        .iter()
        .filter(can_be_rebuilt)
        .map(|older| Command::DiskOlder(*older))
        .collect()
}

#[cfg(test)]
mod tests {
    use unibody_dataplane::ids::DiskUuid;

    use super::*;
    use crate::fixtures::{position as at, state_with};

    #[test]
    fn an_older_copy_without_needed_data_is_rebuilt() {
        let disk = DiskUuid(7);
        let state = state_with([disk]);
        let older = OlderDisk {
            disk,
            boot: 0,
            found: at(1),
            recorded: at(2),
        };
        let observed = ObservedState {
            older: vec![older],
            ..ObservedState::default()
        };
        assert_eq!(plan(&state, &observed), [Command::DiskOlder(older)]);
    }
}
