//! A file or block device as a disk: exclusive opening, detection of its properties, and sequential access.
//!
//! Invariant: a [`DiskFile`] holds an exclusive lock on its file, or the kernel's exclusive claim on its block device,
//! which keeps out mounts and other Unibody processes. It uses direct I/O if the file system supports that.
//!
//! Deliberately absent: the hot path, see [`uring`](super::uring).

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::ahead::Ahead;
use super::{BlockIo, DiskInfo, DiskKind, IoError};
use crate::ids::BLOCK;
use crate::memory::Arena;

/// Why a disk could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// There is no such file.
    #[error("{0}: no such file or device; to make a new disk there, run `unibody disk format` with a size")]
    NotFound(PathBuf),
    /// The file to create already exists.
    #[error("{0}: exists already; nothing was changed")]
    Exists(PathBuf),
    /// The file or device is in use.
    #[error("{0}: in use by another process, or mounted; stop that first")]
    InUse(PathBuf),
    /// A directory, pipe or character device.
    #[error("{0}: neither a regular file nor a block device")]
    Kind(PathBuf),
    /// The file or device is smaller than a block.
    #[error("{path}: {bytes} bytes are too small for a disk")]
    TooSmall {
        /// The file or device.
        path: PathBuf,
        /// Its size.
        bytes: u64,
    },
    /// Sectors larger than a block.
    #[error("{path}: its sectors of {sector} bytes are larger than the 4096 that Unibody writes at least")]
    Sector {
        /// The file or device.
        path: PathBuf,
        /// Its logical block size.
        sector: u64,
    },
    /// The driver of an `spdk:` disk refuses it.
    #[error("{0}: {1}")]
    Driver(PathBuf, super::driver::Refusal),
    /// Another system error.
    #[error("{path}: {doing} failed")]
    System {
        /// The file or device.
        path: PathBuf,
        /// The operation that failed.
        doing: &'static str,
        /// The reason.
        #[source]
        source: io::Error,
    },
}

/// An open disk file.
#[derive(Debug)]
pub struct DiskFile {
    file: File,
    info: DiskInfo,
}

const BLKGETSIZE64: libc::Ioctl = 0x8008_1272u32 as libc::Ioctl;
const BLKSSZGET: libc::Ioctl = 0x1268;
const BLKDISCARD: libc::Ioctl = 0x1277;
/// With these flags io_uring reads and writes a file on tmpfs in the submitting thread. Otherwise it hands each copy to a kernel
/// worker, which costs more than the copy. Only writes during a `fallocate` still go there.
/// As with a disk in memory, the reactor then waits for pages that are swapped out.
const WITHOUT_WORKERS: i32 = libc::O_DIRECT | libc::O_NONBLOCK;
const TMPFS_MAGIC: i64 = 0x0102_1994;

/// Retries for a disk that is in use, and the pause between them: 1 s in total.
const IN_USE_RETRIES: u32 = 50;
const IN_USE_PAUSE: Duration = Duration::from_millis(20);

impl Drop for DiskFile {
    fn drop(&mut self) {
        // Unlock explicitly, because a ring that is being torn down may keep the file open for a while.
        // SAFETY: no pointer is passed.
        unsafe { libc::flock(self.file.as_raw_fd(), libc::LOCK_UN) };
    }
}

