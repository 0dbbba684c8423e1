//! What the node does for a VM while it runs: it serves the CD-ROMs and saves the UEFI variables.
//!
//! The VMM outlives the node's process. So `services.json` in the VM's runtime directory tells the next process what to
//! resume. Until then reads of CD-ROMs wait, and changed variables stay in their local file.

use std::collections::BTreeMap;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::Builder;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use unibody_vmm_adapter::{RuntimeRoot, VmSpec, boot_id};

use super::saver::{Saver, Savers};
use super::variables::{Job, NO_RUN, Step, is_same_instance};
use super::worker;

/// Pause after a failure.
const PAUSE: Duration = Duration::from_secs(1);

/// The file that exists while a VM moves from or to this machine.
pub(super) fn note_file(root: &RuntimeRoot, name: &str) -> PathBuf {
    root.path().join(name).join("move.json")
}

/// The run of the UEFI variables with which a VMM starts.
#[derive(Clone, Copy)]
pub(super) enum Run {
    /// The guest boots.
    New(u64),
    /// The guest comes from another machine.
    Moved(u64),
}

/// The content of `services.json`.
#[derive(Default, Serialize, Deserialize)]
struct Plan {
    /// The machine's boot. After a power loss the local file of variables may be incomplete.
    boot: String,
    /// The sockets of the volumes that are CD-ROMs. That of an ejected one is empty.
    cdroms: Vec<PathBuf>,
    /// The socket of the volume with the UEFI variables, and the VM's run.
    variables: Option<(PathBuf, u64)>,
}

/// The threads for one VM. They end when this is dropped.
#[derive(Default)]
struct Threads {
    /// The VM is being started, so it may have no process yet.
    is_starting: bool,
    /// By the number of the drive.
    cdroms: BTreeMap<usize, CdromServer>,
    saver: Option<Saver>,
}

/// The services for all VMs of a node.
pub(super) struct Services {
    root: RuntimeRoot,
    vms: Mutex<BTreeMap<String, Threads>>,
    savers: Savers,
}

impl Services {
    pub(super) fn new(root: RuntimeRoot) -> Self {
        Services {
            root,
            vms: Mutex::default(),
            savers: Savers::default(),
        }
    }

    fn vms(&self) -> MutexGuard<'_, BTreeMap<String, Threads>> {
        self.vms.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn plan_file(&self, name: &str) -> PathBuf {
        self.root.path().join(name).join("services.json")
    }

