//! The past of a volume as the control state keeps it: its snapshots, its forks and its base.

use serde::{Deserialize, Serialize};
use unibody_dataplane::config::Base;
use unibody_dataplane::history::{Fork, History};
use unibody_dataplane::ids::{Generation, LayerId, Version, VolumeId};
use utoipa::ToSchema;

use crate::{State, Volume, is_default};

/// A version of a volume. JSON has it as 16 hexadecimal digits, since it may exceed 2^53.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Point(pub u64);

impl From<Point> for String {
    fn from(point: Point) -> Self {
        format!("{:016x}", point.0)
    }
}

impl TryFrom<String> for Point {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let is_valid = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u64::from_str_radix(&text, 16).ok().filter(|_| is_valid);
        number.map(Point).ok_or("a version has 16 hexadecimal digits")
    }
}

impl Point {
    /// The version, as the data plane has it.
    pub fn version(self) -> Version {
        Version(self.0)
    }
}

/// A version that the disks must be able to show, because a snapshot names it or clones are based on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Retained {
    /// The version.
    pub version: Point,
    /// The name of the snapshot. `None` once it is deleted.
    pub name: Option<String>,
    /// When it was taken, seconds since 1970.
    pub time: u64,
    /// The size of the volume then, bytes.
    pub size: u64,
    /// How long the snapshot is kept.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep: Keep,
    /// The number of other volumes that were cut at the same instant.
    #[serde(default, skip_serializing_if = "is_default")]
    pub others: u32,
    /// The number of clones that are based on it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub clones: u32,
    /// One of these stands for clones that are newer than a restored state, until an operator deletes the snapshot or the volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pinned: bool,
    /// The disks may not show it any more: the control state was restored from a backup, or an older copy of a disk was
    /// accepted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub doubtful: bool,
}

/// How long a snapshot is kept. A setting of the cluster lets all but the first kind go early when a disk is nearly full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Keep {
    /// Until an operator deletes it.
    #[default]
    Forever,
    /// Until this time, seconds since 1970.
    Until(u64),
    /// While it is among the newest of its period that the schedule asks for.
    Scheduled(Period),
}

/// How often a schedule takes snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Period {
    /// Every hour.
    Hourly,
    /// Every day, from midnight UTC on.
    Daily,
    /// Every week, from Monday on.
    Weekly,
}

/// How many snapshots of each period are kept. None is taken for a period with zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// Hourly snapshots.
    #[serde(default)]
    #[schema(maximum = 200)]
    pub hourly: u16,
    /// Daily snapshots.
    #[serde(default)]
    #[schema(maximum = 200)]
    pub daily: u16,
    /// Weekly snapshots.
    #[serde(default)]
    #[schema(maximum = 200)]
    pub weekly: u16,
}

impl Schedule {
    /// The number for each period.
    pub fn periods(self) -> [(Period, u16); 3] {
        [
            (Period::Hourly, self.hourly),
            (Period::Daily, self.daily),
            (Period::Weekly, self.weekly),
        ]
    }
}

/// The volume and version that a clone began as.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Origin {
    /// The volume's key in the state.
    pub volume: String,
    /// The version.
    pub version: Point,
}

/// Snapshots, forks and base of a volume. Since format 12.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Past {
    /// The retained versions, ascending.
    #[serde(skip_serializing_if = "is_default")]
    pub retained: Vec<Retained>,
    /// For each restore that still matters, the first generation after it and the version that it went back to.
    #[serde(rename = "branches", skip_serializing_if = "is_default")]
    pub forks: Vec<(u32, Point)>,
    /// The highest version that was ever retained.
    #[serde(skip_serializing_if = "is_default")]
    pub latest: Point,
    /// The configuration in which a view last went, until the owner has swept the volume.
    #[serde(skip_serializing_if = "is_default")]
    pub unswept: Option<u32>,
    /// The base of a clone.
    #[serde(skip_serializing_if = "is_default")]
    pub base: Option<Origin>,
    /// The volume was deleted, and is kept for its clones. Its key is `#` and its number.
    #[serde(skip_serializing_if = "is_default")]
    pub kept: bool,
    /// The volume is an image: read-only, with one snapshot that clones are made from.
    #[serde(skip_serializing_if = "is_default")]
    pub image: bool,
    /// The volume is a temporary clone, which is deleted from this time on once nobody uses it.
    #[serde(skip_serializing_if = "is_default")]
    pub until: Option<u64>,
    /// The schedule of its snapshots.
    #[serde(skip_serializing_if = "is_default")]
    pub schedule: Schedule,
    /// A random number that each restore of a snapshot or a backup over this volume replaces. Since format 23.
    #[serde(skip_serializing_if = "is_default")]
    pub restored: u64,
    /// The ancestry of its own backups, as opposed to those of its VM. Since format 24.
    #[serde(skip_serializing_if = "is_default")]
    pub tracking: Option<crate::Tracking>,
}

