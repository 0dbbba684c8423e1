//! What the node does for a VM while it runs: it serves the SATA drives, and saves the UEFI variables and the TPM.
//!
//! The VMM outlives the node's process. So `services.json` in the VM's runtime directory tells the next process what to
//! resume. Until then requests to drives wait, and so do changes of the variables and of the TPM.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use unibody_client::variables::{Job, Kind, NO_RUN, Step, is_same_lineage, new_run};
use unibody_vmm_adapter::{VmSpec, boot_id};

use super::drives::{Medium, Server};
use super::node::{Node, lock, volume_of};
use super::saver::Saver;
use super::watcher::Savers;
use super::worker;
use crate::vm_host::not_served;

/// The runs of the UEFI variables and of the TPM.
pub(super) type Runs = (u64, u64);

/// The content of `services.json`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Plan {
    /// The machine's boot. After a power loss the local files may be incomplete.
    boot: String,
    /// The sockets of the volumes that are CD-ROMs. That of an ejected one is empty.
    cdroms: Vec<PathBuf>,
    /// The sockets and instances of the SATA disks.
    disks: Vec<(PathBuf, u128)>,
    /// The socket of the volume with the UEFI variables, and the VM's run.
    variables: Option<(PathBuf, u64)>,
    /// The socket of the volume with the TPM's state, and the VM's run.
    tpm: Option<(PathBuf, u64)>,
    /// The VM has ended, and these volumes have all that the local files have.
    is_saved: bool,
}

/// The threads for one VM. They end when this is dropped.
#[derive(Default)]
struct Threads {
    /// The VM is being started, so it may have no process yet.
    is_starting: bool,
    drives: Vec<Server>,
    savers: Vec<Arc<Saver>>,
}

/// The services for all VMs of a node.
pub(super) struct Services {
    node: Arc<Node>,
    vms: Mutex<BTreeMap<String, Threads>>,
    /// The VMs whose end this process has seen.
    ended: Mutex<BTreeSet<String>>,
    savers: Savers,
}

impl Services {
    pub(super) fn new(node: Arc<Node>) -> Self {
        Services {
            node,
            vms: Mutex::default(),
            ended: Mutex::default(),
            savers: Savers::default(),
        }
    }

