//! Chooses the backups that an operator names.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use jiff::civil::DateTime;
use unibody_client::ancestry::{Listed, Site, Tree, Unclear, subject_named};
use unibody_client::text::local_time;

use super::catalog::Catalog;

/// How a time is written, and the first one that can be.
const FORM: &str = "%Y-%m-%dT%H:%M:%S";
const FIRST: &str = "0000-01-01T00:00:00";

/// Which backups of a VM or volume are meant.
#[derive(Debug, PartialEq, Eq)]
enum When {
    Any,
    Latest,
    /// The beginning of a local time.
    Time(String),
    /// The beginning of an identity.
    Id(String),
}

/// `NAME` or `NAME@WHEN`.
#[derive(Debug)]
pub(super) struct Choice {
    name: String,
    when: When,
    /// A volume is meant, even if there are backups of a VM with this name.
    is_volume: bool,
}

impl Choice {
    pub(super) fn parse(text: &str, is_volume: bool) -> Result<Self> {
        let is_time = |time: &str| {
            [10, 13, 16, 19].contains(&time.len())
                && DateTime::strptime(FORM, format!("{time}{}", &FIRST[time.len()..])).is_ok()
        };
        let (name, when) = text
            .split_once('@')
            .map_or((text, None), |(name, when)| (name, Some(when)));
        let when = match when.map(|when| when.trim().replace(' ', "T")) {
            None => When::Any,
            Some(when) if when == "latest" => When::Latest,
            Some(when) if is_time(&when) => When::Time(when),
            Some(id) if id.len() >= 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                When::Id(id.to_lowercase())
            }
            Some(_) => bail!(
                "{text} names no backup: write {name}@2026-12-01, {name}@2026-12-01T14:30, or an ID from `unibody backup list` after the @"
            ),
        };
        let name = name.to_owned();
        Ok(Choice {
            name,
            when,
            is_volume,
        })
    }

    /// Whether it says more than a name.
    pub(super) fn has_time(&self) -> bool {
        self.when != When::Any
    }

    /// Whether it depends on the time zone.
    pub(super) fn is_local(&self) -> bool {
        matches!(self.when, When::Time(_))
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Whether it names a backup by its identity.
    pub(super) fn is_id(&self) -> bool {
        matches!(self.when, When::Id(_))
    }

    fn is_vm(&self, all: &[Listed], site: &Site) -> bool {
        let own = site.named(&self.name, true);
        let is_of_vm =
            |one: &Listed| one.name == self.name || own.is_some_and(|own| own.id == one.ancestry.subject);
        !self.is_volume && all.iter().any(|one| one.vm && is_of_vm(one))
    }

    fn is_at_its_time(&self, backup: &Listed) -> bool {
        match &self.when {
            When::Any | When::Latest => true,
            When::Time(local) => local_time(backup.time, FORM).starts_with(local),
            When::Id(id) => backup.id.starts_with(id),
        }
    }

    /// The backups of the right time that have the name, or whose VM or volume has had it. They may be of several.
    fn all_named<'a>(&self, all: &'a [Listed], site: &Site) -> Vec<&'a Listed> {
        let vm = self.is_vm(all, site);
        let mut named = all_named(all, site, &self.name);
        named.retain(|one| (one.vm == vm || self.is_id()) && self.is_at_its_time(one));
        named
    }

    /// The same, within the valid backups of the one VM or volume that the name stands for.
    fn valid<'a>(&self, all: &'a [Listed], site: &Site) -> Result<Vec<&'a Listed>> {
        let (name, vm) = (&self.name, self.is_vm(all, site));
        let subject = subject_named(all, site, name, vm);
        let valid =
            subject.and_then(|found| found.map_or(Ok(Vec::new()), |id| Tree::of(all, id).valid(site)));
        // A VM that has given the name away is meant only while it had it.
        let named = self.all_named(all, site);
        let ids = BTreeSet::from_iter(named.iter().map(|one| &one.id));
        let valid = valid.map(|line| Vec::from_iter(line.into_iter().filter(|one| ids.contains(&one.id))));
        let is_one_branch = named
            .windows(2)
            .all(|two| two[0].ancestry.at.branch == two[1].ancestry.at.branch);
        match valid {
            Ok(valid) if !valid.is_empty() => Ok(valid),
            _ if named.is_empty() || self.is_local() && is_one_branch && site.named(name, vm).is_none() => {
                Ok(named)
            }
            Ok(_) => bail!(
                "only another VM or branch has such a backup: name it by its ID, as in {}",
                Unclear(named)
            ),
            Err(heads) => bail!(
                "{name} has gone on at several places: name one backup by its ID. The last ones are {heads}"
            ),
        }
    }

    /// The backups that it names, oldest first. There is at least one. With `takes_all`, a bare name stands for those of all branches.
    pub(super) fn among<'a>(
        &self,
        catalog: &'a Catalog,
        site: &Site,
        takes_all: bool,
    ) -> Result<Vec<&'a Listed>> {
        let mut named = match self.is_id() || takes_all && self.when == When::Any {
            true => self.all_named(&catalog.listed, site),
            false => self.valid(&catalog.listed, site)?,
        };
        if self.when == When::Latest {
            named.drain(..named.len().saturating_sub(1));
        }
        ensure!(
            !named.is_empty(),
            "the repository has no {}backup of {}: see `unibody backup list`",
            if self.has_time() { "such " } else { "" },
            self.name
        );
        Ok(named)
    }

    /// The last of the backups that it names.
    pub(super) fn last<'a>(&self, catalog: &'a Catalog, site: &Site) -> Result<&'a Listed> {
        self.among(catalog, site, false)?
            .pop()
            .context("a choice names a backup")
    }
}

/// The backups with a name, and all others of a VM or volume that has it now.
pub(super) fn all_named<'a>(all: &'a [Listed], site: &Site, name: &str) -> Vec<&'a Listed> {
    let subjects = [true, false].map(|vm| subject_named(all, site, name, vm).ok().flatten());
    let has_it = |id: &&str| match site.subject(id) {
        Some(own) => own.name == name,
        None => all
            .iter()
            .rfind(|one| one.ancestry.subject == *id)
            .is_some_and(|last| last.name == name),
    };
    let subjects = Vec::from_iter(subjects.into_iter().flatten().filter(has_it));
    all.iter()
        .filter(|one| one.name == name || subjects.contains(&&*one.ancestry.subject))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_named_by_a_time_or_an_identity() {
        let when = |text| Choice::parse(text, false).map(|choice| choice.when);
        assert_eq!(when("v").unwrap(), When::Any);
        assert_eq!(
            when("v@2026-12-01 14:30").unwrap(),
            When::Time("2026-12-01T14:30".into())
        );
        assert_eq!(when("v@0123ABCD").unwrap(), When::Id("0123abcd".into()));
        for wrong in [
            "v@",
            "v@2026-12-1",
            "v@2026-13-01",
            "v@yesterday",
            "v@abc",
            "v@2026-12-é",
        ] {
            assert!(when(wrong).is_err(), "{wrong}");
        }
    }
}
