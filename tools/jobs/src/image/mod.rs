//! Imports disk images to volumes, and exports volumes as images.
//!
//! `qemu-img` converts the formats, and accesses the volume through a small NBD server, `nbd`. Raw images are copied
//! directly. All `children` that parse an image are confined. In a task, `quarantine` takes the place of temporary files.

mod amount;
mod archive;
mod bytes;
mod children;
mod container;
mod content;
mod copy;
mod current;
mod download;
pub(crate) mod encoding;
pub(crate) mod encryption;
mod export;
mod far;
mod format;
pub(crate) mod head;
mod input;
mod manifest;
mod outgoing;
mod ova;
mod package;
mod quarantine;
mod reading;
mod sparse;
mod unpacked;
mod url;
mod vmdk;
mod whole;
pub(crate) mod xml;

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

pub(crate) use amount::data_in;
use anyhow::{Context, Result, bail};
pub(crate) use archive::Archive;
use bytes::Cursor;
use container::Container;
pub(crate) use copy::{
    RANGE_MAX, SECTOR, UNIT, connect, overwrite_parts, read_around, read_parts, read_range, write_range,
};
pub use export::{ExportVolume, Exported, ServeNbd};
pub use format::Format;
pub(crate) use input::Origin;
use input::{Image, Stored};
pub(crate) use outgoing::open_outgoing;
pub(crate) use package::first_names;
pub(crate) use quarantine::Quarantine;
pub(crate) use reading::{Depth, Reading, Unread};
use serde_json::Value;
use unibody_dataplane::ids::BLOCK;
pub(crate) use url::is_url;

use crate::allocation::Allocation;
use crate::caller::{Caller, Event};
use crate::nbd::{self, Offer};
use crate::volume_io::Client;

/// The options with which `qemu-img` opens the volume: an NBD connection on its standard input.
const VOLUME: &str = "driver=raw,file.driver=nbd,file.server.type=fd,file.server.str=0";

/// A validated image that is ready to be imported.
pub(crate) struct Import {
    image: Image,
    /// What the operator has called it.
    from: String,
    /// Size of the disk in the image.
    own: u64,
    /// Size of the volume.
    pub(crate) size: u64,
}

impl Import {
    /// Opens and validates the image before its volume is created. `size` requests a larger volume than the image
    /// needs.
    pub(crate) fn open(
        from: Origin<'_>,
        format: Option<Format>,
        size: Option<u64>,
        caller: &Caller,
    ) -> Result<Self> {
        Import::open_as(from, Reading::with(format), size, caller)
    }

    /// The same for the image of a CD-ROM.
    pub(crate) fn open_iso(from: Origin<'_>, caller: &Caller) -> Result<Self> {
        let reading = Reading {
            is_cdrom: true,
            ..Reading::with(Some(Format::Raw))
        };
        Import::open_as(from, reading, None, caller)
    }

    /// The same with all that a command knows. It fails with [`Unread`] where the checks would exceed their [`Depth`].
    pub(crate) fn open_as(
        from: Origin<'_>,
        reading: Reading<'_>,
        size: Option<u64>,
        caller: &Caller,
    ) -> Result<Self> {
        caller.needs_cleanup();
        let image = input::open(from, reading, size, caller)?;
        Import::of(image, from.name(), size, reading.depth, caller)
    }

    fn of(image: Image, from: String, size: Option<u64>, depth: Depth, caller: &Caller) -> Result<Self> {
        let own = match &image {
            Image::Stream(_) => size.unwrap_or_default(),
            Image::File(file) if file.format == Format::Raw => {
                let mut head = vec![0; whole::HEAD];
                content::read_at(file.container.bytes(), &mut head, 0)?;
                whole::check(&head, file.place.size, &from, caller)?;
                file.place.size
            }
            Image::File(_) if depth == Depth::Headers => bail!(Unread),
            Image::File(file) => checked_size(file, &from, caller)?,
        };
        if own == 0 {
            bail!("{from} is empty");
        }
        head::check_fits(&from, own, size)?;
        let size = size.unwrap_or(own.next_multiple_of(BLOCK as u64));
        Ok(Import {
            image,
            from,
            own,
            size,
        })
    }

    /// Writes the image to a new volume, which is served on `socket`.
    pub(crate) fn write(self, socket: &Path, caller: &Caller) -> Result<()> {
        let (begun, size, mut own) = (Instant::now(), self.size, self.own);
        let mut volume = match &self.image {
            Image::File(file) if file.format != Format::Raw => nbd::connect(socket)?,
            _ => copy::connect(socket)?,
        };
        let is_checked = matches!(&self.image, Image::File(file) if file.format == Format::Raw);
        match self.image {
            Image::Stream(mut stream) => {
                own = 0;
                copy::import(caller, &mut volume, &mut stream, |at| {
                    own = at;
                    caller.progress("import", at, size);
                })?;
                stream.end()?;
                if own == 0 {
                    bail!("{} is empty", self.from);
                }
            }
            Image::File(file) if file.format == Format::Raw => {
                let progress = |at| caller.progress("import", at, size);
                match &file.container {
                    Container::File { path, .. } => {
                        copy::import(caller, &mut volume, &mut File::open(path)?, progress)?
                    }
                    other => copy::import(caller, &mut volume, &mut Cursor(other.bytes(), 0), progress)?,
                };
            }
            Image::File(file) => {
                volume = file.with_qemu_img(caller, |command, source| {
                    let args = ["--target-image-opts", "-n", "--target-is-zero", source, VOLUME];
                    convert(command, volume, None, &args, caller)
                })?;
            }
        }
        caller.end_stage();
        caller.check()?;
        if !is_checked {
            let head = copy::read_range(&mut volume, 0, size.min(whole::HEAD as u64) as usize)?;
            whole::check(head, own, &self.from, caller)?;
        }
        let seconds = begun.elapsed().as_secs_f64();
        caller.report(Event::Imported { bytes: own, seconds });
        Ok(())
    }
}

