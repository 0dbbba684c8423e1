//! The saved copies of blocks that have differed: a directory with a file of 4 KiB for each copy.
//!
//! A file is named `ADDRESS-EPOCH-DISK`: the block's byte in the volume, decimal, then the epoch of its record and the disk's
//! identity, hexadecimal. Only the node's user can read it, since it has a guest's data.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use unibody_dataplane::geometry::Geometry;
use unibody_dataplane::ids::{BLOCK, DiskUuid, Version};
use unibody_dataplane::mirror::{BlockPlace, Divergence};
use unibody_state::Disk;

use crate::durable;

/// The byte of the volume at which a block is.
pub(super) fn address(geometry: Geometry, place: BlockPlace) -> u64 {
    geometry.address(place.chunk, u64::from(place.block) * BLOCK as u64)
}

fn file_name(geometry: Geometry, place: BlockPlace, disk: DiskUuid) -> String {
    format!("{}-{:x}-{}", address(geometry, place), place.epoch.0, Disk(disk))
}

/// Saves all copies durably.
pub(super) fn save(dir: &Path, geometry: Geometry, divergences: &[Divergence]) -> io::Result<()> {
    durable::make_directory(dir)?;
    for Divergence { place, copies } in divergences {
        for (disk, bytes) in copies {
            durable::replace(&dir.join(file_name(geometry, *place, *disk)), &bytes[..])?;
        }
    }
    Ok(())
}

fn parse(name: &str, geometry: Geometry) -> Option<(BlockPlace, DiskUuid)> {
    let [address, epoch, disk] = name.split('-').collect::<Vec<_>>()[..] else {
        return None;
    };
    let address = address
        .parse()
        .ok()
        .filter(|&at| at < unibody_state::VOLUME_BYTES_MAX);
    let (chunk, offset) = geometry.locate(address?);
    let place = BlockPlace {
        chunk,
        block: (offset / BLOCK as u64) as u32,
        epoch: Version(u64::from_str_radix(epoch, 16).ok()?),
    };
    Some((place, DiskUuid(u128::from_str_radix(disk, 16).ok()?)))
}

/// The saved blocks, and the disks from which each was saved. Other files are passed over.
pub(super) fn list(dir: &Path, geometry: Geometry) -> io::Result<BTreeMap<BlockPlace, Vec<DiskUuid>>> {
    let mut blocks = BTreeMap::<_, Vec<_>>::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let parsed = entry.file_name().to_str().and_then(|name| parse(name, geometry));
        if let Some((place, disk)) =
            parsed.filter(|_| entry.metadata().is_ok_and(|file| file.len() == BLOCK as u64))
        {
            blocks.entry(place).or_default().push(disk);
        }
    }
    Ok(blocks)
}

/// All that was saved.
pub(super) fn load(dir: &Path, geometry: Geometry) -> io::Result<Vec<Divergence>> {
    let load = |(place, disks): (BlockPlace, Vec<DiskUuid>)| {
        let read = |disk| {
            let bytes = std::fs::read(dir.join(file_name(geometry, place, disk)))?;
            let bytes = bytes.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
            Ok((disk, bytes))
        };
        let copies = disks.into_iter().map(read).collect::<io::Result<_>>()?;
        Ok(Divergence { place, copies })
    };
    list(dir, geometry)?.into_iter().map(load).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_saved_is_loaded_and_other_files_are_not() {
        let (dir, geometry) = (tempfile::tempdir().unwrap(), Geometry::new(64 << 10, 3).unwrap());
        let divergence = Divergence {
            place: BlockPlace {
                chunk: 4,
                block: 77,
                epoch: Version(0xabc),
            },
            copies: vec![(DiskUuid(9), Box::new([1; BLOCK]))],
        };
        save(dir.path(), geometry, std::slice::from_ref(&divergence)).unwrap();
        std::fs::write(dir.path().join("0-0-1"), "cut short").unwrap();
        for name in ["0-0-1.new", "notes", "18446744073709551615-0-1"] {
            std::fs::write(dir.path().join(name), [0; BLOCK]).unwrap();
        }
        assert_eq!(load(dir.path(), geometry).unwrap(), [divergence]);
    }
}
