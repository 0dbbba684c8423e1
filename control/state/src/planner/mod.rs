//! Chooses disks for replicas. The choice is a pure function of the state, so every node would make the same plan.
//!
//! A replica goes to the disk that is least full relative to its size, in a failure domain in which its chunk has no
//! other replica. Among equally full disks, it goes to the one that shares the fewest chunks with the disks of the
//! chunk's other replicas. So the disks fill evenly, and the chunks of a disk have their other replicas spread over all
//! the others: when a disk is lost, all of them take part in the rebuild. If it is known which node will use a volume,
//! the first replica goes to one of that node's own disks, as far as `homes` allows.
//!
//! Repairs are spread evenly instead, so that all disks write at once. An empty disk gets no more of them than the others, and the
//! balancer fills it afterwards.

pub mod balance;
pub mod classes;
pub mod columns;
pub mod copies;
pub mod evacuate;
pub mod forecast;
pub mod headroom;
pub mod homes;
pub mod hosts;
pub mod load;
mod observed;
mod older;

use std::collections::{BTreeMap, BTreeSet};

pub use observed::{NodeHealth, ObservedState, placer};
use unibody_dataplane::ids::{CHUNK, DiskUuid};

use crate::{Disk, NodeId, Replica, ReplicaState, State, Volume};

/// The widest stripe that a volume gets by default, in chunks.
const WIDTH_DEFAULT_MAX: u32 = 16;

/// Limit on the chunks in one plan: 64 TiB. The command with the plan has to fit into a Raft message of 16 MiB.
const PLAN_MAX: u32 = 1 << 20;

/// Why no disks could be chosen.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// There are too few failure domains.
    #[error(
        "{copies} copies need disks in {copies} failure domains, but there are only {domains}: add disks, or set their domains with `,domain=`"
    )]
    Domains {
        /// The requested number of copies.
        copies: u32,
        /// The number of failure domains with usable disks.
        domains: usize,
    },
    /// There are too few failure domains with disks that are not nearly full.
    #[error(
        "{copies} copies need disks in {copies} failure domains that are less than {}% full, but there are only {domains}: add disks, or delete volumes that are not needed", balance::FULL.0
    )]
    Full {
        /// The requested number of copies.
        copies: u32,
        /// The number of failure domains with such disks.
        domains: usize,
    },
    /// The plan is too large for one command.
    #[error("a volume can grow by at most {most_tib} TiB at a time: resize it in steps")]
    TooMuch {
        /// The size that fits into one command, in TiB.
        most_tib: u64,
    },
    /// The volume is too large for a command that lists all its chunks.
    #[error("the number of copies can be changed for volumes of at most {} TiB", (u64::from(PLAN_MAX) * CHUNK) >> 40)]
    TooLarge,
    /// Too few replicas could stay.
    #[error(
        "a part of the volume has fewer than {copies} copies that can be read: let it heal first, see `unibody status`"
    )]
    Degraded {
        /// The requested number of copies.
        copies: u32,
    },
}

/// The disks that can get replicas, and how full they are.
struct PlacementTable<'a> {
    disks: Vec<Candidate<'a>>,
    /// For each pair of positions in `disks`, the number of chunks that the two disks share.
    pairs: Vec<u32>,
}

struct Candidate<'a> {
    uuid: DiskUuid,
    node: NodeId,
    domain: &'a str,
    class: &'a str,
    /// The disk's space for data, in bytes.
    bytes: u64,
    /// The number of replicas that are assigned to the disk.
    chunks: u64,
    /// Those of them that are not in sync.
    arriving: u64,
    /// Those of them that are at their volume's home. `None` if the disk cannot be a home.
    at_home: Option<u64>,
    /// The free entries of its chunk table.
    entries: u64,
}

impl Candidate<'_> {
    /// Compares a number of replicas relative to the size of the disks.
    fn compare(&self, other: &Self, count: impl Fn(&Self) -> u64) -> std::cmp::Ordering {
        (u128::from(count(self)) * u128::from(other.bytes))
            .cmp(&(u128::from(count(other)) * u128::from(self.bytes)))
    }
}

