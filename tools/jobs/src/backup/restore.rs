//! Restores a backup to new volumes.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use unibody_client::ancestry::{Listed, Tree, continues};
use unibody_client::api::NewVolume;
use unibody_client::layout::NewLayout;
use unibody_client::text::size;
use unibody_client::{Client, Serving, Target};
use unibody_state::{BackupJob, Findings, is_name};
use unibody_vmm_adapter::spec::VmSpec;

use super::access::Access;
use super::choose::Choice;
use super::lost::{self, Lost, joined};
use super::manifest::{DEFINITION, Disk, MANIFEST, Manifest, PIECE};
use super::replace::Kin;
use super::repository::{Backup, Files, Index};
use super::tracking;
use crate::caller::Caller;
use crate::space::{self, Space};
use crate::vm::addresses;
use crate::volumes::{default_code, explain_layout};
use crate::{clones, image};

/// How far the clocks of two machines may differ without a warning.
const CLOCK_SLACK_SECONDS: u64 = 600;
const SALVAGE: &str = "--salvage restores what is intact";

/// Restores a backup as a new VM or volume, or as nothing. Nothing is overwritten, and a VM is not started.
#[derive(Clone, Debug, PartialEq)]
pub struct RestoreBackup {
    /// The repository.
    pub repository: Access,
    /// `NAME` or `NAME@WHEN`.
    pub backup: String,
    /// The name is that of a volume, even if there are backups of a VM with this name.
    pub volume: bool,
    /// The name of the new VM or volume. Without it, the one it had.
    pub name: Option<String>,
    /// Restore only this volume of a VM.
    pub only: Option<String>,
    /// The number of copies. Without it, as many as it had.
    pub mirror: Option<u32>,
    /// The code and the classes. Without a code or copies, the cluster's default code, unless that has fewer copies than it had.
    pub layout: NewLayout,
    /// On a node by itself: the socket of the volume.
    pub socket: Option<PathBuf>,
    /// Restore what is intact of a damaged backup.
    pub salvage: bool,
    /// Write it over the volumes of the stopped VM instead.
    pub replace: bool,
    /// With `replace`: also if the backup is of another branch, or may be of another VM.
    pub force: bool,
}

/// What was restored.
#[derive(Debug, Serialize, Deserialize)]
pub struct Restored {
    /// The backup.
    pub backup: Backup,
    /// The new VM, if it is one.
    pub vm: Option<String>,
    /// The new volumes.
    pub volumes: Vec<String>,
    /// What a salvage has not saved. It reads as zeros.
    pub lost: Vec<Lost>,
    /// The manifest was lost, so each volume ends with its last data. A warning says so.
    #[serde(rename = "guessed", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_guessed: bool,
}

