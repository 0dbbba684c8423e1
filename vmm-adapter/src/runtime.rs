//! The runtime directories, one for each VM. They outlive the command that started the VM, so that later commands find it.
//!
//! ```text
//! <root>/<name>/lock        held (flock) by a command that changes the VM
//! <root>/<name>/vm.toml     the specification, kept up to date when volumes are added and removed
//! <root>/<name>/machine     its table `machine`, which earlier versions would refuse in vm.toml
//! <root>/<name>/state       which VMM, with a copy of its file, and the boot of the machine; then the VMM's process, as that process wrote it
//! <root>/<name>/api.sock    the VMM's API
//! <root>/<name>/vmm.log     the output of the VMM, appended
//! <root>/<name>/vmm.mark    how many bytes of that are known to report no lost volume
//! <root>/<name>/tty.sock    the guest's first serial port, under QEMU
//! <root>/<name>/tty.log     what the guest has written there, without `serial_log`, except under Cloud Hypervisor
//! <root>/<name>/seed.img    the disk from which cloud-init reads
//! <root>/<name>/guest       the built-in guest, if the VM boots that
//! <root>/<name>/uefi.vars   the guest's UEFI variables
//! <root>/<name>/vnc.sock    the guest's display
//! <root>/<name>/cdN.sock    where QEMU reads CD-ROM number N by NBD; the caller of the start serves it
//! <root>/<name>/sdN.sock    the same for SATA disk number N
//! <root>/<name>/uefi.sock   the same for uefi.vars, if the VM has a volume for them
//! <root>/<name>/media       the volumes that were put into CD-ROM drives since the start
//! <root>/<name>/qga.sock    the port of the guest agent
//! <root>/<name>/tpm         a link to the directory in memory that has the state of the TPM
//! <root>/<name>/tpm.pid     the boot of the machine, and the process of the TPM
//! <root>/<name>/mem.sock    where the VMM sends or gets the guest in a move
//! <root>/<name>/NAME.vol    a hard link to the socket of a volume, for a VMM with its own user
//! <root>/<name>/NAME.copy   a kernel, initramfs or firmware that the VMM could not read where it is
//! <root>/<name>/vmm.conf    what the translator of the VMM has written for it
//! <root>/<name>/killed      the last process of the VM that was killed
//! <root>/<name>/asked       the last process of the VM whose guest was asked to shut down
//! <root>/<name>/leaving     the volumes that the guest was asked to release
//! ```
//!
//! Invariants:
//!
//! * A process writes itself to `state` before it executes the VMM. So the next command finds every VMM that runs.
//! * A process counts as the VM's only if its id, its start time and the boot of the machine match. So a process that got the
//!   same id later is never signalled.
//! * Whatever a power loss leaves of `state` means that the VM does not run, which is true.
//!
//! No daemon supervises the VMs: the control plane decides which of them should run.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, sched_getaffinity};
use serde::{Deserialize, Serialize};

use crate::process::{POLL, Process, parse_stat};
use crate::profile::{VMM_DIR, VMM_DIR_ENV, VmmFile};
use crate::spec::{Machine, VmSpec, VolumeSpec, check_socket};
use crate::{Accel, Profile, VmmError, VmmName};

/// How long a command waits for the lock of a VM. A node takes it for moments of its own, as when it completes a removal.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Environment variable that sets the root of the runtime directories.
pub const RUNTIME_ENV: &str = "UNIBODY_RUNTIME_DIR";

/// The root of the runtime directories of this user's VMs.
#[derive(Clone, Debug)]
pub struct RuntimeRoot {
    path: PathBuf,
    /// Shared by all clones.
    gives_users: Arc<AtomicBool>,
    cores: Option<CpuSet>,
    /// The directory with the files that define VMMs.
    vmm_dir: PathBuf,
}

/// The process of a running VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmState {
    /// The VMM that runs the VM, as it was defined at the start.
    pub vmm: Profile,
    /// How guest instructions are executed.
    pub accel: Accel,
    /// The VMM's process.
    pub process: Process,
    /// How that is confined.
    pub confinement: Confinement,
}

/// How a running VMM is confined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confinement {
    /// The id of its user and group, if it has its own.
    pub user: Option<u32>,
    /// What it lacks, and why.
    pub gaps: Vec<String>,
}

/// That of a VMM whose state says nothing about it.
impl Default for Confinement {
    fn default() -> Self {
        Confinement {
            user: None,
            gaps: vec!["an older version has started it: stop it and start it again".into()],
        }
    }
}

