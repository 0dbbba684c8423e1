//! A guest's file system in a raw file. e2fsprogs change it, so nothing is mounted.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate};
use unibody_harness::{Place, run, stdout, tool, words};
use unibody_tests::sim::common::random::Random;

pub(crate) const BLOCK: usize = unibody_dataplane::ids::BLOCK;
/// Each block of the database begins with this.
const DATABASE: &[u8; 8] = b"database";
/// The mean size of the other files, in blocks.
const FILE_BLOCKS: usize = 32;

/// The [`hash`] of each block. A trimmed block has none, since a discard leaves its content undefined.
pub(crate) type Content = Vec<Option<u64>>;

/// Zero for zeros. CRC-32C would miss changes of the blocks that end in their own.
fn hash(block: &[u8]) -> u64 {
    if block == [0; BLOCK] {
        return 0;
    }
    let mut hasher = DefaultHasher::new();
    hasher.write(block);
    hasher.finish()
}

fn e2fs(name: &str) -> Command {
    let mut command = Command::new(tool(name, "e2fsprogs").unwrap());
    command.env("LC_ALL", "C");
    command
}

/// Unique blocks that compress to half.
fn data(random: &mut Random, tag: &[u8; 8], blocks: usize) -> Vec<u8> {
    let mut bytes = vec![0; blocks * BLOCK];
    for block in bytes.chunks_mut(BLOCK) {
        for word in block[..BLOCK / 2].chunks_mut(8) {
            word.copy_from_slice(&random.draw().to_le_bytes());
        }
        block[..8].copy_from_slice(tag);
    }
    bytes
}

fn small_file(random: &mut Random) -> Vec<u8> {
    let blocks = random.range(1, 2 * FILE_BLOCKS as u64 - 1);
    data(random, b"document", blocks as usize)
}

/// A number below `end`. Four of five are in the first fifth.
fn skewed(random: &mut Random, end: usize) -> usize {
    let (hot, last) = (end as u64 / 5, end as u64 - 1);
    (if random.one_in(5) {
        random.range(hot, last)
    } else {
        random.below(hot)
    }) as usize
}

/// Panics unless a raw file has this content, and is a consistent file system.
pub(crate) fn check(path: &str, content: &Content) {
    let bytes = fs::read(path).unwrap();
    assert_eq!(bytes.len(), content.len() * BLOCK, "{path} has the wrong size");
    for (at, (block, expected)) in bytes.chunks(BLOCK).zip(content).enumerate() {
        assert!(
            expected.is_none_or(|expected| hash(block) == expected),
            "block {at} of {path} is wrong"
        );
    }
    stdout(e2fs("e2fsck").args(["-fn", path]));
}

/// Half of it is a database, and a quarter is small files.
#[derive(Clone)]
pub(crate) struct Ext4 {
    pub(crate) path: String,
    pub(crate) content: Content,
    /// The blocks of the database, in ascending order.
    database: Vec<usize>,
    files: usize,
    random: Random,
}

impl Ext4 {
    pub(crate) fn make(path: String, bytes: u64) -> Self {
        let (tree, mut random, blocks) = (Place::new(), Random::new(0), bytes as usize / BLOCK);
        let files = blocks / 4 / FILE_BLOCKS;
        fs::write(tree.path("database"), data(&mut random, DATABASE, blocks / 2)).unwrap();
        for name in 0..files {
            fs::write(tree.path(&name.to_string()), small_file(&mut random)).unwrap();
        }
        // This keeps the journal and spare superblocks out of the database. Their zeros would be read without a device.
        let flags = words("-q -t ext4 -b 4096 -O sparse_super2 -E packed_meta_blocks=1,num_backup_sb=0 -d");
        stdout(
            e2fs("mke2fs")
                .args(flags)
                .args([&tree.str(""), &path, &blocks.to_string()]),
        );
        let image = fs::read(&path).unwrap();
        Ext4 {
            path,
            content: image.chunks(BLOCK).map(|block| Some(hash(block))).collect(),
            database: (0..blocks)
                .filter(|at| image[at * BLOCK..].starts_with(DATABASE))
                .collect(),
            files,
            random,
        }
    }

