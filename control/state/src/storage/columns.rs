//! The rules for the columns of coded volumes. Since format 16.
//!
//! * The columns of a group are in distinct failure domains. A successor may share one with the location that it replaces.
//! * A whole column is dropped only for a whole successor, after its band was lifted, or because its data is gone: its disk has
//!   lost it, is an older copy, or was given up by an operator.
//! * A column that is built again gets a new incarnation, so that no clone reads it half built.
//! * A new group has no stripe. It gets all its columns at once, they are replaced without a successor, and it is dropped
//!   as a whole if one of them fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use unibody_dataplane::code::{BAND, COLUMNS_MAX, Group, Scheme};
use unibody_dataplane::columns::{Columns, Location, LocationState};
use unibody_dataplane::ids::{ChunkKey, DiskUuid};
use unibody_dataplane::planted::{self, Bug};

use crate::{Disk, Found, Named, Refused, State, Volume};

const NUMBERS: u32 = COLUMNS_MAX as u32;

impl Volume {
    /// The number of its bands.
    pub fn bands(&self) -> u32 {
        (self.chunks.len() as u32).div_ceil(BAND)
    }

    /// The groups that a band has in a scheme.
    pub fn groups_of(&self, band: u32, scheme: Scheme) -> impl Iterator<Item = Group> {
        scheme
            .groups(band)
            .filter(|group| (group.chunks().start as usize) < self.chunks.len())
    }

    /// Whether any of its replicas or columns is on a disk that matches.
    pub fn is_on(&self, matches: impl Fn(Disk) -> bool) -> bool {
        self.has_replica(|slot| matches(slot.disk))
            || self
                .columns
                .all_locations()
                .any(|(location, _)| matches(location.disk))
    }

    /// The groups that may have stripes, have a whole column on a disk that `fails`, and keep fewer than `spare` beyond the k that they
    /// need, on other disks that `can_be_read`.
    pub fn groups_at_risk(
        &self,
        fails: impl Fn(Disk) -> bool,
        can_be_read: impl Fn(Disk) -> bool,
        spare: u32,
    ) -> impl Iterator<Item = Group> {
        self.columns.groups().filter(move |&group| {
            let left = || {
                self.columns
                    .whole_on(group, |&disk| !fails(disk) && can_be_read(disk))
                    .count_ones()
            };
            self.columns.whole_on(group, |&disk| fails(disk)) != 0
                && !self.columns.is_new(group)
                && left() < group.scheme.data() + spare
        })
    }

    fn clear_columns(&mut self, columns: impl IntoIterator<Item = u32>) {
        self.columns.change(columns, |_, locations| locations.clear());
        if self.columns.all_locations().next().is_none() {
            self.columns = Columns::default();
        }
    }

    /// Applies [`Change::Lifted`](unibody_dataplane::config::Change::Lifted).
    pub(crate) fn drop_bands(&mut self, bands: &[u32]) {
        let end = self.bands();
        bands
            .iter()
            .filter(|&&band| band < end)
            .for_each(|&band| self.forget_stripes(band));
        self.clear_columns(
            bands
                .iter()
                .filter(|&&band| band < end)
                .flat_map(|band| band * NUMBERS..(band + 1) * NUMBERS),
        );
    }

    /// Applies [`Change::Columns`](unibody_dataplane::config::Change::Columns). The configuration number was raised.
    pub(crate) fn set_columns(&mut self, states: &[(u32, LocationState)]) {
        let failed = states.iter().filter(|(_, state)| *state != LocationState::Whole);
        let groups = failed.filter_map(|&(column, _)| self.columns.group_of_column(column));
        let new: Vec<_> = groups
            .filter(|&group| self.columns.is_new(group))
            .flat_map(Group::columns)
            .collect();
        self.clear_columns(new);
        let incarnation = self.config;
        // A successor may have become whole by the same proposal that reports its predecessor gone.
        for state in [
            LocationState::Unbuilt,
            LocationState::Refused,
            LocationState::Whole,
        ] {
            let columns = states
                .iter()
                .filter(|(_, new)| *new == state)
                .map(|(column, _)| *column);
            self.columns
                .change(columns, |_, locations| match (state, &mut locations[..]) {
                    (LocationState::Unbuilt, [location]) => {
                        (location.state, location.incarnation) = (state, incarnation)
                    }
                    (LocationState::Unbuilt, [_, successor]) => *locations = vec![*successor],
                    (LocationState::Refused, [.., last]) if !last.is_whole() => last.state = state,
                    (LocationState::Whole, [.., last]) if last.state != LocationState::Refused => {
                        *locations = vec![Location { state, ..*last }]
                    }
                    _ => {}
                });
        }
    }
}

