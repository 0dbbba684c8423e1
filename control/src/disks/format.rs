//! Formats a file or block device as a disk, while no node uses it. If formatting is refused, the file or device stays
//! unchanged.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use unibody_dataplane::disk::BlockIo;
use unibody_dataplane::disk::driver::device_name;
use unibody_dataplane::disk::file::{DiskFile, OpenError as FileError};
use unibody_dataplane::disk::glance::growth;
use unibody_dataplane::disk::open::OpenDisk;
use unibody_dataplane::disk::spec::Backend;
use unibody_dataplane::ids::DiskUuid;
use unibody_dataplane::store::format::FOREIGN_BYTES;
use unibody_dataplane::store::{FormatError, FormatOptions, Store};

use super::erase::erase;
use super::label::Label;
use super::{DiskError, Encryption, signatures};

/// Formats a file or block device. With `size`, a missing file is created, and a smaller one is enlarged.
///
/// # Errors
/// When the file or device is in use, has contents and `force` is not given, has another size, or cannot be written.
pub fn format_disk(
    path: &Path,
    size: Option<u64>,
    journal: Option<u64>,
    force: bool,
) -> Result<DiskUuid, DiskError> {
    format_with_progress(path, size, journal, force, Encryption::default(), &mut |_, _| {})
}

