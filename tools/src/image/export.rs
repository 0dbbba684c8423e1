//! `unibody volume export`: writes a volume into an image or a pipe, or serves it over NBD.

use std::fs::{File, Permissions};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde_json::json;

use super::allocation::Allocation;
use super::greeting::Offer;
use super::{Format, VOLUME, convert, copy, nbd, socket, stop};
use crate::bench::client::Client;
use crate::output::Out;
use crate::output::progress::Bar;
use crate::snapshot::Reader;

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
    node: crate::flags::node::NodeArgs,
}

/// `unibody volume export`.
pub(crate) fn export(args: &ExportArgs, out: Out) -> Result<()> {
    let format = args
        .format
        .or_else(|| {
            Format::of_name(
                args.to
                    .as_deref()
                    .filter(|to| !to.to_ascii_lowercase().ends_with(".tar"))?,
            )
        })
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
    let connect = |connect: fn(&Path) -> Result<Client>| {
        let volume = connect(&socket)?;
        let allocation = match args.writable {
            true => Allocation::default(),
            false => Allocation::of(&target, &args.name, args.snapshot.as_deref(), volume.capacity()),
        };
        anyhow::Ok((volume, allocation))
    };
    if let Some(path) = &args.nbd {
        return serve_nbd(connect(nbd::connect)?, path, args, out);
    }
    let to = args.to.as_deref().unwrap_or("-");
    if to == "-" {
        if format != Format::Raw {
            bail!("only raw goes to a pipe: name a file for other formats");
        }
        let (mut volume, allocation) = connect(copy::connect)?;
        return copy::to_pipe(&mut volume, &allocation, &mut std::io::stdout().lock());
    }
    let to = crate::flags::whole_path(Path::new(to))?;
    if to.exists() && !args.force {
        bail!("{} is there already: --force replaces it", to.display());
    }
    if to.metadata().is_ok_and(|there| !there.is_file()) {
        bail!(
            "{} is no file, and would be replaced by one: export to - and write that to it",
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
    let mut bar = Bar::new("export", out);
    if format == Format::Raw {
        let (mut volume, allocation) = connect(copy::connect)?;
        let size = volume.capacity();
        copy::to_file(&mut volume, &allocation, &file, |at| bar.show(at, size))?;
    } else {
        let (volume, allocation) = connect(nbd::connect)?;
        let files = [VOLUME, part.to_str().context("the path is not UTF-8")?];
        let how = [&["--image-opts", "-O", format.driver()], format.options(), &files].concat();
        convert(volume, Some(allocation), &how, &mut bar)?;
    }
    // `qemu-img` does not flush its output.
    file.sync_all()?;
    bar.end();
    std::fs::rename(&part, &to).with_context(|| format!("{} can not be written", to.display()))?;
    // Some file systems of servers can not flush a directory.
    File::open(dir).and_then(|dir| dir.sync_all()).ok();
    out.done("", &json!({ "volume": args.name, "file": to }))
}

fn serve_nbd(
    (mut volume, allocation): (Client, Allocation),
    path: &Path,
    args: &ExportArgs,
    out: Out,
) -> Result<()> {
    let offer = Offer {
        name: args.name.clone(),
        size: volume.capacity(),
        writable: args.writable,
        probes: true,
        allocation,
    };
    let listener = UnixListener::bind(path).with_context(|| format!("{} can not be made", path.display()))?;
    let _gone = Gone(path);
    std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
    let uri = format!(
        "nbd+unix:///{}?socket={}",
        args.name,
        crate::flags::whole_path(path)?.display()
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
        probes: false,
        allocation: Allocation::default(),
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