    /// A copy that changes in its own way.
    pub(crate) fn fork(&self, path: String, seed: u64) -> Self {
        fs::copy(&self.path, &path).unwrap();
        Ext4 {
            path,
            random: Random::new(seed),
            ..self.clone()
        }
    }

    /// The whole MiB within the database.
    pub(crate) fn database_mib(&self) -> Range<u64> {
        let [first, last] = [0, self.database.len() - 1].map(|at| (self.database[at] * BLOCK) as u64);
        first.div_ceil(1 << 20)..last >> 20
    }

    /// Overwrites 2 % of the database in pages of 8 KiB, and replaces 2 % of the files. Returns the changed blocks.
    pub(crate) fn work_a_day(&mut self) -> Vec<(usize, Vec<u8>)> {
        let (file, pages) = (self.open(), self.database.len() / 2);
        for _ in 0..pages / 50 {
            for at in &self.database[2 * skewed(&mut self.random, pages)..][..2] {
                file.write_all_at(&data(&mut self.random, DATABASE, 1), (at * BLOCK) as u64)
                    .unwrap();
            }
        }
        let (new, mut script) = (Place::new(), String::new());
        for source in 0..self.files.div_ceil(50) {
            fs::write(new.path(&source.to_string()), small_file(&mut self.random)).unwrap();
            // As a rename over the old file, so that the new one takes other blocks.
            let name = skewed(&mut self.random, self.files);
            script += &format!("write {source} new\nrm {name}\nln new {name}\nunlink new\n");
        }
        fs::write(new.path("script"), script).unwrap();
        let output = run(e2fs("debugfs")
            .args(["-w", "-f", "script", &self.path])
            .current_dir(new.path("")));
        // debugfs succeeds after errors too. It prints them after its version.
        let errors = String::from_utf8(output.unwrap().stderr).unwrap();
        assert_eq!(errors.lines().count(), 1, "{errors}");

        let mut is_used = vec![true; self.content.len()];
        self.free()
            .into_iter()
            .for_each(|range| is_used[range].fill(false));
        let mut changed = Vec::new();
        for (at, block) in fs::read(&self.path).unwrap().chunks(BLOCK).enumerate() {
            if is_used[at] && self.content[at] != Some(hash(block)) {
                self.content[at] = Some(hash(block));
                changed.push((at, block.to_vec()));
            }
        }
        // In ascending order, they would get neighbouring space on the disks.
        changed.sort_by_cached_key(|_| self.random.draw());
        changed
    }

    /// Does what `fstrim` does. Returns the discarded ranges of blocks.
    pub(crate) fn trim(&mut self) -> Vec<Range<usize>> {
        let (file, free) = (self.open(), self.free());
        for range in &free {
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(
                &file,
                punch,
                (range.start * BLOCK) as u64,
                (range.len() * BLOCK) as u64,
            )
            .unwrap();
            self.content[range.clone()].fill(None);
        }
        free
    }

    fn open(&self) -> File {
        File::options().write(true).open(&self.path).unwrap()
    }

    fn free(&self) -> Vec<Range<usize>> {
        let text = stdout(e2fs("dumpe2fs").arg(&self.path));
        let groups = text
            .lines()
            .filter_map(|line| line.strip_prefix("  Free blocks: "));
        let parse = |range: &str| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            first.parse().unwrap()..last.parse::<usize>().unwrap() + 1
        };
        let free = Vec::from_iter(groups.flat_map(|list| list.split_terminator(", ")).map(parse));
        assert!(!free.is_empty(), "dumpe2fs should list free blocks: {text}");
        free
    }
}
