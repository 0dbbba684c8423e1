//! `unibody backup`: backups of VMs and volumes in restic repositories.

mod claim;
mod far;
mod list;
mod schedule;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::json;
use unibody_client::Target;
use unibody_client::guest_files::FileSource;
use unibody_client::text::{read_file, size};
use unibody_jobs::backup::{
    Access, Backup, Catalog, ForgetBackup, ListBackups, Lost, MakeBackup, RestoreBackup, Restored, Stored,
    Verified, VerifyBackups, connect, prune, prune_scheduled, run_scheduled,
};
use unibody_jobs::{Caller, local_time};
use unibody_state::BackupSchedule;

use super::layout::LayoutArgs;
use crate::commands::detach::DetachArgs;
use crate::flags::node::NodeArgs;
use crate::output::Out;

/// How long a scheduled run may take to end when its node asks for that.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// Most lost ranges that are named in the text. The JSON has all.
const RANGES_SHOWN: usize = 50;
/// The niceness of a scheduled run. Guests come first.
const NICENESS: i32 = 10;

#[derive(Args)]
pub(crate) struct BackupArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Treat the name as a volume, even if there is a VM with this name.
    #[arg(long = "is-volume", global = true)]
    volume: bool,
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Subcommand)]
enum BackupCommand {
    /// Back up a volume, or a VM with all its disks at one instant. The first run creates the repository. Exits with 1 if blocks
    /// could not be read, so that the backup is incomplete.
    Create {
        /// The VM or volume.
        name: String,
        /// Read all data, not only what has changed.
        #[arg(long)]
        full: bool,
        #[command(flatten)]
        detach: DetachArgs,
    },
    /// Declare this site's copy the real one after a restore, a rescue or a second copy, and back it up.
    Claim {
        /// The VM or volume [default: all that `unibody status` warns of].
        name: Option<String>,
        /// Do it. Without this, it only says what would be given up.
        #[arg(long)]
        force: bool,
    },
    /// List the backups in a repository.
    #[command(alias = "ls")]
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
        #[command(flatten)]
        detach: DetachArgs,
    },
    /// List the files inside a backup, or get one.
    Files {
        /// NAME or NAME@WHEN, as for restore.
        backup: String,
        #[command(flatten)]
        files: super::files::FilesArgs,
    },
    /// Restore a backup as a new VM or volume, or with --replace over its VM. A VM is not started.
    Restore {
        #[command(flatten)]
        restore: RestoreArgs,
        #[command(flatten)]
        detach: DetachArgs,
    },
    /// Back up regularly, and keep a given number of backups of each kind. Without flags, show schedules and their last runs.
    Schedule(schedule::ScheduleArgs),
    /// Delete a backup from its repository, and free its space.
    Delete {
        /// NAME@WHEN, as for restore. It must name only one.
        backup: String,
        /// Also if only this backup shows that the VM has failed over.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        detach: DetachArgs,
    },
    /// Free the space of data that no backup needs, such as that of a run that has failed.
    Prune {
        #[command(flatten)]
        detach: DetachArgs,
    },
    /// Open or create the repository at --repository, and have the node keep its password. Operators and the web console can then use it.
    Connect,
    /// Have the node drop the password and the schedules of a repository. Its backups stay.
    Disconnect,
    /// One run of a schedule, which a node starts.
    #[command(hide = true)]
    Scheduled {
        /// Only free the space of forgotten backups.
        #[arg(long)]
        prune: bool,
    },
}

fn parse_percent(text: &str) -> Result<u8, &'static str> {
    let percent = text.trim().trim_end_matches('%').trim().parse().ok();
    percent
        .filter(|percent| *percent <= 100)
        .ok_or("use a whole number from 0 to 100")
}

#[derive(Args)]
pub(super) struct RepositoryArgs {
    /// The repository: a directory, s3:HOST/BUCKET, sftp:USER@HOST:PATH or rclone:REMOTE:PATH [default: the only one that
    /// the node knows].
    #[arg(
        long = "repository",
        global = true,
        help_heading = "Repository",
        value_name = "REPOSITORY"
    )]
    to: Option<String>,
    /// A file with the repository's password [default: RESTIC_PASSWORD_FILE, RESTIC_PASSWORD, or the node's copy].
    #[arg(long, global = true, help_heading = "Repository", value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// For SFTP: a private key without a passphrase [default: the node's copy, the agent, or one in ~/.ssh].
    #[arg(
        long = "sftp-key",
        global = true,
        help_heading = "Repository",
        value_name = "FILE"
    )]
    ssh_key: Option<PathBuf>,
    /// For SFTP: the keys of the server, as ssh-keyscan prints them [default: the node's copy, or ~/.ssh/known_hosts].
    #[arg(long, global = true, help_heading = "Repository", value_name = "FILE")]
    known_hosts: Option<PathBuf>,
}

