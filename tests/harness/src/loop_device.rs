//! Loop devices, and what the kernel counts for them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::{stdout, words};

/// A block device on a sparse file. The kernel removes both when this and all other users are gone, also after a kill.
pub struct LoopDevice {
    path: String,
    sysfs: PathBuf,
    _holder: File,
}

/// The work that a device has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceCounts {
    /// Reads.
    pub reads: u64,
    /// Their bytes.
    pub bytes_read: u64,
    /// Writes of data. Flushes that the kernel has merged into another one count here too.
    pub writes: u64,
    /// Bytes of the writes.
    pub bytes_written: u64,
    /// Flushes.
    pub flushes: u64,
    /// Time of all flushes, milliseconds.
    pub flush_ms: u64,
}

impl DeviceCounts {
    /// What was added since an earlier look.
    pub fn since(self, before: Self) -> Self {
        DeviceCounts {
            reads: self.reads - before.reads,
            bytes_read: self.bytes_read - before.bytes_read,
            writes: self.writes.saturating_sub(before.writes),
            bytes_written: self.bytes_written - before.bytes_written,
            flushes: self.flushes - before.flushes,
            flush_ms: self.flush_ms - before.flush_ms,
        }
    }
}

impl LoopDevice {
    /// Makes a device with its file in `dir`, which it uses with direct I/O. This needs root.
    pub fn new(dir: &Path, bytes: u64, has_cache: bool) -> Self {
        let file = tempfile::NamedTempFile::new_in(dir).expect("the directory should be writable");
        file.as_file()
            .set_len(bytes)
            .expect("the file system should allow this size");
        let path = stdout(
            Command::new("losetup")
                .args(words("--find --show --direct-io=on"))
                .arg(file.path()),
        );
        let path = path.trim().to_owned();
        let holder = File::open(&path);
        // An open device is only marked, and goes at its last close.
        stdout(Command::new("losetup").args(["--detach", &path]));
        let device = LoopDevice {
            sysfs: path.replace("/dev/", "/sys/block/").into(),
            path,
            _holder: holder.expect("the new device should open"),
        };
        device.set_cache(has_cache);
        device
    }

    /// Its path below `/dev`.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Whether it has a volatile cache.
    pub fn has_cache(&self) -> bool {
        let mode = fs::read_to_string(self.sysfs.join("queue/write_cache"));
        mode.expect("sysfs should be readable").trim() == "write back"
    }

    /// Sets whether it has a volatile cache. A node looks at that when it opens the device.
    pub fn set_cache(&self, has_cache: bool) {
        let mode = if has_cache { "write back" } else { "write through" };
        fs::write(self.sysfs.join("queue/write_cache"), mode).expect("sysfs should be writable");
    }

    /// Writes so many blocks of zeros from its start, one after the other.
    pub fn write_zeros(&self, block_bytes: u64, blocks: u64) {
        let flags = format!(
            "if=/dev/zero of={} oflag=direct bs={block_bytes} count={blocks}",
            self.path
        );
        stdout(Command::new("dd").args(words(&flags)));
    }

    /// The counts so far.
    pub fn counts(&self) -> DeviceCounts {
        let stat = fs::read_to_string(self.sysfs.join("stat")).expect("the device should have counters");
        let field = |at: usize| {
            words(&stat)[at]
                .parse::<u64>()
                .expect("a counter should be a number")
        };
        DeviceCounts {
            reads: field(0),
            bytes_read: field(2) * 512,
            // The kernel counts the request for a flush also as a write of no bytes.
            writes: field(4).saturating_sub(field(15)),
            bytes_written: field(6) * 512,
            flushes: field(15),
            flush_ms: field(16),
        }
    }

    /// The counts once the device has rested for 0.1 s, or after 5 s. So they include work that follows an answer.
    pub fn counts_at_rest(&self) -> DeviceCounts {
        let mut counts = self.counts();
        for _ in 0..50 {
            std::thread::sleep(Duration::from_millis(100));
            if std::mem::replace(&mut counts, self.counts()) == counts {
                break;
            }
        }
        counts
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        // The next user of this device number would inherit the setting.
        fs::write(self.sysfs.join("queue/write_cache"), "write back").ok();
    }
}
