//! This node's part for the volumes of a restored state that are held back: it holds them back before a disk that knows more
//! is put into service, and reports what its disks have of them.

use std::collections::BTreeMap;

use unibody_dataplane::ids::Generation;
use unibody_state::{Command, Disk, DiskContents, Mismatch, Named, RestoredCommand, State};

use crate::agent::context::Context;
use crate::agent::disks::Disks;
use crate::disks::Opened;
use crate::random::random;

/// The file by which an operator accepts the volumes whose columns are missing. It counts for one start.
const CONSENT_FILE: &str = "accept-missing-columns";

impl Disks {
    /// The next command that has to be committed before an opened disk of a cluster is put into service.
    pub(in crate::agent::disks) fn hold_for(&self, state: &State, opened: &Opened) -> Option<Command> {
        let (disk, contents) = (Disk(opened.uuid), &opened.contents);
        // Volumes have got new owners since the start, whose numbers could hide what the disk knows. But a disk that was in service
        // since then knows those owners, also if its new position is not recorded yet.
        let boot = |state: &State| {
            state
                .disks
                .get(&disk)
                .filter(|record| !record.out && record.node == self.me)
                .map(|record| (record.boot, record.position))
        };
        let at_start = self
            .catching_up
            .at_start
            .as_deref()
            .filter(|_| !self.catching_up.served.contains(&disk))
            .filter(|at_start| boot(state).is_some() && boot(at_start) == boot(state));
        // An only node catches up with all its disks together.
        let command = || {
            contents
                .hold(at_start.unwrap_or(state), state)
                .or_else(|| contents.skip_numbers(state))
        };
        self.has_caught_up().then(command).flatten()
    }

    /// The commands with the reports that held volumes lack of this node's disks.
    pub(super) fn reports(&mut self, context: &Context, state: &State) -> Vec<Command> {
        let (mut commands, mut owners, mut contents) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (&id, name) in &state.volumes.counts().held {
            let volume = &state.volumes[name];
            let Some(held) = &volume.held else { continue };
            let mut reports = Vec::new();
            for up in self
                .in_service()
                .iter()
                .filter(|up| !held.has_report(Disk(up.uuid)))
            {
                let read = || {
                    context
                        .plane
                        .inspect(up.index, DiskContents::read)
                        .or(up.null.then(DiskContents::default))
                };
                let contents = contents.entry(up.uuid).or_insert_with(read);
                reports.extend(
                    contents
                        .iter()
                        .map(|contents| contents.report(Disk(up.uuid), volume)),
                );
            }
            if !reports.is_empty() {
                let seal = reports
                    .iter()
                    .chain(&held.reports)
                    .map(|report| report.seal)
                    .max();
                owners.extend(
                    seal.filter(|&seal| seal < Generation::LAST.0)
                        .map(|seal| (id, seal)),
                );
                let named = Named {
                    name: name.clone(),
                    id,
                };
                commands.push(Command::Restored(RestoredCommand::Report(named, reports)));
            }
        }
        self.positions.record_adopted(&owners);
        commands
    }

    /// The commands that the operator's file asks for. It is removed once there are none.
    pub(super) fn consented(&self, state: &State) -> Vec<Command> {
        let Some(file) = self.positions.beside(CONSENT_FILE).filter(|file| file.exists()) else {
            return Vec::new();
        };
        let mut commands = Vec::new();
        for (&id, name) in &state.volumes.counts().held {
            if state
                .mismatches(name)
                .is_ok_and(|all| all.iter().all(|&mismatch| mismatch == Mismatch::Columns))
            {
                let named = Named {
                    name: name.clone(),
                    id,
                };
                commands.push(Command::Restored(RestoredCommand::Accept(named, random())));
            }
        }
        if commands.is_empty() {
            std::fs::remove_file(file).ok();
        }
        commands
    }
}
