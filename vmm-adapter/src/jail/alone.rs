//! The user of a VMM outside of a cluster.
//!
//! A VMM with its own user reaches a volume by a link, which has to be renewed whenever the volume gets a new socket. The
//! standalone node does that. It finds the VM by the symbolic link `SOCKET.vm`, which leads to the VM's directory.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::{RuntimeRoot, VmSpec, VmmError, VolumeSpec, backend};

/// Time for a node to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

fn pointer(socket: &Path) -> PathBuf {
    socket.with_added_extension("vm")
}

/// Whether root serves a socket with this very program, which therefore renews links.
fn is_renewed(socket: &Path) -> bool {
    let program = |process: &str| {
        let meta = fs::metadata(format!("/proc/{process}/exe")).ok()?;
        Some((meta.dev(), meta.ino()))
    };
    let server = backend::connect(socket, CONNECT_TIMEOUT)
        .ok()
        .and_then(|stream| rustix::net::sockopt::socket_peercred(&stream).ok());
    server.is_some_and(|server| {
        server.uid.is_root()
            && program(&server.pid.as_raw_nonzero().to_string())
                .is_some_and(|its| Some(its) == program("self"))
    })
}

impl RuntimeRoot {
    /// Has the standalone node that serves a volume renew its link for a VM. Returns whether it will.
    pub fn entrust(&self, name: &str, volume: &VolumeSpec) -> bool {
        let (pointer, dir) = (pointer(&volume.socket), self.vm(name));
        // The volume may be in use by another VM, whose pointer has to stay.
        let is_taken = || {
            find(&volume.socket).is_some_and(|(root, other)| {
                let has_it = |spec: VmSpec| spec.volumes.iter().any(|its| its.socket == volume.socket);
                (root.path(), &*other) != (self.path(), name)
                    && matches!(root.running(&other), Ok(Some(_)))
                    && root.spec(&other).is_ok_and(has_it)
            })
        };
        if !rustix::process::geteuid().is_root() || !is_renewed(&volume.socket) || is_taken() {
            return false;
        }
        if pointer.is_symlink() {
            // If this fails, so does the next step.
            fs::remove_file(&pointer).ok();
        }
        std::path::absolute(dir.path())
            .and_then(|dir| std::os::unix::fs::symlink(dir, pointer))
            .is_ok()
    }

    /// A root like this one, under which a VM outside of a cluster gets a user of its own if all its links will be renewed.
    #[must_use]
    pub fn for_start(&self, spec: &VmSpec) -> RuntimeRoot {
        let root = RuntimeRoot::new(self.path());
        if spec.volumes.iter().all(|volume| self.entrust(&spec.name, volume)) {
            root.give_users();
        }
        root
    }
}

/// The VM that has last got a socket. Only root can say so.
fn find(socket: &Path) -> Option<(RuntimeRoot, String)> {
    let pointer = pointer(socket);
    pointer.symlink_metadata().ok().filter(|meta| meta.uid() == 0)?;
    let dir = fs::read_link(pointer).ok()?;
    Some((
        RuntimeRoot::new(dir.parent()?),
        dir.file_name()?.to_str()?.to_owned(),
    ))
}

/// For a standalone node that has just created a socket: lets the VM that has its volume reach it.
///
/// # Errors
/// That VM runs, and its directory cannot be read or changed.
pub fn renew_socket(socket: &Path) -> Result<(), VmmError> {
    find(socket).map_or(Ok(()), |(root, name)| root.renew_sockets(&name))
}