impl DiskFile {
    /// Opens an existing file or device. If it is in use, waits for it for up to a second.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(path: &Path) -> Result<Self, OpenError> {
        let meta = std::fs::metadata(path).map_err(|e| system(path, "looking at it", e))?;
        let kind = if meta.file_type().is_block_device() {
            DiskKind::BlockDevice
        } else if meta.is_file() {
            DiskKind::File
        } else {
            return Err(OpenError::Kind(path.to_owned()));
        };
        // The kernel releases a ring's files some time after its process has died. A node that restarts at once must
        // not mistake that for another user of the disk.
        let mut retries = IN_USE_RETRIES;
        loop {
            match Self::claim(path, kind) {
                Err(OpenError::InUse(_)) if retries > 0 => retries -= 1,
                claimed => return claimed,
            }
            std::thread::sleep(IN_USE_PAUSE);
        }
    }

    fn claim(path: &Path, kind: DiskKind) -> Result<Self, OpenError> {
        // On a block device O_EXCL without O_CREAT is the kernel's exclusive claim.
        let exclusive = if kind == DiskKind::BlockDevice {
            libc::O_EXCL
        } else {
            0
        };
        let (file, direct) = match open(path, exclusive | libc::O_DIRECT) {
            Err(e) if e.raw_os_error() == Some(libc::EINVAL) => (
                open(path, exclusive).map_err(|e| system(path, "opening it", e))?,
                false,
            ),
            Err(e) => return Err(system(path, "opening it", e)),
            Ok(file) => (file, true),
        };
        Self::from_open(path, file, kind, direct)
    }

    /// Makes a new sparse file of `bytes`, which must not exist yet.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn create(path: &Path, bytes: u64) -> Result<Self, OpenError> {
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .map_err(|e| system(path, "making it", e))?;
        let opened = file
            .set_len(bytes)
            .map_err(|e| system(path, "setting its size", e))
            .and_then(|()| Self::open(path));
        if opened.is_err() {
            // This call created the file, so it holds no data. If removing it fails too, an empty file remains.
            let _ = std::fs::remove_file(path);
        }
        opened
    }

    fn from_open(path: &Path, file: File, kind: DiskKind, mut direct: bool) -> Result<Self, OpenError> {
        // A device is claimed by O_EXCL. Its lock is not taken, since udev waits for that when partitions change.
        // SAFETY: no pointer is passed.
        let lock = || unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) };
        if kind == DiskKind::File && lock() != 0 {
            return Err(system(path, "locking it", io::Error::last_os_error()));
        }
        let bytes = match kind {
            DiskKind::BlockDevice => device_size(&file),
            _ => file.metadata().map(|meta| meta.len()),
        }
        .map_err(|e| system(path, "asking for its size", e))?;
        if bytes < BLOCK as u64 {
            return Err(OpenError::TooSmall {
                path: path.to_owned(),
                bytes,
            });
        }
        let mut memory_align = 1;
        if direct {
            let (memory, offset) = direct_alignment(&file, kind);
            if offset > BLOCK as u64 && kind == DiskKind::BlockDevice {
                return Err(OpenError::Sector {
                    path: path.to_owned(),
                    sector: offset,
                });
            }
            if offset == 0 || offset > BLOCK as u64 || memory > BLOCK as u64 {
                // O_DIRECT was accepted, but has no effect (tmpfs) or needs an alignment larger than a block.
                direct = false;
                let flags = if on_tmpfs(&file) { WITHOUT_WORKERS } else { 0 };
                // SAFETY: no pointer is passed; sets the flags of our own open file.
                if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags) } != 0 {
                    return Err(system(
                        path,
                        "switching direct I/O off",
                        io::Error::last_os_error(),
                    ));
                }
            } else {
                memory_align = memory.max(1) as u32;
            }
        }
        let volatile_cache = match kind {
            DiskKind::BlockDevice => device_cache(&file),
            _ => !on_tmpfs(&file),
        };
        let info = DiskInfo {
            kind,
            path: Some(path.to_owned()),
            bytes: bytes / BLOCK as u64 * BLOCK as u64,
            memory_align,
            volatile_cache,
            direct,
            iopoll: false,
        };
        Ok(DiskFile { file, info })
    }

    /// The disk's properties.
    pub fn info(&self) -> &DiskInfo {
        &self.info
    }

    /// Whether the underlying device reports support for polled completions.
    pub(super) fn can_be_polled(&self) -> bool {
        let meta = self.file.metadata();
        let device = meta.map(|meta| match self.info.kind {
            DiskKind::BlockDevice => meta.rdev(),
            _ => meta.dev(),
        });
        device.is_ok_and(|device| queue(&sysfs_dir(device), "io_poll").is_some_and(|polls| polls == "1"))
    }

    /// The file descriptor.
    pub fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

