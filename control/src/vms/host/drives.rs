//! Serves the SATA disks, CD-ROMs and UEFI variables of a VM by NBD. Each connection of QEMU gets a worker.
//!
//! Invariants:
//!
//! * A write is flushed before it is acknowledged. A live migration enables the write cache of a disk without telling the guest.
//! * A disk is served only from the instance of its volume that the guest has started with. A worker has no in-flight log that
//!   would tell, so the instance is compared after the worker has connected, and before it greets QEMU.
//! * QEMU repeats the requests of a broken connection. The export has ended the old ones before it serves the next worker.

use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{Builder, sleep};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use unibody_vmm_adapter::find;

use super::node::{Node, lock, volume_of};
use super::saver::Saver;
use super::worker;

/// Pause after a failure, and between two looks for an export.
const PAUSE: Duration = Duration::from_millis(200);

/// What a drive holds.
pub(super) enum Medium {
    Cdrom,
    /// A disk, with the instance of its volume.
    Disk(u128),
    /// The local file of the UEFI variables.
    Flash(Arc<Saver>),
}

struct Drive {
    node: Arc<Node>,
    vm: String,
    /// The socket of the volume.
    volume: PathBuf,
    medium: Medium,
    listener: UnixListener,
    /// The present worker ends with this socket.
    worker: Mutex<Option<UnixStream>>,
    has_ended: AtomicBool,
    /// Why the last worker has failed, until the next one serves.
    error: Mutex<Option<String>>,
}

impl Drive {
    fn run(&self) {
        while !self.has_ended.load(Ordering::Relaxed) {
            let served = self
                .listener
                .accept()
                .map_err(Into::into)
                .and_then(|(client, _)| self.serve(client));
            if let Err(error) = served {
                *lock(&self.error) = Some(format!("{error:#}"));
                sleep(PAUSE);
            }
        }
    }

    fn serve(&self, client: UnixStream) -> Result<()> {
        let admit = |socket| {
            *lock(&self.worker) = Some(socket);
            self.admit()?;
            *lock(&self.error) = None;
            Ok(())
        };
        let task = match &self.medium {
            Medium::Cdrom => "cdrom",
            Medium::Disk(_) => "disk",
            Medium::Flash(saver) => {
                return worker::serve_drive(("flash", saver.file()), client, admit, || saver.save_flash());
            }
        };
        // After a refusal QEMU would wait longer each time.
        while self.node.instance(volume_of(&self.volume)).is_none() {
            if self.has_ended.load(Ordering::Relaxed) {
                return Ok(());
            }
            *lock(&self.error) = Some("it is not served on this node".into());
            sleep(PAUSE);
        }
        worker::serve_drive((task, &self.volume), client, admit, || false)
    }

    fn admit(&self) -> Result<()> {
        // The target of a live migration reads the variables before it has their volume.
        if matches!(self.medium, Medium::Flash(_)) {
            return Ok(());
        }
        let (vm, volume) = (&self.vm, volume_of(&self.volume));
        let served = self
            .node
            .instance(volume)
            .filter(|_| !self.has_ended.load(Ordering::Relaxed));
        let served = served.context("its export has ended")?;
        if matches!(self.medium, Medium::Disk(instance) if instance != served) {
            self.node.record(
                vm,
                format!("volume {volume} may have lost writes of VM {vm}, which is restarted"),
            );
            find(&self.node.root, vm)?.map(|vmm| vmm.kill(vm)).transpose()?;
            bail!("it may have lost writes");
        }
        Ok(())
    }
}

/// Serves one drive until it is dropped.
pub(super) struct Server(Arc<Drive>);

impl Server {
    pub(super) fn start(
        node: &Arc<Node>,
        vm: &str,
        path: &Path,
        volume: PathBuf,
        medium: Medium,
    ) -> Result<Self> {
        // If the old socket cannot be removed, the next line reports that.
        std::fs::remove_file(path).ok();
        let listener =
            UnixListener::bind(path).with_context(|| format!("{} can not be created", path.display()))?;
        node.root.admit(vm, path)?;
        let drive = Arc::new(Drive {
            node: Arc::clone(node),
            vm: vm.to_owned(),
            volume,
            medium,
            listener,
            worker: Mutex::default(),
            has_ended: AtomicBool::new(false),
            error: Mutex::default(),
        });
        let server = Server(Arc::clone(&drive));
        Builder::new().name("drive".into()).spawn(move || drive.run())?;
        Ok(server)
    }

    pub(super) fn volume(&self) -> &str {
        volume_of(&self.0.volume)
    }

    /// Ends the present worker, which would not notice that its export is gone. QEMU connects again.
    pub(super) fn end_worker(&self) {
        lock(&self.0.worker)
            .take()
            .map(|socket| socket.shutdown(Shutdown::Both));
    }

    pub(super) fn trouble(&self) -> Option<String> {
        lock(&self.0.error)
            .as_ref()
            .map(|why| format!("VM {} waits for volume {}: {why}", self.0.vm, self.volume()))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.0.has_ended.store(true, Ordering::Relaxed);
        rustix::net::shutdown(&self.0.listener, rustix::net::Shutdown::Both).ok();
        self.end_worker();
    }
}
