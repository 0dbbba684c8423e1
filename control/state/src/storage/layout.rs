//! The layout of a volume: its code and the classes of its disks. Since format 16.
//!
//! A layout is a wish. The planner moves replicas and columns to their classes, and the owner lifts the bands of another scheme.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use unibody_dataplane::code::Scheme;
use unibody_dataplane::ids::DiskUuid;

use crate::ids::moves;
use crate::{
    Applied, Command, Disk, DiskRecord, DrillCommand, Named, NodeId, Refused, SnapshotCommand, State, Volume,
    is_default, is_name,
};

/// The time without a write after which data is coded, in seconds, and its limits.
pub const COLD_AFTER: u32 = 3600;
const COLD_AFTERS: std::ops::RangeInclusive<u32> = 1..=30 * 24 * 3600;
/// The class of a disk of which nothing else is known.
pub const DEFAULT_CLASS: &str = "ssd";
/// Stands for all classes.
pub const ANY_CLASS: &str = "any";

/// How a volume is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Layout {
    /// The scheme in which cold data is coded.
    #[serde(skip_serializing_if = "is_default")]
    pub code: Option<Scheme>,
    /// In place of [`COLD_AFTER`].
    #[serde(skip_serializing_if = "is_default")]
    pub cold_after: Option<u32>,
    /// The class of its mirrors. Without one, each replica stays in the class that it is in.
    #[serde(skip_serializing_if = "is_default")]
    pub class: Option<String>,
    /// The class of its stripes or [`ANY_CLASS`], in place of `class`.
    #[serde(skip_serializing_if = "is_default")]
    pub cold_class: Option<String>,
}

impl Layout {
    /// The class of the stripes.
    pub fn stripes_class(&self) -> Option<&str> {
        self.cold_class
            .as_deref()
            .or(self.class.as_deref())
            .filter(|class| *class != ANY_CLASS)
    }

    /// Gives this layout to the volume that a command creates.
    pub fn around(self, create: Command) -> Command {
        self.with_home(create, None)
    }

    /// The same, and gives the volume a home.
    pub fn with_home(self, create: Command, home: Option<NodeId>) -> Command {
        match is_default(&self) && home.is_none() {
            true => create,
            false => Command::Layout(LayoutCommand::Create {
                create: Box::new(create),
                layout: self,
                home,
            }),
        }
    }

    fn check(&self) -> Result<(), Refused> {
        crate::check_range(
            "the seconds after which data is cold",
            self.cold_after.unwrap_or(COLD_AFTER),
            COLD_AFTERS,
        )?;
        [&self.class, &self.cold_class]
            .into_iter()
            .flatten()
            .try_for_each(|class| check_class(class))
    }
}

fn check_class(class: &str) -> Result<(), Refused> {
    is_name(class)
        .then_some(())
        .ok_or_else(|| Refused::Name(class.into()))
}

/// A change of layouts, classes or columns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[allow(missing_docs)]
pub enum LayoutCommand {
    /// Creates a volume, a clone or a drill's volume with a layout.
    Create {
        create: Box<Command>,
        layout: Layout,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        home: Option<NodeId>,
    },
    /// Gives a volume another home. Since format 25.
    Home { volume: Named, node: NodeId },
    /// Changes the layout of a volume.
    Set { volume: Named, layout: Layout },
    /// Sets the scheme of new volumes.
    Default(Option<Scheme>),
    /// Records the class that a disk's node has found, unless an operator has set one.
    DiskClass { disk: Disk, class: String },
    /// Sets the class of a disk for an operator. Since format 19.
    SetDiskClass { disk: Disk, class: String },
    /// Gives columns new homes, see `columns`. `scheme` is that of their bands.
    Place {
        volume: Named,
        scheme: Scheme,
        #[serde(with = "moves")]
        homes: Vec<(u32, DiskUuid)>,
    },
}

impl DiskRecord {
    /// Its class.
    pub fn class(&self) -> &str {
        self.class.as_deref().unwrap_or(DEFAULT_CLASS)
    }
}

impl Volume {
    fn set_layout(&mut self, layout: &Layout) {
        self.config += 1;
        self.is_coded |= layout.code.is_some();
        self.layout = layout.clone().into();
    }
}

impl State {
    /// The class of a disk.
    pub fn class_of(&self, disk: Disk) -> &str {
        self.disks.get(&disk).map_or(DEFAULT_CLASS, DiskRecord::class)
    }

    /// The volumes that have a class, or are or were coded. It reads no others.
    pub(crate) fn volumes_with_layout(&self) -> impl Iterator<Item = (&String, &Arc<Volume>)> {
        let counts = self.volumes.counts();
        let names = counts.with_layout.iter();
        Vec::from_iter(names.filter_map(|name| self.volumes.get_key_value(name))).into_iter()
    }

    pub(crate) fn apply_layout(&mut self, command: &LayoutCommand) -> Result<Applied, Refused> {
        match command {
            LayoutCommand::Create { create, layout, home } => {
                let name = match &**create {
                    Command::CreateVolume { name, .. }
                    | Command::Snapshots(SnapshotCommand::Clone { name, .. }) => Some(&**name),
                    Command::Drill(DrillCommand::Begin { create, .. }) => create.volume(),
                    _ => None,
                };
                let name = name.ok_or_else(|| Refused::Invalid("the command creates no volume".into()))?;
                layout.check()?;
                self.apply(create)?;
                let volume = self.volume_mut(name)?;
                volume.set_layout(layout);
                volume.home = *home;
            }
            LayoutCommand::Home { volume, node } => {
                self.named(volume)?;
                self.check_serves(*node)?;
                self.volume_mut(&volume.name)?.home = Some(*node);
            }
            LayoutCommand::Set { volume, layout } => {
                self.named(volume)?;
                layout.check()?;
                self.volume_mut(&volume.name)?.set_layout(layout);
            }
            LayoutCommand::Default(scheme) => self.default_code = *scheme,
            LayoutCommand::DiskClass { disk, class } | LayoutCommand::SetDiskClass { disk, class } => {
                check_class(class)?;
                let by_operator = matches!(command, LayoutCommand::SetDiskClass { .. });
                let record = self.disk_mut(disk.0)?;
                if by_operator || !record.class_is_set {
                    record.class = (class != DEFAULT_CLASS).then(|| class.clone());
                    record.class_is_set = by_operator;
                }
            }
            LayoutCommand::Place {
                volume,
                scheme,
                homes,
            } => self.place_columns(volume, *scheme, homes)?,
        }
        Ok(Applied::Done)
    }
}
