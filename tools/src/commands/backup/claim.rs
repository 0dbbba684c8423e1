//! `unibody backup claim`: declares this site's copies of VMs and volumes the real ones.

use anyhow::{Context, Result, bail};
use serde_json::json;
use unibody_client::Target;
use unibody_client::ancestry::{Subject, Tree};
use unibody_jobs::backup::{Access, Catalog, ListBackups, Stored, is_vm, site};

use crate::output::Out;

/// The job that lists all backups.
pub(super) fn listing(repository: Access) -> ListBackups {
    ListBackups {
        repository,
        name: None,
        volume: false,
    }
}

/// `back_up` claims a VM, or with `true` a volume.
pub(super) fn run(
    (name, is_volume, force): (Option<&str>, bool, bool),
    target: &Target,
    list: impl FnOnce() -> Result<Catalog>,
    out: Out,
    back_up: impl Fn(String, bool) -> Result<Stored>,
) -> Result<()> {
    let (site, vm) = (
        site(target, name)?,
        name.map(|name| is_vm(target, name, is_volume)).transpose()?,
    );
    let standbys = target.cluster().map_or(Ok(Vec::new()), |client| {
        client.status().map(|status| status.standbys)
    })?;
    let is_doubtful = |one: &Subject| {
        let is_standby = one.vm && standbys.iter().any(|standby| standby.name == one.name);
        one.tracking.as_ref().is_some_and(|known| {
            let has_rival = known.findings.values().any(|found| found.rival.is_some());
            !is_standby
                && (has_rival
                    || !known.ancestry.confirmed
                    || site.maker.as_ref() != Some(&known.ancestry.maker))
        })
    };
    let chosen = Vec::from_iter(
        site.subjects
            .iter()
            .filter(|one| vm.map_or(is_doubtful(one), |vm| one.vm == vm)),
    );
    if !force && !chosen.is_empty() {
        let (catalog, fresh) = (list()?, site.fresh(0, 0));
        let line = |one: &&Subject| {
            let tree = Tree::of(&catalog.listed, &one.id);
            let (_, lost) = tree.claim(&tree.own(&site, one, None, &fresh), &site, &fresh);
            let lost = Vec::from_iter(lost.iter().map(ToString::to_string));
            match lost.is_empty() {
                true => format!("\n  {}: no other branch has a later backup", one.name),
                false => format!("\n  {}: gives up {}", one.name, lost.join(", ")),
            }
        };
        bail!(
            "after a claim, standbys follow the copy at this site, and its schedule forgets earlier backups. Make sure that no other copy is in use, and add --force:{}",
            String::from_iter(chosen.iter().map(line))
        );
    }
    let (mut lines, mut backups) = (Vec::new(), Vec::new());
    for one in chosen {
        let Stored { backup, .. } =
            back_up(one.name.clone(), !one.vm).with_context(|| format!("{} is not claimed", one.name))?;
        lines.push(format!(
            "{}@{}: claimed and backed up",
            one.name,
            backup.short_id()
        ));
        backups.push(backup);
    }
    let text = if lines.is_empty() {
        "nothing needs a claim".into()
    } else {
        lines.join("\n")
    };
    out.done(&text, &json!({ "claimed": backups }))
}
