//! Finds the VM or volume that a name stands for. Names change, and are used again.

use std::collections::BTreeMap;

use super::{Listed, Site, Unclear};

/// The subject of the backups that an operator means by a name, if there are any.
///
/// That is this site's VM or volume with the name, if it has backups. Otherwise it is the one whose last backup has the name, or else
/// any earlier one. Of several that have followed each other at one site, it is the last.
///
/// # Errors
/// If several sites have used the name for different VMs or volumes.
pub fn subject_named<'a>(
    all: &'a [Listed],
    site: &Site,
    name: &str,
    vm: bool,
) -> Result<Option<&'a str>, Unclear<'a>> {
    let last = BTreeMap::from_iter(all.iter().map(|one| (&*one.ancestry.subject, one)));
    if let Some(own) = site.named(name, vm).and_then(|own| last.get(&*own.id)) {
        return Ok(Some(&own.ancestry.subject));
    }
    let named = all.iter().filter(|one| one.name == name && one.vm == vm);
    let named = BTreeMap::from_iter(named.map(|one| (&one.ancestry.subject, one)));
    let mut named = Vec::from_iter(named.into_values());
    named.sort_by_key(|one| one.order);
    let has_kept_it = |one: &&Listed| last[&*one.ancestry.subject].name == name;
    if named.iter().any(has_kept_it) {
        named.retain(has_kept_it);
    }
    let mut sites = named.iter().filter_map(|one| one.site.as_ref());
    match sites.next().is_none_or(|first| sites.all(|site| site == first)) {
        true => Ok(named.last().map(|one| &*one.ancestry.subject)),
        false => Err(Unclear(named)),
    }
}
