//! Chooses the format of a disk image, checks that the image is safe to read, and describes it to `qemu-img`.
//!
//! Images are untrusted. The file name or the operator determines the format. The content is used only to refuse a
//! mismatch, because a guest can write the header of another format to its raw disk. There is one exception: a
//! `-flat.vmdk` that begins with `KDMV` is read as a VMDK, with a warning. An image that refers to other files is refused,
//! because `qemu-img` would read them too. Only the module `vmdk` follows such references.

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};

use super::bytes::{Bytes, Cursor};
use super::encryption::check_descriptor;
use super::format::{Format, is_flat};
use super::reading::Reading;
use crate::caller::Caller;

/// The bytes at the beginning of an image that [`choose`] looks at.
pub(super) const HEAD: usize = 4096;
const DESCRIPTOR: &[u8] = b"# Disk DescriptorFile";
pub(super) const GZIP: &[u8] = b"\x1f\x8b\x08";
/// The magic bytes of the formats that have them, with their offset.
const MARKS: [(usize, &[u8], Format); 8] = [
    (0, b"QFI\xfb", Format::Qcow2),
    (0, b"KDMV", Format::Vmdk),
    (0, DESCRIPTOR, Format::Vmdk),
    // After a byte order mark.
    (3, DESCRIPTOR, Format::Vmdk),
    (0, b"vhdxfile", Format::Vhdx),
    (0, b"conectix", Format::Vhd),
    (64, b"\x7f\x10\xda\xbe", Format::Vdi),
    (257, b"ustar", Format::Ova),
];
/// The beginnings of files that are no image, with what they are and what to do.
const OTHERS: [(&[u8], &str); 12] = [
    (GZIP, "a gzip file: unpack it, or end its name in .gz"),
    (b"\xfd7zXZ\0", "an xz file: unpack it, or end its name in .xz"),
    (
        b"\x28\xb5\x2f\xfd",
        "a zstd file: unpack it, or end its name in .zst",
    ),
    (b"BZh", "a bzip2 file: unpack it, or end its name in .bz2"),
    (b"PK\x03\x04", "a zip archive: unpack it"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive: unpack it"),
    (b"VMA\0", "a Proxmox backup: unpack it with `vma extract`"),
    (b"QED\0", "a QED image: convert it with `qemu-img convert`"),
    (b"<!doctype html", "a web page: fetch the image again"),
    (b"<html", "a web page: fetch the image again"),
    (
        b"<?xml",
        "XML, such as an OVF or a server's error: name the file of the disk",
    ),
    (
        b"version https://git-lfs",
        "a Git LFS pointer: fetch the image itself",
    ),
];
/// The byte range in which QEMU looks for the descriptor of a VMDK.
const VMDK_TEXT: std::ops::Range<usize> = 512..512 + 20 * 512;
/// The items of a VHDX with the size of its disk, and with its flags.
pub(super) const VHDX_SIZE: [u8; 16] = *b"\x24\x42\xa5\x2f\x1b\xcd\x76\x48\xb2\x11\x5d\xbe\xd8\x3b\xf4\xb8";
const VHDX_FLAGS: [u8; 16] = *b"\x37\x67\xa1\xca\x36\xfa\x43\x4d\xb3\xb6\x33\xf0\xaa\x44\xe7\x6b";
const VHDX_HAS_PARENT: u64 = 2 << 32;
const CHECKPOINT: &str = "holds only what changed since another image: delete the VM's checkpoints in Hyper-V, which merges them, or run `Merge-VHD`, and import the merged disk";

/// Whether a file with this beginning only describes the files of a VMDK.
pub(super) fn is_descriptor(head: &[u8]) -> bool {
    head.strip_prefix(b"\xef\xbb\xbf")
        .unwrap_or(head)
        .starts_with(DESCRIPTOR)
}

/// Refuses a file that begins like an encrypted VMDK.
pub(super) fn check_vmdk_is_plain(head: &[u8], name: &str) -> Result<()> {
    match is_descriptor(head) || head.starts_with(b"KDMV") {
        true => check_descriptor(&head[..head.len().min(VMDK_TEXT.end)], name),
        false => Ok(()),
    }
}

/// What a file with this beginning is and what to do with it, if it is known to be no image.
pub(super) fn other(head: &[u8]) -> Option<&'static str> {
    let text = head.trim_ascii_start().to_ascii_lowercase();
    let is_other = |mark: &[u8]| head.starts_with(mark) || mark[0] == b'<' && text.starts_with(mark);
    OTHERS
        .iter()
        .find(|(mark, _)| is_other(mark))
        .map(|(_, what)| *what)
}