impl RestoreBackup {
    /// Runs the job.
    pub fn run(&self, target: &Target, caller: &Caller) -> Result<Restored> {
        let choice = Choice::parse(&self.backup, self.volume)?;
        if let Some(name) = self.name.as_ref().filter(|name| !is_name(name)) {
            bail!("{name:?} is not a valid name: use letters, digits, `.`, `_` and `-`");
        }
        ensure!(
            target.is_alone() || self.socket.is_none(),
            "a cluster chooses the socket: leave out --socket"
        );
        ensure!(
            !self.replace || !self.salvage && self.mirror.is_none() && self.layout.is_empty(),
            "a restore over a VM takes only an intact backup, and keeps the copies and the code of its volumes"
        );
        target.check_serving(&Serving::at(self.socket.clone()), true)?;
        let repository = self.repository.open(target, caller)?;
        caller.needs_cleanup();
        let _lock = repository.lock_to_read()?;
        let site = tracking::site(target, None)?;
        let catalog = tracking::catalog(&repository, &site, choice.name())?;
        let chosen = choice.last(&catalog, &site)?;
        let (backup, tree) = (
            catalog.backup(chosen),
            Tree::of(&catalog.listed, &chosen.ancestry.subject),
        );
        if backup.label.time > crate::now().as_secs() + CLOCK_SLACK_SECONDS {
            caller.warn(format!(
                "this backup is dated {}, which is in the future, so a clock is or was wrong. Another backup may be newer: see `unibody backup list`",
                crate::local_time(backup.label.time)
            ));
        }
        let index = match self.salvage {
            true => repository.checked_index(true)?,
            false => repository.index()?,
        };
        let owner = site.subject(&chosen.ancestry.subject);
        if self.replace {
            let named = site.named(choice.name(), true).or(owner).map(|own| &own.name);
            let name = self.name.as_ref().or(named).unwrap_or(&chosen.name);
            let is_its_own = owner.filter(|own| own.name == *name).is_some_and(|own| {
                continues(
                    &tree.own(&site, own, None, &tracking::fresh(&site)),
                    &chosen.ancestry.at,
                )
            });
            let args = RestoreBackup {
                name: Some(name.clone()),
                ..self.clone()
            };
            let is_from_here = chosen.is_released() && backup.label.is_from(&site.id);
            return restore(
                target,
                &index,
                (
                    backup,
                    Kin {
                        is_its_own,
                        is_from_here,
                        has_local_numbers: chosen.site.is_some() && chosen.site == site.id,
                    },
                ),
                &args,
                caller,
            );
        }
        let restored = restore(target, &index, (backup, Kin::default()), self, caller)?;
        let is_standby = |client: &Client| {
            Ok(client
                .status()?
                .standbys
                .iter()
                .any(|one| one.name == chosen.name))
        };
        let is_same = owner.is_none()
            && self.only.is_none()
            && self.name.as_ref().is_none_or(|name| *name == chosen.name)
            && !target.cluster().and_then(is_standby).unwrap_or_default();
        if is_same {
            let continued = continue_backups(target, &tree, chosen, caller);
            caller.warn_if(continued.err().map(|why| {
                format!(
                    "the backups of {} will not continue the earlier ones: {why:#}",
                    chosen.name
                )
            }));
        }
        Ok(restored)
    }
}

/// Makes a VM or volume that was restored under its own name the successor of its backup.
fn continue_backups(target: &Target, tree: &Tree<'_>, backup: &Listed, caller: &Caller) -> Result<()> {
    let job = BackupJob {
        name: backup.name.clone(),
        vm: backup.vm,
        location: String::new(),
    };
    let new = tracking::update(target, &job, |site, _, fresh| {
        Ok((tree.restored(site, backup, fresh), Findings::default()))
    })?;
    caller.warn_if((!new.confirmed).then(|| {
        format!("{0} may still be in use where the backup was made. If it is gone there, run `unibody backup claim {0}`", job.name)
    }));
    Ok(())
}

