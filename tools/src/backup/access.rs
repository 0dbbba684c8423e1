//! Finds a repository and its secrets: on the command line, in the environment, or in the control state.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use serde::de::DeserializeOwned;
use serde_json::Value;
use unibody_client::backups::{BackupRequest, BackupSettings};
use unibody_client::socket::{Request, call};
use unibody_state::BackupRepository;

use super::location::Location;
use super::rclone::{KNOWN_HOSTS, REGION, S3_VARIABLES, SSH_KEY};
use super::repository::Repository;
use crate::flags::node::{Target, segment};

/// Sends a request about repositories or schedules to a node by itself or a cluster.
pub(super) fn ask<T: DeserializeOwned>(target: &Target, request: BackupRequest) -> Result<T> {
    let path = |location: &str| format!("/v1/backups/repositories/{}", segment(location));
    let answer: Value = match (target, request) {
        (Target::Alone(control), request) => call(control, &Request::Backups { request })?,
        (Target::Cluster(client), BackupRequest::Settings) => client.get("/v1/backups")?,
        (Target::Cluster(client), BackupRequest::Secrets(location)) => client.get(&path(&location))?,
        (Target::Cluster(client), BackupRequest::Connect(new)) => {
            client.put("/v1/backups/repositories", &new)?
        }
        (Target::Cluster(client), BackupRequest::Disconnect(location)) => {
            client.delete(&path(&location)).map(|()| Value::Null)?
        }
        (Target::Cluster(client), BackupRequest::Schedule(new)) => {
            client.put("/v1/backups/schedules", &new)?
        }
    };
    Ok(serde_json::from_value(answer)?)
}

#[derive(Args)]
pub(super) struct RepositoryArgs {
    /// The repository: a directory, s3:HOST/BUCKET, sftp:USER@HOST:PATH or rclone:REMOTE:PATH [default: the only one that
    /// the node knows].
    #[arg(long, visible_alias = "from", global = true, value_name = "REPOSITORY")]
    to: Option<String>,
    /// A file with the repository's password [default: RESTIC_PASSWORD_FILE, RESTIC_PASSWORD, or the node's copy].
    #[arg(long, global = true, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// For SFTP: a private key without a passphrase [default: the node's copy, the agent, or one in ~/.ssh].
    #[arg(long, global = true, value_name = "FILE")]
    ssh_key: Option<PathBuf>,
    /// For SFTP: the keys of the server, as ssh-keyscan prints them [default: the node's copy, or ~/.ssh/known_hosts].
    #[arg(long, global = true, value_name = "FILE")]
    known_hosts: Option<PathBuf>,
}

fn read(path: &Path) -> Result<String> {
    unibody_client::text::read(path).with_context(|| format!("{} can not be read", path.display()))
}

fn variable(name: &str) -> Result<Option<String>> {
    match std::env::var(name) {
        Err(std::env::VarError::NotUnicode(_)) => bail!("{name} is not UTF-8"),
        value => Ok(value.ok().filter(|value| !value.is_empty())),
    }
}

impl RepositoryArgs {
    /// The location that was given, in the form that a node knows.
    pub(super) fn given(&self) -> Result<Option<String>> {
        self.to.as_deref().map(Location::normalize).transpose()
    }

    /// The location that was given, or else the only one.
    pub(super) fn location(&self, settings: &BackupSettings) -> Result<String> {
        match (self.given()?, &settings.repositories[..]) {
            (Some(given), _) => Ok(given),
            (None, [only]) => Ok(only.clone()),
            (None, []) => bail!(
                "no repository is known yet: name one with --to or --from, for example /mnt/nas/backups"
            ),
            (None, several) => bail!("name a repository with --to or --from: {}", several.join(", ")),
        }
    }

    /// The password that was given. As in restic, the white space around that of a file is not a part of it.
    fn password(&self) -> Result<Option<String>> {
        let file = variable("RESTIC_PASSWORD_FILE")?.map(PathBuf::from);
        let Some(file) = self.password_file.clone().or(file) else {
            return variable("RESTIC_PASSWORD");
        };
        let password = read(&file)?.trim().to_owned();
        ensure!(
            !password.is_empty(),
            "{} is empty: write the password into it",
            file.display()
        );
        Ok(Some(password))
    }

