//! Writes a volume into an image or a pipe, or serves it over NBD.

use std::fs::{File, Permissions};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use serde::Serialize;
use unibody_client::Target;
use unibody_client::text::whole_path;

use super::copy::Exportable;
use super::far::Far;
use super::{Format, NO_QEMU_IMG, VOLUME, convert, copy, qemu_img};
use crate::allocation::Allocation;
use crate::caller::{Caller, Event};
use crate::nbd::{self, Offer};
use crate::snapshot_reader::Reader;

/// Writes a volume into a disk image.
#[derive(Clone, Debug, PartialEq)]
pub struct ExportVolume {
    /// The volume.
    pub name: String,
    /// Read this snapshot of it.
    pub snapshot: Option<String>,
    /// The file, or `-` for the standard output.
    pub to: String,
    /// Without it, the format is what the file's name says, or else raw.
    pub format: Option<Format>,
    /// Replace a file that exists.
    pub force: bool,
    /// Read through the API, because the node is on another machine.
    pub far: bool,
}

/// An image that was written.
#[derive(Debug, Serialize)]
pub struct Exported {
    volume: String,
    file: PathBuf,
}

/// Serves a volume over NBD until the job is cancelled.
#[derive(Clone, Debug, PartialEq)]
pub struct ServeNbd {
    /// The volume.
    pub name: String,
    /// Read this snapshot of it.
    pub snapshot: Option<String>,
    /// The socket to make.
    pub socket: PathBuf,
    /// Clients may write.
    pub writable: bool,
}

/// The socket of a volume or its snapshot. The reader must outlive all connections to it.
fn open<'a>(
    target: &'a Target,
    name: &str,
    snapshot: Option<&str>,
    caller: &'a Caller,
) -> Result<(Option<Reader<'a>>, PathBuf)> {
    let Some(snapshot) = snapshot else {
        target.check_finished(name)?;
        return Ok((None, target.local_socket(name)?));
    };
    let reader = Reader::open(target, name, snapshot, caller)?;
    let socket = reader.socket().to_owned();
    Ok((Some(reader), socket))
}

impl ExportVolume {
    /// Returns the file, unless it has written to the standard output.
    pub fn run(&self, target: &Target, caller: &Caller) -> Result<Option<Exported>> {
        let (to, snapshot) = (self.to.as_str(), self.snapshot.as_deref());
        let format = self.format.or(Format::of_name(to)).unwrap_or(Format::Raw);
        if format == Format::Ova {
            bail!("an OVA describes a whole VM: choose another format, for example vmdk");
        }
        // The reader of a pipe may stall, and then only killing ends the job. A pipe needs no cleanup.
        if to != "-" {
            caller.needs_cleanup();
        }
        let near = (!self.far)
            .then(|| open(target, &self.name, snapshot, caller))
            .transpose()?;
        let allocation = |size| Allocation::of(target, &self.name, snapshot, size, caller);
        let connect = || {
            let volume: Box<dyn Exportable> = match &near {
                Some((_, socket)) => Box::new(copy::connect(socket)?),
                None => Box::new(Far::open(target, &self.name, snapshot, caller)?),
            };
            anyhow::Ok((allocation(volume.size()), volume))
        };
        if to == "-" {
            if format != Format::Raw {
                bail!("only raw goes to a pipe: name a file for other formats");
            }
            let (allocation, mut volume) = connect()?;
            return copy::to_pipe(caller, &mut *volume, &allocation, &mut std::io::stdout().lock())
                .map(|()| None);
        }
        let to = whole_path(Path::new(to))?;
        if to.exists() && !self.force {
            bail!("{} is there already: --force replaces it", to.display());
        }
        if to.metadata().is_ok_and(|there| !there.is_file()) {
            bail!(
                "{} is not a regular file, and would be replaced by one: export to - and write that to it",
                to.display()
            );
        }
        // The file is renamed when it is complete. It has its name from the start, since a VMDK contains that.
        let (dir, name) = to
            .parent()
            .zip(to.file_name())
            .context("a file has to be named")?;
        let aside = tempfile::Builder::new().prefix(".unibody-").tempdir_in(dir);
        let aside = aside.with_context(|| format!("nothing can be written into {}", dir.display()))?;
        let part = aside.path().join(name);
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&part)?;
        let write_raw = |file: &File| {
            let (allocation, mut volume) = connect()?;
            let size = volume.size();
            copy::to_file(caller, &mut *volume, &allocation, file, |at| {
                caller.progress("export", at, size)
            })
        };
        let output = [&["-O", format.driver()], format.options()].concat();
        match &near {
            _ if format == Format::Raw => write_raw(&file)?,
            Some((_, socket)) => {
                let volume = nbd::connect(socket)?;
                let files = [
                    "--image-opts",
                    VOLUME,
                    part.to_str().context("the path is not UTF-8")?,
                ];
                let allocation = allocation(volume.capacity());
                convert(
                    qemu_img(false)?,
                    volume,
                    Some(allocation),
                    &[&output[..], &files].concat(),
                    caller,
                )?;
            }
            None => {
                ensure!(crate::is_installed("qemu-img"), NO_QEMU_IMG);
                let raw = tempfile::NamedTempFile::new_in(aside.path())?;
                write_raw(raw.as_file())?;
                let done = qemu_img(false)?
                    .args(["convert", "-f", "raw"])
                    .args(output)
                    .args([raw.path(), &part])
                    .output()?;
                caller.check()?;
                ensure!(
                    done.status.success(),
                    "{}",
                    String::from_utf8_lossy(&done.stderr).trim()
                );
            }
        }
        // `qemu-img` does not flush its output.
        file.sync_all()?;
        caller.end_stage();
        std::fs::rename(&part, &to).with_context(|| format!("{} can not be written", to.display()))?;
        // Some file systems of servers cannot flush a directory.
        File::open(dir).and_then(|dir| dir.sync_all()).ok();
        Ok(Some(Exported {
            volume: self.name.clone(),
            file: to,
        }))
    }
}

impl ServeNbd {
    /// Reports [`Event::Serving`] once it listens.
    pub fn run(&self, target: &Target, caller: &Caller) -> Result<()> {
        caller.needs_cleanup();
        let (path, snapshot) = (&*self.socket, self.snapshot.as_deref());
        let (_reader, socket) = open(target, &self.name, snapshot, caller)?;
        let mut volume = nbd::connect(&socket)?;
        let allocation = match self.writable {
            true => Allocation::default(),
            false => Allocation::of(target, &self.name, snapshot, volume.capacity(), caller),
        };
        let offer = Offer {
            writes_through: false,
            is_plain: false,
            name: self.name.clone(),
            size: volume.capacity(),
            writable: self.writable,
            probes: true,
            allocation,
        };
        let listener =
            UnixListener::bind(path).with_context(|| format!("{} can not be made", path.display()))?;
        let _gone = Gone(path);
        std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
        let uri = format!("nbd+unix:///{}?socket={}", self.name, whole_path(path)?.display());
        caller.report(Event::Serving(uri));
        nbd::serve_all(&listener, &mut volume, &offer, caller)
    }
}

/// Removes a socket file when dropped.
struct Gone<'a>(&'a Path);

impl Drop for Gone<'_> {
    fn drop(&mut self) {
        std::fs::remove_file(self.0).ok();
    }
}
