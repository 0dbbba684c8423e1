//! The description of a VM, as commands carry it.

use serde::{Deserialize, Serialize};

use crate::VmOptions;
use crate::ids::{DefinitionDigest, hex_u128};

/// The description of a VM: its definition, and what the state needs to place it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmSpec {
    /// The whole definition, a JSON object. Only the node that runs the VM parses it.
    pub definition: String,
    /// The memory that the VM needs on its node, in bytes.
    pub memory: u64,
    /// The names of its volumes. A volume belongs to at most one VM.
    pub volumes: Vec<String>,
    /// Whether the VM should run.
    pub run: bool,
}

/// The definition that a new one may replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Replaces {
    /// Any definition. The VM is created if it does not exist.
    Any,
    /// None: the VM must be new.
    Nothing,
    /// Only the definition with this digest.
    Only(DefinitionDigest),
}

/// The arguments of [`Command::DefineVm`](crate::Command::DefineVm).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DefineVm {
    /// The name of the VM.
    pub name: String,
    /// The definition that may be replaced.
    pub replaces: Replaces,
    /// As in [`VmSpec`].
    pub definition: String,
    /// As in [`VmSpec`].
    pub memory: u64,
    /// As in [`VmSpec`].
    pub volumes: Vec<String>,
    /// NICs, published ports, `ha` and the rules of placement.
    pub options: VmOptions,
    /// A random number, for new MACs and the number of the first placement.
    #[serde(with = "hex_u128")]
    pub random: u128,
}
