//! The process of a server, which ends with the benchmark.

use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::{Context, Result};
use unibody_harness::Owned;

/// A running server. When this is dropped, the server is killed and its files are removed.
pub(crate) struct Server {
    pub(crate) process: Owned,
    pub(crate) socket: PathBuf,
    pub(crate) files: Vec<PathBuf>,
}

impl Server {
    /// Waits until a server that was started has made its socket.
    pub(crate) fn at(child: Child, socket: PathBuf, files: Vec<PathBuf>) -> Result<Self> {
        let process = Owned::new(child);
        let mut server = Server {
            process,
            socket,
            files,
        };
        server
            .process
            .wait_for_socket(&server.socket)
            .context("is the path of its program right?")?;
        Ok(server)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.pid()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.kill();
        // Its files may be gone.
        std::fs::remove_file(&self.socket).ok();
        for path in &self.files {
            if path.is_dir() {
                std::fs::remove_dir_all(path).ok()
            } else {
                std::fs::remove_file(path).ok()
            };
        }
    }
}

pub(crate) const NO_SETPRIV: &str = "setpriv does not start: install util-linux";

/// A command whose process is killed when this thread ends. A server that is stopped between its slices obeys no other signal.
pub(crate) fn ending_with_us(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}
