//! Runs the job for each kind of [`Work`]. Its result is what the command prints with `--json`.

use anyhow::{Context, Result, anyhow, ensure};
use data_encoding::BASE64;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use unibody_client::Target;
use unibody_client::layout::Scheme;
use unibody_client::tasks::runner::{Assignment, Preview};
use unibody_client::tasks::{BackupChoice, Drilling, Importing, Restoring, Source, VmCreation, Work};
use unibody_state::RESULT_BYTES_MAX;
use unibody_vmm_adapter::VmSpec;

use crate::backup::{self, Access, ForgetBackup, MakeBackup, RestoreBackup, VerifyBackups};
use crate::caller::Caller;
use crate::clones::Clones;
use crate::drill::Drill;
use crate::image::{Origin, Quarantine, head};
use crate::vm::create::{CreateVm, check_cluster};
use crate::vm::import::{ImportVm, check_is_archive};
use crate::vm::{delete, user_data};
use crate::volumes::{CreateImage, CreateVolume};

/// So many lost ranges of a salvage fit into a result.
const LOST_MAX: usize = 3000;

/// Formats a blank disk of this machine, or a new file of the given size, and reports the part that is done and the whole.
pub type FormatDisk = fn(&str, Option<u64>, bool, &mut dyn FnMut(u64, u64)) -> Result<()>;

#[expect(clippy::too_many_lines, reason = "one arm for each kind of work")]
pub(super) fn run(
    assignment: Assignment<Work>,
    format_disk: FormatDisk,
    target: &Target,
    caller: &Caller,
) -> Result<Value> {
    let Assignment {
        task,
        work,
        import_hosts,
        ..
    } = assignment;
    let quarantine = || Quarantine::new(target, &task, import_hosts.as_deref(), caller);
    Ok(match work {
        Work::CreateVm(new) => {
            let caller = &caller.forcing(new.force);
            create_vm(*new, &quarantine()?, target, caller)?
        }
        Work::Import(new) => {
            let caller = &caller.forcing(new.force);
            import(new, &quarantine()?, target, caller)?
        }
        Work::ImportVm(new) => {
            let caller = &caller.forcing(new.force);
            let job = ImportVm {
                choices: new.choices,
                ..ImportVm::default()
            };
            json!(job.run_from(origin(&new.from, &quarantine()?, &mut 0), target, caller)?)
        }
        Work::EachVm(all) => super::each_vm::run(&all, target, caller).map(|()| json!({ "vms": all.vms }))?,
        Work::CloneVm(new) => {
            let job = Clones {
                name: new.name,
                clones: new.clones,
                snapshot: new.snapshot,
            };
            let vms = job.of_vm(new.new_tpm, &new.addresses.unwrap_or_default(), target, caller)?;
            vms.iter()
                .filter(|_| new.start)
                .try_for_each(|vm| start(target, vm))?;
            json!({ "of": job.name, "vms": vms })
        }
        Work::DeleteVm(old) => {
            let volumes = delete::run(&old, target)?;
            json!({ "vm": old.name, "deleted": true, "volumes_deleted": volumes.deleted, "volumes_kept": volumes.kept })
        }
        Work::Backup(new) => {
            let job = MakeBackup {
                repository: known(new.repository),
                name: new.name,
                volume: new.volume,
                full: new.full,
                claim: new.claim,
            };
            json!(job.run(target, caller)?)
        }
        Work::ScheduledBackup(order) if order.prune => {
            backup::prune_scheduled(&order.job.location, target, caller)?;
            Value::Null
        }
        Work::ScheduledBackup(order) => {
            let (stored, tended) = backup::run_scheduled(&order.job, target, caller)?;
            json!({ "backup": stored.backup, "read": stored.read, "forgotten": tended.forgotten, "unpruned": tended.unpruned })
        }
        Work::Restore(new) => restore(new, target, caller)?,
        Work::VerifyBackups(BackupChoice {
            repository,
            backup,
            volume,
            sample,
            ..
        }) => {
            ensure!(sample <= Some(100), "a sample has 0 to 100 percent");
            let job = VerifyBackups {
                repository: known(repository),
                backup,
                volume,
                sample: sample.unwrap_or(100) as u8,
            };
            json!(job.run(target, caller)?)
        }
        Work::ForgetBackup(BackupChoice {
            repository,
            backup: Some(backup),
            volume,
            force,
            ..
        }) => {
            let job = ForgetBackup {
                force,
                repository: known(repository),
                backup,
                volume,
            };
            json!({ "forgotten": [job.run(target, caller)?] })
        }
        Work::ForgetBackup(all) => {
            backup::prune(&known(all.repository), target, caller)?;
            json!({ "pruned": true })
        }
        Work::ConnectRepository(new) => {
            let is_relative = |path: &str| !path.starts_with('/') && !path.contains(':');
            ensure!(
                !is_relative(&new.location),
                "give the absolute path of the repository's directory, such as /mnt/nas/backups"
            );
            let access = Access {
                location: Some(new.location),
                password: new.password.map(|secret| secret.0),
                variables: new
                    .variables
                    .into_iter()
                    .map(|(name, secret)| (name, secret.0))
                    .collect(),
                ssh_key: new.ssh_key.map(|secret| secret.0),
                known_hosts: new.known_hosts,
            };
            json!({ "connected": backup::connect(&access, target, caller)? })
        }
        Work::Standby(work) => backup::standby::run(&work, target, caller)?,
        Work::Drill(new) => run_drill(new, target, caller)?,
        Work::Bench(work) => json!(crate::cluster_bench::run_node(&task, &work, target, caller)?),
        Work::AddDisk(new) => {
            format_disk(&new.path, new.size, new.encrypt, &mut |done, total| {
                caller.progress("format", done, total)
            })?;
            let added = caller
                .check()
                .and_then(|()| target.add_disk(Some(&new.node), new.path.clone()));
            added.with_context(|| format!("{} is formatted, but not added", new.path))?
        }
    })
}

