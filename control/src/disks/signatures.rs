//! Recognises the contents of a file or block device that is to be formatted, by the same magic numbers as libblkid.
//!
//! Formatting refuses a device whose first or last 64 KiB are not all zero. Some file systems, among them btrfs and
//! GFS2, leave both blank and are found only by their magic numbers. So the table has every place between those ends
//! where libblkid looks. For places within the ends, it has only the common magic numbers, which let the refusal name
//! the contents.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use unibody_dataplane::disk::BlockIo;
use unibody_dataplane::ids::BLOCK;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const SECTOR: u64 = 512;

/// The contents that were found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Found {
    /// Their name in messages.
    pub(super) what: &'static str,
    /// The offset of their magic number, in bytes.
    pub(super) at: u64,
}

/// The place of a magic number.
#[derive(Clone, Copy, Debug)]
enum Place {
    /// An offset from the beginning, in bytes.
    Begin(u64),
    /// `End(piece, bytes)`: the device is rounded down to whole pieces of this size, and the place is so many bytes
    /// before that end.
    End(u64, u64),
}
use Place::{Begin, End};

impl Place {
    /// The offset of the place on a device of this size. `None` if the device is too small.
    fn offset(self, size: u64) -> Option<u64> {
        match self {
            Begin(at) => Some(at),
            End(piece, bytes) => (size / piece * piece).checked_sub(bytes),
        }
    }
}

/// The place that is `back` sectors before the end.
const fn sector(back: u64) -> Place {
    End(SECTOR, back * SECTOR)
}

/// The beginning of the first name in each label of a disk in a ZFS pool: the name's length, and the name.
const ZFS: &[u8] = b"\0\0\0\x07version";
const ZFS_AT: u64 = 16 * KIB + 20;
const ZFS_LABEL: u64 = 256 * KIB;

/// The known contents: name, magic number and its places. The more specific ones come first, since a device may match
/// several.
const SIGNATURES: &[(&str, &[u8], &[Place])] = &[
    ("a btrfs file system", b"_BHRfS_M", &[Begin(64 * KIB + 64)]),
    ("a GFS2 file system", b"\x01\x16\x19\x70", &[Begin(64 * KIB)]),
    ("a ReiserFS file system", b"ReIsEr", &[Begin(64 * KIB + 52)]),
    ("a Reiser4 file system", b"ReIsEr4", &[Begin(64 * KIB)]),
    (
        "a ScoutFS file system",
        b"\x8b\x42\x3c\x10",
        &[Begin(64 * KIB + 4)],
    ),
    ("a VMFS file system", b"\x0d\xd0\x01\xc0", &[Begin(MIB)]),
    ("a VMFS file system", b"\x5e\xf1\xab\x2f", &[Begin(2 * MIB)]),
    (
        "a bcachefs file system",
        b"\xc6\x85\x73\xf6\x66\xce\x90\xa9\xd9\x6a\x60\xcf\x80\x3d\xf7\xef",
        &[Begin(4 * KIB + 24), Begin(2 * MIB + 24), End(1, MIB - 24)],
    ),
    (
        "a part of a ZFS pool",
        ZFS,
        &[
            Begin(ZFS_AT),
            Begin(ZFS_LABEL + ZFS_AT),
            End(ZFS_LABEL, 2 * ZFS_LABEL - ZFS_AT),
            End(ZFS_LABEL, ZFS_LABEL - ZFS_AT),
        ],
    ),
    ("a LUKS container", b"LUKS\xba\xbe", &[Begin(0)]),
    (
        "the second header of a LUKS container",
        b"SKUL\xba\xbe",
        &[
            Begin(16 * KIB),
            Begin(32 * KIB),
            Begin(64 * KIB),
            Begin(128 * KIB),
            Begin(256 * KIB),
            Begin(512 * KIB),
            Begin(MIB),
            Begin(2 * MIB),
            Begin(4 * MIB),
        ],
    ),
    (
        "a physical volume of LVM",
        b"LVM2 001",
        &[
            Begin(24),
            Begin(SECTOR + 24),
            Begin(2 * SECTOR + 24),
            Begin(3 * SECTOR + 24),
        ],
    ),
    ("a Ceph OSD", b"bluestore block device", &[Begin(0)]),
    (
        "a part of a Linux RAID",
        b"\xfc\x4e\x2b\xa9",
        &[
            Begin(0),
            Begin(4 * KIB),
            End(4 * KIB, 8 * KIB),
            End(64 * KIB, 64 * KIB),
        ],
    ),
    (
        "a part of a Linux RAID",
        b"\xa9\x2b\x4e\xfc",
        &[End(64 * KIB, 64 * KIB)],
    ),
    (
        "a part of a DDF RAID",
        b"\xde\x11\xde\x11",
        &[sector(1), sector(257)],
    ),
    (
        "a part of a Promise RAID",
        b"Promise Technology, Inc.",
        &[
            sector(16),
            sector(63),
            sector(255),
            sector(256),
            sector(399),
            sector(591),
            sector(675),
            sector(735),
            sector(911),
            sector(951),
            sector(974),
            sector(991),
            sector(3087),
        ],
    ),
    ("an XFS file system", b"XFSB", &[Begin(0)]),
    (
        "an ext4 file system, or an older ext",
        b"\x53\xef",
        &[Begin(KIB + 56)],
    ),
    ("an F2FS file system", b"\x10\x20\xf5\xf2", &[Begin(KIB)]),
    ("an NTFS file system", b"NTFS    ", &[Begin(3)]),
    ("an exFAT file system", b"EXFAT   ", &[Begin(3)]),
    ("a FAT file system", b"FAT32   ", &[Begin(82)]),
    ("a FAT file system", b"FAT16   ", &[Begin(54)]),
    (
        "swap space",
        b"SWAPSPACE2",
        &[Begin(4 * KIB - 10), Begin(64 * KIB - 10)],
    ),
    ("a partition table", b"EFI PART", &[Begin(SECTOR), Begin(4 * KIB)]),
    ("a partition table", b"\x55\xaa", &[Begin(510)]),
];

