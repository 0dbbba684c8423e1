//! Opens an image from a file, a block device, a pipe, a URL or an upload. `gzip`, `xz`, `zstd` or `bzip2`
//! decompresses it if needed.

use std::fs::{File, FileType};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use rustix::io::{FdFlags, fcntl_setfd};
use serde_json::json;
use unibody_client::tasks::Upload;
use unibody_client::url::Url;

use super::bytes::Bytes;
use super::children::Children;
use super::container::{Container, Spool};
use super::content::Place;
use super::format::Format;
use super::package::{Disk, Package};
use super::quarantine::Quarantine;
use super::reading::{Depth, Reading, Unread};
use super::url::is_url;
use super::{content, current, encryption, fill, ova, qemu_img, vmdk};
use crate::caller::{Caller, NOTICED, is_readable};
use crate::nbd;

pub(super) const SEVERAL_FILES: &str = "only describes other files, and a task takes one: give its -flat.vmdk if it has one, or an OVA, or make one file with `qemu-img convert`";
/// Bytes that are read at once.
const PIECE: usize = 1 << 20;
/// Extensions of compressed files, and the programs that decompress them.
const PACKED: [(&str, &str); 5] = [
    (".tgz", "gzip"),
    (".gz", "gzip"),
    (".xz", "xz"),
    (".zst", "zstd"),
    (".bz2", "bzip2"),
];

/// Where an image comes from.
#[derive(Clone, Copy)]
pub(crate) enum Origin<'a> {
    /// What a user of this machine has written: a file, a block device, a URL, or `-`. No other origin is ever taken for a path.
    Named(&'a str),
    /// In a task: an image of the cluster, which can only be cloned.
    Image(&'a str),
    /// In a task: a URL.
    Url(&'a str, &'a Quarantine),
    /// In a task: a file, and its offset in the upload.
    Upload(&'a Upload, u64, &'a Quarantine),
}

impl Origin<'_> {
    /// What messages call it.
    pub(crate) fn name(self) -> String {
        match self {
            Origin::Named(name) | Origin::Image(name) => name.to_owned(),
            Origin::Url(url, _) => Url::split(url).without_secrets(),
            Origin::Upload(upload, ..) => upload.file.clone(),
        }
    }
}

/// An image that is ready to be read.
pub(super) enum Image {
    File(Stored),
    /// A raw disk that goes straight to its volume.
    Stream(Stream),
}

/// An image that can be read at any offset.
pub(super) struct Stored {
    pub(super) container: Container,
    /// Never that of an archive.
    pub(super) format: Format,
    /// A raw image has the whole file.
    pub(super) place: Place,
}

impl Stored {
    /// Calls `run` with a command for a confined `qemu-img`, and the argument with which that can open the image once.
    /// It reads through NBD, since its user may not open the file.
    pub(super) fn with_qemu_img<T>(
        &self,
        caller: &Caller,
        run: impl FnOnce(Command, &str) -> Result<T>,
    ) -> Result<T> {
        let (command, (ours, theirs)) = (qemu_img(true)?, UnixStream::pair()?);
        // Clear close-on-exec so that `qemu-img` inherits the socket. A job starts no other program meanwhile.
        fcntl_setfd(&theirs, FdFlags::empty())?;
        let server = json!({ "type": "fd", "str": theirs.as_raw_fd().to_string() });
        let file = json!({ "driver": "nbd", "server": server });
        let source = content::source(file, self.container.bytes(), self.format, &self.place)?;
        std::thread::scope(|scope| {
            let server = scope.spawn(move || self.container.serve(&ours, caller));
            let outcome = run(command, &source);
            drop(theirs);
            match server.join() {
                Ok(Err(error)) if !nbd::is_of_client(&error) => Err(error),
                _ => caller.check().and(outcome),
            }
        })
    }
}

/// An image that is read from a pipe.
pub(super) struct Stream {
    /// The bytes that were already read to check the format.
    head: io::Cursor<Vec<u8>>,
    pipe: File,
    children: Children,
    caller: Caller,
}

impl Stream {
    fn new(pipe: OwnedFd, children: Children, caller: &Caller) -> Self {
        Stream {
            head: io::Cursor::default(),
            pipe: pipe.into(),
            children,
            caller: caller.clone(),
        }
    }

