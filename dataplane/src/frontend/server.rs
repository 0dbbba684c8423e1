//! A device's socket, and the handle by which the device is exported.
//!
//! The socket gets mode 0600 before it accepts connections. A stale socket file is replaced only if no process listens
//! on it. One front end is served at a time; the next one waits until the current one disconnects.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

use super::device::{Device, Handle, SavedExport};
use super::{DeviceConfig, DeviceId, Plane, QUEUE_SIZE_MAX, QUEUES_MAX, SECTOR, Shared};

/// Why a device cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A property is out of range.
    #[error("{0}")]
    Config(&'static str),
    /// Another process serves at this socket.
    #[error("another process is listening on {0}: stop it, or choose another path")]
    InUse(PathBuf),
    /// The path exists and is not a socket.
    #[error("{0} exists and is not a socket: remove it, or choose another path")]
    NotASocket(PathBuf),
    /// A system call failed.
    #[error("can not serve on {path}")]
    Io {
        /// The socket.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

/// An exported device. Dropping it stops serving, waits for its requests in flight, and removes the socket.
pub struct Export {
    shared: Arc<Shared>,
    device: Arc<Device>,
    /// The number of broken queues that were reported to the operator.
    broken_told: AtomicU64,
    ended: bool,
}

impl Export {
    /// Serves a device on a new socket at `path`.
    ///
    /// # Errors
    /// The configuration is invalid, or the socket cannot be created.
    pub fn new(
        device: DeviceId,
        config: DeviceConfig,
        path: &Path,
        plane: Arc<dyn Plane>,
    ) -> Result<Self, ServeError> {
        Export::listening(device, config, path, plane, false)
    }

    fn listening(
        device: DeviceId,
        config: DeviceConfig,
        path: &Path,
        plane: Arc<dyn Plane>,
        is_held: bool,
    ) -> Result<Self, ServeError> {
        check(&config)?;
        let export = Export::unopened(device, config, plane, (listen(path)?, path.to_owned()), is_held);
        let opened = export.and_then(|export| export.device.open().map(|()| export));
        opened.map_err(|source| ServeError::Io {
            path: path.to_owned(),
            source,
        })
    }

    /// Like [`Export::new`], but [held](Handle::hold) from the start.
    ///
    /// # Errors
    /// The same.
    pub fn held(
        device: DeviceId,
        config: DeviceConfig,
        path: &Path,
        plane: Arc<dyn Plane>,
    ) -> Result<Self, ServeError> {
        Export::listening(device, config, path, plane, true)
    }

    fn unopened(
        device: DeviceId,
        config: DeviceConfig,
        plane: Arc<dyn Plane>,
        socket: (UnixListener, PathBuf),
        is_held: bool,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared::new(config));
        shared.is_held.store(is_held, Ordering::Relaxed);
        Ok(Export {
            device: Device::new(device, Arc::clone(&shared), plane, socket)?,
            shared,
            broken_told: AtomicU64::new(0),
            ended: false,
        })
    }

    /// Gives up the sockets of a held export for the next process, and adds its descriptors to `fds`. The front end stays
    /// connected for as long as these are open.
    ///
    /// # Errors
    /// A request is in flight, or there are too many open files. The export and `fds` are unchanged then.
    pub fn save(&self, fds: &mut Vec<OwnedFd>) -> io::Result<SavedExport> {
        let before = fds.len();
        self.device.save(fds).inspect_err(|_| fds.truncate(before))
    }

    /// Continues a saved export, held.
    ///
    /// # Errors
    /// A descriptor is missing, or the guest's memory cannot be mapped.
    pub fn restore(
        device: DeviceId,
        saved: &SavedExport,
        fds: &[OwnedFd],
        plane: Arc<dyn Plane>,
    ) -> io::Result<Self> {
        let export = Export::unopened(device, saved.config.clone(), plane, saved.listener(fds)?, true)?;
        export.device.restore(saved, fds)?;
        export.device.open()?;
        Ok(export)
    }

    /// A handle with which other threads hold and watch the export.
    pub fn handle(&self) -> Handle {
        Handle(Arc::clone(&self.device))
    }

    /// Stops serving, and does `then` when nothing is in flight any more and the socket is removed. `then` runs on a
    /// thread that serves other devices as well: it must not wait for anything, nor drop an export.
    pub fn end(mut self, then: impl FnOnce() + Send + 'static) {
        self.ended = true;
        self.device.end(Box::new(then));
    }

    /// Size, cache mode and counters.
    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Changes the device's size, rounded down to sectors. Call this after the volume has grown. A front end that
    /// supports notifications gets one as soon as its guest uses the device.
    pub fn resize(&self, bytes: u64) {
        self.shared.set_capacity(bytes / SECTOR * SECTOR);
        self.device.notify_size(true);
    }

    /// Call this periodically. It reports queues that broke since the last call, because the request path does not log.
    /// It also repeats the notification of a new size that the front end has not read yet.
    pub fn look(&self) {
        if self.connected() {
            self.device.notify_size(false);
        }
        let broken = self.shared.counters.queues_broken.load(Ordering::Relaxed);
        let said = broken > self.broken_told.load(Ordering::Relaxed)
            && self.device.report(
                "its guest's driver broke the rules of virtio: a queue does nothing until the driver starts anew",
            );
        if said {
            self.broken_told.store(broken, Ordering::Relaxed);
        }
    }

    /// A front end is connected.
    pub fn connected(&self) -> bool {
        self.device.connected()
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        if !self.ended {
            let (ended, done) = mpsc::channel();
            self.device.end(Box::new(move || {
                ended.send(()).ok();
            }));
            done.recv().ok();
        }
    }
}

fn check(config: &DeviceConfig) -> Result<(), ServeError> {
    let refuse = |why| Err(ServeError::Config(why));
    if !config.capacity_bytes.is_multiple_of(SECTOR) {
        return refuse("the size of a device must be a multiple of 512 bytes");
    }
    if !(1..=QUEUES_MAX).contains(&config.queues_max) {
        return refuse("a device has 1 to 64 queues");
    }
    if !config.queue_size_max.is_power_of_two() || config.queue_size_max > QUEUE_SIZE_MAX {
        return refuse("the size of a queue is a power of two up to 1024");
    }
    Ok(())
}

/// A listening socket of mode 0600 at `path`.
///
/// # Errors
/// Another process listens at `path`, the path is not a socket, or the socket cannot be created.
pub fn listen(path: &Path) -> Result<UnixListener, ServeError> {
    let io = |source| ServeError::Io {
        path: path.to_owned(),
        source,
    };
    match std::fs::symlink_metadata(path) {
        Err(gone) if gone.kind() == io::ErrorKind::NotFound => {}
        Err(other) => return Err(io(other)),
        Ok(meta) if !meta.file_type().is_socket() => return Err(ServeError::NotASocket(path.to_owned())),
        Ok(_) => match UnixStream::connect(path) {
            Err(refused) if refused.kind() == io::ErrorKind::ConnectionRefused => {
                std::fs::remove_file(path).map_err(io)?;
            }
            Err(gone) if gone.kind() == io::ErrorKind::NotFound => {}
            Ok(_) => return Err(ServeError::InUse(path.to_owned())),
            Err(other) => return Err(io(other)),
        },
    }
    // SAFETY: an all-zero sockaddr_un is valid.
    let mut address: libc::sockaddr_un = unsafe { std::mem::zeroed() };
    address.sun_family = libc::AF_UNIX as libc::sa_family_t;
    let bytes = path.as_os_str().as_bytes();
    if bytes.len() >= address.sun_path.len() || bytes.contains(&0) {
        return Err(io(io::Error::new(
            io::ErrorKind::InvalidInput,
            "a socket's path has at most 107 bytes",
        )));
    }
    for (to, from) in address.sun_path.iter_mut().zip(bytes) {
        *to = *from as libc::c_char;
    }
    let last = |failed: bool| {
        if failed {
            Err(io(io::Error::last_os_error()))
        } else {
            Ok(())
        }
    };
    // SAFETY: makes a new descriptor, checked below.
    let fd = unsafe { libc::socket(libc::AF_UNIX, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0) };
    last(fd < 0)?;
    // SAFETY: nobody else owns the new descriptor.
    let fd = unsafe { OwnedFd::from_raw_fd(fd) };
    // The mode is set between bind and listen: nobody can connect in between.
    // SAFETY: the address is valid for its whole length.
    let bound = unsafe {
        libc::bind(
            fd.as_raw_fd(),
            (&raw const address).cast(),
            size_of::<libc::sockaddr_un>() as libc::socklen_t,
        )
    };
    last(bound != 0)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).map_err(io)?;
    // SAFETY: a system call on our own descriptor.
    last(unsafe { libc::listen(fd.as_raw_fd(), 4) } != 0)?;
    Ok(UnixListener::from(fd))
}
