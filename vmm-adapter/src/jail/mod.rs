//! Confines a VMM, so that a guest that takes it over gets little more than it has.
//!
//! A VMM with a user of its own works in the VM's runtime directory, and reaches it only by relative paths: the directories above
//! are closed. The files stay root's, and get the VM's group.
//!
//! Invariants:
//!
//! * Such a VMM can change its directory only until [`seal`], which comes before it sees the first byte of a guest. So the node
//!   finds no link there that it has not made itself.
//! * What this machine does not allow is left out, and recorded as a gap in the VM's state. Any other failure fails the start.
//! * A VMM that a file defines starts without a gap, or not at all.

pub(crate) mod alone;
pub(crate) mod companion;
mod files;
mod filter;
pub(crate) mod sockets;
pub(crate) mod tap;
#[cfg(test)]
mod tests;
pub(crate) mod user;

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};
use rustix::thread::{CpuSet, sched_setaffinity};

use crate::process::BeforeExec;
use crate::runtime::{Confinement, VmDir};
use crate::spec::Bus;
use crate::{Accel, Process, Profile, RuntimeRoot, VmSpec, VmmError, logs};

/// The variables that a VMM inherits.
const ENVIRONMENT: [&str; 5] = ["PATH", "HOME", "TZ", "LD_LIBRARY_PATH", "QEMU_MODULE_DIR"];

const NO_LANDLOCK: &str = "the kernel has no Landlock: add `landlock` to its parameter `lsm`";

/// What a VMM needs in its jail. The default is the least.
pub(crate) struct Needs {
    /// It opens its taps by their names, and writes its serial port to the standard output. Otherwise it takes both as descriptors.
    pub(crate) opens_taps: bool,
    /// The file for what the guest writes to its serial port.
    pub(crate) serial_log: Option<PathBuf>,
    /// Devices that it opens, besides KVM and taps.
    pub(crate) devices: &'static [&'static str],
    /// The image that boots the guest. Like a kernel, it is copied if the VMM could not read it.
    pub(crate) firmware: Option<PathBuf>,
    /// Other files that it reads.
    pub(crate) reads: Vec<PathBuf>,
    /// It reads its boot files again at each reboot, when Landlock would refuse one that was replaced.
    pub(crate) rereads_boot_files: bool,
    /// It loads files from beside its program, so those of a program outside of the system's directories are unknown.
    pub(crate) has_modules: bool,
    /// It creates sockets in its directory, and holds the guest back until [`seal`]. Otherwise the directory is sealed before it starts.
    pub(crate) makes_sockets: bool,
    /// It makes the guest's memory only once, and not at each reboot.
    pub(crate) keeps_memory: bool,
    /// The file with the guest's memory, which it inherits.
    pub(crate) memory: Option<File>,
    /// Its value of `TZ`, if that is not the node's.
    pub(crate) time_zone: Option<String>,
}

impl Default for Needs {
    fn default() -> Self {
        Needs {
            opens_taps: true,
            serial_log: None,
            devices: &[],
            firmware: None,
            reads: Vec::new(),
            rereads_boot_files: false,
            has_modules: false,
            makes_sockets: false,
            keeps_memory: false,
            memory: None,
            time_zone: None,
        }
    }
}

/// The confinement of a VMM that is about to start.
pub(crate) struct Jail {
    pub(crate) confinement: Confinement,
    /// The VM's specification and directory, with the paths that the VMM must use.
    pub(crate) spec: VmSpec,
    pub(crate) dir: VmDir,
    /// These, too.
    pub(crate) needs: Needs,
    serial_log: Option<File>,
    /// The connection to the TPM.
    pub(crate) tpm: Option<File>,
    /// One for each interface, or none if the VMM opens them itself.
    taps: Vec<File>,
    /// By the index of their interfaces.
    vhosts: BTreeMap<usize, File>,
    rules: Option<files::Rules>,
    /// Without it the VMM is not confined at all.
    filter: Option<filter::Filter>,
}

/// The descriptors that a VMM inherits, unless it opens its taps.
#[derive(Default)]
pub(crate) struct Passed {
    pub(crate) serial_log: Option<RawFd>,
    pub(crate) tpm: Option<RawFd>,
    pub(crate) memory: Option<RawFd>,
    pub(crate) taps: Vec<RawFd>,
    pub(crate) vhosts: BTreeMap<usize, RawFd>,
}

