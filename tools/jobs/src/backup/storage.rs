//! The files of a repository: in a directory, or on a server that `rclone` reaches.

use anyhow::Result;

/// The name of the file that makes a repository. It has no directory.
pub(super) const CONFIG: &str = "config";
/// The directory of packs.
pub(super) const DATA: &str = "data";
/// The directory of packs while rclone writes them. Its versions disagree on where a partial file in [`DATA`] belongs.
pub(super) const UPLOADS: &str = "uploads";
/// While a file is written, it has its name, this and a random word. restic ignores such files.
pub(super) const PARTIAL: &str = "-unibody-";

/// A file of a repository: its kind, which is a directory, and its name. The configuration is `("", CONFIG)`.
pub(super) type Name<'a> = (&'a str, &'a str);

/// Keeps files, each of which is written once.
pub(super) trait Storage: Send + Sync {
    /// Makes the directories of a new repository.
    fn create(&self) -> Result<()>;
    /// The names and sizes of the files of a kind. A directory that is missing has none.
    fn list(&self, kind: &str) -> Result<Vec<(String, u64)>>;
    /// The size of a file, if it is there.
    fn size(&self, file: Name<'_>) -> Result<Option<u64>>;
    /// Reads a file, or the range with this offset and length.
    fn read(&self, file: Name<'_>, range: Option<(u64, usize)>) -> Result<Vec<u8>>;
    /// Writes a file. It appears whole or not at all.
    fn write(&self, file: Name<'_>, content: &[u8]) -> Result<()>;
    /// Whether a file that was written survives a loss of power.
    fn flushes(&self) -> bool;
    /// Removes a file, if it is there.
    fn remove(&self, file: Name<'_>) -> Result<()>;
}