/// Chooses the format of an image with the first bytes `head`. `named` is what its name says.
pub(super) fn choose(
    reading: Reading<'_>,
    named: Option<Format>,
    name: &str,
    head: &[u8],
    caller: &Caller,
) -> Result<Format> {
    let has = |at: usize, mark: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(mark));
    let found = MARKS
        .iter()
        .find(|(at, mark, _)| has(*at, mark))
        .map(|(.., format)| *format);
    let (asked, other) = (reading.asked, other(head).filter(|_| found.is_none()));
    let said = asked.or(named).or(reading.described);
    let is_checkpoint = |end| name.to_ascii_lowercase().ends_with(end);
    ensure!(
        asked.is_some() || ![".avhdx", ".avhd"].into_iter().any(is_checkpoint),
        "{name} {CHECKPOINT}"
    );
    // No other advice would help with an encrypted disk.
    check_vmdk_is_plain(head, name)?;
    if asked == Some(Format::Raw) {
        if let Some(what) = found
            .map(Format::word)
            .as_deref()
            .or(other.and_then(|what| what.split(':').next()))
        {
            match reading.is_cdrom {
                true => caller.doubt(&format!("{name} begins like {what}"), "give an ISO image")?,
                false => caller.warn(format!(
                    "{name} begins like {what}, and is imported byte for byte"
                )),
            }
        }
        return Ok(Format::Raw);
    }
    let raw = reading.advise_raw();
    match (said, found, other) {
        // A VHD may be any raw disk with a footer.
        (Some(format @ (Format::Vhd | Format::VhdFixed)), ..) if asked.is_some() => Ok(format),
        (Some(Format::Raw), Some(Format::Vmdk), _) if is_flat(name) && has(0, b"KDMV") => {
            caller.warn(format!("{name} begins like a VMDK, and is read as one: {raw}"));
            Ok(Format::Vmdk)
        }
        (.., Some(what)) => bail!("{name} begins like {what}. Or {raw}"),
        (Some(Format::Raw), Some(found), _) => {
            bail!(
                "{name} begins like {}: {}. Or {raw}",
                found.word(),
                reading.advise(found)
            )
        }
        (Some(format), Some(found), _) if asked.is_none() && format != found => {
            let is_fixed = format == Format::Vhd && reading.key.is_none();
            let or = if is_fixed {
                ", or --format vhd if it is a fixed VHD"
            } else {
                ""
            };
            bail!(
                "{name} begins like {}: {}{or}",
                found.word(),
                reading.advise(found)
            )
        }
        (Some(format), ..) => Ok(format),
        (None, Some(found), _) => bail!(
            "the format of {name} is not in its name: {}",
            reading.advise(found)
        ),
        (None, None, _) => bail!(
            "the format of {name} is not in its name: {}, unless it has another format",
            reading.advise(Format::Raw)
        ),
    }
}

/// A part of a file that holds an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) offset: u64,
    pub(super) size: u64,
}

/// The last sector of an image, if that is the footer of a VHD.
fn footer(file: &dyn Bytes, place: &Place) -> Result<Option<[u8; 512]>> {
    let mut foot = [0; 512];
    if let Some(at) = place.size.checked_sub(512) {
        read_at(file, &mut foot, place.offset + at)?;
    }
    Ok(foot.starts_with(b"conectix").then_some(foot))
}

/// The first 8 bytes of an item of the VHDX at `offset`, if its table is where programs put it: in one of the first MiB.
pub(super) fn vhdx_item(file: &dyn Bytes, offset: u64, id: &[u8; 16]) -> Option<u64> {
    let (mut table, mut item) = (vec![0; HEAD], [0; 8]);
    let mut regions = (1..4).map(|number| offset + (number << 20));
    let at = regions.find(|at| read_at(file, &mut table, *at).is_ok() && table.starts_with(b"metadata"))?;
    let entry = table.chunks(32).find(|entry| entry.starts_with(id))?;
    let within = u32::from_le_bytes(*entry[16..].first_chunk()?);
    (read_at(file, &mut item, at + u64::from(within)).ok()? == 8).then(|| u64::from_le_bytes(item))
}

/// Refuses what [`check`] would refuse, as far as the beginning of an image tells.
pub(super) fn check_head(head: &[u8], format: Format, name: &str) -> Result<()> {
    match format {
        Format::Qcow2 | Format::Vmdk | Format::Vhdx | Format::Vdi => {
            let (place, reading) = (Place { offset: 0, size: 0 }, Reading::default());
            check(&head.to_vec(), format, &place, name, reading, &Caller::default())
        }
        _ => Ok(()),
    }
}

