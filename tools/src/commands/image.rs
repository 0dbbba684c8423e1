//! `unibody image`: disk images that are imported once, and cloned for each VM or volume.

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::status::VolumeStatus;
use unibody_client::text::size;
use unibody_jobs::image::Format;
use unibody_jobs::volumes::{CreateImage, CreateVolume};

use crate::commands::detach::DetachArgs;
use crate::flags;
use crate::flags::node::NodeArgs;
use crate::output::{self, Out};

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
        /// The image's format [default: from the file extension].
        #[arg(long, value_parser = flags::format())]
        format: Option<Format>,
        /// Import it even if it seems to be cut off, in use, or older than a snapshot beside it.
        #[arg(long)]
        force: bool,
        /// Number of copies of the image and of its clones, 1 to 3 [default: see `cluster show`].
        #[arg(long = "copies", value_name = "N")]
        mirror: Option<u32>,
        #[command(flatten)]
        detach: DetachArgs,
    },
    /// List the images.
    #[command(alias = "ls")]
    List,
    /// Delete an image. Its clones stay as they are, and its space is freed with the last of them.
    Delete {
        /// Its name.
        name: String,
    },
}

pub(crate) fn run(args: ImageArgs, out: Out) -> Result<()> {
    let target = args.node.target()?;
    let images = || anyhow::Ok(target.volumes()?.into_iter().filter(VolumeStatus::is_image));
    match args.command {
        ImageCommand::Create {
            name,
            from,
            format,
            force,
            mirror,
            detach,
        } => {
            if let Some(client) = detach.cluster(&args.node)? {
                let job = CreateVolume {
                    name,
                    from: Some(from),
                    format,
                    mirror,
                    ..CreateVolume::default()
                };
                return super::volume::import_as_task(client, job, true, force, detach, out);
            }
            let job = CreateImage {
                name,
                from,
                format,
                mirror,
            };
            out.done("", &json!(job.run(&target, &out.caller().forcing(force))?))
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
            target.delete_volume(&name, true)?;
            out.done("", &json!({ "image": name, "deleted": true }))
        }
    }
}
