//! Imports disk images to volumes, and exports volumes as images.
//!
//! `qemu-img` converts the formats, and accesses the volume through a small NBD server, [`nbd`]. Raw images are copied
//! directly.

mod copy;
mod format;
mod greeting;
mod input;
mod nbd;
mod ova;
mod reply;
mod stop;

use std::fs::{File, Permissions};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use unibody_control::api::types::{Attached, OnNode};
use unibody_dataplane::ids::BLOCK;

pub(crate) use copy::{RANGE_MAX, connect, read_range, write_range};
pub(crate) use format::Format;
use greeting::Offer;
use input::Image;
pub(crate) use stop::{
    await_input, check as check_signals, heed as heed_signals, no_more as heed_signals_no_more,
};

use crate::output::{self, Out};
use crate::progress::Bar;
use crate::snapshot::Reader;
use crate::target::{Target, segment};

/// The options with which `qemu-img` opens the volume: an NBD connection on its standard input.
const VOLUME: &str = "driver=raw,file.driver=nbd,file.server.type=fd,file.server.str=0";

pub(crate) fn zeros(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    // A slice comparison uses `memcmp`, which is faster than testing each byte.
    bytes.chunks(ZEROS.len()).all(|part| part == &ZEROS[..part.len()])
}

/// A validated image that is ready to be imported.
pub(crate) struct Import {
    image: Image,
    /// Size of the disk in the image.
    own: u64,
    /// Size of the volume.
    pub(crate) size: u64,
}

impl Import {
    /// Opens and validates the image before its volume is created. `size` requests a larger volume than the image
    /// needs.
    pub(crate) fn open(from: &str, format: Option<Format>, size: Option<u64>) -> Result<Self> {
        stop::heed()?;
        let image = input::open(from, format, size)?;
        let own = match &image {
            Image::Stream(_) => size.unwrap_or_default(),
            Image::File {
                place,
                format: Format::Raw,
                ..
            } => place.size,
            Image::File {
                path, format, place, ..
            } => {
                let source = format::source(path, *format, place)?;
                // Without this check, the missing part of an incomplete download would read as zeros.
                if inspect(&["check", &source])?.status.code() == Some(DAMAGED) {
                    bail!("{from} is damaged or incomplete: fetch it again");
                }
                let info = inspect(&["info", "--output=json", &source])?;
                if !info.status.success() {
                    bail!(
                        "{from} can not be read: {}",
                        String::from_utf8_lossy(&info.stderr).trim()
                    );
                }
                let info: Value = serde_json::from_slice(&info.stdout)?;
                info["virtual-size"]
                    .as_u64()
                    .context("qemu-img did not say how large the disk is")?
            }
        };
        if own == 0 {
            bail!("{from} is empty");
        }
        if let Some(size) = size.filter(|size| *size < own) {
            bail!(
                "the disk in {from} has {}: it does not fit into {}",
                output::size(own),
                output::size(size)
            );
        }
        let size = size.unwrap_or(own.next_multiple_of(BLOCK as u64));
        Ok(Import { image, own, size })
    }

    /// Writes the image to a new volume, which is served on `socket`.
    pub(crate) fn write(self, socket: &Path, out: Out) -> Result<()> {
        let (begun, size, own) = (Instant::now(), self.size, self.own);
        let mut bar = Bar::new("import", out);
        match self.image {
            Image::Stream(mut stream) => {
                let mut volume = copy::connect(socket)?;
                copy::import(&mut volume, &mut stream, |at| bar.show(at, size))?;
                stream.end()?;
            }
            Image::File {
                path,
                format: Format::Raw,
                ..
            } => {
                let mut file = File::open(path)?;
                copy::import(&mut copy::connect(socket)?, &mut file, |at| bar.show(at, size))?;
            }
            Image::File {
                path,
                format,
                place,
                _spool,
            } => {
                let source = format::source(&path, format, &place)?;
                let target = ["--target-image-opts", "-n", "--target-is-zero"];
                convert(
                    socket,
                    true,
                    &[&target[..], &[&source, VOLUME]].concat(),
                    &mut bar,
                )?;
            }
        }
        bar.end();
        stop::check()?;
        let seconds = begun.elapsed().as_secs_f64();
        if !out.json {
            let rate = output::size((own as f64 / seconds) as u64);
            println!("{} in {seconds:.1} s, {rate}/s", output::size(own));
        }
        Ok(())
    }
}

