//! The rules for disks: their nodes and failure domains, and how a disk is removed from the cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::store::Position;
use unibody_dataplane::store::layout::chunk_capacity;
use unibody_dataplane::wire::frame::SEALED_MAX;

use crate::ids::{hex_u128, maybe_position, position};
use crate::{Applied, Disk, NodeId, Refused, Replica, ReplicaState, State};

/// Limit on the number of disks.
pub const DISKS_MAX: usize = 1 << 12;
/// The fill at which a disk counts as full. The rest is left to the writes of guests, so other work must not take it.
pub const FULL_PERCENT: u64 = 85;
/// The fill of a disk from which the snapshots that would expire are deleted early.
pub const CRITICAL_PERCENT: u64 = 90;

/// A disk, as the state records it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskRecord {
    /// Its node.
    pub node: NodeId,
    /// Its failure domain. If empty, that of its node applies. See [`State::domain_of`].
    pub domain: String,
    /// The space for data, in bytes.
    pub bytes: u64,
    /// The disk is being removed: nothing new is placed on it, and its replicas move to other disks.
    pub out: bool,
    /// The disk is being removed because it was much slower than the others. Once empty, it stays in the state until an
    /// operator removes it, so that the operator sees why.
    pub slow: bool,
    /// The disk is being removed only because its node is being drained. It is used again when the draining ends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
    /// The disk's last boot. Zero if its node does not report boots.
    #[serde(with = "hex_u128")]
    pub boot: u128,
    /// A random number that is part of the identity of the disk's power cycle. It changes when the disk may have lost
    /// completed writes although the machine kept its power, as after a failed flush.
    #[serde(with = "hex_u128")]
    pub distrust: u128,
    /// Its position when it was last opened. A disk with an earlier position is an older copy, or damaged.
    #[serde(default, skip_serializing_if = "position::is_unknown", with = "position")]
    pub position: Position,
    /// The position of an older copy that may be opened. `None` again once it was opened.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_position")]
    pub older: Option<Position>,
    /// The entries of its chunk table, once its node has recorded them. See [`DiskRecord::replicas_max`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table: Option<u64>,
    /// Its class, unless that is the default. See [`DiskRecord::class`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// An operator has set its class by a command, so its node no longer does. Since format 19.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub class_is_set: bool,
}

impl DiskRecord {
    /// The most replicas that the disk can hold, however empty they are. The answer to a seal has to list them.
    pub fn replicas_max(&self) -> u64 {
        let entries = self.table.unwrap_or_else(|| chunk_capacity(self.bytes));
        entries.min(SEALED_MAX as u64)
    }
}

impl State {
    /// The failure domain of a disk.
    pub fn domain_of(&self, disk: Disk) -> Option<&str> {
        self.disks.get(&disk).map(|record| self.domain_of_record(record))
    }

