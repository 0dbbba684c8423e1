//! Finds a VMM's program, by its file, by an environment variable or in PATH, and asks for its version.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::jail::companion;
use crate::{Profile, VmmError};

/// How long the version of a program is remembered.
const VERSION_KEPT: Duration = Duration::from_secs(10);

/// Time for a command to print its version, which it may never do. Requests about other VMMs wait meanwhile. A known kind has ten times as long.
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);
/// Where the package has the programs that it brings along.
const PACKAGED: &str = "/usr/lib/unibody";

/// Where a program is looked for.
pub(crate) struct Binary {
    /// The environment variable that can hold the program's path. It takes precedence over PATH.
    pub(crate) variable: &'static str,
    /// The program's name in PATH, and otherwise in [`PACKAGED`].
    pub(crate) name: &'static str,
}

impl Binary {
    /// The program of a VMM. The file of a defined one names it.
    pub(crate) fn of(&self, profile: &Profile) -> Result<PathBuf, VmmError> {
        match profile.file() {
            Some(file) if is_program(&file.program) => Ok(file.program.clone()),
            Some(file) => Err(not_executable(profile, &file.program)),
            None => self.find().map_err(|searched| VmmError::NoBinary {
                kind: profile.name(),
                searched,
                variable: self.variable,
            }),
        }
    }

    /// The path of the program. An error says where it was looked for.
    pub(crate) fn find(&self) -> Result<PathBuf, String> {
        self.find_in(
            std::env::var_os(self.variable).as_deref(),
            std::env::var_os("PATH").as_deref(),
        )
    }

    fn find_in(&self, variable: Option<&OsStr>, path: Option<&OsStr>) -> Result<PathBuf, String> {
        if let Some(value) = variable.filter(|value| !value.is_empty()) {
            let named = std::path::absolute(value).unwrap_or_else(|_| value.into());
            return match is_program(&named) {
                true => Ok(named),
                false => Err(format!(
                    "{} names {}, which is not an executable file with a path in UTF-8",
                    self.variable,
                    named.display()
                )),
            };
        }
        std::env::split_paths(path.unwrap_or_default())
            .chain([PACKAGED.into()])
            .map(|dir| dir.join(self.name))
            .find(|candidate| candidate.is_absolute() && is_program(candidate))
            .ok_or_else(|| format!("no {} in PATH", self.name))
    }
}

/// The error for a program that the file of a VMM names in vain.
pub(crate) fn not_executable(profile: &Profile, path: &Path) -> VmmError {
    profile.unsupported(format!(
        "{} is not an executable file; install it, or correct {}.toml",
        path.display(),
        profile.name()
    ))
}

/// The first line of what `--version` prints. Asking costs half as much as the start of a small VM, so the answer is kept for a
/// moment, unless the file changes. A script may run another program each time.
pub(crate) fn version(profile: &Profile, binary: &Path) -> Result<String, VmmError> {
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
    let version = match ask_version(profile, binary) {
        // The contract of a command does not include `--version`.
        Err(_) if profile.kind().is_none() => "unknown version".to_owned(),
        asked => asked?,
    };
    known().insert(binary.to_owned(), (file, Instant::now(), version.clone()));
    Ok(version)
}

fn ask_version(profile: &Profile, binary: &Path) -> Result<String, VmmError> {
    let mut command = Command::new(binary);
    command.arg("--version");
    let printed = match profile.file() {
        // Its owner need not be root.
        Some(file) => {
            let timeout = VERSION_TIMEOUT * if profile.kind().is_some() { 10 } else { 1 };
            companion::ask(command, &file.reads, &[], timeout).map_err(|error| error.to_string())
        }
        None => {
            let output = command.stdin(Stdio::null()).output();
            let output = output.map_err(VmmError::io("asking for the version", binary))?;
            let has_succeeded = output.status.success();
            has_succeeded
                .then_some(output.stdout)
                .ok_or(format!("ended with {}", output.status))
        }
    };
    let line = printed.and_then(|printed| {
        let text = String::from_utf8_lossy(&printed);
        let line = text.lines().map(str::trim).find(|line| !line.is_empty());
        line.map(str::to_owned).ok_or("printed nothing".to_owned())
    });
    line.map_err(|why| {
        profile.unsupported(format!(
            "{} --version {why}; is it the right program?",
            binary.display()
        ))
    })
}

/// Whether the file can be executed and its path can be written as JSON, which needs UTF-8.
pub(crate) fn is_program(path: &Path) -> bool {
    let meta = path.metadata();
    path.to_str().is_some() && meta.is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SH: Binary = Binary {
        variable: "UNIBODY_SH",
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
            let error = SH.find_in(Some(OsStr::new(bad)), path).unwrap_err();
            assert!(error.contains(bad) && error.contains("UNIBODY_SH"), "{error}");
        }
        let error = SH.find_in(None, Some(OsStr::new("/none"))).unwrap_err();
        assert_eq!(error, "no sh in PATH");
    }
}
