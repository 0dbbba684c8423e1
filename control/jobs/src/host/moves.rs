//! Sends and receives running VMs, with their CD-ROMs and UEFI variables.
//!
//! A guest keeps its run of the UEFI variables on the target, where QEMU writes their file when the guest goes on. Nothing is
//! saved during a move, and the machine on which the guest does not go on deletes its file.

use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use unibody_client::text::chain;
use unibody_client::vm_host::{Progress, VmHost, VmMover, VmNeeds, VmNic};
use unibody_vmm_adapter::VmmError;
use unibody_vmm_adapter::migration::{self, Copying, Frozen};

use super::definition::Definition;
use super::services::{Run, note_file};
use super::{Host, lock, place, socket_of};

/// The first line of an offer. The disk for cloud-init follows it.
#[derive(Serialize, Deserialize)]
struct Offer {
    vm: migration::Offer,
    /// The run of the UEFI variables.
    run: u64,
}

fn remove(path: &Path) -> Result<(), String> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(format!("{} can not be removed: {error}", path.display()))
        }
        _ => Ok(()),
    }
}

impl Host {
    /// Does a step in which a guest may lose its VMM, or get a new one.
    fn step<T>(
        &self,
        name: &str,
        step: impl FnOnce(&mut Option<Frozen>) -> Result<T, VmmError>,
    ) -> Result<T, String> {
        // Without the specification a new VMM could not be started, so there is none that would need it.
        let (before, spec) = (self.pid(name), self.root.spec(name).ok());
        let mut frozen = lock(&self.frozen).remove(name);
        let outcome = step(&mut frozen);
        lock(&self.frozen).extend(frozen.map(|frozen| (name.to_owned(), frozen)));
        if let Some(pid) = self.pid(name).filter(|pid| Some(*pid) != before)
            && let Some(spec) = spec.or_else(|| self.root.spec(name).ok())
        {
            self.enter_scope(&spec, pid);
        }
        outcome.map_err(|error| chain(&error))
    }
}

impl VmMover for Host {
    fn inspect(&self, name: &str) -> Result<(VmNeeds, Vec<String>), String> {
        migration::check_runs(&self.root, name).map_err(|error| chain(&error))?;
        let spec = self.spec(name)?;
        self.check_copy(&spec)?;
        let disks = spec.volumes.iter().map(|volume| volume.name.clone()).collect();
        Ok((Definition { vmm: None, spec }.to_json()?.0, disks))
    }

    fn begin(&self, name: &str, note: &[u8]) -> Result<(), String> {
        self.root.create(name).map_err(|error| chain(&error))?;
        let file = note_file(&self.root, name);
        let new = file.with_extension("new");
        let written = std::fs::write(&new, note).and_then(|()| std::fs::rename(&new, &file));
        written.map_err(|error| format!("{} can not be written: {error}", file.display()))
    }

    fn note(&self, name: &str) -> Option<Vec<u8>> {
        std::fs::read(note_file(&self.root, name)).ok()
    }

    fn offer(&self, name: &str) -> Result<Vec<u8>, String> {
        let offer = Offer {
            run: self.services.run(name).map_err(|error| chain(&*error))?,
            vm: self.step(name, |frozen| migration::offer(&self.root, name, frozen))?,
        };
        let line = serde_json::to_vec(&offer).map_err(|error| error.to_string())?;
        Ok([line, offer.vm.seed].join(&b'\n'))
    }

    fn send(
        &self,
        name: &str,
        to: &mut dyn Write,
        may_slow: bool,
        progress: &Progress,
    ) -> Result<(), String> {
        let spec = self.spec(name)?;
        let _booking = self.book_copy(&spec);
        // Another guest may have started since `inspect`.
        self.check_copy(&spec)?;
        let copying = Copying {
            may_slow,
            left: &progress.left,
            stopped: &progress.stopped,
        };
        self.step(name, |frozen| {
            migration::send(&self.root, name, to, &copying, frozen)
        })
    }

    fn receive(
        &self,
        name: &str,
        offer: &[u8],
        volumes: &[(String, PathBuf)],
        nics: &[VmNic],
        from: &mut dyn Read,
    ) -> Result<(), String> {
        let mut parts = offer.splitn(2, |byte| *byte == b'\n');
        let Offer { mut vm, run } =
            serde_json::from_slice(parts.next().unwrap_or_default()).map_err(|error| {
                format!(
                    "the description of the VM can not be read ({error}): run the same version on both nodes"
                )
            })?;
        (vm.seed, vm.spec.name) = (parts.next().unwrap_or_default().to_vec(), name.to_owned());
        place(&mut vm.spec, volumes, nics)?;
        remove(&self.root.uefi_variables(name))?;
        remove(&self.notices_file(name))?;
        self.admit(&vm.spec)?;
        let _booking = self.book_copy(&vm.spec);
        let load = || {
            Ok(migration::receive(&self.root, &vm, from, &|pid| {
                self.enter_scope(&vm.spec, pid)
            })?)
        };
        let loaded = self.services.start(
            &vm.spec,
            |volume| socket_of(volumes, volume),
            Run::Moved(run),
            load,
        );
        loaded.map_err(|error| chain(&*error))
    }

    fn go_on(&self, name: &str) -> Result<(), String> {
        self.step(name, |frozen| migration::go_on(&self.root, name, frozen.take()))
    }

    fn end(&self, name: &str, ran_here_last: bool) -> Result<(), String> {
        lock(&self.frozen).remove(name);
        if !ran_here_last {
            self.release_memory(name);
            remove(&self.root.uefi_variables(name))?;
        }
        remove(&note_file(&self.root, name))
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }
}
