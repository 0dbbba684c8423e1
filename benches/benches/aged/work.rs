//! The loads that are compared.

use std::ops::Range;

use unibody_harness::Job;

/// Small requests go to random places, and large ones follow each other.
#[derive(Clone, Copy)]
pub(crate) struct Work {
    pub(crate) name: &'static str,
    pub(crate) writes: bool,
    pub(crate) flushes: bool,
    pub(crate) len: usize,
    pub(crate) depth: usize,
}

const fn work(name: &'static str, writes: bool, len: usize, depth: usize) -> Work {
    Work {
        name,
        writes,
        flushes: false,
        len,
        depth,
    }
}

/// Reads come first, because writes replace the aged data.
pub(crate) const WORKS: [Work; 7] = [
    work("read, depth 1", false, 4 << 10, 1),
    work("read, depth 32", false, 4 << 10, 32),
    work("read of 1 MiB, depth 8", false, 1 << 20, 8),
    Work {
        flushes: true,
        ..work("commit, depth 1", true, 4 << 10, 1)
    },
    work("write, depth 1", true, 4 << 10, 1),
    work("write, depth 32", true, 4 << 10, 32),
    work("write of 1 MiB, depth 8", true, 1 << 20, 8),
];

impl Work {
    pub(crate) fn is_random(&self) -> bool {
        self.len < 1 << 20
    }

    pub(crate) fn job(&self, mib: &Range<u64>, seconds: u32, seed: usize) -> Job {
        Job(format!(
            "rw={}{} bs={} iodepth={} fsync={} offset={}M size={}M norandommap time_based runtime={seconds} randrepeat=0 randseed={seed}",
            if self.is_random() { "rand" } else { "" },
            if self.writes { "write" } else { "read" },
            self.len,
            self.depth,
            u8::from(self.flushes),
            mib.start,
            mib.end - mib.start
        ))
    }
}
