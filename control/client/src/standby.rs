//! Standbys: their status, the work of their tasks, and which backup they follow.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use unibody_state::Standby;
use utoipa::ToSchema;

/// A copy of another site's VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StandbySummary {
    /// The name of the VM.
    pub name: String,
    /// The repository that it follows.
    pub repository: String,
    /// Whether it can fail over.
    pub ready: bool,
    /// The backup that a failover would start.
    pub backup: Option<String>,
    /// The instant of that, seconds since 1970. Null until the first round has ended.
    pub time: Option<u64>,
    /// The seconds since then.
    pub lag: Option<u64>,
    /// A longer lag is a problem.
    pub lag_max: u32,
    /// Its volumes.
    pub volumes: Vec<String>,
    /// The task that works on it.
    pub task: Option<String>,
    /// What is wrong, and what to do.
    pub problem: Option<String>,
}

/// The subcommands of `unibody standby`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum StandbyAction {
    /// Creates a standby or changes its settings, and applies the newest backup.
    Follow,
    /// Applies the newest backup.
    #[default]
    Sync,
    /// Starts a clone of the recovery point.
    Test,
    /// Stops a VM of this site, backs it up, and makes it a standby.
    HandOver,
    /// Starts the VM here.
    FailOver,
    /// Stops following.
    Remove,
}

impl StandbyAction {
    /// Whether it includes a round.
    pub fn applies_backups(self) -> bool {
        matches!(self, Self::Follow | Self::Sync | Self::FailOver)
    }
}

/// Work on a standby. The keys are the flags of `unibody standby`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StandbyWork {
    /// The VM.
    pub name: String,
    /// What to do.
    pub action: StandbyAction,
    /// For `follow` and `hand-over`: a repository that the cluster knows. Without it, the present or only one.
    pub repository: Option<String>,
    /// For the same: the lag that raises an alert, seconds.
    pub lag_max: Option<u32>,
    /// For `hand-over`: the seconds that the guest has to shut down before it is killed. The default is 300.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<u64>,
    /// For `follow`: the number of copies of new volumes.
    pub mirror: Option<u32>,
    /// For `follow`: a stopped VM with this name becomes the standby, or the standby follows a third site.
    #[serde(default)]
    pub replace: bool,
    /// For `fail-over`: the other site has not handed the VM over, and does not run it. For `remove`: do not use the repository.
    #[serde(default)]
    pub force: bool,
    /// For `test` and `fail-over`: this site's network for each of the other's.
    #[serde(default)]
    pub networks: BTreeMap<String, String>,
    /// For `test`: the name of the clone.
    pub clone: Option<String>,
    /// For `remove`: delete the volumes too.
    #[serde(default)]
    pub volumes: bool,
}

/// What a standby needs to know of a backup in a listing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Listed {
    /// Its identity.
    pub id: String,
    /// Its VM or volume.
    pub name: String,
    /// Whether that is a VM.
    pub vm: bool,
    /// Seconds since 1970.
    pub time: u64,
    /// The cluster that has made it, if that is known.
    pub site: Option<String>,
    /// By this backup that cluster has taken the VM over.
    pub taken_over: bool,
    /// A later backup has a larger number.
    pub order: i64,
}

/// The position of the backup that a standby of the site `here` should have. `all` is oldest first.
///
/// It is the newest of the site that the standby follows, or of one that has taken the VM over since. It is never older than the
/// present one, or than the last time that this site took the VM over.
pub fn wanted(name: &str, standby: &Standby, here: Option<&str>, all: &[Listed]) -> Option<usize> {
    let (point, is_here) = (standby.point.as_ref(), |site: Option<&str>| {
        site.is_some() && site == here
    });
    let applied = point.and_then(|point| point.backup.as_ref());
    let mut found = all.iter().position(|one| Some(&one.id) == applied);
    // The clocks of two sites may differ, so times count only once the applied backup is forgotten.
    let earliest = point
        .filter(|_| applied.is_some() && found.is_none())
        .map_or(0, |point| point.time);
    let mut source = point.and_then(|point| point.site.as_deref());
    let later = all.iter().enumerate().skip(found.map_or(0, |at| at + 1));
    for (at, one) in later.filter(|(_, one)| one.vm && one.name == name && one.time >= earliest) {
        let site = one.site.as_deref();
        if is_here(site) {
            found = found.filter(|_| applied.is_some() || !one.taken_over);
        } else if one.taken_over {
            // A new standby cannot rule out a forced failover since then.
            (found, source) = (Some(at), applied.and(site).or(source));
        } else if source.is_none() || site == source || is_here(source) && site.is_some() {
            found = Some(at);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// A backup is the letter of its site, in capitals for a takeover, or `?`. This site is `h`.
    #[test]
    fn a_standby_follows_one_site_and_never_goes_back() {
        for (backups, point, expected) in [
            ("?abh", None, Some(2)),
            ("aab", Some((Some("0"), "a")), Some(1)),
            ("aBba", Some((Some("0"), "a")), Some(2)),
            ("ah", Some((Some("1"), "h")), Some(1)),
            ("hBc", Some((Some("0"), "h")), Some(1)),
            ("aH", Some((Some("0"), "a")), Some(0)),
            ("aa", Some((Some("forgotten"), "a")), None),
            ("aaa", Some((Some("forgotten"), "a")), Some(2)),
            ("?h", Some((None, "h")), None),
            ("AaHh", Some((None, "h")), None),
            ("AaHhb", Some((None, "h")), Some(4)),
        ] {
            let listed = |(at, site): (usize, char)| Listed {
                id: at.to_string(),
                name: "web".into(),
                vm: true,
                time: at as u64,
                site: (site != '?').then(|| site.to_lowercase().to_string()),
                taken_over: site.is_uppercase(),
                order: at as i64,
            };
            let point = point.map(|(backup, site)| json!({ "backup": backup, "site": site, "time": 2, "definition": "", "snapshots": {} }));
            let standby = json!({ "settings": { "repository": "", "lag_max": 0 }, "point": point, "volumes": [], "is_leaving": false });
            let all = Vec::from_iter(backups.char_indices().map(listed));
            assert_eq!(
                wanted("web", &from_value(standby).unwrap(), Some("h"), &all),
                expected,
                "{backups}"
            );
        }
    }
}
