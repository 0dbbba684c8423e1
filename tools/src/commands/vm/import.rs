//! `unibody vm import`: makes a VM of one from VMware, VirtualBox or Proxmox.

use anyhow::{Result, ensure};
use clap::Args;
use serde_json::json;
use unibody_client::Client;
use unibody_client::tasks::{ImportChoices, VmImporting, Work};
use unibody_client::text::size;
use unibody_client::vms::ImportPlan;
use unibody_jobs::task::Files;
use unibody_jobs::vm::import::{ImportVm, check_is_archive};

use crate::commands::detach::DetachArgs;
use crate::commands::layout::LayoutArgs;
use crate::flags;
use crate::flags::node::NodeArgs;
use crate::output::Out;

#[derive(Args)]
pub(super) struct ImportArgs {
    /// An .ova file or its URL. On a node also an .ovf, a .vmx, or a .conf of Proxmox, with the disks beside it.
    file: String,
    /// Its name [default: the one it had].
    #[arg(long, value_parser = flags::name)]
    name: Option<String>,
    /// Connect what was in the network OLD to NEW, or to none. Without OLD= this applies to all. Several can be given. Each
    /// of its networks needs one.
    #[arg(long = "map-network", value_name = "OLD=NEW")]
    network: Vec<String>,
    /// The file or block device of a disk that is not beside the description, as in scsi0=/mnt/vm-100-disk-0.qcow2. With none it is
    /// left out. Several can be given.
    #[arg(long = "map-disk", value_name = "KEY=PATH", value_parser = disk)]
    disk: Vec<(String, String)>,
    /// Let the cluster choose its MACs. Only admins can keep them.
    #[arg(long)]
    new_macs: bool,
    /// Import its disks even if they seem to be cut off, in use, or older than a snapshot beside them.
    #[arg(long)]
    force: bool,
    /// Copies of its volumes, 1 to 3 [default: see `cluster show`].
    #[arg(long = "copies", value_name = "N")]
    mirror: Option<u32>,
    #[command(flatten)]
    layout: LayoutArgs,
    /// Only check its files, and print its definition, its disks and what is dropped. Fails if the import would be refused.
    #[arg(long, conflicts_with = "detach")]
    dry_run: bool,
    #[command(flatten)]
    detach: DetachArgs,
}

fn disk(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=')
        .map(|(key, path)| (key.into(), path.into()))
        .ok_or("write KEY=PATH; --dry-run shows the keys")
}

pub(super) fn run(mut client: Client, node: &NodeArgs, args: ImportArgs, out: Out) -> Result<()> {
    let networks = args
        .network
        .iter()
        .map(|text| text.rsplit_once('=').unwrap_or(("*", text)));
    let networks = networks
        .map(|(old, new)| (old.trim().to_owned(), new.trim().to_owned()))
        .collect();
    let choices = ImportChoices {
        name: args.name,
        networks,
        new_macs: args.new_macs,
        mirror: args.mirror,
        layout: args.layout.into(),
    };
    let caller = out.caller().forcing(args.force);
    let is_task = args.detach.cluster(node)?.is_some();
    let plan: ImportPlan = if is_task && !args.dry_run {
        check_is_archive(&args.file)?;
        ensure!(args.disk.is_empty(), "an OVA has its disks: leave out --map-disk");
        let mut files = Files::new(&client, &json!([choices, args.force]).to_string());
        let from = files.add(&args.file, Some(unibody_jobs::image::Format::Ova), &caller)?;
        let Some(result) = args.detach.run(
            &mut client,
            &Work::ImportVm(VmImporting {
                from,
                choices,
                force: args.force,
            }),
            &files,
            &caller,
            out,
        )?
        else {
            return Ok(());
        };
        serde_json::from_value(result)?
    } else {
        ImportVm {
            choices,
            disks: args.disk.into_iter().collect(),
            is_dry_run: args.dry_run,
            would_be_task: is_task,
        }
        .run(&args.file, &(&client).into(), &caller)?
    };
    let (mut text, mark) = match args.dry_run {
        true => (plan.definition.clone(), "# "),
        false => (
            format!(
                "{0}: imported. Shut the original down, then run `unibody vm start {0}`",
                plan.vm
            ),
            "",
        ),
    };
    text.extend(kept(&plan).iter().map(|what| format!("\n{mark}{what}")));
    text.extend(plan.dropped.iter().map(|what| format!("\n{mark}dropped: {what}")));
    text.extend(plan.warnings.iter().map(|what| format!("\n{mark}note: {what}")));
    out.done(&text, &json!(plan))?;
    if !plan.refusals.is_empty() {
        // An error would add a second object to the JSON.
        for why in &plan.refusals {
            eprintln!("unibody: the import would be refused: {why}");
        }
        std::process::exit(2);
    }
    Ok(())
}

/// A line for each disk and each limit.
fn kept(plan: &ImportPlan) -> Vec<String> {
    let mut lines = Vec::new();
    for disk in &plan.disks {
        let mut line = format!(
            "disk {}: {} becomes volume {}",
            disk.key,
            disk.file.as_deref().unwrap_or("an empty disk"),
            disk.volume
        );
        line.extend(disk.size.map(|bytes| format!(", {}", size(bytes))));
        line.extend((disk.limit != Default::default()).then(|| format!(", {}", disk.limit)));
        line.extend(disk.boots.then_some(", boots first"));
        lines.push(line);
    }
    lines.extend((plan.limit != Default::default()).then(|| format!("limit: {}", plan.limit)));
    lines
}
