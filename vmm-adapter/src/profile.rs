//! What a name of a VMM stands for on this machine: a built-in VMM, or the file `NAME.toml` that root has written.
//!
//! Invariant: programs and paths come only from such a file. The API, definitions and other nodes give only names.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::lines::line_of;
use crate::{Feature, VmmError, VmmKind, VmmName};

/// Environment variable that names another directory than `/etc/unibody/vmms`.
pub const VMM_DIR_ENV: &str = "UNIBODY_VMM_DIR";
/// The directory with the files that define VMMs.
pub(crate) const VMM_DIR: &str = "/etc/unibody/vmms";
/// Most bytes of such a file.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// The kind of a VMM that has no adapter of its own.
const COMMAND: &str = "command";
/// The features that a VMM and its translator can provide without the help of the node.
const OF_COMMANDS: [Feature; 6] = [
    Feature::Firmware,
    Feature::Emulation,
    Feature::CpuModel,
    Feature::Balloon,
    Feature::Shutdown,
    Feature::Reconnect,
];

/// The file that defines a VMM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmmFile {
    /// The name of a built-in VMM, whose adapter runs the program, or `command`.
    pub(crate) kind: String,
    pub(crate) program: PathBuf,
    /// Appended to those of the adapter or the translator.
    #[serde(default)]
    pub(crate) arguments: Vec<String>,
    /// Files and directories that the program and the translator may read, besides those of the system.
    #[serde(default)]
    pub(crate) reads: Vec<PathBuf>,
    /// For `command`: the program that makes its arguments.
    pub(crate) translator: Option<PathBuf>,
    /// For `command`: what it has.
    #[serde(default)]
    pub(crate) features: Vec<Feature>,
}

/// One VMM of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Profile {
    /// One that needs no file.
    BuiltIn(VmmKind),
    /// One that a file defines.
    Defined(VmmName, Box<VmmFile>),
}

impl VmmFile {
    /// Parses and checks the text of a file. An error has its line.
    fn parse(text: &str) -> Result<Self, String> {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let file: VmmFile = toml::from_str(text).map_err(|error| {
            let before = &text.as_bytes()[..error.span().map_or(0, |span| span.start)];
            let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
            format!("line {line}: {}", error.message().trim().replace('\n', "; "))
        })?;
        match file.mistake() {
            Some((key, number, problem)) => {
                let line = line_of(text, key, Some(number)).unwrap_or(1);
                Err(format!("line {line}: {key}: {problem}"))
            }
            None => Ok(file),
        }
    }

    /// The key, the index in its list, and the problem of the first value that is wrong.
    fn mistake(&self) -> Option<(&'static str, usize, String)> {
        let is_command = self.kind == COMMAND;
        if !is_command && self.built_in_kind().is_none() {
            let kinds = VmmKind::ALL.map(|kind| kind.to_string()).join(", ");
            let problem = format!("{:?} is unknown; write {kinds} or {COMMAND}", self.kind);
            return Some(("kind", 0, problem));
        }
        let lists = [
            ("program", std::slice::from_ref(&self.program)),
            ("translator", self.translator.as_slice()),
            ("reads", &self.reads),
        ];
        for (key, paths) in lists {
            if let Some(at) = paths.iter().position(|path| !path.is_absolute()) {
                return Some((
                    key,
                    at,
                    format!("{:?} is relative; give an absolute path", paths[at]),
                ));
            }
        }
        if let Some(at) = self.arguments.iter().position(|word| word.contains('\0')) {
            return Some(("arguments", at, "it has a zero byte; remove that".into()));
        }
        let only_for_commands = format!("only the kind {COMMAND} takes it; remove it");
        match (is_command, &self.translator) {
            (true, None) => Some(("kind", 0, format!("{COMMAND} needs a `translator`; add one"))),
            (false, Some(_)) => Some(("translator", 0, only_for_commands)),
            (false, None) if !self.features.is_empty() => Some(("features", 0, only_for_commands)),
            _ => {
                let at = self.features.iter().position(|one| !OF_COMMANDS.contains(one))?;
                let known = OF_COMMANDS.map(|feature| feature.to_string()).join(", ");
                let problem = format!(
                    "{} needs an adapter; a {COMMAND} can have {known}",
                    self.features[at]
                );
                Some(("features", at, problem))
            }
        }
    }

    fn built_in_kind(&self) -> Option<VmmKind> {
        self.kind.parse::<VmmName>().ok()?.built_in()
    }
}