/// The definition of the restored VM, and the new name of each disk.
fn plan_vm<'a>(
    client: &Client,
    text: &str,
    disks: &'a [Disk],
    name: &str,
    caller: &Caller,
) -> Result<(VmSpec, Vec<(&'a Disk, String)>)> {
    let mut original =
        VmSpec::parse_unplaced(text).context("the definition in the backup can not be used")?;
    original
        .volumes
        .iter_mut()
        .for_each(|volume| volume.socket.clear());
    let format = client.status()?.format;
    let mut spec = match original.name == name {
        true => clones::returned(&original, format),
        false => clones::renamed(&original, name, clones::Purpose::Restore, format)?,
    };
    ensure!(
        !client.status()?.vms.iter().any(|vm| vm.name == name),
        "there is a VM {name} already, and a restore overwrites nothing unless it has --replace: choose another name with --name"
    );
    let networks = client.networks()?;
    for network in spec.networks.iter().filter_map(|nic| nic.network.as_ref()) {
        ensure!(
            networks.iter().any(|known| known.name == *network),
            "the VM needs the network {network}: make it with `unibody network create`"
        );
    }
    caller.warn_if(clones::left_out(&original, &spec).filter(|_| original.name != name));
    caller.warn_if(addresses::adapt(&mut spec, &networks));
    addresses::check(&client.status()?, &spec).context(
        "change that VM's address first, or restore under another name with --name, which uses DHCP",
    )?;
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

/// Writes a disk to a new volume, flushes that, and compares it with the backup's hashes. Returns the ranges that are lost,
/// which only a salvage has.
fn fill(
    target: &Target,
    (index, files): (&Index, &Files),
    (disk, name): (&Disk, &str),
    salvages: bool,
    caller: &Caller,
) -> Result<Vec<Range<u64>>> {
    let mut volume = image::connect(&target.socket_to_fill(name)?)?;
    let count = disk.pieces.len() as u64;
    let (mut lost, mut damaged) = (disk.lost.clone(), BTreeSet::new());
    let salvage = |piece| index.salvage(files, &disk.path(piece), disk.len(piece));
    for (&piece, done) in disk.pieces.iter().zip(1..) {
        caller.check()?;
        let (bytes, gaps) = match salvages {
            true => salvage(piece)?,
            false => (
                index
                    .read(files, &disk.path(piece))
                    .map_err(|error| with_advice(error, caller))?,
                Vec::new(),
            ),
        };
        ensure!(
            bytes.len() == disk.len(piece),
            "{} has a wrong size",
            disk.path(piece)
        );
        for gap in gaps {
            lost.push(piece * PIECE + gap.start as u64..piece * PIECE + gap.end as u64);
            damaged.insert(piece);
        }
        image::write_range(&mut volume, piece * PIECE, &bytes)?;
        caller.progress(name, done, 2 * count);
    }
    volume.flush(0);
    volume.finish(1)?;
    for (&piece, done) in disk.pieces.iter().zip(count + 1..) {
        caller.check()?;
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
        caller.progress(name, done, 2 * count);
    }
    caller.end_stage();
    target.finish_volume(name)?;
    Ok(joined(lost))
}

fn with_advice(error: anyhow::Error, caller: &Caller) -> anyhow::Error {
    match caller.check() {
        Ok(()) => anyhow::anyhow!("{error:#}. {SALVAGE}"),
        Err(interrupted) => interrupted,
    }
}

/// The manifest of a backup, and whether it had to be guessed.
fn manifest(index: &Index, files: &Files, salvages: bool, caller: &Caller) -> Result<(Manifest, bool)> {
    match index.read(files, MANIFEST) {
        Ok(_) => Ok((Manifest::read(index, files)?, false)),
        Err(error) if !salvages => Err(with_advice(error, caller)),
        Err(_) => {
            index.check_reachable()?;
            Ok((Manifest::guess(files)?, true))
        }
    }
}

fn restore(
    target: &Target,
    index: &Index,
    (backup, kin): (&Backup, Kin),
    args: &RestoreBackup,
    caller: &Caller,
) -> Result<Restored> {
    let damaged = || format!("the backup {} can not be restored", backup.short_id());
    let files = index.files(backup).with_context(damaged)?;
    let (mut manifest, is_guessed) = manifest(index, &files, args.salvage, caller).with_context(damaged)?;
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
        let lost = manifest.lost();
        ensure!(
            lost.is_empty(),
            "the backup {} is incomplete. It lacks what could not be read when it was made: {}. Choose a complete one from `unibody backup list`, or restore this one as a new {} with --salvage",
            backup.short_id(),
            lost::describe(&lost),
            if backup.label.vm { "VM" } else { "volume" }
        );
        manifest
            .check(index, &files)
            .map_err(|error| with_advice(error, caller))
            .with_context(damaged)?;
    }
    if args.replace {
        ensure!(
            backup.label.vm,
            "only the backup of a VM is restored in place: leave out --replace"
        );
        let vm = args.name.as_ref().unwrap_or(&backup.label.name);
        let volumes = super::replace::run(
            target,
            (index, &files),
            (&manifest.disks, args.only.is_none()),
            (vm, kin, args.force),
            caller,
        )?;
        return Ok(Restored {
            backup: backup.clone(),
            vm: Some(vm.clone()),
            volumes,
            lost: Vec::new(),
            is_guessed,
        });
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
            let (spec, disks) = plan_vm(client, &text, &manifest.disks, name, caller)?;
            (Some((client, spec)), disks)
        }
        (Some(_), Target::Alone(_)) => bail!(
            "a VM is restored to a cluster. Here, restore its volumes one by one with --only: {}",
            names.join(", ")
        ),
    };
    let define = || {
        if let Some((client, spec)) = &vm {
            let defined = client.define_new_vm(name, spec.to_toml()?);
            defined.context("the VM can not be defined: remove the cause, or use --name or --only")?;
            caller.warn_if(client.space_warning());
        }
        Ok(())
    };
    let lost = make_volumes(target, index, &files, &disks, args, define, caller)?;
    if is_guessed {
        caller.warn("the manifest is lost, so each volume ends with its last data: give it its size with `unibody volume resize`".into());
    }
    Ok(Restored {
        backup: backup.clone(),
        vm: vm.map(|_| name.clone()),
        volumes: disks.into_iter().map(|(_, name)| name).collect(),
        lost,
        is_guessed,
    })
}