    /// Copies all of it to a temporary container.
    pub(super) fn spool(mut self, quarantine: Option<&Quarantine>) -> Result<Container> {
        let (mut spool, mut piece) = (Spool::new(quarantine)?, vec![0; PIECE]);
        while let got @ 1.. = fill(&mut self, &mut piece)? {
            self.caller.check()?;
            spool.push(&piece[..got])?;
        }
        self.end()?;
        spool.end()
    }

    /// Checks that all child processes succeeded, so the image is complete. Call this after reading the last byte.
    pub(super) fn end(&mut self) -> Result<()> {
        self.children.end()
    }
}

impl super::copy::Source for Stream {}

impl Read for Stream {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        match self.head.read(to)? {
            0 if !to.is_empty() => {
                // The writer may stall, so check for cancelling while waiting.
                while !is_readable(&self.pipe, NOTICED)? {
                    self.caller.check().map_err(io::Error::other)?;
                }
                self.pipe.read(to)
            }
            got => Ok(got),
        }
    }
}

/// The name of an image once it is unpacked, and the program that does that.
pub(super) fn plain_name(from: &str, is_url: bool) -> (String, Option<&'static str>) {
    let name = match is_url {
        true => from.split(['?', '#']).next().unwrap_or(from),
        false => from,
    };
    match PACKED
        .iter()
        .find(|(end, _)| name.to_ascii_lowercase().ends_with(end))
    {
        Some((end, program)) => {
            let more = if *end == ".tgz" { ".tar" } else { "" };
            (name[..name.len() - end.len()].to_owned() + more, Some(program))
        }
        None => (name.to_owned(), None),
    }
}

/// Splits `FILE.ova#2` into the archive and the choice of its disk.
pub(super) fn split_choice(from: &str, is_url: bool, asked: Option<Format>) -> (&str, Option<&str>) {
    let is_archive =
        |file| asked.or_else(|| Format::of_input(&plain_name(file, is_url).0)) == Some(Format::Ova);
    match from.rsplit_once('#') {
        Some((file, choice)) if is_archive(file) => (file, Some(choice)),
        _ => (from, None),
    }
}

/// The same, unless there is a file with the whole name.
pub(super) fn split_named(from: &str, asked: Option<Format>) -> (&str, Option<&str>) {
    match Path::new(from).exists() {
        true => (from, None),
        false => split_choice(from, is_url(from), asked),
    }
}

pub(super) fn is_pipe(path: &str) -> bool {
    path == "-" || std::fs::metadata(path).is_ok_and(|found| found.file_type().is_fifo())
}

pub(super) fn open_named(path: &str) -> Result<OwnedFd> {
    Ok(match path {
        "-" => io::stdin().as_fd().try_clone_to_owned()?,
        _ => File::open(path)
            .with_context(|| format!("{path} can not be read"))?
            .into(),
    })
}

/// How the unpacked bytes of an origin can be read.
pub(super) enum Fetched {
    /// From the file that it names.
    File,
    Upload(Container),
    Stream(Stream),
}

/// Begins to download and to unpack `from`, whose file or URL is `name`. Also returns its name once it is unpacked.
pub(super) fn fetch(
    from: Origin<'_>,
    name: &str,
    quarantine: Option<&Quarantine>,
    caller: &Caller,
) -> Result<(String, Fetched)> {
    let (plain, unpacker) = match from {
        Origin::Url(..) => plain_name(&from.name(), true),
        _ => plain_name(name, is_url(name)),
    };
    let mut children = Children::default();
    let mut pipe = match from {
        Origin::Upload(upload, offset, quarantine) => {
            ensure!(upload.size > 0, "{name} is empty");
            let container = Container::Volume(quarantine.upload(offset, upload.size)?);
            if unpacker.is_none() {
                return Ok((plain, Fetched::Upload(container)));
            }
            children.feed(container)?
        }
        _ if is_url(name) => super::download::fetch(name, &mut children, quarantine, caller)?,
        Origin::Named(_) if unpacker.is_some() || is_pipe(name) => open_named(name)?,
        Origin::Named(_) => return Ok((plain, Fetched::File)),
        _ => bail!("a URL must begin with http:// or https://: upload a file instead"),
    };
    if let Some(program) = unpacker {
        pipe = children.run(program, &["-dc"], pipe.into())?;
    }
    Ok((plain, Fetched::Stream(Stream::new(pipe, children, caller))))
}

