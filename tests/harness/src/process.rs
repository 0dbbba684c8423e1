//! Child processes.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::wait::{retry, wait_until};

/// A child process that is killed when this is dropped.
pub struct Owned(Child);

impl Owned {
    /// Takes over a child.
    pub fn new(child: Child) -> Self {
        Owned(child)
    }

    /// Starts a server, which gets its own share of the CPU.
    pub fn server(command: &mut Command) -> Self {
        let child = crate::session::spawn(command.stdin(Stdio::null()));
        Owned(child.unwrap_or_else(|error| panic!("{command:?} cannot be started: {error}")))
    }

    /// The same. Also returns the lines that it prints.
    pub fn spawn(command: &mut Command) -> (Self, impl Iterator<Item = String> + use<>) {
        Owned::server(command.stdout(Stdio::piped())).with_lines()
    }

    /// Takes the lines that a process prints to a pipe.
    pub fn with_lines(mut self) -> (Self, impl Iterator<Item = String> + use<>) {
        let lines = BufReader::new(self.0.stdout.take().unwrap()).lines();
        (self, lines.map_while(Result::ok))
    }

    /// Starts a node, and waits until it says that it is ready.
    pub fn ready(command: &mut Command) -> Self {
        let (node, mut lines) = Owned::spawn(command);
        assert!(lines.any(|line| line == "ready"), "{command:?} did not start");
        node
    }

    /// Waits until a server has made its socket.
    ///
    /// # Errors
    /// It ends, or takes more than 30 s.
    pub fn wait_for_socket(&mut self, socket: &Path) -> Result<()> {
        let in_time = wait_until(Duration::from_secs(30), || socket.exists() || !self.is_alive());
        if let Some(status) = self.0.try_wait()? {
            bail!("the server of {} has ended: {status}", socket.display());
        }
        ensure!(
            in_time,
            "the server has not made {} within 30 s",
            socket.display()
        );
        Ok(())
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Whether the process is running.
    pub fn is_alive(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Sends the process a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("the process should be running");
    }

    /// Kills the process with SIGKILL and waits for its end.
    pub fn kill(&mut self) {
        // An error means that the process has ended already.
        self.0.kill().ok();
        self.0.wait().ok();
    }

    /// Waits for the end of the process. Returns `None` if it does not end within `timeout`.
    pub fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        retry(timeout, Duration::from_millis(10), || {
            self.0.try_wait().unwrap().ok_or(())
        })
        .ok()
    }

    /// Ends the process with SIGTERM. It has to end within `timeout`.
    pub fn terminate(&mut self, timeout: Duration) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait(timeout).expect("the process should end")
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs a short command. If it fails, the error has its output.
pub fn run(command: &mut Command) -> Result<Output> {
    let output = command.output().with_context(|| {
        format!("{command:?} cannot be started (`cargo xtask test --due` installs the tools)")
    })?;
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
