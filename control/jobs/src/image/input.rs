//! Opens an image from a file, a block device, a pipe or a URL. `curl` downloads it, and `gzip`, `xz`, `zstd` or `bzip2`
//! decompresses it if needed.

use std::fs::File;
use std::io;
use std::io::{Read, Seek, SeekFrom};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail};
use rustix::fs::{Mode, OFlags};
use tempfile::{NamedTempFile, TempDir};

use super::format::{Format, Place};
use super::whole::Span;
use super::{fill, format, ova, vmdk};
use crate::caller::{Caller, NOTICED, is_readable};
use crate::volume_io::zeros;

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

/// An image that is ready to be read.
pub(super) enum Image {
    File(Stored),
    /// A raw disk that goes straight to its volume.
    Stream(Stream),
}

/// An image in a file or on a device.
pub(super) struct Stored {
    pub(super) path: PathBuf,
    /// Never that of an archive.
    pub(super) format: Format,
    /// A raw image has the whole file.
    pub(super) place: Place,
    /// Where its data is.
    pub(super) spans: Vec<Span>,
    /// Temporary files. They are deleted when the image is dropped.
    spool: Option<NamedTempFile>,
    _dir: Option<TempDir>,
}

/// An image that is read from a pipe.
pub(super) struct Stream {
    /// The bytes that were already read to check the format.
    head: io::Cursor<Vec<u8>>,
    pipe: File,
    children: Children,
    caller: Caller,
}

