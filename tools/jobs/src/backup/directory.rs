//! The files of a repository in a directory.

use std::fs::{DirBuilder, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::storage::{CONFIG, DATA, Name, PARTIAL, Storage};

/// A repository in a directory. A file gets its name only when it is durable.
pub(super) struct Directory(pub(super) PathBuf);

impl Directory {
    fn path(&self, (kind, name): Name<'_>) -> PathBuf {
        let group = name.get(..2).filter(|_| kind == DATA);
        self.0.join(kind).join(group.unwrap_or_default()).join(name)
    }
}

/// Some file systems of servers, such as SMB, cannot flush a directory.
fn flush_directory(dir: &Path) -> std::io::Result<()> {
    match File::open(dir)?.sync_all() {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        flushed => flushed,
    }
}

/// Makes a directory durably, but not its parents: these may be a file system that is not mounted.
fn make_directory(dir: &Path) -> Result<()> {
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        made => made.and_then(|()| flush_directory(&dir.join(".."))),
    }
    .with_context(|| format!("the directory {} can not be made", dir.display()))
}

fn list_into(files: &mut Vec<(String, u64)>, dir: &Path, has_groups: bool) -> std::io::Result<()> {
    let entries = match dir.read_dir() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        match entry.path().metadata() {
            Ok(found) if found.is_file() => {
                files.push((entry.file_name().display().to_string(), found.len()))
            }
            Ok(found) if found.is_dir() && has_groups => list_into(files, &entry.path(), false)?,
            // Another run may have renamed or removed the file.
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

impl Storage for Directory {
    fn flushes(&self) -> bool {
        true
    }

    fn create(&self) -> Result<()> {
        let dirs = ["", DATA, "index", "keys", "locks", "snapshots"];
        dirs.iter().try_for_each(|dir| make_directory(&self.0.join(dir)))
    }

    fn list(&self, kind: &str) -> Result<Vec<(String, u64)>> {
        let (mut files, dir) = (Vec::new(), self.0.join(kind));
        list_into(&mut files, &dir, kind == DATA)
            .with_context(|| format!("{} can not be read", dir.display()))?;
        Ok(files)
    }

    fn size(&self, file: Name<'_>) -> Result<Option<u64>> {
        let path = self.path(file);
        match path.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            found => found
                .map(|found| Some(found.len()))
                .with_context(|| format!("{} can not be read", path.display())),
        }
    }

    fn read(&self, file: Name<'_>, range: Option<(u64, usize)>) -> Result<Vec<u8>> {
        let path = self.path(file);
        let read = || {
            let Some((offset, len)) = range else {
                return std::fs::read(&path);
            };
            let mut bytes = vec![0; len];
            File::open(&path)?.read_exact_at(&mut bytes, offset)?;
            Ok(bytes)
        };
        read().with_context(|| format!("{} can not be read", path.display()))
    }

    fn write(&self, file: Name<'_>, content: &[u8]) -> Result<()> {
        let path = self.path(file);
        let dir = path.parent().context("a file has a directory")?;
        if !file.0.is_empty() {
            make_directory(&self.0.join(file.0))?;
            make_directory(dir)?;
        }
        let write = || {
            let prefix = format!("{}{PARTIAL}", file.1);
            let mut part = tempfile::Builder::new().prefix(&prefix).tempfile_in(dir)?;
            part.write_all(content)?;
            part.as_file().sync_all()?;
            // Other files are named by their content. Two first runs must not both make the repository.
            match file.1 == CONFIG {
                true => part.persist_noclobber(&path)?,
                false => part.persist(&path)?,
            };
            flush_directory(dir)
        };
        write().with_context(|| format!("{} can not be written", path.display()))
    }

    fn remove(&self, file: Name<'_>) -> Result<()> {
        let path = self.path(file);
        let remove = || match std::fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| flush_directory(path.parent().unwrap_or(&self.0))),
        };
        remove().with_context(|| format!("{} can not be removed", path.display()))
    }
}
