//! The program that a node starts for backups and tasks.

use std::path::PathBuf;
use std::sync::OnceLock;

pub(crate) static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Names the `unibody` program. The nodes of a process that does not call this start no backups and no tasks.
pub fn set_program(path: PathBuf) {
    PROGRAM.get_or_init(|| path);
}
