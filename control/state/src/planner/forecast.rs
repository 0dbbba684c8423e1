//! Forecasts the rebuild of disks that have not failed: who would read, send and write how much, and which part takes longest.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::balance::{CROWDED, FULL};
use super::columns::ColumnPlacer;
use super::evacuate::early;
use super::{ObservedState, Placer};
use crate::{Command, Disk, LayoutCommand, NodeId, Replica, ReplicaState, State, Volume};

/// The part of their time that the busiest disk or link is in use during a rebuild without guests. Measured in the rig.
const USE: f64 = 0.85;

/// The bytes that a rebuild moves. Disks are named by their identities, and nodes by their names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Traffic {
    /// What has no other place, or no source.
    pub stranded: u64,
    /// The part of what is written for which its disks have no room. Other disks may have some.
    pub without_room: u64,
    /// What each disk reads.
    pub read: BTreeMap<String, u64>,
    /// What each disk writes.
    pub written: BTreeMap<String, u64>,
    /// What each node sends.
    pub sent: BTreeMap<String, u64>,
    /// What each node receives.
    pub received: BTreeMap<String, u64>,
    /// What each node rebuilds for the volumes that it owns.
    pub owned: BTreeMap<String, u64>,
}

/// Bytes per second, by disk or node. What is missing is no limit: a disk in memory is never busy.
#[derive(Clone, Debug, Default)]
pub struct Rates {
    /// Of the reads of each disk.
    pub read: BTreeMap<String, f64>,
    /// Of the writes of each disk.
    pub write: BTreeMap<String, f64>,
    /// Of each direction of a node's link.
    pub link: BTreeMap<String, f64>,
    /// At which one node rebuilds its volumes, if that is less than its disks and links allow.
    pub owner: Option<f64>,
}

impl Rates {
    /// Gives each disk at least the median rates of its class. Other work, such as a checkpoint or the scrub, lowers what is measured of a
    /// single disk many times over. `classes` has the class of each disk.
    pub fn level(&mut self, classes: &BTreeMap<String, String>) {
        for rates in [&mut self.read, &mut self.write] {
            for class in BTreeSet::from_iter(classes.values()) {
                let disks = || classes.keys().filter(|disk| classes[*disk] == *class);
                let mut measured = Vec::from_iter(disks().filter_map(|disk| rates.get(disk).copied()));
                measured.sort_by(f64::total_cmp);
                let Some(&median) = measured.get(measured.len() / 2) else {
                    continue;
                };
                for disk in disks() {
                    let rate = rates.entry(disk.clone()).or_default();
                    *rate = rate.max(median);
                }
            }
        }
    }
}

