//! The TPM of a VM: an `swtpm` beside its QEMU. It outlives the node's process, as QEMU does.
//!
//! Its state is a file that `swtpm` replaces by a rename, so each copy of it is whole. The file is in memory, because system disks
//! are not encrypted. The caller keeps it in a volume. `swtpm` parses the guest's commands and can write its directory, so nothing
//! in there is trusted.

mod apparmor;

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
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
    if let Some(process) = process(dir).filter(|process| !process.wait(EXIT_TIMEOUT.into())) {
        // If the TPM process survives the kill, it still has no guest, and no later start uses its directory.
        process.kill().ok();
        process.wait(EXIT_TIMEOUT.into());
    }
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
        let entrance = companion::of_vm(
            &mut command,
            dir,
            &fs::read_link(dir.tpm())?,
            OwnedFd::from(theirs).into(),
        )?;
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