#[derive(Args)]
struct RestoreArgs {
    /// NAME for its newest backup, NAME@2026-12-01 for the last of that day, NAME@2026-12-01T14:30, or NAME@ID.
    backup: String,
    /// The name of the new VM or volume [default: the one it had].
    #[arg(long = "name", value_name = "NAME")]
    name: Option<String>,
    /// Restore only this volume of a VM.
    #[arg(long, value_name = "VOLUME")]
    only: Option<String>,
    /// Number of copies of all data, 1 to 3 [default: as many as it had].
    #[arg(long = "copies", value_name = "N")]
    mirror: Option<u32>,
    #[command(flatten)]
    layout: LayoutArgs,
    /// On a standalone node: serve the volume at this vhost-user socket.
    #[arg(long)]
    socket: Option<PathBuf>,
    /// Restore what is intact of a damaged or incomplete backup. What is lost reads as zeros, and is listed.
    #[arg(long)]
    salvage: bool,
    /// Overwrite the volumes of the stopped VM. What they had is kept as a snapshot for 7 days.
    #[arg(long, conflicts_with_all = ["salvage", "mirror", "socket"])]
    replace: bool,
    /// With --replace: also if the backup is of another site's copy, or may be of another VM.
    #[arg(long, requires = "replace")]
    force: bool,
}

fn variable(name: &str) -> Result<Option<String>> {
    match std::env::var(name) {
        Err(std::env::VarError::NotUnicode(_)) => bail!("{name} is not UTF-8"),
        value => Ok(value.ok().filter(|value| !value.is_empty())),
    }
}

impl RepositoryArgs {
    /// The repository without its secrets.
    pub(super) fn place(&self) -> Access {
        Access {
            location: self.to.clone(),
            ..Access::default()
        }
    }

    /// The repository with the secrets that the flags and the environment give.
    fn access(&self) -> Result<Access> {
        let mut variables = BTreeMap::new();
        for name in Access::s3_variables() {
            match variable(name) {
                Err(error) if self.to.as_ref().is_some_and(|to| to.starts_with("s3:")) => return Err(error),
                value => variables.extend(value.ok().flatten().map(|value| (name.to_owned(), value))),
            }
        }
        Ok(Access {
            password: self.password()?,
            variables,
            ssh_key: self.ssh_key.as_deref().map(read_file).transpose()?,
            known_hosts: self.known_hosts.as_deref().map(read_file).transpose()?,
            ..self.place()
        })
    }

    /// The password that was given. As in restic, the white space around that of a file is not a part of it.
    fn password(&self) -> Result<Option<String>> {
        let file = variable("RESTIC_PASSWORD_FILE")?.map(PathBuf::from);
        let Some(file) = self.password_file.clone().or(file) else {
            return variable("RESTIC_PASSWORD");
        };
        let password = read_file(&file)?.trim().to_owned();
        ensure!(
            !password.is_empty(),
            "{} is empty: write the password into it",
            file.display()
        );
        Ok(Some(password))
    }
}

#[expect(clippy::too_many_lines, reason = "one arm for each command")]
pub(crate) fn run(args: BackupArgs, out: Out) -> Result<()> {
    if let Some(far) = far::Far::of(&args, out)? {
        return far.run();
    }
    let (volume, caller, access) = (args.volume, &out.caller(), || args.repository.access());
    // What needs only the repository also works if the node cannot be found. No node answers at an empty path.
    let any_target = || match args.node.target() {
        Err(_) if args.repository.to.is_some() => Ok(Target::Alone(PathBuf::new())),
        found => found,
    };
    match &args.command {
        BackupCommand::Create { name, full, .. } => {
            let job = MakeBackup {
                repository: access()?,
                name: name.clone(),
                volume,
                full: *full,
                claim: false,
            };
            report_run(&job.run(&args.node.target()?, caller)?, out)
        }
        BackupCommand::Claim { name, force } => {
            let target = args.node.target()?;
            let all = || Ok(Catalog::of(claim::listing(access()?).run(&target, caller)?));
            claim::run(
                (name.as_deref(), volume, *force),
                &target,
                all,
                out,
                |name, volume| {
                    MakeBackup {
                        repository: access()?,
                        name,
                        volume,
                        full: false,
                        claim: true,
                    }
                    .run(&target, caller)
                },
            )
        }
        BackupCommand::List { name } => {
            let job = ListBackups {
                repository: access()?,
                name: name.clone(),
                volume,
            };
            report_list(&job.run(&any_target()?, caller)?, out)
        }
        BackupCommand::Verify { backup, sample, .. } => {
            let job = VerifyBackups {
                repository: access()?,
                backup: backup.clone(),
                volume,
                sample: *sample,
            };
            report_verify(&job.run(&any_target()?, caller)?, out)
        }
        BackupCommand::Restore { restore, .. } => {
            let job = RestoreBackup {
                repository: access()?,
                backup: restore.backup.clone(),
                volume,
                name: restore.name.clone(),
                only: restore.only.clone(),
                mirror: restore.mirror,
                layout: restore.layout.clone().into(),
                socket: restore.socket.clone(),
                salvage: restore.salvage,
                replace: restore.replace,
                force: restore.force,
            };
            report_restore(&job.run(&args.node.target()?, caller)?, out)
        }
        BackupCommand::Files { backup, files } => {
            let (name, at) = backup.split_once('@').unwrap_or((backup, "latest"));
            let repository = Some(args.repository.to.clone().unwrap_or_default());
            files.here(
                &FileSource {
                    name: name.into(),
                    volume,
                    at: at.into(),
                    repository,
                },
                &access()?,
                &any_target()?,
                out,
            )
        }
        BackupCommand::Prune { .. } => {
            prune(&access()?, &any_target()?, caller)?;
            out.done("", &json!({ "pruned": true }))
        }
        BackupCommand::Delete { backup, force, .. } => {
            let job = ForgetBackup {
                repository: access()?,
                backup: backup.clone(),
                volume,
                force: *force,
            };
            out.done("", &json!({ "forgotten": [job.run(&any_target()?, caller)?] }))
        }
        BackupCommand::Schedule(new) => {
            let target = args.node.target()?;
            new.run(&target, &args, out, || {
                connect(&access()?, &target, caller).map(drop)
            })
        }
        BackupCommand::Connect => {
            let location = connect(&access()?, &args.node.target()?, caller)?;
            out.done("", &json!({ "connected": location }))
        }
        BackupCommand::Disconnect => {
            let location = args
                .repository
                .place()
                .given()?
                .context("name the repository with --repository")?;
            args.node.target()?.disconnect_repository(&location)?;
            out.done("", &json!({ "disconnected": location }))
        }
        BackupCommand::Scheduled { prune } => scheduled(&args.node.target()?, *prune, caller),
    }
}

