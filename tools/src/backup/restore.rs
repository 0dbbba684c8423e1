//! Restores a backup to new volumes.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use serde_json::json;
use unibody_client::api::{NetworkSummary, NewVolume, VmDefinition};
use unibody_client::socket::{Request, VolumeSpec, call};
use unibody_state::is_name;
use unibody_vmm_adapter::spec::VmSpec;

use super::manifest::{DEFINITION, Disk, MANIFEST, Manifest, PIECE};
use super::repository::{Backup, Files, Index};
use crate::commands::volume;
use crate::flags::node::{Client, Target, segment};
use crate::flags::whole_path;
use crate::image;
use crate::output::progress::Bar;
use crate::output::{self, Out, size};
use crate::snapshot::{clones, local_time};

/// Most lost ranges that are named in the text. The JSON has all.
const RANGES_SHOWN: usize = 50;
const SALVAGE: &str = "--salvage restores what is intact";

#[derive(Args)]
pub(super) struct RestoreArgs {
    /// NAME for its newest backup, NAME@2026-12-01 for the last of that day, NAME@2026-12-01T14:30, or NAME@ID.
    pub(super) backup: String,
    /// The name of the new VM or volume [default: the one it had].
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Restore only this volume of a VM.
    #[arg(long, value_name = "VOLUME")]
    only: Option<String>,
    /// Number of copies of all data, 1 to 3 [default: as many as it had].
    #[arg(long)]
    mirror: Option<u32>,
    /// On a node by itself: serve the volume at this vhost-user socket.
    #[arg(long)]
    socket: Option<PathBuf>,
    /// Restore what is intact of a damaged backup. What is lost reads as zeros, and is named.
    #[arg(long)]
    pub(super) salvage: bool,
}

impl RestoreArgs {
    /// Checks what needs no repository.
    pub(super) fn check(&self, target: &Target) -> Result<()> {
        if let Some(name) = self.name.as_ref().filter(|name| !is_name(name)) {
            bail!("{name:?} is not a valid name: use letters, digits, `.`, `_` and `-`");
        }
        match (target, &self.socket) {
            (Target::Alone(_), None) => {
                bail!("a node by itself needs a path for the volume's socket: add --socket PATH")
            }
            (Target::Cluster(_), Some(_)) => bail!("a cluster chooses the socket: leave out --socket"),
            _ => Ok(()),
        }
    }
}

