//! Derives an ancestry for the backups of releases before 0.5, which have only a name, a site and the marks of planned failovers.
//!
//! The backups of the same volumes at one site form a branch, and each takeover begins one. Nothing else links two sites: the order of their
//! backups does not tell whether one has continued the other.

use std::collections::{BTreeMap, BTreeSet};

use unibody_state::{Ancestry, Place, RecoveryPoint};
use unibody_vmm_adapter::VmSpec;

use super::{Fresh, Listed, fork, id_of, subject_of};

/// The first branch of a VM or volume at a site.
fn first_branch((subject, number): &(String, u64), site: &Option<String>) -> Ancestry {
    let site = site.as_deref().unwrap_or_default();
    Ancestry {
        subject: subject.clone(),
        at: Place {
            branch: id_of(&["site", subject, site, &number.to_string()]),
            count: 0,
        },
        confirmed: true,
        ..Ancestry::default()
    }
}

/// The key of a backup. If its files cannot be read, that is the one of its neighbour.
fn key(all: &[Listed], at: usize) -> Option<(String, u64)> {
    let (one, (before, after)) = (&all[at], all.split_at(at));
    let near = after[..1].iter().chain(before.iter().rev()).chain(after);
    let mut near =
        near.filter(|other| (&other.name, other.vm, &other.site) == (&one.name, one.vm, &one.site));
    near.find_map(|other| other.key.clone())
}

/// Gives an ancestry to each backup that has none of its own. `all` is oldest first.
pub fn complete(all: &mut [Listed]) {
    let read = all.iter().filter(|one| one.key.is_some());
    let read = BTreeSet::from_iter(read.map(|one| one.name.clone()));
    // By subject and site: the last backup, and the number of the first volume there. A marker has that of another site.
    let mut last = BTreeMap::<(String, Option<String>), (Ancestry, Option<u64>)>::new();
    for at in 0..all.len() {
        let one = &all[at];
        if !one.is_released() {
            continue;
        }
        let key = read.contains(&one.name).then(|| key(all, at)).flatten();
        let key = key.unwrap_or_else(|| (subject_of(&one.name, one.vm, None, 0), 0));
        let before = |site: &Option<String>| {
            let (ancestry, number) = last.get(&(key.0.clone(), site.clone()))?;
            number.is_none_or(|number| number == key.1).then_some(ancestry)
        };
        let mut ancestry = before(&one.site).cloned().unwrap_or_else(|| Ancestry {
            // Versions before 0.4 name no site, and had no second one.
            past: Vec::from_iter(before(&None).map(|before| before.at.clone())),
            ..first_branch(&key, &one.site)
        });
        if one.taken_over {
            let handover = all[..at]
                .iter()
                .rfind(|other| other.handed_over && other.name == one.name);
            let fresh = Fresh {
                branch: id_of(&["marker", &one.id]),
                maker: String::new(),
                time: one.time,
            };
            ancestry = fork(
                handover.map_or(&ancestry, |handover| &handover.ancestry),
                &fresh,
                true,
            );
        } else {
            ancestry.at.count = one.order.try_into().unwrap_or_default();
        }
        last.insert(
            (key.0, one.site.clone()),
            (ancestry.clone(), (!one.taken_over).then_some(key.1)),
        );
        all[at].ancestry = ancestry;
    }
}

/// The place of a standby's recovery point that is a backup. One from before control format 24 has none of its own.
pub(super) fn of_point(name: &str, point: &RecoveryPoint, all: &[Listed]) -> Option<Ancestry> {
    if let Some(own) = &point.ancestry {
        return Some((**own).clone());
    }
    let id = point.backup.as_ref()?;
    if let Some(applied) = all.iter().find(|one| one.id == *id) {
        return Some(applied.ancestry.clone());
    }
    // The backup is forgotten. A VM without a UUID can only be known by its name.
    let uuid = VmSpec::parse_unplaced(&point.definition)
        .ok()
        .and_then(|spec| spec.machine.uuid);
    let key = subject_of(name, true, uuid.as_deref(), 0);
    let is_later = |one: &&Listed| {
        let is_same = uuid.is_none() || one.ancestry.subject == key;
        is_same && one.vm && one.name == name && one.site == point.site && one.time >= point.time
    };
    Some(all.iter().find(is_later)?.ancestry.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ancestry::Tree;

    /// A word is a backup: its site or `?`, the number of its volume, and `H` for a handover or `T` for a takeover.
    #[test]
    fn the_current_backup_of_older_versions_is_known_or_refused() {
        for (words, line) in [
            ("?1 ?1 a1", Some("0 1 2")),
            ("a1 a1H b1T b7 b7H a7T a1", Some("0 1 2 3 4 5 6")),
            // The VM was deleted, and imported again.
            ("a1 a1 a2", Some("2")),
            // A forced failover, after which the first site has returned.
            ("a1 b7 a1", None),
            ("b7 a1 a1", None),
        ] {
            let listed = |(at, word): (usize, &str)| Listed {
                id: at.to_string(),
                time: at as u64,
                order: at as i64 + 1,
                site: Some(word[..1].to_owned()).filter(|site| site != "?"),
                key: Some((id_of(&[]), word[1..2].parse().unwrap())),
                handed_over: word.ends_with('H'),
                taken_over: word.ends_with('T'),
                ..Listed::default()
            };
            let mut all = Vec::from_iter(words.split(' ').enumerate().map(listed));
            complete(&mut all);
            let found = Tree::of(&all, &id_of(&[])).valid(&Default::default()).ok();
            let found = found.map(|line| Vec::from_iter(line.iter().map(|one| &*one.id)).join(" "));
            assert_eq!(found.as_deref(), line, "{words}");
        }
    }
}
