//! Which backup a standby should have.

use unibody_state::{Ancestry, RecoveryPoint};

use super::released::of_point;
use super::{Listed, Site, Tree, Unclear, continues, subject_named};

/// The place of a standby's recovery point among the backups of its VM, if that is known.
pub fn place_of(name: &str, point: &RecoveryPoint, site: &Site, all: &[Listed]) -> Option<Ancestry> {
    let own = site.named(name, true).filter(|_| point.backup.is_none());
    of_point(name, point, all).or_else(|| Tree::of(all, &own?.id).place(site, own?))
}

/// The data of a head that another site has made. A marker counts only if the backup that it repeats is forgotten.
fn data_of<'a>(tree: &Tree<'a>, head: &'a Listed, site: &Site) -> Option<&'a Listed> {
    let repeated = tree.line(&head.ancestry).into_iter().rfind(|one| !one.taken_over);
    let data = repeated.filter(|one| one.time >= head.time).unwrap_or(head);
    [head, data]
        .iter()
        .all(|one| one.site.is_none() || one.site != site.id)
        .then_some(data)
}

/// The backup that a standby should have. A new one takes the current backup of the VM with its name. Then it keeps to that VM under
/// any name, changes only to a branch that has replaced its own, and never goes back.
///
/// # Errors
/// If that leads to several backups.
pub fn wanted<'a>(
    name: &str,
    point: Option<&RecoveryPoint>,
    site: &Site,
    all: &'a [Listed],
) -> Result<Option<&'a Listed>, Unclear<'a>> {
    let Some(point) = point else {
        let tree = subject_named(all, site, name, true)?.map(|subject| Tree::of(all, subject));
        return tree.map_or(Ok(None), |tree| Ok(data_of(&tree, tree.current()?, site)));
    };
    let Some(place) = place_of(name, point, site, all) else {
        return Ok(None);
    };
    let found = Tree::of(all, &place.subject).onward(&place)?;
    // A point without a backup has writes that this site's backups lack.
    Ok(found.filter(|one| point.backup.is_some() || one.ancestry.at.branch != place.at.branch))
}

/// The backup for `standby follow --replace`: that of the newest other branch of the VM, or else of another VM with the name.
pub fn replacement<'a>(
    name: &str,
    (subject, present): (Option<&str>, Option<&Listed>),
    site: &Site,
    all: &'a [Listed],
) -> Option<&'a Listed> {
    let of = |subject: &str| {
        let tree = Tree::of(all, subject);
        let mut heads = tree.heads();
        heads.retain(|head| {
            present.is_none_or(|present| {
                !continues(&head.ancestry, &present.ancestry.at) || !head.ancestry.confirmed
            })
        });
        heads.sort_by_key(|head| head.ancestry.confirmed);
        let mut found = heads
            .into_iter()
            .rev()
            .filter_map(|head| data_of(&tree, head, site));
        found.find(|one| present.is_none_or(|present| present.id != one.id))
    };
    let other = || {
        let mut named = all
            .iter()
            .filter(|one| one.vm && one.name == name && one.site != site.id);
        named.rfind(|one| Some(&*one.ancestry.subject) != subject)
    };
    subject.and_then(of).or_else(|| of(&other()?.ancestry.subject))
}
