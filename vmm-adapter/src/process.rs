//! The process of a VMM. It outlives the command that starts it, and later commands can recognise and signal it.
//!
//! Invariants:
//!
//! * A process is identified by its id and start time. A signal goes through a pidfd that is opened before the start time is
//!   compared. So it cannot reach another process that has got the same id in the meantime.
//! * A process writes its identity to the VM's state file before it executes the VMM. So every running VMM can be found, even
//!   if the command that started it was killed.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::Serialize;

use crate::Timeout;

/// Pause between two checks of a waiting command.
pub(crate) const POLL: Duration = Duration::from_millis(20);
/// Longest text of a `/proc/<pid>/stat`: about fifty numbers and a short name.
const STAT_BYTES_MAX: usize = 2048;

/// The identity of a process. It is unique until the machine reboots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Process {
    /// Its id.
    pub pid: u32,
    /// Its start time, in clock ticks since boot.
    pub start_ticks: u64,
}

impl Process {
    /// The process with this id. A process that has ended keeps its id until its parent waits for it.
    pub(crate) fn from_pid(pid: u32) -> Option<Self> {
        parse_stat(&read_stat(pid).ok()?).map(|(_, process)| process)
    }

    /// Whether the process is running. A zombie is not. If that cannot be determined, the answer is true.
    pub fn is_alive(&self) -> bool {
        self.try_is_alive().unwrap_or(true)
    }

    fn try_is_alive(&self) -> io::Result<bool> {
        match read_stat(self.pid) {
            Ok(stat) => Ok(parse_alive(&stat) == Some(*self)),
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::NOENT | Errno::SRCH) => Ok(false),
                _ => Err(error),
            },
        }
    }

    /// Whether a signal has stopped it.
    pub fn is_stopped(&self) -> bool {
        read_stat(self.pid).is_ok_and(|stat| parse_stat(&stat) == Some(('T', *self)))
    }

    /// Lets it go on after a signal has stopped it.
    ///
    /// # Errors
    /// The kernel has refused the signal.
    pub fn resume(&self) -> io::Result<()> {
        self.signal(Signal::CONT)
    }

    /// Sends SIGKILL. A process that has already ended is not an error.
    pub(crate) fn kill(&self) -> io::Result<()> {
        self.signal(Signal::KILL)
    }

    /// The same for SIGTERM.
    pub(crate) fn terminate(&self) -> io::Result<()> {
        self.signal(Signal::TERM)
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) else {
            return Ok(());
        };
        let fd = match pidfd_open(pid, PidfdFlags::empty()) {
            Err(Errno::SRCH) => return Ok(()),
            other => other?,
        };
        if !self.try_is_alive()? {
            return Ok(());
        }
        match pidfd_send_signal(&fd, signal) {
            Err(Errno::SRCH) => Ok(()),
            other => Ok(other?),
        }
    }

    /// Repeats a call until it succeeds, the process has ended, or the time is over.
    pub(crate) fn retry<T, E>(
        &self,
        timeout: Duration,
        mut call: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        let deadline = Instant::now() + timeout;
        loop {
            match call() {
                Err(_) if self.is_alive() && Instant::now() < deadline => std::thread::sleep(POLL),
                outcome => return outcome,
            }
        }
    }

    /// Waits until the process has ended. Returns false if the timeout ends first.
    pub(crate) fn wait(&self, timeout: Timeout<'_>) -> bool {
        let deadline = timeout.deadline();
        while self.is_alive() {
            if Instant::now() >= deadline || timeout.is_cancelled() {
                return false;
            }
            std::thread::sleep(POLL);
        }
        true
    }
}

/// A process chooses its own name, which need not be UTF-8.
fn read_stat(pid: u32) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/stat"))?).into_owned())
}

/// Parses `/proc/<pid>/stat`. `None` if the process has ended. It shows as a zombie as soon as its first thread has.
fn parse_alive(stat: &str) -> Option<Process> {
    let (state, process) = parse_stat(stat)?;
    let threads: u32 = stat
        .rsplit_once(')')?
        .1
        .split_ascii_whitespace()
        .nth(17)?
        .parse()
        .ok()?;
    (!matches!(state, 'Z' | 'X') || threads > 1).then_some(process)
}

/// Parses the state and the identity of a process from `/proc/<pid>/stat`. The name in it may contain spaces and parentheses.
pub(crate) fn parse_stat(stat: &str) -> Option<(char, Process)> {
    let pid = stat.split(' ').next()?.parse().ok()?;
    let mut fields = stat[stat.rfind(')')? + 1..].split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    let start_ticks = fields.nth(18)?.parse().ok()?;
    Some((state, Process { pid, start_ticks }))
}

/// Whether the kernel spares this process when memory runs out, as the package arranges for a node. Children inherit that.
fn is_spared() -> bool {
    std::fs::read_to_string("/proc/self/oom_score_adj").is_ok_and(|score| score.starts_with('-'))
}

/// Makes only system calls.
fn stop_being_spared() -> io::Result<()> {
    let score = rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty())?;
    rustix::io::write(&score, b"0")?;
    Ok(())
}

/// Lets the kernel kill this process for want of memory as readily as any other. For the children of a node.
///
/// # Errors
/// The kernel has refused that.
pub fn reset_oom_score() -> io::Result<()> {
    if is_spared() { stop_being_spared() } else { Ok(()) }
}

/// A step of a new process between fork and exec.
///
/// # Safety
/// `pass` only makes system calls: it neither allocates nor locks.
pub(crate) unsafe trait BeforeExec: Send + Sync {
    fn pass(&self) -> io::Result<()>;
}

