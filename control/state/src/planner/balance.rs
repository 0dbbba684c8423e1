//! Chooses replicas to move, so that the disks become equally full.
//!
//! The use of a disk is its number of replicas relative to its size, as in the placement of new chunks. It does not
//! depend on what guests write, so replicas do not move back and forth. In addition, nodes report how full their disks
//! really are ([`DiskUsage`]): a disk that is nearly full gets no new replicas, and replicas are moved away from one
//! that is almost completely full.
//!
//! * After a move, the new disk is not fuller than the old one. So every move makes the cluster more balanced, and at
//!   some point there are no more moves.
//! * Replicas move only between disks whose use differs by more than a twentieth of the average. So a new disk gets
//!   about its share, without further moves.
//! * Replicas at their volume's home are balanced apart, over the disks of that node. See `homes`.
//! * The replicas of a chunk stay in distinct failure domains, and each stays in its class. Those of a volume without
//!   a class may leave a crowded disk for any other.
//! * A volume with one copy is not spread over more nodes, since it stops with each of them.
//! * If several chunks could move, the choice avoids the following, in this order: taking the replica on the owner's
//!   node away from a volume, putting two chunks of a stripe on one disk, and putting many shared chunks on the same
//!   pair of disks.

use std::collections::{BTreeMap, BTreeSet};

use unibody_dataplane::ids::CHUNK;

use super::{Candidate, PlacementTable};
use crate::{Disk, NodeId, Replica, ReplicaState, State, Volume};

/// The use of two disks may differ by 1/`SLACK` of the average.
const SLACK: u128 = 20;
/// A move takes the best of so many chunks of its disk. Failover waits for a plan, so it must not compare them all.
const SAMPLE: usize = 512;
/// All samples of one plan together. A commit of a volume's owner during the planning voids that volume's moves.
const SAMPLES: usize = 32 * SAMPLE;
/// A prime above any number of chunks on a disk. Steps of this length visit each of them once, in scattered order.
const STRIDE: usize = 2_654_435_761;

/// How full the disks really are, as their nodes report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Disks that get no new replicas.
    pub full: BTreeSet<Disk>,
    /// Disks from which replicas are moved away.
    pub crowded: BTreeSet<Disk>,
    /// The used part of each disk, in percent. Bytes would change with every write, and each change causes a new plan.
    pub used: BTreeMap<Disk, u64>,
    /// For each disk, the number of replicas that were in sync at the time of the report. The others are still being
    /// copied, and will need space.
    pub complete: BTreeMap<Disk, u64>,
    /// New replicas leave disks so many percent short of being crowded.
    pub margin: u64,
}

/// A disk counts as full above the first percentage, until it is below the second.
pub const FULL: (u64, u64) = (crate::FULL_PERCENT, 82);
/// A disk counts as crowded above the first percentage, until it is below the second.
pub const CROWDED: (u64, u64) = (95, 90);

impl DiskUsage {
    /// Updates a disk from its node's report.
    pub fn update(&mut self, disk: Disk, capacity: u64, free: u64) {
        let used = u128::from(capacity.saturating_sub(free)) * 100;
        self.used
            .insert(disk, used.div_ceil(u128::from(capacity.max(1))) as u64);
        let above = |percent: u64| used > u128::from(capacity) * u128::from(percent);
        for (marked, (set_above, clear_below)) in [(&mut self.full, FULL), (&mut self.crowded, CROWDED)] {
            if above(set_above) {
                marked.insert(disk);
            } else if !above(clear_below) {
                marked.remove(&disk);
            }
        }
    }

