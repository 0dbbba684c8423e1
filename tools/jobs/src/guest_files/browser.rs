//! Mounts the file systems of a guest read-only, and answers questions about their files.

use std::io::Write;

use anyhow::{Context, Result, bail, ensure};
use unibody_client::guest_files::{FileListing, FileRequest, GuestFile, GuestFileSystem};

use super::fish::{Fish, LINE_BYTES_MAX};
use super::gaps::{self, Gap};

/// Most files of one listing.
const LISTED_MAX: usize = 20_000;
/// What libguestfs lists, and cannot mount.
const UNREADABLE: [&str; 4] = ["unknown", "swap", "crypto_LUKS", "BitLocker"];

/// The files of a guest.
pub struct Browser<'a> {
    fish: Fish<'a>,
    file_systems: Vec<GuestFileSystem>,
    /// The file systems that hold an operating system.
    roots: Vec<String>,
    /// The file system that is mounted at the root, and what could not be mounted below it.
    mounted: Option<(String, Vec<Gap>)>,
    /// A warning that is added to each listing.
    pub(crate) warning: Option<String>,
}

fn pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter_map(|line| line.trim_start().split_once(": "))
}

/// A file with the status that `guestfish` has printed.
fn file(name: &[u8], status: &str) -> GuestFile {
    let field = |key| {
        pairs(status)
            .find(|(name, _)| *name == key)
            .and_then(|(_, value)| value.parse().ok())
            .unwrap_or(0u64)
    };
    let kind = match field("st_mode") >> 12 {
        0o10 => "file",
        0o04 => "directory",
        0o12 => "link",
        _ => "other",
    };
    GuestFile {
        name: String::from_utf8_lossy(name).into_owned(),
        kind: kind.into(),
        size: field("st_size"),
        time: field("st_mtime_sec"),
    }
}

impl<'a> Browser<'a> {
    pub(super) fn new(mut fish: Fish<'a>) -> Result<Self> {
        // Files can be read without knowing their operating system.
        let roots = fish.text(&["inspect-os"]).or_else(|error| {
            if fish.is_broken {
                Err(error)
            } else {
                Ok(String::new())
            }
        })?;
        let listed = fish.text(&["list-filesystems"])?;
        let mut file_systems = Vec::from_iter(pairs(&listed).map(|(device, kind)| GuestFileSystem {
            device: device.into(),
            kind: kind.into(),
        }));
        file_systems.retain(|one| !UNREADABLE.contains(&&*one.kind));
        ensure!(
            !file_systems.is_empty(),
            "the disks have no file system that can be read. If they are encrypted, restore or clone the VM, and start that"
        );
        Ok(Browser {
            fish,
            file_systems,
            roots: roots.lines().map(str::to_owned).collect(),
            mounted: None,
            warning: None,
        })
    }

    /// Whether no further question can be answered.
    pub fn is_broken(&self) -> bool {
        self.fish.is_broken
    }

    fn mount(&mut self, asked: Option<&String>) -> Result<(String, Vec<Gap>)> {
        let devices = Vec::from_iter(self.file_systems.iter().map(|one| &one.device));
        let device = asked.or(self.roots.first()).unwrap_or(devices[0]).clone();
        ensure!(
            devices.contains(&&device) || self.roots.contains(&device),
            "there is no file system {device:?}, only {devices:?}"
        );
        if let Some(mounted) = self.mounted.clone().filter(|(root, _)| *root == device) {
            return Ok(mounted);
        }
        self.mounted = None;
        self.fish.text(&["umount-all"])?;
        self.fish.text(&["mount-ro", &device, "/"])?;
        let gaps = match self.roots.contains(&device) {
            true => self.mount_below(&device)?,
            false => Vec::new(),
        };
        Ok(self.mounted.insert((device, gaps)).clone())
    }

    /// Mounts the other file systems of an operating system.
    fn mount_below(&mut self, root: &str) -> Result<Vec<Gap>> {
        let table = self.fish.text(&["inspect-get-mountpoints", root])?;
        let mut below = Vec::from_iter(pairs(&table).filter(|(path, _)| *path != "/"));
        below.sort_unstable();
        // Windows has no fstab.
        let fstab = self.fish.text(&["cat", "/etc/fstab"]).unwrap_or_default();
        let mut gaps = gaps::not_found(&fstab, &Vec::from_iter(below.iter().map(|(path, _)| *path)));
        for (path, other) in below {
            if let Err(why) = self.fish.text(&["mount-ro", other, path]) {
                let (path, why) = (path.into(), why.to_string());
                gaps.push(Gap { path, why });
            }
        }
        Ok(gaps)
    }