impl<'a> PlacementTable<'a> {
    fn new(state: &'a State) -> Self {
        let mut disks: Vec<Candidate<'a>> = state
            .disks
            .iter()
            .filter(|(uuid, _)| state.usable(uuid.0).is_some())
            .map(|(uuid, record)| Candidate {
                uuid: uuid.0,
                node: record.node,
                domain: state.domain_of(*uuid).unwrap_or_default(),
                class: record.class(),
                bytes: record.bytes.max(1),
                chunks: 0,
                arriving: 0,
                at_home: None,
                entries: state.entries_left(*uuid),
            })
            .collect();
        let position: BTreeMap<DiskUuid, usize> =
            disks.iter().enumerate().map(|(i, disk)| (disk.uuid, i)).collect();
        let counts = state.volumes.counts();
        let position = |disk: &Disk| position.get(&disk.0).copied();
        for (disk, load) in &counts.disks {
            if let Some(disk) = position(disk) {
                (disks[disk].chunks, disks[disk].arriving) = (load.replicas, load.replicas - load.in_sync);
            }
        }
        homes::count(state, &mut disks);
        let n = disks.len();
        let mut pairs = vec![0; n * n];
        for ((a, b), shared) in &counts.pairs {
            if let (Some(a), Some(b)) = (position(a), position(b)) {
                (pairs[a * n + b], pairs[b * n + a]) = (*shared, *shared);
            }
        }
        PlacementTable { disks, pairs }
    }

    /// The table of the disks of one class, or of all.
    fn of_class(state: &'a State, class: Option<&str>) -> Self {
        let mut table = PlacementTable::new(state);
        let others = table
            .disks
            .iter()
            .filter(|disk| class.is_some_and(|class| class != disk.class));
        table.remove(&others.map(|disk| Disk(disk.uuid)).collect());
        table
    }

    fn domains(&self) -> usize {
        let mut names: Vec<_> = self.disks.iter().map(|disk| disk.domain).collect();
        names.sort_unstable();
        names.dedup();
        names.len()
    }

    fn find(&self, disk: Disk) -> Option<usize> {
        // The disks have the order of the state's table, which is sorted.
        self.disks.binary_search_by_key(&disk.0, |disk| disk.uuid).ok()
    }

