//! Records the positions of the disks in service in the control state. An older copy of a disk is then detected even if
//! `positions.json` is lost, or goes back in time with it.

use std::sync::Arc;

use unibody_state::{Command, Disk, State};

use super::Disks;
use crate::agent::{Context, Input};

impl Disks {
    /// Proposes the saved positions that the state lacks. They were written to the node's directory first, so a full or hanging
    /// directory gets no proposal.
    pub(super) fn record_positions(&mut self, context: &Context, state: &State) {
        if Arc::strong_count(&self.positions.proposal) > 1 {
            return;
        }
        let mut commands = Vec::new();
        for entry in self.entries.iter_mut().filter(|entry| !entry.recording) {
            let Some(up) = entry.disk.up else { continue };
            let (disk, boot) = (up.uuid, if context.is_alone() { 0 } else { up.boot.0 });
            if let Some(record) = state.disks.get(&Disk(disk)).filter(|record| record.boot == boot)
                && let Some(position) = self.positions.written(disk).filter(|&at| at > record.position)
            {
                // If the boot has to be reported again, a lower position would be refused.
                entry.disk.position = position;
                commands.push(Command::DiskUp { disk, boot, position });
            }
        }
        if !commands.is_empty() {
            let proposal = Arc::clone(&self.positions.proposal);
            context.propose(Command::Batch(commands), move |_| {
                drop(proposal);
                Input::Changed
            });
        }
    }

    /// Records the positions of the closed disks of a node by itself. In a cluster nobody would wait for the commit.
    pub(super) fn record_last_positions(&mut self, context: &Context) {
        if context.is_alone() {
            context.store.flush();
            self.record_positions(context, &context.store.view().state);
            context.store.flush();
        }
    }
}