/// Refuses what [`run`] would refuse, as far as the beginning of the upload tells.
pub(super) fn preview(
    Preview {
        work,
        head,
        is_final,
        status,
    }: Preview,
) -> Result<Value> {
    let bytes = BASE64.decode(head.as_bytes())?;
    // The task gives the warnings.
    let caller = |force| Caller::default().forcing(force);
    let (from, format, size, force) = match work {
        Work::CreateVm(new) => {
            let mut spec = VmSpec::parse_unplaced(&new.definition)?;
            spec.volumes.iter_mut().for_each(|volume| volume.socket.clear());
            check_cluster(&status, &spec)?;
            ensure!(new.image.is_some() || new.disk.is_some(), "--disk-size is needed");
            check_user_data(&spec, &caller(new.force))?;
            (new.image, new.format, new.disk, new.force)
        }
        Work::Import(new) => (
            Some(new.from),
            new.format,
            new.size.filter(|_| !new.image),
            new.force,
        ),
        Work::ImportVm(unibody_client::tasks::VmImporting {
            from: Source::Upload(upload),
            choices,
            ..
        }) => {
            check_is_archive(&upload.file)?;
            let Some(description) = head::description(&upload.file, &bytes)? else {
                return Ok(Value::Null);
            };
            let (spec, plan) = ImportVm {
                choices,
                ..ImportVm::default()
            }
            .preview(&description, &upload.file)?;
            ensure!(
                !is_final || plan.refusals.is_empty(),
                "{}",
                plan.refusals.join("; ")
            );
            is_final.then(|| check_cluster(&status, &spec)).transpose()?;
            return Ok(json!(plan));
        }
        _ => (None, None, None, false),
    };
    if let Some(Source::Upload(upload)) = from {
        head::check(
            &upload,
            format.map(|word| variant("format", word)).transpose()?,
            size,
            &bytes,
            &caller(force),
        )?;
    }
    Ok(Value::Null)
}

/// A repository whose secrets the cluster has.
pub(super) fn known(location: Option<String>) -> Access {
    Access {
        location,
        ..Access::default()
    }
}

/// The variant of an enum with this name.
fn variant<T: DeserializeOwned>(key: &str, word: String) -> Result<T> {
    serde_json::from_value(word.into()).map_err(|why| anyhow!("{key}: {why}"))
}

/// The only way from a source to a job. It never gives [`Origin::Named`], so a task reads no file of its node. `next` is
/// the offset of the next file in the upload.
fn origin<'a>(source: &'a Source, quarantine: &'a Quarantine, next: &mut u64) -> Origin<'a> {
    match source {
        Source::Image(name) => Origin::Image(name),
        Source::Url(url) => Origin::Url(url, quarantine),
        Source::Upload(file) => Origin::Upload(
            file,
            std::mem::replace(next, next.saturating_add(file.size)),
            quarantine,
        ),
    }
}