/// [`format_disk`], with progress reports: `progress(done, all)`, in bytes, for each pass over the disk.
/// An encrypted disk gets its key from the first node that opens it.
///
/// # Errors
/// See [`format_disk`].
pub fn format_with_progress(
    path: &Path,
    size: Option<u64>,
    journal: Option<u64>,
    force: bool,
    encryption: Encryption,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<DiskUuid, DiskError> {
    let size_change = match size {
        // The size of a device is checked when it is open.
        Some(_) if device_name(path).is_some() => None,
        Some(size) => Some(SizeChange::apply(path, size, force)?),
        None => None,
    };
    let uuid = encryption.draw_uuid();
    let options = FormatOptions {
        uuid,
        journal_bytes: journal,
        force,
        already_zero: false,
    };
    let formatted = format(path, size, &options, encryption == Encryption::On, progress);
    if let (Err(_), Some(size_change)) = (&formatted, size_change) {
        size_change.undo(path);
    }
    formatted.map(|()| uuid)
}

/// The warning for an operator who has formatted a sparse file that may grow beyond the free space of its file system,
/// if it may.
pub fn space_warning(path: &Path) -> Option<String> {
    let growth = growth(path).ok()??;
    (growth.may_take > growth.has).then(|| {
        format!(
            "{} may need {} MiB more, but its file system has only {} MiB free: when that is full, writes fail with an I/O error",
            path.display(),
            growth.may_take >> 20,
            growth.has >> 20
        )
    })
}

fn format(
    path: &Path,
    size: Option<u64>,
    options: &FormatOptions,
    encrypt: bool,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), DiskError> {
    let name = path.display().to_string();
    let mut opened = OpenDisk::open(&Backend::Path(path.to_path_buf()))?;
    let disk = opened.blocks().ok_or_else(|| DiskError::NotAFile(name.clone()))?;
    let is_file = device_name(path).is_none();
    if let Some(asked) = size.filter(|&asked| !is_file && asked != disk.size()) {
        return Err(DiskError::Size {
            name,
            has: disk.size(),
            asked,
        });
    }
    if !options.force && Label::find(disk).is_some() {
        return Err(DiskError::Format {
            name,
            source: FormatError::Formatted,
        });
    }
    // An old Unibody disk is not searched for known contents, because a guest's data may look like a file system.
    if !options.force && Store::identify(disk).is_err() {
        let found = if is_file {
            // Use another descriptor: the disk's own reads only whole blocks, and the file may end within one.
            let file = File::open(path).map_err(system("opening", path))?;
            signatures::find(&file, file_size(&file).map_err(system("examining", path))?)
        } else {
            signatures::find_on(disk)
        };
        refuse_known(found, path)?;
    }
    replace(&name, &mut opened, options, encrypt, progress)
}

/// Erases what a disk has, as far as that is quick, and writes a new disk.
pub(super) fn replace(
    name: &str,
    opened: &mut OpenDisk,
    options: &FormatOptions,
    encrypt: bool,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), DiskError> {
    let name = name.to_owned();
    let failed = |source| DiskError::Format {
        name: name.clone(),
        source,
    };
    let disk = opened.blocks().ok_or_else(|| DiskError::NotAFile(name.clone()))?;
    Store::unformat(disk, options).map_err(failed)?;
    let options = FormatOptions {
        force: true,
        already_zero: erase(opened, progress).map_err(|error| failed(error.into()))?,
        ..*options
    };
    let disk = opened.blocks().ok_or_else(|| DiskError::NotAFile(name.clone()))?;
    // On a disk that could be zeroed, the rest takes no time.
    let mut progress = |done, all| {
        if !options.already_zero {
            progress(done, all);
        }
    };
    write_disk(disk, &options, encrypt, &mut progress).map_err(failed)
}

fn write_disk(
    disk: &mut dyn BlockIo,
    options: &FormatOptions,
    encrypt: bool,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), FormatError> {
    match encrypt {
        true => Label::create(disk, options, progress),
        false => Store::format_with_progress(disk, options, progress),
    }
}

/// How a file got the requested size, so that this can be undone.
enum SizeChange {
    Created,
    /// The file already had the size.
    Unchanged,
    Grown {
        file: File,
        from: u64,
    },
}

impl SizeChange {
    fn apply(path: &Path, size: u64, force: bool) -> Result<Self, DiskError> {
        let name = || path.display().to_string();
        let system = |doing| system(doing, path);
        match DiskFile::create(path, size) {
            Err(FileError::Exists(_)) => {}
            Err(FileError::NotFound(path)) => {
                let dir = path.parent().unwrap_or(&path);
                return Err(DiskError::NoDirectory(dir.to_path_buf()));
            }
            made => return made.map(|_| SizeChange::Created).map_err(DiskError::from),
        }
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(path)
            .map_err(system("opening"))?;
        let meta = file.metadata().map_err(system("examining"))?;
        let from = file_size(&file).map_err(system("examining"))?;
        if from == size {
            return Ok(SizeChange::Unchanged);
        }
        if from > size || !meta.is_file() {
            return Err(DiskError::Size {
                name: name(),
                has: from,
                asked: size,
            });
        }
        // A running node locks its disks, so this never enlarges a disk that is in use.
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(FileError::InUse(path.to_path_buf()).into()),
            Err(TryLockError::Error(source)) => return Err(system("locking")(source)),
        }
        if !force {
            refuse_known(signatures::find(&file, from), path)?;
            if let Some(at) = first_byte_at_ends(&file, from).map_err(system("reading"))? {
                let source = FormatError::Foreign(at);
                return Err(DiskError::Format { name: name(), source });
            }
        }
        file.set_len(size).map_err(system("growing"))?;
        file.unlock().map_err(system("unlocking"))?;
        Ok(SizeChange::Grown { file, from })
    }

    /// Restores the old size of the file, or removes it if it was created.
    fn undo(self, path: &Path) {
        let undone = match self {
            SizeChange::Created => std::fs::remove_file(path),
            SizeChange::Unchanged => Ok(()),
            // If another process uses the file by now, it stays as it is.
            SizeChange::Grown { file, from } => file
                .try_lock()
                .map_err(io::Error::from)
                .and_then(|()| file.set_len(from)),
        };
        if let Err(error) = undone {
            tracing::warn!(
                "the old size of {} could not be restored: {error}",
                path.display()
            );
        }
    }
}