    fn plan(&self, name: &str) -> Result<Plan> {
        match std::fs::read(self.node.file(name, "services.json")) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Plan::default()),
            read => Ok(serde_json::from_slice(&read?)?),
        }
    }

    fn write_plan(&self, name: &str, plan: &Plan) -> Result<()> {
        let [new, file] = ["services.new", "services.json"].map(|file| self.node.file(name, file));
        let written =
            std::fs::write(&new, serde_json::to_vec(plan)?).and_then(|()| std::fs::rename(new, &file));
        written.with_context(|| format!("{} can not be written", file.display()))
    }

    /// Starts the services of a VM that does not run, and then the VM by `start`. `socket` finds the socket of a volume. A guest
    /// that comes from another machine has `runs`.
    pub(super) fn start<T>(
        &self,
        spec: &VmSpec,
        socket: impl Fn(&String) -> Result<PathBuf>,
        runs: Option<Runs>,
        start: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let name = &spec.name;
        let former = lock(&self.vms).insert(
            name.clone(),
            Threads {
                is_starting: true,
                ..Threads::default()
            },
        );
        former
            .into_iter()
            .flat_map(|former| former.savers)
            .for_each(|saver| saver.abandon());
        let threads = self
            .prepare(spec, socket, runs)
            .and_then(|plan| self.spawn(name, plan));
        let outcome =
            threads.and_then(
                |threads| match (start(), threads.drives.iter().find_map(Server::trouble)) {
                    (Err(error), Some(cause)) => Err(error.context(cause)),
                    (started, _) => Ok((started?, threads)),
                },
            );
        let mut vms = lock(&self.vms);
        vms.remove(name);
        // The files of a start that has failed are not saved.
        lock(&self.ended).insert(name.clone());
        let (started, threads) = outcome?;
        vms.insert(name.clone(), threads);
        Ok(started)
    }

    /// Serves a volume as a CD-ROM of a running VM. Returns the index of its socket.
    pub(super) fn insert(&self, name: &str, volume: PathBuf) -> Result<usize> {
        self.eject(name, volume_of(&volume))?;
        self.resume(name)?;
        let (mut vms, mut plan) = (lock(&self.vms), self.plan(name)?);
        let index = plan
            .cdroms
            .iter()
            .take_while(|socket| !socket.as_os_str().is_empty())
            .count();
        plan.cdroms
            .resize(plan.cdroms.len().max(index + 1), PathBuf::new());
        plan.cdroms[index].clone_from(&volume);
        self.write_plan(name, &plan)?;
        let server = Server::start(
            &self.node,
            name,
            &self.node.root.cdrom_socket(name, index),
            volume,
            Medium::Cdrom,
        )?;
        vms.get_mut(name).context("the VM has ended")?.drives.push(server);
        Ok(index)
    }

    /// Stops serving a volume as a CD-ROM, since another VM may get it.
    pub(super) fn eject(&self, name: &str, volume: &str) -> Result<()> {
        let (mut vms, mut plan) = (lock(&self.vms), self.plan(name)?);
        let Some(socket) = plan.cdroms.iter_mut().find(|socket| volume_of(socket) == volume) else {
            return Ok(());
        };
        socket.clear();
        if let Some(threads) = vms.get_mut(name) {
            threads.drives.retain(|drive| drive.volume() != volume);
        }
        self.write_plan(name, &plan)
    }

    /// A volume has a new export.
    pub(super) fn reconnect(&self, name: &str, volume: &str) {
        let vms = lock(&self.vms);
        let drives = vms.get(name).into_iter().flat_map(|threads| &threads.drives);
        drives
            .filter(|drive| drive.volume() == volume)
            .for_each(Server::end_worker);
    }

    /// Refuses a VM with a SATA disk that is not served as its guest knows it. QEMU would hang if it were to stop that guest.
    pub(super) fn check_disks(&self, name: &str) -> Result<()> {
        if let Some(why) = lock(&self.vms)
            .get(name)
            .and_then(|threads| threads.drives.iter().find_map(Server::trouble))
        {
            anyhow::bail!(why);
        }
        for (socket, instance) in self.plan(name)?.disks {
            anyhow::ensure!(
                self.node.instance(volume_of(&socket)) == Some(instance),
                not_served(volume_of(&socket))
            );
        }
        Ok(())
    }

    pub(super) fn runs(&self, name: &str) -> Result<Runs> {
        let plan = self.plan(name)?;
        Ok([plan.variables, plan.tpm]
            .map(|kept| kept.map_or(NO_RUN, |(_, run)| run))
            .into())
    }

    pub(super) fn savers(&self, name: &str) -> Vec<Arc<Saver>> {
        lock(&self.vms)
            .get(name)
            .map(|threads| threads.savers.clone())
            .unwrap_or_default()
    }

    /// Says whether the VM is moving off this machine.
    pub(super) fn set_source(&self, name: &str, is_source: bool) {
        self.savers(name)
            .iter()
            .for_each(|saver| saver.is_source.store(is_source, Ordering::Relaxed));
    }

    /// Whether a guest waits for a save. Its VMM may not answer meanwhile.
    pub(super) fn holds_guest(&self, name: &str) -> bool {
        self.savers(name).iter().any(|saver| saver.held_for().is_some())
    }

    /// A drive that is not served, or a file that is not saved.
    pub(super) fn trouble(&self, name: &str) -> Option<String> {
        let vms = lock(&self.vms);
        let Threads { drives, savers, .. } = vms.get(name)?;
        drives
            .iter()
            .find_map(Server::trouble)
            .or_else(|| savers.iter().find_map(|saver| saver.trouble()))
    }

    /// Whether [`Services::start`] is in progress for a VM.
    pub(super) fn is_starting(&self, name: &str) -> bool {
        lock(&self.vms)
            .get(name)
            .is_some_and(|threads| threads.is_starting)
    }

    fn job(&self, name: &str, kind: Kind, (volume, run): (PathBuf, u64), step: Step) -> Job {
        let root = &self.node.root;
        let file = if kind == Kind::Tpm {
            root.tpm_state(name)
        } else {
            root.uefi_variables(name)
        };
        Job {
            volume,
            file,
            kind,
            run,
            step,
        }
    }

    /// Begins a run of variables, and fetches them unless the local file is newer.
    fn fetch(&self, name: &str, kind: Kind, socket: PathBuf) -> Result<(PathBuf, u64)> {
        let (volume, boot) = (volume_of(&socket), boot_id()?);
        let lineage = self
            .node
            .volumes
            .get()
            .and_then(|volumes| volumes.lineage(name, volume));
        let lineage = lineage.with_context(|| not_served(volume))?;
        let file_run = self.plan(name).ok().and_then(|last| {
            match if kind == Kind::Tpm {
                last.tpm
            } else {
                last.variables
            } {
                Some((_, run)) => {
                    (!last.is_saved && last.boot == boot && is_same_lineage(run, lineage)).then_some(run)
                }
                None => (kind == Kind::Uefi).then_some(NO_RUN),
            }
        });
        if kind == Kind::Tpm {
            self.node.root.prepare_tpm(name, file_run.is_some())?;
        }
        let job = self.job(
            name,
            kind,
            (socket.clone(), new_run(lineage)),
            Step::Restore { file_run },
        );
        worker::copy_variables(&job, &worker::Lifeline::default())
            .with_context(|| format!("the {} can not be read from volume {volume}", kind.words()))?;
        Ok((job.volume, job.run))
    }

    /// Fetches the variables and writes the plan.
    fn prepare(
        &self,
        spec: &VmSpec,
        socket: impl Fn(&String) -> Result<PathBuf>,
        runs: Option<Runs>,
    ) -> Result<Plan> {
        let (name, boot) = (&spec.name, &spec.boot);
        self.node.root.create(name)?;
        let begin = |volume: &String, kind| match (runs, kind) {
            (None, _) => self.fetch(name, kind, socket(volume)?),
            (Some((_, run)), Kind::Tpm) => {
                self.node.root.prepare_tpm(name, false)?;
                Ok((socket(volume)?, run))
            }
            (Some((run, _)), _) => Ok((socket(volume)?, run)),
        };
        let instance = |volume: &str| self.node.instance(volume).with_context(|| not_served(volume));
        let uefi = if boot.secure { Kind::Secure } else { Kind::Uefi };
        let plan = Plan {
            boot: boot_id()?,
            cdroms: spec.cdroms.iter().map(&socket).collect::<Result<_>>()?,
            disks: spec
                .sata_disks()
                .map(|disk| Ok((disk.socket.clone(), instance(&disk.name)?)))
                .collect::<Result<_>>()?,
            variables: boot
                .variables
                .as_ref()
                .map(|volume| begin(volume, uefi))
                .transpose()?,
            tpm: boot
                .tpm
                .as_ref()
                .map(|volume| begin(volume, Kind::Tpm))
                .transpose()?,
            is_saved: false,
        };
        self.write_plan(name, &plan).map(|()| plan)
    }

    fn spawn(&self, name: &str, plan: Plan) -> Result<Threads> {
        let (node, mut threads) = (&self.node, Threads::default());
        for (index, volume) in plan
            .cdroms
            .into_iter()
            .enumerate()
            .filter(|(_, volume)| !volume.as_os_str().is_empty())
        {
            threads.drives.push(Server::start(
                node,
                name,
                &node.root.cdrom_socket(name, index),
                volume,
                Medium::Cdrom,
            )?);
        }
        for (index, (volume, instance)) in plan.disks.into_iter().enumerate() {
            threads.drives.push(Server::start(
                node,
                name,
                &node.root.sata_socket(name, index),
                volume,
                Medium::Disk(instance),
            )?);
        }
        for (kind, kept) in [(Kind::Uefi, plan.variables), (Kind::Tpm, plan.tpm)] {
            let Some(kept) = kept else { continue };
            let job = self.job(name, kind, kept, Step::Save);
            let volume = job.volume.clone();
            let saver = self.savers.add(node, name, job)?;
            if kind == Kind::Uefi {
                let (socket, flash) = (node.root.uefi_socket(name), Medium::Flash(Arc::clone(&saver)));
                threads
                    .drives
                    .push(Server::start(node, name, &socket, volume, flash)?);
            }
            threads.savers.push(saver);
        }
        Ok(threads)
    }

    /// Resumes the services of a running VM that an earlier process of the node has started.
    pub(super) fn resume(&self, name: &str) -> Result<()> {
        let mut vms = lock(&self.vms);
        if !vms.contains_key(name) {
            vms.insert(name.to_owned(), self.spawn(name, self.plan(name)?)?);
        }
        Ok(())
    }

    /// The savers of a VM that has ended while no process of the node ran.
    fn left_over(&self, name: &str) -> Option<Threads> {
        let plan = self
            .plan(name)
            .ok()
            .filter(|plan| !plan.is_saved && boot_id().is_ok_and(|boot| boot == plan.boot))?;
        self.spawn(
            name,
            Plan {
                cdroms: Vec::new(),
                disks: Vec::new(),
                ..plan
            },
        )
        .ok()
    }

    /// Ends the services of a VM whose process has ended. Returns false while its variables are still being saved.
    pub(super) fn end(&self, name: &str) -> bool {
        let mut vms = lock(&self.vms);
        // The VM may have been started again since the caller looked.
        if vms
            .get(name)
            .map_or_else(|| lock(&self.ended).contains(name), |threads| threads.is_starting)
            || !matches!(self.node.root.running(name), Ok(None))
        {
            return true;
        }
        let is_late = !vms.contains_key(name);
        let threads = vms
            .entry(name.to_owned())
            .or_insert_with(|| self.left_over(name).unwrap_or_default());
        threads.drives.clear();
        let outcomes = Vec::from_iter(threads.savers.iter().map(|saver| saver.finish(is_late)));
        if outcomes.contains(&None) {
            return false;
        }
        if !outcomes.is_empty() && !outcomes.contains(&Some(false)) {
            // Without the mark, the same files are only saved again.
            self.plan(name)
                .and_then(|plan| {
                    self.write_plan(
                        name,
                        &Plan {
                            is_saved: true,
                            ..plan
                        },
                    )
                })
                .ok();
            self.node.root.remove_tpm(name);
        }
        vms.remove(name);
        lock(&self.ended).insert(name.to_owned());
        true
    }

    /// The VM was deleted.
    pub(super) fn forget(&self, name: &str) {
        self.node.root.remove_tpm(name);
        lock(&self.ended).remove(name);
    }
}
