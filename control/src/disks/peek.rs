//! Opens a disk without changing it: what the opening writes stays in memory.

use std::collections::BTreeMap;
use std::ops::Range;

use unibody_dataplane::disk::open::OpenDisk;
use unibody_dataplane::disk::spec::DiskSpec;
use unibody_dataplane::disk::{BlockIo, IoError};
use unibody_dataplane::ids::{BLOCK, BootId};
use unibody_dataplane::store::{OpenOptions, Store};
use unibody_state::{Disk, DiskContents, FoundDisk};

use super::DiskError;
use super::label::Label;
use crate::ledger::{Ledger, RecoveryKey};

struct Overlay<'a> {
    device: &'a mut dyn BlockIo,
    zeroed: Vec<Range<u64>>,
    /// The blocks that were written since they were last zeroed, by offset.
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl<'a> Overlay<'a> {
    fn on(device: &'a mut dyn BlockIo) -> Self {
        Overlay {
            device,
            zeroed: Vec::new(),
            blocks: BTreeMap::new(),
        }
    }
}

impl BlockIo for Overlay<'_> {
    fn size(&self) -> u64 {
        self.device.size()
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), IoError> {
        let whole = self.device.read(offset, buf);
        for (at, block) in (offset..).step_by(BLOCK).zip(buf.chunks_mut(BLOCK)) {
            match self.blocks.get(&at) {
                Some(written) => block.copy_from_slice(written),
                None if self.zeroed.iter().any(|range| range.contains(&at)) => block.fill(0),
                None if whole.is_err() => self.device.read(at, block)?,
                None => {}
            }
        }
        Ok(())
    }

    fn write(&mut self, offset: u64, buf: &[u8]) -> Result<(), IoError> {
        self.blocks
            .extend((offset..).step_by(BLOCK).zip(buf.chunks(BLOCK).map(Vec::from)));
        Ok(())
    }

    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        self.blocks
            .extract_if(offset..offset + len, |_, _| true)
            .for_each(drop);
        self.zeroed.push(offset..offset + len);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Ok(())
    }

    fn pause(&mut self) {
        self.device.pause();
    }
}

/// What a plain disk was used for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Past {
    /// It has never had a volume or a ledger.
    Unused,
    /// It was in service, and has no data now.
    Emptied,
    /// It has data, or that is not known.
    HasData,
}

pub(super) fn past(device: &mut dyn BlockIo) -> Past {
    let mut overlay = Overlay::on(device);
    let Ok((store, report)) = Store::open(&mut overlay, &options()) else {
        return Past::HasData;
    };
    let ledger = Ledger::read(&store.read_ledger(&mut overlay)).summary();
    if report.chunks > 0 || report.suspect {
        Past::HasData
    } else if DiskContents::read(&store).seals.is_empty() && ledger.last.is_none() {
        Past::Unused
    } else {
        Past::Emptied
    }
}

fn options() -> OpenOptions {
    OpenOptions {
        boot: BootId(crate::random::random()),
        ..OpenOptions::default()
    }
}

/// What a disk has.
pub(crate) struct Peeked {
    pub(crate) disk: Disk,
    pub(crate) found: FoundDisk,
    pub(crate) ledger: Ledger,
}

/// Reads a disk that no node is using. `None` for one that can have no data.
pub(crate) fn peek(spec: &DiskSpec, key: &RecoveryKey) -> Result<Option<Peeked>, DiskError> {
    let Some(name) = super::file_path(spec).map(|path| path.display().to_string()) else {
        return Ok(None);
    };
    let mut disk = OpenDisk::open(&spec.backend)?;
    let device = disk.blocks().ok_or_else(|| DiskError::NotAFile(name.clone()))?;
    let mut overlay = Overlay::on(device);
    let (xts, mut decrypted);
    let blocks: &mut dyn BlockIo = match Label::find(&mut overlay) {
        None => &mut overlay,
        Some(label) if label.is_keyless() => return Ok(None),
        Some(label) => {
            let unlocked = label.unlock(&mut overlay, &|_| Ok(key.0.values().cloned().collect()));
            xts = unlocked.map_err(|why| DiskError::Locked {
                name: name.clone(),
                why: match overlay.size() < label.bytes {
                    true => why,
                    false => "the recovery key does not open it: the key is of another cluster, or older than the disk".into(),
                },
            })?;
            decrypted = label.blocks(&mut overlay, &xts);
            &mut decrypted
        }
    };
    let (store, report) = Store::open(blocks, &options()).map_err(|source| DiskError::Store {
        name,
        uuid: None,
        source,
    })?;
    Ok(Some(Peeked {
        disk: Disk(store.uuid()),
        found: FoundDisk {
            position: report.found,
            contents: DiskContents::read(&store),
        },
        ledger: Ledger::read(&store.read_ledger(blocks)),
    }))
}
