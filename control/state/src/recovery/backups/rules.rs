//! Schedules for all VMs. Since format 21.
//!
//! * A repository has at most one rule. Each VM with a writable volume inherits it as a schedule, from the command that defines
//!   the VM until the one that deletes it.
//! * A VM does not inherit if it has its own schedule for the repository, is an exception, or belongs to a drill.
//! * An exception ends with its VM, so a later VM with that name is backed up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{BackupJob, BackupSchedule, Backups, Retention, Timing};
use crate::{Refused, State, Vm, is_default};

/// A schedule for all present and future VMs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupRule {
    /// The location of the repository.
    pub location: String,
    /// Which backups of each VM it keeps. All zeros end the rule.
    pub keep: Retention,
    /// When it runs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub when: Timing,
    /// The VMs that it leaves out.
    #[serde(default, skip_serializing_if = "is_default")]
    pub except: BTreeSet<String>,
}

impl State {
    /// Refuses to end a VM's own schedule if the rule that it would inherit forgets its old backups.
    pub(super) fn check_may_inherit(&self, own: &BackupSchedule) -> Result<(), Refused> {
        let BackupJob { name, location, vm } = &own.job;
        let forgets = |rule: &BackupRule| {
            rule.location == *location
                && !rule.except.contains(name)
                && rule.keep.reach(&rule.when) < own.keep.reach(&own.when)
        };
        if *vm && self.vms.contains_key(name) && self.backups.rules.iter().any(forgets) {
            return Err(Refused::Conflict(format!(
                "VM {name} would return to the schedule for all VMs, which would forget its old backups: first shorten its own \
                     schedule, or make it an exception to the one for all"
            )));
        }
        Ok(())
    }

    pub(super) fn set_backup_rule(&mut self, rule: &BackupRule) -> Result<(), Refused> {
        if self.nodes.is_empty() {
            return Err(Refused::Conflict(
                "a standalone node has no VMs: schedule its volumes by name".into(),
            ));
        }
        self.backups.repository(&rule.location)?;
        rule.when.check(rule.keep)?;
        rule.except.iter().try_for_each(|name| self.vm(name).map(drop))?;
        let rules = &mut Arc::make_mut(&mut self.backups).rules;
        rules.retain(|old| old.location != rule.location);
        rules.extend((!rule.keep.is_empty()).then(|| rule.clone()));
        self.inherit_backup_rules();
        Ok(())
    }

    /// To be called when a VM was created, changed or deleted.
    pub(crate) fn apply_backup_rules(&mut self) {
        if !self.backups.rules.is_empty() {
            self.inherit_backup_rules();
        }
    }

    fn inherit_backup_rules(&mut self) {
        let drill = self.drill_volume().map(|volume| volume.id);
        let has_data = |vm: &Vm| {
            let mut volumes = vm.spec.volumes.iter().filter_map(|name| self.volumes.get(name));
            volumes.any(|volume| !volume.read_only && Some(volume.id) != drill)
        };
        let Backups { rules, schedules, .. } = Arc::make_mut(&mut self.backups);
        let before = schedules.extract_if(.., |schedule| schedule.inherited);
        let mut before = BTreeMap::from_iter(before.map(|old| (old.job, (old.last, old.since))));
        let own = BTreeSet::from_iter(schedules.iter().map(|schedule| schedule.job.clone()));
        for rule in rules {
            rule.except.retain(|name| self.vms.contains_key(name));
            for (name, vm) in &self.vms {
                let job = BackupJob {
                    name: name.clone(),
                    vm: true,
                    location: rule.location.clone(),
                };
                if has_data(vm) && !rule.except.contains(name) && !own.contains(&job) {
                    let (last, since) = before.remove(&job).unwrap_or_default();
                    let (keep, when) = (rule.keep, rule.when.clone());
                    schedules.push(BackupSchedule {
                        job,
                        keep,
                        when,
                        last,
                        since,
                        inherited: true,
                        paused: self.standbys.contains_key(name),
                    });
                }
            }
        }
    }
}