    /// For each disk, the number of fully written chunks that it can still get before it is crowded. Replicas that are
    /// being copied, or that were added since the last report, are subtracted.
    pub fn space_for_chunks(&self, state: &State) -> BTreeMap<Disk, u64> {
        let counts = state.volumes.counts();
        let chunks_left = |(disk, used): (&Disk, &u64)| {
            let bytes = state.disks.get(disk)?.bytes / 100 * CROWDED.0.saturating_sub(*used + self.margin);
            let present = counts.disks.get(disk).map_or(0, |load| load.replicas);
            let arriving = present.saturating_sub(self.complete.get(disk).copied().unwrap_or(present));
            // Otherwise a disk that is hardly larger than a chunk would never be rebuilt. If the replica does not fit, it is refused.
            let least = u64::from(*used <= 50);
            Some((*disk, (bytes / CHUNK).max(least).saturating_sub(arriving)))
        };
        self.used.iter().filter_map(chunks_left).collect()
    }
}

/// The number of in-sync replicas on each disk.
pub fn complete(state: &State) -> BTreeMap<Disk, u64> {
    let counts = state.volumes.counts();
    let in_sync = |disk: &Disk| counts.disks.get(disk).map_or(0, |load| load.in_sync);
    state.disks.keys().map(|disk| (*disk, in_sync(disk))).collect()
}

/// A replica that should move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shift {
    /// The volume.
    pub volume: String,
    /// The chunk.
    pub chunk: u32,
    /// The old disk.
    pub from: Disk,
    /// The new disk.
    pub to: Disk,
}

/// Whether a replica of the chunk is moving between disks that are not being removed.
fn is_moving(state: &State, volume: &Volume, slots: &[Replica]) -> bool {
    let is_leaving = |slot: &Replica| state.leaves(slot.disk) && state.is_spare(volume, slots, slot.disk);
    volume.has_spare(slots) && !slots.iter().any(is_leaving)
}

/// The number of chunks that are moving between disks that are not being removed.
pub fn moving(state: &State) -> usize {
    let counts = state.volumes.counts();
    let changing = counts.unhealthy.keys().filter_map(|name| state.volumes.get(name));
    let counted = changing.map(|volume| {
        let lists = volume.chunks.lists();
        let moving = lists.filter(|(slots, _)| is_moving(state, volume, slots));
        moving.map(|(_, chunks)| chunks as usize).sum::<usize>()
    });
    counted.sum()
}

