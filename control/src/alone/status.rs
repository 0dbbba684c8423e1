//! The status of a node by itself.

use std::collections::BTreeSet;

use unibody_client::status::{NodeStatus, VolumeStatus, plain_among_encrypted};

use super::Alone;
use crate::agent::disks::Missing;
use crate::disks::Phase;
use crate::volumes::salvage::Outage;

impl Alone {
    pub(super) fn outage(&self) -> Outage {
        let (disks, mut outage) = (
            &self.agent.disks,
            Outage {
                held_back: self.agent.held_back(),
                ..Outage::default()
            },
        );
        for &disk in self.state().disks.keys().filter(|disk| !disks.is_online(**disk)) {
            match disks
                .iter()
                .find(|own| own.phase == Phase::Opening && own.uuid.is_none_or(|uuid| uuid == disk.0))
            {
                Some(own) => drop(outage.uncertain.insert(
                    disk,
                    format!("disk {} is being opened. Try again", own.name).into(),
                )),
                None => drop(outage.away.insert(disk, disks.name_of(disk))),
            };
        }
        outage
    }

    /// The status of the agent, and what the state has beyond it: missing disks, and volumes without an owner.
    pub(super) fn status(&self) -> NodeStatus {
        let (mut status, state) = (self.agent.status(), &self.agent.view.state);
        status
            .unprotected
            .extend(crate::unprotected::disks(&status.disks));
        status.recovery_key = crate::volumes::recovery_key::fingerprint(state);
        status.notices.extend(self.store.flaw());
        status.notices.extend(
            state
                .recovery
                .is_outdated
                .then(|| unibody_state::Recovery::OUTDATED.into()),
        );
        status.unprotected.extend(
            self.options
                .state
                .as_ref()
                .and_then(|_| crate::unprotected::recovery_key(state)),
        );
        let grown = status
            .disks
            .iter()
            .filter_map(|disk| crate::disks::growth_advice(disk, None));
        status
            .notices
            .extend(grown.chain(plain_among_encrypted(&status.disks)));
        status
            .disks
            .extend(self.agent.disks.missing(state).iter().map(Missing::status));
        if status.volumes.len() < state.volumes.len() {
            let listed: BTreeSet<_> = status.volumes.iter().map(|volume| volume.name.clone()).collect();
            let others = state.volumes.iter().filter(|(name, _)| !listed.contains(*name));
            status.volumes.extend(others.map(|(name, record)| VolumeStatus {
                name: name.clone(),
                size: record.size,
                mirror: record.mirror,
                state: "offline".into(),
                ..VolumeStatus::default()
            }));
        }
        for volume in status.volumes.iter_mut().filter(|volume| volume.socket.is_none()) {
            let unattached = self.why_unattached(&volume.name).map(|why| why.to_string());
            let unserved = || Some(self.unserved.get(&volume.name)?.1.clone());
            volume.reason = unattached.or_else(unserved).or(volume.reason.take());
        }
        for volume in &mut status.volumes {
            state
                .volumes
                .get(&volume.name)
                .into_iter()
                .for_each(|record| crate::volumes::layout::describe(state, record, volume));
        }
        let outage = self.outage();
        for volume in &mut status.volumes {
            crate::volumes::salvage::describe(state, &outage, volume);
        }
        crate::volumes::bases::inherit_states(state, &outage, status.volumes.iter_mut().collect());
        let ending = self.agent.volumes.ending();
        let hanging = ending
            .iter()
            .filter_map(|index| self.hanging.get(index)?.as_ref());
        status.volumes.extend(hanging.map(|name| VolumeStatus {
            name: format!("(deleted) {name}"),
            state: "offline".into(),
            ..VolumeStatus::default()
        }));
        status.notices.extend(crate::volumes::backups::warnings(
            &state.backups,
            crate::clock::now(),
        ));
        let waiting = crate::volumes::waiting::describe(state, status.volumes.iter(), status.disks.iter());
        status
            .notices
            .extend(waiting.map(|(title, text)| format!("{title}. {text}")));
        let concerns = crate::volumes::backups::copies::concerns(state).into_iter();
        status
            .notices
            .extend(concerns.map(|one| format!("{}: {}", one.title, one.text)));
        status
            .notices
            .extend(crate::alerts::conditions::backlog_warnings(status.volumes.iter()));
        status
    }
}