    /// The best disk for which `fits` is true, for a chunk whose other replicas are on the disks at the positions
    /// `chosen`. One with a full chunk table comes last.
    fn best(&self, chosen: &[usize], fits: impl Fn(&Candidate<'a>) -> bool) -> Option<usize> {
        self.best_for(false, chosen, fits)
    }

    /// The same, but a repair goes to the disk with the fewest arriving replicas, however full the others are.
    fn best_for(
        &self,
        is_repair: bool,
        chosen: &[usize],
        fits: impl Fn(&Candidate<'a>) -> bool,
    ) -> Option<usize> {
        let n = self.disks.len();
        let usable = |&i: &usize| {
            let disk = &self.disks[i];
            chosen.iter().all(|&c| self.disks[c].domain != disk.domain) && fits(disk)
        };
        (0..n).filter(usable).min_by(|&a, &b| {
            let (da, db) = (&self.disks[a], &self.disks[b]);
            let fill = da.compare(db, Candidate::counted);
            let shared = |i: usize| chosen.iter().map(|&c| self.pairs[i * n + c]).sum::<u32>();
            let table = (da.entries == 0).cmp(&(db.entries == 0));
            let arriving = |disk: &Candidate<'_>| disk.arriving * u64::from(is_repair);
            table
                .then(arriving(da).cmp(&arriving(db)))
                .then(fill)
                .then_with(|| shared(a).cmp(&shared(b)))
                .then(a.cmp(&b))
        })
    }

    /// Removes disks from the table. Call this before placing anything.
    fn remove(&mut self, full: &BTreeSet<Disk>) {
        if full.is_empty() {
            return;
        }
        let n = self.disks.len();
        let remaining: Vec<usize> = (0..n)
            .filter(|&i| !full.contains(&Disk(self.disks[i].uuid)))
            .collect();
        let pairs = remaining
            .iter()
            .flat_map(|&a| remaining.iter().map(move |&b| (a, b)));
        self.pairs = pairs.map(|(a, b)| self.pairs[a * n + b]).collect();
        self.disks.retain(|disk| !full.contains(&Disk(disk.uuid)));
    }

    /// Counts a new replica on the disk `fresh`, of a chunk whose other replicas are on the disks `chosen`.
    fn place(&mut self, chosen: &[usize], fresh: usize, home: Option<NodeId>) {
        let n = self.disks.len();
        self.disks[fresh].count_at(home, 1);
        self.disks[fresh].chunks += 1;
        self.disks[fresh].arriving += 1;
        self.disks[fresh].entries = self.disks[fresh].entries.saturating_sub(1);
        for &other in chosen {
            self.pairs[fresh * n + other] += 1;
            self.pairs[other * n + fresh] += 1;
        }
    }
}

/// The default stripe width of a new volume: the number of usable disks, but at most `WIDTH_DEFAULT_MAX`.
pub fn default_width(state: &State) -> u32 {
    (state
        .disks
        .keys()
        .filter(|disk| state.usable(disk.0).is_some())
        .count() as u32)
        .clamp(1, WIDTH_DEFAULT_MAX)
}

/// [`plan_chunks_near`] without preferences, for the simulators.
///
/// # Errors
/// If there are too few failure domains, or too many chunks for one command.
pub fn plan_chunks(state: &State, count: u32, copies: u32) -> Result<Vec<Vec<DiskUuid>>, PlanError> {
    plan_chunks_near(state, count, copies, None, None, &BTreeSet::new())
}

/// Chooses disks for `count` new chunks with `copies` replicas each, preferably those of the node `near`. No
/// replica goes to the disks in `full`, or outside of `class`.
///
/// # Errors
/// If there are too few failure domains, or too many chunks for one command.
pub fn plan_chunks_near(
    state: &State,
    count: u32,
    copies: u32,
    class: Option<&str>,
    near: Option<NodeId>,
    full: &BTreeSet<Disk>,
) -> Result<Vec<Vec<DiskUuid>>, PlanError> {
    if count > PLAN_MAX {
        let most_tib = (u64::from(PLAN_MAX) * CHUNK) >> 40;
        return Err(PlanError::TooMuch { most_tib });
    }
    let mut table = PlacementTable::of_class(state, class);
    let domains = table.domains();
    if domains < copies as usize {
        return Err(PlanError::Domains { copies, domains });
    }
    table.remove(full);
    let domains = table.domains();
    if count > 0 && domains < copies as usize {
        return Err(PlanError::Full { copies, domains });
    }
    let mut plan = Vec::with_capacity(count as usize);
    let mut chosen = Vec::with_capacity(copies as usize);
    let home = near;
    for _ in 0..count {
        chosen.clear();
        let at_home = home.and_then(|node| table.home_disk(node, |_| true));
        if let Some(disk) = at_home.or_else(|| table.local(near?)) {
            table.place(&chosen, disk, home);
            chosen.push(disk);
        }
        while chosen.len() < copies as usize {
            let Some(disk) = table.best(&chosen, |_| true) else {
                return Err(PlanError::Domains { copies, domains });
            };
            table.place(&chosen, disk, home);
            chosen.push(disk);
        }
        // List the replica on the near node first, even if it is there only because its disk was the least full.
        chosen.sort_by_key(|&disk| near != Some(table.disks[disk].node));
        plan.push(chosen.iter().map(|&disk| table.disks[disk].uuid).collect());
    }
    Ok(plan)
}

/// Chooses new disks for replicas that have to move, for one volume after another. It counts the replicas that it has
/// already placed, because otherwise the emptiest disk would get all of them.
pub struct Placer<'a> {
    state: &'a State,
    avoid: BTreeSet<Disk>,
    /// The disks that cannot be read.
    offline: BTreeSet<Disk>,
    /// The number of replicas that each disk may still get. Disks that are not listed have no limit.
    limits: BTreeMap<Disk, u64>,
    /// Built only when it is needed, because most calls find nothing that can move.
    table: Option<PlacementTable<'a>>,
}

impl<'a> Placer<'a> {
    /// Creates a placer that puts no replica on the disks in `avoid`.
    pub fn new(state: &'a State, avoid: BTreeSet<Disk>) -> Self {
        Placer {
            state,
            avoid,
            offline: BTreeSet::new(),
            limits: BTreeMap::new(),
            table: None,
        }
    }