impl PlacementTable<'_> {
    /// The disk of the replica that the successor replaces, in a chunk that is moving: one that is not in sync, or else
    /// one outside of the volume's class, or the one on the fullest disk of the successor's class that is not kept at home.
    /// The newest replica is the successor itself, so it is chosen only if there is no other.
    fn predecessor(
        &self,
        state: &State,
        volume: &Volume,
        slots: &[Replica],
        fills: &DiskUsage,
    ) -> Option<Disk> {
        if !is_moving(state, volume, slots) {
            return None;
        }
        let mut spare = slots
            .iter()
            .filter(|slot| state.is_spare(volume, slots, slot.disk));
        let newest = slots.last()?.disk;
        let use_of = |slot: &Replica| {
            let disk = self.find(slot.disk).map(|disk| &self.disks[disk]);
            // Replicas per byte, scaled to an integer so that they can be compared.
            let used = disk.map(|disk| u128::from(disk.to_shed()) * (1 << 60) / u128::from(disk.bytes));
            let stale = slot.state != ReplicaState::InSync;
            let (class, new) = (state.class_of(slot.disk), state.class_of(newest));
            let is_misplaced = volume.layout.class.as_deref() == Some(new) && class != new;
            (
                stale,
                is_misplaced,
                fills.crowded.contains(&slot.disk),
                class == new,
                !disk.is_some_and(|disk| disk.keeps(volume.home)),
                used,
            )
        };
        let older = spare.clone().filter(|slot| slot.disk != newest);
        let found = older.max_by_key(|slot| use_of(slot)).or_else(|| spare.next());
        found.map(|slot| slot.disk)
    }

    /// Updates the table as if all present moves had ended.
    pub(super) fn end_all_moves(&mut self, state: &State, fills: &DiskUsage) {
        let counts = state.volumes.counts();
        for volume in counts.unhealthy.keys().filter_map(|name| state.volumes.get(name)) {
            for slots in volume.chunks.iter().filter(|slots| volume.has_spare(slots)) {
                self.end_move(state, volume, slots, fills);
            }
        }
    }

    /// Updates the table as if the move of a chunk had ended. Returns the old disk.
    fn end_move(
        &mut self,
        state: &State,
        volume: &Volume,
        slots: &[Replica],
        fills: &DiskUsage,
    ) -> Option<Disk> {
        let disk = self.predecessor(state, volume, slots, fills)?;
        let others = slots.iter().filter(|slot| slot.disk != disk);
        let others: Vec<usize> = others.filter_map(|slot| self.find(slot.disk)).collect();
        if let Some(disk) = self.find(disk) {
            self.remove_replica(&others, disk, volume.home);
        }
        Some(disk)
    }

    /// Removes a replica on the disk `gone` from the counts, of a chunk whose other replicas are on the disks `others`.
    pub(super) fn remove_replica(&mut self, others: &[usize], gone: usize, home: Option<NodeId>) {
        let n = self.disks.len();
        self.disks[gone].count_at(home, -1);
        self.disks[gone].chunks -= 1;
        for &other in others {
            self.pairs[gone * n + other] -= 1;
            self.pairs[other * n + gone] -= 1;
        }
    }

    fn weight(&self, disk: usize) -> u128 {
        u128::from((self.disks[disk].bytes >> 20).max(1))
    }

    /// The sum of some replicas and the sum of the weights of all disks in the class of this one.
    fn total(&self, of: usize, count: impl Fn(&Candidate<'_>) -> u64) -> (u128, u128) {
        let disks = (0..self.disks.len()).filter(|&disk| self.disks[disk].class == self.disks[of].class);
        disks.fold((0, 0), |(chunks, weight), disk| {
            (
                chunks + u128::from(count(&self.disks[disk])),
                weight + self.weight(disk),
            )
        })
    }

    /// Which replicas should move from one disk to another of its class: the first has many more of them, and would not have
    /// fewer afterwards.
    fn should_move(&self, (chunks, weight): (u128, u128), from: usize, to: usize) -> Option<Movable> {
        let (source, target) = (&self.disks[from], &self.disks[to]);
        let (wf, wt) = (self.weight(from), self.weight(to));
        let has_more = |high: u64, low: u64| {
            let (high, low) = (u128::from(high), u128::from(low));
            let gap = (high * wt).saturating_sub(low * wf) * weight * SLACK > chunks * wf * wt;
            gap && high > 0 && (low + 1) * wf <= (high - 1) * wt
        };
        let movable = if source.class != target.class {
            return None;
        } else if source.is_beyond_homes() {
            Movable::all(has_more(source.chunks, target.chunks))
        } else {
            let homes = source
                .at_home
                .zip(target.at_home)
                .filter(|_| source.node == target.node);
            Movable {
                spread: target.has_room() && has_more(source.spread(), target.spread()),
                at_home: target.has_room() && homes.is_some_and(|(high, low)| has_more(high, low)),
            }
        };
        (movable.spread || movable.at_home).then_some(movable)
    }

    /// The positions of the disks, the emptiest first.
    fn by_use(&self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.disks.len()).collect();
        order.sort_by(|&a, &b| {
            self.disks[a]
                .compare(&self.disks[b], Candidate::counted)
                .then(a.cmp(&b))
        });
        order
    }
}

/// Which kinds of replicas may move from one disk to another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Movable {
    spread: bool,
    at_home: bool,
}

impl Movable {
    fn all(may: bool) -> Self {
        Movable {
            spread: may,
            at_home: may,
        }
    }
}

/// The positions of two disks, and what may move from the first to the second.
type Way = (usize, usize, Movable);

/// For each disk, by its position, the chunks that may move away from it.
type Candidates<'a> = Vec<Vec<(&'a str, &'a Volume, u32)>>;

pub(super) fn is_at_rest(volume: &Volume, slots: &[Replica]) -> bool {
    slots.iter().all(|slot| slot.state == ReplicaState::InSync) && !volume.has_spare(slots)
}

