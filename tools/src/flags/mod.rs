//! Checks values of the command line that several commands take: paths, times, and the size of a VM.

pub(crate) mod node;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::builder::{PathBufValueParser, TypedValueParser};
use unibody_vmm_adapter::spec::{MEMORY_BYTES_MAX, MEMORY_BYTES_MIN, Memory, VCPUS_MAX};

/// The longest time that can be given, seconds. It can be added to any clock time without an overflow.
pub(crate) const SECONDS_MAX: u64 = u32::MAX as u64;

/// A parser for the virtual CPUs of a VM.
pub(crate) fn vm_cpus() -> impl TypedValueParser<Value = u32> {
    clap::value_parser!(u32).range(1..=i64::from(VCPUS_MAX))
}

/// Reads the memory of a VM.
pub(crate) fn vm_memory(text: &str) -> Result<Memory, String> {
    let memory = text.parse::<Memory>().map_err(|error| error.to_string())?;
    match (MEMORY_BYTES_MIN..=MEMORY_BYTES_MAX).contains(&memory.0)
        && memory.0.is_multiple_of(MEMORY_BYTES_MIN)
    {
        true => Ok(memory),
        false => Err("give whole MiB from 1M to 16T, with the unit, as in 512M".into()),
    }
}

/// Reads the name of a VM, or of its guest or user.
pub(crate) fn name(text: &str) -> Result<String, String> {
    match unibody_state::is_name(text) {
        true => Ok(text.to_owned()),
        false => Err(unibody_state::Refused::Name(text.to_owned()).to_string()),
    }
}

/// A parser for paths that have to be UTF-8, because they are kept or printed as JSON.
pub(crate) fn text_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| match path.to_str() {
        Some(_) => Ok(path),
        None => Err(not_text(&path)),
    })
}

fn not_text(path: &Path) -> String {
    format!(
        "{} is not UTF-8: rename the file or directory, or use another path",
        path.display()
    )
}

/// An absolute path, which is right for a node in any directory.
pub(crate) fn whole_path(path: &Path) -> Result<PathBuf> {
    let whole = std::path::absolute(path)
        .with_context(|| format!("the absolute path of {} can not be found", path.display()))?;
    match whole.to_str() {
        Some(_) => Ok(whole),
        None => bail!(not_text(&whole)),
    }
}

/// [`whole_path`] for a disk, which may be a device of SPDK.
pub(crate) fn whole_disk_path(path: &Path) -> Result<PathBuf> {
    match unibody_dataplane::disk::driver::device_name(path) {
        Some(_) => Ok(path.to_path_buf()),
        None => whole_path(path),
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn a_path_that_is_no_text_is_refused() {
        let whole = |bytes: &[u8]| whole_path(Path::new(OsStr::from_bytes(bytes)));
        assert_eq!(whole("/größe".as_bytes()).unwrap(), Path::new("/größe"));
        assert!(whole(b"x").unwrap().is_absolute());
        let error = whole(b"/gr\xf6\xdfe").unwrap_err().to_string();
        assert!(error.contains("rename"), "{error}");
    }
}
