//! Watches whether a block device without a volatile write cache gets one, as by `hdparm -W1`.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use unibody_dataplane::disk::file::{has_volatile_cache, sysfs_dir};

/// Pause between two readings.
const INTERVAL: Duration = Duration::from_secs(1);

/// The kernel's view of one device's cache.
pub(crate) struct WriteCache {
    /// The device's directory in `/sys`.
    dir: PathBuf,
    next: Instant,
}

impl WriteCache {
    /// Watches the block device at `path`.
    pub(super) fn of(path: &Path) -> Self {
        // There is no device 0:0, so an error counts as a cache.
        let device = std::fs::metadata(path).map_or(0, |file| file.rdev());
        WriteCache {
            dir: sysfs_dir(device),
            next: Instant::now(),
        }
    }

    /// Whether a reading is due, and no longer says that the device has no cache.
    pub(crate) fn has_appeared(&mut self, now: Instant) -> bool {
        if now < self.next {
            return false;
        }
        self.next = now + INTERVAL;
        has_volatile_cache(&self.dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_that_is_switched_on_is_found_at_the_next_reading() {
        let (dir, now) = (tempfile::tempdir().unwrap(), Instant::now());
        std::fs::create_dir(dir.path().join("queue")).unwrap();
        let set = |text| std::fs::write(dir.path().join("queue/write_cache"), text).unwrap();
        let mut cache = WriteCache {
            dir: dir.path().to_owned(),
            next: now,
        };
        set("write through\n");
        assert!(!cache.has_appeared(now));
        set("write back\n");
        assert!(!cache.has_appeared(now) && cache.has_appeared(now + INTERVAL));
    }
}
