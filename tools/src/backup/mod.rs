//! `unibody backup`: backups of VMs and volumes in restic repositories.
//!
//! * `store`, `restore`: from volumes to a backup, and back; `manifest`: the files of a backup
//! * `verify`: reads backups; `watch`: ends a run whose snapshot takes a guest's last space
//! * `choose`: which backups are meant, and which a schedule keeps
//! * `access`: which repository is meant, and its secrets; `location`: how its place is written
//! * `repository`: restic's format; `storage`, `rclone`: where its files are

mod access;
mod choose;
mod location;
mod manifest;
mod rclone;
mod repository;
mod restore;
mod storage;
mod store;
mod verify;
mod watch;

use access::{RepositoryArgs, ask};
use anyhow::{Context, Result, bail, ensure};
use choose::Choice;
use clap::{Args, Subcommand};
use repository::{Backup, Repository};
use serde_json::json;
use unibody_client::backups::{BackupRequest, BackupSettings, NewBackupSchedule};
use unibody_control::snapshots::now;
use unibody_state::{BackupJob, BackupSchedule, Schedule};

use crate::commands::volume;
use crate::flags::node::{NodeArgs, Target};
use crate::image;
use crate::output::{self, Out, size};
use crate::snapshot::local_time;

/// The niceness of a scheduled run. Guests come first.
const NICENESS: i32 = 10;
/// How far the clocks of two machines may differ without a warning.
const CLOCK_SLACK_SECONDS: u64 = 600;

#[derive(Args)]
pub(crate) struct BackupArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    repository: RepositoryArgs,
    /// The name is that of a volume, even if there is a VM with this name.
    #[arg(long, global = true)]
    volume: bool,
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Subcommand)]
enum BackupCommand {
    /// Back up a volume, or a VM with all its disks at one instant. The first run makes the repository.
    Run {
        /// The VM or volume.
        name: String,
        /// Read all data, not only what has changed.
        #[arg(long)]
        full: bool,
    },
    /// List the backups in a repository.
    #[command(visible_alias = "ls")]
    List {
        /// Only those of this VM or volume.
        name: Option<String>,
    },
    /// Check that backups are complete, read their data, and check its hashes.
    Verify {
        /// NAME or NAME@WHEN, as for restore [default: all backups].
        backup: Option<String>,
        /// Read only this part of the data, chosen at random.
        #[arg(long, value_name = "PERCENT", value_parser = parse_percent, default_value = "100")]
        sample: u8,
    },
    /// Restore a backup as a new VM or volume. Nothing is overwritten, and a VM is not started.
    Restore(restore::RestoreArgs),
    /// Back up regularly, and keep so many backups of each kind. Without a number, show schedules and their last runs.
    Schedule(ScheduleArgs),
    /// Remove a backup from its repository, and free its space.
    Forget {
        /// NAME@WHEN, as for restore. It must name only one.
        backup: String,
    },
    /// Free the space of data that no backup needs, such as that of a run that has failed.
    Prune,
    /// Have the node drop the password and the schedules of a repository. Its backups stay.
    Disconnect,
    /// One run of a schedule, which a node starts.
    #[command(hide = true)]
    Scheduled,
}

#[derive(Args)]
struct ScheduleArgs {
    /// The VM or volume.
    name: Option<String>,
    /// How many hourly backups to keep.
    #[arg(long, value_name = "N", requires = "name")]
    hourly: Option<u16>,
    /// How many daily backups to keep.
    #[arg(long, value_name = "N", requires = "name")]
    daily: Option<u16>,
    /// How many weekly backups to keep.
    #[arg(long, value_name = "N", requires = "name")]
    weekly: Option<u16>,
    /// End the schedule. Its backups stay.
    #[arg(long, requires = "name", conflicts_with_all = ["hourly", "daily", "weekly"])]
    off: bool,
}

fn parse_percent(text: &str) -> Result<u8, &'static str> {
    let percent = text.trim().trim_end_matches('%').trim().parse().ok();
    percent
        .filter(|percent| *percent <= 100)
        .ok_or("use a whole number from 0 to 100")
}

/// Whether a name stands for a VM. Fails if there is no volume with it either.
fn is_vm(target: &Target, name: &str, is_volume: bool) -> Result<bool> {
    if let Target::Cluster(client) = target
        && !is_volume
        && client.status()?.vms.iter().any(|vm| vm.name == name)
    {
        return Ok(true);
    }
    ensure!(
        volume::statuses(target)?.iter().any(|volume| volume.name == name),
        "there is no {}volume {name}: see `unibody status`",
        if is_volume { "" } else { "VM or " }
    );
    Ok(false)
}

