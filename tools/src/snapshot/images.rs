//! `unibody image`: disk images that are imported once, and cloned for each VM or volume.

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::snapshots::{Action, Kind};
use unibody_client::status::VolumeStatus;

use super::ask;
use crate::commands::volume;
use crate::flags::node::{NodeArgs, Target};
use crate::image::Format;
use crate::output::{self, Out, size};

#[derive(Args)]
pub(crate) struct ImageArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: ImageCommand,
}

#[derive(Subcommand)]
enum ImageCommand {
    /// Import a disk image. `vm create --image NAME` and `volume clone NAME` then copy nothing.
    Create {
        /// Its name.
        name: String,
        /// A file, a block device, an http or https URL, or - for the standard input; gz, xz, zst and bz2 are unpacked.
        /// FILE.ova#2 is the second disk of an OVA.
        #[arg(long, value_name = "IMAGE")]
        from: String,
        /// The format of that [default: what its name says].
        #[arg(long, value_enum)]
        format: Option<Format>,
        /// Number of copies of the image and of its clones, 1 to 3.
        #[arg(long, default_value_t = 2)]
        mirror: u32,
    },
    /// List the images.
    #[command(visible_alias = "ls")]
    List,
    /// Delete an image. Its clones stay as they are, and its space is freed with the last of them.
    Delete {
        /// Its name.
        name: String,
    },
}

pub(crate) fn is_image(volume: &VolumeStatus) -> bool {
    volume.past.as_ref().is_some_and(|past| past.image)
}

pub(crate) fn run(args: ImageArgs, out: Out) -> Result<()> {
    let target = args.node.target()?;
    let images = || anyhow::Ok(volume::statuses(&target)?.into_iter().filter(is_image));
    match args.command {
        ImageCommand::Create {
            name,
            from,
            format,
            mirror,
        } => {
            // A node by itself serves the volume during the import.
            let dir = tempfile::Builder::new().prefix("unibody-").tempdir()?;
            let socket = matches!(target, Target::Alone(_)).then(|| dir.path().join("volume.sock"));
            let created = volume::create_on(
                &target,
                volume::CreateArgs::imported(&name, from, format, mirror, socket),
                out,
            )?;
            if let Err(error) = ask::<()>(&target, Kind::Volume, &name, Action::MakeImage) {
                bail!(
                    "{name} is imported as a volume, and did not become an image: {error:#}. Delete it with `unibody volume delete {name} --snapshots`"
                );
            }
            out.done("", &json!({ "image": name, "size": created["size"] }))
        }
        ImageCommand::List => {
            let images: Vec<_> = images()?.collect();
            let row = |image: &VolumeStatus| {
                let clones = image.past.as_ref().map_or(0, |past| past.clones);
                vec![
                    image.name.clone(),
                    size(image.size),
                    image.mirror.to_string(),
                    clones.to_string(),
                    image.state.clone(),
                ]
            };
            let rows: Vec<_> = images.iter().map(row).collect();
            out.done(
                output::table(&["IMAGE", "SIZE", "COPIES", "CLONES", "STATE"], &rows).trim_end(),
                &json!(images),
            )
        }
        ImageCommand::Delete { name } => {
            if !images()?.any(|image| image.name == name) {
                bail!("there is no image {name}: see `unibody image list`");
            }
            ask::<()>(&target, Kind::Volume, &name, Action::DeleteVolume)?;
            out.done("", &json!({ "image": name, "deleted": true }))
        }
    }
}
