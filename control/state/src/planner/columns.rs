//! Chooses the disks of columns: for new groups, for those on disks that are lost or removed, for a change of class, and so that
//! the disks of a class have equal shares. Columns are counted apart from replicas, because the replicas of a coded volume are
//! mostly empty.

use std::collections::{BTreeMap, BTreeSet};

use unibody_dataplane::code::{Group, Scheme};
use unibody_dataplane::columns::{Location, LocationState};
use unibody_dataplane::ids::DiskUuid;

use super::ObservedState;
use crate::{Command, Disk, LayoutCommand, Named, State, Volume};

/// Most columns that are placed in one round, and the smallest batch of those that move without need.
const PLACED_MAX: usize = 16_384;
const SHIFTS_MIN: usize = 8;
/// The shares of two disks may differ by one part in so many.
const SLACK: u128 = 20;

struct Candidate<'a> {
    disk: Disk,
    domain: Option<&'a str>,
    class: &'a str,
    mib: u128,
    /// Its columns once all moves have ended.
    columns: u64,
    /// Those of them that have to be built.
    arriving: u64,
    /// How many more its chunk table takes, and how many full ones its free space.
    entries: u64,
    room: u64,
    /// The entries that new groups leave to rebuilds.
    reserved: u64,
    is_full: bool,
    is_crowded: bool,
}

impl Candidate<'_> {
    /// Whether a column should move from this disk to another of its class.
    fn sheds_to(&self, to: &Candidate<'_>) -> bool {
        let (here, there) = (u128::from(self.columns), u128::from(to.columns));
        let is_fuller = here > 0
            && (there + 1) * self.mib <= (here - 1) * to.mib
            && there * self.mib * (SLACK + 1) < here * to.mib * SLACK;
        self.class == to.class && !to.is_full && to.room > 0 && (is_fuller || self.is_crowded)
    }
}

/// The disks that can get columns, and the locations that were chosen so far.
pub struct ColumnPlacer<'a> {
    state: &'a State,
    observed: &'a ObservedState,
    disks: Vec<Candidate<'a>>,
    /// The number of columns that are being built.
    moving: usize,
    placed: BTreeMap<(&'a String, Scheme), Vec<(u32, DiskUuid)>>,
    count: usize,
    limit: usize,
}

impl<'a> ColumnPlacer<'a> {
    /// A placer for the disks that are in service.
    pub fn new(state: &'a State, observed: &'a ObservedState) -> Self {
        let (counts, room) = (state.volumes.counts(), observed.usage.space_for_chunks(state));
        let candidate = |&disk: &Disk| {
            let (record, load) = (
                state.usable(disk.0)?,
                counts.disks.get(&disk).copied().unwrap_or_default(),
            );
            Some(Candidate {
                disk,
                domain: state.domain_of(disk),
                class: record.class(),
                mib: (record.bytes >> 20).max(1).into(),
                columns: load.columns - load.columns_leaving,
                arriving: load.columns_arriving,
                entries: record.replicas_max().saturating_sub(load.entries()),
                room: room
                    .get(&disk)
                    .map_or(u64::MAX, |room| room.saturating_sub(load.columns_arriving)),
                reserved: record.replicas_max() / 8,
                is_full: observed.usage.full.contains(&disk),
                is_crowded: observed.usage.crowded.contains(&disk),
            })
        };
        let moving = counts
            .disks
            .values()
            .map(|load| load.columns_arriving as usize)
            .sum();
        ColumnPlacer {
            state,
            observed,
            disks: observed.online.iter().filter_map(candidate).collect(),
            moving,
            placed: BTreeMap::new(),
            count: 0,
            limit: PLACED_MAX,
        }
    }

    /// Lets it place more columns than fit into one round.
    pub(super) fn without_limit(self) -> Self {
        let limit = usize::MAX;
        ColumnPlacer { limit, ..self }
    }

    /// The commands for the locations that were chosen.
    pub fn commands(self) -> Vec<Command> {
        let command = |((name, scheme), locations): ((&String, _), _)| {
            let volume = Named {
                name: name.clone(),
                id: self.state.volumes[name].id,
            };
            Command::Layout(LayoutCommand::Place {
                volume,
                scheme,
                homes: locations,
            })
        };
        self.placed.into_iter().map(command).collect()
    }