/// Creates and fills a volume for each disk, and then calls `finish`. After an error it deletes them. Returns what could not be read.
fn make_volumes(
    target: &Target,
    index: &Index,
    files: &Files,
    disks: &[(&Disk, String)],
    args: &RestoreBackup,
    finish: impl Fn() -> Result<()>,
    caller: &Caller,
) -> Result<Vec<Lost>> {
    for there in target.volumes()? {
        ensure!(
            !disks.iter().any(|(_, name)| *name == there.name),
            "there is a volume {} already, and a restore overwrites nothing: choose another name with --name",
            there.name
        );
    }
    let (mut created, mut numbers) = (Vec::new(), std::collections::BTreeMap::new());
    // A restore takes long, and somebody may put another volume in the place of an empty one.
    let number = |name: &str| anyhow::Ok(target.volume(name)?.map(|there| there.number));
    let mut lost = Vec::new();
    let mut make = || {
        let mut space = Space::default();
        for (disk, name) in disks {
            let (new, mirror) = new_volume(target, args, disk, name);
            let data = index.amount(files, disk.pieces.iter().map(|&piece| disk.path(piece)));
            let refused = || {
                format!(
                    "volume {name} ({}, --copies {}) can not be created",
                    size(new.size),
                    mirror
                )
            };
            space
                .create(
                    target,
                    &new,
                    &Serving::at(args.socket.clone()),
                    Some(&data),
                    caller,
                )
                .with_context(refused)?;
            created.push(name);
            numbers.insert(name, number(name)?);
            explain_layout(target, name, &args.layout, new.mirror, caller);
        }
        for (disk, name) in disks {
            ensure!(
                number(name)? == numbers[name],
                "volume {name} was deleted meanwhile"
            );
            let gaps = fill(target, (index, files), (disk, name), args.salvage, caller)
                .map_err(|error| space::explain(target, name, error))?;
            lost.extend(gaps.iter().map(|gap| Lost::new(name, gap)));
        }
        caller.check()?;
        finish()
    };
    if let Err(mut error) = make() {
        for name in created {
            if numbers
                .get(name)
                .is_some_and(|ours| number(name).is_ok_and(|now| now != *ours))
            {
                continue;
            }
            if let Err(stays) = target.delete_when_unused(name, false) {
                error = error.context(format!(
                    "{name} may be incomplete, and could not be deleted: {stays:#}"
                ));
            }
        }
        return Err(error);
    }
    Ok(lost)
}

/// The volume for a disk of the backup, and the number of copies that it gets.
fn new_volume(target: &Target, args: &RestoreBackup, disk: &Disk, name: &str) -> (NewVolume, u32) {
    let default = default_code(target).filter(|scheme| {
        args.mirror.is_none() && args.layout.code.is_none() && scheme.copies() >= disk.mirror
    });
    let mirror = args
        .mirror
        .or(args.layout.scheme().or(default).map(|scheme| scheme.copies()))
        .unwrap_or(disk.mirror);
    let new = NewVolume {
        layout: args.layout.clone(),
        // The cluster applies its default, unless that is impossible now.
        mirror: default.is_none().then_some(mirror),
        unfinished: true,
        ..NewVolume::new(name, disk.size, mirror)
    };
    (new, mirror)
}
