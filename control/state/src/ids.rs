//! The JSON form of identities and of data plane types, which have no serialisation of their own.
//!
//! 128-bit numbers are written as 32 hexadecimal digits, because most programs read JSON numbers with only 53 bits. A
//! list of placements contains each disk once.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use unibody_dataplane::ids::DiskUuid;
pub use unibody_dataplane::ids::NodeId;

/// A random identity as a value in a collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Random(#[serde(with = "hex_u128")] pub(crate) u128);

/// The identity of a disk, in a type that can be a key in JSON: 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Disk(pub DiskUuid);

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Serialize for Disk {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Disk {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Disk(disk_uuid::deserialize(deserializer)?))
    }
}

/// The digest of a VM's definition. A change uses it to name the definition from which it was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DefinitionDigest(#[serde(with = "hex_u128")] pub u128);

impl DefinitionDigest {
    /// The first half of the definition's BLAKE3 hash.
    pub fn of(definition: &str) -> Self {
        let hash = blake3::hash(definition.as_bytes());
        let (first, _) = hash
            .as_bytes()
            .split_first_chunk()
            .expect("a BLAKE3 hash has 32 bytes");
        DefinitionDigest(u128::from_be_bytes(*first))
    }
}

fn hex(text: &str) -> Option<u128> {
    let digits = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    digits.then(|| u128::from_str_radix(text, 16).ok())?
}

/// A 128-bit number.
pub mod hex_u128 {
    use super::*;

    /// Writes it as 32 hexadecimal digits.
    pub fn serialize<S: Serializer>(value: &u128, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{value:032x}"))
    }

    /// Reads 32 hexadecimal digits.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u128, D::Error> {
        let text = <std::borrow::Cow<'de, str>>::deserialize(deserializer)?;
        hex(&text).ok_or_else(|| D::Error::custom("32 hexadecimal digits are needed"))
    }
}

/// A disk's identity.
pub(crate) mod disk_uuid {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(value: &DiskUuid, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<DiskUuid, D::Error> {
        hex_u128::deserialize(deserializer).map(DiskUuid)
    }
}

/// The position of a disk: its newest checkpoint and journal entry.
pub(crate) mod position {
    use unibody_dataplane::store::Position;

    use super::*;

