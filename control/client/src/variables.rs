//! The request with which a node has a worker copy a VM's UEFI variables or TPM state between a local file and a volume.

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Size of a volume for variables.
pub const VOLUME_BYTES: usize = 4 << 20;

/// What a volume keeps.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// UEFI variables.
    Uefi,
    /// UEFI variables that began with the keys for Secure Boot. They also serve without it.
    Secure,
    /// The state of a TPM.
    Tpm,
}

impl Kind {
    /// What messages call it.
    pub fn words(self) -> &'static str {
        if self == Kind::Tpm {
            "TPM state"
        } else {
            "UEFI variables"
        }
    }
}

/// One copy between the file and the volume.
#[derive(Clone, Serialize, Deserialize)]
pub struct Job {
    /// The volume's socket.
    pub volume: PathBuf,
    /// The local file.
    pub file: PathBuf,
    /// What both hold.
    pub kind: Kind,
    /// Identifies one start of the VM.
    pub run: u64,
    /// The direction.
    pub step: Step,
}

/// When a copy is made.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Step {
    /// Before a start.
    Restore {
        /// The run that has left the file on this machine, if the file can be trusted.
        file_run: Option<u64>,
    },
    /// After the guest has changed the file.
    Save,
}

/// The run of a blank volume, and of a file from a VM that had no volume for its variables.
pub const NO_RUN: u64 = 0;

/// Draws a run. Its lower half is that of the volume's lineage, so it goes with the guest when that moves.
pub fn new_run(lineage: u64) -> u64 {
    RandomState::new().hash_one(lineage) << 32 | u64::from(lineage as u32)
}

/// Whether a volume with this lineage was not restored since the start of a run.
pub fn is_same_lineage(run: u64, lineage: u64) -> bool {
    run as u32 == lineage as u32
}
