//! Prepares the processes in which a node runs its own program: workers, runners of tasks, and scheduled backups.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// Set for the children of a node.
const MARK: &str = "UNIBODY_CHILD";

/// Whether a node has started this process.
pub fn is_child() -> bool {
    std::env::var_os(MARK).is_some()
}

/// A command whose input and errors are pipes. It inherits neither the node's settings and token, nor its socket to systemd.
pub fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"UNIBODY_") || name == "NOTIFY_SOCKET" {
            command.env_remove(name);
        }
    }
    command
        .arg0("unibody")
        .env(MARK, "1")
        .stdin(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Why a child has failed, as one line.
pub fn error_of(output: &Output) -> Option<String> {
    let said = String::from_utf8_lossy(&output.stderr);
    let last = said
        .rsplit_once("unibody: ")
        .filter(|_| output.status.code().is_some());
    let error = last.map_or(format!("{} {said}", output.status), |(_, last)| last.to_owned());
    (!output.status.success()).then(|| error.split_whitespace().collect::<Vec<_>>().join(" "))
}