/// Refuses an image that does not match `format`, refers to other files, or is encrypted.
pub(super) fn check(
    file: &dyn Bytes,
    format: Format,
    place: &Place,
    name: &str,
    reading: Reading<'_>,
    caller: &Caller,
) -> Result<()> {
    let mut head = vec![0; VMDK_TEXT.end];
    let got = read_at(file, &mut head, place.offset)?;
    let is = |mark: &[u8]| head[..got].starts_with(mark);
    let wrong = || format!("{name} is not a {} image", format.driver());
    match format {
        Format::Raw if footer(file, place)?.is_some() => {
            caller.warn(format!(
                "{name} ends like a VHD, and is imported with that footer{}",
                match reading.asked {
                    None => format!(": to leave it out, {}", reading.advise(Format::Vhd)),
                    Some(_) => String::new(),
                }
            ));
        }
        Format::Raw => {}
        Format::Qcow2 => {
            if !is(b"QFI\xfb") {
                bail!(wrong());
            }
            let number = |at: usize| u64::from_be_bytes(head[at..at + 8].try_into().expect("8 bytes"));
            let version = u32::from_be_bytes(head[4..8].try_into().expect("4 bytes"));
            ensure!(
                head[32..36] == [0; 4],
                "{name} is encrypted: make a plain copy with `qemu-img convert` and its secret"
            );
            if number(8) != 0 {
                bail!(
                    "{name} holds only what changed since another image: flatten it with `qemu-img convert` on a machine that has both files"
                );
            }
            if version >= 3 && number(72) & 4 != 0 {
                bail!(
                    "{name} keeps its data in another file: flatten it with `qemu-img convert` on a machine that has both files"
                );
            }
        }
        Format::Vmdk | Format::Ova => {
            check_descriptor(&head, name)?;
            if is_descriptor(&head) {
                bail!(
                    "{name} only describes other files: put them all, unpacked, into one directory of a node, and import from there"
                );
            }
            if !is(b"KDMV") {
                bail!(wrong());
            }
            let text = String::from_utf8_lossy(&head[VMDK_TEXT]);
            if head[12..20] == [0; 8] || text.contains("parentFileNameHint") {
                bail!(
                    "{name} needs other files: delete the VM's snapshots in VMware, or export it as an OVA"
                );
            }
            if !text.contains("CID") {
                bail!("{name} is one part of a disk: name the .vmdk file that lists all parts");
            }
        }
        Format::Vhdx if !is(b"vhdxfile") => bail!(wrong()),
        Format::Vhd | Format::VhdFixed => {
            // The kinds are fixed (2), dynamic (3) and differencing (4), which needs a parent.
            let is_whole = |foot: [u8; 512]| match foot[60..64] {
                [0, 0, 0, 2] => {
                    u64::from_be_bytes(foot[48..56].try_into().expect("8 bytes")) <= place.size - 512
                }
                [0, 0, 0, 3] => true,
                _ => false,
            };
            let foot = footer(file, place)?;
            ensure!(foot.is_none_or(|foot| foot[63] != 4), "{name} {CHECKPOINT}");
            ensure!(
                foot.is_some_and(is_whole),
                "{name} is not a whole VHD image: fetch it again"
            );
        }
        Format::Vhdx if vhdx_item(file, place.offset, &VHDX_FLAGS).unwrap_or(0) & VHDX_HAS_PARENT != 0 => {
            bail!("{name} {CHECKPOINT}")
        }
        Format::Vdi if head[76..80] == [4, 0, 0, 0] => bail!(
            "{name} holds only what changed since another image: export its VM from VirtualBox as an OVA"
        ),
        // QEMU compares its tables with the length of the file, but rounds that up.
        Format::Vhdx if !place.size.is_multiple_of(512) => bail!("{name} is incomplete: fetch it again"),
        Format::Vhdx | Format::Vdi => {}
    }
    Ok(())
}

/// Reads at `at` until `to` is full or the file ends. Returns the number of bytes read.
pub(super) fn read_at(file: &dyn Bytes, to: &mut [u8], at: u64) -> std::io::Result<usize> {
    super::fill(&mut Cursor(file, at), to)
}