/// Reads a file that only root can have written.
fn read_trusted(dir: &Path, path: &Path) -> io::Result<String> {
    // A named pipe would block.
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)?;
    for (path, meta) in [(dir, dir.metadata()?), (path, file.metadata()?)] {
        if meta.uid() != 0 || meta.mode() & 0o022 != 0 {
            let path = path.display();
            return Err(io::Error::other(format!(
                "only root may define a VMM; run `chown root {path}` and `chmod go-w {path}`"
            )));
        }
    }
    let mut bytes = Vec::new();
    if file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        let problem = format!("it is longer than {} KiB; shorten it", FILE_BYTES_MAX >> 10);
        return Err(io::Error::other(problem));
    }
    String::from_utf8(bytes).map_err(|_| io::Error::other("it is not text in UTF-8; save it as that"))
}

impl Profile {
    /// The VMM of this name. `dir` has the files.
    pub(crate) fn load(dir: &Path, name: &VmmName) -> Result<Self, VmmError> {
        if let Some(kind) = name.built_in() {
            return Ok(Profile::BuiltIn(kind));
        }
        let path = dir.join(format!("{name}.toml"));
        let parsed = match read_trusted(dir, &path) {
            Ok(text) => VmmFile::parse(&text),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let name = name.clone();
                return Err(VmmError::Undefined { name, path });
            }
            Err(error) => Err(error.to_string()),
        };
        match parsed {
            Ok(file) => Ok(Profile::Defined(name.clone(), Box::new(file))),
            Err(problem) => Err(VmmError::BadFile { path, problem }),
        }
    }

    /// The built-in VMMs, and then those of the files in `dir`, each with its name. A bad file affects no other.
    pub(crate) fn all(dir: &Path) -> Vec<(String, Result<Self, VmmError>)> {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        let mut files = Vec::from_iter(entries.map(|entry| entry.file_name().to_string_lossy().into_owned()));
        files.sort();
        let defined = files.iter().filter_map(|file| {
            // Editors hide their own files.
            let stem = file.strip_suffix(".toml").filter(|stem| !stem.starts_with('.'))?;
            Some(match stem.parse::<VmmName>() {
                Ok(name) if name.built_in().is_none() => (stem.to_owned(), Profile::load(dir, &name)),
                _ => {
                    let problem = "its name is that of a built-in VMM, or has other characters than a-z A-Z 0-9 - _ . ; rename it";
                    let (path, problem) = (dir.join(file), problem.to_owned());
                    (file.clone(), Err(VmmError::BadFile { path, problem }))
                }
            })
        });
        let built_in = VmmKind::ALL.map(|kind| (kind.to_string(), Ok(Profile::BuiltIn(kind))));
        built_in.into_iter().chain(defined).collect()
    }

    /// The counterpart of [`Profile::name`] and [`Profile::file`].
    pub(crate) fn of(name: VmmName, file: Option<VmmFile>) -> Option<Self> {
        match file {
            Some(file) => Some(Profile::Defined(name, Box::new(file))),
            None => name.built_in().map(Profile::BuiltIn),
        }
    }

    /// Its name.
    pub fn name(&self) -> VmmName {
        match self {
            Profile::BuiltIn(kind) => kind.name(),
            Profile::Defined(name, _) => name.clone(),
        }
    }

    /// The VMM whose adapter runs it. `None` for a command.
    pub fn kind(&self) -> Option<VmmKind> {
        match self {
            Profile::BuiltIn(kind) => Some(*kind),
            Profile::Defined(_, file) => file.built_in_kind(),
        }
    }

    pub(crate) fn file(&self) -> Option<&VmmFile> {
        match self {
            Profile::BuiltIn(_) => None,
            Profile::Defined(_, file) => Some(file),
        }
    }

    /// What it has.
    pub fn features(&self) -> &[Feature] {
        let declared = self.file().map_or(&[][..], |file| &file.features);
        self.kind().map_or(declared, |kind| kind.features())
    }

    /// Whether it has a feature.
    pub fn has(&self, feature: Feature) -> bool {
        self.features().contains(&feature)
    }

    pub(crate) fn reads(&self) -> &[PathBuf] {
        self.file().map_or(&[], |file| &file.reads)
    }

    /// The error for something that this VMM cannot do here.
    pub(crate) fn unsupported(&self, problem: impl Into<String>) -> VmmError {
        let (kind, problem) = (self.name(), problem.into());
        VmmError::Unsupported { kind, problem }
    }
}

/// Entry point for fuzzing. No file may cause a panic, and each error has a line.
pub(crate) fn fuzz(text: &str) {
    if let Err(error) = VmmFile::parse(text) {
        assert!(error.starts_with("line "), "{error}");
    }
}

#[cfg(test)]
mod tests;
