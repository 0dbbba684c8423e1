//! A [`Storage`] as a back end of `rustic_core`.

use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use bytes::Bytes;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};

use super::super::storage::{CONFIG, Name, Storage};
use crate::image::check_signals;

/// What has happened in a run.
#[derive(Default)]
pub(super) struct Run {
    /// The first failure to read the source or to write. The library only logs some of them, and goes on.
    pub(super) failure: Option<String>,
    /// The file that would make the backup visible. It is held back until the backup is checked.
    pub(super) snapshot: Option<(Id, Vec<u8>)>,
}

pub(super) struct Backend {
    pub(super) storage: Box<dyn Storage>,
    pub(super) location: String,
    pub(super) run: Mutex<Run>,
}

fn wrap<T>(result: Result<T>) -> RusticResult<T> {
    result.map_err(|error| RusticError::new(ErrorKind::Backend, format!("{error:#}")))
}

impl Backend {
    pub(super) fn run(&self) -> MutexGuard<'_, Run> {
        self.run.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a failure that has to end the run.
    pub(super) fn note<T>(&self, result: Result<T>) -> RusticResult<T> {
        if let Err(error) = &result {
            self.run().failure.get_or_insert_with(|| format!("{error:#}"));
        }
        wrap(result)
    }

    fn with<T>(&self, kind: FileType, id: &Id, work: impl FnOnce(Name<'_>) -> Result<T>) -> Result<T> {
        check_signals()?;
        match kind {
            FileType::Config => work(("", CONFIG)),
            _ => work((kind.dirname(), id.to_hex().as_str())),
        }
    }

    pub(super) fn write(&self, kind: FileType, id: &Id, content: &[u8]) -> Result<()> {
        self.with(kind, id, |file| self.storage.write(file, content))
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.location.clone()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        if kind == FileType::Config {
            let size = wrap(self.storage.size(("", CONFIG)))?;
            return Ok(size
                .map(|size| (Id::default(), size as u32))
                .into_iter()
                .collect());
        }
        let files = wrap(self.storage.list(kind.dirname()))?.into_iter();
        Ok(files
            .filter_map(|(name, size)| Some((name.parse().ok()?, size as u32)))
            .collect())
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        wrap(self.with(kind, id, |file| self.storage.read(file, None))).map(Bytes::from)
    }

    fn read_partial(&self, kind: FileType, id: &Id, _: bool, offset: u32, len: u32) -> RusticResult<Bytes> {
        let range = Some((offset.into(), len as usize));
        wrap(self.with(kind, id, |file| self.storage.read(file, range))).map(Bytes::from)
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        format!("{}/{}", kind.dirname(), id.to_hex().as_str())
    }
}

impl WriteBackend for Backend {
    fn create(&self) -> RusticResult<()> {
        wrap(self.storage.create())
    }

    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        let content = content.slice().concat();
        if kind == FileType::Snapshot {
            self.run().snapshot = Some((*id, content));
            return Ok(());
        }
        self.note(self.write(kind, id, &content))
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        wrap(self.with(kind, id, |file| self.storage.remove(file)))
    }
}
