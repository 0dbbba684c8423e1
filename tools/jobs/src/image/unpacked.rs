//! Opens a disk of an OVF package that lies in a directory, as that of an OVA is opened.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result, anyhow};
use unibody_client::text::read_bytes;

use super::content::{self, Place};
use super::encoding::decode;
use super::format::Format;
use super::input::{self, Image};
use super::package::{Disk, Member, Package, last_part, split_chunk, unpacked};
use super::reading::Reading;
use super::{Import, current, encryption};
use crate::caller::Caller;

/// The regular file of a name, or else its chunks.
fn members(dir: &Path, whole: &str) -> Result<Vec<Member>> {
    let mut members = Vec::new();
    for entry in dir.read_dir()? {
        let entry = entry?;
        let path = entry.file_name().to_string_lossy().into_owned();
        if split_chunk(&path).0 == whole && entry.file_type()?.is_file() {
            let size = entry.metadata()?.len();
            members.push(Member {
                number: 0,
                path,
                place: Place { offset: 0, size },
                is_sparse: false,
            });
        }
    }
    if members.iter().any(|member| member.path == whole) {
        members.retain(|member| member.path == whole);
    }
    Ok(members)
}

/// Checks a disk against the manifest beside an `.ovf`, if there is one.
fn check(disk: &Disk, dir: &Path, ovf: &Path, reading: Reading<'_>, caller: &Caller) -> Result<()> {
    let names = ["mf", "MF"].map(|ending| ovf.with_extension(ending));
    let Some(manifest) = names
        .iter()
        .find(|path| path.symlink_metadata().is_ok_and(|meta| meta.is_file()))
    else {
        return Ok(());
    };
    let compare = || {
        let text = decode(&read_bytes(File::open(manifest)?)?).0;
        disk.check(Package::Directory(dir), &text, reading.depth, caller)
    };
    let outcome = compare();
    caller.check()?;
    outcome.map_err(|why| {
        anyhow!(
            "{why:#}: copy the VM's files again, or remove {} if you have changed a disk",
            manifest.display()
        )
    })
}

impl Import {
    /// Opens and validates the disk that begins with the file `first`. The description `ovf` may have `said` the size of its files.
    pub(crate) fn beside(
        ovf: &Path,
        first: &str,
        said: Option<u64>,
        reading: Reading<'_>,
        caller: &Caller,
    ) -> Result<Self> {
        caller.needs_cleanup();
        let dir = Path::new(first).parent().context("a file is in a directory")?;
        let whole = split_chunk(last_part(first)).0;
        encryption::check_beside(&dir.join(unpacked(whole)).to_string_lossy())?;
        current::check(first, unpacked(whole), caller)?;
        let head = input::head_of(&File::from(input::open_named(first)?), 0)?;
        let format = match Format::of_input(unpacked(whole)).or(reading.described) {
            Some(format) => format,
            None => content::choose(reading, None, first, &head, caller)?,
        };
        let disk = Disk::new(whole, members(dir, whole)?, format, said, caller)
            .map_err(|why| anyhow!("{why}: copy the VM's files again"))?;
        check(&disk, dir, ovf, reading, caller)?;
        let stored = if disk.place().is_some() && !disk.is_packed(&head) {
            let described = Some(format);
            input::file(first, Reading { described, ..reading }, None, caller)?
        } else {
            let package = Package::Directory(dir);
            let spool = input::extract(&disk, package, first, reading, None, caller)?;
            input::staged(spool, &disk, first, reading, None, caller)?
        };
        Import::of(Image::File(stored), first.to_owned(), None, reading.depth, caller)
    }
}
