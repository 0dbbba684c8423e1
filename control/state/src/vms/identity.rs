//! The name, the labels and the generation of a VM. Since format 23.
//!
//! * A VM gets a new *generation* whenever one of its volumes is restored.
//! * While a backup is written over its volumes, they are between two states. So the VM does not start, and gets no snapshot.
//!   That ends with the restore, or when all of them go back to one snapshot.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::storage::snapshots::BEFORE_RESTORE_SECONDS;
use crate::{
    Applied, DefinitionDigest, FORMAT_WITH_DAMAGE, FORMAT_WITH_GUESTS, Keep, Named, Refused, State, Vm,
    is_name,
};

/// What the state knows of the keys `tags` and `protected` of a definition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmLabels {
    /// Words by which users find the VM.
    pub tags: Vec<String>,
    /// It is neither deleted nor restored, and keeps its disks.
    pub protected: bool,
}

/// A change of a VM whose guest does not run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum VmCommand {
    /// Renames it. It keeps its volumes, addresses and schedules.
    Rename {
        /// The new name.
        to: String,
        /// The definition that it must have.
        of: DefinitionDigest,
        /// That definition with the new name.
        definition: String,
    },
    /// A backup is about to be written over its volumes.
    BeginRestore {
        /// The snapshot of what they had.
        snapshot: String,
        /// Its new generation, a random number.
        generation: u64,
        /// The volumes that will be written.
        volumes: Vec<String>,
    },
    /// A restore is complete. The time for which its snapshot is kept begins now.
    EndRestore {
        /// The generation that the restore has given it.
        generation: u64,
        /// The present time, seconds since 1970.
        time: u64,
    },
    /// Its guest has ended for a reboot, while it had this definition. That frees its former addresses. Since format 27.
    Rebooted(DefinitionDigest),
    /// Its guest has powered itself off under the placement with this number, so the VM is to stay stopped. Since format 28.
    PoweredOff(u32),
}

impl State {
    pub(crate) fn apply_vm(&mut self, name: &str, command: &VmCommand) -> Result<Applied, Refused> {
        match command {
            VmCommand::Rename { to, of, definition } => self.rename_vm(name, to, *of, definition)?,
            VmCommand::BeginRestore { snapshot, .. } if !is_name(snapshot) => {
                return Err(Refused::Name(snapshot.clone()));
            }
            VmCommand::BeginRestore {
                snapshot,
                generation,
                volumes,
            } => {
                let vm = self.check_stopped(name)?;
                // A job that has not seen an unfinished restore may leave out volumes which that restore has partly written.
                let has_missed_one = vm.restoring.as_ref().is_some_and(|undo| undo != snapshot);
                if has_missed_one || !volumes.iter().all(|volume| vm.spec.volumes.contains(volume)) {
                    return Err(Refused::overtaken(name));
                }
                self.check_unprotected(name)?;
                self.mark_restored(volumes, *generation);
                let vm = self.vm_mut(name)?;
                vm.restoring = Some(snapshot.clone());
                vm.generation = *generation;
            }
            VmCommand::EndRestore { generation, .. } if *generation != self.vm(name)?.generation => {
                return Err(Refused::overtaken(name));
            }
            VmCommand::PoweredOff(epoch) if *epoch != self.vm(name)?.epoch => {
                return Err(Refused::overtaken(name));
            }
            VmCommand::PoweredOff(_) => return self.run_vm(name, false, None),
            VmCommand::Rebooted(of) => self.free_former_ips(name, *of)?,
            VmCommand::EndRestore { time, .. } => self.end_restore(name, *time)?,
        }
        Ok(Applied::Done)
    }

    fn end_restore(&mut self, name: &str, time: u64) -> Result<(), Refused> {
        let vm = self.vm_mut(name)?;
        let (Some(undo), volumes) = (vm.restoring.take(), vm.spec.volumes.clone()) else {
            return Ok(());
        };
        let (generation, forgets_damage) = (vm.generation, self.format >= FORMAT_WITH_DAMAGE);
        for name in volumes {
            let Ok(volume) = self.volume_mut(&name) else {
                continue;
            };
            // The restore has read back the volumes that it has marked.
            if forgets_damage && volume.past.restored == generation {
                volume.forget_damage();
            }
            for retained in &mut Arc::make_mut(&mut volume.past).retained {
                if retained.name.as_ref() == Some(&undo)
                    && let Keep::Until(until) = &mut retained.keep
                {
                    *until = time.saturating_add(BEFORE_RESTORE_SECONDS).max(*until);
                }
            }
        }
        Ok(())
    }