fn open(path: &Path, flags: i32) -> io::Result<File> {
    File::options()
        .read(true)
        .write(true)
        .custom_flags(flags)
        .open(path)
}

fn system(path: &Path, doing: &'static str, source: io::Error) -> OpenError {
    let path = path.to_owned();
    match source.raw_os_error() {
        Some(libc::ENOENT) => OpenError::NotFound(path),
        Some(libc::EEXIST) => OpenError::Exists(path),
        Some(libc::EBUSY | libc::EWOULDBLOCK | libc::ETXTBSY) => OpenError::InUse(path),
        _ => OpenError::System { path, doing, source },
    }
}

fn device_size(file: &File) -> io::Result<u64> {
    let mut bytes = 0u64;
    // SAFETY: BLKGETSIZE64 writes a u64.
    match unsafe { libc::ioctl(file.as_raw_fd(), BLKGETSIZE64, &raw mut bytes) } {
        0 => Ok(bytes),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The memory and offset alignment for direct I/O. An offset alignment of zero means that direct I/O is unsupported.
fn direct_alignment(file: &File, kind: DiskKind) -> (u64, u64) {
    // SAFETY: all zeros is a valid `statx`.
    let mut stat: libc::statx = unsafe { std::mem::zeroed() };
    let empty = c"";
    // SAFETY: an empty path with AT_EMPTY_PATH means the descriptor; the buffer is writable.
    let told = unsafe {
        libc::statx(
            file.as_raw_fd(),
            empty.as_ptr(),
            libc::AT_EMPTY_PATH,
            libc::STATX_DIOALIGN,
            &raw mut stat,
        )
    } == 0
        && stat.stx_mask & libc::STATX_DIOALIGN != 0;
    if told {
        return (
            u64::from(stat.stx_dio_mem_align),
            u64::from(stat.stx_dio_offset_align),
        );
    }
    if on_tmpfs(file) {
        return (0, 0);
    }
    if kind == DiskKind::BlockDevice {
        let mut sector = 0i32;
        // SAFETY: BLKSSZGET writes an int.
        if unsafe { libc::ioctl(file.as_raw_fd(), BLKSSZGET, &raw mut sector) } == 0 && sector > 0 {
            return (sector as u64, sector as u64);
        }
    }
    // Older kernels do not report the alignment. Page alignment is enough wherever direct I/O works.
    (BLOCK as u64, BLOCK as u64)
}

fn on_tmpfs(file: &File) -> bool {
    // SAFETY: all zeros is a valid `statfs`.
    let mut stat: libc::statfs = unsafe { std::mem::zeroed() };
    // SAFETY: the buffer is writable.
    let told = unsafe { libc::fstatfs(file.as_raw_fd(), &raw mut stat) } == 0;
    told && stat.f_type as i64 == TMPFS_MAGIC
}

/// Whether a device has a volatile write cache. Assumes that it does if this is unknown.
fn device_cache(file: &File) -> bool {
    let Ok(meta) = file.metadata() else { return true };
    has_volatile_cache(&sysfs_dir(meta.rdev()))
}

/// Whether the device with this directory in sysfs may have a volatile cache.
pub fn has_volatile_cache(dir: &Path) -> bool {
    queue(dir, "write_cache").is_none_or(|cache| cache != "write through")
}

/// The directory of a block device in sysfs.
pub fn sysfs_dir(device: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device)).into()
}

/// Reads a sysfs attribute of a device's queue.
fn queue(dir: &Path, attribute: &str) -> Option<String> {
    // A partition has no queue of its own.
    let mut queues = ["queue", "../queue"].iter();
    let text = queues.find_map(|queue| std::fs::read_to_string(dir.join(queue).join(attribute)).ok());
    text.map(|text| text.trim().to_owned())
}

