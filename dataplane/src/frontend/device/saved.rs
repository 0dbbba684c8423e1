//! Passes an export to the next process with its sockets open, so that the front end notices only a pause.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::connection::Connection;
use super::session::saved::{SavedSession, keep, kept};
use super::{Device, Handle};
use crate::frontend::{DeviceConfig, lock};

/// An export between two processes. Its descriptors are indices into a list that travels beside it.
#[derive(Serialize, Deserialize)]
pub struct SavedExport {
    /// The properties of the device.
    pub config: DeviceConfig,
    path: PathBuf,
    write_back: bool,
    listener: usize,
    connection: Option<(usize, Option<SavedSession>)>,
    back_channel: Option<usize>,
}

impl SavedExport {
    pub(in crate::frontend) fn listener(&self, fds: &[OwnedFd]) -> io::Result<(UnixListener, PathBuf)> {
        Ok((kept(fds, self.listener)?.into(), self.path.clone()))
    }
}

impl Device {
    /// Describes a held device, and lets go of its sockets without ending them.
    pub(in crate::frontend) fn save(self: &Arc<Self>, fds: &mut Vec<OwnedFd>) -> io::Result<SavedExport> {
        let mut work = lock(&self.work);
        let connection = work.connection.as_ref();
        if connection.is_some_and(|connection| !connection.session().is_still()) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let saved = SavedExport {
            config: Handle(Arc::clone(self)).config(),
            path: work.path.clone(),
            write_back: self.shared.write_back(),
            listener: keep(fds, work.listener.as_ref().ok_or(io::ErrorKind::NotFound)?)?,
            connection: connection.map_or(Ok(None), |connection| connection.save(fds))?,
            back_channel: lock(&self.back)
                .socket
                .as_ref()
                .map(|socket| keep(fds, socket))
                .transpose()?,
        };
        (work.listener, work.connection) = (None, None);
        Ok(saved)
    }

    /// Makes a new, held device continue the connection of a saved one.
    pub(in crate::frontend) fn restore(
        self: &Arc<Self>,
        saved: &SavedExport,
        fds: &[OwnedFd],
    ) -> io::Result<()> {
        let mut work = lock(&self.work);
        self.shared.set_write_back(saved.write_back);
        let Some((socket, session)) = &saved.connection else {
            return Ok(());
        };
        let stream = UnixStream::from(kept(fds, *socket)?);
        self.threads.watch(stream.as_raw_fd(), self.number)?;
        let mut connection = Connection::new(stream, self);
        if let Some(session) = session {
            connection.restore(self, session, fds)?;
        }
        if let Some(socket) = saved.back_channel {
            self.listens(kept(fds, socket)?);
        }
        self.connected.store(true, Ordering::Release);
        work.connection = Some(connection);
        Ok(())
    }
}
