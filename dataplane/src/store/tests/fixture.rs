//! Disks as files in the tree. Such a file has the pieces of the disk that are not zero, each after its number.

use super::disk::SimDisk;
use crate::store::codec::get_u32;

const PIECE: usize = 128;

pub(super) fn path(name: &str) -> String {
    format!("{}/src/store/tests/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Writes what a disk has durably to a file beside the tests.
pub(super) fn save(disk: &SimDisk, name: &str) {
    let pieces = (0u32..)
        .zip(disk.durable.chunks(PIECE))
        .filter(|(_, piece)| **piece != [0; PIECE]);
    let packed = Vec::from_iter(pieces.flat_map(|(n, piece)| [&n.to_le_bytes(), piece].concat()));
    std::fs::write(path(name), packed).unwrap();
}

pub(super) fn unpack(file: &[u8], size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    for piece in file.chunks(4 + PIECE) {
        bytes[get_u32(piece, 0) as usize * PIECE..][..PIECE].copy_from_slice(&piece[4..]);
    }
    bytes
}