/// The error of an I/O, from its errno.
pub(crate) fn io_error(errno: i32) -> IoError {
    match errno {
        libc::ENOSPC | libc::EDQUOT => IoError::NoSpace,
        libc::ENODEV | libc::ENXIO | libc::EBADF | libc::ESHUTDOWN | libc::ENOTCONN => IoError::Gone,
        _ => IoError::Media,
    }
}

fn from_system(error: &io::Error) -> IoError {
    error.raw_os_error().map_or(IoError::Media, io_error)
}

/// Size of the bounce buffer, in pages.
const ASIDE_PAGES: usize = 256;

/// [`BlockIo`] on a file or block device. All reads and writes go through an aligned bounce buffer.
#[derive(Debug)]
pub struct FileBlocks {
    disk: DiskFile,
    aside: Arena,
    /// Created by the first `read_ahead`.
    ahead: Option<Ahead>,
}

impl FileBlocks {
    /// Sequential access to `disk`.
    ///
    /// # Errors
    /// When there is no memory for the buffer.
    pub fn new(disk: DiskFile) -> io::Result<Self> {
        Ok(FileBlocks {
            disk,
            aside: Arena::new(ASIDE_PAGES)?,
            ahead: None,
        })
    }

    /// The disk.
    pub fn disk(&self) -> &DiskFile {
        &self.disk
    }

    /// The disk, for the reactor.
    pub fn into_disk(self) -> DiskFile {
        self.disk
    }

    /// Tells a block device that a range is unused (TRIM). The range may read as anything afterwards. Returns false if the
    /// device refuses.
    pub fn discard(&mut self, offset: u64, len: u64) -> bool {
        self.check(offset, len);
        self.ahead = None;
        let range = [offset, len];
        // SAFETY: BLKDISCARD reads two u64.
        let discard = || unsafe { libc::ioctl(self.disk.fd(), BLKDISCARD, range.as_ptr()) };
        self.disk.info.kind == DiskKind::BlockDevice && discard() == 0
    }

    /// Zeroes a range of a block device by a command of the device. Returns false if it has none, or that fails.
    pub(super) fn zero_by_command(&mut self, offset: u64, len: u64) -> bool {
        self.check(offset, len);
        self.ahead = None;
        // With the second mode, the kernel would write the zeros itself.
        self.fallocate(ZERO_MODES[0], offset, len)
    }

    fn check(&self, offset: u64, len: u64) {
        let (block, bytes) = (BLOCK as u64, self.disk.info.bytes);
        assert!(
            offset.is_multiple_of(block)
                && len.is_multiple_of(block)
                && offset <= bytes
                && len <= bytes - offset,
            "{len} bytes at {offset}: not whole blocks of a disk of {bytes} bytes"
        );
    }

    fn fallocate(&self, mode: i32, offset: u64, len: u64) -> bool {
        // SAFETY: no pointer is passed.
        unsafe { libc::fallocate(self.disk.fd(), mode, offset as i64, len as i64) == 0 }
    }
}

impl BlockIo for FileBlocks {
    fn size(&self) -> u64 {
        self.disk.info.bytes
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), IoError> {
        self.check(offset, buf.len() as u64);
        if self.ahead.as_mut().is_some_and(|ahead| ahead.take(offset, buf)) {
            return Ok(());
        }
        for (i, piece) in buf.chunks_mut(ASIDE_PAGES * BLOCK).enumerate() {
            let aside = self.aside.bytes_mut(0, piece.len() / BLOCK);
            let at = offset + (i * ASIDE_PAGES * BLOCK) as u64;
            self.disk
                .file
                .read_exact_at(aside, at)
                .map_err(|e| from_system(&e))?;
            piece.copy_from_slice(aside);
        }
        Ok(())
    }

    fn read_ahead(&mut self, offset: u64, len: usize) {
        self.check(offset, len as u64);
        if len > ASIDE_PAGES * BLOCK {
            return;
        }
        if self.ahead.is_none() {
            // Ignore errors: read-ahead only affects speed.
            self.ahead = Ahead::new(&self.disk.file, ASIDE_PAGES).ok();
        }
        if let Some(ahead) = &mut self.ahead {
            ahead.begin(offset, len);
        }
    }