/// Builds the source argument for `qemu-img`, so that it opens nothing but `file`, which has the bytes `opened`.
pub(super) fn source(mut file: Value, opened: &dyn Bytes, format: Format, place: &Place) -> Result<String> {
    if place.offset > 0 {
        file = json!({ "driver": "raw", "offset": place.offset, "size": place.size.next_multiple_of(512), "file": file });
    }
    // QEMU would take a header that the guest has written to a fixed VHD for that of the image.
    let mut mark = [0; 8];
    read_at(opened, &mut mark, place.offset)?;
    if format.driver() == "vpc"
        && mark == *b"conectix"
        && let Some(foot) = footer(opened, place)?.filter(|foot| foot[63] == 2)
    {
        let size = u64::from_be_bytes(foot[48..56].try_into()?);
        return Ok(format!(
            "json:{}",
            json!({ "driver": "raw", "size": size, "file": file })
        ));
    }
    let mut image = json!({ "driver": format.driver(), "file": file, "backing": Value::Null });
    // Only Virtual PC and QEMU mean the geometry as the size. QEMU 7.2 takes it for that also in Azure's disks.
    let by_geometry = |foot: [u8; 512]| matches!(&foot[28..32], b"vpc " | b"qemu");
    if format.driver() == "vpc" && !footer(opened, place)?.is_some_and(by_geometry) {
        image["force_size_calc"] = "current_size".into();
    }
    Ok(format!("json:{image}"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn the_format_is_chosen_by_name_and_never_by_content() {
        let choose = |asked, name: &str, head: &[u8]| {
            choose(
                Reading::with(asked),
                Format::of_input(name),
                name,
                head,
                &Caller::default(),
            )
            .map_err(|error| error.to_string())
        };
        assert_eq!(choose(None, "a.QCOW2", b"QFI\xfb"), Ok(Format::Qcow2));
        assert_eq!(choose(None, "debian.iso", b""), Ok(Format::Raw));
        assert_eq!(choose(Some(Format::Raw), "a.img", b"QFI\xfb"), Ok(Format::Raw));
        // Ubuntu publishes qcow2 images with the extension `.img`.
        let error = choose(None, "noble.img", b"QFI\xfb").unwrap_err();
        assert!(
            error.contains("--format qcow2") && error.contains("--format raw"),
            "{error}"
        );
        assert!(choose(None, "-", b"KDMV").unwrap_err().contains("--format vmdk"));
        assert!(choose(None, "disk", b"").unwrap_err().contains("--format raw"));
        assert_eq!(choose(None, "a-flat.vmdk", b""), Ok(Format::Raw));
        for (name, head, advice) in [
            ("a.img", GZIP, ".gz"),
            ("a.qcow2", b"\xfd7zXZ\0", ".xz"),
            ("a.iso", b"\r\n<!DOCTYPE HTML>", "web page"),
            ("a.vmdk", b"QFI\xfb", "--format qcow2"),
        ] {
            assert!(choose(None, name, head).unwrap_err().contains(advice), "{name}");
        }
    }

    fn checked(format: Format, bytes: &[u8]) -> Result<(), String> {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        let size = bytes.len() as u64;
        check(
            &file,
            format,
            &Place { offset: 0, size },
            "x",
            Reading::default(),
            &Caller::default(),
        )
        .map_err(|error| error.to_string())
    }

    #[test]
    fn an_image_that_needs_other_files_is_refused() {
        let mut qcow2 = [b"QFI\xfb\0\0\0\x03".as_slice(), &[0; 96]].concat();
        assert!(checked(Format::Qcow2, &qcow2).is_ok());
        qcow2[15] = 1;
        assert!(
            checked(Format::Qcow2, &qcow2)
                .unwrap_err()
                .contains("changed since")
        );
        (qcow2[15], qcow2[79]) = (0, 4);
        assert!(
            checked(Format::Qcow2, &qcow2)
                .unwrap_err()
                .contains("another file")
        );

        let mut vmdk = [
            b"KDMV".as_slice(),
            &[1; 508],
            b"CID=1\ncreateType=\"monolithicSparse\"\n",
        ]
        .concat();
        assert!(checked(Format::Vmdk, &vmdk).is_ok());
        vmdk.extend_from_slice(b"parentFileNameHint=\"/etc/shadow\"");
        assert!(checked(Format::Vmdk, &vmdk).unwrap_err().contains("other files"));
        let text = b"# Disk DescriptorFile\nRW 1 FLAT \"/etc/shadow\" 0";
        assert!(checked(Format::Vmdk, text).unwrap_err().contains("other files"));
        assert!(
            checked(Format::Vmdk, &vmdk[..512])
                .unwrap_err()
                .contains("one part")
        );
        for format in [
            Format::Qcow2,
            Format::Vmdk,
            Format::Vhd,
            Format::Vhdx,
            Format::Ova,
        ] {
            assert!(
                checked(format, b"").is_err() && checked(format, &[7; 4096]).is_err(),
                "{format:?}"
            );
        }
    }
}
