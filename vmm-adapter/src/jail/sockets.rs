//! The sockets to which a VMM with its own user connects. That of a volume is a hard link in the VM's directory.
//!
//! A socket has one group. So when a VM gets it, every other has lost it.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use super::share;
use crate::runtime::{RuntimeRoot, VmDir};
use crate::{VmSpec, VmmError, VolumeSpec};

/// Keeps a renewal from bringing back a link that is being removed.
static RENEWAL: Mutex<()> = Mutex::new(());

/// The socket of a volume as the VMM sees it.
pub(crate) fn link(volume: &str) -> PathBuf {
    format!("./{volume}.vol").into()
}

/// Makes a link under a temporary name.
fn new_link(dir: &VmDir, volume: &VolumeSpec) -> std::io::Result<PathBuf> {
    let new = dir.path().join(link(&volume.name)).with_added_extension("new");
    // If removal fails, `hard_link` reports the existing file.
    fs::remove_file(&new).ok();
    fs::hard_link(&volume.socket, &new).map(|()| new)
}

/// Why the sockets of a VM cannot be linked.
pub(super) fn obstacle(dir: &VmDir, spec: &VmSpec) -> Option<String> {
    let volume = spec.volumes.first()?;
    let error = new_link(dir, volume).and_then(fs::remove_file).err()?;
    let (dir, socket) = (dir.path().display(), volume.socket.display());
    (error.kind() == ErrorKind::CrossesDevices)
        .then(|| format!("{dir} and {socket} are on different mounts: put them on one"))
}

/// Lets a user connect to a volume. Returns the volume as the VMM sees it.
pub(super) fn grant(dir: &VmDir, id: u32, volume: &VolumeSpec) -> Result<VolumeSpec, VmmError> {
    let failed = || VmmError::io("linking the socket", &volume.socket);
    let (new, socket) = (new_link(dir, volume).map_err(failed())?, link(&volume.name));
    share(&new, id, 0o660)?;
    fs::rename(&new, dir.path().join(&socket)).map_err(failed())?;
    // A rename between two links to one file leaves both.
    fs::remove_file(new).ok();
    Ok(VolumeSpec {
        socket,
        ..volume.clone()
    })
}

/// Has `plug` add a volume to a running VMM.
pub(crate) fn add<T>(
    dir: &VmDir,
    volume: &VolumeSpec,
    plug: impl FnOnce(&VolumeSpec) -> Result<T, VmmError>,
) -> Result<T, VmmError> {
    let Some(id) = dir.user()? else {
        return plug(volume);
    };
    // The user needs the first error.
    plug(&grant(dir, id, volume)?).inspect_err(|_| _ = revoke(dir, &volume.name))
}

/// Keeps a VMM from connecting to a volume again.
pub(crate) fn revoke(dir: &VmDir, volume: &str) -> Result<(), VmmError> {
    let _renewal = RENEWAL.lock().unwrap_or_else(PoisonError::into_inner);
    let path = dir.path().join(link(volume));
    let Ok(meta) = path.metadata() else { return Ok(()) };
    // The VMM may have kept the file by `O_PATH`.
    if dir.user()? == Some(meta.gid()) {
        share(&path, 0, 0o600)?;
    }
    fs::remove_file(&path).map_err(VmmError::io("removing", path))
}

/// Makes the links of a running VM lead to the present sockets of its volumes.
fn renew(dir: &VmDir, id: u32, volumes: &[VolumeSpec]) -> Result<(), VmmError> {
    let _renewal = RENEWAL.lock().unwrap_or_else(PoisonError::into_inner);
    for volume in volumes {
        // The export sets the mode of a new socket, perhaps after it was linked.
        if let (Ok(old), Ok(new)) = (
            dir.path().join(link(&volume.name)).metadata(),
            volume.socket.metadata(),
        ) && (old.ino() != new.ino() || new.gid() == id && new.mode() & 0o60 == 0)
        {
            grant(dir, id, volume)?;
        }
    }
    Ok(())
}

/// Lets a running VMM connect to a socket that was made in its directory.
pub(crate) fn admit(dir: &VmDir, socket: &Path) -> Result<(), VmmError> {
    dir.user()?.map_or(Ok(()), |id| share(socket, id, 0o660))
}

impl RuntimeRoot {
    /// Lets a VM, if it runs, reach those of its volumes that have got a new socket.
    ///
    /// # Errors
    /// Its directory cannot be read or changed.
    pub fn renew_sockets(&self, name: &str) -> Result<(), VmmError> {
        let dir = self.vm(name);
        dir.user()?
            .map_or(Ok(()), |id| renew(&dir, id, &self.spec(name)?.volumes))
    }

    /// Lets a VM, if it runs, reach a new socket in its directory.
    ///
    /// # Errors
    /// The socket's group cannot be set.
    pub fn admit(&self, name: &str, socket: &Path) -> Result<(), VmmError> {
        admit(&self.vm(name), socket)
    }
}
