//! Another vhost-user-blk server: qemu-storage-daemon with a file. It is used to test the guests themselves, independently of
//! our data plane.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use super::tail;
use crate::{Owned, tool};

/// A running qemu-storage-daemon. It is killed when this is dropped.
pub struct StorageDaemon {
    process: Owned,
    socket: PathBuf,
}

impl StorageDaemon {
    /// Serves the file `image` on `socket`. A block device is used with direct I/O.
    ///
    /// # Errors
    /// The program is missing, or does not create its socket in time.
    pub fn start(image: &Path, socket: &Path, queues: u16) -> Result<Self> {
        let log = socket.with_extension("log");
        let output = std::fs::File::create(&log)?;
        let is_device = image.metadata()?.file_type().is_block_device();
        let driver = if is_device {
            "host_device,cache.direct=on,aio=io_uring"
        } else {
            "file"
        };
        let child = Command::new(tool("qemu-storage-daemon", "qemu-system-x86")?)
            .arg("--blockdev")
            .arg(format!("driver={driver},node-name=disk,filename={}", image.display()))
            .arg("--export")
            .arg(format!(
                "type=vhost-user-blk,id=export,node-name=disk,addr.type=unix,addr.path={},writable=on,num-queues={queues}",
                socket.display()
            ))
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .context("starting qemu-storage-daemon")?;
        let mut process = Owned::new(child);
        process.wait_for_socket(socket).with_context(|| tail(&log))?;
        Ok(StorageDaemon {
            process,
            socket: socket.to_path_buf(),
        })
    }

    /// The path of its socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Kills the daemon. Acknowledged writes are in the file, at least in the page cache.
    pub fn stop(mut self) {
        self.process.kill();
    }
}