    /// The secrets that were given, completed by the node's copy.
    fn secrets(&self, location: String, copy: Option<&BackupRepository>) -> Result<BackupRepository> {
        let password = self.password()?.or(copy.map(|copy| copy.password.clone()));
        let password = password.with_context(|| {
            format!("the password of {location} is not known: add --password-file FILE. Keep that file outside of the cluster: nothing can be restored without it")
        })?;
        let mut access = copy.map(|copy| copy.access.clone()).unwrap_or_default();
        let place = Location::parse(&location)?;
        // The variables belong together: a token is valid only with its keys.
        if matches!(place, Location::S3 { .. }) && variable(S3_VARIABLES[0].0)?.is_some() {
            access.clear();
            for (name, _) in S3_VARIABLES {
                access.extend(variable(name)?.map(|value| (name.to_owned(), value.trim().to_owned())));
            }
            if let Some(region) = variable("AWS_REGION")? {
                access.entry(REGION.into()).or_insert(region.trim().into());
            }
        }
        for (key, file) in [(SSH_KEY, &self.ssh_key), (KNOWN_HOSTS, &self.known_hosts)] {
            if let Some(file) = file {
                ensure!(
                    matches!(place, Location::Sftp { .. }),
                    "--{key} is only for sftp: leave it out"
                );
                access.insert(key.to_owned(), read(file)?);
            }
        }
        Ok(BackupRepository {
            location,
            password,
            access,
        })
    }

    /// The secrets, and the node's copy of them.
    fn find(&self, target: &Target) -> Result<(BackupRepository, Option<BackupRepository>)> {
        let settings: BackupSettings = ask(target, BackupRequest::Settings)?;
        let location = self.location(&settings)?;
        let copy = match settings.repositories.contains(&location) {
            true => Some(ask(target, BackupRequest::Secrets(location.clone()))?),
            false => None,
        };
        Ok((self.secrets(location, copy.as_ref())?, copy))
    }

    /// Opens a repository that exists. With its location and password that needs no node.
    pub(super) fn open(&self, target: Result<&Target, &anyhow::Error>) -> Result<Repository> {
        let found = target
            .map_err(|error| anyhow::anyhow!("{error:#}"))
            .and_then(|target| self.find(target));
        let secrets = match (found, self.given()?) {
            (Ok((secrets, _)), _) => secrets,
            (Err(_), Some(location)) => self.secrets(location, None)?,
            (Err(error), None) => return Err(error),
        };
        open(&secrets, false)?.with_context(|| format!("there is no repository at {}", secrets.location))
    }

    /// Opens a repository for writing, and has the node keep its secrets. Returns its location, too.
    /// Unless `is_schedule`, S3 keys that it has stay: those of a shell may be personal, or expire.
    pub(super) fn connect(&self, target: &Target, is_schedule: bool) -> Result<(Repository, String)> {
        let (secrets, copy) = self.find(target)?;
        let repository = open(&secrets, copy.is_none())?.with_context(|| gone(&secrets.location))?;
        let is_s3 = matches!(Location::parse(&secrets.location)?, Location::S3 { .. });
        if copy.is_none_or(|copy| copy != secrets && (is_schedule || !is_s3)) {
            ask::<()>(target, BackupRequest::Connect(secrets.clone()))?;
        }
        Ok((repository, secrets.location))
    }
}

/// Opens a repository with nothing but the node's copy of its secrets.
pub(super) fn open_known(target: &Target, location: &str) -> Result<Repository> {
    let secrets = ask(target, BackupRequest::Secrets(location.to_owned()))?;
    open(&secrets, false)?.with_context(|| gone(location))
}

fn open(secrets: &BackupRepository, may_create: bool) -> Result<Option<Repository>> {
    Repository::open(secrets, may_create)
        .with_context(|| format!("the repository {} can not be opened", secrets.location))
}

/// A known repository is not made anew: its file system may just not be mounted.
fn gone(location: &str) -> String {
    format!(
        "the repository {location} is not there any more: mount it on this machine. To start a new one there, first run `unibody backup disconnect --from {location}`"
    )
}