impl Jail {
    /// Prepares the directory, the sockets and the taps of a VM for `program`.
    pub(crate) fn build(
        dir: &VmDir,
        profile: &Profile,
        needs: Needs,
        spec: &VmSpec,
        accel: Accel,
        program: &Path,
    ) -> Result<Self, VmmError> {
        let mut jail = Jail {
            confinement: Confinement {
                user: None,
                gaps: Vec::new(),
            },
            spec: spec.clone(),
            dir: dir.clone(),
            serial_log: needs.serial_log.as_deref().map(logs::open_serial).transpose()?,
            needs,
            tpm: None,
            taps: Vec::new(),
            vhosts: BTreeMap::new(),
            rules: None,
            filter: None,
        };
        match exemption(program) {
            Some(why) => {
                jail.confinement.gaps.push(why);
                // A script need not pass descriptors on.
                jail.serial_log.take_if(|_| !jail.needs.opens_taps);
            }
            None => jail.confine(dir, profile, accel, program)?,
        }
        refuse_gaps(profile, &jail.confinement.gaps).map(|()| jail)
    }

    fn confine(
        &mut self,
        dir: &VmDir,
        profile: &Profile,
        accel: Accel,
        program: &Path,
    ) -> Result<(), VmmError> {
        let failed = || VmmError::io("confining the VMM", dir.path());
        self.filter = Some(filter::Filter::new().map_err(failed())?);
        let (opens_taps, networks) = (self.needs.opens_taps, &self.spec.networks);
        for (index, _) in networks
            .iter()
            .enumerate()
            .filter(|(_, nic)| nic.vhost && !opens_taps)
        {
            self.vhosts.insert(index, tap::open_vhost()?);
        }
        let mut readable = [&own_files(profile, program)[..], &self.needs.reads].concat();
        let devices = [
            (accel == Accel::Kvm).then_some(user::KVM),
            (opens_taps && !networks.is_empty()).then_some(tap::TUN),
        ];
        match user::obstacle(dir.may_have_user, &readable, devices.into_iter().flatten())
            .or_else(|| sockets::obstacle(dir, &self.spec))
        {
            Some(why) => self.confinement.gaps.push(no_user(&why)),
            None => self.give_user(dir)?,
        }
        readable.extend(self.provide_boot_files(dir)?);
        if let Some(gap) = unknown_files(profile, program, self.needs.has_modules) {
            self.confinement.gaps.push(gap);
            return Ok(());
        }
        self.rules =
            files::Rules::new(dir, self, &readable).map_err(|error| failed()(io::Error::other(error)))?;
        self.confinement
            .gaps
            .extend(self.rules.is_none().then(|| NO_LANDLOCK.into()));
        Ok(())
    }

    fn give_user(&mut self, dir: &VmDir) -> Result<(), VmmError> {
        let id = user::unused().map_err(VmmError::io("finding a user for the VMM", "/proc"))?;
        (self.confinement.user, self.dir) = (Some(id), dir.seen_by(Some(id)));
        let cdroms = (0..self.spec.cdroms.len()).map(|index| dir.cdrom_socket(index));
        let disks = (0..self.spec.sata_disks().count()).map(|index| dir.sata_socket(index));
        let writable = files::writable(dir)
            .into_iter()
            .chain(cdroms)
            .chain(disks)
            .chain([dir.uefi_socket()])
            .map(|path| (path, 0o660));
        let readable = files::readable(dir).map(|path| (path, 0o640));
        for (path, mode) in writable.chain(readable).filter(|(path, _)| path.exists()) {
            share(&path, id, mode)?;
        }
        for volume in self
            .spec
            .volumes
            .iter_mut()
            .filter(|volume| volume.bus == Bus::Virtio)
        {
            *volume = sockets::grant(dir, id, volume)?;
        }
        for nic in &mut self.spec.networks {
            let opened = match self.needs.opens_taps {
                false => tap::open(&nic.tap).map(Some),
                // A confined VMM would fail to set the MTU. If given no MTU, Cloud Hypervisor reports the tap's to the guest.
                true => tap::give(&nic.tap, nic.mtu.take(), id).map(|()| None),
            };
            self.taps
                .extend(opened.map_err(VmmError::io("opening the tap device", &nic.tap))?);
        }
        share(
            dir.path(),
            id,
            if self.needs.makes_sockets { 0o730 } else { 0o710 },
        )
    }