fn candidates<'a>(state: &'a State, table: &PlacementTable<'_>) -> Candidates<'a> {
    let mut found = vec![Vec::new(); table.disks.len()];
    for (name, volume) in state.volumes.iter().filter(|(_, volume)| volume.owner.is_some()) {
        for (chunk, slots) in (0u32..).zip(&volume.chunks) {
            if is_at_rest(volume, slots) {
                let disks = slots.iter().filter_map(|slot| table.find(slot.disk));
                disks.for_each(|disk| found[disk].push((name.as_str(), &**volume, chunk)));
            }
        }
    }
    found
}

/// Chooses up to `limit` replicas to move next.
pub fn plan(state: &State, fills: &DiskUsage, limit: usize) -> Vec<Shift> {
    let mut table = PlacementTable::new(state);
    table.end_all_moves(state, fills);
    // Homes often leave differences that no move can end. Comparing all chunks would take long to find that out.
    if fills.crowded.is_empty() && !has_move(state, &table) {
        return Vec::new();
    }
    let totals = Vec::from_iter((0..table.disks.len()).map(|disk| table.total(disk, |one| one.chunks)));
    let mut shifts: Vec<Shift> = Vec::new();
    let mut found = None;
    // The target of each chosen chunk, and the pairs of disks between which no chunk can move.
    let (mut chosen, mut exhausted) = (BTreeMap::new(), BTreeSet::new());
    let mut chunks = fills.space_for_chunks(state);
    let sample = (SAMPLES / limit.max(1)).clamp(1, SAMPLE);
    while shifts.len() < limit {
        let order = table.by_use();
        let targets = || {
            let open = |to: &&usize| {
                let disk = Disk(table.disks[**to].uuid);
                !fills.full.contains(&disk) && chunks.get(&disk) != Some(&0) && table.disks[**to].entries > 0
            };
            order.iter().filter(open).copied()
        };
        let is_crowded = |from: usize| fills.crowded.contains(&Disk(table.disks[from].uuid));
        let pairs = order.iter().rev().flat_map(|&from| {
            let (table, total) = (&table, totals[from]);
            let is_alike = move |to: usize| table.disks[from].class == table.disks[to].class;
            let alike = targets().filter(move |&to| to != from && is_alike(to));
            alike
                .chain(targets().filter(move |&to| is_crowded(from) && !is_alike(to)))
                .filter_map(move |to| match is_crowded(from) {
                    true => Some((from, to, Movable::all(true))),
                    false => Some((from, to, table.should_move(total, from, to)?)),
                })
        });
        // List the chunks only if something has to move.
        let mut pairs = pairs.peekable();
        if pairs.peek().is_none() {
            break;
        }
        let found = found.get_or_insert_with(|| candidates(state, &table));
        let Some((from, to, at)) = pairs.find_map(|way @ (from, to, _)| {
            if exhausted.contains(&way) {
                return None;
            }
            let at = choose(state, &table, &found[from], &chosen, way, sample);
            exhausted.extend(at.is_none().then_some(way));
            Some((from, to, at?))
        }) else {
            break;
        };
        let (name, volume, chunk) = found[from][at];
        chosen.insert((volume.id, chunk), to);
        let others = volume.chunks[chunk as usize].iter();
        let others: Vec<usize> = others
            .filter_map(|slot| table.find(slot.disk))
            .filter(|&disk| disk != from)
            .collect();
        table.remove_replica(&others, from, volume.home);
        table.place(&others, to, volume.home);
        if let Some(chunks) = chunks.get_mut(&Disk(table.disks[to].uuid)) {
            *chunks = chunks.saturating_sub(1);
        }
        shifts.push(Shift {
            volume: name.to_owned(),
            chunk,
            from: Disk(table.disks[from].uuid),
            to: Disk(table.disks[to].uuid),
        });
    }
    shifts
}