/// The first line of the file `state`.
#[derive(Serialize, Deserialize)]
struct StateHeader {
    vmm: VmmName,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    file: Option<VmmFile>,
    accel: Accel,
    /// The id of the machine's boot. After a reboot, the ids and start times of processes repeat.
    boot: String,
    #[serde(default)]
    confinement: Confinement,
}

/// The runtime directory of one VM.
#[derive(Clone, Debug)]
pub(crate) struct VmDir {
    name: String,
    path: PathBuf,
    /// See [`RuntimeRoot::give_users`].
    pub(crate) may_have_user: bool,
    /// See [`RuntimeRoot::avoiding`].
    pub(crate) cores: Option<CpuSet>,
}

/// The lock on a VM. A command holds it while it changes the VM.
pub(crate) struct VmLock {
    _file: File,
}

impl RuntimeRoot {
    /// A root at this path. The directory is created when the first VM starts.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        RuntimeRoot {
            path: path.into(),
            gives_users: Arc::default(),
            cores: None,
            vmm_dir: std::env::var_os(VMM_DIR_ENV)
                .filter(|value| !value.is_empty())
                .map_or(VMM_DIR.into(), PathBuf::from),
        }
    }

    /// The same root, with the VMMs that the files in another directory define.
    #[cfg(test)]
    pub(crate) fn with_vmm_dir(self, vmm_dir: PathBuf) -> Self {
        RuntimeRoot { vmm_dir, ..self }
    }

    pub(crate) fn vmm_dir(&self) -> &Path {
        &self.vmm_dir
    }

    pub(crate) fn gives_users(&self) -> bool {
        self.gives_users.load(Ordering::Relaxed)
    }

    /// The same root, whose VMMs stay off these cores, unless the calling thread may use no others.
    pub fn avoiding(mut self, cores: &[usize]) -> Self {
        self.cores = sched_getaffinity(None).ok().and_then(|mut rest| {
            cores
                .iter()
                .filter(|core| **core < CpuSet::MAX_CPU)
                .for_each(|core| rest.unset(*core));
            (rest.count() > 0).then_some(rest)
        });
        self
    }

    /// `$UNIBODY_RUNTIME_DIR`, or `/run/unibody/vm` for root, or `$XDG_RUNTIME_DIR/unibody/vm` for others.
    pub fn from_env() -> Self {
        let set = |name| {
            std::env::var_os(name)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        if let Some(path) = set(RUNTIME_ENV) {
            return RuntimeRoot::new(path);
        }
        match set("XDG_RUNTIME_DIR") {
            Some(path) if !rustix::process::geteuid().is_root() => RuntimeRoot::new(path.join("unibody/vm")),
            _ => RuntimeRoot::new(PathBuf::from("/run/unibody/vm")),
        }
    }

    /// From now on each VM that starts gets a user of its own. The caller has to call [`RuntimeRoot::renew_sockets`] and
    /// [`RuntimeRoot::admit`] for as long as such a VM runs.
    pub fn give_users(&self) {
        self.gives_users.store(true, Ordering::Relaxed);
    }

    /// The path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The sorted names of all VMs that have a directory here, running or not. If the root does not exist there are none.
    ///
    /// # Errors
    /// The root cannot be read.
    pub fn names(&self) -> Result<Vec<String>, VmmError> {
        let entries = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => other.map_err(VmmError::io("reading the runtime directory", &self.path))?,
        };
        let mut names: Vec<String> = entries
            .filter_map(|entry| entry.ok())
            .filter(|entry| entry.path().join("vm.toml").exists())
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect();
        names.sort();
        Ok(names)
    }

    /// The state of the VM of this name, if its process runs.
    ///
    /// # Errors
    /// The state file exists but cannot be read.
    pub fn running(&self, name: &str) -> Result<Option<VmState>, VmmError> {
        self.vm(name).running()
    }

    /// The file with what the VM of this name has written to its serial port since its start, unless its specification names one.
    pub fn serial_log(&self, name: &str) -> PathBuf {
        self.vm(name).serial_log()
    }

    /// The VNC socket of the VM of this name. It exists if the VM has a display and runs under QEMU.
    pub fn vnc_socket(&self, name: &str) -> PathBuf {
        self.vm(name).vnc_socket()
    }

    /// The socket at which QEMU expects an NBD server for the CD-ROM with this index.
    pub fn cdrom_socket(&self, name: &str, index: usize) -> PathBuf {
        self.vm(name).cdrom_socket(index)
    }

    /// The same for the SATA disk with this index.
    pub fn sata_socket(&self, name: &str, index: usize) -> PathBuf {
        self.vm(name).sata_socket(index)
    }

    /// The same for the UEFI variables, if the VM has a volume for them.
    pub fn uefi_socket(&self, name: &str) -> PathBuf {
        self.vm(name).uefi_socket()
    }

    /// The file with the UEFI variables. A start creates it if it is missing.
    pub fn uefi_variables(&self, name: &str) -> PathBuf {
        self.vm(name).uefi_variables()
    }

    /// Identifies the last process of the VM of this name that was killed. The text changes with every kill.
    pub fn last_killed(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.vm(name).killed()).ok()
    }

    /// Creates the directory of a VM, for files and sockets that have to be there before its start.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn create(&self, name: &str) -> Result<(), VmmError> {
        self.vm(name).create()?;
        self.vm(name).create_lock()
    }

    /// The specification with which the VM of this name was started, with the volumes added and removed since.
    ///
    /// # Errors
    /// No VM of this name was ever started here, or its directory is damaged.
    pub fn spec(&self, name: &str) -> Result<VmSpec, VmmError> {
        let path = self.vm(name).path;
        let mut spec = VmSpec::load(&path.join("vm.toml"))?;
        // The file is missing, or belongs to another vm.toml, if an earlier version has written that.
        let kept = fs::read(path.join("machine")).unwrap_or_default();
        if let Ok((volumes, machine)) = serde_json::from_slice::<(Vec<VolumeSpec>, Machine)>(&kept)
            && volumes == spec.volumes
        {
            spec.machine = machine;
        }
        Ok(spec)
    }

    /// Removes all that is kept of a VM that does not run, such as its user data and what it wrote to its console.
    ///
    /// # Errors
    /// The VM runs, or a file cannot be removed.
    pub fn remove(&self, name: &str) -> Result<(), VmmError> {
        let dir = self.vm(name);
        dir.create_lock()?;
        let _lock = dir.lock()?;
        dir.require_stopped()?;
        // Without vm.toml the directory is not listed, so after a crash nobody would remove the seed.
        fs::remove_file(dir.seed()).ok();
        fs::remove_dir_all(&dir.path).map_err(VmmError::io("removing", &dir.path))
    }

    pub(crate) fn vm(&self, name: &str) -> VmDir {
        VmDir {
            name: name.to_owned(),
            path: self.path.join(name),
            may_have_user: self.gives_users(),
            cores: self.cores,
        }
    }
}

