//! Finds the disk in an OVA, a tar archive with a description and VMDK images. The image is read without extracting it.

use std::fs::File;

use anyhow::{Context, Result, bail};

use super::format::{Place, read_at};

/// The block size of tar. Each file has a header block, followed by its content padded to whole blocks.
const BLOCK: u64 = 512;
/// Maximum number of files in an archive. Appliances have only a few.
const FILES_MAX: usize = 1000;

/// Finds the only VMDK in an archive.
pub(super) fn disk(file: &File, name: &str) -> Result<Place> {
    let mut disks = Vec::new();
    let mut at = 0;
    for _ in 0..FILES_MAX {
        let mut head = [0; BLOCK as usize];
        if read_at(file, &mut head, at)? < head.len() || head == [0; BLOCK as usize] {
            break;
        }
        if &head[257..262] != b"ustar" {
            bail!("{name} is not an OVA: an archive made by tar is expected");
        }
        let size = size(&head[124..136]).with_context(|| format!("{name}: the archive is damaged"))?;
        let called = head[..100].split(|byte| *byte == 0).next().unwrap_or_default();
        let called = String::from_utf8_lossy(called).into_owned();
        if called.to_ascii_lowercase().ends_with(".vmdk") {
            let offset = at + BLOCK;
            disks.push((called, Place { offset, size }));
        }
        let next = size
            .checked_next_multiple_of(BLOCK)
            .and_then(|size| size.checked_add(at + BLOCK));
        at = next.with_context(|| format!("{name}: the archive is damaged"))?;
    }
    match &disks[..] {
        [(_, place)] => Ok(place.clone()),
        [] => bail!("{name} has no disk image whose name ends in .vmdk"),
        several => {
            let names: Vec<_> = several.iter().map(|(name, _)| name.as_str()).collect();
            bail!(
                "{name} has several disks: unpack it with `tar -xf`, and make a volume from each of {}",
                names.join(", ")
            )
        }
    }
}

/// A number in a tar header: octal digits, or binary if the first bit is set.
fn size(field: &[u8]) -> Option<u64> {
    if field[0] & 0x80 != 0 {
        return Some(u64::from_be_bytes(field[4..12].try_into().ok()?));
    }
    let text = std::str::from_utf8(field).ok()?;
    u64::from_str_radix(text.trim_matches(['\0', ' ']), 8).ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    fn archive(files: &[(&str, u64)]) -> File {
        let file = tempfile::tempfile().unwrap();
        let mut at = 0;
        for (name, len) in files {
            let mut head = [0; BLOCK as usize];
            head[..name.len()].copy_from_slice(name.as_bytes());
            head[124..135].copy_from_slice(format!("{len:011o}").as_bytes());
            head[257..262].copy_from_slice(b"ustar");
            file.write_all_at(&head, at).unwrap();
            at += BLOCK + len.next_multiple_of(BLOCK);
        }
        file.write_all_at(&[0; 1024], at).unwrap();
        file
    }

    #[test]
    fn the_disk_is_found_among_the_files() {
        let found = |files| disk(&archive(files), "a.ova").map_err(|error| error.to_string());
        let place = found(&[("a.ovf", 700), ("a-disk1.vmdk", 5000), ("a.mf", 3)]).unwrap();
        assert_eq!((place.offset, place.size), (512 + 1024 + 512, 5000));
        let error = found(&[("a.vmdk", 1), ("b.VMDK", 1)]).unwrap_err();
        assert!(error.contains("a.vmdk, b.VMDK"), "{error}");
        assert!(found(&[("a.ovf", 1)]).unwrap_err().contains("no disk"));
        let file = archive(&[]);
        file.write_all_at(b"x", 0).unwrap();
        assert!(disk(&file, "x").unwrap_err().to_string().contains("not an OVA"));
        assert_eq!(size(&[0x80, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0]), Some(2 << 32));
    }
}