/// Opens `from`. The size of a stream is known only at its end, so a stream is first copied to a temporary container, unless
/// it is a raw image and `size` gives the size of the volume.
pub(super) fn open(
    from: Origin<'_>,
    reading: Reading<'_>,
    size: Option<u64>,
    caller: &Caller,
) -> Result<Image> {
    let (asked, is_whole) = (reading.asked, reading.depth == Depth::Whole);
    let ((name, choice), quarantine) = match from {
        Origin::Named(name) => (split_named(name, asked), None),
        Origin::Url(url, quarantine) => (split_choice(url, true, asked), Some(quarantine)),
        Origin::Upload(upload, _, quarantine) => (split_choice(&upload.file, false, asked), Some(quarantine)),
        Origin::Image(name) => bail!("an image is not imported again: use `unibody volume clone {name}`"),
    };
    if quarantine.is_none() && !is_url(name) {
        let plain = plain_name(name, false).0;
        encryption::check_beside(&plain)?;
        current::check(name, &plain, caller)?;
        // What is read from a pipe would be lost to the import.
        ensure!(is_whole || !is_pipe(name), Unread);
    }
    let (plain, fetched) = fetch(from, name, quarantine, caller)?;
    let choose = |head: &[u8]| content::choose(reading, Format::of_input(&plain), &plain, head, caller);
    let store = |container, format| {
        stored(container, format, &plain, choice, reading, quarantine, caller).map(Image::File)
    };
    let mut stream = match fetched {
        Fetched::File => return file(name, reading, choice, caller).map(Image::File),
        Fetched::Upload(container) => {
            let format = choose(&head_of(container.bytes(), 0)?)?;
            return store(container, format);
        }
        Fetched::Stream(stream) => stream,
    };
    let mut head = vec![0; content::HEAD];
    let got = fill(&mut stream, &mut head)?;
    head.truncate(got);
    if got < content::HEAD {
        // If the download has failed, report its error rather than an error about the format of truncated data.
        stream.end()?;
    }
    let format = choose(&head)?;
    stream.head = io::Cursor::new(head);
    if !is_whole {
        let mut head = Vec::new();
        stream.take(PIECE as u64).read_to_end(&mut head)?;
        content::check_head(&head, format, &plain)?;
        bail!(Unread);
    }
    match size {
        Some(_) if format == Format::Raw => Ok(Image::Stream(stream)),
        _ => store(stream.spool(quarantine)?, format),
    }
}

pub(super) fn head_of(file: &dyn Bytes, at: u64) -> io::Result<Vec<u8>> {
    let mut head = vec![0; content::HEAD];
    let got = content::read_at(file, &mut head, at)?;
    head.truncate(got);
    Ok(head)
}

/// Refuses what is neither a file nor a block device.
pub(super) fn check_kind(file: &File, name: &str) -> Result<FileType> {
    let kind = file.metadata()?.file_type();
    ensure!(!kind.is_dir(), "{name} is a directory");
    ensure!(
        kind.is_file() || kind.is_block_device(),
        "{name} is neither a file nor a block device"
    );
    Ok(kind)
}

/// Checks an image in a file or device.
pub(super) fn file(
    name: &str,
    reading: Reading<'_>,
    choice: Option<&str>,
    caller: &Caller,
) -> Result<Stored> {
    let (path, file) = (Path::new(name), File::from(open_named(name)?));
    let kind = check_kind(&file, name)?;
    let head = head_of(&file, 0).with_context(|| format!("{name} can not be read"))?;
    let named = Format::of_input(name)
        .or(reading.described)
        .or(kind.is_block_device().then_some(Format::Raw));
    let format = content::choose(reading, named, name, &head, caller)?;
    if format != Format::Vmdk || !content::is_descriptor(&head) {
        return stored(
            Container::open(path)?,
            format,
            name,
            choice,
            reading,
            None,
            caller,
        );
    }
    let extents = vmdk::open(path, caller).with_context(|| format!("{name} can not be imported"))?;
    let size = extents.size()?;
    Ok(Stored {
        container: Container::Extents(extents.into()),
        format: Format::Raw,
        place: Place { offset: 0, size },
    })
}