    /// Leaves the last readable data of a chunk where it is, while its in-sync replicas are on these disks.
    pub fn with_offline(self, offline: BTreeSet<Disk>) -> Self {
        Placer { offline, ..self }
    }

    /// Limits the number of replicas that each disk may get.
    pub fn with_limits(self, limits: BTreeMap<Disk, u64>) -> Self {
        Placer { limits, ..self }
    }

    /// Chooses new disks for those replicas of a volume on `from` that are not in sync. If `full` is true, only for
    /// those for which `from` had no space. Chunks for which there is no disk are left out.
    pub fn plan_stale(&mut self, volume: &Volume, from: DiskUuid, full: bool) -> Vec<(u32, DiskUuid)> {
        let (state, from, offline) = (self.state, Disk(from), self.offline.clone());
        let is_source = |slot: &Replica| slot.state == ReplicaState::InSync && !offline.contains(&slot.disk);
        self.plan(volume, from, false, |slots, old| {
            // In a cluster, a replica on a disk that is being removed gets a successor instead, unless its content is
            // lost.
            let gets_successor = !old.lost && !state.nodes.is_empty() && !volume.has_spare(slots);
            let has_to_wait =
                || state.leaves(from) && (gets_successor || state.is_spare(volume, slots, from));
            let may_be_needed = (old.begun || old.is_old()) && !slots.iter().any(is_source);
            old.is_free() && !may_be_needed && (old.no_space || !full) && !has_to_wait()
        })
    }

    /// Chooses disks for the successors of a volume's replicas on `from`, which is being removed. Leaves out chunks for
    /// which there is no disk, that already have a successor, or of which no replica can be read.
    pub fn plan_successors(
        &mut self,
        volume: &Volume,
        from: DiskUuid,
        can_be_read: impl Fn(Disk) -> bool,
    ) -> Vec<(u32, DiskUuid)> {
        let is_source = |slot: &Replica| slot.state == ReplicaState::InSync && can_be_read(slot.disk);
        self.plan(volume, Disk(from), true, |slots, old| {
            !old.lost && !volume.has_spare(slots) && slots.iter().any(is_source)
        })
    }

