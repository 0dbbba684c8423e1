//! Reads one sparse part of a VMDK in several files: a directory points to tables, and these point to grains of data.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};

use super::bytes::Bytes;

const SECTOR: u64 = 512;
/// The entries of a table. The format knows no other number.
const ENTRIES: u64 = 512;
/// The flag of a part whose grains are compressed.
const COMPRESSED: u64 = 1 << 16;
/// Entries up to this one stand for zeros.
const ZEROS: u32 = 1;
const DAMAGED: &str = "it is damaged or incomplete: copy it again";

pub(super) struct Sparse {
    file: File,
    /// The size of its part of the disk, and of a grain, bytes.
    size: u64,
    grain: u64,
    /// The sector of each table.
    directory: Vec<u32>,
}

/// Reads so many entries of the directory or of a table.
fn entries(file: &File, at: u64, count: u64) -> io::Result<Vec<u32>> {
    let mut bytes = vec![0; count as usize * 4];
    file.read_exact_at(&mut bytes, at)?;
    Ok(bytes
        .as_chunks()
        .0
        .iter()
        .map(|entry| u32::from_le_bytes(*entry))
        .collect())
}

impl Sparse {
    /// Checks that the file has so many sectors of a disk, and all the data to which its tables point.
    pub(super) fn open(file: File, sectors: u64) -> Result<Self> {
        let mut head = [0; 64];
        file.read_exact_at(&mut head, 0).context(DAMAGED)?;
        let field = |at: usize, len: usize| {
            head[at..at + len]
                .iter()
                .rfold(0, |value, byte| value << 8 | u64::from(*byte))
        };
        let (flags, capacity, grain, directory) = (field(8, 4), field(12, 8), field(20, 8), field(56, 8));
        ensure!(head.starts_with(b"KDMV") && capacity == sectors, DAMAGED);
        ensure!(
            flags & COMPRESSED == 0,
            "it is compressed: import that file by itself, or make one file with `qemu-img convert`"
        );
        ensure!((8..=1 << 21).contains(&grain) && field(44, 4) == ENTRIES, DAMAGED);
        let tables = sectors.div_ceil(grain * ENTRIES);
        let sparse = Sparse {
            directory: entries(&file, directory.saturating_mul(SECTOR), tables).context(DAMAGED)?,
            size: sectors * SECTOR,
            grain: grain * SECTOR,
            file,
        };
        let end = sparse.file.size()?;
        for table in 0..tables {
            for (start, at) in sparse.grains(table * ENTRIES, ENTRIES).context(DAMAGED)? {
                ensure!(at + sparse.grain.min(sparse.size - start) <= end, DAMAGED);
            }
        }
        Ok(sparse)
    }

    /// Looks at `count` grains of one table, from the grain `first` on. Returns the places of those with data, in the disk
    /// and in the file.
    fn grains(&self, first: u64, count: u64) -> io::Result<Vec<(u64, u64)>> {
        let table = self.directory[(first / ENTRIES) as usize];
        if table == 0 {
            return Ok(Vec::new());
        }
        let sectors = entries(&self.file, u64::from(table) * SECTOR + first % ENTRIES * 4, count)?;
        let with_data = (first..).zip(sectors).filter(|(_, sector)| *sector > ZEROS);
        let places = with_data.map(|(number, sector)| (number * self.grain, u64::from(sector) * SECTOR));
        Ok(places.filter(|(start, _)| *start < self.size).collect())
    }
}

impl Bytes for Sparse {
    fn read_some(&self, to: &mut [u8], at: u64) -> io::Result<usize> {
        if at >= self.size {
            return Ok(0);
        }
        let within = at % self.grain;
        let len = (self.grain - within).min(self.size - at).min(to.len() as u64) as usize;
        match self.grains(at / self.grain, 1)?.first() {
            Some((_, place)) => self.file.read_exact_at(&mut to[..len], place + within)?,
            None => to[..len].fill(0),
        }
        Ok(len)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.size)
    }

    fn next_data(&self, at: u64) -> Option<u64> {
        let mut first = at / self.grain;
        while first * self.grain < self.size {
            let count = ENTRIES - first % ENTRIES;
            // The read that follows reports the error.
            let Ok(grains) = self.grains(first, count) else {
                return Some(at);
            };
            if let Some((start, _)) = grains.first() {
                return Some(at.max(*start));
            }
            first += count;
        }
        None
    }
}