/// Copies a disk of a package to a temporary container. Less than the whole [`Depth`] only checks its beginning.
pub(super) fn extract(
    disk: &Disk,
    package: Package<'_>,
    name: &str,
    reading: Reading<'_>,
    quarantine: Option<&Quarantine>,
    caller: &Caller,
) -> Result<Container> {
    if reading.depth == Depth::Whole {
        let mut spool = Spool::new(quarantine)?;
        disk.extract(caller, package, |bytes| spool.push(bytes))?;
        return spool.end();
    }
    let mut head = Vec::new();
    let read = disk.extract(caller, package, |bytes| {
        head.extend(bytes);
        ensure!(head.len() < PIECE, Unread);
        Ok(())
    });
    read.or_else(|why| why.downcast().map(|Unread| ()))?;
    if disk.is_packed(&head) {
        head = Children::default().unpack("gzip", head, PIECE)?;
    }
    content::check_head(&head, format_of(disk, &head, name, reading, caller)?, name)?;
    bail!(Unread)
}

/// The format of a disk of a package that begins with `head` once it is unpacked.
fn format_of(disk: &Disk, head: &[u8], name: &str, reading: Reading<'_>, caller: &Caller) -> Result<Format> {
    if disk.format != Format::Raw {
        return Ok(disk.format);
    }
    let head = &head[..head.len().min(content::HEAD)];
    content::check_vmdk_is_plain(head, name)?;
    content::choose(
        Reading {
            asked: None,
            ..reading
        },
        Some(Format::Raw),
        name,
        head,
        caller,
    )
    .context(match reading.key {
        Some(_) => "unpack the VM's files on a node, and import its .ovf",
        None => "unpack the archive with `tar -xf`, and import the disk by itself",
    })
}

/// Unpacks and checks the copy of a disk that [`extract`] has made.
pub(super) fn staged(
    mut spool: Container,
    disk: &Disk,
    name: &str,
    reading: Reading<'_>,
    quarantine: Option<&Quarantine>,
    caller: &Caller,
) -> Result<Stored> {
    if disk.is_packed(&head_of(spool.bytes(), 0)?) {
        let mut children = Children::default();
        let packed = children.feed(spool)?;
        let pipe = children.run("gzip", &["-dc"], packed.into())?;
        spool = Stream::new(pipe, children, caller).spool(quarantine)?;
    }
    let format = format_of(disk, &head_of(spool.bytes(), 0)?, name, reading, caller)?;
    let size = spool.bytes().size()?;
    checked(spool, format, Place { offset: 0, size }, name, reading, caller)
}

/// Checks an image in one container, or finds the disk in an archive.
pub(super) fn stored(
    container: Container,
    format: Format,
    name: &str,
    choice: Option<&str>,
    reading: Reading<'_>,
    quarantine: Option<&Quarantine>,
    caller: &Caller,
) -> Result<Stored> {
    let file = container.bytes();
    if format != Format::Ova {
        if quarantine.is_some() && format == Format::Vmdk && content::is_descriptor(&head_of(file, 0)?) {
            bail!("{name} {SEVERAL_FILES}");
        }
        let size = file.size()?;
        return checked(
            container,
            format,
            Place { offset: 0, size },
            name,
            reading,
            caller,
        );
    }
    let disk = ova::disk(file, name, choice, reading, caller)?;
    let name = format!("{} in {name}", disk.name.escape_debug());
    match disk.place() {
        Some(place) if disk.format != Format::Raw && !disk.is_packed(&head_of(file, place.offset)?) => {
            checked(container, disk.format, place, &name, reading, caller)
        }
        _ => {
            let spool = extract(&disk, Package::Archive(file), &name, reading, quarantine, caller)?;
            drop(container);
            staged(spool, &disk, &name, reading, quarantine, caller)
        }
    }
}

fn checked(
    container: Container,
    format: Format,
    place: Place,
    name: &str,
    reading: Reading<'_>,
    caller: &Caller,
) -> Result<Stored> {
    content::check(container.bytes(), format, &place, name, reading, caller)?;
    Ok(Stored {
        container,
        format,
        place,
    })
}
