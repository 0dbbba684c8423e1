//! A disk of an OVF package, whose files are in an archive or in a directory. The same code reads both.
//!
//! A disk may be packed with gzip, and cut into chunks whose names end in nine digits.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::bytes::{Bytes, Cursor};
use super::content::Place;
use super::format::Format;
use super::reading::Depth;
use super::{fill, manifest};
use crate::caller::Caller;

const CHUNK_DIGITS: usize = 9;

/// Where the files of a package are.
#[derive(Clone, Copy)]
pub(super) enum Package<'a> {
    Archive(&'a dyn Bytes),
    Directory(&'a Path),
}

/// A regular file of a package.
#[derive(Clone)]
pub(super) struct Member {
    /// Its position among the entries of an archive.
    pub(super) number: usize,
    pub(super) path: String,
    pub(super) place: Place,
    /// The archive leaves out its holes.
    pub(super) is_sparse: bool,
}

/// A disk of a package.
pub(super) struct Disk {
    /// Without the endings for gzip and chunks.
    pub(super) name: String,
    pub(super) format: Format,
    pub(super) chunks: Vec<Member>,
}

pub(super) fn last_part(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// The name of a file without the number of its chunk, and that number.
pub(super) fn split_chunk(path: &str) -> (&str, Option<usize>) {
    let is_number =
        |digits: &str| digits.len() == CHUNK_DIGITS && digits.bytes().all(|digit| digit.is_ascii_digit());
    match path.rsplit_once('.') {
        Some((whole, digits)) if is_number(digits) => (whole, digits.parse().ok()),
        _ => (path, None),
    }
}

pub(super) fn unpacked(path: &str) -> &str {
    path.strip_suffix(".gz").unwrap_or(path)
}

/// The names that the first file of a disk may have.
pub(crate) fn first_names(name: &str) -> Vec<String> {
    let plain = unpacked(name);
    let wholes = [name.to_owned(), plain.to_owned(), format!("{plain}.gz")];
    let chunks = wholes
        .clone()
        .map(|whole| format!("{whole}.{:0CHUNK_DIGITS$}", 0));
    [wholes, chunks].concat()
}

impl Package<'_> {
    /// Passes the bytes of files to `take`.
    fn feed(
        self,
        members: &[Member],
        caller: &Caller,
        mut take: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let mut piece = vec![0; 1 << 20];
        let mut pass = |mut from: &mut dyn Read| {
            let mut fed = 0;
            while let got @ 1.. = fill(&mut from, &mut piece)? {
                caller.check()?;
                take(&piece[..got])?;
                fed += got as u64;
            }
            anyhow::Ok(fed)
        };
        for member in members {
            let shown = member.path.escape_debug();
            match self {
                Package::Archive(file) => {
                    let mut archive = tar::Archive::new(Cursor(file, 0));
                    let mut entry = archive
                        .entries_with_seek()?
                        .nth(member.number)
                        .context("the archive has changed")??;
                    ensure!(
                        pass(&mut entry)? == entry.size(),
                        "the archive ends within {shown}: fetch it again"
                    );
                }
                Package::Directory(dir) => {
                    let file = File::open(dir.join(&member.path));
                    pass(&mut file.with_context(|| format!("{shown} can not be read"))?)?;
                }
            }
        }
        Ok(())
    }
}

impl Disk {
    /// The disk in the file `path`, or in its chunks. Its description may have `said` their size.
    pub(super) fn new(
        path: &str,
        mut chunks: Vec<Member>,
        format: Format,
        said: Option<u64>,
        caller: &Caller,
    ) -> Result<Self> {
        let name = unpacked(last_part(path)).to_owned();
        let shown = name.escape_debug();
        chunks.sort_by_key(|chunk| split_chunk(&chunk.path).1);
        if chunks.is_empty() || chunks.iter().any(|chunk| chunk.path != path) {
            let numbers = chunks.iter().map(|chunk| split_chunk(&chunk.path).1);
            let bytes: u64 = chunks.iter().map(|chunk| chunk.place.size).sum();
            ensure!(
                numbers.eq((0..chunks.len().max(1)).map(Some)) && said.is_none_or(|size| size == bytes),
                "a chunk of {shown} is missing"
            );
        } else {
            // As for `tar -x`, the last file of a name counts.
            chunks.drain(..chunks.len() - 1);
            // Some programs write the size of the disk there, or that of the file before it was packed.
            let size = chunks[0].place.size;
            if let Some(said) =
                said.filter(|said| size < *said && !chunks[0].is_sparse && path.ends_with(&name))
            {
                let why = format!(
                    "{shown} seems to be cut off, because it has {size} bytes, and its description says {said}"
                );
                caller.doubt(&why, "fetch it again")?;
            }
        }
        Ok(Disk { name, format, chunks })
    }

    /// Where it lies in its file, if that has it in one piece.
    pub(super) fn place(&self) -> Option<Place> {
        match &self.chunks[..] {
            [only] if !only.is_sparse => Some(only.place.clone()),
            _ => None,
        }
    }

    /// Whether it has to be unpacked, if it begins with `head`. A guest may have written anything to a raw disk.
    pub(super) fn is_packed(&self, head: &[u8]) -> bool {
        head.starts_with(super::content::GZIP)
            && (self.format != Format::Raw || split_chunk(&self.chunks[0].path).0.ends_with(".gz"))
    }

    /// Passes its bytes to `take`.
    pub(super) fn extract(
        &self,
        caller: &Caller,
        package: Package<'_>,
        take: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        package.feed(&self.chunks, caller, take)
    }

    /// Compares it with each checksum that the manifest has for it or a chunk of it.
    pub(super) fn check(
        &self,
        package: Package<'_>,
        manifest: &str,
        depth: Depth,
        caller: &Caller,
    ) -> Result<()> {
        let whole = last_part(split_chunk(&self.chunks[0].path).0);
        let lines: BTreeMap<_, _> = manifest::entries(manifest).collect();
        for (listed, sum) in lines {
            let spaced = listed.replace("%20", " ");
            let mut names = [listed, &spaced].into_iter();
            let Some(name) = names.find(|name| split_chunk(name).0 == whole) else {
                continue;
            };
            let mut chunks = self.chunks.clone();
            chunks.retain(|chunk| name == whole || last_part(&chunk.path) == name);
            ensure!(!chunks.is_empty(), "{} is missing", name.escape_debug());
            if depth == Depth::Whole {
                manifest::check((name, sum), |digest| {
                    package.feed(&chunks, caller, |bytes| {
                        digest.update(bytes);
                        Ok(())
                    })
                })?;
            }
        }
        Ok(())
    }
}
