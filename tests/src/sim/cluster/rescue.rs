//! All nodes lose their power and their directories, and go on from a ledger that may lag.

use unibody_state::{Command, ShutdownCommand, SnapshotCommand};

use super::{Cluster, Profile, snapshots};
use crate::sim::common::copies::{Copies, found, have_heard, rescue};
use crate::sim::common::profile::{Damage, tries};
use crate::sim::common::run::{Checked, note};

#[derive(Default)]
pub(super) struct Ledgers {
    copies: Copies,
    /// Proposals with lower numbers are from nodes that are no longer trusted.
    pub(super) first_proposal: u64,
}

/// A profile with blackouts, which runs with damage do not allow for. All disks take part in each rescue.
pub(super) fn profile(seed: u64) -> Profile {
    let mut profiles = tries(seed % 1_000_000).map(|seed| snapshots::profile(seed, 3));
    let profile = profiles
        .find(|profile| profile.base.damage == Damage::None)
        .expect("there is no end of seeds");
    Profile {
        blackout: 5_000,
        older: 0,
        gone: 0,
        destroy: 0,
        retire: 0,
        ..profile
    }
}

impl Cluster {
    pub(super) fn write_ledgers(&mut self) {
        if let Some(ledgers) = &mut self.ledgers {
            let stores = self
                .drives
                .iter_mut()
                .filter_map(|drive| Some((drive.uuid, drive.turn, drive.store.as_mut()?)));
            ledgers.copies.follow(&self.raft.state, stores);
        }
    }

    /// Follows a loss of power on all nodes. If the rescue would lack or hold back anything, the run goes on with the old directories.
    pub(super) fn rescue(&mut self) -> Checked {
        let Some(ledgers) = &mut self.ledgers else {
            return Ok(());
        };
        ledgers.first_proposal = self.number + 1;
        let ledger = ledgers.copies.ledger(&mut self.random);
        (0..self.sites.len()).try_for_each(|node| self.start(node, self.sites[node].life))?;
        let disks = Vec::from_iter(
            self.drives
                .iter()
                .filter_map(|drive| Some(found(drive.uuid, drive.store.as_ref()?))),
        );
        let (lost, lags) = (&self.raft.state, ledger.volumes != self.raft.state.volumes);
        let state = rescue(ledger, &disks)?;
        if state.volumes.values().any(|volume| volume.held.is_some()) {
            self.count("held back by a rescue");
            return if lags {
                Ok(())
            } else {
                Err("a current ledger holds a volume back".into())
            };
        }
        if !(have_heard(&disks, lost)
            && state.volumes.keys().eq(lost.volumes.keys())
            && state.disks.keys().eq(lost.disks.keys()))
        {
            return Ok(());
        }
        note!(self, "rescued {:x?}", state.volumes);
        self.count(if lags {
            "rescued from a ledger that lags"
        } else {
            "rescued"
        });
        for site in &mut self.sites {
            (site.state, site.applied) = (state.clone(), self.raft.log.len());
        }
        self.seats.iter_mut().for_each(|seat| seat.volume = None);
        self.ledgers
            .iter_mut()
            .for_each(|ledgers| ledgers.copies = Copies::default());
        self.raft.begin_with(state);
        self.commit_now(Command::Shutdown(ShutdownCommand::End(0, Default::default())));
        for tenant in 0..self.tenants.len() {
            // A rescue promises the flushed writes. The operator deletes doubtful snapshots.
            self.clock += 1;
            self.tenants[tenant].checker.power_lost(self.clock);
            for (_, doubtful) in self
                .record(tenant)
                .past
                .clone()
                .snapshots()
                .filter(|(_, one)| one.doubtful)
            {
                self.commit_now(Command::Snapshots(SnapshotCommand::Delete {
                    volume: self.named(tenant),
                    version: doubtful.version,
                }));
            }
        }
        Ok(())
    }
}
