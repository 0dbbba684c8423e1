//! Restores a backup over the volumes of its VM. The VM keeps its definition, its addresses, its snapshots and its schedules.
//!
//! What the volumes had stays as a snapshot. The control state keeps the VM from starting until all volumes are written, or have gone
//! back to that snapshot. A volume serves one client, so a job that is connected to all of them has no rival.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use unibody_client::Target;
use unibody_client::api::VmSummary;
use unibody_client::definition::spec_of;
use unibody_client::snapshots::Kind;
use unibody_client::status::VolumeStatus;
use unibody_client::vms::RestoreStep;
use unibody_vmm_adapter::VmSpec;

use super::brake::Brake;
use super::manifest::{DEFINITION, Disk};
use super::overwrite::{self, Local, Traffic};
use super::repository::{Files, Index};
use crate::caller::Caller;
use crate::space;
use crate::volume_io::Client;

/// How long the snapshot is kept, days.
const SNAPSHOT_DAYS: u32 = 7;
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// How a backup is related to the VM that it is to overwrite.
#[derive(Clone, Copy, Default)]
pub(super) struct Kin {
    /// The VM's ancestry includes it.
    pub(super) is_its_own: bool,
    /// It has no ancestry, and this site may have made it.
    pub(super) is_from_here: bool,
    /// This site has made it, so the numbers of its volumes are valid here.
    pub(super) has_local_numbers: bool,
}

/// Writes a volume, and compares it with the backup. `snapshot` shows where it has data.
fn write(
    target: &Target,
    index: &Index,
    new: (&Disk, &Files),
    (name, volume): (&str, &mut Client),
    snapshot: Option<&str>,
    admit: &mut dyn FnMut(u64) -> Result<()>,
    caller: &Caller,
) -> Result<()> {
    let size = volume.capacity();
    let used = snapshot.and_then(|snapshot| target.changes(name, snapshot, None).ok());
    let unknown = used.map_or_else(
        || overwrite::everything(size),
        |used| {
            used.pieces
                .iter()
                .chain(&new.0.pieces)
                .map(|&piece| (piece, u16::MAX))
                .collect()
        },
    );
    let local = Local {
        size,
        equals: None,
        unknown: unknown.clone(),
    };
    overwrite::run(index, new, local, volume, &mut Traffic::default(), admit, caller)?;
    overwrite::read_back(index, new, unknown, volume, caller)
}

/// Repeats a step that fails while a node has not noticed that a client is gone, or during an election.
fn insist<T>(step: impl Fn() -> Result<T>) -> Result<T> {
    let end = Instant::now() + STEP_TIMEOUT;
    loop {
        match step() {
            Err(_) if Instant::now() < end => std::thread::sleep(STEP_TIMEOUT / 100),
            outcome => return outcome,
        }
    }
}

