//! The programs that download and unpack an image.
//!
//! Images are untrusted, so all programs that parse one are confined: they have no environment but `PATH`, 1 GiB of memory,
//! and can write no file. Under root they run with an id that nothing else has. Only the `curl` of a command is not confined,
//! because it needs the user's proxy, certificates and logins.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;

use anyhow::{Context, Result, anyhow, ensure};
use unibody_vmm_adapter::{FIRST_FREE_ID, lacks_free_ids};

use super::bytes::Cursor;
use super::container::Container;
use crate::is_installed;

/// The limit on the memory of a confined program.
const MEMORY_BYTES: u64 = 1 << 30;
/// A container lacks the free ids. Debian reserves this one.
const CONTAINER_ID: u32 = 65_533;
/// So much of a program's messages is kept, bytes.
const SAID_MAX: u64 = 64 << 10;

/// The command for a program, with no input.
pub(super) fn command(program: &str, is_confined: bool) -> Result<Command> {
    let mut command = Command::new(if is_confined { "prlimit" } else { program });
    command.stdin(Stdio::null());
    if !is_confined {
        // Remove only the secrets: other environment variables may name the user's proxy or certificates.
        for secret in ["UNIBODY_TOKEN", "RESTIC_PASSWORD", "AWS_SECRET_ACCESS_KEY"] {
            command.env_remove(secret);
        }
        return Ok(command);
    }
    for needed in ["prlimit", program] {
        ensure!(is_installed(needed), "{needed} is not installed");
    }
    // Children inherit this, so a set-user-ID program gives them nothing.
    rustix::thread::set_no_new_privs(true)?;
    command.args([
        &format!("--data={MEMORY_BYTES}"),
        "--fsize=0",
        "--core=0",
        "--",
        program,
    ]);
    command
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .current_dir("/");
    if rustix::process::geteuid().is_root() {
        let id = match lacks_free_ids() {
            true => CONTAINER_ID,
            false => FIRST_FREE_ID + std::process::id(),
        };
        command.uid(id).gid(id);
    }
    Ok(command)
}

/// It is killed when dropped.
struct Running {
    program: &'static str,
    child: Child,
    /// A confined program has no terminal for its messages.
    said: Option<JoinHandle<String>>,
}

impl Running {
    fn wait(&mut self) -> Result<(ExitStatus, String)> {
        let status = self.child.wait()?;
        Ok((
            status,
            self.said
                .take()
                .and_then(|said| said.join().ok())
                .unwrap_or_default(),
        ))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The child may have exited already.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

fn collect(mut from: impl Read) -> String {
    let mut said = Vec::new();
    from.by_ref().take(SAID_MAX).read_to_end(&mut said).ok();
    io::copy(&mut from, &mut io::sink()).ok();
    String::from_utf8_lossy(&said).trim().to_owned()
}

/// The error for a program that has failed.
pub(super) fn failure(program: &str, status: ExitStatus, said: &str) -> String {
    let why = said
        .lines()
        .next()
        .map_or_else(|| status.to_string(), str::to_owned);
    format!("{program} could not read the image to its end: {why:.500}")
}

/// All that feeds a pipe.
#[derive(Default)]
pub(super) struct Children {
    running: Vec<Running>,
    feeder: Option<JoinHandle<io::Result<()>>>,
}

impl Children {
    /// Starts a confined program that reads `input`. Returns its standard output.
    pub(super) fn run(&mut self, program: &'static str, args: &[&str], input: Stdio) -> Result<OwnedFd> {
        self.start(program, args, input, true)
    }

    /// The same for a program that may not be confined. Then its messages are shown, and not collected.
    pub(super) fn start(
        &mut self,
        program: &'static str,
        args: &[&str],
        input: Stdio,
        is_confined: bool,
    ) -> Result<OwnedFd> {
        let missing = || format!("{program} is needed for this image: install it");
        let mut command = command(program, is_confined).with_context(missing)?;
        command.args(args).stdin(input).stdout(Stdio::piped());
        if is_confined {
            command.stderr(Stdio::piped());
        }
        let mut child = command.spawn().with_context(missing)?;
        let output = child.stdout.take().context("its output is piped")?;
        let said = child
            .stderr
            .take()
            .map(|said| std::thread::spawn(|| collect(said)));
        self.running.push(Running { program, child, said });
        Ok(output.into())
    }

    /// The content of a container as the input for a program.
    pub(super) fn feed(&mut self, container: Container) -> Result<OwnedFd> {
        if let Container::File { path, .. } = &container {
            return Ok(std::fs::File::open(path)?.into());
        }
        let (output, mut input) = io::pipe()?;
        self.feeder = Some(std::thread::spawn(move || {
            let (mut from, mut piece) = (Cursor(container.bytes(), 0), vec![0; 1 << 20]);
            // A program that stops reading says why.
            while let got @ 1.. = from.read(&mut piece)?
                && input.write_all(&piece[..got]).is_ok()
            {}
            Ok(())
        }));
        Ok(output.into())
    }

    /// The first `most` bytes that a program unpacks from the beginning of a file, or as many as that holds.
    pub(super) fn unpack(mut self, program: &'static str, packed: Vec<u8>, most: usize) -> Result<Vec<u8>> {
        let ((output, mut input), mut plain) = (io::pipe()?, Vec::new());
        std::thread::spawn(move || input.write_all(&packed));
        std::fs::File::from(self.run(program, &["-dc"], output.into())?)
            .take(most as u64)
            .read_to_end(&mut plain)?;
        Ok(plain)
    }

    /// Waits for the last program. Returns its status and its messages.
    pub(super) fn wait_for_last(&mut self) -> Result<(ExitStatus, String)> {
        self.running.pop().context("a program runs")?.wait()
    }

    /// Checks that all have succeeded, so the image is complete. Call this after reading the last byte.
    pub(super) fn end(&mut self) -> Result<()> {
        if let Some(feeder) = self.feeder.take() {
            feeder
                .join()
                .map_err(|_| anyhow!("the reader of the image has ended"))??;
        }
        // In a pipe either end can be the cause of the other's failure.
        let mut failures = Vec::new();
        for mut running in self.running.drain(..) {
            let (status, said) = running.wait()?;
            failures.extend((!status.success()).then(|| failure(running.program, status, &said)));
        }
        ensure!(failures.is_empty(), "{}", failures.join("; "));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confined_program_has_no_environment_no_root_and_limits() {
        let output = |program, args: &[&str]| {
            String::from_utf8(
                command(program, true)
                    .unwrap()
                    .args(args)
                    .output()
                    .unwrap()
                    .stdout,
            )
            .unwrap()
        };
        assert!(output("env", &[]).lines().map(|line| &line[..5]).eq(["PATH="]));
        assert!(output("id", &["-u"]).trim().parse::<u32>().unwrap() > 0);
        assert_eq!(
            output("sh", &["-c", "ulimit -d; ulimit -f"]),
            format!("{}\n0\n", MEMORY_BYTES >> 10)
        );
    }
}