    /// Copies the operator's boot files that the VMM could not read into its directory. Returns all that it reads.
    fn provide_boot_files(&mut self, dir: &VmDir) -> Result<Vec<PathBuf>, VmmError> {
        let (user, boot) = (self.confinement.user, &mut self.spec.boot);
        let is_built_in = boot.is_built_in();
        let mut readable = Vec::new();
        for (name, path) in [
            ("kernel.copy", boot.kernel.as_mut().filter(|_| !is_built_in)),
            ("initramfs.copy", boot.initramfs.as_mut()),
            ("firmware.copy", self.needs.firmware.as_mut()),
        ] {
            let copy = dir.path().join(name);
            let Some(path) = path else { continue };
            if user.is_some() && !user::is_public(path)
                || self.needs.rereads_boot_files && !files::is_system(path)
            {
                fs::copy(&path, &copy).map_err(VmmError::io("copying a boot file of the VM", &path))?;
                user.map_or(Ok(()), |id| share(&copy, id, 0o640))?;
                *path = self.dir.path().join(name);
                readable.push(copy);
            } else {
                readable.push(dir.path().join(path));
            }
        }
        Ok(readable)
    }

    pub(crate) fn passed(&self) -> Passed {
        Passed {
            serial_log: self.serial_log.as_ref().map(File::as_raw_fd),
            tpm: self.tpm.as_ref().map(File::as_raw_fd),
            memory: self.needs.memory.as_ref().map(File::as_raw_fd),
            taps: self.taps.iter().map(File::as_raw_fd).collect(),
            vhosts: self
                .vhosts
                .iter()
                .map(|(index, file)| (*index, file.as_raw_fd()))
                .collect(),
        }
    }

    /// Sets the environment and the directory of the VMM's command, and gives up what its process needs.
    pub(crate) fn entrance(&mut self, command: &mut Command, dir: &VmDir) -> Entrance {
        let inherited = ENVIRONMENT
            .iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?)));
        command.env_clear().envs(inherited);
        command.envs(self.needs.time_zone.iter().map(|zone| ("TZ", zone)));
        if self.confinement.user.is_some() {
            command.current_dir(dir.path());
        }
        Entrance {
            // Cloud Hypervisor empties a log file that it opens itself.
            output: self.serial_log.take_if(|_| self.needs.opens_taps),
            passed: (self.taps.drain(..).chain(self.serial_log.take()))
                .chain(self.tpm.take())
                .chain(self.needs.memory.take())
                .chain(std::mem::take(&mut self.vhosts).into_values())
                .collect(),
            cores: dir.cores,
            // The guest's memory is a file, too.
            limit: file_limit(self.spec.memory.0),
            identity: user::Identity::new(self.confinement.user),
            rules: self.rules.take(),
            filter: self.filter.clone(),
        }
    }

    /// Lowers the limit on files of a VMM that has its memory for good. Its largest new file is the page log of a move.
    pub(crate) fn lower_file_limit(&self, process: &Process) {
        if let Some(pid) = Pid::from_raw(process.pid as i32)
            .filter(|_| self.needs.keeps_memory && self.filter.is_some() && process.is_alive())
        {
            // For another user this takes CAP_SYS_RESOURCE. Without that the first limit stays.
            prlimit(Some(pid), Resource::Fsize, file_limit(self.spec.memory.0 >> 14)).ok();
        }
    }
}

/// What the process of a VMM does to itself between fork and exec.
pub(crate) struct Entrance {
    /// Replaces the standard output.
    output: Option<File>,
    /// These stay open, with their numbers.
    passed: Vec<File>,
    cores: Option<CpuSet>,
    limit: Rlimit,
    identity: user::Identity,
    rules: Option<files::Rules>,
    filter: Option<filter::Filter>,
}

// SAFETY: all that the system calls need was prepared before the fork, and errors are plain numbers.
unsafe impl BeforeExec for Entrance {
    fn pass(&self) -> io::Result<()> {
        if let Some(output) = &self.output {
            // SAFETY: the file is open, and nothing in this process uses its standard output any more.
            checked(unsafe { libc::dup2(output.as_raw_fd(), libc::STDOUT_FILENO) })?;
        }
        self.passed
            .iter()
            .try_for_each(|file| fcntl_setfd(file, FdFlags::empty()))?;
        if let Some(cores) = &self.cores {
            // This fails if the process has lost all of these cores since the node's start. The guest has to run all the same.
            sched_setaffinity(None, cores).ok();
        }
        let Some(filter) = &self.filter else { return Ok(()) };
        setrlimit(Resource::Fsize, self.limit)?;
        // The node may lock any amount.
        setrlimit(
            Resource::Memlock,
            Rlimit {
                current: Some(0),
                maximum: Some(0),
            },
        )?;
        // SAFETY: no handler is installed. With this, a write beyond the limit only fails.
        unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
        self.identity.assume()?;
        self.rules.iter().try_for_each(files::Rules::enforce)?;
        filter.enforce()
    }
}

