//! The code of a volume and the classes of its disks: requests and status.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
pub use unibody_state::Scheme;
use utoipa::ToSchema;
use utoipa::openapi::{ObjectBuilder, RefOr, Schema, Type};

/// `2+1`, `4+1`, `4+2`, or `off`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Code(pub Option<Scheme>);

impl utoipa::PartialSchema for Code {
    fn schema() -> RefOr<Schema> {
        let names = Scheme::ALL
            .map(Some)
            .into_iter()
            .chain([None])
            .map(|scheme| Code(scheme).to_string());
        ObjectBuilder::new()
            .schema_type(Type::String)
            .enum_values(Some(names))
            .into()
    }
}

impl ToSchema for Code {}

impl FromStr for Code {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "off" => Ok(Code(None)),
            _ => text
                .parse()
                .map(|scheme| Code(Some(scheme)))
                .map_err(|why| format!("{why}, or off")),
        }
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(scheme) => scheme.fmt(f),
            None => f.write_str("off"),
        }
    }
}

impl TryFrom<String> for Code {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Code> for String {
    fn from(code: Code) -> String {
        code.to_string()
    }
}

/// How a volume is to be stored. What is absent stays as it is, or gets its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct NewLayout {
    /// The scheme in which cold data is coded. It also sets the number of copies.
    pub code: Option<Code>,
    /// The class of disks for its mirrors, or `any`.
    pub class: Option<String>,
    /// The class of disks for its stripes, or `any`. By default that of its mirrors.
    pub cold_class: Option<String>,
    /// Seconds without a write after which data is coded.
    pub cold_after: Option<u32>,
}

impl NewLayout {
    /// Whether it asks for nothing.
    pub fn is_empty(&self) -> bool {
        *self == NewLayout::default()
    }

    /// The scheme that it asks for.
    pub fn scheme(&self) -> Option<Scheme> {
        self.code?.0
    }
}

/// A change of a layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LayoutChange {
    /// What changes.
    pub layout: NewLayout,
    /// A new number of copies, 1 to 3.
    pub mirror: Option<u32>,
    /// The name is that of a VM, and stands for all its volumes but images.
    pub vm: bool,
}

/// The new class of a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskClass {
    /// `nvme`, `ssd`, `hdd`, or a name of the operator's own.
    pub class: String,
}

/// The code of new volumes that name neither a code nor a number of copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DefaultCode {
    /// The code.
    pub code: Code,
}

/// The settings for volumes and snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Storage {
    /// What is set.
    pub settings: unibody_state::StorageSettings,
    /// The copies that a new volume without a code gets now.
    pub new_copies: u32,
}

/// The layout of a volume, from the control state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LayoutStatus {
    /// Its code.
    pub code: Code,
    /// The class of its mirrors.
    pub class: Option<String>,
    /// The class of its stripes.
    pub cold_class: Option<String>,
    /// How many failure domains it can lose now.
    pub survives: u32,
    /// Columns of another scheme that are left.
    pub columns_to_change: u64,
    /// Replicas and columns that are not in their class yet.
    pub misplaced: u64,
    /// What its operator should know.
    pub notes: Vec<String>,
}

/// What the owner of a coded volume knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CodedStatus {
    /// Bytes of data, snapshots included. It is an estimate where coded data was overwritten.
    pub data: u64,
    /// The part of `data` that is only in stripes.
    pub coded: u64,
    /// Bytes on all disks.
    pub on_disks: u64,
    /// Bytes that mirrors alone would take more. It is negative where coding costs space.
    pub saved: i64,
    /// Regions of 1 MiB that are hot, or wait to be coded or lifted.
    pub regions_waiting: u64,
    /// Whether any of them is being coded.
    pub is_working: bool,
    /// Whether the owner has looked at all replicas and columns.
    pub is_surveyed: bool,
    /// Whether a disk of its mirrors is so full that no stripes are lifted for a change of scheme.
    pub is_full: bool,
    /// Whether cold data stays in mirrors because a disk is too full for its stripes.
    pub lacks_room: bool,
    /// Stripes whose parity this owner has found to contradict their data.
    pub stripes_wrong: u64,
    /// Columns whose disks are away.
    pub columns_away: u64,
    /// Columns that have to be built.
    pub columns_unbuilt: u64,
}

impl CodedStatus {
    /// Whether all is coded that can be.
    pub fn is_at_rest(&self) -> bool {
        self.is_surveyed && self.regions_waiting == 0
    }
}