/// The size of the disk in an image that is not raw. Refuses one that is damaged.
fn checked_size(file: &Stored, from: &str, caller: &Caller) -> Result<u64> {
    let inspect = |args: &[&str]| {
        file.with_qemu_img(caller, |mut command, source| {
            Ok((
                command.args(args).arg(source).output().context(NO_QEMU_IMG)?,
                source.to_owned(),
            ))
        })
    };
    let (info, source) = inspect(&["info", "--output=json"])?;
    if !info.status.success() {
        let said = String::from_utf8_lossy(&info.stderr).replace(&format!("Could not open '{source}': "), "");
        bail!(
            "{from} can not be read, and may be damaged or incomplete: {}",
            said.trim()
        );
    }
    let has_its_data = file.with_qemu_img(caller, |command, source| {
        whole::has_its_data(command, source, &file.place, caller)
    })?;
    // The check of qcow2 finds all but a last cluster that is cut short, which the format allows.
    if inspect(&["check"])?.0.status.code() == Some(DAMAGED) || !has_its_data && file.format != Format::Qcow2
    {
        bail!("{from} is damaged or incomplete: fetch it again");
    }
    if !has_its_data {
        caller.doubt(
            &format!("{from} seems to be cut off, because it ends within its data"),
            "fetch it again",
        )?;
    }
    let info: Value = serde_json::from_slice(&info.stdout)?;
    let size = info["virtual-size"].as_u64();
    size.context("qemu-img did not say how large the disk is")
}

const NO_QEMU_IMG: &str = "this format needs qemu-img: on Debian, `apt install qemu-utils`";

/// The exit code of `qemu-img check` for a damaged image. Some formats cannot be checked.
const DAMAGED: i32 = 2;

fn qemu_img(is_confined: bool) -> Result<Command> {
    children::command("qemu-img", is_confined).context(NO_QEMU_IMG)
}

/// Runs `qemu-img convert` with a volume as its source, which has this allocation, or else as its target.
fn convert(
    mut command: Command,
    mut volume: Client,
    source: Option<Allocation>,
    args: &[&str],
    caller: &Caller,
) -> Result<Client> {
    let (ours, theirs) = UnixStream::pair()?;
    let stage = if source.is_some() { "export" } else { "import" };
    let offer = Offer {
        writes_through: false,
        is_plain: false,
        name: String::new(),
        size: volume.capacity(),
        writable: source.is_none(),
        probes: false,
        allocation: source.unwrap_or_default(),
    };
    command.args(["convert", "-p", "-W"]).args(args);
    command.stdin(std::os::fd::OwnedFd::from(theirs));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context(NO_QEMU_IMG)?;
    // Close our copy of the child's socket, so that the connection ends when the child exits.
    drop(command);
    let mut said = child.stdout.take().context("its output is piped")?;
    std::thread::scope(|scope| {
        let server = scope.spawn(move || {
            nbd::serve(&ours, &mut volume, &offer, caller)?;
            if offer.writable {
                // `qemu-img convert` does not flush.
                volume.flush(0);
                volume.finish(1)?;
            }
            anyhow::Ok(volume)
        });
        let mut text = [0; 64];
        while let Ok(got @ 1..) = said.read(&mut text) {
            if let Some(percent) = percent(&text[..got]) {
                caller.progress(stage, percent, 10_000);
            }
        }
        let done = child.wait_with_output()?;
        let served = server
            .join()
            .map_err(|_| anyhow::anyhow!("the NBD server exited"))?;
        caller.check()?;
        if !done.status.success() {
            served?;
            match String::from_utf8_lossy(&done.stderr).trim() {
                "" => bail!("qemu-img exited with {}", done.status),
                said => bail!("{said}"),
            }
        }
        served
    })
}

/// Parses progress output such as `    (12.34/100%)` into hundredths of a percent.
fn percent(said: &[u8]) -> Option<u64> {
    let said = std::str::from_utf8(said).ok()?;
    let (_, number) = said.rsplit_once('(')?;
    let (number, _) = number.split_once('/')?;
    Some((number.parse::<f64>().ok()? * 100.0) as u64)
}

/// Reads until `to` is full or the input ends. Returns the number of bytes read.
fn fill(from: &mut impl Read, to: &mut [u8]) -> io::Result<usize> {
    let mut got = 0;
    while got < to.len() {
        match from.read(&mut to[got..]) {
            Ok(0) => break,
            Ok(more) => got += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(got)
}
