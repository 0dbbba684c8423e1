//! The precautions that a cluster lacks: backups, a receiver of alerts, and an exported recovery key.

use std::collections::BTreeSet;

use unibody_state::State;

use crate::unprotected::{recovery_key, some_of};

fn backups(state: &State) -> Option<(String, String)> {
    if state.backups.schedules.is_empty() && state.backups.rules.is_empty() {
        // A second site may have nothing of its own.
        let has_own =
            state.standbys.is_empty() || state.vms.keys().any(|name| !state.standbys.contains_key(name));
        let advice = "Copies do not help against deletion or the loss of the site: run `unibody backup schedule --all`";
        return has_own.then(|| ("No backups are scheduled".into(), advice.into()));
    }
    // A rule covers all VMs but those that an operator has left out.
    let scheduled = state.backups.schedules.iter().map(|one| &one.job);
    let (vms, volumes): (Vec<_>, Vec<_>) = scheduled.partition(|job| job.vm);
    let [vms, volumes] =
        [vms, volumes].map(|jobs| BTreeSet::from_iter(jobs.into_iter().map(|job| &job.name)));
    let drill = state.drill_volume().map(|volume| volume.id);
    let lacks_one = |name: &String| {
        (state.volumes.get(name)).is_some_and(|one| !one.read_only && Some(one.id) != drill)
            && !volumes.contains(name)
    };
    let left = state.vms.iter().filter(|(name, vm)| {
        state.backups.rules.is_empty()
            && !vms.contains(name)
            && !state.standbys.contains_key(*name)
            && vm.spec.volumes.iter().any(lacks_one)
    });
    let names = some_of(left.map(|(name, _)| name))?;
    let advice = format!("Run `unibody backup schedule --all`, or give them their own schedules: {names}");
    Some(("Some VMs have no scheduled backups".into(), advice))
}

/// The subject, the title and the text of each.
pub(super) fn missing(state: &State) -> Vec<(&'static str, String, String)> {
    let receiver = state.alerts.receivers.is_empty().then(|| {
        let advice = "A failed disk or backup shows only in the status: run `unibody alert create`";
        ("Nobody receives alerts".into(), advice.into())
    });
    let key = recovery_key(state).map(|why| ("The recovery key is not exported".into(), why));
    let all = [
        ("backups", backups(state)),
        ("receiver", receiver),
        ("recovery-key", key),
    ];
    let found =
        |(subject, lack): (_, Option<(String, String)>)| lack.map(|(title, text)| (subject, title, text));
    all.into_iter().filter_map(found).collect()
}