/// The moves that would each give a chunk of these volumes a replica on its owner's node. Chunks on the same disks have
/// the same effect on the balance, so only one of them is named.
pub fn homeward(state: &State, fills: &DiskUsage, volumes: &BTreeSet<String>) -> Vec<Shift> {
    let mut table = PlacementTable::new(state);
    table.end_all_moves(state, fills);
    let (space, order) = (fills.space_for_chunks(state), table.by_use());
    let (mut shifts, mut seen) = (Vec::new(), BTreeSet::new());
    let volumes = volumes
        .iter()
        .filter_map(|name| state.volumes.get_key_value(name));
    for (name, volume) in volumes.filter(|(_, volume)| volume.mirror > 1) {
        for (chunk, slots) in (0u32..).zip(&volume.chunks) {
            let is_settled =
                |slot: &Replica| slot.state == ReplicaState::InSync && !is_local(state, volume, slot.disk);
            if volume.has_spare(slots)
                || !slots.iter().all(is_settled)
                || !seen.insert((volume.owner, Vec::from_iter(slots.iter().map(|slot| slot.disk))))
            {
                continue;
            }
            let homes = order.iter().filter(|&&disk| table.disks[disk].at_home.is_some());
            let mut disks = homes.map(|&disk| Disk(table.disks[disk].uuid));
            let to = disks.find(|to| {
                is_local(state, volume, *to)
                    && slots
                        .iter()
                        .any(|slot| state.class_of(slot.disk) == state.class_of(*to))
                    && !fills.full.contains(to)
                    && space.get(to) != Some(&0)
                    && state.entries_left(*to) > 0
            });
            shifts.extend(to.map(|to| {
                let beside = slots
                    .iter()
                    .find(|slot| state.domain_of(slot.disk) == state.domain_of(to));
                Shift {
                    volume: name.clone(),
                    chunk,
                    from: beside
                        .or(slots
                            .iter()
                            .find(|slot| state.class_of(slot.disk) == state.class_of(to)))
                        .unwrap_or(&slots[0])
                        .disk,
                    to,
                }
            }));
        }
    }
    shifts
}

/// Whether a disk is on the node that owns a volume.
pub fn is_local(state: &State, volume: &Volume, disk: Disk) -> bool {
    state.disks.get(&disk).map(|record| record.node) == volume.owner
}

/// Whether failure domains, classes and its home let a chunk's replica move from one disk to another.
fn may_move(
    state: &State,
    table: &PlacementTable<'_>,
    (volume, slots): (&Volume, &[Replica]),
    (from, to, movable): Way,
) -> bool {
    let (source, target) = (&table.disks[from], &table.disks[to]);
    // `homes` decides when a replica comes home.
    let is_movable = if source.is_at(volume.home) || target.is_at(volume.home) {
        movable.at_home
    } else {
        movable.spread
    };
    is_movable
        && slots
            .iter()
            .all(|slot| slot.disk.0 == source.uuid || state.domain_of(slot.disk) != Some(target.domain))
        && (target.class == source.class || volume.layout.class.is_none())
        && (volume.mirror != 1 || volume.has_replica(|slot| state.disks[&slot.disk].node == target.node))
}

/// Whether [`plan`] would find a move on disks with room. Every status asks this, so it lists no chunks.
fn has_move(state: &State, table: &PlacementTable<'_>) -> bool {
    let disks = 0..table.disks.len();
    let emptier = |from: usize| {
        let total = table.total(from, |one| one.chunks);
        let way = |to| Some((from, to, table.should_move(total, from, to)?));
        Vec::from_iter(disks.clone().filter_map(way))
    };
    let targets: Vec<_> = disks.clone().map(emptier).collect();
    let can_move = |volume: &Volume, slots: &[Replica]| {
        let mut sources = slots.iter().filter_map(|slot| table.find(slot.disk));
        is_at_rest(volume, slots)
            && sources.any(|from| {
                targets[from]
                    .iter()
                    .any(|&way| may_move(state, table, (volume, slots), way))
            })
    };
    let is_owned = |volume: &&std::sync::Arc<Volume>| volume.owner.is_some();
    targets.iter().any(|some| !some.is_empty())
        && (state.volumes.values().filter(is_owned))
            .any(|volume| volume.chunks.lists().any(|(slots, _)| can_move(volume, slots)))
}

