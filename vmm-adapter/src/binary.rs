//! Finds a VMM's program, by an environment variable or in PATH.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::{VmmError, VmmKind};

/// How long the version of a program is remembered.
const VERSION_KEPT: Duration = Duration::from_secs(10);

/// The program of one VMM.
pub(crate) struct Binary {
    pub(crate) kind: VmmKind,
    /// The environment variable that can hold the program's path. It takes precedence over PATH.
    pub(crate) variable: &'static str,
    /// The program's name in PATH.
    pub(crate) name: &'static str,
}

impl Binary {
    /// The path of the program.
    pub(crate) fn find(&self) -> Result<PathBuf, VmmError> {
        self.find_in(
            std::env::var_os(self.variable).as_deref(),
            std::env::var_os("PATH").as_deref(),
        )
    }

    fn find_in(&self, variable: Option<&OsStr>, path: Option<&OsStr>) -> Result<PathBuf, VmmError> {
        let missing = |searched| VmmError::NoBinary {
            kind: self.kind,
            searched,
            variable: self.variable,
        };
        if let Some(value) = variable.filter(|value| !value.is_empty()) {
            let named = std::path::absolute(value).unwrap_or_else(|_| value.into());
            return if is_program(&named) {
                Ok(named)
            } else {
                Err(missing(format!(
                    "{} names {}, which is not an executable file with a path in UTF-8",
                    self.variable,
                    named.display()
                )))
            };
        }
        std::env::split_paths(path.unwrap_or_default())
            .map(|dir| dir.join(self.name))
            .find(|candidate| candidate.is_absolute() && is_program(candidate))
            .ok_or_else(|| missing(format!("no {} in PATH", self.name)))
    }

    /// The first line of what `--version` prints. Asking costs half as much as the start of a small VM, so the answer is kept for a
    /// moment, unless the file changes. A script may run another program each time.
    pub(crate) fn version(&self, binary: &Path) -> Result<String, VmmError> {
        type File = Option<(u64, i64, i64)>;
        static KNOWN: Mutex<BTreeMap<PathBuf, (File, Instant, String)>> = Mutex::new(BTreeMap::new());
        let known = || KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
        let file = binary
            .metadata()
            .ok()
            .map(|meta| (meta.ino(), meta.ctime(), meta.ctime_nsec()));
        if let Some((_, _, version)) = known()
            .get(binary)
            .filter(|(then, at, _)| *then == file && at.elapsed() < VERSION_KEPT)
        {
            return Ok(version.clone());
        }
        let version = self.ask_version(binary)?;
        known().insert(binary.to_owned(), (file, Instant::now(), version.clone()));
        Ok(version)
    }

    fn ask_version(&self, binary: &Path) -> Result<String, VmmError> {
        let output = Command::new(binary)
            .arg("--version")
            .stdin(Stdio::null())
            .output()
            .map_err(VmmError::io("asking for the version", binary))?;
        let text = String::from_utf8_lossy(&output.stdout);
        match text.lines().next() {
            Some(line) if output.status.success() => Ok(line.trim().to_owned()),
            _ => Err(VmmError::Unsupported {
                kind: self.kind,
                problem: format!(
                    "{} --version ended with {}; is it the right program?",
                    binary.display(),
                    output.status
                ),
            }),
        }
    }
}

/// Whether the file can be executed and its path can be written as JSON, which needs UTF-8.
fn is_program(path: &Path) -> bool {
    let meta = path.metadata();
    path.to_str().is_some() && meta.is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SH: Binary = Binary {
        kind: VmmKind::Qemu,
        variable: "UNIBODY_QEMU",
        name: "sh",
    };

    #[test]
    fn the_variable_takes_precedence_even_if_it_is_wrong() {
        let path = Some(OsStr::new("relative:/bin:/usr/bin"));
        assert_eq!(SH.find_in(None, path).unwrap(), Path::new("/bin/sh"));
        assert_eq!(
            SH.find_in(Some(OsStr::new("")), path).unwrap(),
            Path::new("/bin/sh")
        );
        assert_eq!(
            SH.find_in(Some(OsStr::new("/bin/cat")), path).unwrap(),
            Path::new("/bin/cat")
        );
        for bad in ["/none", "/etc/passwd", "/etc"] {
            let error = SH.find_in(Some(OsStr::new(bad)), path).unwrap_err().to_string();
            assert!(error.contains(bad) && error.contains("UNIBODY_QEMU"), "{error}");
        }
        let error = SH
            .find_in(None, Some(OsStr::new("/none")))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("no sh in PATH") && error.contains("UNIBODY_QEMU"),
            "{error}"
        );
    }
}
