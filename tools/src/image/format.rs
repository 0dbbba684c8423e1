//! Chooses the format of a disk image, checks that the image is safe to read, and describes it to `qemu-img`.
//!
//! Images are untrusted. The file name or the operator determines the format. The content is used only to refuse a
//! mismatch, because a guest can write the header of another format to its raw disk. An image that refers to other
//! files is refused, because `qemu-img` would read them too.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use serde_json::{Value, json};

/// The format of a disk image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// As on the disk; an ISO image, too.
    Raw,
    /// QEMU, and most clouds.
    Qcow2,
    /// VMware.
    Vmdk,
    /// Hyper-V's older one, and Azure.
    Vhd,
    /// Hyper-V.
    Vhdx,
    /// An archive with a VMDK; only read.
    Ova,
}

/// The magic bytes at the start of an image, for the formats that have them.
const MARKS: [(&[u8], Format); 5] = [
    (b"QFI\xfb", Format::Qcow2),
    (b"KDMV", Format::Vmdk),
    (b"# Disk DescriptorFile", Format::Vmdk),
    (b"vhdxfile", Format::Vhdx),
    (b"conectix", Format::Vhd),
];
/// The byte range in which QEMU looks for the descriptor of a VMDK.
const VMDK_TEXT: std::ops::Range<usize> = 512..512 + 20 * 512;

impl Format {
    /// The name of the format in `qemu-img`.
    pub(super) fn driver(self) -> &'static str {
        match self {
            Format::Raw => "raw",
            Format::Qcow2 => "qcow2",
            Format::Vmdk | Format::Ova => "vmdk",
            Format::Vhd => "vpc",
            Format::Vhdx => "vhdx",
        }
    }

    /// The format that the extension of a file name indicates.
    pub(super) fn of_name(name: &str) -> Option<Self> {
        let (_, end) = name.rsplit_once('.')?;
        Some(match end.to_ascii_lowercase().as_str() {
            "raw" | "img" | "iso" | "bin" => Format::Raw,
            "qcow2" => Format::Qcow2,
            "vmdk" => Format::Vmdk,
            "vhd" | "vpc" => Format::Vhd,
            "vhdx" => Format::Vhdx,
            "ova" => Format::Ova,
            _ => return None,
        })
    }
}

/// Chooses the format of an image with the file name `name` and the first bytes `head`.
pub(super) fn choose(asked: Option<Format>, name: &str, head: &[u8]) -> Result<Format> {
    let mark = MARKS.iter().find(|(mark, _)| head.starts_with(mark));
    let found = mark.map(|(_, format)| *format);
    let word = |format: Format| {
        format
            .to_possible_value()
            .map(|value| value.get_name().to_owned())
    };
    match (asked.or_else(|| Format::of_name(name)), found) {
        (Some(format), _) if asked.is_some() => Ok(format),
        (Some(Format::Raw), Some(found)) => {
            let found = word(found).unwrap_or_default();
            bail!(
                "{name} begins like {found}: say --format {found}, or --format raw if it is a disk as it is"
            )
        }
        (Some(format), _) => Ok(format),
        (None, Some(found)) => {
            bail!(
                "the format of {name} is not in its name: say --format {}",
                word(found).unwrap_or_default()
            )
        }
        (None, None) => {
            bail!("the format of {name} is not in its name: say --format raw, or which other one it is")
        }
    }
}

/// A part of a file that holds an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) offset: u64,
    pub(super) size: u64,
}

/// Refuses an image that does not match `format` or refers to other files. Returns its position in the file.
pub(super) fn check(file: &File, format: Format, name: &str) -> Result<Place> {
    let whole = Place {
        offset: 0,
        size: file.metadata()?.len(),
    };
    let place = match format {
        Format::Ova => super::ova::disk(file, name)?,
        _ => whole,
    };
    let mut head = vec![0; VMDK_TEXT.end];
    let got = read_at(file, &mut head, place.offset)?;
    let is = |mark: &[u8]| head[..got].starts_with(mark);
    let wrong = || format!("{name} is not a {} image", format.driver());
    match format {
        Format::Raw => {}
        Format::Qcow2 => {
            if !is(b"QFI\xfb") {
                bail!(wrong());
            }
            let number = |at: usize| u64::from_be_bytes(head[at..at + 8].try_into().expect("8 bytes"));
            let version = u32::from_be_bytes(head[4..8].try_into().expect("4 bytes"));
            if number(8) != 0 {
                bail!(
                    "{name} is only what changed since another image: make it whole with `qemu-img convert` where both are"
                );
            }
            if version >= 3 && number(72) & 4 != 0 {
                bail!(
                    "{name} keeps its data in another file: make it whole with `qemu-img convert` where both are"
                );
            }
        }
        Format::Vmdk | Format::Ova => {
            if is(b"# Disk DescriptorFile") {
                bail!(
                    "{name} only describes other files: give the one that holds the data, a `-flat.vmdk` with --format raw"
                );
            }
            if !is(b"KDMV") {
                bail!(wrong());
            }
            let text = String::from_utf8_lossy(&head[VMDK_TEXT]);
            if head[12..20] == [0; 8] || text.contains("parentFileNameHint") {
                bail!("{name} needs other files: export it from VMware as a whole, for example as an OVA");
            }
        }
        Format::Vhdx if !is(b"vhdxfile") => bail!(wrong()),
        Format::Vhd => {
            let mut foot = [0; 512];
            let at = place.size.checked_sub(512).with_context(wrong)?;
            read_at(file, &mut foot, at)?;
            // Byte 60 starts the disk type. Unlike fixed and dynamic images, type 4 (differencing) needs a parent.
            if !foot.starts_with(b"conectix") || foot[60..64] == [0, 0, 0, 4] {
                bail!("{name} is not a whole VHD image");
            }
        }
        Format::Vhdx => {}
    }
    Ok(place)
}

/// Reads at `at` until `to` is full or the file ends. Returns the number of bytes read.
pub(super) fn read_at(file: &File, to: &mut [u8], at: u64) -> std::io::Result<usize> {
    let mut got = 0;
    while got < to.len() {
        match file.read_at(&mut to[got..], at + got as u64) {
            Ok(0) => break,
            Ok(more) => got += more,
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(got)
}

/// Builds the source argument for `qemu-img`, so that it takes the path literally and opens no other file.
pub(super) fn source(path: &Path, format: Format, place: &Place) -> Result<String> {
    let path = crate::given::whole_path(path)?;
    let mut file = json!({ "driver": "file", "filename": path });
    if format == Format::Ova {
        file = json!({ "driver": "raw", "offset": place.offset, "size": place.size, "file": file });
    }
    let image = json!({ "driver": format.driver(), "file": file, "backing": Value::Null });
    Ok(format!("json:{image}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_chosen_by_name_and_never_by_content() {
        let choose =
            |asked, name: &str, head: &[u8]| choose(asked, name, head).map_err(|error| error.to_string());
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
    }

    fn checked(format: Format, bytes: &[u8]) -> Result<Place, String> {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        check(&file, format, "x").map_err(|error| error.to_string())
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
            b"createType=\"monolithicSparse\"\n",
        ]
        .concat();
        assert!(checked(Format::Vmdk, &vmdk).is_ok());
        vmdk.extend_from_slice(b"parentFileNameHint=\"/etc/shadow\"");
        assert!(checked(Format::Vmdk, &vmdk).unwrap_err().contains("other files"));
        let text = b"# Disk DescriptorFile\nRW 1 FLAT \"/etc/shadow\" 0";
        assert!(checked(Format::Vmdk, text).unwrap_err().contains("flat"));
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
