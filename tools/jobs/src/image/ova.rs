//! Finds a disk in an OVA, or in another tar archive such as those of Google's cloud, and checks it against the manifest.
//!
//! The description (OVF) says which files are disks, and in which order. Without one their names do.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::io::{Read, Seek, SeekFrom};

use anyhow::{Context, Result, bail, ensure};

use super::bytes::{Bytes, Cursor};
use super::content::{self, Place};
use super::encoding::decode;
use super::format::Format;
use super::package::{Disk, Member, Package, last_part, split_chunk, unpacked};
use super::reading::{Depth, Reading};
use super::xml::{self, Ids, value};
use super::{encryption, manifest};
use crate::caller::Caller;

/// Most files in an archive. Chunks have 2 GiB.
const FILES_MAX: usize = 10_000;
/// Most bytes of all headers, descriptions and manifests together.
const TEXT_BYTES_MAX: u64 = 64 << 20;
const TOO_LONG: &str = "its headers and descriptions are too long";
/// A file of unknown kind that is no larger than this is no disk.
const DISK_BYTES_MIN: u64 = 1 << 20;

/// A disk that the description names.
struct Listed {
    name: String,
    format: Option<Format>,
    /// The bytes of all its chunks.
    size: Option<u64>,
}

#[derive(Default)]
struct Contents {
    members: Vec<Member>,
    description: String,
    manifest: String,
}

/// A file of which only so many bytes are read.
struct Limited<'a>(io::Take<Cursor<'a>>);

impl Read for Limited<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        match self.0.limit() {
            0 => Err(io::Error::other(TOO_LONG)),
            _ => self.0.read(to),
        }
    }
}

impl Seek for Limited<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.get_mut().seek(to)
    }
}

fn contents(file: &dyn Bytes) -> Result<Contents> {
    let len = file.size()?;
    let (mut archive, mut found) = (
        tar::Archive::new(Limited(Cursor(file, 0).take(TEXT_BYTES_MAX))),
        Contents::default(),
    );
    // The holes of a sparse file are not read from the archive, so `Limited` does not count them.
    let mut text_bytes = 0u64;
    for (number, entry) in archive.entries_with_seek()?.enumerate() {
        ensure!(number < FILES_MAX, "it has more than {FILES_MAX} files");
        // The library's message would show the bytes of the header.
        let mut entry = entry.ok().context("a tar header is invalid or cut off")?;
        let (kind, path) = (entry.header().entry_type(), decode(&entry.path_bytes()).0);
        let is_sparse = kind.is_gnu_sparse();
        // macOS adds a file `._NAME` to each.
        if !(kind.is_file() || kind.is_contiguous() || is_sparse) || last_part(&path).starts_with("._") {
            continue;
        }
        let shown = path.escape_debug();
        ensure!(
            !path.contains("GNUSparseFile."),
            "{shown} is stored in a sparse form of pax, which only `tar -xf` unpacks"
        );
        let size = if is_sparse {
            entry.header().entry_size()?
        } else {
            entry.size()
        };
        let offset = entry.raw_file_position();
        ensure!(offset.saturating_add(size) <= len, "it ends within {shown}");
        let text = match path.to_ascii_lowercase().rsplit_once('.') {
            Some((_, "ovf")) => Some(&mut found.description),
            Some((_, "mf")) => Some(&mut found.manifest),
            _ => None,
        };
        if let Some(text) = text {
            text_bytes = text_bytes.saturating_add(entry.size());
            ensure!(text_bytes <= TEXT_BYTES_MAX, TOO_LONG);
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            *text = decode(&bytes).0;
        }
        let place = Place { offset, size };
        found.members.push(Member {
            number,
            path,
            place,
            is_sparse,
        });
    }
    Ok(found)
}

/// The name of the disk in a file that a description names.
pub(super) fn disk_name(file: &str) -> String {
    unpacked(last_part(file)).replace("%20", " ")
}

/// The number of disks that a description names.
pub(super) fn count_disks(description: &[u8]) -> usize {
    listed(&decode(description).0).map_or(0, |disks| disks.len())
}

/// The disks that a description names.
fn listed(description: &str) -> Result<Vec<Listed>> {
    if description.is_empty() {
        return Ok(Vec::new());
    }
    let document = xml::parse(description)?;
    let ids = Ids::of(document.root());
    let disk = |disk| {
        let file = ids.get("File", value(disk, "fileRef")?)?;
        Some(Listed {
            name: disk_name(value(file, "href")?),
            format: value(disk, "format").and_then(Format::of_address),
            size: value(file, "size").and_then(|size| size.parse().ok()),
        })
    };
    let disks = xml::all(document.root(), "Disk").take(FILES_MAX).filter_map(disk);
    Ok(disks.filter(|disk| !is_iso(&disk.name)).collect())
}