/// What limits a rebuild.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part<'a> {
    /// A disk.
    Disk(&'a str),
    /// The link from a node.
    From(&'a str),
    /// The link to a node.
    To(&'a str),
    /// The pace of a node as an owner.
    Owner(&'a str),
}

impl Traffic {
    /// All that is written.
    pub fn bytes(&self) -> u64 {
        self.written.values().sum()
    }

    /// The bytes that would fill disks beyond so many percent.
    fn excess(&self, state: &State, observed: &ObservedState, percent: u64) -> u64 {
        let excess = |(disk, used): (&Disk, &u64)| {
            let room = state.disks.get(disk)?.bytes / 100 * percent.saturating_sub(*used);
            self.written.get(&disk.to_string())?.checked_sub(room)
        };
        observed.usage.used.iter().filter_map(excess).sum()
    }

    /// Counts a replica or column that the owner of `volume` builds from so many bytes of each source.
    pub fn add(&mut self, state: &State, volume: &Volume, sources: &[Disk], target: Disk, bytes: u64) {
        let node_of = |disk: &Disk| state.disks.get(disk).map(|record| record.node);
        let name = |node: Option<NodeId>| Some(state.nodes.get(&node?)?.name.clone());
        let count = |sums: &mut BTreeMap<String, u64>, key: Option<String>| {
            key.into_iter()
                .for_each(|key| *sums.entry(key).or_default() += bytes)
        };
        let owner = volume.owner.or(node_of(&target));
        let hops = sources.iter().map(|source| (node_of(source), owner));
        for (from, to) in hops
            .chain([(owner, node_of(&target))])
            .filter(|(from, to)| from != to)
        {
            count(&mut self.sent, name(from));
            count(&mut self.received, name(to));
        }
        for source in sources {
            count(&mut self.read, Some(source.to_string()));
        }
        count(&mut self.written, Some(target.to_string()));
        count(&mut self.owned, name(owner));
    }

    /// The seconds that each disk and each direction of a link needs for its share.
    pub fn parts<'a>(&'a self, rates: &'a Rates) -> impl Iterator<Item = (f64, Part<'a>)> {
        let seconds = |bytes: &BTreeMap<String, u64>, rates: &BTreeMap<String, f64>, key: &String| {
            let both = bytes.get(key).zip(rates.get(key));
            both.map_or(0.0, |(&bytes, rate)| bytes as f64 / rate)
        };
        let disks: BTreeSet<_> = self.read.keys().chain(self.written.keys()).collect();
        let disks = disks.into_iter().map(move |disk| {
            let both = seconds(&self.read, &rates.read, disk) + seconds(&self.written, &rates.write, disk);
            (both, Part::Disk(disk))
        });
        let from =
            (self.sent.keys()).map(move |node| (seconds(&self.sent, &rates.link, node), Part::From(node)));
        let to = (self.received.keys())
            .map(move |node| (seconds(&self.received, &rates.link, node), Part::To(node)));
        disks.chain(from).chain(to).filter(|(seconds, _)| *seconds > 0.0)
    }

    /// The seconds that the rebuild takes, and what limits it. `None` if nothing is copied, or no rate is known.
    pub fn forecast<'a>(&'a self, rates: &'a Rates) -> Option<(f64, Part<'a>)> {
        let owners = (self.owned.iter())
            .filter_map(|(node, &bytes)| Some((bytes as f64 / rates.owner?, Part::Owner(node))));
        let parts = self.parts(rates).map(|(seconds, part)| (seconds / USE, part));
        parts.chain(owners).max_by(|a, b| a.0.total_cmp(&b.0))
    }
}

/// Whether the rebuild of the `victims` would begin before they count as lost, and could end.
pub fn is_early(
    state: &State,
    observed: &ObservedState,
    victims: &BTreeSet<Disk>,
    traffic: &Traffic,
) -> bool {
    let failed = ObservedState {
        missing: observed.missing.union(victims).copied().collect(),
        ..ObservedState::default()
    };
    victims
        .iter()
        .all(|&disk| early::hindrance(state, &failed, disk).is_none())
        && traffic.excess(state, observed, FULL.0) == 0
}

/// The traffic if the `victims` failed now. `stored` gives the bytes in a volume's average replica on them, and in its average column.
pub fn traffic(
    state: &State,
    observed: &ObservedState,
    victims: &BTreeSet<Disk>,
    stored: impl Fn(&Volume) -> [u64; 2],
) -> Traffic {
    // Without the limits of space, which count every replica as full, and only delay the moves of thin ones.
    let left = ObservedState {
        online: observed.online.difference(victims).copied().collect(),
        ..ObservedState::default()
    };
    let offline: BTreeSet<_> = (state
        .disks
        .keys()
        .copied()
        .filter(|disk| !left.online.contains(disk)))
    .collect();
    let avoid = offline.union(&observed.usage.crowded).copied().collect();
    let mut placer = Placer::new(state, avoid).with_offline(offline);
    let mut columns = ColumnPlacer::new(state, &left).without_limit();
    let source = |slots: &[Replica]| {
        let is_source =
            |slot: &&Replica| slot.state == ReplicaState::InSync && left.online.contains(&slot.disk);
        slots.iter().find(is_source).map(|slot| slot.disk)
    };
    let mut traffic = Traffic::default();
    for (name, volume) in state
        .volumes
        .iter()
        .filter(|(_, volume)| stored(volume) != [0; 2])
    {
        let [replica, column] = stored(volume);
        let mut unplaced = volume.count_replicas(|slot| victims.contains(&slot.disk));
        for &victim in victims {
            for (chunk, target) in placer.plan(volume, victim, false, |slots, _| source(slots).is_some()) {
                let source = source(&volume.chunks[chunk as usize]);
                traffic.add(state, volume, source.as_slice(), Disk(target), replica);
                unplaced -= 1;
            }
        }
        let homeless = columns.house(name, |disk| victims.contains(&disk));
        traffic.stranded += unplaced * replica + homeless as u64 * column;
    }
    for command in columns.commands() {
        let Command::Layout(LayoutCommand::Place {
            volume,
            scheme,
            homes: locations,
        }) = command
        else {
            continue;
        };
        let volume = &state.volumes[&volume.name];
        for (column, target) in locations {
            let group = volume.columns.group_of_column(column).into_iter();
            let whole = group.flat_map(|group| volume.columns.of_group(group));
            let sources =
                whole.filter(|(_, location)| location.is_whole() && left.online.contains(&location.disk));
            let sources: Vec<_> = (sources
                .map(|(_, location)| location.disk)
                .take(scheme.data() as usize))
            .collect();
            traffic.add(state, volume, &sources, Disk(target), stored(volume)[1]);
        }
    }
    traffic.without_room = traffic.excess(state, observed, CROWDED.0);
    traffic
}
