//! Reads and changes the ancestry of this site's VMs and volumes. `unibody_client::ancestry` has the rules.

use std::hash::{BuildHasher, RandomState};

use anyhow::{Context, Result, ensure};
use unibody_client::Target;
use unibody_client::ancestry::{Fresh, Site, Subject, id_of};
use unibody_state::{Ancestry, BackupJob, Findings};

use super::catalog::Catalog;
use super::repository::Repository;

/// So many other jobs may be faster.
const ATTEMPTS: usize = 8;

/// This site, with its VM and volume of one name, or with all.
pub fn site(target: &Target, name: Option<&str>) -> Result<Site> {
    let site = target.backup_site(name)?;
    // Without the ancestries of its VMs, a schedule could delete the backups of others.
    ensure!(
        site.tracks,
        "the cluster is not fully upgraded: finish that first"
    );
    Ok(site)
}

/// The site for a job that only reads a repository, and so also works while no node answers.
pub(super) fn site_if_any(target: &Target) -> Site {
    site(target, None).unwrap_or_default()
}

/// The backups, with exact ancestries for all that have to do with a name at this site.
pub(super) fn catalog(repository: &Repository, site: &Site, name: &str) -> Result<Catalog> {
    let own = site.named(name, true).or(site.named(name, false));
    repository.catalog(Some((name, own.map(|own| &*own.id))))
}

pub(super) fn fresh(site: &Site) -> Fresh {
    let random = || u128::from(RandomState::new().hash_one(crate::now()));
    site.fresh(random() << 64 | random(), crate::now().as_secs())
}

/// For a second branch in one step.
pub(super) fn fresh_branch(first: &Fresh) -> Fresh {
    Fresh {
        branch: id_of(&[&first.branch]),
        ..first.clone()
    }
}

/// Gives a VM or volume the ancestry and the findings that `decide` returns, and repeats that if another job was faster.
pub(super) fn update(
    target: &Target,
    job: &BackupJob,
    mut decide: impl FnMut(&Site, &Subject, &Fresh) -> Result<(Ancestry, Findings)>,
) -> Result<Ancestry> {
    let mut attempts = 1..ATTEMPTS;
    loop {
        let site = site(target, Some(&job.name))?;
        let subject = site.named(&job.name, job.vm);
        let subject = subject.with_context(|| format!("{} was just deleted or renamed", job.name))?;
        let (new, findings) = decide(&site, subject, &fresh(&site))?;
        match target.track_backups(subject.track(&job.location, new.clone(), findings)) {
            Err(_) if attempts.next().is_some() && target.backup_site(Some(&job.name))? != site => {}
            outcome => return outcome.map(|()| new),
        }
    }
}