impl VmState {
    /// Parses the file `state`. `None` if it is from an earlier boot, or no process has written itself to it.
    fn parse(text: &str, boot: &str) -> Option<Self> {
        let (header, stat) = text.split_once('\n')?;
        let header: StateHeader = serde_json::from_str(header).ok()?;
        let (_, process) = parse_stat(stat)?;
        (header.boot == boot).then_some(VmState {
            vmm: Profile::of(header.vmm, header.file)?,
            accel: header.accel,
            confinement: header.confinement,
            process,
        })
    }
}

impl VmDir {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The user of the VMM, if that runs and has its own.
    pub(crate) fn user(&self) -> Result<Option<u32>, VmmError> {
        Ok(self.running()?.and_then(|state| state.confinement.user))
    }

    /// The directory as a VMM with this user names it.
    pub(crate) fn seen_by(&self, user: Option<u32>) -> VmDir {
        let path = user.map_or(self.path(), |_| Path::new(".")).to_owned();
        VmDir { path, ..self.clone() }
    }

    /// Creates the directory if it does not exist. Only this user has access, because the API socket in it controls the VM.
    pub(crate) fn create(&self) -> Result<(), VmmError> {
        check_socket("runtime directory", &self.serial_socket())?;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.path)
            .map_err(VmmError::io("creating the runtime directory", &self.path))
    }

    /// Locks the VM for a change. Fails if another command keeps it locked for [`LOCK_TIMEOUT`].
    pub(crate) fn lock(&self) -> Result<VmLock, VmmError> {
        let path = self.path.join("lock");
        if !self.path.exists() {
            return Err(VmmError::NotRunning {
                name: self.name.clone(),
            });
        }
        let file = File::options()
            .append(true)
            .open(&path)
            .map_err(VmmError::io("opening the lock", &path))?;
        let end = Instant::now() + LOCK_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(VmLock { _file: file }),
                Err(TryLockError::WouldBlock) if Instant::now() < end => std::thread::sleep(POLL),
                Err(TryLockError::WouldBlock) => {
                    return Err(VmmError::Busy {
                        name: self.name.clone(),
                        lock: path,
                    });
                }
                Err(TryLockError::Error(error)) => return Err(VmmError::io("taking the lock", path)(error)),
            }
        }
    }

    /// Creates the lock file, without locking it.
    pub(crate) fn create_lock(&self) -> Result<(), VmmError> {
        let path = self.path.join("lock");
        let open = File::options().create(true).append(true).mode(0o600).open(&path);
        open.map(drop).map_err(VmmError::io("creating the lock", path))
    }

    pub(crate) fn api_socket(&self) -> PathBuf {
        self.path.join("api.sock")
    }

    /// The file that Cloud Hypervisor locks.
    pub(crate) fn api_lock(&self) -> PathBuf {
        self.path.join("api.sock.lock")
    }

    /// The socket of the guest's first serial port. It serves one program at a time.
    pub(crate) fn serial_socket(&self) -> PathBuf {
        // The name is no longer than the API socket's, so it fits the limit on socket paths wherever the API socket did.
        self.path.join("tty.sock")
    }

    pub(crate) fn serial_log(&self) -> PathBuf {
        self.path.join("tty.log")
    }

    pub(crate) fn vnc_socket(&self) -> PathBuf {
        self.path.join("vnc.sock")
    }

    pub(crate) fn cdrom_socket(&self, index: usize) -> PathBuf {
        self.path.join(format!("cd{index}.sock"))
    }

    pub(crate) fn sata_socket(&self, index: usize) -> PathBuf {
        self.path.join(format!("sd{index}.sock"))
    }

    pub(crate) fn uefi_socket(&self) -> PathBuf {
        self.path.join("uefi.sock")
    }

    pub(crate) fn agent_socket(&self) -> PathBuf {
        self.path.join("qga.sock")
    }

    pub(crate) fn media(&self) -> PathBuf {
        self.path.join("media")
    }

    pub(crate) fn tpm(&self) -> PathBuf {
        self.path.join("tpm")
    }

    pub(crate) fn move_socket(&self) -> PathBuf {
        self.path.join("mem.sock")
    }

    fn killed(&self) -> PathBuf {
        self.path.join("killed")
    }

    /// Records that a process is about to be killed. That is only for a later message, so a full disk does not prevent the kill.
    pub(crate) fn note_kill(&self, process: &Process) {
        fs::write(self.killed(), format!("{}@{}", process.pid, process.start_ticks)).ok();
    }

    pub(crate) fn was_killed(&self, process: &Process) -> bool {
        fs::read_to_string(self.killed())
            .is_ok_and(|text| text == format!("{}@{}", process.pid, process.start_ticks))
    }

    pub(crate) fn built_in_kernel(&self) -> PathBuf {
        self.path.join("guest")
    }

    /// The file with the kernel that a specification names.
    pub(crate) fn kernel(&self, spec: &VmSpec) -> Option<PathBuf> {
        match spec.boot.is_built_in() {
            true => Some(self.built_in_kernel()),
            false => spec.boot.kernel.clone(),
        }
    }

    pub(crate) fn configuration(&self) -> PathBuf {
        self.path.join("vmm.conf")
    }

    pub(crate) fn seed(&self) -> PathBuf {
        self.path.join("seed.img")
    }

    pub(crate) fn uefi_variables(&self) -> PathBuf {
        self.path.join("uefi.vars")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.path.join("vmm.log")
    }

    /// How many bytes of the VMM's log need not be searched for lost volumes.
    pub(crate) fn log_mark(&self) -> u64 {
        let text = fs::read_to_string(self.path.join("vmm.mark"));
        text.ok().and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    pub(crate) fn set_log_mark(&self, bytes: u64) {
        // Without the mark, more of the log is searched.
        fs::write(self.path.join("vmm.mark"), bytes.to_string()).ok();
    }

    /// Opens the VMM's log to append to it.
    pub(crate) fn open_log(&self) -> Result<File, VmmError> {
        let path = self.log();
        File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&path)
            .map_err(VmmError::io("opening the log", path))
    }

    fn state_path(&self) -> PathBuf {
        self.path.join("state")
    }

    /// The VM's state, if its process runs.
    pub(crate) fn running(&self) -> Result<Option<VmState>, VmmError> {
        Ok(self.last_state()?.filter(|state| state.process.is_alive()))
    }

    /// The state of the VM's last process since the machine has booted.
    pub(crate) fn last_state(&self) -> Result<Option<VmState>, VmmError> {
        let path = self.state_path();
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other.map_err(VmmError::io("reading the state", &path))?,
        };
        Ok(VmState::parse(&String::from_utf8_lossy(&bytes), &boot()?))
    }

    /// The VM's state. Fails if the VM does not run.
    pub(crate) fn require_running(&self) -> Result<VmState, VmmError> {
        self.running()?.ok_or_else(|| VmmError::NotRunning {
            name: self.name.clone(),
        })
    }

    /// The VM's state. Fails if the VM does not run, or runs under another VMM.
    pub(crate) fn require(&self, vmm: &VmmName) -> Result<VmState, VmmError> {
        let state = self.require_running()?;
        if state.vmm.name() != *vmm {
            return Err(VmmError::OtherVmm {
                name: self.name.clone(),
                running: state.vmm.name(),
                asked: vmm.clone(),
            });
        }
        Ok(state)
    }

    /// Fails if the VM runs.
    pub(crate) fn require_stopped(&self) -> Result<(), VmmError> {
        let Some(state) = self.running()? else {
            return Ok(());
        };
        Err(VmmError::AlreadyRunning {
            name: self.name.clone(),
            kind: state.vmm.name(),
            pid: state.process.pid,
        })
    }

    /// Writes the header of the state file of a VM that is being started. The VMM's process appends itself to the file.
    pub(crate) fn create_state(
        &self,
        vmm: &Profile,
        accel: Accel,
        confinement: Confinement,
    ) -> Result<File, VmmError> {
        let (path, boot) = (self.state_path(), boot()?);
        let create = || -> io::Result<File> {
            let mut file = File::create(&path)?;
            serde_json::to_writer(
                &file,
                &StateHeader {
                    vmm: vmm.name(),
                    file: vmm.file().cloned(),
                    accel,
                    boot,
                    confinement,
                },
            )?;
            file.write_all(b"\n")?;
            Ok(file)
        };
        create().map_err(VmmError::io("writing the state", &path))
    }

    pub(crate) fn write_spec(&self, spec: &VmSpec) -> Result<(), VmmError> {
        let mut plain = spec.clone();
        let machine = serde_json::json!([spec.volumes, std::mem::take(&mut plain.machine)]);
        for (name, text) in [("machine", machine.to_string()), ("vm.toml", plain.to_toml()?)] {
            let (path, new) = (self.path.join(name), self.path.join(format!("{name}.new")));
            // The rename is atomic, so a reader sees the old file or the new one.
            fs::write(&new, text).map_err(VmmError::io("writing", &new))?;
            fs::rename(&new, &path).map_err(VmmError::io("renaming into place", path))?;
        }
        Ok(())
    }

    /// Removes the files of a process that has ended. Log and specification stay. The caller must hold the lock: otherwise this
    /// could remove the state of a VM that is being started.
    ///
    /// `next` is the VMM that is about to start. If the last one was another, the VM is being swapped and keeps its serial log.
    pub(crate) fn clear(&self, next: &VmmName) -> Result<(), VmmError> {
        let state = fs::read_to_string(self.state_path()).unwrap_or_default();
        let last = serde_json::from_str::<StateHeader>(state.lines().next().unwrap_or_default());
        let is_swap = last.is_ok_and(|last| last.vmm != *next);
        let files = [
            self.state_path(),
            self.api_socket(),
            self.serial_socket(),
            self.vnc_socket(),
            self.agent_socket(),
            self.media(),
            self.path.join("asked"),
            self.path.join("leaving"),
            self.configuration(),
        ];
        let all = fs::read_dir(&self.path)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let of_jail = all.filter(|path| path.extension().is_some_and(|end| end == "vol" || end == "copy"));
        for path in files
            .into_iter()
            .chain(of_jail)
            .chain((!is_swap).then(|| self.serial_log()))
        {
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(VmmError::io("removing", path)(error));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// The id of the machine's current boot.
///
/// # Errors
/// `/proc` is not mounted.
pub fn boot() -> Result<String, VmmError> {
    let path = "/proc/sys/kernel/random/boot_id";
    fs::read_to_string(path).map_err(VmmError::io("reading the id of this boot", path))
}

#[cfg(test)]
mod tests;