/// Returns the volumes that were written. `is_whole`: `disks` are all that the backup has.
pub(super) fn run(
    target: &Target,
    (index, files): (&Index, &Files),
    (disks, is_whole): (&[Disk], bool),
    (name, kin, force): (&str, Kin, bool),
    caller: &Caller,
) -> Result<Vec<String>> {
    let client = target.cluster()?;
    let (detail, writable) = (client.vm(name)?, target.snapshots(Kind::Vm, name)?.volumes);
    let (vm, now) = (detail.summary, spec_of(&detail.definition)?);
    let then = VmSpec::parse_unplaced(&String::from_utf8(index.read(files, DEFINITION)?)?)?;
    check_vm(&vm, &then, &now)?;
    // The numbers of volumes are never used again, so they tell what a backup without an ancestry is of.
    let statuses = target.volumes()?;
    let is_of_its_volume = |disk: &Disk| {
        writable.contains(&disk.name)
            && statuses
                .iter()
                .any(|one| (&one.name, one.number) == (&disk.name, disk.source.volume))
    };
    if !(kin.is_its_own || kin.is_from_here && disks.iter().any(is_of_its_volume)) {
        let risk = format!(
            "VM {name} does not descend from this backup: it is of another site's copy, or of another VM"
        );
        ensure!(
            force,
            "{risk}. Restore it as a new VM with --name, or add --force"
        );
        caller.warn(risk);
    }
    let boots = |spec: &VmSpec| {
        (
            spec.boot.uefi,
            spec.boot.secure,
            spec.volumes.first().map(|disk| disk.bus),
        )
    };
    caller.warn_if((boots(&then) != boots(&now)).then(|| format!("VM {name} had another firmware or disk bus at the time of the backup: if it does not boot, change that back")));
    let copied = disks.iter().filter(|disk| !then.cdroms.contains(&disk.name));
    let sizes = pair(copied, &vm, &statuses, &writable, kin)?;
    let written = Vec::from_iter(sizes.iter().map(|(_, volume, _)| (*volume).clone()));
    ensure!(
        !written.is_empty(),
        "the backup has no disk of VM {name} that can be written"
    );
    for volume in writable
        .iter()
        .filter(|volume| !written.contains(volume) && !now.cdroms.contains(volume))
    {
        if let Some(snapshot) = &vm.restoring {
            bail!(
                "an unfinished restore may have partly written volume {volume}, which this one leaves out: go back first, with `unibody snapshot restore {name} {snapshot}`"
            );
        }
        caller.warn_if(is_whole.then(|| format!("volume {volume} is not in the backup, and stays as it is")));
    }
    // Connecting may grow a volume, which cannot be undone, so it follows the checks.
    let mut volumes = Vec::new();
    for (disk, local, size) in sizes {
        volumes.push((disk, local, overwrite::connect(target, local, disk.size, size)?));
    }
    let mut brake = Brake::new(
        || insist(|| Ok(target.disks_and_volumes()?.0)),
        vm.restoring.is_none(),
    )?;
    let generation = RandomState::new().hash_one(name);
    let snapshot = vm
        .restoring
        .clone()
        .unwrap_or_else(|| format!("before-restore-{:04x}", generation as u16));
    if vm.restoring.is_none() {
        let taken = target.take_snapshot(Kind::Vm, name, &snapshot, Some(SNAPSHOT_DAYS * 24 * 3600));
        taken.context("what the VM has now can not be kept, so nothing was written")?;
    }
    client.mark_restore(
        name,
        &RestoreStep {
            generation,
            snapshot: Some(snapshot.clone()),
            volumes: written.clone(),
        },
    )?;
    let outcome = volumes.iter_mut().try_for_each(|(disk, local, volume)| {
        // A volume that has lost records may be unreadable where it has no data.
        let is_damaged = statuses
            .iter()
            .any(|one| one.name == **local && one.damage.is_some());
        let written = write(
            target,
            index,
            (disk, files),
            (local, volume),
            (vm.restoring.is_none() && !is_damaged).then_some(&snapshot),
            &mut |bytes| brake.admit(bytes),
            caller,
        );
        written.map_err(|error| space::explain(target, local, error))
    });
    if let Err(error) = outcome {
        drop(volumes);
        return Err(error.context(match insist(|| target.restore_snapshot(Kind::Vm, name, &snapshot, true)) {
            Ok(_) => format!("VM {name} is as it was before the restore"),
            Err(why) => format!("VM {name} is partly restored, and does not start until the restore is repeated (undoing it has failed: {why:#})"),
        }));
    }
    end_restore(client, name, generation)?;
    caller.warn(format!(
        "the snapshot {snapshot} has what VM {name} had before, for {SNAPSHOT_DAYS} days"
    ));
    Ok(written)
}

/// Lets the VM start again.
fn end_restore(client: &unibody_client::Client, name: &str, generation: u64) -> Result<()> {
    insist(|| {
        client.mark_restore(
            name,
            &RestoreStep {
                generation,
                snapshot: None,
                volumes: Vec::new(),
            },
        )
    })
    .with_context(|| {
        format!("the backup is written, but VM {name} does not start until the restore is repeated")
    })
}

/// Finds the writable volume of the VM for each disk of the backup. Returns the disks with the names and sizes of their volumes.
fn pair<'a>(
    disks: impl Iterator<Item = &'a Disk>,
    vm: &VmSummary,
    statuses: &'a [VolumeStatus],
    writable: &[String],
    kin: Kin,
) -> Result<Vec<(&'a Disk, &'a String, u64)>> {
    let name = &vm.name;
    let mut sizes: Vec<(&Disk, &String, u64)> = Vec::new();
    for disk in disks {
        // The volume may have been renamed since.
        let own = || statuses.iter().filter(|one| vm.volumes.contains(&one.name));
        let found = own().find(|one| kin.has_local_numbers && one.number == disk.source.volume);
        let Some(status) = found.or_else(|| own().find(|one| one.name == disk.name)) else {
            bail!(
                "VM {name} does not have the backup's volume {}: add a volume of that name to it, or restore the backup as a new VM",
                disk.name
            );
        };
        if let Some((other, ..)) = sizes.iter().find(|(_, volume, _)| **volume == status.name) {
            bail!(
                "both {} and {} of the backup would be written to volume {}: give that its earlier name with `unibody volume rename`, or restore the backup as a new VM",
                other.name,
                disk.name,
                status.name
            );
        }
        if writable.contains(&status.name) {
            sizes.push((disk, &status.name, status.size));
        }
    }
    Ok(sizes)
}

/// Refuses a VM that is in use, or is not the one of the backup. `then` and `now` are its definitions.
fn check_vm(vm: &VmSummary, then: &VmSpec, now: &VmSpec) -> Result<()> {
    let name = &vm.name;
    ensure!(
        !vm.protected,
        "VM {name} is protected: end that first, with `unibody vm set {name} --protect off`"
    );
    ensure!(
        vm.state == "stopped",
        "VM {name} is not stopped: stop it first, with `unibody vm stop {name}`"
    );
    ensure!(
        then.machine.uuid.is_none() || then.machine.uuid == now.machine.uuid,
        "the backup is of another VM than the present {name}, since their UUIDs differ: restore it as a new VM"
    );
    Ok(())
}
