//! Writes new parts to packs, and these to the index. Any number of threads may add parts.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{BlobType, IndexBlob, IndexFile, SnapshotSummary};
use rustic_core::{DataId, FileType, Id, TreeId};

use super::backend::guard;
use super::cipher::{COMPRESSED, Cipher, hash};
use super::index::Index;
use super::pack::{self, Open};

/// Limits on a pack. Its usual size is in the repository's configuration.
const PACK_PARTS_MAX: usize = 10_000;
const PACK_BYTES_MAX: u64 = 1 << 30;
/// An index file is written when it has so many parts, or is so old.
const INDEX_PARTS_MAX: usize = 50_000;
const INDEX_AGE_MAX: Duration = Duration::from_secs(5 * 60);

struct Written {
    /// The packs that no index file has yet, and when the last such file was written.
    unindexed: IndexFile,
    since: Instant,
    summary: SnapshotSummary,
}

pub(super) struct Packer<'a> {
    index: &'a Index,
    cipher: &'a Cipher,
    /// The level of compression, if the repository has any.
    level: Option<i32>,
    /// The size of the repository with the packs of this run, bytes.
    size: AtomicU64,
    added: Mutex<BTreeSet<(BlobType, Id)>>,
    data: Mutex<Open>,
    trees: Mutex<Open>,
    written: Mutex<Written>,
}

impl<'a> Packer<'a> {
    pub(super) fn new(index: &'a Index, cipher: &'a Cipher) -> Result<Self> {
        let level = index.indexed.config().zstd();
        Ok(Packer {
            index,
            cipher,
            level: level.map_err(|error| index.backend.explain(error))?,
            size: AtomicU64::new(index.packs.values().copied().map(u64::from).sum()),
            added: Mutex::default(),
            data: Mutex::default(),
            trees: Mutex::default(),
            written: Mutex::new(Written {
                unindexed: IndexFile::default(),
                since: Instant::now(),
                summary: SnapshotSummary::default(),
            }),
        })
    }

    /// Stores a part with the hash `id`, unless the repository has it. After an error, the run must be given up.
    pub(super) fn add(&self, kind: BlobType, id: Id, plain: &[u8]) -> Result<()> {
        let indexed = &self.index.indexed;
        let (open, is_there) = match kind {
            BlobType::Data => (&self.data, indexed.get_index_entry(&DataId::from(id)).is_ok()),
            BlobType::Tree => (&self.trees, indexed.get_index_entry(&TreeId::from(id)).is_ok()),
        };
        if is_there || !guard(&self.added).insert((kind, id)) {
            return Ok(());
        }
        let sealed = match self.level {
            Some(level) => self.cipher.seal(&zstd::bulk::compress(plain, level)?)?,
            None => self.cipher.seal(plain)?,
        };
        let plain_len = self.level.and(Some(plain.len().try_into()?));
        let blob = pack::describe(kind, id, (0, sealed.len().try_into()?), plain_len);
        let blob = blob.context("a part is empty")?;
        ensure!(
            !indexed.config().extra_verify()
                || pack::unseal(self.cipher, &blob, &sealed).as_deref() == Some(plain),
            "data has changed while it was encrypted: test the memory of this machine"
        );
        let mut open = guard(open);
        open.add(&blob, &sealed);
        if open.size() < self.pack_bytes(kind) && open.parts < PACK_PARTS_MAX {
            return Ok(());
        }
        // The next pack is filled while this one is written, but no third one.
        let (full, mut written) = (std::mem::take(&mut *open), guard(&self.written));
        drop(open);
        self.write_pack(full, &mut written)
    }

    /// Packs of data grow with the repository, since a prune rewrites those that are much smaller than it expects.
    fn pack_bytes(&self, kind: BlobType) -> u64 {
        let (least, factor, most) = self.index.indexed.config().packsize(kind);
        let size = match kind {
            BlobType::Data => self.size.load(Ordering::Relaxed),
            BlobType::Tree => 0,
        };
        (u64::from(least) + u64::from(factor) * size.isqrt()).min(PACK_BYTES_MAX.min(most.into()))
    }

    fn write_pack(&self, open: Open, written: &mut Written) -> Result<()> {
        if open.parts == 0 {
            return Ok(());
        }
        let (id, bytes) = open.close(self.cipher)?;
        let mut entry = pack::entry(self.cipher, id, &bytes).context("a new pack has no header")?;
        entry.time = Some(Timestamp::now());
        self.index.backend.write(FileType::Pack, &entry.id, &bytes)?;
        self.index.backend.run().packs.insert(entry.id);
        self.size.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        for IndexBlob { location, tpe, .. } in &entry.blobs {
            let plain = location
                .uncompressed_length
                .map_or(location.length, NonZeroU32::get);
            let (plain, packed) = (u64::from(plain), u64::from(location.length));
            let summary = &mut written.summary;
            summary.data_added += plain;
            summary.data_added_packed += packed;
            if *tpe == BlobType::Data {
                summary.data_blobs += 1;
                summary.data_added_files += plain;
                summary.data_added_files_packed += packed;
            } else {
                summary.tree_blobs += 1;
                summary.data_added_trees += plain;
                summary.data_added_trees_packed += packed;
            }
        }
        written.unindexed.packs.push(entry);
        let parts: usize = written.unindexed.packs.iter().map(|pack| pack.blobs.len()).sum();
        if parts >= INDEX_PARTS_MAX || written.since.elapsed() >= INDEX_AGE_MAX {
            self.write_index(written)?;
        }
        Ok(())
    }

    fn write_index(&self, written: &mut Written) -> Result<()> {
        if written.unindexed.packs.is_empty() {
            return Ok(());
        }
        let mut plain = serde_json::to_vec(&std::mem::take(&mut written.unindexed))?;
        if let Some(level) = self.level {
            plain = [vec![COMPRESSED], zstd::bulk::compress(&plain, level)?].concat();
        }
        let sealed = self.cipher.seal(&plain)?;
        written.since = Instant::now();
        self.index.backend.write(FileType::Index, &hash(&sealed), &sealed)
    }

    /// Writes the rest. Returns how much was added.
    pub(super) fn finish(self) -> Result<SnapshotSummary> {
        let mut written = guard(&self.written);
        for open in [&self.data, &self.trees] {
            self.write_pack(std::mem::take(&mut *guard(open)), &mut written)?;
        }
        self.write_index(&mut written)?;
        Ok(written.summary.clone())
    }
}