    /// The failure domains of these replicas.
    pub(crate) fn domains<'a>(&self, replicas: impl Iterator<Item = &'a Replica>) -> BTreeSet<Option<&str>> {
        replicas.map(|slot| self.domain_of(slot.disk)).collect()
    }

    pub(crate) fn domain_of_record<'a>(&'a self, record: &'a DiskRecord) -> &'a str {
        match self.nodes.get(&record.node) {
            Some(node) if record.domain.is_empty() => &node.domain,
            _ => &record.domain,
        }
    }

    /// The record of a disk, if new replicas may be placed on it: it is not being removed, and its node is not being
    /// drained.
    pub fn usable(&self, disk: DiskUuid) -> Option<&DiskRecord> {
        self.disks
            .get(&Disk(disk))
            .filter(|record| !record.out && self.nodes.get(&record.node).is_none_or(|node| !node.drain))
    }

    pub(crate) fn add_disk(
        &mut self,
        disk: DiskUuid,
        node: NodeId,
        domain: &str,
        bytes: u64,
    ) -> Result<Applied, Refused> {
        self.check_serves(node)?;
        crate::nodes::check_text(domain, 0, "a failure domain has at most 64 printable characters")?;
        let known = self.disks.get(&Disk(disk));
        if known.is_none() {
            crate::check_limit(self.disks.len(), DISKS_MAX, "disks")?;
        }
        let record = DiskRecord {
            node,
            domain: domain.to_owned(),
            bytes,
            out: known.is_some_and(|record| record.out),
            slow: known.is_some_and(|record| record.slow),
            drained: known.is_some_and(|record| record.drained),
            boot: known.map_or(0, |record| record.boot),
            distrust: known.map_or(0, |record| record.distrust),
            position: known.map_or(Position::default(), |record| record.position),
            older: known.and_then(|record| record.older),
            table: known.and_then(|record| record.table),
            class: known.and_then(|record| record.class.clone()),
            class_is_set: known.is_some_and(|record| record.class_is_set),
        };
        self.check_disk_domain(disk, self.domain_of_record(&record))?;
        self.disks.insert(Disk(disk), record);
        Ok(Applied::Done)
    }

    /// Starts to remove a disk.
    pub(crate) fn start_removal(&mut self, disk: DiskUuid, slow: bool) -> Result<Applied, Refused> {
        let record = self.disk_mut(disk)?;
        // If an operator removes the disk, it does not stay in the state once empty, even if it is slow.
        record.slow = slow && (record.slow || !record.out);
        (record.out, record.drained) = (true, false);
        Ok(Applied::Done)
    }

    /// Starts to remove a disk because its node is being drained. Changes nothing if an operator is already removing
    /// it.
    pub(crate) fn drain_disk(&mut self, disk: DiskUuid) -> Result<Applied, Refused> {
        let record = self.disks.get(&Disk(disk)).ok_or(Refused::NoDisk(Disk(disk)))?;
        if !record.out && self.nodes.get(&record.node).is_some_and(|node| node.drain) {
            self.start_removal(disk, false)?;
            self.disk_mut(disk)?.drained = true;
        }
        Ok(Applied::Done)
    }

    /// Uses the disks of a node again after its draining has ended. A disk stays out if a chunk would otherwise have
    /// two replicas in one failure domain.
    pub(crate) fn end_drain(&mut self, node: NodeId) {
        let drained = self
            .disks
            .iter()
            .filter(|(_, record)| record.node == node && record.drained);
        let drained: Vec<Disk> = drained.map(|(disk, _)| *disk).collect();
        for disk in drained {
            let set_in_use = |state: &mut State, is_in_use: bool| {
                let record = state
                    .disks
                    .get_mut(&disk)
                    .expect("no disk was removed since the list was made");
                (record.out, record.drained) = (!is_in_use, !is_in_use);
            };
            set_in_use(self, true);
            if self.volume_with_shared_domain(disk).is_some() {
                set_in_use(self, false);
            }
        }
    }

    /// The name of a volume with a chunk that has a replica on this disk, and two replicas in one failure domain.
    fn volume_with_shared_domain(&self, disk: Disk) -> Option<&String> {
        let shares_domain = |volume: &crate::Volume| {
            let mut lists = volume.chunks.lists();
            lists.any(|(slots, _)| {
                slots.iter().any(|slot| slot.disk == disk) && !self.has_distinct_domains(volume, slots)
            })
        };
        let mut volumes = self.volumes.iter();
        volumes
            .find(|(_, volume)| shares_domain(volume))
            .map(|(name, _)| name)
    }

    /// Cancels the removal of a disk. Refused if a chunk would have two replicas in one failure domain.
    pub(crate) fn cancel_removal(&mut self, disk: DiskUuid) -> Result<Applied, Refused> {
        let record = self.disk_mut(disk)?;
        let before = record.clone();
        (record.out, record.slow, record.drained) = (false, false, false);
        let Some(volume) = self.volume_with_shared_domain(Disk(disk)).cloned() else {
            return Ok(Applied::Done);
        };
        let domain = self.domain_of(Disk(disk)).unwrap_or_default().to_owned();
        self.disks.insert(Disk(disk), before);
        Err(Refused::Domain {
            disk: Disk(disk),
            domain,
            volume,
        })
    }

    pub(crate) fn disk_mut(&mut self, disk: DiskUuid) -> Result<&mut DiskRecord, Refused> {
        self.disks.get_mut(&Disk(disk)).ok_or(Refused::NoDisk(Disk(disk)))
    }

    /// Refuses a new failure domain for a disk if one of its chunks has another replica in that domain. Replicas on
    /// disks that are being removed do not count.
    pub fn check_disk_domain(&self, disk: DiskUuid, domain: &str) -> Result<(), Refused> {
        if self.domain_of(Disk(disk)) == Some(domain) {
            return Ok(());
        }
        let after = |other: Disk| match other.0 == disk {
            true => Some(domain),
            false => self.domain_of(other),
        };
        let clashes = |volume: &crate::Volume, slots: &[Replica]| {
            slots.iter().any(|slot| slot.disk.0 == disk)
                && !self.would_have_distinct_domains(volume, slots, after)
        };
        let clash = self.volumes.iter().find(|(_, volume)| {
            volume.chunks.lists().any(|(slots, _)| clashes(volume, slots))
                || !State::would_be_spread(volume, after)
        });
        match clash {
            Some((volume, _)) => Err(Refused::Domain {
                disk: Disk(disk),
                domain: domain.to_owned(),
                volume: volume.clone(),
            }),
            None => Ok(()),
        }
    }

    pub(crate) fn forget_disk(&mut self, disk: DiskUuid) -> Result<Applied, Refused> {
        if !self.disks.contains_key(&Disk(disk)) {
            return Err(Refused::NoDisk(Disk(disk)));
        }
        if let Some(name) = self.volume_on(disk) {
            return Err(Refused::DiskInUse(Disk(disk), name.to_owned()));
        }
        self.disks.remove(&Disk(disk));
        Ok(Applied::Done)
    }

    /// The disks that had no space for one of their replicas.
    pub fn disks_without_space(&self) -> BTreeSet<Disk> {
        let counts = self.volumes.counts();
        let refused = counts.disks.iter().filter(|(_, load)| load.refused > 0);
        refused.map(|(disk, _)| *disk).collect()
    }

    /// A volume that has replicas on a disk.
    pub(crate) fn volume_on(&self, disk: DiskUuid) -> Option<&str> {
        if !self.has_replicas(disk) {
            return None;
        }

        let mut volumes = self.volumes.iter();
        let found = volumes.find(|(_, volume)| volume.is_on(|other| other.0 == disk));
        found.map(|(name, _)| name.as_str())
    }

    /// For each volume, the number of chunks that are in sync on this disk and on no other disk that can be read. The k-th
    /// column of a group counts for its chunks.
    pub fn alone_on(&self, disk: Disk, can_be_read: impl Fn(Disk) -> bool) -> BTreeMap<String, u64> {
        let is_alone = |slots: &[Replica]| {
            let mut in_sync = slots.iter().filter(|slot| slot.state == ReplicaState::InSync);
            in_sync.clone().any(|slot| slot.disk == disk)
                && !in_sync.any(|slot| slot.disk != disk && can_be_read(slot.disk))
        };
        let volumes = self.volumes.iter();
        let counted = volumes.map(|(name, volume)| {
            let alone = volume.chunks.lists().filter(|(slots, _)| is_alone(slots));
            let coded: u32 = volume
                .groups_at_risk(|other| other == disk, &can_be_read, 0)
                .map(|group| group.scheme.data())
                .sum();
            let alone: u64 = alone.map(|(_, chunks)| u64::from(chunks)).sum();
            (
                name.clone(),
                (alone + u64::from(coded)).min(volume.chunks.len() as u64),
            )
        });
        counted.filter(|(_, chunks)| *chunks > 0).collect()
    }
}

