//! Opens an image from a file, the standard input or a URL. `curl` downloads it, and `gzip`, `xz`, `zstd` or `bzip2`
//! decompresses it if needed.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail};
use tempfile::NamedTempFile;

use super::format::{self, Format, Place};
use super::{stop, zeros};

/// Bytes that are read at once.
const PIECE: usize = 1 << 20;
/// Extensions of compressed files, and the programs that decompress them.
const PACKED: [(&str, &str); 4] = [
    (".gz", "gzip"),
    (".xz", "xz"),
    (".zst", "zstd"),
    (".bz2", "bzip2"),
];

/// An image that is ready to be read.
pub(super) enum Image {
    /// An image file, with its format and the position of the image in it.
    File {
        path: PathBuf,
        format: Format,
        place: Place,
        /// The temporary file, if any. It is deleted when the image is dropped.
        _spool: Option<NamedTempFile>,
    },
    /// A raw disk that goes straight to its volume.
    Stream(Stream),
}

/// An image that is read from a pipe.
pub(super) struct Stream {
    /// The bytes that were already read to check the format.
    head: io::Cursor<Vec<u8>>,
    pipe: File,
    children: Children,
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
                // The writer may stall, so check for a stop signal while waiting.
                while !stop::is_readable(&self.pipe, stop::NOTICED)? {
                    stop::check().map_err(io::Error::other)?;
                }
                self.pipe.read(to)
            }
            got => Ok(got),
        }
    }
}

/// Opens `from`. The size of a stream is known only at its end, so a stream is first copied to a temporary file, unless
/// it is a raw image and `size` gives the size of the volume.
pub(super) fn open(from: &str, asked: Option<Format>, size: Option<u64>) -> Result<Image> {
    let is_url = from.starts_with("http://") || from.starts_with("https://");
    let name = match is_url {
        true => from.split(['?', '#']).next().unwrap_or(from),
        false => from,
    };
    let packed = PACKED
        .iter()
        .find(|(end, _)| name.to_ascii_lowercase().ends_with(end));
    if packed.is_none() && !is_url && from != "-" {
        return file(Path::new(from), asked);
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
    if let Some((_, program)) = packed {
        pipe = children.run(program, &["-dc"], pipe.into())?;
    }
    let mut stream = Stream {
        head: io::Cursor::default(),
        pipe: pipe.into(),
        children,
    };
    let mut head = vec![0; 4096];
    let got = fill(&mut stream, &mut head)?;
    head.truncate(got);
    let plain = packed.map_or(name, |(end, _)| &name[..name.len() - end.len()]);
    let format = format::choose(asked, plain, &head)?;
    stream.head = io::Cursor::new(head);
    match size {
        Some(_) if format == Format::Raw => Ok(Image::Stream(stream)),
        _ => spool(stream, format, plain),
    }
}

fn file(path: &Path, asked: Option<Format>) -> Result<Image> {
    let name = path.display().to_string();
    let file = File::open(path).with_context(|| format!("{name} can not be read"))?;
    if file.metadata()?.is_dir() {
        bail!("{name} is a directory");
    }
    let mut head = [0; 64];
    let got = format::read_at(&file, &mut head, 0).with_context(|| format!("{name} can not be read"))?;
    let format = format::choose(asked, &name, &head[..got])?;
    let place = format::check(&file, format, &name)?;
    Ok(Image::File {
        path: path.to_path_buf(),
        format,
        place,
        _spool: None,
    })
}

/// Copies a stream to a sparse temporary file.
fn spool(mut stream: Stream, format: Format, name: &str) -> Result<Image> {
    let full = || "there is no room for the image: TMPDIR names a directory with more, or --size spares it for a raw disk";
    let spool = NamedTempFile::new().with_context(full)?;
    let mut piece = vec![0; PIECE];
    let mut at = 0;
    loop {
        stop::check()?;
        let got = fill(&mut stream, &mut piece)?;
        if got == 0 {
            break;
        }
        if !zeros(&piece[..got]) {
            spool
                .as_file()
                .write_all_at(&piece[..got], at)
                .with_context(full)?;
        }
        at += got as u64;
    }
    stream.end()?;
    spool.as_file().set_len(at).with_context(full)?;
    let place = format::check(spool.as_file(), format, name)?;
    Ok(Image::File {
        path: spool.path().to_path_buf(),
        format,
        place,
        _spool: Some(spool),
    })
}

/// Reads until `to` is full or the input ends. Returns the number of bytes read.
pub(super) fn fill(from: &mut impl Read, to: &mut [u8]) -> io::Result<usize> {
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