pub(crate) fn run(args: BackupArgs, out: Out) -> Result<()> {
    let target = args.node.target();
    let open = || args.repository.open(target.as_ref());
    let choice = |text: &str| Choice::parse(text, args.volume);
    match &args.command {
        BackupCommand::Run { name, full } => {
            let (target, name) = (target?, name.clone());
            let vm = is_vm(&target, &name, args.volume)?;
            let (repository, location) = args.repository.connect(&target, false)?;
            image::heed_signals()?;
            let job = BackupJob { name, vm, location };
            let store::Stored { backup, read } =
                store::store(&target, &repository, &job, (false, *full), out)?;
            let (id, added) = (backup.short_id(), size(backup.added));
            let text = format!(
                "{}@{id}: {} read, {added} added to {}",
                job.name,
                size(read),
                job.location
            );
            out.done(&text, &json!({ "backup": backup, "read": read }))
        }
        BackupCommand::List { name } => {
            let mut backups = open()?.backups()?;
            backups.retain(|backup| name.as_ref().is_none_or(|name| *name == backup.label.name));
            backups.retain(|backup| !(args.volume && backup.label.vm));
            out.done(list_text(&backups).trim_end(), &json!(backups))
        }
        BackupCommand::Verify { backup, sample } => {
            let (choice, repository) = (backup.as_deref().map(choice).transpose()?, open()?);
            image::heed_signals()?;
            let _lock = repository.lock_to_read()?;
            let backups = repository.backups()?;
            let (chosen, unlisted) = match choice {
                Some(choice) => (choice.among(&backups)?, Vec::new()),
                None => (backups.iter().collect(), repository.damaged_files()),
            };
            ensure!(
                chosen.len() + unlisted.len() > 0,
                "the repository has no backups: make one with `unibody backup run`"
            );
            verify::verify(&repository, (&chosen, unlisted), *sample, out)
        }
        BackupCommand::Restore(restore) => {
            let (target, choice) = (target?, choice(&restore.backup)?);
            restore.check(&target)?;
            let repository = args.repository.open(Ok(&target))?;
            image::heed_signals()?;
            let _lock = repository.lock_to_read()?;
            let backups = repository.backups()?;
            let backup = choice.among(&backups)?.pop().context("a choice names a backup")?;
            if backup.label.time > now() + CLOCK_SLACK_SECONDS {
                eprintln!(
                    "unibody: this backup is dated {}, which is in the future, so a clock is or was wrong. Another backup may be newer: see `unibody backup list`",
                    local_time(backup.label.time)
                );
            }
            let index = match restore.salvage {
                true => repository.salvaged_index()?,
                false => repository.index()?,
            };
            restore::restore(&target, &index, backup, restore, out)
        }
        BackupCommand::Prune => {
            let repository = open()?;
            image::heed_signals()?;
            if let Some(other) = repository.prune()? {
                bail!("{other} uses the repository: try again when it has ended");
            }
            out.done("", &json!({ "pruned": true }))
        }
        BackupCommand::Forget { backup } => {
            let choice = choice(backup)?;
            ensure!(
                choice.has_time(),
                "say which backup: {backup}@ID, with an ID from `unibody backup list`"
            );
            let repository = open()?;
            let backups = repository.backups()?;
            let chosen = choice.among(&backups)?;
            ensure!(
                chosen.len() == 1,
                "{backup} names {} backups: use an ID from `unibody backup list`",
                chosen.len()
            );
            image::heed_signals()?;
            forget(&repository, &chosen)?;
            out.done("", &json!({ "forgotten": chosen }))
        }
        BackupCommand::Schedule(new) => schedule(&target?, &args, new, out),
        BackupCommand::Disconnect => {
            let location = args
                .repository
                .given()?
                .context("name the repository with --from")?;
            ask::<()>(&target?, BackupRequest::Disconnect(location.clone()))?;
            out.done("", &json!({ "disconnected": location }))
        }
        BackupCommand::Scheduled => run_scheduled(&target?, out),
    }
}

fn list_text(backups: &[Backup]) -> String {
    let row = |backup: &Backup| {
        vec![
            format!("{}@{}", backup.label.name, backup.short_id()),
            if backup.label.vm { "VM" } else { "volume" }.into(),
            local_time(backup.label.time),
            size(backup.data),
            size(backup.added),
            if backup.label.scheduled {
                "by schedule"
            } else {
                "until forgotten"
            }
            .into(),
        ]
    };
    match backups {
        [] => "no backups".into(),
        _ => output::table(
            &["BACKUP", "OF", "TAKEN", "DATA", "ADDED", "KEPT"],
            &backups.iter().map(row).collect::<Vec<_>>(),
        ),
    }
}