/// Starts a program in its own session, with its output in `log`, so that it continues when this process ends. Before the program
/// is executed, its process appends the text of its `/proc/<pid>/stat` to `state`, and passes the `entrance` of its jail.
pub(crate) fn spawn_detached(
    command: &mut Command,
    log: &File,
    state: File,
    entrance: Option<Box<dyn BeforeExec>>,
) -> io::Result<Process> {
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log.try_clone()?);
    let is_spared = is_spared();
    // SAFETY: the closure runs in the child between fork and exec, where only async-signal-safe calls are allowed and no lock
    // or allocation of another thread may be relied on. The closure makes the system calls setsid, open, read, write, close
    // and close_range, which only sets flags.
    // The paths are constants that end in a zero, and the buffer is on the stack. Error numbers become io::Errors, which does
    // not allocate. `BeforeExec` promises the same.
    unsafe {
        command.pre_exec(move || {
            rustix::process::setsid()?;
            if is_spared {
                stop_being_spared()?;
            }
            let stat = rustix::fs::open(c"/proc/self/stat", OFlags::RDONLY, Mode::empty())?;
            let mut text = [0; STAT_BYTES_MAX];
            let length = rustix::io::read(&stat, &mut text)?;
            rustix::io::write(&state, &text[..length])?;
            // Another thread may just have received the memory of another guest.
            libc::syscall(
                libc::SYS_close_range,
                3,
                libc::c_uint::MAX,
                libc::CLOSE_RANGE_CLOEXEC,
            );
            entrance.iter().try_for_each(|entrance| entrance.pass())
        });
    }
    let child = command.spawn()?;
    let process = Process::from_pid(child.id());
    crate::reaper::reap(child);
    process.ok_or_else(|| io::Error::other("the new process is not in /proc; is /proc mounted?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parentheses_and_spaces_in_a_process_name_are_skipped() {
        let tail = "S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 777 20 21";
        let process = Process {
            pid: 12,
            start_ticks: 777,
        };
        assert_eq!(
            parse_stat(&format!("12 (a) Z 9 (b c) {tail}")),
            Some(('S', process))
        );
        assert_eq!(parse_stat("12 (a) S 1 2"), None);
        assert_eq!(parse_stat(""), None);
    }

    #[test]
    fn a_process_runs_until_its_last_thread_has_ended() {
        let stat = |threads| format!("12 (a) Z 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 {threads} 18 777");
        assert!(parse_alive(&stat(2)).is_some() && parse_alive(&stat(1)).is_none());
    }

    /// A program may end before the command that started it reads its identity.
    #[test]
    fn a_zombie_can_still_be_identified() {
        let mut child = Command::new("true").spawn().unwrap();
        let process = Process::from_pid(child.id()).unwrap();
        assert!(process.wait(Duration::from_secs(10).into()));
        assert_eq!(Process::from_pid(child.id()), Some(process));
        child.wait().unwrap();
    }

    #[test]
    fn a_process_is_killed_whatever_it_calls_itself() {
        let mut child = Command::new("sh")
            .args(["-c", r"printf '\377) Z' > /proc/$$/comm; echo; read line"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        Process::from_pid(child.id()).unwrap().kill().unwrap();
        assert_eq!(child.wait().unwrap().code(), None);
    }

    #[test]
    fn a_detached_process_inherits_no_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name| File::create(dir.path().join(name)).unwrap();
        let _inheritable = rustix::io::dup(file("secret")).unwrap();
        let process = spawn_detached(
            Command::new("ls").args(["-l", "/proc/self/fd/"]),
            &file("log"),
            file("state"),
            None,
        )
        .unwrap();
        assert!(process.wait(Duration::from_secs(60).into()));
        let listing = std::fs::read_to_string(dir.path().join("log")).unwrap();
        assert!(
            listing.contains("/log") && !listing.contains("secret"),
            "{listing}"
        );
    }

    #[test]
    fn a_detached_process_has_its_own_session_and_can_be_killed() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name| File::create(dir.path().join(name)).unwrap();
        let process =
            spawn_detached(Command::new("sleep").arg("60"), &file("log"), file("state"), None).unwrap();
        assert!(process.is_alive());
        let session = rustix::process::getsid(Pid::from_raw(process.pid as i32)).unwrap();
        assert_eq!(session.as_raw_nonzero().get() as u32, process.pid);
        let other = Process {
            start_ticks: process.start_ticks + 1,
            ..process
        };
        other.kill().unwrap();
        assert!(
            process.is_alive(),
            "the start time differs, so this process must not be killed"
        );
        assert!(!process.wait(Duration::ZERO.into()));
        process.kill().unwrap();
        assert!(process.wait(Duration::from_secs(10).into()));
        process.kill().unwrap();
    }

    /// The command that starts a VMM may be killed at any moment, and the next command has to find the VMM.
    #[test]
    fn a_process_writes_its_identity_before_the_program_runs() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        let mut command = Command::new("sh");
        command
            .args(["-c", "cat \"$0\"; echo end; exec sleep 60"])
            .arg(path("state"));
        let (log, state) = (path("log"), File::create(path("state")).unwrap());
        let process = spawn_detached(&mut command, &File::create(&log).unwrap(), state, None).unwrap();
        let read = loop {
            let text = std::fs::read_to_string(&log).unwrap();
            match text.strip_suffix("end\n") {
                Some(read) => break read.to_owned(),
                None => std::thread::sleep(POLL),
            }
        };
        process.kill().unwrap();
        assert_eq!(parse_stat(&read).map(|(_, written)| written), Some(process));
    }
}