/// The chunk of a replica, or the first one above a column.
pub(crate) fn first_chunk(key: ChunkKey) -> u32 {
    Scheme::of_layer(key.layer).map_or(key.chunk, |scheme| {
        key.chunk / NUMBERS * BAND + key.chunk % NUMBERS / scheme.width() * scheme.data()
    })
}

/// Whether no two columns of a group share a failure domain.
fn is_spread<'a>(columns: &Columns<Disk>, group: Group, domain_of: impl Fn(Disk) -> Option<&'a str>) -> bool {
    let mut users = BTreeMap::new();
    columns
        .of_group(group)
        .all(|(n, location)| *users.entry(domain_of(location.disk)).or_insert(n) == n)
}

impl State {
    /// Gives each column a successor, in place of any that it has. The disk of its whole location ends its move.
    pub(crate) fn place_columns(
        &mut self,
        named: &Named,
        scheme: Scheme,
        locations: &[(u32, DiskUuid)],
    ) -> Result<(), Refused> {
        let volume = self.named(named)?;
        let (old, incarnation) = (&volume.columns, volume.config + 1);
        let refused = |chunk, why: &'static str| Refused::Placement {
            chunk,
            why: why.into(),
        };
        let mut placed = BTreeMap::new();
        for &(column, disk) in locations {
            let band = Some(column / NUMBERS).filter(|&band| band < volume.bands());
            let band = band.filter(|&band| old.scheme(band).or(volume.layout.code) == Some(scheme));
            let group = band.and_then(|band| {
                volume
                    .groups_of(band, scheme)
                    .find(|group| group.columns().contains(&column))
            });
            let group = group.ok_or_else(|| Refused::overtaken(&named.name))?;
            if self.usable(disk).is_none() && old.whole(column).is_none_or(|location| location.disk.0 != disk)
            {
                return Err(refused(
                    column,
                    "the new disk does not exist, was taken out or its node is being drained",
                ));
            }
            let is_new = old.of_group(group).next().is_none() || old.is_new(group);
            let state = if is_new {
                LocationState::New
            } else {
                LocationState::Unbuilt
            };
            placed.insert(
                column,
                (
                    group,
                    Location {
                        disk: Disk(disk),
                        scheme,
                        state,
                        incarnation,
                    },
                ),
            );
        }
        let mut new = old.clone();
        new.extend((old.len() as u32..volume.bands() * NUMBERS).map(|_| Vec::new()));
        new.change(placed.keys().copied(), |column, locations| {
            let (_, location) = placed[&column];
            locations.retain(|old| {
                old.is_whole()
                    && (location.state != LocationState::New || old.disk == location.disk)
                    && !planted::on(Bug::ColumnDroppedEarly)
            });
            locations.extend(
                locations
                    .iter()
                    .all(|old| old.disk != location.disk)
                    .then_some(location),
            );
        });
        for (&column, &(group, _)) in &placed {
            if !is_spread(&new, group, |disk| self.domain_of(disk)) {
                return Err(refused(column, "two columns would be in one failure domain"));
            }
            if new.is_new(group) && group.columns().any(|column| new.locations(column).is_empty()) {
                return Err(refused(column, "a new group needs all its columns"));
            }
        }
        let volume = self.volume_mut(&named.name)?;
        (volume.columns, volume.config) = (new, incarnation);
        Ok(())
    }

    /// Has the columns on a disk built again, because their data is gone or outdated. Groups for which `keeps` holds keep theirs.
    pub(crate) fn forget_columns(&mut self, disk: Disk, keeps: impl Fn(&Volume, Group) -> bool) {
        let is_affected = |volume: &Arc<Volume>| {
            volume
                .columns
                .all_locations()
                .any(|(location, _)| location.disk == disk)
        };
        self.volumes.change_each(is_affected, |volume| {
            let volume = Arc::make_mut(volume);
            let mut states = Vec::new();
            for group in volume.columns.groups() {
                let on_disk = volume
                    .columns
                    .of_group(group)
                    .filter(|(_, location)| location.disk == disk);
                for (n, location) in
                    on_disk.filter(|(_, location)| !location.is_whole() || !keeps(volume, group))
                {
                    states.push((
                        group.first + n as u32,
                        if location.is_whole() {
                            LocationState::Unbuilt
                        } else {
                            LocationState::Refused
                        },
                    ));
                }
            }
            volume.config += 1;
            volume.set_columns(&states);
        });
    }

    /// Whether the columns of a volume would be in distinct failure domains, with the domains that `domain_of` gives.
    pub(crate) fn would_be_spread<'a>(volume: &Volume, domain_of: impl Fn(Disk) -> Option<&'a str>) -> bool {
        volume
            .columns
            .groups()
            .all(|group| is_spread(&volume.columns, group, &domain_of))
    }

    /// The columns of a volume according to its disks, after the state was restored from a backup.
    ///
    /// A band has the scheme of its newest built column, and a column the newest built location. A group is kept even with fewer than k
    /// columns: the others may be on disks that the backup does not know, and their data must not read as zeros.
    pub(crate) fn found_columns(&self, volume: &Volume, found: &[Found]) -> Columns<Disk> {
        let absent: BTreeSet<_> = self
            .disks
            .keys()
            .filter(|disk| found.iter().all(|found| found.disk != **disk))
            .collect();
        let known = found.iter().filter(|found| self.disks.contains_key(&found.disk));
        let built = known.flat_map(|found| found.built_columns());
        let awaited = (0..volume.columns.len() as u32)
            .filter_map(|column| Some((column, *volume.columns.whole(column)?)));
        let mut locations: Vec<_> = built
            .chain(awaited.filter(|(_, location)| absent.contains(&location.disk)))
            .collect();
        locations.sort_by_key(|&(column, location)| {
            (column / NUMBERS, !location.incarnation, column, location.disk)
        });
        let mut lists = vec![
            Vec::new();
            if locations.is_empty() {
                0
            } else {
                (volume.bands() * NUMBERS) as usize
            }
        ];
        for band in locations.chunk_by(|a, b| a.0 / NUMBERS == b.0 / NUMBERS) {
            let (number, scheme) = (band[0].0 / NUMBERS, band[0].1.scheme);
            for group in volume.groups_of(number, scheme) {
                let (mut chosen, mut domains) = (BTreeMap::new(), BTreeSet::new());
                for (column, location) in band.iter().filter(|(column, location)| {
                    location.scheme == scheme && group.columns().contains(column)
                }) {
                    if !chosen.contains_key(column) && domains.insert(self.domain_of(location.disk)) {
                        chosen.insert(*column, *location);
                    }
                }
                chosen
                    .into_iter()
                    .for_each(|(column, location)| lists[column as usize].push(location));
            }
        }
        lists.into_iter().collect()
    }

    /// Checks the invariants of a volume's columns.
    pub(crate) fn check_columns(&self, volume: &Volume) -> Result<(), &'static str> {
        let columns = &volume.columns;
        let is_used = !columns.is_empty() || volume.layout.code.is_some();
        if is_used && !volume.is_coded
            || !columns.len().is_multiple_of(COLUMNS_MAX)
            || columns.bands() > volume.bands()
        {
            return Err("an impossible number of columns");
        }
        for (locations, column) in columns
            .iter()
            .zip(0..)
            .filter(|(locations, _)| !locations.is_empty())
        {
            let is_move =
                matches!(locations, [old, new] if old.is_whole() && !new.is_whole() && old.disk != new.disk);
            let fits = |location: &Location<Disk>| {
                Some(location.scheme) == columns.scheme(column / NUMBERS)
                    && self.disks.contains_key(&location.disk)
            };
            if locations.len() > 1 && !is_move
                || !locations.iter().all(fits)
                || columns.group_of_column(column).is_none()
            {
                return Err("a column has impossible locations");
            }
        }
        State::would_be_spread(volume, |disk| self.domain_of(disk))
            .then_some(())
            .ok_or("two columns are in one failure domain")
    }
}
