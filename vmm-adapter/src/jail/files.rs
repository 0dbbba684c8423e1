//! The files that Landlock lets a VMM open. An older kernel enforces the part that it knows.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use landlock::{
    ABI, Access, AccessFs, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError, Scope, path_beneath_rules,
};

use super::Jail;
use super::tap::TUN;
use super::user::KVM;
use crate::runtime::VmDir;

/// The first version that covers Unix sockets.
const VERSION: ABI = ABI::V9;
/// Where distributions have programs, libraries and firmware.
const SYSTEM: [&str; 6] = ["/usr", "/bin", "/lib", "/lib64", "/nix/store", "/gnu/store"];
/// What VMMs and their libraries read about the machine.
const FACTS: [&str; 11] = [
    "/etc/crypto-policies",
    "/etc/gnutls",
    "/etc/ld.so.cache",
    "/etc/localtime",
    "/dev/random",
    "/dev/urandom",
    "/proc/cpuinfo",
    "/proc/sys/crypto",
    "/proc/sys/vm",
    "/sys/devices",
    "/sys/kernel/mm",
];

/// What libguestfs reads besides, to build its appliance from the installed packages.
const PACKAGES: [&str; 7] = [
    "/boot",
    "/etc",
    "/proc",
    "/sbin",
    "/sys",
    "/var/lib/dpkg",
    "/var/lib/rpm",
];

pub(super) fn is_system(path: &Path) -> bool {
    path.canonicalize()
        .is_ok_and(|path| SYSTEM.iter().any(|dir| path.starts_with(dir)))
}

/// The files of its directory that a VMM may read, if they exist.
pub(super) fn readable(dir: &VmDir) -> [PathBuf; 3] {
    [dir.seed(), dir.built_in_kernel(), dir.configuration()]
}

/// Those that it may also write.
pub(super) fn writable(dir: &VmDir) -> [PathBuf; 2] {
    [dir.uefi_variables(), dir.api_lock()]
}

pub(super) fn has_landlock() -> bool {
    Rules::of_companion(&[], &[], false).is_ok_and(|rules| rules.is_some())
}

pub(super) struct Rules(OwnedFd);

impl Rules {
    /// The rules for a VMM that also reads the files `more`. `None` if the kernel has no Landlock.
    pub(super) fn new(dir: &VmDir, jail: &Jail, more: &[PathBuf]) -> Result<Option<Self>, RulesetError> {
        let mut handled = AccessFs::from_all(VERSION);
        if jail.confinement.user.is_none() {
            // Its volumes have no links, and one that is added later can have its socket anywhere.
            handled.remove(AccessFs::ResolveUnix);
        }
        let mut devices = vec!["/dev/null", KVM];
        devices.extend((jail.taps.len() < jail.spec.networks.len()).then_some(TUN));
        devices.extend(jail.needs.devices);
        let libraries = std::env::var_os("LD_LIBRARY_PATH").unwrap_or_default();
        let libraries = std::env::split_paths(&libraries).filter(|path| path.is_absolute());
        let public = SYSTEM
            .into_iter()
            .chain(FACTS)
            .map(PathBuf::from)
            .chain(libraries);
        let read = public.chain(readable(dir)).chain(more.iter().cloned());
        let write = AccessFs::ReadFile | AccessFs::WriteFile;
        let mut sockets = landlock::BitFlags::from(AccessFs::ResolveUnix);
        if jail.needs.makes_sockets {
            sockets |= AccessFs::MakeSock | AccessFs::RemoveFile;
        }
        sockets &= handled;
        let rules = Ruleset::default()
            .handle_access(handled)?
            .scope(Scope::from_all(VERSION))?
            .create()?
            .add_rules(path_beneath_rules(read, AccessFs::from_read(VERSION)))?
            .add_rules(path_beneath_rules(devices, write | AccessFs::IoctlDev))?
            .add_rules(path_beneath_rules(writable(dir), write | AccessFs::Truncate))?
            .add_rules(path_beneath_rules(
                (!sockets.is_empty()).then(|| dir.path()),
                sockets,
            ))?;
        Ok(Option::<OwnedFd>::from(rules).map(Rules))
    }

    /// The rules for a program that reads `own` and works in `homes`.
    pub(super) fn of_companion(
        own: &[&Path],
        homes: &[&Path],
        is_tool: bool,
    ) -> Result<Option<Self>, RulesetError> {
        let read = SYSTEM
            .iter()
            .chain(&FACTS)
            .chain(&["/etc/ssl/openssl.cnf"])
            .chain(PACKAGES.iter().filter(|_| is_tool));
        let devices = ["/dev/null", "/dev/zero"]
            .into_iter()
            .chain(is_tool.then_some(KVM));
        let write = AccessFs::ReadFile | AccessFs::WriteFile | AccessFs::Truncate;
        let files = write | AccessFs::ReadDir | AccessFs::MakeReg | AccessFs::RemoveFile;
        let rules = Ruleset::default()
            .handle_access(AccessFs::from_all(VERSION))?
            .scope(Scope::from_all(VERSION))?
            .create()?
            .add_rules(path_beneath_rules(
                read.map(Path::new).chain(own.iter().copied()),
                AccessFs::from_read(VERSION),
            ))?
            .add_rules(path_beneath_rules(devices, write | AccessFs::IoctlDev))?
            .add_rules(path_beneath_rules(
                homes,
                if is_tool {
                    AccessFs::from_all(VERSION)
                } else {
                    files
                },
            ))?;
        Ok(Option::<OwnedFd>::from(rules).map(Rules))
    }

    /// Restricts the calling thread. The crate does not promise that its own call is safe between fork and exec.
    pub(super) fn enforce(&self) -> io::Result<()> {
        // SAFETY: the call takes an open descriptor and flags, and no memory.
        super::checked(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, self.0.as_raw_fd(), 0) })
    }
}