/// The outcome of a system call.
fn checked(result: impl Into<i64>) -> io::Result<()> {
    if result.into() < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

/// What a VMM reads for every VM.
fn own_files(profile: &Profile, program: &Path) -> Vec<PathBuf> {
    [&[program.to_owned()], profile.reads()].concat()
}

fn no_user(why: &str) -> String {
    format!("it has no user of its own, because {why}")
}

/// Why Landlock would break a program. The file of a defined VMM lists what it reads.
fn unknown_files(profile: &Profile, program: &Path, has_modules: bool) -> Option<String> {
    (has_modules && profile.file().is_none() && !files::is_system(program)).then(|| {
        format!(
            "it has no Landlock, because the files that {} needs are unknown: install it below /usr/local",
            program.display()
        )
    })
}

/// The gaps that every VM of a VMM would have now. See [`Needs::has_modules`].
pub(crate) fn expected_gaps(
    root: &RuntimeRoot,
    profile: &Profile,
    program: &Path,
    accel: Accel,
    has_modules: bool,
) -> Vec<String> {
    if let Some(why) = exemption(program) {
        return vec![why];
    }
    let mut files = own_files(profile, program);
    files.extend(profile.file().and_then(|file| file.translator.clone()));
    let devices = (accel == Accel::Kvm).then_some(user::KVM);
    let user = user::obstacle(root.gives_users(), &files, devices.into_iter()).map(|why| no_user(&why));
    let landlock = unknown_files(profile, program, has_modules)
        .or_else(|| (!files::has_landlock()).then(|| NO_LANDLOCK.into()));
    user.into_iter().chain(landlock).collect()
}

/// Refuses a defined VMM that [`Jail::build`] would refuse for every VM, or that others could replace. This starts no process.
pub(crate) fn require_no_gaps(
    root: &RuntimeRoot,
    profile: &Profile,
    program: &Path,
    accel: Accel,
) -> Result<(), VmmError> {
    let Some(file) = profile.file() else { return Ok(()) };
    let mut programs = file.translator.as_deref().into_iter().chain([program]);
    if let Some(path) = programs.find_map(user::writable_by_others) {
        let path = path.display();
        return Err(profile.unsupported(format!(
            "other users could replace its program or translator: run `chmod go-w {path}`"
        )));
    }
    refuse_gaps(profile, &expected_gaps(root, profile, program, accel, false))
}

fn refuse_gaps(profile: &Profile, gaps: &[String]) -> Result<(), VmmError> {
    match gaps.first().filter(|_| profile.file().is_some()) {
        Some(gap) => Err(profile.unsupported(format!("a defined VMM runs only fully confined, but {gap}"))),
        None => Ok(()),
    }
}

/// Whether a program is a script. That need not pass descriptors on.
pub(crate) fn is_script(program: &Path) -> bool {
    let mut magic = [0; 2];
    File::open(program).is_ok_and(|mut file| file.read_exact(&mut magic).is_ok() && magic == *b"#!")
}

/// Why a program is not confined at all.
fn exemption(program: &Path) -> Option<String> {
    let is_script = is_script(program);
    let has_capabilities = rustix::fs::getxattr(program, "security.capability", &mut [0; 64]).is_ok();
    let program = program.display();
    if is_script {
        Some(format!(
            "{program} is a script, whose needs are unknown: name the VMM's own program"
        ))
    } else if has_capabilities && !rustix::process::geteuid().is_root() {
        Some(format!(
            "{program} would lose its file capabilities: start the VM as root"
        ))
    } else {
        None
    }
}

/// Lets the group of a VM use a file.
fn share(path: &Path, id: u32, mode: u32) -> Result<(), VmmError> {
    std::os::unix::fs::chown(path, None, Some(id))
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
        .map_err(VmmError::io("setting the VMM's access", path))
}

/// Ends the time in which a VMM can create its sockets. Call this before it runs or loads a guest.
pub(crate) fn seal(dir: &VmDir) -> Result<(), VmmError> {
    dir.user()?.map_or(Ok(()), |id| share(dir.path(), id, 0o710))
}

/// A limit on the size of files with room for the logs, and for `bytes` more.
fn file_limit(bytes: u64) -> Rlimit {
    let ours = getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX);
    let limit = Some(ours.min(logs::BYTES_MAX + bytes));
    Rlimit {
        current: limit,
        maximum: limit,
    }
}
