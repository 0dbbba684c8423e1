//! Sends and receives running VMs, with their drives, UEFI variables and TPMs.
//!
//! A guest keeps the runs of its variables on the target, where their files are written by the time it goes on. The source saves
//! them a last time while the guest is paused. The machine on which the guest does not go on deletes its files.

use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use unibody_client::definition::Definition;
use unibody_client::text::chain;
use unibody_client::vm_control::VmNeeds;
use unibody_vmm_adapter::VmmError;
use unibody_vmm_adapter::migration::{self, Copying, Frozen};

use super::{Host, lock, place, socket_of};
use crate::vm_host::{Progress, VmHost, VmMover, VmNic};

/// The first line of an offer. The disk for cloud-init follows it.
#[derive(Serialize, Deserialize)]
struct Offer {
    vm: migration::Offer,
    /// The run of the UEFI variables.
    run: u64,
    /// The run of the TPM's state.
    #[serde(default)]
    tpm_run: u64,
    /// The guest was asked to shut down, so it starts again when it does.
    #[serde(default)]
    was_asked: bool,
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
        // An unreadable specification is ignored: only a new VMM needs it, and no VMM can be started without it.
        let (before, spec) = (self.pid(name), self.root.spec(name).ok());
        let mut frozen = lock(&self.frozen).remove(name);
        let outcome = step(&mut frozen);
        lock(&self.frozen).extend(frozen.map(|frozen| (name.to_owned(), frozen)));
        if let Some(pid) = self.pid(name).filter(|pid| Some(*pid) != before)
            && let Some(spec) = spec.or_else(|| self.root.spec(name).ok())
        {
            // The guest exists, and has to go on.
            self.enter_scope(&spec, pid).ok();
        }
        outcome.map_err(|error| chain(&error))
    }
}

impl VmMover for Host {
    fn inspect(&self, name: &str) -> Result<(VmNeeds, Vec<String>), String> {
        migration::check_runs(&self.root, name).map_err(|error| chain(&error))?;
        let spec = self.spec(name)?;
        self.check_copy(&spec)?;
        self.services.check_disks(name).map_err(|error| chain(&*error))?;
        let disks = spec.virtio_disks().map(|volume| volume.name.clone()).collect();
        Ok((Definition { vmm: None, spec }.to_json()?.0, disks))
    }

    fn begin(&self, name: &str, note: &[u8]) -> Result<(), String> {
        self.root.create(name).map_err(|error| chain(&error))?;
        if self.pid(name).is_none() {
            remove(&self.agents.note(name))?;
        }
        let _thawed = self
            .agents
            .keep_thawed(name)
            .ok_or("its file systems are frozen for a snapshot: try again")?;
        let file = self.node.move_note(name);
        let new = file.with_extension("new");
        let written = std::fs::write(&new, note).and_then(|()| std::fs::rename(&new, &file));
        written.map_err(|error| format!("{} can not be written: {error}", file.display()))
    }

    fn note(&self, name: &str) -> Option<Vec<u8>> {
        std::fs::read(self.node.move_note(name)).ok()
    }

    fn offer(&self, name: &str) -> Result<Vec<u8>, String> {
        let (run, tpm_run) = self.services.runs(name).map_err(|error| chain(&*error))?;
        self.services.set_source(name, true);
        // Save now, so that little is usually left to save while the guest is paused.
        self.services
            .savers(name)
            .iter()
            .try_for_each(|saver| saver.save())?;
        let offer = Offer {
            run,
            tpm_run,
            was_asked: self.root.was_asked(name),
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
        })?;
        // The target may fail before it has saved anything.
        self.services
            .savers(name)
            .iter()
            .try_for_each(|saver| saver.save())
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
        let Offer {
            mut vm,
            run,
            tpm_run,
            was_asked,
        } = serde_json::from_slice(parts.next().unwrap_or_default()).map_err(|error| {
            format!("the description of the VM can not be read ({error}): run the same version on both nodes")
        })?;
        (vm.seed, vm.spec.name) = (parts.next().unwrap_or_default().to_vec(), name.to_owned());
        place(&mut vm.spec, volumes, nics)?;
        remove(&self.root.uefi_variables(name))?;
        remove(&self.notices_file(name))?;
        self.admit(&vm.spec)?;
        let _booking = self.book_copy(&vm.spec);
        let load = || {
            Ok(migration::receive(&self.root, &vm, from, &|pid| {
                _ = self.enter_scope(&vm.spec, pid)
            })?)
        };
        let loaded = self.services.start(
            &vm.spec,
            |volume| socket_of(volumes, volume),
            Some((run, tpm_run)),
            load,
        );
        loaded.map_err(|error| chain(&*error))?;
        match was_asked {
            true => self.root.note_request(name).map_err(|error| chain(&error)),
            false => Ok(()),
        }
    }

    fn go_on(&self, name: &str) -> Result<(), String> {
        self.step(name, |frozen| migration::go_on(&self.root, name, frozen.take()))
    }

    fn end(&self, name: &str, ran_here_last: bool) -> Result<(), String> {
        lock(&self.frozen).remove(name);
        self.services.set_source(name, false);
        if !ran_here_last {
            self.release_memory(name);
            self.root.remove_tpm(name);
            remove(&self.root.uefi_variables(name))?;
        }
        remove(&self.node.move_note(name))
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }
}
