//! Chooses the backups that an operator names.

use anyhow::{Result, bail, ensure};
use chrono::{DateTime, Local, NaiveDateTime};

use super::repository::Backup;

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
                && NaiveDateTime::parse_from_str(&format!("{time}{}", &FIRST[time.len()..]), FORM).is_ok()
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

    /// The backups that it names, oldest first. There is at least one.
    pub(super) fn among<'a>(&self, backups: &'a [Backup]) -> Result<Vec<&'a Backup>> {
        let mut named: Vec<_> = backups
            .iter()
            .filter(|backup| backup.label.name == self.name)
            .collect();
        let vm = !self.is_volume && named.iter().any(|backup| backup.label.vm);
        named.retain(|backup| backup.label.vm == vm || matches!(self.when, When::Id(_)));
        let local = |backup: &Backup| {
            let time = DateTime::from_timestamp(backup.label.time.cast_signed(), 0).unwrap_or_default();
            time.with_timezone(&Local).format(FORM).to_string()
        };
        match &self.when {
            When::Any => {}
            When::Latest => drop(named.drain(..named.len().saturating_sub(1))),
            When::Time(time) => named.retain(|backup| local(backup).starts_with(time)),
            When::Id(id) => named.retain(|backup| backup.id.starts_with(id)),
        }
        ensure!(
            !named.is_empty(),
            "the repository has no {}backup of {}: see `unibody backup list`",
            if self.has_time() { "such " } else { "" },
            self.name
        );
        Ok(named)
    }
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
