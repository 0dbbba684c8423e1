//! The files of a backup, and the one that lists the others.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use unibody_state::{VOLUME_BYTES_MAX, is_name};

use super::lost::Lost;
use super::repository::{Files, Index};

/// The directory of the volumes, and the files beside it.
pub(super) const DISKS: &str = "disks";
pub(super) const MANIFEST: &str = "manifest.json";
pub(super) const DEFINITION: &str = "vm.toml";
/// The formats of complete backups, and of those that lack ranges. Add one for a change after which older programs would restore wrongly.
const FORMATS: [u32; 2] = [1, 2];
/// The size of a piece, bytes. It is a part of the format.
pub(super) const PIECE: u64 = 16 << 20;
/// Pieces in a directory. A run stores only the directories in which something has changed.
pub(super) const GROUP: u64 = 256;

const _: () =
    assert!(PIECE == unibody_client::snapshots::CHANGE_BYTES && PIECE <= crate::image::RANGE_MAX as u64);

/// What a backup has.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    format: u32,
    /// The size of [`DEFINITION`], if it is the backup of a VM.
    pub(super) definition: Option<usize>,
    /// By name.
    pub(super) disks: Vec<Disk>,
}

/// A volume in a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Disk {
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) mirror: u32,
    pub(super) source: Source,
    /// The pieces that have a file, ascending. All others are zeros. So a file that is missing is not taken for zeros.
    pub(super) pieces: Vec<u64>,
    /// The bytes that the volume could not read, ascending. The pieces have zeros there. Since format 2.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) lost: Vec<Range<u64>>,
}

/// The snapshot that a disk was read from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Source {
    /// The number of its volume.
    pub(super) volume: u64,
    pub(super) snapshot: String,
    /// When it was taken, seconds since 1970.
    pub(super) time: u64,
}

/// The name of the directory of a piece.
pub(super) fn group_name(piece: u64) -> String {
    format!("{:06}", piece / GROUP)
}

impl Disk {
    /// The file of a piece.
    pub(super) fn path(&self, piece: u64) -> String {
        format!("{DISKS}/{}/{}/{piece:08}", self.name, group_name(piece))
    }

    /// The length of a piece. The last one may be short.
    pub(super) fn len(&self, piece: u64) -> usize {
        self.size.saturating_sub(piece * PIECE).min(PIECE) as usize
    }

    fn is_valid(&self) -> bool {
        is_name(&self.name)
            && self.size <= VOLUME_BYTES_MAX
            && self.pieces.is_sorted_by(|a, b| a < b)
            && self
                .lost
                .iter()
                .flat_map(|range| [range.start, range.end])
                .is_sorted_by(|a, b| a < b)
            && self.lost.last().is_none_or(|last| last.end <= self.size)
            && self
                .pieces
                .last()
                .is_none_or(|&last| last < self.size.div_ceil(PIECE))
    }
}

impl Manifest {
    pub(super) fn new(definition: Option<usize>, disks: Vec<Disk>) -> Self {
        Manifest {
            format: FORMATS[usize::from(disks.iter().any(|disk| !disk.lost.is_empty()))],
            definition,
            disks,
        }
    }

    /// What its volumes could not read.
    pub(super) fn lost(&self) -> Vec<Lost> {
        let of = |disk: &Disk| Vec::from_iter(disk.lost.iter().map(|range| Lost::new(&disk.name, range)));
        self.disks.iter().flat_map(of).collect()
    }

    pub(super) fn read(index: &Index, files: &Files) -> Result<Self> {
        let value: serde_json::Value =
            serde_json::from_slice(&index.read(files, MANIFEST)?).context("its manifest is garbled")?;
        ensure!(
            FORMATS.iter().any(|format| value["format"] == *format),
            "it has format {}: use a newer version of this program",
            value["format"]
        );
        let manifest: Manifest = serde_json::from_value(value).context("its manifest is garbled")?;
        ensure!(
            !manifest.disks.is_empty() && manifest.disks.iter().all(Disk::is_valid),
            "its manifest is invalid"
        );
        Ok(manifest)
    }

    /// What the files say if the manifest is lost. Each volume ends with its last data, and has one copy.
    pub(super) fn guess(files: &Files) -> Result<Self> {
        let mut disks: Vec<Disk> = Vec::new();
        for path in files.paths() {
            let [DISKS, name, _, piece] = path.split('/').collect::<Vec<_>>()[..] else {
                continue;
            };
            if disks.last().is_none_or(|last| last.name != name) {
                disks.push(Disk {
                    name: name.to_owned(),
                    size: 0,
                    mirror: 1,
                    source: Source::default(),
                    pieces: Vec::new(),
                    lost: Vec::new(),
                });
            }
            if let (Some(disk), Ok(piece)) = (disks.last_mut(), piece.parse::<u32>()) {
                disk.size = (u64::from(piece) * PIECE).saturating_add(files.size(path).unwrap_or_default());
                disk.pieces.push(piece.into());
            }
        }
        ensure!(
            files.lost.is_empty() && !disks.is_empty() && disks.iter().all(Disk::is_valid),
            "its manifest and its directories are lost"
        );
        Ok(Manifest::new(
            files.size(DEFINITION).map(|size| size as usize),
            disks,
        ))
    }

    /// Checks that the repository has all files, without reading them.
    pub(super) fn check(&self, index: &Index, files: &Files) -> Result<()> {
        if let Some(size) = self.definition {
            index.check(files, DEFINITION, size)?;
        }
        self.disks.iter().try_for_each(|disk| {
            let check = |&piece: &u64| index.check(files, &disk.path(piece), disk.len(piece));
            disk.pieces.iter().try_for_each(check)
        })
    }
}