fn is_iso(name: &str) -> bool {
    name.to_ascii_lowercase().ends_with(".iso")
}

/// The format of a file that is a disk by its name.
fn named_format(name: &str) -> Option<Format> {
    Format::of_input(name).filter(|format| *format != Format::Ova && !is_iso(name))
}

/// Checks that no disk is left out, as far as manifest and sizes tell.
fn check_complete(contents: &Contents, disks: &[(Option<usize>, Disk)]) -> Result<()> {
    let whole = |path| unpacked(last_part(split_chunk(path).0));
    let names: BTreeSet<&str> = contents
        .members
        .iter()
        .map(|member| whole(&member.path))
        .collect();
    for (name, _) in manifest::entries(&contents.manifest) {
        let is_missing = named_format(whole(name)).is_some() && !names.contains(whole(name));
        ensure!(!is_missing, "{} is missing", name.escape_debug());
    }
    // Firmware is named like a raw disk, and may lie beside a disk that is not.
    let largest = contents.members.iter().filter(|member| !is_iso(&member.path));
    if let Some(largest) = largest.max_by_key(|member| member.place.size)
        && !disks.is_empty()
        && largest.place.size > DISK_BYTES_MIN
        && (disks.iter())
            .all(|(at, disk)| at.is_none() && disk.format == Format::Raw && disk.name != whole(&largest.path))
    {
        bail!(
            "its largest file, {}, is not named like a disk",
            largest.path.escape_debug()
        );
    }
    Ok(())
}

/// All disks of an archive, in the order of its description.
fn disks(contents: &Contents, caller: &Caller) -> Result<Vec<Disk>> {
    let mut files: BTreeMap<&str, Vec<Member>> = BTreeMap::new();
    for member in &contents.members {
        files
            .entry(split_chunk(&member.path).0)
            .or_default()
            .push(member.clone());
    }
    let listed = listed(&contents.description).or_else(|why| {
        let why = format!("the archive's description can not be read ({why}), so a missing disk or last chunk would go unnoticed");
        caller.doubt(&why, "export the VM again").map(|()| Vec::new())
    })?;
    let mut disks = Vec::new();
    for (path, chunks) in files {
        let name = unpacked(last_part(path));
        let at = listed.iter().position(|disk| disk.name == name);
        let Some(format) = named_format(name).or(at.and_then(|at| listed[at].format)) else {
            continue;
        };
        let said = at.and_then(|at| listed[at].size);
        disks.push((at, Disk::new(path, chunks, format, said, caller)?));
    }
    // Other files that look like disks are floppies, firmware and the like.
    if disks.iter().any(|(at, _)| at.is_some()) {
        disks.retain(|(at, _)| at.is_some());
    } else if disks.iter().any(|(_, disk)| disk.format == Format::Vmdk) {
        disks.retain(|(_, disk)| disk.name.to_ascii_lowercase().ends_with(".vmdk"));
    }
    ensure!(
        disks.len() >= listed.len(),
        "its description names {} disks, and it has {}",
        listed.len(),
        disks.len()
    );
    check_complete(contents, &disks)?;
    disks.sort_by_key(|(at, disk)| (*at, disk.chunks[0].number));
    Ok(disks.into_iter().map(|(_, disk)| disk).collect())
}

/// Refuses a disk of which the description, or the descriptor beside it, says that it is encrypted.
fn check_is_plain(file: &dyn Bytes, contents: &Contents, disk: &Disk, name: &str) -> Result<()> {
    if let Ok(document) = xml::parse(&contents.description) {
        encryption::check_package(document.root()).with_context(|| format!("{name} can not be imported"))?;
    }
    let descriptor = encryption::descriptor_of(&disk.name);
    let is_descriptor = |member: &&Member| descriptor.as_deref() == Some(last_part(&member.path));
    if let Some(Member { place, .. }) = contents.members.iter().rfind(is_descriptor) {
        let mut text = vec![0; place.size.min(DISK_BYTES_MIN) as usize];
        content::read_at(file, &mut text, place.offset)?;
        encryption::check_descriptor(&text, &format!("{} in {name}", disk.name.escape_debug()))?;
    }
    Ok(())
}

fn damaged(name: &str, why: anyhow::Error, caller: &Caller) -> anyhow::Error {
    match caller.check() {
        Ok(()) => anyhow::anyhow!(
            "{name} is damaged, incomplete or not an OVA: {why:#}. Fetch it again, or unpack it with `tar -xf` and import what is whole"
        ),
        Err(interrupted) => interrupted,
    }
}

