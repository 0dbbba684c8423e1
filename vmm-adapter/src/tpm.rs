//! The TPM of a VM: an `swtpm` beside its QEMU. It outlives the node's process, as QEMU does.
//!
//! Its state is a file that `swtpm` replaces by a rename, so each copy of it is whole. The file is in memory, because system disks
//! are not encrypted. The caller keeps it in a volume. `swtpm` parses the guest's commands and can write its directory, so nothing
//! in there is trusted.
//!
//! The kernel stops `swtpm` at each such rename, which is before it answers the guest. The caller [resumes](Process::resume) it once
//! the volume has the file. So no process has to sit between QEMU and `swtpm`, and the guest also waits while the node is down.

mod apparmor;

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::binary::Binary;
use crate::jail::companion;
use crate::process::{Process, parse_stat, spawn_detached};
use crate::runtime::{VmDir, boot};
use crate::{RuntimeRoot, VmmError};

const BINARY: Binary = Binary {
    variable: "UNIBODY_SWTPM",
    name: "swtpm",
};
const STATE: &str = "tpm2-00.permall";
/// Time for `swtpm` to end after its QEMU. It may write its state once more.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn program() -> Result<PathBuf, VmmError> {
    let problem = "its TPM needs the program swtpm; on Debian, `apt install swtpm`";
    BINARY.find().map_err(|_| VmmError::Machine(problem.into()))
}

/// Why the installed `swtpm` cannot serve a VM on this machine, and what to do.
pub fn obstacle() -> Option<String> {
    program().ok().and_then(|_| apparmor::obstacle("/".as_ref()))
}

fn process_file(dir: &VmDir) -> PathBuf {
    dir.tpm().with_extension("pid")
}

pub(crate) fn process(dir: &VmDir) -> Option<Process> {
    let text = fs::read_to_string(process_file(dir)).ok()?;
    Some(parse_stat(text.strip_prefix(&boot().ok()?)?)?.1).filter(Process::is_alive)
}

/// Ends the TPM of a VM that does not run.
pub(crate) fn end(dir: &VmDir) {
    let Some(process) = process(dir) else { return };
    let has_written = || process.is_stopped().then_some(()).ok_or(());
    process.retry(EXIT_TIMEOUT, has_written).ok();
    if process.is_alive() {
        // If the TPM process survives the kill, it still has no guest, and no later start uses its directory.
        process.kill().ok();
        process.wait(EXIT_TIMEOUT.into());
    }
}

/// Has the kernel stop the process of `command` whenever a file in `dir` is renamed. The process must keep the returned descriptor.
fn stop_at_renames(command: &mut Command, dir: &Path) -> io::Result<File> {
    const F_SETSIG: libc::c_int = 10;
    const DN_RENAME: libc::c_uint = 0x10;
    const DN_MULTISHOT: libc::c_uint = 0x8000_0000;
    let dir = File::open(dir)?;
    let fd = dir.as_raw_fd();
    // SAFETY: the closure runs between fork and exec, and makes only two system calls, which take numbers. The caller keeps the
    // descriptor open until then.
    unsafe {
        command.pre_exec(move || {
            let has_failed = libc::fcntl(fd, F_SETSIG, libc::SIGSTOP) < 0
                || libc::fcntl(fd, libc::F_NOTIFY, DN_RENAME | DN_MULTISHOT) < 0;
            match has_failed {
                true => Err(io::Error::last_os_error()),
                false => Ok(()),
            }
        })
    };
    Ok(dir)
}

/// Starts the TPM. Returns the socket for QEMU.
pub(crate) fn start(dir: &VmDir, log: &File) -> Result<File, VmmError> {
    let program = program()?;
    let start = || {
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = Command::new(&program);
        command.args([
            "socket",
            "--tpm2",
            "--terminate",
            "--tpmstate",
            "dir=.,mode=0600",
            "--ctrl",
        ]);
        command.arg(format!("type=unixio,clientfd={}", theirs.as_raw_fd()));
        let home = fs::read_link(dir.tpm())?;
        let passed = vec![
            OwnedFd::from(theirs).into(),
            stop_at_renames(&mut command, &home)?,
        ];
        let entrance = companion::of_vm(&mut command, dir, &home, passed)?;
        let mut record = File::create(process_file(dir))?;
        record.write_all(boot().map_err(std::io::Error::other)?.as_bytes())?;
        spawn_detached(&mut command, log, record, Some(Box::new(entrance)))?;
        Ok(OwnedFd::from(ours).into())
    };
    start().map_err(VmmError::io("starting the TPM", &program))
}

impl RuntimeRoot {
    /// The file with the state of a VM's TPM. It may be a link or a device, and of any size.
    pub fn tpm_state(&self, name: &str) -> PathBuf {
        self.vm(name).tpm().join(STATE)
    }

    /// The process of a VM's TPM, if that runs.
    pub fn tpm_process(&self, name: &str) -> Option<Process> {
        process(&self.vm(name))
    }

    /// Ends the TPM of a VM that does not run. Its state does not change afterwards.
    pub fn end_tpm(&self, name: &str) {
        end(&self.vm(name));
    }

    /// Ends it, and removes its state from this machine.
    pub fn remove_tpm(&self, name: &str) {
        let link = self.vm(name).tpm();
        self.end_tpm(name);
        // Anybody can take the name of the directory once it is free, so the link goes first.
        if let Ok(dir) = fs::read_link(&link)
            && fs::remove_file(link).is_ok()
        {
            fs::remove_dir_all(dir).ok();
        }
    }

    /// Gives a VM that is about to start a new directory for its TPM. With `keeps_state` that gets the last one's file.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn prepare_tpm(&self, name: &str, keeps_state: bool) -> Result<(), VmmError> {
        self.end_tpm(name);
        let prepare = || {
            let private = fs::Permissions::from_mode(0o700);
            let dir = tempfile::Builder::new()
                .prefix("unibody-tpm-")
                .permissions(private)
                .tempdir_in("/dev/shm")?;
            let (state, link) = (self.tpm_state(name), self.vm(name).tpm());
            if keeps_state && state.symlink_metadata().is_ok_and(|meta| meta.is_file()) {
                fs::copy(state, dir.path().join(STATE))?;
            }
            let (new, old) = (link.with_extension("new"), fs::read_link(&link));
            fs::remove_file(&new).ok();
            std::os::unix::fs::symlink(dir.path(), &new)?;
            fs::rename(new, link)?;
            old.and_then(fs::remove_dir_all).ok();
            Ok(dir.keep())
        };
        prepare()
            .map(drop)
            .map_err(VmmError::io("creating a directory for the TPM", "/dev/shm"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_goes_no_further_than_its_rename_until_it_is_resumed() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        let mut command = Command::new("sh");
        command
            .args(["-c", "touch a; mv a b; touch c; mv c d; touch e"])
            .current_dir(dir.path());
        let watched = stop_at_renames(&mut command, dir.path()).unwrap();
        // SAFETY: the closure makes one system call.
        unsafe {
            command.pre_exec(move || Ok(rustix::io::fcntl_setfd(&watched, rustix::io::FdFlags::empty())?))
        };
        let mut child = command.spawn().unwrap();
        let process = Process::from_pid(child.id()).unwrap();
        for (renamed, next) in [("b", "c"), ("d", "e")] {
            let has_stopped = || {
                (path(renamed).exists() && process.is_stopped())
                    .then_some(())
                    .ok_or(())
            };
            process.retry(Duration::from_secs(60), has_stopped).unwrap();
            assert!(!path(next).exists());
            process.resume().unwrap();
        }
        assert!(child.wait().unwrap().success() && path("e").exists());
    }
}
