//! Real guests for tests: a Linux that executes commands, and the tiny kernel of `vmm-adapter`, which also boots where a stock
//! kernel is too slow.
//!
//! Invariants: every wait has a timeout. Every process started here is killed when its owner is dropped. Downloads and built
//! files go to the cache directory that the caller gives (inside the cargo target directory), and nothing is installed.
//!
//! The Linux guest starts QEMU itself, without the VMM adapter. So a test can tell a fault of the adapter from one of the data
//! plane.

pub mod backend;
pub mod boot_disk;
mod cpio;
pub mod debian;
mod kernel;
mod linux;
pub mod pvh;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

pub use linux::{GuestVolume, LinuxGuest, LinuxOptions, boot_files};

/// Pause between two checks of a wait.
const POLL: Duration = Duration::from_millis(20);

/// A child process that is killed when this is dropped.
pub struct Owned(Child);

impl Owned {
    /// Takes over a child.
    pub fn new(child: Child) -> Self {
        Owned(child)
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Whether the process is running.
    pub fn is_alive(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Kills the process with SIGKILL and waits for its end.
    pub fn kill(&mut self) {
        // An error means that the process has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }

    /// Waits for the end of the process. Returns false if it does not end within `timeout`.
    pub fn wait(&mut self, timeout: Duration) -> bool {
        wait_until(timeout, || !self.is_alive())
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Waits until `condition` is true. Returns false if that does not happen within `timeout`.
pub fn wait_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        if condition() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL);
    }
}

/// Finds a program of the machine. The error names the Debian package with it.
pub fn tool(name: &str, package: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let more = ["/bin", "/sbin", "/usr/bin", "/usr/sbin"].map(PathBuf::from);
    let found = std::env::split_paths(&path)
        .chain(more)
        .map(|dir| dir.join(name))
        .find(|path| path.is_file());
    found.with_context(|| {
        format!("{name} is missing: install the Debian package {package} (`cargo xtask test` does so)")
    })
}

/// Runs a short command. If it fails, the error has its output.
fn run(command: &mut Command) -> Result<Output> {
    let output = command
        .output()
        .with_context(|| format!("{command:?} cannot be started"))?;
    if !output.status.success() {
        let text = [output.stdout, output.stderr].concat();
        bail!(
            "{command:?} ended with {}:\n{}",
            output.status,
            String::from_utf8_lossy(&text)
        );
    }
    Ok(output)
}

/// The last lines of a log, for an error message.
fn tail(path: &Path) -> String {
    let bytes = std::fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(25)..].join("\n")
}