/// The definition of the restored VM, and the new name of each disk.
fn plan_vm<'a>(
    client: &Client,
    text: &str,
    disks: &'a [Disk],
    name: &str,
) -> Result<(VmSpec, Vec<(&'a Disk, String)>)> {
    let mut original =
        VmSpec::parse_unplaced(text).context("the definition in the backup can not be used")?;
    original
        .volumes
        .iter_mut()
        .for_each(|volume| volume.socket.clear());
    let spec = match original.name == name {
        true => original.clone(),
        false => clones::renamed(&original, name)?,
    };
    ensure!(
        !client.status()?.vms.iter().any(|vm| vm.name == name),
        "there is a VM {name} already, and a restore overwrites nothing: choose another name with --as"
    );
    let networks: Vec<NetworkSummary> = client.get("/v1/networks")?;
    for network in spec.networks.iter().filter_map(|nic| nic.network.as_ref()) {
        ensure!(
            networks.iter().any(|known| known.name == *network),
            "the VM needs the network {network}: make it with `unibody network create`"
        );
    }
    if spec.publish.len() < original.publish.len() || spec.networks.len() < original.networks.len() {
        eprintln!(
            "unibody: {name} does not get the published ports and taps of {}: add them with `unibody vm edit`",
            original.name
        );
    }
    let pair = |(old, new): (&String, &String)| {
        let disk = disks.iter().find(|disk| disk.name == *old);
        Ok((
            disk.with_context(|| format!("the backup lacks volume {old}"))?,
            new.clone(),
        ))
    };
    let disks = original.volume_names().zip(spec.volume_names()).map(pair);
    let disks = disks.collect::<Result<_>>()?;
    Ok((spec, disks))
}

fn create(target: &Target, args: &RestoreArgs, disk: &Disk, name: &str) -> Result<()> {
    let (name, mirror) = (name.to_owned(), args.mirror.unwrap_or(disk.mirror));
    match target {
        Target::Alone(control) => {
            let spec = VolumeSpec {
                name,
                size: Some(disk.size),
                mirror: Some(mirror),
                stripe_width: None,
                stripe_unit: None,
                socket: args.socket.as_deref().map(whole_path).transpose()?,
                queues: None,
                read_only: false,
            };
            call(control, &Request::VolumeCreate(spec))?;
            Ok(())
        }
        Target::Cluster(client) => {
            let new = NewVolume {
                name,
                size: disk.size,
                mirror,
                stripe_unit: volume::STRIPE_UNIT,
                stripe_width: None,
                read_only: false,
                near: None,
            };
            client.post("/v1/volumes", &new)
        }
    }
}

/// Writes a disk to a new volume, flushes that, and compares it with the backup's hashes. Returns the ranges that are lost,
/// which only a salvage has.
fn fill(
    target: &Target,
    (index, files): (&Index, &Files),
    (disk, name): (&Disk, &str),
    salvages: bool,
    out: Out,
) -> Result<Vec<Range<u64>>> {
    let mut volume = image::connect(&image::socket(target, name)?)?;
    let (mut bar, count) = (Bar::new(name, out), disk.pieces.len() as u64);
    let (mut lost, mut damaged) = (Vec::<Range<u64>>::new(), BTreeSet::new());
    let salvage = |piece| index.salvage(files, &disk.path(piece), disk.len(piece));
    for (&piece, done) in disk.pieces.iter().zip(1..) {
        image::check_signals()?;
        let (bytes, gaps) = match salvages {
            true => salvage(piece)?,
            false => (
                index.read(files, &disk.path(piece)).map_err(with_advice)?,
                Vec::new(),
            ),
        };
        ensure!(
            bytes.len() == disk.len(piece),
            "{} has a wrong size",
            disk.path(piece)
        );
        for gap in gaps {
            let gap = piece * PIECE + gap.start as u64..piece * PIECE + gap.end as u64;
            match lost.last_mut() {
                Some(last) if last.end == gap.start => last.end = gap.end,
                _ => lost.push(gap),
            }
            damaged.insert(piece);
        }
        image::write_range(&mut volume, piece * PIECE, &bytes)?;
        bar.show(done, 2 * count);
    }
    volume.flush(0);
    volume.finish(1)?;
    for (&piece, done) in disk.pieces.iter().zip(count + 1..) {
        image::check_signals()?;
        let bytes = image::read_range(&mut volume, piece * PIECE, disk.len(piece))?;
        let is_equal = match damaged.contains(&piece) {
            true => salvage(piece)?.0 == bytes,
            false => index.has_content(files, &disk.path(piece), bytes)?,
        };
        ensure!(
            is_equal,
            "volume {name} does not return what was written at {}: see `unibody status`",
            size(piece * PIECE)
        );
        bar.show(done, 2 * count);
    }
    bar.end();
    Ok(lost)
}

fn with_advice(error: anyhow::Error) -> anyhow::Error {
    match image::check_signals() {
        Ok(()) => anyhow::anyhow!("{error:#}. {SALVAGE}"),
        Err(interrupted) => interrupted,
    }
}

/// The manifest of a backup, and whether it had to be guessed.
fn manifest(index: &Index, files: &Files, salvages: bool) -> Result<(Manifest, bool)> {
    match index.read(files, MANIFEST) {
        Ok(_) => Ok((Manifest::read(index, files)?, false)),
        Err(error) if !salvages => Err(with_advice(error)),
        Err(_) => {
            index.check_reachable()?;
            Ok((Manifest::guess(files)?, true))
        }
    }
}

/// Names what a salvage has not saved.
fn tell_losses(lost: &[(&String, Range<u64>)], is_guessed: bool) {
    if is_guessed {
        eprintln!(
            "unibody: the manifest is lost, so each volume ends with its last data: give it its size with `unibody volume resize`"
        );
    }
    for (name, range) in lost.iter().take(RANGES_SHOWN) {
        let (len, at) = (range.end - range.start, range.start);
        eprintln!(
            "unibody: LOST in {name}: {len} bytes at byte {at} ({} at {})",
            size(len),
            size(at)
        );
    }
    if lost.len() > RANGES_SHOWN {
        eprintln!(
            "unibody: and {} more ranges, which --json lists",
            lost.len() - RANGES_SHOWN
        );
    }
}

/// `unibody backup restore`.
pub(super) fn restore(
    target: &Target,
    index: &Index,
    backup: &Backup,
    args: &RestoreArgs,
    out: Out,
) -> Result<()> {
    let damaged = || format!("the backup {} can not be restored", backup.short_id());
    let files = index.files(backup).with_context(damaged)?;
    let (mut manifest, is_guessed) = manifest(index, &files, args.salvage).with_context(damaged)?;
    let names: Vec<_> = manifest.disks.iter().map(|disk| disk.name.clone()).collect();
    if let Some(only) = &args.only {
        ensure!(
            names.contains(only),
            "the backup has no volume {only}: it has {}",
            names.join(", ")
        );
        manifest.disks.retain(|disk| disk.name == *only);
        manifest.definition = None;
    }
    if !args.salvage {
        manifest
            .check(index, &files)
            .map_err(with_advice)
            .with_context(damaged)?;
    }
    let name = args
        .name
        .as_ref()
        .or(args.only.as_ref())
        .unwrap_or(&backup.label.name);
    let (vm, disks) = match (manifest.definition, target) {
        (None, _) => (None, vec![(&manifest.disks[0], name.clone())]),
        (Some(_), Target::Cluster(client)) => {
            let text = index
                .read(&files, DEFINITION)
                .with_context(|| format!("restore the volumes one by one with --only: {}", names.join(", ")));
            let text = String::from_utf8(text?)?;
            let (spec, disks) = plan_vm(client, &text, &manifest.disks, name)?;
            (Some((client, spec)), disks)
        }
        (Some(_), Target::Alone(_)) => bail!(
            "a VM is restored to a cluster. Here, restore its volumes one by one with --only: {}",
            names.join(", ")
        ),
    };
    for there in volume::statuses(target)? {
        ensure!(
            !disks.iter().any(|(_, name)| *name == there.name),
            "there is a volume {} already, and a restore overwrites nothing: choose another name with --as",
            there.name
        );
    }
    let (mut created, mut numbers) = (Vec::new(), std::collections::BTreeMap::new());
    // A restore takes long, and somebody may put another volume in the place of an empty one.
    let number = |name: &str| {
        let statuses = volume::statuses(target)?;
        anyhow::Ok(
            statuses
                .iter()
                .find(|there| there.name == name)
                .map(|there| there.number),
        )
    };
    let mut lost = Vec::new();
    let mut make = || {
        for (disk, name) in &disks {
            create(target, args, disk, name).with_context(|| {
                let copies = args.mirror.unwrap_or(disk.mirror);
                format!(
                    "volume {name} ({}, --mirror {copies}) can not be created",
                    size(disk.size)
                )
            })?;
            created.push(name);
            numbers.insert(name, number(name)?);
        }
        for (disk, name) in &disks {
            ensure!(
                number(name)? == numbers[name],
                "volume {name} was deleted meanwhile"
            );
            let gaps = fill(target, (index, &files), (disk, name), args.salvage, out)?;
            lost.extend(gaps.into_iter().map(|gap| (name, gap)));
        }
        image::check_signals()?;
        if let Some((client, spec)) = &vm {
            let definition = VmDefinition {
                definition: spec.to_toml()?,
                replaces: None,
                only_new: true,
            };
            let defined = client.put::<()>(&format!("/v1/vms/{}", segment(name)), &definition);
            defined.context("the VM can not be defined: remove the cause, or use --as or --only")?;
            output::warn_if_too_large(client);
        }
        anyhow::Ok(())
    };
    if let Err(mut error) = make() {
        for name in created {
            if numbers
                .get(name)
                .is_some_and(|ours| number(name).is_ok_and(|now| now != *ours))
            {
                continue;
            }
            if let Err(stays) = volume::delete_unused(target, name) {
                error = error.context(format!(
                    "{name} may be incomplete, and could not be deleted: {stays:#}"
                ));
            }
        }
        return Err(error);
    }
    let (of, when) = (&backup.label.name, local_time(backup.label.time));
    tell_losses(&lost, is_guessed);
    let mut text = match lost.iter().map(|(_, range)| range.end - range.start).sum() {
        0 if !is_guessed => format!("{name} is restored from the backup of {of} at {when}, and verified"),
        bytes => format!(
            "{name} is salvaged from the backup of {of} at {when}. {} are lost and read as zeros: check its file systems",
            size(bytes)
        ),
    };
    if vm.is_some() {
        text += &format!("; `unibody vm start {name}` starts it");
    }
    let vm = vm.map(|_| name);
    let lost = lost.iter().map(
        |(name, range)| json!({ "volume": name, "offset": range.start, "bytes": range.end - range.start }),
    );
    let lost: Vec<_> = lost.collect();
    out.done(
        &text,
        &json!({ "backup": backup, "vm": vm, "volumes": created, "lost": lost }),
    )
}
