//! A VMDK that is a descriptor and several files, as VMware keeps the disks of its VMs.
//!
//! The descriptor is untrusted. Only regular files that lie beside it and end in `.vmdk` are read. They are read here, because
//! a confined `qemu-img` could not open them.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::bytes::Bytes;
use super::encoding::decode;
use super::encryption::check_descriptor;
use super::sparse::Sparse;
use crate::caller::Caller;

const DESCRIPTOR_BYTES_MAX: u64 = 4 << 20;
const SECTOR: u64 = 512;

#[derive(Debug, PartialEq, Eq)]
enum Kind<'a> {
    Sparse(&'a str),
    /// The file, and its first sector that belongs to the disk.
    Flat(&'a str, u64),
    Zero,
}

/// The sectors and the kind of each extent.
fn parse(text: &str) -> Result<Vec<(u64, Kind<'_>)>> {
    let mut extents = Vec::new();
    for line in text
        .split(['\n', '\r'])
        .map(|line| line.trim_matches(|c: char| c.is_whitespace() || c == '\0'))
    {
        if let Some(("parentCID", id)) = line.split_once('=').map(|(key, id)| (key.trim(), id.trim())) {
            ensure!(
                id.eq_ignore_ascii_case("ffffffff"),
                "it holds only what changed since another image: delete the VM's snapshots in VMware, or export it as an OVA"
            );
        }
        let mut parts = line.splitn(3, '"');
        let words: Vec<_> = parts.next().unwrap_or_default().split_whitespace().collect();
        if !matches!(words.first(), Some(&("RW" | "RDONLY" | "NOACCESS"))) {
            continue;
        }
        let mut extent = || {
            let (file, first) = (
                parts.next(),
                parts.next().unwrap_or_default().split_whitespace().next(),
            );
            let file = file
                .filter(|file| !file.contains(['/', '\\']) && file.to_ascii_lowercase().ends_with(".vmdk"));
            let kind = match *words.get(2)? {
                "SPARSE" => Kind::Sparse(file?),
                "FLAT" | "VMFS" => Kind::Flat(file?, first.unwrap_or("0").parse().ok()?),
                "ZERO" => Kind::Zero,
                _ => return None,
            };
            Some((words[1].parse().ok()?, kind))
        };
        extents.push(extent().with_context(|| {
            format!(
                "only sparse and flat .vmdk files in its own directory are read, and no other file: {:.200}",
                line.escape_debug().to_string()
            )
        })?);
    }
    ensure!(!extents.is_empty(), "it names no data");
    Ok(extents)
}

/// Where the bytes of an extent are.
enum Data {
    Sparse(Sparse),
    /// The file, and its first byte that belongs to the disk.
    Flat(File, u64),
    Zero,
}

struct Extent {
    /// Its place in the disk, bytes.
    start: u64,
    end: u64,
    data: Data,
}

/// The raw disk that the files of a descriptor make up.
pub(super) struct Extents(Vec<Extent>);

impl Extents {
    /// The extent with the byte `at`, and those after it.
    fn from(&self, at: u64) -> &[Extent] {
        &self.0[self.0.partition_point(|extent| extent.end <= at)..]
    }
}

impl Bytes for Extents {
    fn read_some(&self, to: &mut [u8], at: u64) -> io::Result<usize> {
        let Some(Extent { start, end, data }) = self.from(at).first() else {
            return Ok(0);
        };
        let len = (end - at).min(to.len() as u64) as usize;
        match data {
            Data::Sparse(sparse) => return sparse.read_some(&mut to[..len], at - start),
            Data::Flat(file, first) => file.read_exact_at(&mut to[..len], first + (at - start))?,
            Data::Zero => to[..len].fill(0),
        }
        Ok(len)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.last().map_or(0, |extent| extent.end))
    }

    fn next_data(&self, at: u64) -> Option<u64> {
        self.from(at).iter().find_map(|Extent { start, end, data }| {
            let within = at.saturating_sub(*start);
            let found = match data {
                Data::Sparse(sparse) => sparse.next_data(within)?,
                Data::Flat(file, first) => file.next_data(first + within)? - first,
                Data::Zero => return None,
            };
            (found < end - start).then(|| start + found)
        })
    }
}

