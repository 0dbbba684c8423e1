//! The JSON and the calls for the files inside a backup or a snapshot.

use std::io::Read;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Client, segment};

/// The disks of a VM or a volume at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSource {
    /// The VM or volume.
    pub name: String,
    /// The name is that of a volume, even if there is a VM with this name.
    pub volume: bool,
    /// The name of a snapshot, or the ID of a backup.
    pub at: String,
    /// For a backup: the location of its repository.
    pub repository: Option<String>,
}

/// A question about a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRequest {
    /// The device of its file system. Without it, the root of the operating system.
    pub file_system: Option<String>,
    /// Its path in there.
    pub path: String,
    /// Send its content, or a directory as a tar archive. Otherwise the answer is a [`FileListing`].
    pub wants_content: bool,
}

/// A file system on a guest's disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GuestFileSystem {
    /// Its device, such as `/dev/sda1` for the first partition of the first disk.
    pub device: String,
    /// Its type, such as `ext4` or `ntfs`.
    pub kind: String,
}

/// A file of a guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GuestFile {
    /// Its name.
    pub name: String,
    /// `file`, `directory`, `link` or `other`.
    pub kind: String,
    /// Its size, bytes.
    pub size: u64,
    /// When it was last changed, seconds since 1970.
    pub time: u64,
}

/// A directory or a file of a guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FileListing {
    /// All file systems on the disks.
    pub file_systems: Vec<GuestFileSystem>,
    /// The one that is listed. The root of an operating system has the others mounted as its `/etc/fstab` says.
    pub file_system: String,
    /// The path, without links.
    pub path: String,
    /// Whether that is a directory.
    pub directory: bool,
    /// The files in it, or the file itself.
    pub files: Vec<GuestFile>,
    /// The number of further files, which are not listed.
    pub more: u64,
    /// What could not be mounted, and whether the snapshot is doubtful.
    pub warnings: Vec<String>,
}

impl Client {
    /// The answer to a question about a file.
    pub fn guest_file(&self, source: &FileSource, request: &FileRequest) -> Result<impl Read + use<>> {
        let keys = [
            ("name", Some(&source.name)),
            ("at", Some(&source.at)),
            ("repository", source.repository.as_ref()),
            ("file_system", request.file_system.as_ref()),
            ("path", Some(&request.path)),
        ];
        let query: String = keys
            .iter()
            .filter_map(|(key, value)| Some(format!("&{key}={}", segment((*value)?))))
            .collect();
        let route = if request.wants_content {
            "/v1/files/content"
        } else {
            "/v1/files"
        };
        self.get_stream(&format!("{route}?volume={}{query}", source.volume))
    }
}