/// The child processes that feed a pipe. They are killed when this value is dropped.
#[derive(Default)]
struct Children(Vec<(&'static str, Child)>);

impl Children {
    /// Starts a program that reads `input`. Returns its standard output.
    fn run(&mut self, program: &'static str, args: &[&str], input: Stdio) -> Result<OwnedFd> {
        let mut command = Command::new(program);
        command.args(args).stdin(input).stdout(Stdio::piped());
        let child = command.spawn();
        let mut child = child.with_context(|| format!("{program} is needed for this image: install it"))?;
        let output = child.stdout.take().context("its output is piped")?;
        self.0.push((program, child));
        Ok(output.into())
    }
}

impl Drop for Children {
    fn drop(&mut self) {
        for (_, child) in &mut self.0 {
            // The child may have exited already.
            child.kill().ok();
            child.wait().ok();
        }
    }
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

    /// Copies all of it to a temporary file.
    fn spool(mut self) -> Result<NamedTempFile> {
        let (mut spool, mut piece) = (Spool::new()?, vec![0; PIECE]);
        while let got @ 1.. = fill(&mut self, &mut piece)? {
            self.caller.check()?;
            spool.push(&piece[..got])?;
        }
        self.end()?;
        spool.end()
    }

    /// Checks that all child processes succeeded, so the image is complete. Call this after reading the last byte.
    pub(super) fn end(&mut self) -> Result<()> {
        for (program, mut child) in self.children.0.drain(..) {
            let status = child.wait()?;
            if !status.success() {
                bail!("{program} could not read the image to its end: {status}");
            }
        }
        Ok(())
    }
}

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
fn plain_name(from: &str, is_url: bool) -> (String, Option<&'static str>) {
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

fn is_archive(from: &str, is_url: bool, asked: Option<Format>) -> bool {
    asked.or_else(|| Format::of_input(&plain_name(from, is_url).0)) == Some(Format::Ova)
}

/// Opens `from`. The size of a stream is known only at its end, so a stream is first copied to a temporary file, unless
/// it is a raw image and `size` gives the size of the volume.
pub(super) fn open(from: &str, asked: Option<Format>, size: Option<u64>, caller: &Caller) -> Result<Image> {
    let is_url = from.starts_with("http://") || from.starts_with("https://");
    let (from, choice) = match from.rsplit_once('#') {
        Some((file, choice)) if !Path::new(from).exists() && is_archive(file, is_url, asked) => {
            (file, Some(choice))
        }
        _ => (from, None),
    };
    let (plain, unpacker) = plain_name(from, is_url);
    let is_pipe = || std::fs::metadata(from).is_ok_and(|found| found.file_type().is_fifo());
    if unpacker.is_none() && !is_url && from != "-" && !is_pipe() {
        return file(Path::new(from), asked, choice, caller).map(Image::File);
    }
    let mut children = Children::default();
    let mut pipe = match from {
        "-" => io::stdin().as_fd().try_clone_to_owned()?,
        _ if is_url => {
            let quiet = [
                "--fail",
                "--location",
                "--silent",
                "--show-error",
                "--globoff",
                "--proto",
                "=http,https",
            ];
            children.run("curl", &[&quiet[..], &["--", from]].concat(), Stdio::null())?
        }
        path => File::open(path)
            .with_context(|| format!("{path} can not be read"))?
            .into(),
    };
    if let Some(program) = unpacker {
        pipe = children.run(program, &["-dc"], pipe.into())?;
    }
    let mut stream = Stream::new(pipe, children, caller);
    let mut head = vec![0; format::HEAD];
    let got = fill(&mut stream, &mut head)?;
    head.truncate(got);
    if got < format::HEAD {
        // A failed download says more than the format of nothing.
        stream.end()?;
    }
    let format = format::choose(asked, Format::of_input(&plain), &plain, &head, caller)?;
    stream.head = io::Cursor::new(head);
    match size {
        Some(_) if format == Format::Raw => Ok(Image::Stream(stream)),
        _ => spooled(stream.spool()?, format, &plain, choice, caller).map(Image::File),
    }
}

fn head_of(file: &File, at: u64) -> io::Result<Vec<u8>> {
    let mut head = vec![0; format::HEAD];
    let got = format::read_at(file, &mut head, at)?;
    head.truncate(got);
    Ok(head)
}

fn file(path: &Path, asked: Option<Format>, choice: Option<&str>, caller: &Caller) -> Result<Stored> {
    let name = path.display().to_string();
    let file = File::open(path).with_context(|| format!("{name} can not be read"))?;
    let kind = file.metadata()?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        bail!(
            "{name} is {}",
            if kind.is_dir() {
                "a directory"
            } else {
                "neither a file nor a block device"
            }
        );
    }
    let open_alone = || rustix::fs::open(path, OFlags::RDONLY | OFlags::EXCL, Mode::empty());
    if kind.is_block_device() && open_alone().is_err_and(|error| error == rustix::io::Errno::BUSY) {
        caller.warn(format!(
            "{name} is mounted or in use: if it is written meanwhile, its copy is not consistent"
        ));
    }
    let head = head_of(&file, 0).with_context(|| format!("{name} can not be read"))?;
    let named = Format::of_input(&name).or(kind.is_block_device().then_some(Format::Raw));
    let format = format::choose(asked, named, &name, &head, caller)?;
    if format != Format::Vmdk || !format::is_descriptor(&head) {
        return stored(path, format, &name, choice, caller);
    }
    let (dir, spans) = vmdk::open(path).with_context(|| format!("{name} can not be imported"))?;
    Ok(Stored {
        path: dir.path().join(vmdk::DESCRIPTOR),
        format,
        place: Place { offset: 0, size: 0 },
        spans,
        spool: None,
        _dir: Some(dir),
    })
}

/// Checks an image in one file, or finds the disk in an archive.
fn stored(
    path: &Path,
    mut format: Format,
    name: &str,
    choice: Option<&str>,
    caller: &Caller,
) -> Result<Stored> {
    let (mut file, mut name) = (File::open(path)?, name.to_owned());
    // The metadata of a device has no size.
    let size = file.seek(SeekFrom::End(0))?;
    let mut place = Place { offset: 0, size };
    if format == Format::Ova {
        let disk = ova::disk(&file, &name, choice, caller)?;
        (format, name) = (disk.format, format!("{} in {name}", disk.name.escape_debug()));
        let is_packed = |file: &File, at| head_of(file, at).is_ok_and(|head| head.starts_with(format::GZIP));
        match disk.place() {
            Some(found) if format != Format::Raw && !is_packed(&file, found.offset) => place = found,
            _ => {
                let mut spool = Spool::new()?;
                disk.extract(caller, &file, |bytes| spool.push(bytes))?;
                let mut spool = spool.end()?;
                if is_packed(spool.as_file(), 0) && (format != Format::Raw || disk.is_named_packed()) {
                    let mut children = Children::default();
                    let pipe = children.run("gzip", &["-dc"], spool.reopen()?.into())?;
                    spool = Stream::new(pipe, children, caller).spool()?;
                }
                if format == Format::Raw {
                    format = format::choose(None, Some(format), &name, &head_of(spool.as_file(), 0)?, caller)
                        .context("unpack the archive with `tar -xf`")?;
                }
                return spooled(spool, format, &name, None, caller);
            }
        }
    }
    format::check(&file, format, &place, &name, caller)?;
    Ok(Stored {
        path: path.to_owned(),
        format,
        spans: vec![Span {
            end: u64::MAX,
            place: place.clone(),
        }],
        place,
        spool: None,
        _dir: None,
    })
}

fn spooled(
    spool: NamedTempFile,
    format: Format,
    name: &str,
    choice: Option<&str>,
    caller: &Caller,
) -> Result<Stored> {
    let mut stored = stored(spool.path(), format, name, choice, caller)?;
    // A disk that was extracted needs its archive no more.
    stored.spool.get_or_insert(spool);
    Ok(stored)
}

/// A sparse temporary file, and how many bytes it has got.
struct Spool(NamedTempFile, u64);

const NO_ROOM: &str =
    "there is no room for the image: TMPDIR names a directory with more, or --size spares it for a raw disk";

impl Spool {
    fn new() -> Result<Self> {
        Ok(Spool(NamedTempFile::new().context(NO_ROOM)?, 0))
    }

    fn push(&mut self, bytes: &[u8]) -> Result<()> {
        if !zeros(bytes) {
            self.0.as_file().write_all_at(bytes, self.1).context(NO_ROOM)?;
        }
        self.1 += bytes.len() as u64;
        Ok(())
    }

    fn end(self) -> Result<NamedTempFile> {
        self.0.as_file().set_len(self.1).context(NO_ROOM)?;
        Ok(self.0)
    }
}
