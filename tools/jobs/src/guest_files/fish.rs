//! Runs commands in a confined `guestfish`.
//!
//! Its language can run shell commands, so every byte of an argument is escaped. A random mark, which the guest cannot know, ends
//! the output of each command.

use std::hash::{BuildHasher, RandomState};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;
use unibody_vmm_adapter::{Accel, auto_accelerator, confine_tool};

use crate::caller::{Caller, NOTICED, is_readable};

/// How long a command may be silent. Under emulation the start takes minutes.
const SILENCE_MAX: Duration = Duration::from_secs(600);
/// Most bytes of an answer that is kept in memory, and of its errors.
const ANSWER_BYTES_MAX: usize = 64 << 20;
const ERROR_BYTES_MAX: usize = 16 << 10;
/// `guestfish` would take the rest of a longer line for another command.
pub(super) const LINE_BYTES_MAX: usize = 8192;

/// The directories that libguestfs can write.
pub(super) struct Homes {
    /// In memory, since a replayed journal has data of the guest.
    work: TempDir,
    /// For the appliance, which is built anew each time: nothing that has read a guest's disks is used again.
    cache: TempDir,
}

impl Homes {
    pub(super) fn new() -> Result<Self> {
        let private = |within: &str| {
            let made = tempfile::Builder::new()
                .prefix("unibody-files-")
                .permissions(PermissionsExt::from_mode(0o700))
                .tempdir_in(within);
            made.with_context(|| format!("no directory can be created in {within}"))
        };
        Ok(Homes {
            work: private("/dev/shm")?,
            cache: private("/var/tmp")?,
        })
    }

    pub(super) fn socket(&self, disk: usize) -> PathBuf {
        self.work.path().join(format!("disk{disk}"))
    }
}

pub(super) struct Fish<'a> {
    child: Child,
    mark: String,
    /// Why a disk cannot be read.
    failure: &'a OnceLock<String>,
    /// A command has not come to its end, so no other can follow.
    pub(super) is_broken: bool,
    caller: &'a Caller,
    _work: TempDir,
}

/// Keeps an answer up to its limit.
struct Bounded(Vec<u8>);