/// Opens a part beside the descriptor.
fn open_part(descriptor: &Path, name: &str) -> Result<File> {
    let (path, shown) = (descriptor.with_file_name(name), name.escape_debug());
    let found = path
        .symlink_metadata()
        .with_context(|| format!("its part {shown} is missing: copy it into the same directory"))?;
    ensure!(
        found.is_file(),
        "its part {shown} is a link or another file that is not regular: put the file itself there"
    );
    File::open(&path).with_context(|| format!("its part {shown} can not be read"))
}

/// Opens the files of a descriptor, and checks that they are whole.
pub(super) fn open(path: &Path, caller: &Caller) -> Result<Extents> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(DESCRIPTOR_BYTES_MAX + 1)
        .read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() as u64 <= DESCRIPTOR_BYTES_MAX,
        "it is too long for a descriptor"
    );
    check_descriptor(&bytes, "it")?;
    let (mut extents, mut start) = (Vec::new(), 0u64);
    for (sectors, kind) in parse(&decode(&bytes).0)? {
        caller.check()?;
        let len = sectors.saturating_mul(SECTOR);
        let end = start.saturating_add(len);
        ensure!(
            end <= unibody_state::VOLUME_BYTES_MAX,
            "its disk is larger than a volume can be"
        );
        let data = match kind {
            Kind::Zero => Data::Zero,
            Kind::Sparse(name) => Data::Sparse(
                Sparse::open(open_part(path, name)?, sectors)
                    .with_context(|| format!("its part {}", name.escape_debug()))?,
            ),
            Kind::Flat(name, first) => {
                let (file, first) = (open_part(path, name)?, first.saturating_mul(SECTOR));
                ensure!(
                    first.saturating_add(len) <= file.size()?,
                    "its part {} is damaged or incomplete: copy it again",
                    name.escape_debug()
                );
                Data::Flat(file, first)
            }
        };
        extents.push(Extent { start, end, data });
        start = end;
    }
    Ok(Extents(extents))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\u{feff}# Disk DescriptorFile\r\nparentCID = FFFFFFFF\r\nRW 8 SPARSE \"a b-s001.vmdk\"\r\n\
                        RDONLY 4 FLAT \"f.VMDK\" 2\r\nRW 2 ZERO\r\nRW 1 VMFS \"g.vmdk\"\r\n\0\0";

    #[test]
    fn only_files_beside_the_descriptor_are_named() {
        let extents = [
            (8, Kind::Sparse("a b-s001.vmdk")),
            (4, Kind::Flat("f.VMDK", 2)),
            (2, Kind::Zero),
            (1, Kind::Flat("g.vmdk", 0)),
        ];
        assert_eq!(parse(TEXT).unwrap(), extents);
        for (good, bad) in [
            ("g.vmdk", "../g.vmdk"),
            ("g.vmdk", "/g.vmdk"),
            ("g.vmdk", "id_rsa"),
            ("VMFS", "VMFSRDM"),
            ("FFFFFFFF", "1234"),
            ("RW 8", "RW -8"),
        ] {
            assert!(parse(&TEXT.replace(good, bad)).is_err(), "{bad}");
        }
        for (at, _) in TEXT.char_indices() {
            for wrong in ["", "/", "\"", " ", "\n", "é"] {
                let text = [&TEXT[..at], wrong, &TEXT[TEXT.ceil_char_boundary(at + 1)..]].concat();
                for (_, kind) in parse(&text).unwrap_or_default() {
                    assert!(!matches!(kind, Kind::Sparse(name) | Kind::Flat(name, _) if name.contains('/')));
                }
            }
        }
    }
}
