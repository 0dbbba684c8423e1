//! Copies a running VM to a VMM on another machine, as one stream of bytes in one direction.
//!
//! Invariants:
//! * After a copy that has succeeded, neither guest runs before [`go_on`] is called for it. The caller decides which.
//! * After a copy that has failed, only the source's guest can go on.

use std::io::{Read, Write};

use crate::mover::processor::Processor;
pub use crate::mover::{Copying, DOWNTIME_MS, Frozen, Offer};
use crate::mover::{seed, unmovable};
use crate::{Accel, Mover, Phase, RuntimeRoot, VmSpec, Vmm, VmmError};

/// The adapter of a VM that runs.
fn running(root: &RuntimeRoot, name: &str) -> Result<Box<dyn Vmm>, VmmError> {
    Ok(root.vm(name).require_running()?.vmm.adapter(root.clone()))
}

fn mover(vmm: &dyn Vmm) -> Result<&dyn Mover, VmmError> {
    let why = || {
        format!(
            "{} has no live migration: stop the VM, and start it on the other node",
            vmm.name()
        )
    };
    vmm.mover().ok_or_else(|| unmovable(why()))
}

/// Whether a VM cannot move for as long as it keeps its process. This may ask the VMM.
pub fn is_impossible(vmm: &dyn Vmm, spec: &VmSpec) -> bool {
    let checked = mover(vmm).and_then(|mover| mover.check_source(spec));
    matches!(checked, Err(VmmError::Move(_)))
}

/// Describes a running VM, and makes it ready to be sent. That may give it a new process.
///
/// # Errors
/// The VM cannot be moved. Call [`go_on`] then.
pub fn offer(root: &RuntimeRoot, name: &str, frozen: &mut Option<Frozen>) -> Result<Offer, VmmError> {
    let (vmm, spec, dir) = (running(root, name)?, root.spec(name)?, root.vm(name));
    let accel = dir.require_running()?.accel;
    let hardware = mover(&*vmm)?.offer(&spec, accel, frozen)?;
    let processor = (accel == Accel::Kvm && spec.cpu_model().is_none()).then(Processor::here);
    Ok(Offer {
        seed: seed(&dir, &spec)?,
        spec,
        vmm: vmm.name(),
        file: vmm.profile().file().cloned(),
        accel,
        hardware,
        processor,
    })
}

/// Refuses a VM that cannot move, or whose guest does not run: [`go_on`] would start it.
///
/// # Errors
/// The reason, and what to do.
pub fn check_runs(root: &RuntimeRoot, name: &str) -> Result<(), VmmError> {
    let vmm = running(root, name)?;
    mover(&*vmm)?.check_source(&root.spec(name)?)?;
    if let Some(volume) = root.leaving(name).pop() {
        return Err(unmovable(VmmError::NotReleased { volume }));
    }
    match vmm.status(name)?.phase {
        Phase::Running => Ok(()),
        Phase::Paused => Err(unmovable(format!(
            "it is paused: `unibody vm resume {name}` lets it run"
        ))),
        Phase::Asleep => Err(unmovable("its guest is suspended: wake it first")),
        _ => Err(unmovable("its guest does not run")),
    }
}

/// Sends a VM. An error of `to` ends the copy. If the VMM has had to be killed, `frozen` has the guest.
///
/// # Errors
/// The copy is not complete. Call [`go_on`] then.
pub fn send(
    root: &RuntimeRoot,
    name: &str,
    to: &mut dyn Write,
    copying: &Copying<'_>,
    frozen: &mut Option<Frozen>,
) -> Result<(), VmmError> {
    mover(&*running(root, name)?)?.send(name, to, copying, frozen)
}

/// Starts a VMM that loads a VM, and leaves it paused. `from` is first read when the VMM is ready. `on_start` gets the
/// process id before that.
///
/// # Errors
/// The VM is not loaded. No process is left.
pub fn receive(
    root: &RuntimeRoot,
    offer: &Offer,
    from: &mut dyn Read,
    on_start: &dyn Fn(u32),
) -> Result<(), VmmError> {
    offer.spec.check()?;
    let vmm = root.vmm(&offer.vmm)?;
    if vmm.profile().file() != offer.file.as_ref() {
        return Err(unmovable(format!(
            "its {}.toml differs from the one with which the VM was started: make them equal, or reboot the VM",
            offer.vmm
        )));
    }
    vmm.check(&offer.spec)?;
    if let Some(why) = offer
        .processor
        .as_ref()
        .and_then(|seen| seen.misfit(&Processor::here()))
    {
        return Err(unmovable(why));
    }
    mover(&*vmm)?.receive(offer, from, on_start)
}

/// Lets the guest of a source or target run, wherever its copy has ended. Its volumes must be served.
///
/// # Errors
/// The guest is lost.
pub fn go_on(root: &RuntimeRoot, name: &str, frozen: Option<Frozen>) -> Result<(), VmmError> {
    frozen.map_or(Ok(()), |Frozen(revive)| revive())?;
    mover(&*running(root, name)?)?.go_on(name)
}