    /// Chooses new disks for the replicas on `from` for which `wanted` is true. If `beside` is true, the old replica
    /// stays until the new one is in sync.
    fn plan(
        &mut self,
        volume: &Volume,
        from: Disk,
        beside: bool,
        wanted: impl Fn(&[Replica], &Replica) -> bool,
    ) -> Vec<(u32, DiskUuid)> {
        let (state, avoid, limits) = (self.state, &self.avoid, &mut self.limits);
        let is_available = |limits: &BTreeMap<Disk, u64>, disk: Disk| {
            let is_allowed = disk != from && !avoid.contains(&disk) && limits.get(&disk) != Some(&0);
            is_allowed && state.usable(disk.0).is_some()
        };
        let domains = |limits: &BTreeMap<Disk, u64>| {
            let available = state.disks.keys().filter(|disk| is_available(limits, **disk));
            available
                .filter_map(|disk| state.domain_of(*disk))
                .map(Some)
                .collect::<BTreeSet<_>>()
        };
        let (mut available, mut placed) = (None, Vec::new());
        for (number, slots) in (0u32..).zip(&volume.chunks) {
            let old = slots.iter().find(|slot| slot.disk == from);
            let Some(old) = old.filter(|old| wanted(slots, old)) else {
                continue;
            };
            let is_repair = old.state != ReplicaState::InSync || self.offline.contains(&from);
            let domains_to_avoid = state.domains_to_avoid(volume, slots, from, beside);
            let available = available.get_or_insert_with(|| domains(limits));
            if available.iter().all(|domain| domains_to_avoid.contains(domain)) {
                continue;
            }
            let table = self.table.get_or_insert_with(|| PlacementTable::new(state));
            let others = slots.iter().filter(|slot| slot.disk != from);
            let chosen: Vec<usize> = others.filter_map(|slot| table.find(slot.disk)).collect();
            let fits = |disk: &Candidate<'_>| {
                disk.entries > 0
                    && is_available(limits, Disk(disk.uuid))
                    && !domains_to_avoid.contains(&Some(disk.domain))
            };
            // Another class is better than no copy.
            let class = volume.layout.class.as_deref().unwrap_or(state.class_of(from));
            let is_good = |disk: &Candidate<'_>| disk.class == class && fits(disk);
            // Repairs ignore homes, or the disks of one node would write all that it has lost.
            let home = volume.home.filter(|_| !is_repair);
            let best = home
                .and_then(|node| table.home_disk(node, is_good))
                .or_else(|| table.best_for(is_repair, &chosen, is_good));
            if let Some(disk) = best.or_else(|| table.best_for(is_repair, &chosen, fits)) {
                table.place(&chosen, disk, volume.home);
                let disk = table.disks[disk].uuid;
                if let Some(limit) = limits.get_mut(&Disk(disk)) {
                    *limit -= 1;
                }
                placed.push((number, disk));
            }
        }
        placed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::balance::tests::cluster_of;
    use super::*;
    use crate::NodeId;
    use crate::fixtures::{add_disk_of, create_volume};

    fn state_of(disks: &[(u64, u32)]) -> State {
        let mut state = State::default();
        for (disk, &(gigabytes, domain)) in (1..).map(DiskUuid).zip(disks) {
            let domain = format!("d{domain}");
            state.apply_all([add_disk_of(disk, NodeId::LOCAL, &domain, gigabytes << 30)]);
        }
        state
    }

    #[test]
    fn too_few_failure_domains_are_an_error() {
        let state = state_of(&[(1, 0), (1, 0)]);
        assert_eq!(
            plan_chunks(&state, 1, 2),
            Err(PlanError::Domains {
                copies: 2,
                domains: 1
            })
        );
    }

    #[test]
    fn full_disks_get_no_new_replicas() {
        let state = state_of(&[(1, 0), (1, 1), (1, 2)]);
        let full = |disks: &[u128]| {
            disks
                .iter()
                .map(|&disk| Disk(DiskUuid(disk)))
                .collect::<BTreeSet<_>>()
        };
        let plan = plan_chunks_near(&state, 100, 2, None, None, &full(&[2])).unwrap();
        assert!(plan.iter().flatten().all(|disk| *disk != DiskUuid(2)));
        let refused = plan_chunks_near(&state, 1, 2, None, None, &full(&[2, 3])).unwrap_err();
        assert_eq!(
            refused,
            PlanError::Full {
                copies: 2,
                domains: 1
            }
        );
        assert!(refused.to_string().contains("less than 85% full"));
    }

    #[test]
    fn a_plan_that_no_command_can_hold_is_refused() {
        let state = state_of(&[(1, 0), (1, 1)]);
        let plan = plan_chunks(&state, PLAN_MAX, 2).unwrap();
        assert_eq!(plan.len(), PLAN_MAX as usize);
        let create = create_volume("v", plan);
        assert!(serde_json::to_vec(&create).unwrap().len() < 15 << 20);
        for count in [PLAN_MAX + 1, u32::MAX] {
            let refused = plan_chunks(&state, count, 2).unwrap_err().to_string();
            assert!(refused.contains("at most 64 TiB"));
        }
    }

