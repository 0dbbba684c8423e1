//! Packs the initial file system of a Linux guest. Equal content gives equal bytes.

use std::collections::BTreeMap;
use std::io::{self, Cursor};

use cpio::NewcBuilder;

const FILE: u32 = 0o100_755;
const DIRECTORY: u32 = 0o040_755;
const CONSOLE: u32 = 0o020_600;

/// The files of an archive, by their paths. It also gets their directories, and a console.
#[derive(Default)]
pub struct Initramfs(BTreeMap<String, Vec<u8>>);

impl Initramfs {
    /// Adds an executable file.
    pub fn file(&mut self, path: &str, content: &[u8]) {
        self.0.insert(path.trim_start_matches('/').into(), content.into());
    }

    /// The archive, as the kernel unpacks it.
    pub fn pack(self) -> io::Result<Vec<u8>> {
        let entry = |path: &str, mode| NewcBuilder::new(path).mode(mode);
        let console = entry("dev/console", CONSOLE).rdev_major(5).rdev_minor(1);
        // A directory sorts before its files.
        let mut entries = BTreeMap::from([("dev/console", (console, &[][..]))]);
        entries.insert("dev", (entry("dev", DIRECTORY), &[]));
        for (path, content) in &self.0 {
            for (end, _) in path.match_indices('/') {
                entries.insert(&path[..end], (entry(&path[..end], DIRECTORY), &[]));
            }
            entries.insert(path, (entry(path, FILE), content));
        }
        let entries = entries
            .into_values()
            .map(|(entry, content)| (entry, Cursor::new(content)));
        cpio::write_cpio(entries, Vec::new())
    }
}
