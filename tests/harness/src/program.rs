//! Runs commands of the program, with its files in a temporary directory.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::process::run;

/// The program under test: the one that `UNIBODY` names, or else the one that was built with the caller's profile.
pub fn program_path() -> PathBuf {
    let built = || {
        // Cargo keeps tests and benchmarks below `PROFILE/build`, and the program in `PROFILE`.
        let caller = std::env::current_exe().unwrap();
        let build = caller.ancestors().find(|dir| dir.ends_with("build"));
        build
            .expect("outside of Cargo's directory, set UNIBODY")
            .with_file_name("unibody")
    };
    let path = std::env::var_os("UNIBODY").map_or_else(built, PathBuf::from);
    let hint = "build it first, for a benchmark with `cargo build --release -p unibody-tools`";
    path.canonicalize()
        .unwrap_or_else(|error| panic!("{}: {error}: {hint}", path.display()))
}

/// A command of the program, still without arguments.
pub fn program() -> Command {
    Command::new(program_path())
}

/// Installs a program that differs from all earlier ones, as a package manager does.
pub fn install(path: &Path, release: u8) {
    let new = path.with_extension("new");
    std::fs::copy(program_path(), &new).unwrap();
    let mut file = std::fs::File::options().append(true).open(&new).unwrap();
    file.write_all(&[release]).and_then(|()| file.sync_all()).unwrap();
    std::fs::rename(new, path).unwrap();
}

/// A directory that is removed at the end.
pub struct Place(tempfile::TempDir);

impl Place {
    /// Creates it among the temporary files.
    #[expect(clippy::new_without_default, reason = "it creates a directory")]
    pub fn new() -> Self {
        Place::within(&std::env::temp_dir())
    }

    /// Creates it in `dir`.
    pub fn within(dir: &Path) -> Self {
        Place(tempfile::tempdir_in(dir).unwrap())
    }

    /// The path of a file here.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The same as text.
    pub fn str(&self, name: &str) -> String {
        self.path(name).to_str().unwrap().to_owned()
    }

    /// Formats a disk. Returns its path.
    pub fn disk(&self, name: &str, size: &str) -> String {
        let path = self.str(name);
        runs(&["disk", "format", &path, "--size", size]);
        path
    }

    /// Allows or prevents that the node writes its state: a directory blocks the path of the next version.
    pub fn state_can_be_written(&self, can: bool) {
        let next = self.path("state/state.new");
        if can {
            std::fs::remove_dir(&next).unwrap();
        } else {
            std::fs::remove_file(&next).ok();
            std::fs::create_dir(&next).unwrap();
            // With an incomplete line at the end, the node cannot append changes and has to write the whole state.
            let changes = std::fs::OpenOptions::new()
                .append(true)
                .open(self.path("state/changes.jsonl"));
            changes.unwrap().write_all(b"{").unwrap();
        }
    }

    /// A `--volume` flag with a socket here.
    pub fn volume(&self, name: &str, options: &str) -> String {
        format!("{name},{options},socket={}", self.str(&format!("{name}.sock")))
    }
}

/// Runs the program.
pub fn output(arguments: &[&str]) -> Output {
    program().args(arguments).stdin(Stdio::null()).output().unwrap()
}

/// Runs a command that has to succeed. Returns its output.
pub fn runs(arguments: &[&str]) -> String {
    stdout(program().args(arguments))
}

/// Runs `unibody bench` on a socket, with flags that are separated by spaces. It has to succeed. Returns its output.
/// It overwrites any data, and makes no request beyond its load.
pub fn bench(socket: &str, flags: &str) -> String {
    stdout(
        program()
            .args(["bench", socket, "--force"])
            .args(flags.split(' ')),
    )
}

/// Fills or verifies the first `size` bytes of a volume. `mode` is `--fill` or `--verify-only`.
pub fn stamps(socket: &str, mode: &str, seed: &str, size: &str) {
    bench(socket, &format!("{mode} --seed {seed} --bs 64K --size {size}"));
}

/// Runs a command in the directory of a place. It has to succeed.
pub fn runs_in(place: &Place, arguments: &[&str]) -> String {
    stdout(program().args(arguments).current_dir(place.0.path()))
}

/// Runs a command that has to fail. Returns its error.
pub fn fails(arguments: &[&str]) -> String {
    stderr(program().args(arguments))
}

/// The items of a list in JSON.
#[track_caller]
pub fn each(list: &Value) -> std::slice::Iter<'_, Value> {
    list.as_array().unwrap().iter()
}

/// The output of a command that has to succeed.
pub fn stdout(command: &mut Command) -> String {
    let output = run(command.stdin(Stdio::null())).unwrap_or_else(|error| panic!("{error:#}"));
    String::from_utf8(output.stdout).unwrap()
}

/// The words of a command line.
pub fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// The error of a command that has to fail, without a panic.
pub(crate) fn stderr(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{command:?} should have failed");
    assert!(!errors.contains("panicked"), "{command:?}: {errors}");
    errors
}
