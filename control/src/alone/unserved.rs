//! Serves the volumes that flags and earlier commands name, and opens the control socket. What the machine prevents at the
//! start is retried, and everything else is served meanwhile.

use std::path::Path;

use unibody_client::socket::VolumeSpec;
use unibody_client::text::chain;
use unibody_dataplane::frontend::ServeError;

use super::{Alone, socket};
use crate::error::NodeError;
use crate::state_store::file::ExecuteError;

impl Alone {
    pub(super) fn serve_at_start(&mut self) -> Result<(), NodeError> {
        let state = self.state();
        for (name, why) in state
            .volumes
            .keys()
            .filter_map(|name| Some((name, self.why_unattached(name)?)))
        {
            tracing::warn!("volume {name} is not served yet: {why}; the node will try again");
        }
        let mut saved = self.agent.disks.places.volumes().clone();
        for spec in self.options.volumes.clone() {
            saved.remove(&spec.name);
            let size = state.volumes.get(&spec.name).map(|record| record.size);
            if size.is_none() && self.agent.disks.has_later_volumes() {
                // If the volume were created again, its guest would find an empty disk.
                tracing::warn!(
                    "volume {} is not created, since it may be one of the newer ones. If it should begin empty, use `unibody \
                     volume create`",
                    spec.name
                );
                continue;
            }
            if let Some((has, asked)) = size.zip(spec.size).filter(|(has, asked)| asked < has) {
                tracing::warn!(
                    "volume {} has {} MiB; the smaller `size=` of {} MiB is ignored",
                    spec.name,
                    has >> 20,
                    asked >> 20
                );
            }
            self.serve_or_retry(spec)?;
        }
        for (name, served) in saved {
            let spec = VolumeSpec {
                name: name.clone(),
                socket: Some(served.socket),
                queues: Some(served.queues),
                read_only: served.read_only,
                ..VolumeSpec::default()
            };
            if let Err(error) = self.serve_or_retry(spec) {
                tracing::warn!(
                    "{}: serve it with `unibody volume attach {name} --socket PATH`",
                    chain(&error)
                );
            }
        }
        match self.open_control_socket() {
            Err(error) if is_temporary(&error) => {
                tracing::warn!(
                    "this node cannot receive commands: {}; the node will try again",
                    chain(&error)
                );
                Ok(())
            }
            opened => opened,
        }
    }

    /// Serves a volume. If the machine prevents that, it is retried later.
    fn serve_or_retry(&mut self, spec: VolumeSpec) -> Result<(), NodeError> {
        let Err(error) = self.serve_with_directory(&spec) else {
            return Ok(());
        };
        if self.why_unattached(&spec.name).is_none() {
            if !is_temporary(&error) {
                return Err(error);
            }
            tracing::warn!("{}; the node will try again", chain(&error));
        }
        self.unserved.insert(spec.name.clone(), (spec, chain(&error)));
        Ok(())
    }

    /// Serves a volume, and creates the directory of its socket if it is missing: directories below `/run` are empty
    /// after a reboot.
    fn serve_with_directory(&mut self, spec: &VolumeSpec) -> Result<(), NodeError> {
        spec.socket.as_deref().map(make_directory_of);
        self.serve_volume(spec)
    }

    fn open_control_socket(&mut self) -> Result<(), NodeError> {
        if let (Some(path), None) = (&self.options.control, &self.socket) {
            make_directory_of(path);
            let handle = self.handle.clone();
            let socket = socket::listen(path, move |request| handle.answer(request));
            self.socket = Some(socket.map_err(NodeError::Control)?);
        }
        Ok(())
    }

    /// Tries everything again. The status shows the errors.
    pub(super) fn retry_unserved(&mut self) {
        self.open_control_socket().ok();
        for (name, (spec, _)) in std::mem::take(&mut self.unserved) {
            match self.serve_with_directory(&spec) {
                Ok(()) => tracing::info!(volume = name, "volume {name} is served now"),
                Err(error) => drop(self.unserved.insert(name, (spec, chain(&error)))),
            }
        }
    }
}

/// Creates the directory of a socket. If that fails, binding the socket reports the reason.
fn make_directory_of(socket: &Path) {
    let directory = socket
        .parent()
        .filter(|directory| !directory.as_os_str().is_empty());
    directory.map(std::fs::create_dir_all);
}

/// Whether a later attempt may succeed with the same options.
fn is_temporary(error: &NodeError) -> bool {
    match error {
        NodeError::Serve {
            source: ServeError::Io { source, .. },
            ..
        }
        | NodeError::Control(ServeError::Io { source, .. }) => {
            source.kind() != std::io::ErrorKind::InvalidInput
        }
        NodeError::Execute(error) => matches!(error, ExecuteError::Write { .. }),
        NodeError::Unwritten(_) => true,
        _ => false,
    }
}
