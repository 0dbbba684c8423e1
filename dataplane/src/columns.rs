//! Where the columns of a coded volume are. The control state and the owner use the same table, each with its own type for disks.
//!
//! A column has one *location*, or a whole one and its successor. Each band has [`COLUMNS_MAX`] numbers, and the scheme of its locations.

use serde::{Deserialize, Serialize};

use crate::code::{BAND, COLUMNS_MAX, ColumnMask, Group, Scheme, those};
use crate::ids::{ChunkKey, DiskUuid, VolumeId};
use crate::placement::Placement;
use crate::replica::ChunkRef;

/// The state of a column on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LocationState {
    /// The owner has to create it. Its group has no stripe yet.
    New,
    /// It has its part of every stripe.
    Whole,
    /// The owner has to build it from the others.
    Unbuilt,
    /// The disk had no room, so it waits for another.
    Refused,
}

/// A column on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Location<D = DiskUuid> {
    /// The disk.
    pub disk: D,
    /// The scheme of its band.
    pub scheme: Scheme,
    /// Its state.
    pub state: LocationState,
    /// The volume's configuration number when it was given to the disk.
    pub incarnation: u32,
}

impl<D> Location<D> {
    /// Whether it has its part of every stripe.
    pub fn is_whole(&self) -> bool {
        self.state == LocationState::Whole
    }

    /// What the disk calls it, as the column with this number.
    pub fn chunk_ref(&self, volume: VolumeId, column: u32) -> ChunkRef {
        ChunkRef {
            key: ChunkKey {
                volume,
                layer: self.scheme.layer(),
                chunk: column,
            },
            incarnation: self.incarnation,
        }
    }
}

/// The locations of each column of a volume.
pub type Columns<D = DiskUuid> = Placement<Location<D>>;

impl<D> Columns<D> {
    /// The locations of a column.
    pub fn locations(&self, column: u32) -> &[Location<D>] {
        self.get(column as usize).unwrap_or_default()
    }

    /// The location from which a column is read.
    pub fn whole(&self, column: u32) -> Option<&Location<D>> {
        self.locations(column)
            .first()
            .filter(|location| location.is_whole())
    }

    /// Each different location, and the number of columns that have it.
    pub fn all_locations(&self) -> impl Iterator<Item = (&Location<D>, u32)> + Clone {
        self.lists()
            .flat_map(|(locations, count)| locations.iter().map(move |location| (location, count)))
    }

    /// The number of bands in the table.
    pub fn bands(&self) -> u32 {
        (self.len() / COLUMNS_MAX) as u32
    }

    /// The scheme of a band that has columns.
    pub fn scheme(&self, band: u32) -> Option<Scheme> {
        (0..COLUMNS_MAX as u32)
            .find_map(|n| Some(self.locations(band * COLUMNS_MAX as u32 + n).first()?.scheme))
    }

    /// The group beneath a chunk, if it has any location.
    pub fn group(&self, chunk: u32) -> Option<Group> {
        let group = self.scheme(chunk / BAND)?.group(chunk);
        self.of_group(group).next().map(|_| group)
    }

    /// The group of a column that has a location.
    pub fn group_of_column(&self, column: u32) -> Option<Group> {
        let mut groups = self
            .locations(column)
            .first()?
            .scheme
            .groups(column / COLUMNS_MAX as u32);
        groups.find(|group| group.columns().contains(&column))
    }

    /// All groups that have any location.
    pub fn groups(&self) -> impl Iterator<Item = Group> {
        let groups = (0..self.bands()).filter_map(|band| Some(self.scheme(band)?.groups(band)));
        groups
            .flatten()
            .filter(|&group| self.of_group(group).next().is_some())
    }

    /// The locations of a group, each with the index of its column there.
    pub fn of_group(&self, group: Group) -> impl Iterator<Item = (usize, &Location<D>)> + Clone {
        (group.columns().enumerate())
            .flat_map(|(n, column)| self.locations(column).iter().map(move |location| (n, location)))
    }

    /// The columns of a group that are whole on a disk for which `is` holds.
    pub fn whole_on(&self, group: Group, is: impl Fn(&D) -> bool) -> ColumnMask {
        those(group.scheme.mask(), |n| {
            self.whole(group.first + n as u32)
                .is_some_and(|location| is(&location.disk))
        })
    }

    /// Whether a group cannot have a stripe yet.
    pub fn is_new(&self, group: Group) -> bool {
        self.of_group(group)
            .any(|(_, location)| location.state == LocationState::New)
    }

    /// Whether all columns of a group are whole, and none moves.
    pub fn is_settled(&self, group: Group) -> bool {
        (group.columns()).all(|column| matches!(self.locations(column), [location] if location.is_whole()))
    }
}