    fn skip_zeros(&mut self, offset: u64, len: usize) -> bool {
        self.ahead
            .as_mut()
            .is_some_and(|ahead| ahead.skip_zeros(offset, len))
    }

    fn write(&mut self, offset: u64, buf: &[u8]) -> Result<(), IoError> {
        self.check(offset, buf.len() as u64);
        // This write may make the read-ahead data stale.
        self.ahead = None;
        for (i, piece) in buf.chunks(ASIDE_PAGES * BLOCK).enumerate() {
            let aside = self.aside.bytes_mut(0, piece.len() / BLOCK);
            aside.copy_from_slice(piece);
            let at = offset + (i * ASIDE_PAGES * BLOCK) as u64;
            self.disk
                .file
                .write_all_at(aside, at)
                .map_err(|e| from_system(&e))?;
        }
        Ok(())
    }

    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        self.check(offset, len);
        self.ahead = None;
        if len == 0 || self.known_zero(offset, len) {
            return Ok(());
        }
        if ZERO_MODES.iter().any(|&mode| self.fallocate(mode, offset, len)) {
            return Ok(());
        }
        let mut at = 0;
        while at < len {
            let n = (len - at).min((ASIDE_PAGES * BLOCK) as u64);
            let zeros = self.aside.bytes_mut(0, n as usize / BLOCK);
            zeros.fill(0);
            self.disk
                .file
                .write_all_at(zeros, offset + at)
                .map_err(|e| from_system(&e))?;
            at += n;
        }
        Ok(())
    }

    fn allocate(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
        self.check(offset, len);
        if self.disk.info.kind != DiskKind::File || self.fallocate(TAKE_ROOM, offset, len) {
            return Ok(());
        }
        match io::Error::last_os_error() {
            // The file system cannot preallocate. A lack of space will show when writing.
            error if error.raw_os_error().is_some_and(is_unsupported) => Ok(()),
            error => Err(from_system(&error)),
        }
    }

    fn can_spare(&self, bytes: u64) -> bool {
        let (Ok(file), Ok(system)) = (self.disk.file.metadata(), rustix::fs::fstatvfs(&self.disk.file))
        else {
            return true;
        };
        // A block device has no length here, and so no holes. A file system without a limit has no blocks.
        let holes = file.len().saturating_sub(file.blocks() * 512);
        system.f_blocks == 0 || bytes.min(holes) <= system.f_bavail.saturating_mul(system.f_frsize) / 2
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.disk.file.sync_data().map_err(|e| from_system(&e))
    }

    fn known_zero(&mut self, offset: u64, len: u64) -> bool {
        if self.disk.info.kind != DiskKind::File {
            return false;
        }
        // SAFETY: no pointer is passed; our own descriptor's position is used for nothing else.
        let data = unsafe { libc::lseek(self.disk.fd(), offset as i64, libc::SEEK_DATA) };
        match data {
            // ENXIO: no data from here to the end of the file.
            -1 => io::Error::last_os_error().raw_os_error() == Some(libc::ENXIO),
            at => at as u64 >= offset + len,
        }
    }

    fn pause(&mut self) {
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
}

/// The `fallocate` mode that allocates a range without changing its contents.
pub(crate) const TAKE_ROOM: i32 = libc::FALLOC_FL_KEEP_SIZE;

/// Whether `errno` means that the file system or kernel does not support an `fallocate` mode.
pub(crate) fn is_unsupported(errno: i32) -> bool {
    matches!(
        errno,
        libc::EOPNOTSUPP | libc::EINVAL | libc::ENOSYS | libc::ENOTTY | libc::EPERM
    )
}

/// The `fallocate` modes that zero a range without writing, best first: deallocate it, or zero it and keep its space.
pub(crate) const ZERO_MODES: [i32; 2] = [
    libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
    libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE,
];