/// Makes an error of the operating system into a [`DiskError`].
fn system(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DiskError + use<> {
    let name = path.display().to_string();
    move |source| DiskError::System { doing, name, source }
}

/// The size of a file or device.
fn file_size(mut file: &File) -> io::Result<u64> {
    io::Seek::seek(&mut file, io::SeekFrom::End(0))
}

/// Refuses a file or device with known contents.
fn refuse_known(found: io::Result<Option<signatures::Found>>, path: &Path) -> Result<(), DiskError> {
    match found.map_err(system("reading", path))? {
        Some(found) => Err(DiskError::Holds {
            name: path.display().to_string(),
            what: found.what,
            at: found.at,
        }),
        None => Ok(()),
    }
}

/// The offset of the first byte that is not zero at either end of a file, where most file systems and partition tables
/// have something.
fn first_byte_at_ends(file: &File, len: u64) -> io::Result<Option<u64>> {
    let mut bytes = vec![0; len.min(FOREIGN_BYTES) as usize];
    for offset in [0, len - bytes.len() as u64] {
        file.read_exact_at(&mut bytes, offset)?;
        if let Some(at) = bytes.iter().position(|&byte| byte != 0) {
            return Ok(Some(offset + at as u64));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use std::path::PathBuf;
    use unibody_dataplane::disk::IoError;

    const MIB: u64 = 1 << 20;

    fn format(path: &Path, size: u64, force: bool) -> Result<DiskUuid, DiskError> {
        format_disk(path, Some(size), None, force)
    }

    /// A disk that notes whether it has ever held a plain store.
    struct Watched(Vec<u8>, bool);

    impl BlockIo for Watched {
        fn size(&self) -> u64 {
            self.0.len() as u64
        }

        fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), IoError> {
            buf.copy_from_slice(&self.0[offset as usize..][..buf.len()]);
            Ok(())
        }

        fn write(&mut self, offset: u64, buf: &[u8]) -> Result<(), IoError> {
            self.0[offset as usize..][..buf.len()].copy_from_slice(buf);
            self.1 |= Store::identify(self).is_ok();
            Ok(())
        }

        fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), IoError> {
            self.write(offset, &vec![0; len as usize])
        }

        fn flush(&mut self) -> Result<(), IoError> {
            Ok(())
        }
    }

    #[test]
    fn a_disk_that_is_to_be_encrypted_is_plain_at_no_moment() {
        let options = FormatOptions {
            uuid: DiskUuid(1),
            journal_bytes: None,
            force: false,
            already_zero: false,
        };
        for encrypt in [false, true] {
            let mut disk = Watched(vec![0; 128 << 20], false);
            write_disk(&mut disk, &options, encrypt, &mut |_, _| {}).unwrap();
            assert_eq!((Label::find(&mut disk).is_some(), disk.1), (encrypt, !encrypt));
        }
    }

    #[test]
    fn a_file_that_may_outgrow_its_file_system_gets_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let thin = std::fs::File::create(&path).unwrap();
        thin.set_len(MIB).unwrap();
        assert_eq!(space_warning(&path), None);
        thin.set_len(MIB * MIB * 8).unwrap();
        let warning = space_warning(&path).expect("the file system has less than 8 TiB free");
        assert!(warning.contains("may need 8388608 MiB more"), "{warning}");
    }

    #[test]
    fn a_refused_file_stays_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path: PathBuf = dir.path().join("file");
        let assert_contents = |bytes: &[u8]| assert_eq!(std::fs::read(&path).unwrap(), bytes);

        format(&path, MIB, false).expect_err("too small for a disk");
        assert!(
            !path.exists(),
            "the file that was created for the disk is removed"
        );

        std::fs::write(&path, "precious").unwrap();
        let refused = format(&path, 64 * MIB, false).unwrap_err();
        assert!(
            matches!(
                refused,
                DiskError::Format {
                    source: FormatError::Foreign(0),
                    ..
                }
            ),
            "{refused}"
        );
        assert_contents(b"precious");
        // There is data only at the end, such as the copy of a partition table.
        let mut end = vec![0; 300_000];
        end[299_000] = 1;
        std::fs::write(&path, &end).unwrap();
        format(&path, 64 * MIB, false).unwrap_err();
        assert_contents(&end);
        // This is refused for another reason, after the file was enlarged.
        let blank = vec![0; 5000];
        std::fs::write(&path, &blank).unwrap();
        format(&path, MIB, false).unwrap_err();
        assert_contents(&blank);

        let locked = File::open(&path).unwrap();
        locked.lock().unwrap();
        let refused = format(&path, 64 * MIB, true).unwrap_err();
        assert!(
            matches!(refused, DiskError::Open(FileError::InUse(_))),
            "{refused}"
        );
        assert_contents(&blank);
        drop(locked);

        std::fs::write(&path, vec![0; 8 * MIB as usize]).unwrap();
        let refused = format(&path, 4 * MIB, false).unwrap_err();
        assert!(matches!(refused, DiskError::Size { .. }), "{refused}");
    }

    /// btrfs and GFS2 leave both ends of a disk blank.
    #[test]
    fn a_file_system_that_leaves_both_ends_blank_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        for (at, mark, says) in [
            (64 * 1024 + 64, &b"_BHRfS_M"[..], "btrfs"),
            (64 * 1024, b"\x01\x16\x19\x70", "GFS2"),
        ] {
            let file = File::create(&path).unwrap();
            file.set_len(64 * MIB).unwrap();
            file.write_all_at(mark, at).unwrap();
            for size in [None, Some(64 * MIB), Some(100 * MIB)] {
                let refused = format_disk(&path, size, None, false).unwrap_err().to_string();
                assert!(refused.contains(says) && refused.contains("--force"), "{refused}");
            }
            let mut kept = vec![0; 64 * MIB as usize];
            File::open(&path).unwrap().read_exact_at(&mut kept, 0).unwrap();
            assert_eq!(&kept[at as usize..][..mark.len()], mark);
            let written = kept.iter().filter(|byte| **byte != 0).count();
            assert_eq!(written, mark.len(), "the file was changed");
            assert_eq!(std::fs::metadata(&path).unwrap().len(), 64 * MIB);
            format_disk(&path, None, None, true).unwrap();
        }
    }

    /// Tests images that were made by the real programs, as far as these are installed.
    #[test]
    fn a_file_system_is_refused_and_named() {
        let makers: [(&str, &[&str], &str); 8] = [
            ("mkfs.btrfs", &["-q"], "btrfs"),
            ("mkfs.gfs2", &["-q", "-O", "-p", "lock_nolock"], "GFS2"),
            ("mkfs.reiserfs", &["-q", "-f", "-f"], "ReiserFS"),
            ("mkfs.ext4", &["-q", "-F"], "ext4"),
            ("mkfs.xfs", &["-q"], "XFS"),
            ("mkfs.f2fs", &["-q"], "F2FS"),
            ("mkfs.fat", &["-F", "32"], "FAT"),
            ("mkswap", &["-q"], "swap"),
        ];
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        let mut made = 0;
        for (maker, options, says) in makers {
            File::create(&path).unwrap().set_len(400 * MIB).unwrap();
            let run = std::process::Command::new(maker)
                .env(
                    "PATH",
                    format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default()),
                )
                .args(options)
                .arg(&path)
                .output();
            let output = match run {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                run => run.unwrap(),
            };
            assert!(output.status.success(), "{maker}: {output:?}");
            made += 1;
            let begin = || {
                let mut bytes = vec![0; 2 * MIB as usize];
                File::open(&path).unwrap().read_exact_at(&mut bytes, 0).unwrap();
                bytes
            };
            let before = begin();
            for size in [None, Some(400 * MIB), Some(500 * MIB)] {
                let refused = format_disk(&path, size, None, false).unwrap_err();
                assert!(
                    matches!(refused, DiskError::Holds { what, .. } if what.contains(says)),
                    "{maker}: {refused}"
                );
            }
            assert!(before == begin(), "{maker}: the image was changed");
            assert_eq!(std::fs::metadata(&path).unwrap().len(), 400 * MIB);
            format_disk(&path, None, None, true).unwrap();
            let refused = format_disk(&path, None, None, false).unwrap_err();
            let source = std::error::Error::source(&refused).unwrap().to_string();
            assert!(source.contains("Unibody superblock"), "{source}");
        }
        assert!(made > 0, "none of these programs is installed");
    }

    #[test]
    fn the_error_names_a_missing_directory() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("missing");
        let refused = format(&missing.join("file"), 64 * MIB, false).unwrap_err();
        let DiskError::NoDirectory(named) = refused else {
            panic!("{refused}")
        };
        assert_eq!(named, missing);
    }

    #[test]
    fn a_new_disk_is_private_and_an_empty_file_is_enlarged() {
        let dir = tempfile::tempdir().unwrap();
        let (made, grown) = (dir.path().join("made"), dir.path().join("grown"));
        File::create(&grown).unwrap();
        for path in [&made, &grown] {
            let mut seen = Vec::new();
            format_with_progress(
                path,
                Some(64 * MIB),
                None,
                false,
                Encryption::default(),
                &mut |done, all| seen.push((done, all)),
            )
            .unwrap();
            assert_eq!(std::fs::metadata(path).unwrap().len(), 64 * MIB);
            assert!(
                seen.is_sorted() && seen.last().unwrap().0 * 10 > 64 * MIB * 9,
                "{seen:?}"
            );
        }
        assert_eq!(
            std::fs::metadata(&made).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
}
