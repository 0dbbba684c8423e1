//! A device on a file that stands in for SPDK in tests. It completes commands late and out of order, is sometimes full, and has
//! a volatile cache, which is lost with the queue or its process.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use unibody_dataplane::disk::IoError;
use unibody_dataplane::disk::driver::Refusal;
use unibody_dataplane::ids::BLOCK;
use unibody_dataplane::memory::Arena;

use crate::queue::{BUFFER, DEPTH, Info, Op, Queue, Rejected};

/// Most blocks in the cache. Others are written back early, as a device does.
const CACHE_MAX: usize = 4096;

/// What a test does to a double.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    /// It works.
    #[default]
    None,
    /// Commands that touch the byte at this offset fail.
    BadByte(u64),
    /// It completes nothing.
    Hung,
    /// It is gone.
    Removed,
}

/// The test double.
#[derive(Debug)]
pub struct Double {
    /// What it says about itself.
    pub info: Info,
    /// Can be changed while it is in use.
    pub fault: Arc<Mutex<Fault>>,
    file: File,
    buffers: Arena,
    pending: Vec<(usize, Op, u64, u32)>,
    /// Completed writes that are not in the file, by offset.
    cache: BTreeMap<u64, Vec<u8>>,
    random: u64,
}

impl Double {
    /// Opens and locks a file.
    ///
    /// # Errors
    /// If it does not exist, or is locked.
    pub fn open(path: &Path) -> Result<Self, Refusal> {
        let other = |error: std::io::Error| Refusal::Other(error.to_string());
        let file = File::options().read(true).write(true).open(path);
        let file = file.map_err(|error| Refusal::Absent(error.to_string()))?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => Refusal::InUse,
            TryLockError::Error(error) => other(error),
        })?;
        Ok(Double {
            info: Info {
                bytes: file.metadata().map_err(other)?.len(),
                sector: 512,
                has_cache: true,
                can_flush: true,
                can_zero: true,
            },
            fault: Arc::default(),
            file,
            buffers: Arena::new(DEPTH * BUFFER / BLOCK).map_err(other)?,
            pending: Vec::new(),
            cache: BTreeMap::new(),
            random: 1,
        })
    }

    fn below(&mut self, n: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (self.random >> 33) as usize % n
    }

    fn write_back(&mut self, kept: usize) -> std::io::Result<()> {
        while self.cache.len() > kept
            && let Some((offset, block)) = self.cache.pop_last()
        {
            self.file.write_all_at(&block, offset)?;
        }
        Ok(())
    }

    fn carry_out(&mut self, (tag, op, offset, len): (usize, Op, u64, u32)) -> std::io::Result<()> {
        for (n, at) in (offset..offset + u64::from(len)).step_by(BLOCK).enumerate() {
            if op == Op::Zero {
                self.cache.insert(at, vec![0; BLOCK]);
                continue;
            }
            let block = self.buffers.bytes_mut(tag * BUFFER / BLOCK + n, 1);
            match (op, self.cache.get(&at)) {
                (Op::Read, Some(cached)) => block.copy_from_slice(cached),
                (Op::Read, None) => self.file.read_exact_at(block, at)?,
                _ => drop(self.cache.insert(at, block.to_vec())),
            }
        }
        self.write_back(if op == Op::Flush { 0 } else { CACHE_MAX })
    }
}

impl Queue for Double {
    fn info(&self) -> Info {
        self.info
    }

    fn buffer(&self, tag: usize) -> *mut u8 {
        self.buffers.span().0.wrapping_add(tag * BUFFER)
    }

    fn submit(&mut self, tag: usize, op: Op, offset: u64, len: u32) -> Result<(), Rejected> {
        assert!(
            tag < DEPTH && self.pending.iter().all(|command| command.0 != tag),
            "tag {tag} is in use"
        );
        assert!(op != Op::Zero || self.info.can_zero && len / self.info.sector <= 1 << 16);
        if self.below(16) == 0 {
            return Err(Rejected::Full);
        }
        self.pending.push((tag, op, offset, len));
        Ok(())
    }

    fn poll(&mut self, done: &mut Vec<(usize, Result<(), IoError>)>) -> bool {
        let fault = *self.fault.lock().unwrap_or_else(PoisonError::into_inner);
        while !self.pending.is_empty() && fault != Fault::Hung && self.below(4) != 0 {
            let any = self.below(self.pending.len());
            let command @ (tag, _, offset, len) = self.pending.swap_remove(any);
            let is_bad =
                matches!(fault, Fault::BadByte(at) if (offset..offset + u64::from(len)).contains(&at));
            let is_ok = !is_bad && (fault == Fault::Removed || self.carry_out(command).is_ok());
            done.push((tag, if is_ok { Ok(()) } else { Err(IoError::Media) }));
        }
        fault != Fault::Removed
    }
}
