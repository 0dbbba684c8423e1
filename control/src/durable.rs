//! Creates directories and replaces small files so that they are durable when the call returns.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::fs::{Advice, FallocateFlags};
use rustix::io::Errno;

/// Pause between two attempts of [`retry_until_done`].
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Whether the process was told to stop.
static STOPPING: AtomicBool = AtomicBool::new(false);

/// Ends all retries, because the process was told to stop. See [`replace_or_retry`].
pub(crate) fn stop() {
    STOPPING.store(true, Ordering::Relaxed);
}

/// The directory that contains `path`.
fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        // The parent of a path like `state` is the working directory.
        _ => Path::new("."),
    }
}

/// Creates a directory and its missing parents, all durably.
pub(crate) fn make_directory(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let above = parent(dir);
    make_directory(above)?;
    match fs::create_dir(dir) {
        // Another process has just created it.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
        made => made?,
    }
    File::open(above)?.sync_all()
}

/// The path at which the next version of a file is written.
fn next_path(path: &Path) -> PathBuf {
    path.with_extension("new")
}

/// Opens the next version of a file, which keeps the space that [`reserve`] has reserved for it.
fn open_next(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(next_path(path))
}

/// Writes and flushes the next version of a file. Returns its open directory.
fn write_next(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let mut file = open_next(path)?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()?;
    File::open(parent(path))
}

/// Flushes the entries of a directory: those of an ended process may still be only in memory.
pub(crate) fn flush_directory(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Replaces a file atomically. Only its owner can read it.
///
/// # Errors
/// When the system reports an error. The file is then unchanged. But if only its directory could not be flushed, either
/// version may be there after a loss of power. So use this only where both versions are harmless.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = write_next(path, bytes)?;
    fs::rename(next_path(path), path)?;
    directory.sync_all()
}

/// Replaces a file atomically, for callers that must not continue while a crash could bring back either version. If the
/// system cannot tell which version is durable, the new one is written again until it is. If the process is told to
/// stop meanwhile, it exits here. That is as safe as a crash, because nothing has acted on either version.
///
/// # Errors
/// When the system reports an error. Then the file is unchanged.
pub(crate) fn replace_or_retry(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = write_next(path, bytes)?;
    fs::rename(next_path(path), path)?;
    let Err(error) = directory.sync_all() else {
        return Ok(());
    };
    tracing::error!(
        "it is not known whether {} is durable ({error}): it is written again until it is, and nothing else is changed meanwhile",
        path.display()
    );
    // Write the whole file again: another flush alone could report success although the data is lost.
    retry_until_done(|| replace(path, bytes));
    tracing::info!("{} is durable now", path.display());
    Ok(())
}

/// Drops a file from the page cache, so that the next read comes from the device. The first flush may report an earlier
/// error, so it is repeated.
pub(crate) fn drop_pages(file: &File) -> io::Result<()> {
    file.sync_all().or_else(|_| file.sync_all())?;
    Ok(rustix::fs::fadvise(file, 0, None, Advice::DontNeed)?)
}

/// Repeats an attempt until it succeeds. If the process is told to stop meanwhile, it exits.
pub(crate) fn retry_until_done(attempt: impl Fn() -> io::Result<()>) {
    while let Err(error) = attempt() {
        if STOPPING.load(Ordering::Relaxed) {
            tracing::error!(
                "a write still fails ({error}), so the node exits as if it had crashed. No data is lost"
            );
            std::process::exit(1);
        }
        std::thread::sleep(RETRY_PAUSE);
    }
}

/// Reserves space for the next version of a file, so that it can be written when the file system is full. File systems
/// that cannot reserve space (NFS, and copy-on-write ones) report no error, but give no guarantee.
///
/// # Errors
/// When there is not enough space.
pub(crate) fn reserve(path: &Path, bytes: u64) -> io::Result<()> {
    match rustix::fs::fallocate(open_next(path)?, FallocateFlags::KEEP_SIZE, 0, bytes) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        reserved => Ok(reserved?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_parent_directories_are_created() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b/c");
        make_directory(&deep).unwrap();
        make_directory(&deep).unwrap();
        let file = deep.join("file.json");
        for text in ["one", "two"] {
            replace(&file, text.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), text);
        }
        assert_eq!(fs::read_dir(&deep).unwrap().count(), 1);
        // The reserved space is not part of the file.
        reserve(&file, 1 << 16).unwrap();
        replace_or_retry(&file, b"3").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "3");
        assert!(make_directory(&file).is_err(), "a file is in the way");
    }

    /// The attempt may fail for ever, for example if the file system has become read-only.
    #[test]
    fn a_signal_ends_retries() {
        const CHILD: &str = "UNIBODY_TEST_INSISTS";
        if std::env::var_os(CHILD).is_some() {
            std::thread::spawn(|| {
                std::thread::sleep(Duration::from_secs(60));
                std::process::exit(2);
            });
            let _stop = crate::stop_on_signals().unwrap();
            signal_hook::low_level::raise(signal_hook::consts::SIGTERM).unwrap();
            retry_until_done(|| Err(Errno::ROFS.into()));
        }
        // Run this test again in a process of its own.
        let name = "durable::tests::a_signal_ends_retries";
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", name, "--nocapture"])
            .env(CHILD, "1")
            .output()
            .unwrap();
        assert_eq!(child.status.code(), Some(1), "{child:?}");
    }
}