/// The description of an archive that has all its disks, checked against the manifest.
pub(super) fn description(file: &dyn Bytes, name: &str, caller: &Caller) -> Result<Vec<u8>> {
    let read = || {
        let contents = contents(file)?;
        // The opening of each disk refuses or warns of what is doubtful.
        let names = Vec::from_iter(
            disks(&contents, &Caller::default().forcing(true))?
                .into_iter()
                .map(|disk| disk.name),
        );
        ensure!(
            BTreeSet::from_iter(&names).len() == names.len(),
            "two of its disks have the same name"
        );
        let member = contents
            .members
            .iter()
            .rfind(|member| member.path.to_ascii_lowercase().ends_with(".ovf") && !member.is_sparse);
        let ovf = Disk {
            name: String::new(),
            format: Format::Raw,
            chunks: vec![member.context("it has no .ovf file")?.clone()],
        };
        let package = Package::Archive(file);
        ovf.check(package, &contents.manifest, Depth::Whole, caller)?;
        let mut bytes = Vec::new();
        ovf.extract(caller, package, |part| {
            Ok(io::Write::write_all(&mut bytes, part)?)
        })?;
        Ok(bytes)
    };
    read().map_err(|why| damaged(name, why, caller))
}

/// Finds the only disk of an archive, or the one with this number or name.
pub(super) fn disk(
    file: &dyn Bytes,
    name: &str,
    choice: Option<&str>,
    reading: Reading<'_>,
    caller: &Caller,
) -> Result<Disk> {
    let damaged = |why| damaged(name, why, caller);
    let contents = contents(file).map_err(damaged)?;
    let mut disks = disks(&contents, caller).map_err(damaged)?;
    ensure!(!disks.is_empty(), "{name} has no disk image: see `tar -tf`");
    let numbered = || disks.iter().zip(1..);
    let at = match choice {
        None => (disks.len() == 1).then_some(0),
        Some(choice) => disks
            .iter()
            .position(|disk| disk.name == choice)
            .or(numbered().position(|(_, number): (_, u32)| number.to_string() == choice)),
    };
    let Some(at) = at else {
        if let Some(key) = reading.key {
            bail!(
                "{name} has no disk image for its disk {key}: unpack it with `tar -xf` on a node, and import its .ovf"
            );
        }
        let all: Vec<_> = numbered()
            .map(|(disk, number)| format!("#{number} ({})", disk.name.escape_debug()))
            .collect();
        let what = if choice.is_some() {
            "no such disk"
        } else {
            "several disks"
        };
        bail!(
            "{name} has {what}: use `unibody vm import`, or choose one by adding to its name {}",
            all.join(" or ")
        );
    };
    let disk = disks.swap_remove(at);
    check_is_plain(file, &contents, &disk, name)?;
    disk.check(Package::Archive(file), &contents.manifest, reading.depth, caller)
        .map_err(damaged)?;
    Ok(disk)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use super::*;

    fn archive(files: &[(&str, &str)]) -> File {
        let mut builder = tar::Builder::new(tempfile::tempfile().unwrap());
        for (name, content) in files {
            let mut header = tar::Header::new_ustar();
            header.set_size(content.len() as u64);
            builder
                .append_data(&mut header, name, content.as_bytes())
                .unwrap();
        }
        builder.into_inner().unwrap()
    }

    /// The content of the disk that is found, or the error.
    fn found(file: &File, choice: Option<&str>) -> String {
        let mut bytes = Vec::new();
        let take = |more: &[u8]| {
            bytes.extend_from_slice(more);
            Ok(())
        };
        let caller = &Caller::default();
        match disk(file, "a.ova", choice, Reading::default(), caller)
            .and_then(|disk| disk.extract(caller, Package::Archive(file), take))
        {
            Ok(()) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) => error.to_string(),
        }
    }

    const OVF: &str = r#"<Envelope xmlns="x" xmlns:ovf="x"><References>
        <File ovf:id="f" ovf:href="the%20data.vmdk" ovf:size="4"/><File ovf:id="g" ovf:href="group/0a1b"/></References>
        <DiskSection><Disk ovf:fileRef="g" ovf:format="http://x/qcow-image-format.html"/><Disk ovf:fileRef="f"/><Disk/></DiskSection></Envelope>"#;
    const FILES: [(&str, &str); 5] = [
        ("a.ovf", OVF),
        ("floppy.img", "floppy"),
        ("images/group/0a1b", "system"),
        ("the data.vmdk.000000000", "da"),
        ("the data.vmdk.000000001", "ta"),
    ];

    #[test]
    fn the_description_says_which_files_are_disks() {
        let file = archive(&FILES);
        assert!(found(&file, None).ends_with("#1 (0a1b) or #2 (the data.vmdk)"));
        assert_eq!(
            ["1", "2", "0a1b"].map(|choice| found(&file, Some(choice))),
            ["system", "data", "system"]
        );
        assert!(found(&file, Some("3")).contains("no such disk"));
        assert!(found(&archive(&FILES[..4]), Some("2")).contains("a chunk of the data.vmdk is missing"));
        assert!(found(&archive(&FILES[..3]), None).contains("names 2 disks"));
        let without = [
            ("._a.vmdk", "mac"),
            ("a.VMDK", "disk"),
            ("floppy.img", ""),
            ("tools.iso", ""),
        ];
        assert_eq!(found(&archive(&without), None), "disk");
        assert!(found(&archive(&without[3..]), None).contains("no disk"));
    }

    #[test]
    fn no_disk_is_left_out_in_silence_and_a_cd_is_none() {
        let of = |files: &[(&str, &str)]| found(&archive(files), None);
        let root = "r".repeat(2 << 20);
        assert!(of(&[("rootfs.ext4", &root), ("u-boot.bin", "boot")]).contains("rootfs.ext4"));
        assert!(of(&[("a.mf", "SHA1(b.vmdk)= 00"), ("a.vmdk", "a")]).contains("b.vmdk is missing"));
        let ovf = r#"<E><File id="a" href="a.vmdk"/><File id="c" href="c.iso"/><Disk fileRef="a"/><Disk fileRef="c"/></E>"#;
        assert_eq!(of(&[("a.ovf", ovf), ("a.vmdk", "a"), ("c.iso", &root)]), "a");
    }

    #[test]
    fn a_description_that_cannot_be_read_needs_force() {
        let warnings = |files: &[(&str, &str)]| {
            let (sender, events) = std::sync::mpsc::channel();
            let caller = Caller::new(Default::default(), move |event| sender.send(event).unwrap());
            disk(
                &archive(files),
                "a.ova",
                Some("1"),
                Reading::default(),
                &caller.forcing(true),
            )
            .unwrap();
            format!("{:?}", Vec::from_iter(events.try_iter()))
        };
        let files = [("a.ovf", "<Envelope"), ("a.vmdk", "a")];
        assert!(found(&archive(&files), None).contains("--force"));
        let said = warnings(&files);
        assert!(
            said.contains("would go unnoticed") && said.contains("not valid XML"),
            "{said}"
        );
        assert_eq!(warnings(&[("a.vmdk", "a")]), "[]");
        assert_eq!(warnings(&FILES), "[]");
    }

    #[test]
    fn of_two_files_with_one_id_the_last_is_the_disk() {
        let ovf = r#"<E><File id="f" href="a.vmdk"/><File id="f" href="b.vmdk"/><Disk fileRef="f"/></E>"#;
        let file = archive(&[("a.ovf", ovf), ("a.vmdk", "a"), ("b.vmdk", "b")]);
        assert_eq!(found(&file, None), "b");
    }

    #[test]
    fn the_holes_of_sparse_descriptions_count_as_text() {
        let mut builder = tar::Builder::new(tempfile::tempfile().unwrap());
        for name in ["a.ovf", "a.mf"] {
            let (mut header, hole) = (tar::Header::new_gnu(), TEXT_BYTES_MAX / 2 + 512);
            header.set_entry_type(tar::EntryType::GNUSparse);
            header.set_size(0);
            let gnu = header.as_gnu_mut().unwrap();
            gnu.set_real_size(hole);
            gnu.sparse[0].set_offset(hole);
            gnu.sparse[0].set_length(0);
            builder.append_data(&mut header, name, io::empty()).unwrap();
        }
        let error = found(&builder.into_inner().unwrap(), None);
        assert!(error.contains(TOO_LONG), "{error}");
    }

    #[test]
    fn each_form_of_a_manifest_is_checked() {
        let sha1 = "a9993e364706816aba3e25717850c26c9cd0d89d";
        let sha256 = "BA7816BF8F01CFEA414140DE5DAE2223B00361A396177A9CB410FF61F20015AD";
        for line in [
            format!("\u{feff}SHA1 (a (1).vmdk) = {sha1}\r\n"),
            format!("SHA2-256(a (1).vmdk)= {sha256}"),
        ] {
            let with = |disk| found(&archive(&[("a (1).vmdk", disk), ("a.mf", &line)]), None);
            assert_eq!(with("abc"), "abc");
            assert!(with("abd").contains("does not match"), "{line}");
        }
    }

    #[test]
    fn an_archive_that_is_cut_off_or_garbled_never_gives_a_part_of_a_disk() {
        let file = archive(&FILES);
        let len = file.metadata().unwrap().len();
        for at in (0..len).step_by(7) {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            file.write_all_at(&[byte[0] ^ 0xb1], at).unwrap();
            assert!(found(&file, Some("the data.vmdk")).len() >= 4);
            file.write_all_at(&byte, at).unwrap();
        }
        for at in (0..len).rev() {
            file.set_len(at).unwrap();
            let found = found(&file, Some("2"));
            assert!(found == "data" || found.starts_with("a.ova "), "{at}: {found}");
        }
    }
}