    /// A listing names all file systems, so a damaged one must not hide the others.
    fn mount_any(&mut self, warnings: &mut Vec<String>) -> Result<(String, Vec<Gap>)> {
        self.mount(None).or_else(|why| {
            let other = self
                .file_systems
                .clone()
                .iter()
                .find_map(|one| self.mount(Some(&one.device)).ok());
            let Some((device, gaps)) = other else {
                return Err(why);
            };
            warnings.push(format!(
                "this is {device:?}, because the first file system can not be mounted: {why}"
            ));
            Ok((device, gaps))
        })
    }

    /// The path without links. For Windows it may be written as there.
    fn resolve(&mut self, device: &str, path: &str) -> Result<String> {
        let is_windows = self
            .file_systems
            .iter()
            .any(|one| one.device == device && one.kind == "ntfs");
        let mut path = format!("/{}", path.trim_start_matches('/'));
        if is_windows {
            let rest = path
                .strip_prefix("/C:")
                .or(path.strip_prefix("/c:"))
                .filter(|_| self.roots.iter().any(|root| root == device));
            path = self.fish.text(&[
                "case-sensitive-path",
                &format!("/{}", rest.unwrap_or(&path).replace('\\', "/")),
            ])?;
        }
        self.fish.text(&["realpath", &path])
    }

    /// The first files of a directory, and the number of the others.
    fn list(&mut self, path: &str) -> Result<(Vec<GuestFile>, u64)> {
        let names = self.fish.bytes(&["ls0", path, "-"])?;
        let mut names = Vec::from_iter(names.split(|byte| *byte == 0).filter(|name| !name.is_empty()));
        names.sort_unstable();
        let (more, mut files) = (names.drain(names.len().min(LISTED_MAX)..).count(), Vec::new());
        // A list argument of `guestfish` cannot hold names with a single quote or a backslash.
        let (odd, plain): (Vec<_>, Vec<_>) = names
            .into_iter()
            .partition(|name| name.iter().any(|byte| b"'\\".contains(byte)));
        for name in odd {
            files.push(file(
                name,
                &self
                    .fish
                    .text(&[b"lstatns".to_vec(), [path.as_bytes(), name].join(&b'/')])?,
            ));
        }
        let longest = plain.iter().map(|name| name.len()).max().unwrap_or(0);
        for batch in plain.chunks(((LINE_BYTES_MAX / 5).saturating_sub(path.len()) / (longest + 3)).max(1)) {
            let list = [b"'", &batch.join(&b"' '"[..])[..], b"'"].concat();
            let statuses = self.fish.text(&[b"lstatnslist", path.as_bytes(), &list])?;
            files.extend(
                batch
                    .iter()
                    .zip(statuses.split('}'))
                    .map(|(name, status)| file(name, status)),
            );
        }
        files.sort_by(|one, other| one.name.cmp(&other.name));
        Ok((files, more as u64))
    }

    /// Writes a listing as JSON, the content of a file, or a directory as a tar archive.
    pub fn answer(&mut self, request: &FileRequest, to: &mut dyn Write) -> Result<()> {
        let mut warnings = Vec::from_iter(self.warning.clone());
        let (file_system, gaps) = match &request.file_system {
            None if !request.wants_content => self.mount_any(&mut warnings)?,
            asked => self.mount(asked.as_ref())?,
        };
        let path = self
            .resolve(&file_system, &request.path)
            .with_context(|| format!("{:?} is not found in {file_system:?}", request.path))?;
        if request.wants_content {
            gaps::check_download(&gaps, &path)?;
        }
        warnings.extend(gaps.iter().map(Gap::to_string));
        let found = file(
            path.rsplit('/').next().unwrap_or_default().as_bytes(),
            &self.fish.text(&["statns", &path])?,
        );
        let directory = found.kind == "directory";
        let (files, more) = match (request.wants_content, &*found.kind) {
            (true, "file") => return self.fish.run(&["download", &path, "-"], to),
            (true, "directory") => return self.fish.run(&["tar-out", &path, "-", "numericowner:true"], to),
            (true, _) => bail!("{path:?} is neither a file nor a directory"),
            (false, "directory") => self.list(&path)?,
            (false, _) => (vec![found], 0),
        };
        let listing = FileListing {
            file_systems: self.file_systems.clone(),
            file_system,
            path,
            directory,
            files,
            more,
            warnings,
        };
        Ok(to.write_all(&serde_json::to_vec(&listing)?)?)
    }
}