const NO_QEMU_IMG: &str = "this format needs qemu-img: on Debian, `apt install qemu-utils`";

/// The exit code of `qemu-img check` for a damaged image. Some formats cannot be checked.
const DAMAGED: i32 = 2;

fn inspect(args: &[&str]) -> Result<Output> {
    qemu_img().args(args).output().context(NO_QEMU_IMG)
}

fn qemu_img() -> Command {
    let mut command = Command::new("qemu-img");
    command.stdin(Stdio::null());
    command
}

/// Runs `qemu-img convert` with a volume as its source or target.
fn convert(socket: &Path, writable: bool, args: &[&str], bar: &mut Bar) -> Result<()> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut volume = nbd::connect(socket)?;
    let offer = Offer {
        name: String::new(),
        size: volume.capacity(),
        writable,
        block_status: false,
    };
    let mut command = qemu_img();
    command.args(["convert", "-p", "-W"]).args(args);
    command.stdin(std::os::fd::OwnedFd::from(theirs));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context(NO_QEMU_IMG)?;
    // Close our copy of the child's socket, so that the connection ends when the child exits.
    drop(command);
    let mut said = child.stdout.take().context("its output is piped")?;
    std::thread::scope(|scope| {
        let server = scope.spawn(move || {
            nbd::serve(&ours, &mut volume, &offer)?;
            if offer.writable {
                // `qemu-img convert` does not flush.
                volume.flush(0);
                volume.finish(1)?;
            }
            anyhow::Ok(())
        });
        let mut text = [0; 64];
        while let Ok(got @ 1..) = said.read(&mut text) {
            if let Some(percent) = percent(&text[..got]) {
                bar.show(percent, 10_000);
            }
        }
        let done = child.wait_with_output()?;
        let served = server
            .join()
            .map_err(|_| anyhow::anyhow!("the server of NBD ended"))?;
        stop::check()?;
        if !done.status.success() {
            served?;
            bail!("{}", String::from_utf8_lossy(&done.stderr).trim());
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

/// Returns the socket of a volume on this machine. In a cluster, the volume is first attached to this node, unless it
/// is in use elsewhere.
pub(crate) fn socket(target: &Target, name: &str) -> Result<PathBuf> {
    let socket = match target {
        Target::Alone(control) => {
            let status = unibody_control::admin::status(control)?;
            let found = status.volumes.into_iter().find(|volume| volume.name == name);
            let volume = found.with_context(|| format!("there is no volume {name}"))?;
            volume.socket.with_context(|| {
                format!("{name} is not served: `unibody volume attach {name} --socket PATH` does that")
            })?
        }
        Target::Cluster(client) => {
            let node = client.status()?.node;
            let path = format!("/v1/volumes/{}/attach", segment(name));
            let attached: Attached = client.post(&path, &OnNode { node: Some(node) })?;
            attached.socket
        }
    };
    if !socket.exists() {
        bail!(
            "{} is not on this machine: run the command where the node is that it asks",
            socket.display()
        );
    }
    Ok(socket)
}

/// What becomes of a volume's content.
#[derive(clap::Args)]
pub(crate) struct ExportArgs {
    /// The volume.
    name: String,
    /// The file to write; - is the standard output. Its name says the format, unless --format does.
    #[arg(required_unless_present = "nbd")]
    to: Option<String>,
    /// The format [default: what the name says, else raw].
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Overwrite an existing file.
    #[arg(long)]
    force: bool,
    /// Serve the volume on this socket for programs that speak NBD, until the command is interrupted.
    #[arg(long, value_name = "SOCKET", conflicts_with_all = ["to", "format", "force"])]
    nbd: Option<PathBuf>,
    /// Read this snapshot of the volume. The volume may be in use.
    #[arg(long, conflicts_with = "writable")]
    snapshot: Option<String>,
    /// Let NBD clients write to the volume.
    #[arg(long, requires = "nbd")]
    writable: bool,
    #[command(flatten)]
    node: crate::target::NodeArgs,
}

/// `unibody volume export`.
pub(crate) fn export(args: &ExportArgs, out: Out) -> Result<()> {
    let format = args
        .format
        .or_else(|| Format::of_name(args.to.as_deref()?))
        .unwrap_or(Format::Raw);
    if format == Format::Ova {
        bail!("an OVA describes a whole VM: choose another format, for example vmdk");
    }
    // An export to a pipe needs no cleanup, and its reader may stall. So signals keep their default action.
    if args.to.as_deref() != Some("-") {
        stop::heed()?;
    }
    let target = args.node.target()?;
    let reader = args
        .snapshot
        .as_ref()
        .map(|snapshot| Reader::open(&target, &args.name, snapshot))
        .transpose()?;
    let socket = match &reader {
        Some(reader) => reader.socket().to_owned(),
        None => socket(&target, &args.name)?,
    };
    if let Some(path) = &args.nbd {
        return serve_nbd(&socket, path, args, out);
    }
    let to = args.to.as_deref().unwrap_or("-");
    if to == "-" {
        if format != Format::Raw {
            bail!("only raw goes to a pipe: name a file for other formats");
        }
        return copy::to_pipe(&mut copy::connect(&socket)?, &mut std::io::stdout().lock());
    }
    let to = crate::given::whole_path(Path::new(to))?;
    if to.exists() && !args.force {
        bail!("{} is there already: --force replaces it", to.display());
    }
    if to.metadata().is_ok_and(|there| !there.is_file()) {
        bail!(
            "{} is no file, and would be replaced by one: export to - and write that to it",
            to.display()
        );
    }
    // Write a temporary file and rename it, so that the target file is never incomplete.
    let dir = to.parent().context("a file has to be named")?;
    let part = tempfile::Builder::new().prefix(".unibody-").tempfile_in(dir);
    let part = part.with_context(|| format!("nothing can be written into {}", dir.display()))?;
    let mut bar = Bar::new("export", out);
    if format == Format::Raw {
        let mut volume = copy::connect(&socket)?;
        let size = volume.capacity();
        copy::to_file(&mut volume, part.as_file(), |at| bar.show(at, size))?;
    } else {
        let path = part.path().to_str().context("the path is UTF-8")?;
        let from = ["--image-opts", "-O", format.driver(), VOLUME, path];
        convert(&socket, false, &from, &mut bar)?;
        // `qemu-img` does not flush its output.
        part.as_file().sync_all()?;
    }
    bar.end();
    part.persist(&to)
        .with_context(|| format!("{} can not be written", to.display()))?;
    out.done("", &json!({ "volume": args.name, "file": to }))
}

fn serve_nbd(socket: &Path, path: &Path, args: &ExportArgs, out: Out) -> Result<()> {
    let mut volume = nbd::connect(socket)?;
    let offer = Offer {
        name: args.name.clone(),
        size: volume.capacity(),
        writable: args.writable,
        block_status: true,
    };
    let listener = UnixListener::bind(path).with_context(|| format!("{} can not be made", path.display()))?;
    let _gone = Gone(path);
    std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
    let uri = format!(
        "nbd+unix:///{}?socket={}",
        args.name,
        crate::given::whole_path(path)?.display()
    );
    out.done(&uri, &json!({ "uri": uri }))?;
    while !stop::asked() {
        if stop::is_readable(&listener, stop::NOTICED)? {
            let (client, _) = listener.accept()?;
            match nbd::serve(&client, &mut volume, &offer) {
                // After an error of one client, the server accepts the next.
                Err(error) if nbd::is_of_client(&error) => eprintln!("unibody: {error:#}"),
                served => served?,
            }
        }
    }
    Ok(())
}

/// Serves the volume at `socket` to one NBD client, read-only, until the client hangs up.
pub(crate) fn serve_read_only(client: &UnixStream, socket: &Path) -> Result<()> {
    let mut volume = nbd::connect(socket)?;
    let offer = Offer {
        name: String::new(),
        size: volume.capacity(),
        writable: false,
        block_status: false,
    };
    nbd::serve(client, &mut volume, &offer)
}

/// Removes a socket file when dropped.
struct Gone<'a>(&'a Path);

impl Drop for Gone<'_> {
    fn drop(&mut self) {
        std::fs::remove_file(self.0).ok();
    }
}