fn start(target: &Target, vm: &str) -> Result<()> {
    target
        .cluster()?
        .start_vm(vm, None)
        .with_context(|| format!("VM {vm} was created, but not started"))
}

fn check_user_data(spec: &VmSpec, caller: &Caller) -> Result<()> {
    let text = spec
        .cloud_init
        .as_ref()
        .and_then(|settings| settings.user_data.as_ref());
    text.map_or(Ok(()), |text| user_data::check(text, "the user data", caller))
}

fn create_vm(new: VmCreation, quarantine: &Quarantine, target: &Target, caller: &Caller) -> Result<Value> {
    let mut spec = VmSpec::parse_unplaced(&new.definition)?;
    ensure!(
        spec.name == new.name,
        "the definition is that of {}: give it the name {}",
        spec.name,
        new.name
    );
    spec.volumes.iter_mut().for_each(|volume| volume.socket.clear());
    check_user_data(&spec, caller)?;
    if let Some(hash) = new.password {
        spec.cloud_init
            .as_mut()
            .context("a password needs [cloud_init] in the definition")?
            .password = Some(hash.0);
    }
    let job = CreateVm {
        spec,
        image: None,
        format: new.format.map(|word| variant("format", word)).transpose()?,
        isos: Vec::new(),
        disk: new.disk,
        mirror: new.mirror,
        layout: new.layout,
    };
    let mut next = 0;
    let image = new
        .image
        .as_ref()
        .map(|source| origin(source, quarantine, &mut next));
    let isos: Vec<_> = new
        .isos
        .iter()
        .map(|source| origin(source, quarantine, &mut next))
        .collect();
    job.run_from(image, &isos, target, caller)?;
    if new.start {
        start(target, &new.name)?;
    }
    Ok(json!({ "vm": new.name }))
}

fn import(new: Importing, quarantine: &Quarantine, target: &Target, caller: &Caller) -> Result<Value> {
    let from = origin(&new.from, quarantine, &mut 0);
    let format = new.format.map(|word| variant("format", word)).transpose()?;
    if new.image {
        let job = CreateImage {
            name: new.name,
            from: String::new(),
            format,
            mirror: new.mirror,
        };
        return Ok(json!(job.run_from(from, target, caller)?));
    }
    let job = CreateVolume {
        name: new.name,
        size: new.size,
        format,
        mirror: new.mirror,
        layout: new.layout,
        stripe_width: new.stripe_width,
        stripe_unit: new.stripe_unit,
        near: new.near,
        ..CreateVolume::default()
    };
    Ok(json!(job.run_from(Some(from), target, caller)?))
}

fn restore(new: Restoring, target: &Target, caller: &Caller) -> Result<Value> {
    let job = RestoreBackup {
        repository: known(new.repository),
        backup: new.backup,
        volume: new.volume,
        name: new.name,
        only: new.only,
        mirror: new.mirror,
        layout: new.layout,
        socket: None,
        salvage: new.salvage,
        replace: new.replace,
        force: new.force,
    };
    let mut restored = job.run(target, caller)?;
    if restored.lost.len() > LOST_MAX {
        let bytes: u64 = restored.lost.drain(LOST_MAX..).map(|lost| lost.bytes).sum();
        caller.warn(format!(
            "{bytes} more bytes are LOST than a task can list: a restore on a node lists all"
        ));
    }
    Ok(json!(restored))
}

fn run_drill(new: Drilling, target: &Target, caller: &Caller) -> Result<Value> {
    let code = new.code.and_then(|code| code.0);
    let job = Drill {
        kind: variant("kind", new.kind)?,
        victim: new.victim,
        volumes: new.volumes,
        accept_one_copy: new.accept_one_copy,
        work: None,
        size: new.size,
        mirror: code.map(Scheme::copies).or(new.mirror).unwrap_or(2),
        code,
        seconds: new.seconds,
        back: new.back,
        idle: new.idle,
        judges_times: new.judges_times,
        via: new.via.unwrap_or_else(|| crate::drill::VIA_DEFAULT.into()),
        kernel: None,
        to: new.to,
        vmm: new.vmm,
        network: new.network.filter(|name| name != "none"),
    };
    let mut certificate = job.run(target.cluster()?, None, caller)?;
    loop {
        let result = certificate.in_all_forms();
        if result.to_string().len() < RESULT_BYTES_MAX || !certificate.thin_out() {
            return Ok(result);
        }
    }
}
