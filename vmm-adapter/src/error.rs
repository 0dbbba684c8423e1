//! The errors of operations on VMs. Each message says what to do.

use std::path::PathBuf;

use crate::VmmName;
use crate::spec::SpecError;

/// Why an operation on a VM failed.
#[derive(Debug, thiserror::Error)]
pub enum VmmError {
    /// The specification is not valid.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// No file defines a VMM of this name.
    #[error("there is no VMM {name}: see `unibody vm vmms`, or define it in {path}")]
    Undefined {
        /// The name.
        name: VmmName,
        /// The file that would define it.
        path: PathBuf,
    },
    /// The file that defines a VMM is wrong.
    #[error("{path}: {problem}")]
    BadFile {
        /// The file.
        path: PathBuf,
        /// What is wrong, and in which line.
        problem: String,
    },
    /// This machine lacks something that the VM needs under any VMM.
    #[error("this VM cannot run here: {0}")]
    Machine(String),
    /// The VMM's program was not found.
    #[error("{kind} is not installed: {searched}; install it or point {variable} at the program")]
    NoBinary {
        /// Which VMM.
        kind: VmmName,
        /// Where the search took place.
        searched: String,
        /// The environment variable that can name the program.
        variable: &'static str,
    },
    /// The specification asks for something that this VMM or this machine cannot do.
    #[error("{kind} cannot run this VM here: {problem}")]
    Unsupported {
        /// Which VMM.
        kind: VmmName,
        /// What is missing and what to change.
        problem: String,
    },
    /// A volume cannot be attached.
    #[error("volume {volume}: {problem}")]
    Volume {
        /// Name of the volume.
        volume: String,
        /// What is wrong and what to do.
        problem: String,
    },
    /// A guest was asked to release a volume, and still has it.
    #[error(
        "the guest has not released volume {volume} yet. The request can not be taken back, so the guest may lose the volume at any \
         time: unmount it there"
    )]
    NotReleased {
        /// Name of the volume.
        volume: String,
    },
    /// A start was requested for a VM that is running.
    #[error("VM {name} is already running under {kind} (pid {pid}); stop it first")]
    AlreadyRunning {
        /// The VM.
        name: String,
        /// The VMM that runs it.
        kind: VmmName,
        /// Its process id.
        pid: u32,
    },
    /// The operation needs a running VM.
    #[error("VM {name} is not running; start it first")]
    NotRunning {
        /// The VM.
        name: String,
    },
    /// The VM is running under another VMM.
    #[error("VM {name} runs under {running}, not under {asked}; address it there, or swap it")]
    OtherVmm {
        /// The VM.
        name: String,
        /// The VMM that runs it.
        running: VmmName,
        /// The VMM that was asked.
        asked: VmmName,
    },
    /// Another command has locked the VM.
    #[error("another command is working on VM {name}; wait for it, or find the process that holds {lock}")]
    Busy {
        /// The VM.
        name: String,
        /// The lock file.
        lock: PathBuf,
    },
    /// The VMM ended while it was being started.
    #[error("{kind} ended while starting the VM; the last lines of its log {log}:\n{tail}")]
    StartFailed {
        /// Which VMM.
        kind: VmmName,
        /// Its log file.
        log: PathBuf,
        /// The last lines of the log.
        tail: String,
    },
    /// The VMM refused a request.
    #[error("{kind} refused {request}: {answer}")]
    Refused {
        /// Which VMM.
        kind: VmmName,
        /// The request.
        request: &'static str,
        /// The VMM's answer.
        answer: String,
    },
    /// The VMM does not answer.
    #[error("{kind} did not answer {request} on {socket} within {seconds} s; if this repeats, kill the VM")]
    NoAnswer {
        /// Which VMM.
        kind: VmmName,
        /// The request.
        request: &'static str,
        /// Its API socket.
        socket: PathBuf,
        /// The timeout.
        seconds: u64,
    },
    /// A move has failed, or is not possible.
    #[error("{0}")]
    Move(String),
    /// A guest was asked to shut down, and may still do so.
    #[error(
        "the guest of VM {name} has not shut down within {seconds} s, and may still do so; `unibody vm kill {name}` cuts its power"
    )]
    StillRuns {
        /// The VM.
        name: String,
        /// The time that it had.
        seconds: u64,
    },
    /// A guest cannot be asked to shut down.
    #[error(
        "VM {name} runs under {kind}, which has no power button: use `unibody vm kill {name}`, or add `--timeout 0`"
    )]
    NoButton {
        /// The VM.
        name: String,
        /// Its VMM.
        kind: VmmName,
    },
    /// The wait for a guest was cancelled.
    #[error("cancelled, because the VM is being stopped")]
    Cancelled,
    /// The VMM's process did not end after SIGKILL.
    #[error(
        "process {pid} of VM {name} did not end within {seconds} s of being killed; it hangs in the kernel, see /proc/{pid}/stack"
    )]
    Unkillable {
        /// The VM.
        name: String,
        /// Its process id.
        pid: u32,
        /// The timeout.
        seconds: u64,
    },
    /// A file operation or a system call failed.
    #[error("{what} failed for {path}")]
    Io {
        /// The operation.
        what: &'static str,
        /// The file, socket or program.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
}

impl VmmError {
    /// Adds the operation and the path to an I/O error. To be used with `map_err`.
    pub(crate) fn io(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| VmmError::Io { what, path, source }
    }

    /// Whether the VMM has not answered in time. QEMU does not while its guest waits for a SATA disk or a UEFI variable.
    pub fn is_silence(&self) -> bool {
        matches!(self, VmmError::NoAnswer { .. })
    }

    pub(crate) fn volume(volume: impl Into<String>, problem: impl Into<String>) -> Self {
        let (volume, problem) = (volume.into(), problem.into());
        VmmError::Volume { volume, problem }
    }
}