    #[test]
    fn the_other_replicas_of_a_disk_are_on_all_other_disks() {
        let state = state_of(&[(1, 0), (1, 1), (1, 2), (1, 3), (1, 4)]);
        let plan = plan_chunks(&state, 1000, 2).unwrap();
        for disk in 1..=5u128 {
            let partners: std::collections::BTreeSet<_> = plan
                .iter()
                .filter(|disks| disks.contains(&DiskUuid(disk)))
                .flatten()
                .filter(|&&other| other != DiskUuid(disk))
                .collect();
            assert_eq!(
                partners.len(),
                4,
                "disk {disk} shares chunks with {partners:?} only"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]
        #[test]
        fn a_hundred_thousand_chunks_are_spread_evenly(
            nodes in prop::collection::vec(prop::collection::vec(1u64..5, 1..6), 3..9),
            copies in 2u32..=3, near: Option<prop::sample::Index>,
        ) {
            const COUNT: u32 = 100_000;
            let state = cluster_of(&nodes);
            let near = near.map(|index| NodeId(index.index(nodes.len()) as u64 + 1));
            let plan = plan_chunks_near(&state, COUNT, copies, None, near, &BTreeSet::new()).unwrap();
            let mut load = BTreeMap::new();
            let mut local = 0u32;
            for disks in &plan {
                let domains: std::collections::BTreeSet<_> =
                    disks.iter().map(|&disk| state.domain_of(Disk(disk)).unwrap()).collect();
                prop_assert_eq!(domains.len(), copies as usize);
                let is_local = |disk: &DiskUuid| Some(state.disks[&Disk(*disk)].node) == near;
                local += u32::from(is_local(&disks[0]));
                prop_assert!(is_local(&disks[0]) || !disks.iter().any(is_local), "the near replica is not the first");
                disks.iter().for_each(|disk| *load.entry(*disk).or_insert(0u64) += 1);
            }
            let total: u64 = nodes.iter().flatten().sum();
            let share = |node: &Vec<u64>| node.iter().sum::<u64>() as f64 / total as f64 * f64::from(copies);
            // If a node is so large that nearly every chunk has a replica there, the disks cannot be equally full.
            if nodes.iter().all(|node| share(node) <= 0.95) {
                let fair = f64::from(COUNT) * f64::from(copies) / total as f64;
                for (disk, record) in &state.disks {
                    let fill = load[&disk.0] as f64 / ((record.bytes >> 30) as f64 * fair);
                    prop_assert!((0.95..=1.05).contains(&fill), "disk {} is filled to {}", disk, fill);
                }
                if let Some(near) = near {
                    let possible = share(&nodes[near.0 as usize - 1]).min(1.0);
                    prop_assert!(f64::from(local) >= possible * f64::from(COUNT) * 0.98, "{} of {}", local, possible);
                }
            }
        }
    }

    proptest! {
        #[test]
        fn plans_follow_the_rules_and_are_balanced(
            sizes in prop::collection::vec(1u64..5, 3..20), copies in 1u32..=3, count in 200u32..800,
        ) {
            let disks: Vec<_> = sizes.iter().enumerate().map(|(i, &size)| (size, i as u32)).collect();
            let state = state_of(&disks);
            let plan = plan_chunks(&state, count, copies).unwrap();
            prop_assert_eq!(&plan, &plan_chunks(&state, count, copies).unwrap());
            let mut load = vec![0u64; sizes.len()];
            for chunk in &plan {
                prop_assert_eq!(chunk.len(), copies as usize);
                let distinct: std::collections::BTreeSet<_> = chunk.iter().collect();
                prop_assert_eq!(distinct.len(), chunk.len());
                chunk.iter().for_each(|disk| load[disk.0 as usize - 1] += 1);
            }
            // Unless a disk is so large that every chunk has a replica there, the disks differ by one chunk and
            // rounding.
            let total: u64 = sizes.iter().sum();
            if sizes.iter().all(|&size| size * u64::from(copies) <= total) && copies == 1 {
                let fills: Vec<f64> = load.iter().zip(&sizes).map(|(&l, &s)| l as f64 / s as f64).collect();
                let (min, max) = fills.iter().fold((f64::MAX, 0f64), |(a, b), &f| (a.min(f), b.max(f)));
                prop_assert!(max - min <= 1.0 + 1e-9, "{:?}", fills);
            }
        }
    }
}
