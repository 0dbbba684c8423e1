//! Retries what the machine prevented at the start: volumes without an owner because the state could not be written,
//! sockets that could not be bound, the control socket. Everything else is served meanwhile.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use unibody_dataplane::frontend::ServeError;

use super::*;

/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// What has to be retried.
#[derive(Default)]
pub(super) struct Waiting {
    /// Volumes that are not attached, and why.
    unattached: BTreeMap<String, String>,
    /// The volumes that are not served as their flags or saved settings say, and why.
    unserved: BTreeMap<String, (VolumeSpec, String)>,
    /// When the last attempt was made.
    tried: Option<Instant>,
}

impl Waiting {
    /// The reason why a volume is not attached or not served, if it is not.
    pub(super) fn why(&self, name: &str) -> Option<&str> {
        let unattached = self.unattached.get(name);
        let unserved = self.unserved.get(name).map(|(_, why)| why);
        unattached.or(unserved).map(String::as_str)
    }

    /// Drops a volume that was deleted.
    pub(super) fn forget(&mut self, name: &str) {
        self.unattached.remove(name);
        self.unserved.remove(name);
    }

    /// Volumes that are not attached, and why.
    pub(super) fn unattached(&self) -> &BTreeMap<String, String> {
        &self.unattached
    }
}

impl Node {
    /// Records that a volume could not be attached, so that this is retried.
    pub(super) fn retry_attaching(&mut self, name: &str, error: &NodeError) {
        let why = chain(error);
        self.notices.push(format!(
            "volume {name} is not served yet: {why}; the node will try again"
        ));
        self.waiting.unattached.insert(name.to_owned(), why);
    }

    /// Serves a volume. If the machine prevents that, it is retried later.
    pub(super) fn serve_or_retry(&mut self, spec: &VolumeSpec) -> Result<(), NodeError> {
        match self.serve_with_directory(spec) {
            Err(error) if is_temporary(&error) || self.waiting.unattached.contains_key(&spec.name) => {
                let why = chain(&error);
                if !self.waiting.unattached.contains_key(&spec.name) {
                    self.notices.push(format!("{why}; the node will try again"));
                }
                self.waiting
                    .unserved
                    .insert(spec.name.clone(), (spec.clone(), why));
                Ok(())
            }
            served => served,
        }
    }

    /// Serves a volume, and creates the directory of its socket if it is missing: directories below `/run` are empty
    /// after a reboot.
    fn serve_with_directory(&mut self, spec: &VolumeSpec) -> Result<(), NodeError> {
        spec.socket.as_deref().map(make_directory_of);
        self.serve_volume(spec)
    }

    /// Opens the control socket. If the machine prevents that, it is retried later.
    pub(super) fn open_control_socket(&mut self) -> Result<(), NodeError> {
        let Some(path) = self
            .options
            .control
            .as_ref()
            .filter(|_| self._control_socket.is_none())
        else {
            return Ok(());
        };
        make_directory_of(path);
        match operator::listen(path, self.sender.clone()).map_err(NodeError::Control) {
            Ok(socket) => self._control_socket = Some(socket),
            Err(error) if !is_temporary(&error) => return Err(error),
            // Report the error once, not at each attempt.
            Err(error) if self.waiting.tried.is_none() => self.notices.push(format!(
                "this node cannot receive commands: {}; the node will try again",
                chain(&error)
            )),
            Err(_) => {}
        }
        Ok(())
    }

    /// Attaches a volume now if that is being retried, because a command needs it.
    ///
    /// # Errors
    /// When the volume still cannot be attached.
    pub(super) fn attach_waiting(&mut self, name: &str) -> Result<(), NodeError> {
        if !self.waiting.unattached.contains_key(name) {
            return Ok(());
        }
        let failed = self.attach_again(vec![name.to_owned()]).pop();
        failed.map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Tries again to attach volumes. Returns those for which it failed, and why.
    fn attach_again(&mut self, names: Vec<String>) -> Vec<(String, NodeError)> {
        let failed = self.attach(names.clone());
        let mut waiting = std::mem::take(&mut self.waiting.unattached);
        for name in &names {
            waiting.remove(name);
        }
        waiting.extend(failed.iter().map(|(name, error)| (name.clone(), chain(error))));
        for name in names.iter().filter(|name| !waiting.contains_key(*name)) {
            tracing::info!(volume = name, "volume {name} is attached now");
        }
        self.waiting.unattached = waiting;
        failed
    }

    /// Retries everything, if the next attempt is due.
    pub(super) fn retry_waiting(&mut self, now: Instant) {
        if self.waiting.tried.is_some_and(|tried| now < tried + RETRY_PAUSE) {
            return;
        }
        self.waiting.tried = Some(now);
        let notices_before = self.notices.len();
        // The socket may be free by now.
        self.open_control_socket().ok();
        // The status shows the errors.
        self.attach_again(self.waiting.unattached.keys().cloned().collect());
        for (name, (spec, _)) in self.waiting.unserved.clone() {
            if self.waiting.unattached.contains_key(&name) {
                continue;
            }
            // A command may already have served the volume.
            let volume = self.volumes.find(&name);
            let served = volume.is_some_and(|volume| volume.export.is_some());
            let tried = if served {
                Ok(())
            } else {
                self.serve_with_directory(&spec)
            };
            match tried {
                Ok(()) => {
                    self.waiting.unserved.remove(&name);
                    tracing::info!(volume = name, "volume {name} is served now");
                }
                Err(error) => {
                    self.waiting.unserved.insert(name, (spec, chain(&error)));
                }
            }
        }
        // Keep only the notices of the start: these attempts must not add more.
        self.notices.truncate(notices_before);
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
        _ => false,
    }
}