    /// The emptiest disk that `fits`, outside of the failure domains of the other columns of a group. For a column that cannot be
    /// read, it is the one with the fewest to build.
    fn best(
        &self,
        volume: &Volume,
        (group, column): (Group, u32),
        chosen: &[(u32, usize)],
        fits: impl Fn(&Candidate<'a>) -> bool,
    ) -> Option<usize> {
        let others = volume
            .columns
            .of_group(group)
            .filter(|&(n, _)| group.first + n as u32 != column);
        let taken = others.map(|(_, location)| self.state.domain_of(location.disk));
        let taken: Vec<_> = taken
            .chain(chosen.iter().map(|&(_, at)| self.disks[at].domain))
            .collect();
        let whole = volume.columns.whole(column).map(|location| location.disk);
        let usable = self.disks.iter().enumerate().filter(|(_, to)| {
            to.entries > 0 && Some(to.disk) != whole && !taken.contains(&to.domain) && fits(to)
        });
        // Equal disks take turns in an order that differs between groups, so that parity and rebuilds are spread.
        let draw = |at: usize| {
            let mixed = (u64::from(column) << 32 | u64::from(volume.id) << 12 | at as u64)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15);
            (mixed ^ mixed >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        };
        let is_repair = !volume.columns.locations(column).is_empty()
            && !volume.columns.is_new(group)
            && whole.is_none_or(|disk| !self.observed.online.contains(&disk));
        let fill = |to: &Candidate<'_>| (u128::from(to.columns) << 40) / to.mib;
        usable
            .min_by_key(|&(at, to)| (to.is_full, to.arriving * u64::from(is_repair), fill(to), draw(at)))
            .map(|(at, _)| at)
    }

    fn put(&mut self, name: &'a String, group: Group, (column, at): (u32, usize), is_new: bool) {
        let to = &mut self.disks[at];
        (to.columns, to.entries, to.room) = (to.columns + 1, to.entries - 1, to.room - u64::from(!is_new));
        to.arriving += u64::from(!is_new);
        self.placed
            .entry((name, group.scheme))
            .or_default()
            .push((column, to.disk.0));
        self.count += 1;
    }

    /// Gives locations to the columns of a volume that have none, or have their last one on a disk that `has_to_go`. Another class is
    /// better than none, except for a new group. Returns the number of columns that need a location, and have found none.
    pub fn house(&mut self, name: &'a String, has_to_go: impl Fn(Disk) -> bool) -> usize {
        let (volume, online) = (&*self.state.volumes[name], &self.observed.online);
        let (columns, mut unplaced) = (&volume.columns, 0);
        let is_bad =
            |location: &Location<Disk>| location.state == LocationState::Refused || has_to_go(location.disk);
        let wanted = volume.layout.code.map_or(0, |scheme| {
            (volume.chunks.len() as u32).div_ceil(scheme.data()) * scheme.width()
        });
        let lasts = || {
            columns
                .lists()
                .filter_map(|(locations, count)| Some((locations.last()?, count)))
        };
        if lasts().all(|(location, _)| !is_bad(location) && Some(location.scheme) == volume.layout.code)
            && lasts().map(|(_, count)| count).sum::<u32>() == wanted
        {
            return 0;
        }
        let width = volume.layout.code.map_or(0, Scheme::width);
        let of_mirrors = super::classes::of_mirrors(self.state, volume, width)
            .filter(|_| volume.layout.cold_class.is_none());
        let bands =
            (0..volume.bands()).filter_map(|band| Some((band, columns.scheme(band).or(volume.layout.code)?)));
        for group in bands.flat_map(|(band, scheme)| volume.groups_of(band, scheme)) {
            let is_empty = columns.of_group(group).next().is_none();
            if self.count >= self.limit || is_empty && Some(group.scheme) != volume.layout.code {
                continue;
            }
            let (is_new, mut chosen) = (is_empty || columns.is_new(group), Vec::new());
            let needy: Vec<_> = group
                .columns()
                .filter(|&column| columns.locations(column).last().is_none_or(is_bad))
                .collect();
            for &column in &needy {
                // Cancel the move of a column whose whole location is usable, since its group is not coded during a move.
                if let Some(location) = columns.whole(column).filter(|location| !is_bad(location)) {
                    self.placed
                        .entry((name, group.scheme))
                        .or_default()
                        .push((column, location.disk.0));
                    continue;
                }
                let beside = columns
                    .locations(column)
                    .first()
                    .or(columns.of_group(group).next().map(|(_, location)| location));
                let class = volume
                    .layout
                    .stripes_class()
                    .or(beside.map(|location| self.state.class_of(location.disk)))
                    .or(of_mirrors);
                let best = |class: Option<&str>| {
                    let fits = |to: &Candidate<'_>| {
                        (is_new || to.room > 0)
                            && (!is_empty || to.entries > to.reserved)
                            && !has_to_go(to.disk)
                            && class.is_none_or(|class| class == to.class)
                    };
                    self.best(volume, (group, column), &chosen, fits)
                };
                let (readable, whole) = (
                    columns.whole_on(group, |disk| online.contains(disk)),
                    columns.whole_on(group, |_| true),
                );
                let can_build = is_new || readable == whole || readable.count_ones() >= group.scheme.data();
                match best(class)
                    .or_else(|| best(None).filter(|_| !is_empty))
                    .filter(|_| can_build)
                {
                    Some(at) => chosen.push((column, at)),
                    None => unplaced += 1,
                }
            }
            if !is_empty || chosen.len() == needy.len() {
                chosen
                    .into_iter()
                    .for_each(|choice| self.put(name, group, choice, is_new));
            }
        }
        unplaced
    }