/// The superblock of UFS is at one of these places, and has one of these magic numbers, in either byte order.
const UFS_PLACES: [u64; 4] = [0, 8 * KIB, 64 * KIB, 256 * KIB];
const UFS_AT: u64 = 1372;
const UFS: [u32; 6] = [
    0x0001_1954,
    0x1954_0119,
    0x0019_5612,
    0x0009_5014,
    0x0061_2195,
    0x0523_1994,
];

/// The first known contents that are found on a device of this size.
pub(super) fn find(file: &File, size: u64) -> io::Result<Option<Found>> {
    find_with(|bytes, at| file.read_exact_at(bytes, at), size)
}

/// [`find`] for a disk that is not a file.
pub(super) fn find_on(disk: &mut dyn BlockIo) -> io::Result<Option<Found>> {
    let size = disk.size();
    let read = |bytes: &mut [u8], at: u64| {
        let skip = at as usize % BLOCK;
        let mut blocks = vec![0; (skip + bytes.len()).next_multiple_of(BLOCK)];
        disk.read(at - skip as u64, &mut blocks)
            .map_err(io::Error::other)?;
        bytes.copy_from_slice(&blocks[skip..][..bytes.len()]);
        Ok(())
    };
    find_with(read, size)
}

fn find_with(mut read: impl FnMut(&mut [u8], u64) -> io::Result<()>, size: u64) -> io::Result<Option<Found>> {
    let mut matches_at = |at: u64, mark: &[u8]| -> io::Result<bool> {
        if at + mark.len() as u64 > size {
            return Ok(false);
        }
        let mut bytes = vec![0; mark.len()];
        read(&mut bytes, at)?;
        Ok(bytes == mark)
    };
    for (what, mark, places) in SIGNATURES {
        for at in places.iter().filter_map(|place| place.offset(size)) {
            if matches_at(at, mark)? {
                return Ok(Some(Found { what, at }));
            }
        }
    }
    for at in UFS_PLACES.map(|place| place + UFS_AT) {
        for number in UFS {
            if matches_at(at, &number.to_le_bytes())? || matches_at(at, &number.to_be_bytes())? {
                let what = "a UFS file system";
                return Ok(Some(Found { what, at }));
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Large enough for every place, and not a multiple of any piece size.
    const SIZE: u64 = 100 * MIB + 7 * SECTOR;

    fn image(marks: &[(u64, &[u8])]) -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(SIZE).unwrap();
        for (at, mark) in marks {
            file.write_all_at(mark, *at).unwrap();
        }
        file
    }

    #[test]
    fn each_signature_is_found_at_each_of_its_places() {
        assert_eq!(find(&image(&[]), SIZE).unwrap(), None);
        for (what, mark, places) in SIGNATURES {
            for place in *places {
                let at = place.offset(SIZE).unwrap();
                assert_eq!(
                    find(&image(&[(at, mark)]), SIZE).unwrap(),
                    Some(Found { what, at })
                );
            }
        }
    }

    /// Compares offsets with those in the documentation of the formats.
    #[test]
    fn offsets_before_the_end_match_the_documented_ones() {
        for (at, mark, says) in [
            // The size is 100 MiB and 3584 bytes. Linux RAID metadata 0.90 rounds it down to 64 KiB, 1.0 to 4 KiB.
            (104_857_600 - 65_536, &b"\xfc\x4e\x2b\xa9"[..], "Linux RAID"),
            (104_857_600 - 8192, b"\xfc\x4e\x2b\xa9", "Linux RAID"),
            (104_861_184 - 512, b"\xde\x11\xde\x11", "DDF"),
            (104_861_184 - 1_580_544, b"Promise Technology, Inc.", "Promise"),
            (104_857_600 - 524_288 + 16_384 + 20, ZFS, "ZFS"),
            (65_536 + 1372, b"\x19\x01\x54\x19", "UFS"),
            (262_144 + 1372, b"\x00\x01\x19\x54", "UFS"),
        ] {
            let found = find(&image(&[(at, mark)]), SIZE).unwrap().unwrap();
            assert_eq!(found.at, at);
            assert!(found.what.contains(says), "{found:?}");
        }
    }

    #[test]
    fn small_devices_are_searched_as_far_as_they_go() {
        let file = image(&[(0, b"XFSB")]);
        for size in [0, 1, 3, 4, 511, 65_600, 65_604] {
            assert_eq!(find(&file, size).unwrap().is_some(), size >= 4, "{size}");
        }
    }
}
