//! Reads and bounds the logs that a guest can fill: that of its serial port, and the messages of its VMM.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::OFlags;

use crate::runtime::{RuntimeRoot, VmDir};
use crate::{VmSpec, VmmError};

/// Size above which a log is rotated, bytes.
pub(crate) const ROTATE_BYTES: u64 = 16 << 20;
/// Size that the kernel allows a log which nobody rotates, bytes.
pub(crate) const BYTES_MAX: u64 = 4 * ROTATE_BYTES;

/// Number of lines of a VMM's log that an error message shows.
const TAIL_LINES: usize = 12;
/// Most bytes of those lines.
const TAIL_BYTES: u64 = 16 << 10;

/// The last lines of a log, for an error message. The first `begin` bytes are left out: they are from earlier starts.
pub(crate) fn tail(path: &Path, begin: u64) -> String {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|mut log| {
        let len = log.metadata()?.len();
        let begin = if begin > len { 0 } else { begin };
        log.seek(SeekFrom::Start(begin.max(len.saturating_sub(TAIL_BYTES))))?;
        log.take(TAIL_BYTES).read_to_end(&mut bytes)
    });
    let text = String::from_utf8_lossy(&bytes[..read.unwrap_or(0)]);
    let lines: Vec<&str> = text.lines().collect();
    match lines.len() {
        0 => "(nothing)".to_owned(),
        count => lines[count.saturating_sub(TAIL_LINES)..].join("\n"),
    }
}

/// Opens a serial log for appending, and closes it to other users. A named pipe without a reader is an error, since the start would wait for ever.
pub(crate) fn open_serial(path: &Path) -> Result<File, VmmError> {
    let open = || {
        let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
        let file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .custom_flags(flags)
            .open(path)?;
        let meta = file.metadata()?;
        if meta.is_file() && meta.mode() & 0o007 != 0 {
            // Only its owner can change it. A user who names another's file has chosen its readers.
            file.set_permissions(fs::Permissions::from_mode(meta.mode() & 0o770))
                .ok();
        }
        rustix::fs::fcntl_setfl(&file, OFlags::APPEND)?;
        Ok(file)
    };
    open().map_err(VmmError::io("opening the serial log", path))
}

/// Rotates the logs of a VM that are too long. If that fails, the kernel's limit holds.
pub(crate) fn bound(dir: &VmDir, spec: &VmSpec) {
    if matches!(rotate(&dir.log()), Ok(true)) {
        dir.set_log_mark(0);
    }
    rotate(spec.serial_log.as_ref().unwrap_or(&dir.serial_log())).ok();
}

/// Copies the end of a long log to `NAME.old`, and empties it: the VMM has it open. Returns whether it did so.
fn rotate(path: &Path) -> io::Result<bool> {
    // Others may be able to write to the directory of a `serial_log`, so no link is followed.
    let meta = path.symlink_metadata()?;
    if meta.len() <= ROTATE_BYTES {
        return Ok(false);
    }
    let mut log = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NOFOLLOW)
        .open(path)?;
    log.seek(SeekFrom::Start(meta.len().saturating_sub(BYTES_MAX)))?;
    let old = path.with_added_extension("old");
    // If removal fails, `create_new` reports the existing file.
    fs::remove_file(&old).ok();
    let mut old = File::options()
        .write(true)
        .create_new(true)
        .mode(meta.mode() & 0o666)
        .open(old)?;
    io::copy(&mut (&log).take(BYTES_MAX), &mut old)?;
    log.set_len(0).map(|()| true)
}

impl RuntimeRoot {
    /// Rotates the logs of a VM that are too long.
    pub fn bound_logs(&self, spec: &VmSpec) {
        bound(&self.vm(&spec.name), spec);
    }

    /// The size of a VMM's log. It changes whenever QEMU's guest stops or goes on, and when Cloud Hypervisor loses a volume.
    pub fn log_bytes(&self, name: &str) -> u64 {
        self.vm(name).log().metadata().map_or(0, |meta| meta.len())
    }
}