    fn rename_vm(
        &mut self,
        name: &str,
        to: &str,
        of: DefinitionDigest,
        definition: &str,
    ) -> Result<(), Refused> {
        let spec = self.check_stopped(name)?.spec.clone();
        self.check_restored(name)?;
        self.check_no_standby(to)?;
        if !is_name(to) {
            return Err(Refused::Name(to.into()));
        }
        if self.vms.contains_key(to) {
            return Err(Refused::VmExists(to.into()));
        }
        self.describe_vm(name, Some(of), definition, spec.memory, &spec.volumes)?;
        let vm = self.vms.remove(name).expect("the VM was checked");
        // The counts must lose the old name before they get the new one.
        self.update_counts();
        self.vms.insert(to.into(), vm);
        self.rename_schedules(true, name, to);
        for rule in &mut Arc::make_mut(&mut self.backups).rules {
            if rule.except.remove(name) {
                rule.except.insert(to.into());
            }
        }
        Ok(())
    }

    pub(crate) fn check_stopped(&self, name: &str) -> Result<&Vm, Refused> {
        let vm = self.vm(name)?;
        self.check_no_standby(name)?;
        match vm.spec.run || vm.node.is_some() {
            true => Err(Refused::Conflict(format!(
                "VM {name} is not stopped: stop it first, with `unibody vm stop {name}`"
            ))),
            false => Ok(vm),
        }
    }

    /// Refuses a VM that is protected.
    pub fn check_unprotected(&self, name: &str) -> Result<(), Refused> {
        match self.vm(name)?.labels.protected {
            true => Err(Refused::Conflict(format!(
                "VM {name} is protected: end that first, with `unibody vm set {name} --protect off`"
            ))),
            false => Ok(()),
        }
    }

    /// Refuses a volume of a VM that is protected.
    pub fn check_volume_unprotected(&self, volume: &str) -> Result<(), Refused> {
        self.vm_using(volume)
            .map_or(Ok(()), |vm| self.check_unprotected(vm))
    }

    /// Refuses a VM whose volumes are between a backup and what they had.
    pub fn check_restored(&self, name: &str) -> Result<(), Refused> {
        match self.vms.get(name).and_then(|vm| vm.restoring.as_ref()) {
            Some(snapshot) => Err(Refused::Conflict(format!(
                "the restore of a backup over VM {name} has not finished: wait for it, repeat it, or go back with `unibody snapshot restore {name} {snapshot}`"
            ))),
            None => Ok(()),
        }
    }

    /// Refuses a volume of such a VM.
    pub fn check_volume_restored(&self, volume: &str) -> Result<(), Refused> {
        self.vm_using(volume).map_or(Ok(()), |vm| self.check_restored(vm))
    }

    /// The snapshot of a volume that undoes an unfinished restore over its VM. It is not deleted.
    pub fn undo_snapshot(&self, volume: &str) -> Option<&str> {
        self.vms.get(self.vm_using(volume)?)?.restoring.as_deref()
    }

    /// A number that changes when this volume is restored, or replaced by another of its name. Before format 23 it also changes when
    /// disks have lost power.
    pub fn lineage(&self, volume: &str) -> Option<u64> {
        let volume = self.volumes.get(volume)?;
        Some(match self.format >= FORMAT_WITH_GUESTS {
            true => u64::from(volume.id) ^ volume.past.restored,
            false => volume.instance as u64,
        })
    }

    /// Carries the lineages of the VMs' volumes over into format 23.
    pub(crate) fn keep_lineages(&mut self) {
        for name in Vec::from_iter(self.vms.values().flat_map(|vm| vm.spec.volumes.clone())) {
            if let Ok(volume) = self.volume_mut(&name) {
                Arc::make_mut(&mut volume.past).restored = u64::from(volume.id) ^ volume.instance as u64;
            }
        }
    }

    fn mark_restored<'a>(&mut self, volumes: impl IntoIterator<Item = &'a String>, random: u64) {
        for name in volumes {
            if let Ok(volume) = self.volume_mut(name) {
                Arc::make_mut(&mut volume.past).restored = random;
            }
        }
    }

    /// These volumes have gone back to a snapshot.
    pub(crate) fn renew_generations(&mut self, volumes: &[Named], snapshot: &str, random: u128) {
        if self.format < FORMAT_WITH_GUESTS {
            return;
        }
        // Undoing an unfinished restore changes only the volumes that it has marked already.
        let names = volumes.iter().map(|volume| &volume.name);
        let changed = Vec::from_iter(names.filter(|name| self.undo_snapshot(name) != Some(snapshot)));
        self.mark_restored(changed, random as u64);
        let users = volumes
            .iter()
            .filter_map(|volume| self.vm_using(&volume.name).map(str::to_owned));
        for name in Vec::from_iter(users) {
            let is_settled = |name: &String| {
                self.volumes[name].read_only || volumes.iter().any(|volume| volume.name == *name)
            };
            let is_whole = self.vms[&name].spec.volumes.iter().all(is_settled);
            if let Ok(vm) = self.vm_mut(&name) {
                vm.generation = random as u64;
                vm.restoring.take_if(|_| is_whole);
            }
        }
    }
}