    pub(crate) fn serialize<S: Serializer>(position: &Position, serializer: S) -> Result<S::Ok, S::Error> {
        (position.checkpoint, position.journal).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Position, D::Error> {
        let (checkpoint, journal) = <(u64, u64)>::deserialize(deserializer)?;
        match checkpoint.max(journal) >> 56 {
            0 => Ok(Position { checkpoint, journal }),
            _ => Err(D::Error::custom("the position is out of range")),
        }
    }

    /// Whether the position is unknown.
    pub(crate) fn is_unknown(position: &Position) -> bool {
        *position == Position::default()
    }
}

/// A position that may be absent.
pub(crate) mod maybe_position {
    use unibody_dataplane::store::Position;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Form(#[serde(with = "position")] Position);

    pub(crate) fn serialize<S: Serializer>(
        position: &Option<Position>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        position.map(Form).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Position>, D::Error> {
        Ok(Option::<Form>::deserialize(deserializer)?.map(|Form(position)| position))
    }
}

/// Collects each disk once, so that a disk can be written as its index in this list.
#[derive(Default)]
struct Table {
    disks: Vec<Disk>,
    indexes: BTreeMap<Disk, u32>,
}

impl Table {
    fn index_of(&mut self, disk: DiskUuid) -> u32 {
        *self.indexes.entry(Disk(disk)).or_insert_with(|| {
            self.disks.push(Disk(disk));
            self.disks.len() as u32 - 1
        })
    }
}

fn look_up<E: serde::de::Error>(disks: &[Disk], index: u32) -> Result<DiskUuid, E> {
    let disk = disks.get(index as usize);
    disk.map(|disk| disk.0)
        .ok_or_else(|| E::custom("a disk's place is beyond the end of the list"))
}

/// The disks of each chunk.
pub(crate) mod placement {
    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Form {
        disks: Vec<Disk>,
        chunks: Vec<Vec<u32>>,
    }

    pub(crate) fn serialize<S: Serializer>(
        chunks: &[Vec<DiskUuid>],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut table = Table::default();
        let chunks = chunks
            .iter()
            .map(|disks| disks.iter().map(|&disk| table.index_of(disk)).collect())
            .collect();
        let disks = table.disks;
        Form { disks, chunks }.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<Vec<DiskUuid>>, D::Error> {
        let form = Form::deserialize(deserializer)?;
        let chunk = |indexes: &Vec<u32>| indexes.iter().map(|&index| look_up(&form.disks, index)).collect();
        form.chunks.iter().map(chunk).collect()
    }
}

/// Chunks, each with its new disk.
pub(crate) mod moves {
    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Form {
        disks: Vec<Disk>,
        chunks: Vec<(u32, u32)>,
    }

    pub(crate) fn serialize<S: Serializer>(
        moves: &[(u32, DiskUuid)],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut table = Table::default();
        let chunks = moves
            .iter()
            .map(|&(chunk, disk)| (chunk, table.index_of(disk)))
            .collect();
        let disks = table.disks;
        Form { disks, chunks }.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<(u32, DiskUuid)>, D::Error> {
        let form = Form::deserialize(deserializer)?;
        let one = |&(chunk, index): &(u32, u32)| Ok((chunk, look_up(&form.disks, index)?));
        form.chunks.iter().map(one).collect()
    }
}

/// An owner's proposal.
pub(crate) mod proposal {
    use unibody_dataplane::config::{Change, Proposal};
    use unibody_dataplane::ids::{BootId, Generation, PowerId};

    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Form {
        generation: u32,
        config: u32,
        disk: Disk,
        chunks: Vec<u32>,
        change: What,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields, rename_all = "kebab-case")]
    enum What {
        MarkStale {
            no_space: bool,
        },
        StartRebuild {},
        Missing {},
        /// The chunks are columns, each with its state here. It has no disk.
        Columns(Vec<unibody_dataplane::columns::LocationState>),
        /// The chunks are bands. It has no disk.
        Lifted {},
        /// It has no disk and no chunks.
        Swept {
            number: u32,
        },
        MarkInSync {
            #[serde(with = "hex_u128")]
            boot: u128,
            #[serde(with = "hex_u128")]
            power: u128,
        },
    }

    pub(crate) fn serialize<S: Serializer>(proposal: &Proposal, serializer: S) -> Result<S::Ok, S::Error> {
        let (disk, chunks, change) = match &proposal.change {
            Change::MarkStale {
                disk,
                chunks,
                no_space,
            } => (disk, chunks, What::MarkStale { no_space: *no_space }),
            Change::Columns(states) => (
                &DiskUuid(0),
                &states.iter().map(|(column, _)| *column).collect(),
                What::Columns(states.iter().map(|(_, state)| *state).collect()),
            ),
            Change::Missing(disk, chunks) => (disk, chunks, What::Missing {}),
            Change::Lifted(bands) => (&DiskUuid(0), bands, What::Lifted {}),
            Change::Swept { number } => (&DiskUuid(0), &Vec::new(), What::Swept { number: *number }),
            Change::StartRebuild { disk, chunks } => (disk, chunks, What::StartRebuild {}),
            Change::MarkInSync {
                disk,
                chunks,
                boot,
                power,
            } => (
                disk,
                chunks,
                What::MarkInSync {
                    boot: boot.0,
                    power: power.0,
                },
            ),
        };
        Form {
            generation: proposal.generation.0,
            config: proposal.config,
            disk: Disk(*disk),
            chunks: chunks.clone(),
            change,
        }
        .serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Proposal, D::Error> {
        let form = Form::deserialize(deserializer)?;
        let (disk, chunks) = (form.disk.0, form.chunks);
        let change = match form.change {
            What::MarkStale { no_space } => Change::MarkStale {
                disk,
                chunks,
                no_space,
            },
            What::Columns(states) => Change::Columns(chunks.into_iter().zip(states).collect()),
            What::Missing {} => Change::Missing(disk, chunks),
            What::Lifted {} => Change::Lifted(chunks),
            What::Swept { number } => Change::Swept { number },
            What::StartRebuild {} => Change::StartRebuild { disk, chunks },
            What::MarkInSync { boot, power } => Change::MarkInSync {
                disk,
                chunks,
                boot: BootId(boot),
                power: PowerId(power),
            },
        };
        Ok(Proposal {
            generation: Generation(form.generation),
            config: form.config,
            change,
        })
    }
}