/// The index of the chunk that is best moved from one disk to another.
fn choose(
    state: &State,
    table: &PlacementTable<'_>,
    chunks: &[(&str, &Volume, u32)],
    chosen: &BTreeMap<(u32, u32), usize>,
    way @ (from, to, _): Way,
    sample: usize,
) -> Option<usize> {
    let (n, target) = (table.disks.len(), &table.disks[to]);
    let cost = |&(_, volume, chunk): &(&str, &Volume, u32)| {
        let slots = &volume.chunks[chunk as usize];
        let others = || slots.iter().filter(|slot| slot.disk.0 != table.disks[from].uuid);
        // Only one replica of a chunk moves at a time.
        if !may_move(state, table, (volume, slots), way) || chosen.contains_key(&(volume.id, chunk)) {
            return None;
        }
        let is_near = |disk: Disk| is_local(state, volume, disk);
        let is_near_disk = |disk: usize| is_near(Disk(table.disks[disk].uuid));
        let distance = match others().any(|slot| is_near(slot.disk)) {
            true => 0,
            false => i32::from(is_near_disk(from)) - i32::from(is_near_disk(to)),
        };
        let set = chunk - chunk % volume.stripe_width.max(1);
        let end = set + volume.stripe_width.max(1);
        let stripe = (set..end).filter_map(|chunk| volume.chunks.get(chunk as usize));
        let present = stripe.flatten().filter(|slot| slot.disk.0 == target.uuid);
        let moving = chosen.range((volume.id, set)..(volume.id, end));
        let arriving = moving.filter(|(_, disk)| **disk == to);
        let beside = present.count() + arriving.count();
        let others = others().filter_map(|slot| table.find(slot.disk));
        let shared: u32 = others.map(|other| table.pairs[to * n + other]).sum();
        Some((distance, beside, shared))
    };
    let len = chunks.len();
    (0..len).step_by(sample).find_map(|first| {
        let steps = first..len.min(first + sample);
        let places = steps.map(|step| (step + chosen.len() * sample) % len * STRIDE % len);
        let costs = places.filter_map(|at| Some((cost(&chunks[at])?, at)));
        costs.min().map(|(_, at)| at)
    })
}

/// The replicas that can be removed because their successors have replaced them: `is_ready` is true for enough of the
/// other replicas of the chunk.
pub fn finished(
    state: &State,
    fills: &DiskUsage,
    is_ready: impl Fn(&Replica) -> bool,
) -> Vec<(String, u32, Disk)> {
    let mut table = None;
    let mut finished = Vec::new();
    let counts = state.volumes.counts();
    let changing = counts.unhealthy.keys();
    for (name, volume) in changing.filter_map(|name| state.volumes.get_key_value(name)) {
        for (chunk, slots) in (0u32..)
            .zip(&volume.chunks)
            .filter(|(_, slots)| volume.has_spare(slots))
        {
            let table = table.get_or_insert_with(|| PlacementTable::new(state));
            let Some(disk) = table.end_move(state, volume, slots, fills) else {
                continue;
            };
            let others = slots.iter().filter(|slot| slot.disk != disk && is_ready(slot));
            if state.domains(others).len() >= volume.mirror as usize {
                finished.push((name.clone(), chunk, disk));
            }
        }
    }
    finished
}

/// An estimate of how many more replicas have to move, not counting those that are moving.
pub fn remaining(state: &State) -> u64 {
    let mut table = PlacementTable::new(state);
    table.end_all_moves(state, &DiskUsage::default());
    if !has_move(state, &table) {
        return 0;
    }
    let over = |disk: usize| {
        let (chunks, weight) = table.total(disk, |one| one.counted());
        u128::from(table.disks[disk].counted()).saturating_sub((chunks * table.weight(disk)).div_ceil(weight))
    };
    (0..table.disks.len()).map(over).sum::<u128>().max(1) as u64
}

#[cfg(test)]
#[path = "tests/balance.rs"]
pub(super) mod tests;