/// Formats the numbers of chunks by volume, for use in a message.
pub fn parts(alone: &BTreeMap<String, u64>) -> String {
    let each = alone
        .iter()
        .map(|(volume, chunks)| format!("{chunks} chunks of volume {volume}"));
    each.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::fixtures::{add_disk, create_volume, disk_out, state_with};

    #[test]
    fn a_recorded_table_limits_the_replicas_from_format_14_on() {
        let disk = DiskUuid(1);
        let mut state = state_with([disk]);
        let most = |state: &State| state.usable(disk).unwrap().replicas_max();
        let table = |replicas_max| Command::DiskTable { disk, replicas_max };
        assert_eq!(most(&state), chunk_capacity(state.usable(disk).unwrap().bytes));
        state.format = crate::FORMAT_WITH_LOGS - 1;
        assert!(state.apply(&table(7)).is_err());
        state.format = crate::FORMAT_WITH_LOGS;
        state.apply_all([table(7), add_disk(disk, NodeId::LOCAL, "a")]);
        assert_eq!(most(&state), 7);
        state.apply_all([table(u64::MAX)]);
        assert_eq!(most(&state), SEALED_MAX as u64);
    }

    #[test]
    fn chunks_that_only_one_disk_has_are_counted() {
        let disks = [1, 2].map(DiskUuid);
        let mut state = state_with(disks);
        state.apply_all([
            create_volume("v", vec![disks.to_vec(); 2]),
            create_volume("w", vec![vec![disks[0]]; 3]),
        ]);
        let [one, two] = disks.map(Disk);
        let alone = |state: &State, disk, readable: &[Disk]| {
            state
                .alone_on(disk, |disk| readable.contains(&disk))
                .into_iter()
                .collect::<Vec<_>>()
        };
        let counts = |parts: &[(&str, u64)]| -> Vec<(String, u64)> {
            parts
                .iter()
                .map(|&(name, chunks)| (name.into(), chunks))
                .collect()
        };
        assert_eq!(alone(&state, one, &[two]), counts(&[("w", 3)]));
        assert_eq!(alone(&state, two, &[one]), counts(&[]));
        // With both disks out of service, each has replicas that cannot be read elsewhere.
        assert_eq!(alone(&state, one, &[]), counts(&[("v", 2), ("w", 3)]));
        assert_eq!(alone(&state, two, &[]), counts(&[("v", 2)]));
        state.apply_all([disk_out(two.0)]);
        assert_eq!(
            alone(&state, two, &[]),
            counts(&[]),
            "the replicas there are stale"
        );
        assert_eq!(alone(&state, one, &[]), counts(&[("v", 2), ("w", 3)]));
    }
}