    /// Moves columns of a volume to their class, and from fuller disks to emptier ones.
    fn shift(&mut self, name: &'a String) {
        let (volume, state) = (&*self.state.volumes[name], self.state);
        let (columns, class) = (&volume.columns, volume.layout.stripes_class());
        let is_misplaced = |disk: Disk| class.is_some_and(|class| class != state.class_of(disk));
        let sources = self
            .disks
            .iter()
            .filter(|from| is_misplaced(from.disk) || self.disks.iter().any(|to| from.sheds_to(to)));
        let sources: BTreeSet<_> = sources.map(|from| from.disk).collect();
        if volume.owner.is_none()
            || columns
                .all_locations()
                .all(|(location, _)| !sources.contains(&location.disk))
        {
            return;
        }
        // Each command adds lists to the table, so a large volume moves in large batches.
        let batch = (columns.len() / 256).clamp(SHIFTS_MIN, PLACED_MAX / 16);
        for group in columns
            .groups()
            .filter(|&group| columns.is_settled(group) && Some(group.scheme) == volume.layout.code)
        {
            if self.moving > batch / 2 || self.count >= batch {
                return;
            }
            let found = columns
                .of_group(group)
                .filter(|(_, location)| sources.contains(&location.disk))
                .find_map(|(n, location)| {
                    let (from, column) = (
                        self.disks.iter().position(|from| from.disk == location.disk)?,
                        group.first + n as u32,
                    );
                    let fits = |to: &Candidate<'_>| match is_misplaced(location.disk) {
                        true => Some(to.class) == class && !to.is_full && to.room > 0,
                        false => self.disks[from].sheds_to(to),
                    };
                    Some((from, (column, self.best(volume, (group, column), &[], fits)?)))
                });
            if let Some((from, choice)) = found {
                self.disks[from].columns -= 1;
                self.put(name, group, choice, false);
            }
        }
    }
}

fn coded(state: &State) -> impl Iterator<Item = &String> {
    state
        .volumes_with_layout()
        .filter(|(_, volume)| volume.is_coded)
        .map(|(name, _)| name)
}

/// The locations that are needed: for new groups, and for columns on disks that are lost or removed.
pub fn plan(state: &State, observed: &ObservedState) -> Vec<Command> {
    let mut placer = ColumnPlacer::new(state, observed);
    coded(state)
        .for_each(|name| _ = placer.house(name, |disk| state.leaves(disk) || observed.lost.contains(&disk)));
    placer.commands()
}

/// Ends the moves of columns whose disks have just returned.
pub(super) fn take_back(state: &State, observed: &ObservedState) -> Vec<Command> {
    if observed.returned.is_empty() {
        return Vec::new();
    }
    let mut placer = ColumnPlacer::new(state, observed);
    for name in coded(state) {
        for (column, locations) in (0..).zip(state.volumes[name].columns.iter()) {
            if let [whole, _] = locations
                && observed.returned.contains(&whole.disk)
                && state.usable(whole.disk.0).is_some()
                && placer.count < PLACED_MAX
            {
                placer
                    .placed
                    .entry((name, whole.scheme))
                    .or_default()
                    .push((column, whole.disk.0));
                placer.count += 1;
            }
        }
    }
    placer.commands()
}

/// The moves that a healthy cluster makes next, for classes and for balance.
pub fn shifts(state: &State, observed: &ObservedState) -> Vec<Command> {
    let mut placer = ColumnPlacer::new(state, observed);
    coded(state).for_each(|name| placer.shift(name));
    placer.commands()
}

/// The numbers of columns that would find a new location if a disk were emptied, and of those that would not.
pub fn without(state: &State, observed: &ObservedState, disk: Disk) -> (usize, usize) {
    let mut placer = ColumnPlacer::new(state, observed).without_limit();
    let on_it = coded(state).filter(|name| {
        state.volumes[*name]
            .columns
            .all_locations()
            .any(|(location, _)| location.disk == disk)
    });
    let unplaced = on_it.map(|name| placer.house(name, |other| other == disk)).sum();
    (placer.count, unplaced)
}