    fn plan(&self, name: &str) -> Result<Plan> {
        match std::fs::read(self.plan_file(name)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Plan::default()),
            read => Ok(serde_json::from_slice(&read?)?),
        }
    }

    /// Starts the services of a VM that does not run, and then the VM by `start`. `socket` finds the socket of a volume.
    pub(super) fn start<T>(
        &self,
        spec: &VmSpec,
        socket: impl Fn(&String) -> Result<PathBuf>,
        run: Run,
        start: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let name = &spec.name;
        let starting = Threads {
            is_starting: true,
            ..Threads::default()
        };
        let former = self.vms().insert(name.clone(), starting);
        if let Some(saver) = former.and_then(|former| former.saver) {
            saver.wait();
        }
        let threads = self.prepare(spec, socket, run).and_then(|()| self.spawn(name));
        let outcome = threads.and_then(|threads| Ok((start()?, threads)));
        let mut vms = self.vms();
        vms.remove(name);
        let (started, threads) = outcome?;
        vms.insert(name.clone(), threads);
        Ok(started)
    }

    /// Stops serving a volume as a CD-ROM, since another VM may get it.
    pub(super) fn eject(&self, name: &str, volume: &str) -> Result<()> {
        let (mut vms, mut plan, file) = (self.vms(), self.plan(name)?, self.plan_file(name));
        let Some(drive) = plan
            .cdroms
            .iter()
            .position(|socket| socket.file_stem() == Some(volume.as_ref()))
        else {
            return Ok(());
        };
        plan.cdroms[drive].clear();
        if let Some(threads) = vms.get_mut(name) {
            threads.cdroms.remove(&drive);
        }
        std::fs::write(file.with_extension("new"), serde_json::to_vec(&plan)?)?;
        Ok(std::fs::rename(file.with_extension("new"), file)?)
    }

    /// The run of a VM's UEFI variables.
    pub(super) fn run(&self, name: &str) -> Result<u64> {
        Ok(self.plan(name)?.variables.map_or(NO_RUN, |(_, run)| run))
    }

    /// Whether [`Services::start`] is in progress for a VM.
    pub(super) fn is_starting(&self, name: &str) -> bool {
        self.vms().get(name).is_some_and(|threads| threads.is_starting)
    }

    /// Fetches the UEFI variables and writes the plan.
    fn prepare(&self, spec: &VmSpec, socket: impl Fn(&String) -> Result<PathBuf>, run: Run) -> Result<()> {
        let name = &spec.name;
        self.root.create(name)?;
        let mut plan = Plan {
            boot: boot_id()?,
            cdroms: spec.cdroms.iter().map(&socket).collect::<Result<_>>()?,
            variables: None,
        };
        if let (Some(volume), Run::Moved(run)) = (&spec.boot.variables, run) {
            plan.variables = Some((socket(volume)?, run));
        } else if let (Some(volume), Run::New(run)) = (&spec.boot.variables, run) {
            let file_run = self.plan(name).ok().and_then(|last| match last.variables {
                Some((_, old)) => (last.boot == plan.boot && is_same_instance(old, run)).then_some(old),
                None => Some(NO_RUN),
            });
            let job = Job {
                volume: socket(volume)?,
                file: self.root.uefi_variables(name),
                run,
                step: Step::Restore { file_run },
            };
            worker::copy_variables(&job)
                .with_context(|| format!("the UEFI variables can not be read from volume {volume}"))?;
            plan.variables = Some((job.volume, job.run));
        }
        let file = self.plan_file(name);
        std::fs::write(&file, serde_json::to_vec(&plan)?)
            .with_context(|| format!("{} can not be written", file.display()))
    }

    fn spawn(&self, name: &str) -> Result<Threads> {
        let plan = self.plan(name)?;
        let mut threads = Threads::default();
        for (index, volume) in plan.cdroms.into_iter().enumerate() {
            if volume.as_os_str().is_empty() {
                continue;
            }
            let path = self.root.cdrom_socket(name, index);
            threads
                .cdroms
                .insert(index, CdromServer::start(name.to_owned(), &path, volume)?);
            self.root.admit(name, &path)?;
        }
        if let Some((volume, run)) = plan.variables {
            let job = Job {
                volume,
                file: self.root.uefi_variables(name),
                run,
                step: Step::Save,
            };
            threads.saver = Some(self.savers.add(name, job, note_file(&self.root, name))?);
        }
        Ok(threads)
    }

    /// Resumes the services of a running VM that an earlier process of the node has started. After a failure the next
    /// call tries again. Returns whether they run.
    pub(super) fn resume(&self, name: &str) -> bool {
        let mut vms = self.vms();
        if !vms.contains_key(name) {
            match self.spawn(name) {
                Ok(threads) => drop(vms.insert(name.to_owned(), threads)),
                Err(error) => tracing::warn!(
                    vm = name,
                    "VM {name}: its CD-ROMs and UEFI variables are not served: {error:#}"
                ),
            }
        }
        vms.contains_key(name)
    }

    /// Ends the services of a VM whose process has ended. Returns false while its variables are still being saved.
    pub(super) fn end(&self, name: &str) -> bool {
        let mut vms = self.vms();
        // The VM may have been started again since the caller looked.
        let has_ended =
            |threads: &&mut Threads| !threads.is_starting && matches!(self.root.running(name), Ok(None));
        let Some(threads) = vms.get_mut(name).filter(has_ended) else {
            return true;
        };
        let is_saved = threads.saver.as_ref().is_none_or(Saver::finish);
        if is_saved {
            vms.remove(name);
        }
        is_saved
    }
}

/// Accepts QEMU's connections to one CD-ROM, until it is dropped.
struct CdromServer(Arc<UnixListener>);

impl CdromServer {
    fn start(name: String, path: &Path, volume: PathBuf) -> Result<Self> {
        // If the old socket cannot be removed, the next line reports that.
        std::fs::remove_file(path).ok();
        let listener =
            UnixListener::bind(path).with_context(|| format!("{} can not be created", path.display()))?;
        let listener = Arc::new(listener);
        let server = CdromServer(Arc::clone(&listener));
        Builder::new().name("cdrom".into()).spawn(move || {
            for client in listener.incoming() {
                let served = match client {
                    // A connection that was queued before the server was dropped.
                    Ok(_) if Arc::strong_count(&listener) == 1 => return,
                    Ok(client) => worker::serve_cdrom(&volume, client),
                    // The server was dropped.
                    Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => return,
                    Err(error) => Err(error.into()),
                };
                if let Err(error) = served {
                    tracing::warn!(
                        vm = name,
                        "VM {name}: a CD-ROM is not served at the moment: {error:#}"
                    );
                    std::thread::sleep(PAUSE);
                }
            }
        })?;
        Ok(server)
    }
}

impl Drop for CdromServer {
    fn drop(&mut self) {
        rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both).ok();
    }
}