/// `unibody backup schedule`.
fn schedule(target: &Target, args: &BackupArgs, new: &ScheduleArgs, out: Out) -> Result<()> {
    let given = args.repository.given()?;
    let settings = || {
        let mut settings: BackupSettings = ask(target, BackupRequest::Settings)?;
        settings.schedules.retain(|BackupSchedule { job, .. }| {
            new.name.as_ref().is_none_or(|name| *name == job.name)
                && given.as_ref().is_none_or(|given| *given == job.location)
                && !(args.volume && job.vm)
        });
        anyhow::Ok(settings)
    };
    let set = |job, keep| ask::<()>(target, BackupRequest::Schedule(NewBackupSchedule { job, keep }));
    let old = settings()?.schedules;
    match &new.name {
        Some(name) if new.off => {
            ensure!(
                !old.is_empty(),
                "{name} has no such schedule: see `unibody backup schedule`"
            );
            // The VM or volume may be gone.
            let vm = old.iter().any(|old| old.job.vm);
            for old in old.into_iter().filter(|old| old.job.vm == vm) {
                set(old.job, Schedule::default())?;
            }
        }
        Some(name) if new.hourly.or(new.daily).or(new.weekly).is_some() => {
            let vm = is_vm(target, name, args.volume)?;
            let (name, (_, location)) = (name.clone(), args.repository.connect(target, true)?);
            let job = BackupJob { name, vm, location };
            let old = old
                .iter()
                .find(|old| old.job == job)
                .map(|old| old.keep)
                .unwrap_or_default();
            let keep = Schedule {
                hourly: new.hourly.unwrap_or(old.hourly),
                daily: new.daily.unwrap_or(old.daily),
                weekly: new.weekly.unwrap_or(old.weekly),
            };
            set(job, keep)?;
        }
        Some(_) if old.is_empty() && given.is_some() && !out.json => {
            bail!(
                "there is no such schedule. To make one, say how many backups to keep, for example --daily 7"
            )
        }
        _ => {}
    }
    let settings = settings()?;
    out.done(schedules_text(&settings).trim_end(), &json!(settings))
}

fn schedules_text(settings: &BackupSettings) -> String {
    let row = |BackupSchedule { job, keep, last }: &BackupSchedule| {
        let last = last.as_ref().map_or("not yet".into(), |last| match &last.error {
            Some(error) => format!("{} FAILED: {error}", local_time(last.time)),
            None => local_time(last.time),
        });
        let of = if job.vm { "VM" } else { "volume" };
        let mut row = vec![job.name.clone(), of.into(), job.location.clone()];
        row.extend(keep.periods().map(|(_, count)| count.to_string()));
        row.push(last);
        row
    };
    let rows: Vec<_> = settings.schedules.iter().map(row).collect();
    let text = match rows.is_empty() {
        true => "no schedules".into(),
        false => output::table(
            &[
                "NAME",
                "OF",
                "REPOSITORY",
                "HOURLY",
                "DAILY",
                "WEEKLY",
                "LAST RUN",
            ],
            &rows,
        ),
    };
    match settings.repositories.is_empty() {
        true => text,
        false => format!(
            "{}\nknown repositories: {}",
            text.trim_end(),
            settings.repositories.join(", ")
        ),
    }
}

/// How long a scheduled run may take to end when its node asks for that.
const STOP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(120);

/// A run that a node has started. See `unibody_control::backups`.
fn run_scheduled(target: &Target, out: Out) -> Result<()> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    let schedule: BackupSchedule = serde_json::from_str(&line).context("only a node starts this command")?;
    let job = &schedule.job;
    rustix::process::nice(NICENESS).ok();
    image::heed_signals()?;
    std::thread::spawn(|| {
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).ok();
        signal_hook::low_level::raise(signal_hook::consts::SIGTERM).ok();
        // A run that hangs on its repository heeds no signal, and would block all schedules.
        std::thread::sleep(STOP_TIMEOUT);
        signal_hook::low_level::raise(signal_hook::consts::SIGKILL).ok();
    });
    let repository = access::open_known(target, &job.location)?;
    let stored = store::store(target, &repository, job, (true, false), out)?;
    // The operator may have asked for more backups meanwhile.
    let settings: BackupSettings = ask(target, BackupRequest::Settings)?;
    match settings.schedules.iter().find(|now| now.job == *job) {
        Some(schedule) => forget_old(&repository, schedule, &stored.backup)
            .context("the backup was made, but old ones keep their space"),
        None => Ok(()),
    }
}

/// Forgets the backups of a schedule that it no longer keeps. Never the new one, whatever the clocks have said.
fn forget_old(repository: &Repository, schedule: &BackupSchedule, new: &Backup) -> Result<()> {
    let (mut backups, job) = (repository.backups()?, &schedule.job);
    backups.retain(|Backup { label, .. }| label.scheduled && (&label.name, label.vm) == (&job.name, job.vm));
    let times: Vec<_> = backups.iter().map(|backup| backup.label.time).collect();
    let judged = backups.iter().zip(choose::kept(&times, schedule.keep));
    let old: Vec<_> = judged
        .filter(|(backup, is_kept)| !is_kept && backup.id != new.id)
        .map(|(backup, _)| backup)
        .collect();
    match old.is_empty() {
        true => Ok(()),
        false => forget(repository, &old),
    }
}

/// Removes backups, and frees their space unless another program uses the repository.
fn forget(repository: &Repository, backups: &[&Backup]) -> Result<()> {
    repository.forget(backups)?;
    let pruned = repository.prune();
    if let Some(other) = pruned.context("the space of forgotten backups was not freed")? {
        eprintln!(
            "unibody: {other} uses the repository, so the space is freed by the next `forget`, or by `unibody backup prune`"
        );
    }
    Ok(())
}