impl Past {
    /// The snapshot with this name.
    pub fn snapshot(&self, name: &str) -> Option<&Retained> {
        self.retained
            .iter()
            .find(|retained| retained.name.as_deref() == Some(name))
    }

    /// The snapshots and their names, oldest first.
    pub fn snapshots(&self) -> impl DoubleEndedIterator<Item = (&str, &Retained)> + Clone {
        self.retained
            .iter()
            .filter_map(|retained| Some((retained.name.as_deref()?, retained)))
    }

    pub(crate) fn at(&self, version: Point) -> Option<&Retained> {
        self.retained.iter().find(|retained| retained.version == version)
    }

    /// Whether clones are based on the volume.
    pub fn has_clones(&self) -> bool {
        self.retained.iter().any(|retained| retained.clones > 0)
    }

    /// What the volume's owner needs of it.
    pub fn history(&self) -> History {
        let fork = |&(start, from): &(u32, Point)| Fork {
            start: Generation(start),
            from: from.version(),
        };
        History {
            retained: self
                .retained
                .iter()
                .map(|retained| retained.version.version())
                .collect(),
            forks: self.forks.iter().map(fork).collect(),
            latest: self.latest.version(),
            has_base: self.base.is_some(),
            is_coded: false,
            has_clones: self.has_clones(),
            is_kept: self.kept,
            has_expiring: self
                .snapshots()
                .any(|(_, retained)| retained.keep != Keep::Forever),
            unswept: self.unswept,
        }
    }
}

impl State {
    /// The bases of a volume, nearest first, each with the version that is read from it.
    pub fn bases_of<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = (&'a Volume, &'a Retained)> {
        let base = |volume: &Volume| {
            let origin = volume.past.base.as_ref()?;
            let base = &**self.volumes.get(&origin.volume)?;
            Some((base, base.past.at(origin.version)?))
        };
        std::iter::successors(base(volume), move |(volume, _)| base(volume))
    }

    /// A volume and its bases, nearest first, each with its name.
    pub fn with_bases<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, &'a Volume)> {
        let find = |name: &'a str| Some((name, &**self.volumes.get(name)?));
        std::iter::successors(find(name), move |(_, volume)| {
            find(&volume.past.base.as_ref()?.volume)
        })
    }

    /// The bases of a volume, as its owner needs them.
    pub fn base_configs(&self, volume: &Volume) -> Vec<Base> {
        let config = |(base, retained): (&Volume, &Retained)| {
            let config = base.to_config();
            Base {
                id: VolumeId(base.id),
                layer: LayerId(base.head),
                epochs: config.history.epochs(retained.version.version()),
                shown: config.geometry.chunks(retained.size),
                config: config.config,
                columns: config.code.columns,
                chunks: config.chunks,
                salvage: base.salvage.to_config(retained.version),
            }
        };
        self.bases_of(volume).map(config).collect()
    }

    /// The numbers and configurations of a volume's bases. [`State::base_configs`] changes only when these do.
    pub fn base_numbers(&self, volume: &Volume) -> Vec<(u32, u32)> {
        self.bases_of(volume)
            .map(|(base, _)| (base.id, base.config))
            .collect()
    }
}

impl Period {
    /// Its length.
    pub fn seconds(self) -> u64 {
        match self {
            Self::Hourly => 3600,
            Self::Daily => 24 * 3600,
            Self::Weekly => 7 * 24 * 3600,
        }
    }

    /// The number of the hour, day or week that contains a time. Weeks begin on Monday, UTC.
    pub fn number(self, seconds: u64) -> u64 {
        const DAY: u64 = 24 * 3600;
        match self {
            Self::Hourly => seconds / 3600,
            Self::Daily => seconds / DAY,
            // 1970 began on a Thursday.
            Self::Weekly => (seconds / DAY + 3) / 7,
        }
    }
}