fn report_run(stored: &Stored, out: Out) -> Result<()> {
    let (name, id, read) = (
        &stored.backup.label.name,
        stored.backup.short_id(),
        size(stored.read),
    );
    let (added, location) = (size(stored.backup.added), &stored.location);
    report_lost(&stored.lost);
    out.done(
        &format!("{name}@{id}: {read} read, {added} added to {location}"),
        &json!(stored),
    )?;
    if !stored.lost.is_empty() {
        // As other commands that have found something. The job has ended, and an error would print a second result.
        std::process::exit(1);
    }
    Ok(())
}

fn report_list(backups: &[Backup], out: Out) -> Result<()> {
    out.done(list::text(backups).trim_end(), &json!(backups))
}

fn report_verify(verified: &Verified, out: Out) -> Result<()> {
    let (count, read) = (verified.backups, size(verified.read));
    out.done(
        &format!("backups verified: {count}; {read} read"),
        &json!(verified),
    )
}

fn report_lost(lost: &[Lost]) {
    for range in lost.iter().take(RANGES_SHOWN) {
        let (volume, offset, bytes) = (&range.volume, range.offset, range.bytes);
        let (len, at) = (size(bytes), size(offset));
        eprintln!("unibody: LOST in {volume}: {bytes} bytes at byte {offset} ({len} at {at})");
    }
    if lost.len() > RANGES_SHOWN {
        eprintln!(
            "unibody: and {} more ranges, which --json lists",
            lost.len() - RANGES_SHOWN
        );
    }
}

fn report_restore(restored: &Restored, out: Out) -> Result<()> {
    let Restored { backup, vm, lost, .. } = restored;
    report_lost(lost);
    let (name, of, when) = (
        vm.as_ref().unwrap_or_else(|| &restored.volumes[0]),
        &backup.label.name,
        local_time(backup.label.time),
    );
    let mut text = match lost.iter().map(|lost| lost.bytes).sum() {
        0 if !restored.is_guessed => {
            format!("{name} is restored from the backup of {of} at {when}, and verified")
        }
        bytes => format!(
            "{name} is salvaged from the backup of {of} at {when}. {} are lost and read as zeros: check its file systems",
            size(bytes)
        ),
    };
    if vm.is_some() {
        text += &format!("; `unibody vm start {name}` starts it");
    }
    out.done(&text, &json!(restored))
}

/// A run that a node has started. See `unibody_control::volumes::backups`.
fn scheduled(target: &Target, only_prunes: bool, caller: &Caller) -> Result<()> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    let schedule: BackupSchedule = serde_json::from_str(&line).context("only a node starts this command")?;
    rustix::process::nice(NICENESS).ok();
    caller.needs_cleanup();
    std::thread::spawn(|| {
        std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).ok();
        signal_hook::low_level::raise(signal_hook::consts::SIGTERM).ok();
        // A run that hangs on its repository cannot be cancelled, and would block other schedules.
        std::thread::sleep(STOP_TIMEOUT);
        signal_hook::low_level::raise(signal_hook::consts::SIGKILL).ok();
    });
    if only_prunes {
        return prune_scheduled(&schedule.job.location, target, caller);
    }
    let (_, tended) = run_scheduled(&schedule.job, target, caller)?;
    Ok(writeln!(std::io::stdout(), "{}", serde_json::json!(tended))?)
}
