//! `unibody vm insert` and `vm eject`: change the CD-ROMs of a cluster's VM.

use anyhow::{Result, ensure};
use clap::Args;
use serde_json::json;
use unibody_client::Client;
use unibody_client::vms::{Inserted, Insertion};

use super::definition::fetch;
use crate::output::Out;

#[derive(Args)]
pub(super) struct InsertArgs {
    /// Name of the VM.
    name: String,
    /// One of `unibody image list`.
    image: String,
    /// Use another drive, and eject nothing.
    #[arg(long)]
    add: bool,
}

pub(super) fn insert(client: &Client, InsertArgs { name, image, add }: InsertArgs, out: Out) -> Result<()> {
    let Inserted { volume, pending } = client.insert(&name, &Insertion { image, add })?;
    let text = pending.then(|| format!("{name}: it runs without a free CD-ROM drive; `unibody vm reboot {name}` gives it one with the image"));
    out.done(
        &text.unwrap_or_default(),
        &json!({ "vm": name, "volume": volume, "pending": pending }),
    )
}

pub(super) fn eject(client: &Client, name: &str, out: Out) -> Result<()> {
    let cdroms = fetch(client, name)?.0.cdroms;
    ensure!(!cdroms.is_empty(), "VM {name} has no CD-ROM");
    cdroms
        .iter()
        .try_for_each(|volume| client.remove_volume(name, volume.clone(), 0))?;
    out.done("", &json!({ "vm": name, "ejected": cdroms }))
}
