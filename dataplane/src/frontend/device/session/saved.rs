//! A session in the form in which the next process gets it. Descriptors are indices into a list that travels beside it.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use vhost::vhost_user::VhostUserBackendReqHandlerMut;
use vhost::vhost_user::message::{VhostUserInflight, VhostUserMemoryRegion};

use super::Session;

/// Where a region of guest memory is.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct MemoryFile {
    pub(super) guest: u64,
    pub(super) user: u64,
    pub(super) offset: u64,
    pub(super) len: u64,
}

impl From<&VhostUserMemoryRegion> for MemoryFile {
    fn from(region: &VhostUserMemoryRegion) -> Self {
        MemoryFile {
            guest: region.guest_phys_addr,
            user: region.user_addr,
            offset: region.mmap_offset,
            len: region.memory_size,
        }
    }
}

/// Where the in-flight log is.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LogFile {
    offset: u64,
    len: u64,
    queues: u16,
    size: u16,
}

impl From<&VhostUserInflight> for LogFile {
    fn from(log: &VhostUserInflight) -> Self {
        LogFile {
            offset: log.mmap_offset,
            len: log.mmap_size,
            queues: log.num_queues,
            size: log.queue_size,
        }
    }
}

#[derive(Serialize, Deserialize)]
struct SavedVring {
    size: u16,
    rings: Option<[u64; 3]>,
    base: u16,
    kick: Option<usize>,
    call: Option<usize>,
    error: Option<usize>,
    kicked: bool,
    enabled: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedSession {
    pub(crate) features: u64,
    pub(crate) protocol: u64,
    owned: bool,
    begun: bool,
    memory: Vec<(MemoryFile, usize)>,
    log: Option<(LogFile, usize)>,
    vrings: Vec<SavedVring>,
}

/// Adds a copy of a descriptor to the list, and returns its index.
pub(crate) fn keep(fds: &mut Vec<OwnedFd>, fd: impl AsFd) -> io::Result<usize> {
    fds.push(fd.as_fd().try_clone_to_owned()?);
    Ok(fds.len() - 1)
}

/// A copy of a descriptor of the list.
pub(crate) fn kept(fds: &[OwnedFd], index: usize) -> io::Result<OwnedFd> {
    fds.get(index).ok_or(io::ErrorKind::NotFound)?.try_clone()
}

impl Session {
    /// Describes a session that has all its queues.
    pub(crate) fn save(&self, fds: &mut Vec<OwnedFd>) -> io::Result<SavedSession> {
        let mut saved = SavedSession {
            features: self.features,
            protocol: self.protocol,
            owned: self.owned,
            begun: self.begun,
            memory: Vec::new(),
            log: None,
            vrings: Vec::new(),
        };
        for (region, file) in &self.memory_files {
            saved.memory.push((*region, keep(fds, file)?));
        }
        if let Some((log, file)) = &self.log_file {
            saved.log = Some((*log, keep(fds, file)?));
        }
        let mut keep = |fd: &Option<OwnedFd>| fd.as_ref().map(|fd| keep(fds, fd)).transpose();
        for vring in &self.vrings {
            saved.vrings.push(SavedVring {
                size: vring.size,
                rings: vring.rings,
                base: vring.base,
                kick: keep(&vring.kick)?,
                call: keep(&vring.call)?,
                error: keep(&vring.error)?,
                kicked: vring.kicked,
                enabled: vring.enabled,
            });
        }
        Ok(saved)
    }

    /// Makes a new session of a held device continue a saved one.
    pub(crate) fn restore(&mut self, saved: &SavedSession, fds: &[OwnedFd]) -> io::Result<()> {
        (self.features, self.protocol) = (saved.features, saved.protocol);
        self.publish_features();
        (self.owned, self.begun) = (saved.owned, saved.begun);
        for &(region, file) in &saved.memory {
            let table = self.map(&self.memory(), region, kept(fds, file)?.into());
            self.memory = Arc::new(table.map_err(io::Error::other)?);
        }
        if let Some((log, file)) = saved.log {
            let log = VhostUserInflight::new(log.len, log.offset, log.queues, log.size);
            self.set_inflight_fd(&log, kept(fds, file)?.into())
                .map_err(io::Error::other)?;
        }
        let kept = |index: Option<usize>| index.map(|index| kept(fds, index)).transpose();
        for (vring, saved) in self.vrings.iter_mut().zip(&saved.vrings) {
            (vring.size, vring.rings, vring.base) = (saved.size, saved.rings, saved.base);
            (vring.kick, vring.call, vring.error) =
                (kept(saved.kick)?, kept(saved.call)?, kept(saved.error)?);
            (vring.kicked, vring.enabled) = (saved.kicked, saved.enabled);
        }
        self.start_all();
        Ok(())
    }
}
