//! Where the columns of a coded volume are. The control state and the owner use the same table, each with its own type for disks.
//!
//! A column has one *home*, or a whole one and its successor. Each band has [`COLUMNS_MAX`] numbers, and the scheme of its homes.

use serde::{Deserialize, Serialize};

use crate::code::{BAND, COLUMNS_MAX, ColumnMask, Group, Scheme, those};
use crate::ids::{ChunkKey, DiskUuid, VolumeId};
use crate::placement::Placement;
use crate::replica::ChunkRef;

/// The state of a column on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HomeState {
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
pub struct Home<D = DiskUuid> {
    /// The disk.
    pub disk: D,
    /// The scheme of its band.
    pub scheme: Scheme,
    /// Its state.
    pub state: HomeState,
    /// The volume's configuration number when it was given to the disk.
    pub incarnation: u32,
}

impl<D> Home<D> {
    /// Whether it has its part of every stripe.
    pub fn is_whole(&self) -> bool {
        self.state == HomeState::Whole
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

/// The homes of each column of a volume.
pub type Columns<D = DiskUuid> = Placement<Home<D>>;

impl<D> Columns<D> {
    /// The homes of a column.
    pub fn homes(&self, column: u32) -> &[Home<D>] {
        self.get(column as usize).unwrap_or_default()
    }

    /// The home from which a column is read.
    pub fn whole(&self, column: u32) -> Option<&Home<D>> {
        self.homes(column).first().filter(|home| home.is_whole())
    }

    /// Each different home, and the number of columns that have it.
    pub fn all_homes(&self) -> impl Iterator<Item = (&Home<D>, u32)> + Clone {
        self.lists()
            .flat_map(|(homes, count)| homes.iter().map(move |home| (home, count)))
    }

    /// The number of bands in the table.
    pub fn bands(&self) -> u32 {
        (self.len() / COLUMNS_MAX) as u32
    }

    /// The scheme of a band that has columns.
    pub fn scheme(&self, band: u32) -> Option<Scheme> {
        (0..COLUMNS_MAX as u32).find_map(|n| Some(self.homes(band * COLUMNS_MAX as u32 + n).first()?.scheme))
    }

    /// The group beneath a chunk, if it has any home.
    pub fn group(&self, chunk: u32) -> Option<Group> {
        let group = self.scheme(chunk / BAND)?.group(chunk);
        self.of_group(group).next().map(|_| group)
    }

    /// The group of a column that has a home.
    pub fn group_of_column(&self, column: u32) -> Option<Group> {
        let mut groups = self
            .homes(column)
            .first()?
            .scheme
            .groups(column / COLUMNS_MAX as u32);
        groups.find(|group| group.columns().contains(&column))
    }

    /// All groups that have any home.
    pub fn groups(&self) -> impl Iterator<Item = Group> {
        let groups = (0..self.bands()).filter_map(|band| Some(self.scheme(band)?.groups(band)));
        groups
            .flatten()
            .filter(|&group| self.of_group(group).next().is_some())
    }

    /// The homes of a group, each with the index of its column there.
    pub fn of_group(&self, group: Group) -> impl Iterator<Item = (usize, &Home<D>)> + Clone {
        (group.columns().enumerate())
            .flat_map(|(n, column)| self.homes(column).iter().map(move |home| (n, home)))
    }

    /// The columns of a group that are whole on a disk for which `is` holds.
    pub fn whole_on(&self, group: Group, is: impl Fn(&D) -> bool) -> ColumnMask {
        those(group.scheme.mask(), |n| {
            self.whole(group.first + n as u32)
                .is_some_and(|home| is(&home.disk))
        })
    }

    /// Whether a group cannot have a stripe yet.
    pub fn is_new(&self, group: Group) -> bool {
        self.of_group(group).any(|(_, home)| home.state == HomeState::New)
    }

    /// Whether all columns of a group are whole, and none moves.
    pub fn is_settled(&self, group: Group) -> bool {
        (group.columns()).all(|column| matches!(self.homes(column), [home] if home.is_whole()))
    }
}
