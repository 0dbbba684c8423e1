//! Compares the ledger of an opened disk with the control state, and has the ledgers follow that state.

use std::sync::Arc;

use unibody_dataplane::plane::DiskIndex;
use unibody_state::{Command, Kinship, RecoveryCommand, State};

use super::Disks;
use crate::agent::{Context, Input};
use crate::disks::Opened;
use crate::error::NodeError;
use crate::ledger::Ledgers;

impl Disks {
    /// Refuses a disk that a rescue has taken from this state, and reports a ledger that is ahead.
    pub(super) fn check_ledger(
        &mut self,
        context: &Context,
        state: &State,
        index: DiskIndex,
        opened: &Opened,
    ) -> Result<(), NodeError> {
        self.get_mut(index).ledger = opened.ledger.clone();
        let found = opened.ledger.revision_for(state);
        match found.map(|found| (found, state.recovery.kinship(found))) {
            Some((_, Kinship::Rescued)) => {
                return Err(NodeError::Wrong(format!(
                    "{} was rescued, and this node's directory is from before that. Use the directory that `unibody cluster rescue` has made, or run that again",
                    self.get(index).name
                )));
            }
            Some((found, Kinship::Ahead)) => {
                context.propose(Command::Recovery(RecoveryCommand::Found(found)), |_| {
                    Input::Changed
                });
            }
            _ => {}
        }
        Ok(())
    }

    pub(in crate::agent) fn update_ledgers(&self, context: &Context, state: &Arc<State>, ledgers: &Ledgers) {
        if state.recovery.key.is_some() {
            let kept = self.iter().filter(|disk| disk.keeps_data());
            ledgers.follow(
                &context.plane,
                state,
                kept.filter_map(|disk| Some((disk.up?, &*disk.name, &disk.ledger))),
            );
        }
    }
}