impl Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self.0.len() < ANSWER_BYTES_MAX {
            true => self.0.write(bytes),
            false => Err(std::io::Error::other(format!(
                "the list has more than {} MiB",
                ANSWER_BYTES_MAX >> 20
            ))),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl<'a> Fish<'a> {
    pub(super) fn start(
        Homes { work, cache }: Homes,
        disks: &[PathBuf],
        failure: &'a OnceLock<String>,
        caller: &'a Caller,
    ) -> Result<Self> {
        let mut command = Command::new("guestfish");
        confine_tool(&mut command, &[work.path(), cache.path()])?;
        command
            .envs(["HOME", "TMPDIR", "XDG_RUNTIME_DIR"].map(|name| (name, work.path())))
            .env("LIBGUESTFS_CACHEDIR", cache.path());
        command.envs(
            (auto_accelerator().0 == Accel::Tcg).then_some(("LIBGUESTFS_BACKEND_SETTINGS", "force_tcg")),
        );
        command
            .env("LIBGUESTFS_BACKEND", "direct")
            .args(["--ro", "--no-progress-bars"])
            .process_group(0);
        let child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("guestfish can not be started")?;
        let mark = [0, 1]
            .map(|half| format!("{:016x}", RandomState::new().hash_one(half)))
            .concat()
            + "\n";
        let mut fish = Fish {
            child,
            mark,
            failure,
            is_broken: false,
            caller,
            _work: work,
        };
        for disk in disks {
            fish.text(&[
                "add",
                "",
                "readonly:true",
                "format:raw",
                "protocol:nbd",
                &format!("server:unix:{}", disk.display()),
            ])?;
        }
        // Afterwards QEMU has the appliance open, and its directory can go.
        fish.text(&["run"]).context("libguestfs does not start. It needs 1 GiB of memory, 500 MiB in /var/tmp, and a kernel in /boot that all users can read")?;
        Ok(fish)
    }

    /// Runs a command, and passes its output to `to`.
    pub(super) fn run(&mut self, words: &[impl AsRef<[u8]>], to: &mut dyn Write) -> Result<()> {
        ensure!(!self.is_broken, "libguestfs has ended");
        ensure!(
            words.iter().all(|word| !word.as_ref().contains(&0)),
            "a path has no zero byte"
        );
        let escaped = |word: &[u8]| String::from_iter(word.iter().map(|byte| format!("\\x{byte:02x}")));
        let arguments = String::from_iter(
            words[1..]
                .iter()
                .map(|word| format!(" \"{}\"", escaped(word.as_ref()))),
        );
        let line = format!(
            "-{}{arguments}\necho {}",
            String::from_utf8_lossy(words[0].as_ref()),
            self.mark
        );
        ensure!(line.len() < LINE_BYTES_MAX, "the path is too long");
        self.is_broken = true;
        let errors = self.exchange(&line, to)?;
        if let Some(why) = self.failure.get() {
            bail!("{why}");
        }
        self.is_broken = errors.contains("appliance closed the connection");
        let error = errors.rsplit_once("error: ").map_or(errors.trim(), |(_, error)| {
            error.lines().next().unwrap_or_default()
        });
        ensure!(
            errors.lines().all(|line| line.contains("libguestfs: warning")),
            "{:.300}",
            error.replace(|c: char| c.is_control() || c == '`', " ")
        );
        Ok(())
    }

    /// Returns the errors.
    fn exchange(&mut self, line: &str, to: &mut dyn Write) -> Result<String> {
        let Child {
            stdin: Some(input),
            stdout: Some(output),
            stderr: Some(said),
            ..
        } = &mut self.child
        else {
            bail!("guestfish has no pipes")
        };
        // Ignore a write error: if `guestfish` has exited, reading its output detects the exit.
        input.write_all(line.as_bytes()).ok();
        let (mut pending, mut errors, mut piece, mut heard) =
            (Vec::new(), Vec::new(), vec![0; 256 << 10], Instant::now());
        while pending != self.mark.as_bytes() {
            self.caller.check()?;
            ensure!(
                heard.elapsed() < SILENCE_MAX,
                "libguestfs has not answered for {} s",
                SILENCE_MAX.as_secs()
            );
            let got = is_readable(output, NOTICED)?
                .then(|| output.read(&mut piece))
                .transpose()?;
            pending.extend_from_slice(&piece[..got.unwrap_or(0)]);
            while errors.len() < ERROR_BYTES_MAX
                && is_readable(said, Duration::ZERO)?
                && let more @ 1.. = said.read(&mut piece)?
            {
                errors.extend_from_slice(&piece[..more]);
            }
            ensure!(
                got != Some(0) && errors.len() < ERROR_BYTES_MAX,
                "guestfish has failed: {:.300}",
                errors.escape_ascii().to_string()
            );
            to.write_all(
                pending
                    .drain(..pending.len().saturating_sub(self.mark.len()))
                    .as_slice(),
            )?;
            heard = got.map_or(heard, |_| Instant::now());
        }
        Ok(String::from_utf8_lossy(&errors).into_owned())
    }

    pub(super) fn bytes(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Vec<u8>> {
        let mut answer = Bounded(Vec::new());
        self.run(words, &mut answer).map(|()| answer.0)
    }

    /// The output of a command, without its last line break.
    pub(super) fn text(&mut self, words: &[impl AsRef<[u8]>]) -> Result<String> {
        let bytes = self.bytes(words)?;
        Ok(String::from_utf8_lossy(bytes.strip_suffix(b"\n").unwrap_or(&bytes)).into_owned())
    }
}

impl Drop for Fish<'_> {
    fn drop(&mut self) {
        // The child has not been reaped, so its PID cannot have been reused.
        kill_process_group(Pid::from_child(&self.child), Signal::KILL).ok();
        self.child.wait().ok();
    }
}
