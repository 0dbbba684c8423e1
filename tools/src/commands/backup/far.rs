//! The commands for backups as tasks. A node opens the repository, with the secrets that the cluster has.

use anyhow::{Result, ensure};
use serde_json::{Value, from_value, json};
use unibody_client::guest_files::FileSource;
use unibody_client::tasks::{BackingUp, BackupChoice, Connecting, Restoring, Work};
use unibody_client::{Client, Target};
use unibody_jobs::Caller;
use unibody_jobs::backup::{
    Access, Backup, Catalog, ListBackups, Stored, is_vm, last_named, site, without_local_time,
};
use unibody_jobs::task::{Files, Remote};
use unibody_state::Secret;

use super::{
    BackupArgs, BackupCommand, RepositoryArgs, claim, report_list, report_restore, report_run, report_verify,
};
use crate::commands::detach::DetachArgs;
use crate::output::Out;

/// A repository that is used through a node.
pub(super) struct Far<'a> {
    args: &'a BackupArgs,
    client: Client,
    detach: DetachArgs,
    location: String,
    is_known: bool,
    caller: Caller,
    out: Out,
}

impl<'a> Far<'a> {
    /// `None` if this process is to carry out the command.
    pub(super) fn of(args: &'a BackupArgs, out: Out) -> Result<Option<Self>> {
        use BackupCommand::*;
        let (detach, needs_node) = match &args.command {
            Create { detach, .. } | Restore { detach, .. } => (*detach, true),
            Verify { detach, .. } | Delete { detach, .. } | Prune { detach } => (*detach, detach.detach),
            Connect | Claim { .. } => (DetachArgs::default(), true),
            List { .. } | BackupCommand::Files { .. } => (DetachArgs::default(), false),
            Schedule(new) if new.sets() => (DetachArgs::default(), false),
            Schedule(_) | Disconnect | Scheduled { .. } => return Ok(None),
        };
        let Some(client) = detach.cluster(&args.node)? else {
            return Ok(None);
        };
        let is_schedule = matches!(args.command, Schedule(_));
        // With its location and password a repository can be read while no node answers.
        let is_own = !needs_node
            && !is_schedule
            && args.repository.to.is_some()
            && args.repository.password()?.is_some();
        let settings = match Target::from(&client).backup_settings() {
            Err(_) if is_own => return Ok(None),
            settings => settings?,
        };
        let location = args.repository.place().location(&settings)?;
        let is_known = settings.repositories.contains(&location);
        // This machine need not have libguestfs.
        let may_open = !needs_node
            && !matches!(args.command, BackupCommand::Files { .. })
            && !detach.is_bound(&client)
            && Access::is_within_reach(&location);
        let is_here = may_open || is_own && !is_known;
        Ok((!is_here).then(|| Far {
            args,
            client,
            detach,
            location,
            is_known,
            caller: out.caller(),
            out,
        }))
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each command")]
    pub(super) fn run(&self) -> Result<()> {
        let (volume, out, target) = (self.args.volume, self.out, Target::from(&self.client));
        let repository = || Some(self.location.clone());
        let choice = |backup, sample| BackupChoice {
            repository: repository(),
            backup,
            volume,
            sample,
            force: matches!(self.args.command, BackupCommand::Delete { force: true, .. }),
        };
        // The node may be in another time zone.
        let named =
            |backup: &String| without_local_time(backup, volume, || Ok((self.list()?, site(&target, None)?)));
        let only = |backup: &String| {
            let mut all = named(backup)?;
            ensure!(
                all.len() == 1,
                "{backup} names {} backups: use an ID from `unibody backup list`",
                all.len()
            );
            Ok(all.remove(0))
        };
        let quietly = |result| out.done("", &result);
        match &self.args.command {
            BackupCommand::Create { name, full, .. } => {
                if !self.is_known {
                    is_vm(&target, name, volume)?;
                    self.connect()?;
                }
                let work = Work::Backup(BackingUp {
                    repository: repository(),
                    name: name.clone(),
                    volume,
                    full: *full,
                    claim: false,
                });
                self.task(work, |result| {
                    report_run(
                        &Stored {
                            location: self.location.clone(),
                            ..from_value(result)?
                        },
                        out,
                    )
                })
            }
            BackupCommand::Claim { name, force } => claim::run(
                (name.as_deref(), volume, *force),
                &target,
                || self.list(),
                out,
                |name, volume| {
                    let work = Work::Backup(BackingUp {
                        repository: repository(),
                        name,
                        volume,
                        full: false,
                        claim: true,
                    });
                    Ok(from_value(
                        Remote::submit(&self.client, &work, &Files::default(), &self.caller)?.follow()?,
                    )?)
                },
            ),
            BackupCommand::List { name } => {
                let job = ListBackups {
                    repository: Access::default(),
                    name: name.clone(),
                    volume,
                };
                report_list(&job.among(&self.list()?, &site(&target, None)?), out)
            }
            BackupCommand::Verify { backup, sample, .. } => {
                let work = Work::VerifyBackups(choice(
                    backup.as_ref().map(only).transpose()?,
                    Some((*sample).into()),
                ));
                self.task(work, |result| report_verify(&from_value(result)?, out))
            }
            BackupCommand::Restore { restore, .. } => {
                ensure!(
                    restore.socket.is_none(),
                    "a cluster chooses the socket: leave out --socket"
                );
                let work = Work::Restore(Restoring {
                    repository: repository(),
                    backup: named(&restore.backup)?.pop().unwrap_or_default(),
                    volume,
                    name: restore.name.clone(),
                    only: restore.only.clone(),
                    mirror: restore.mirror,
                    layout: restore.layout.clone().into(),
                    salvage: restore.salvage,
                    replace: restore.replace,
                    force: restore.force,
                });
                self.task(work, |result| report_restore(&from_value(result)?, out))
            }
            BackupCommand::Files { backup, files } => {
                let Backup { id, label, .. } =
                    last_named(backup, volume, &self.list()?, &site(&target, None)?)?;
                files.through(
                    &self.client,
                    &FileSource {
                        name: label.name,
                        volume,
                        at: id,
                        repository: repository(),
                    },
                    out,
                )
            }
            BackupCommand::Delete { backup, .. } => {
                self.task(Work::ForgetBackup(choice(Some(only(backup)?), None)), quietly)
            }
            BackupCommand::Prune { .. } => self.task(Work::ForgetBackup(choice(None, None)), quietly),
            BackupCommand::Connect => self
                .connect()
                .and_then(|()| quietly(json!({ "connected": self.location }))),
            BackupCommand::Schedule(new) => new.run(&target, self.args, out, || self.connect()),
            BackupCommand::Disconnect | BackupCommand::Scheduled { .. } => {
                unreachable!("they open no repository for a user")
            }
        }
    }

    fn task(&self, work: Work, report: impl FnOnce(Value) -> Result<()>) -> Result<()> {
        let result = self.detach.run(
            &mut self.client.clone(),
            &work,
            &Files::default(),
            &self.caller,
            self.out,
        )?;
        result.map_or(Ok(()), report)
    }

    fn list(&self) -> Result<Catalog> {
        Ok(Catalog::of(from_value(
            self.client.list_backups(&self.location)?,
        )?))
    }

    fn connect(&self) -> Result<()> {
        self.args
            .repository
            .connect_cluster(&self.client, &self.location, &self.caller)
    }
}

impl RepositoryArgs {
    /// Has a node open or create the repository, and keep its secrets.
    pub(in crate::commands) fn connect_cluster(
        &self,
        client: &Client,
        location: &str,
        caller: &Caller,
    ) -> Result<()> {
        let access = self.access()?;
        let variables = access
            .variables
            .into_iter()
            .filter(|_| location.starts_with("s3:"));
        let work = Work::ConnectRepository(Connecting {
            location: location.into(),
            password: access.password.map(Secret),
            variables: variables.map(|(name, value)| (name, Secret(value))).collect(),
            ssh_key: access.ssh_key.map(Secret),
            known_hosts: access.known_hosts,
        });
        let done =
            Remote::submit(client, &work, &Files::default(), caller).and_then(|mut task| task.follow());
        done.map(drop)
            .map_err(|error| error.context(format!("the cluster can not be connected to {location}")))
    }
}
