//! Reports the VMs and volumes whose backups show that they are also in use elsewhere, or that they may be.

use unibody_client::alerts::Severity;
use unibody_state::{State, Tracking};

use crate::unprotected::some_of;

/// A condition.
pub(crate) struct Concern {
    pub(crate) kind: &'static str,
    pub(crate) severity: Severity,
    pub(crate) title: String,
    pub(crate) text: String,
}

fn is_confirmed(state: &State, Tracking { ancestry, .. }: &Tracking) -> bool {
    ancestry.confirmed && state.recovery.maker.as_ref() == Some(&ancestry.maker)
}

fn is_backed_up(state: &State, name: &str, vm: bool, Tracking { ancestry, .. }: &Tracking) -> bool {
    let mut jobs = state.backups.schedules.iter().map(|schedule| &schedule.job);
    ancestry.at.count > 0 && state.recovery.maker.as_ref() == Some(&ancestry.maker)
        || jobs.any(|job| job.name == name && job.vm == vm)
}

/// A restore that only tests a backup is no second copy.
pub(crate) fn is_in_use(state: &State, name: &str, vm: bool, tracking: &Tracking) -> bool {
    is_confirmed(state, tracking) || vm && state.vms[name].spec.run || is_backed_up(state, name, vm, tracking)
}

/// At most one of each kind.
pub(crate) fn concerns(state: &State) -> Vec<Concern> {
    let (mut rivals, mut unannounced, mut unconfirmed) = (Vec::new(), Vec::new(), Vec::new());
    for (name, vm, tracking) in state.tracked() {
        if !is_in_use(state, name, vm, tracking) {
            continue;
        }
        let is_doubtful = !is_confirmed(state, tracking) && is_backed_up(state, name, vm, tracking);
        unconfirmed.extend(is_doubtful.then_some(name));
        let mut findings = tracking
            .findings
            .iter()
            .filter(|(location, _)| state.backups.repository(location).is_ok());
        rivals.extend(
            findings
                .clone()
                .find_map(|(_, found)| Some((name, vm, found.rival.as_ref()?))),
        );
        unannounced.extend(
            findings
                .find(|(_, found)| found.unannounced)
                .map(|(location, _)| (name, location)),
        );
    }
    let rival = rivals.first().map(|&(name, vm, backup)| Concern {
        kind: "second-copy",
        severity: Severity::Critical,
        title: format!(
            "Also in use at another site: {}",
            some_of(rivals.iter().map(|(name, ..)| name)).unwrap_or_default()
        ),
        text: format!(
            "{name} has gone on elsewhere, as the backup {backup} shows. If the copy here is the real one, stop the other, and run `unibody backup claim {name}`. Otherwise claim it there, and here {}",
            match vm {
                true => format!("stop it, and delete it or run `unibody standby follow {name} --replace`"),
                false => "delete it".into(),
            }
        ),
    });
    let unannounced = unannounced.first().map(|(name, location)| Concern {
        kind: "failover-unrecorded",
        severity: Severity::Warning,
        title: format!(
            "Other sites do not know of a forced failover: {}",
            some_of(unannounced.iter().map(|(name, _)| name)).unwrap_or_default()
        ),
        text: format!(
            "The cluster keeps trying to record it in {location}. If that is in reach, run `unibody backup create {name}`"
        ),
    });
    let unconfirmed = some_of(&unconfirmed).map(|names| Concern {
        kind: "copy-unconfirmed",
        severity: Severity::Warning,
        title: format!("Restored or rescued, and perhaps only a copy: {names}"),
        text: "Standbys do not follow the new backups, and the earlier ones do not expire. If the original is gone, run `unibody backup claim`".into(),
    });
    rival.into_iter().chain(unannounced).chain(unconfirmed).collect()
}
