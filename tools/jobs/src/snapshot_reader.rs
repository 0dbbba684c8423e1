//! A snapshot as a disk of its own: a temporary, read-only clone, served on this machine.

use std::path::{Path, PathBuf};

use anyhow::Result;
use unibody_client::snapshots::Kind;
use unibody_client::{Serving, Target};

use crate::caller::Caller;

/// If this program is killed, its clone is deleted after so many seconds. One that is in use stays.
const SECONDS: u32 = 600;

/// The warning for a user who reads a snapshot, if it is doubtful.
pub(crate) fn doubt(target: &Target, kind: Kind, name: &str, snapshot: &str) -> Result<Option<String>> {
    let list = target.snapshots(kind, name)?.snapshots;
    let is_doubtful = list.iter().any(|found| found.name == snapshot && found.doubtful);
    Ok(is_doubtful.then(|| format!("snapshot {snapshot} of {name} is doubtful: a recovery may have changed its content, so check the data before you rely on it")))
}

/// The clone. It is deleted when this is dropped, which must follow the end of all connections to its socket.
pub(crate) struct Reader<'a> {
    target: &'a Target,
    caller: &'a Caller,
    name: String,
    socket: PathBuf,
    /// For the socket of a node by itself.
    dir: Option<tempfile::TempDir>,
}

impl<'a> Reader<'a> {
    /// Only makes the clone, which expires after `seconds`.
    pub(crate) fn unserved(
        target: &'a Target,
        volume: &str,
        snapshot: &str,
        seconds: u32,
        caller: &'a Caller,
    ) -> Result<Self> {
        caller.warn_if(doubt(target, Kind::Volume, volume, snapshot)?);
        let name = format!("{volume:.40}.read-{:x}", crate::now().as_nanos() as u64);
        target.clone_volume(volume, vec![name.clone()], Some(snapshot), Some(seconds))?;
        Ok(Reader {
            target,
            caller,
            name,
            socket: PathBuf::new(),
            dir: None,
        })
    }

    /// Serves a snapshot of a volume.
    pub(crate) fn open(target: &'a Target, volume: &str, snapshot: &str, caller: &'a Caller) -> Result<Self> {
        let mut reader = Reader::unserved(target, volume, snapshot, SECONDS, caller)?;
        if target.is_alone() {
            let dir = tempfile::Builder::new().prefix("unibody-").tempdir()?;
            let serving = Serving::at(Some(dir.path().join("volume.sock")));
            reader.dir = Some(dir);
            target.attach(&reader.name, None, &serving, false)?;
        }
        reader.socket = target.local_socket(&reader.name)?;
        Ok(reader)
    }

    /// The name of the clone.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Its vhost-user socket.
    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }
}

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        if let Err(why) = self.target.delete_when_unused(&self.name, false) {
            self.caller.warn(format!(
                "the temporary volume {} is left over, and expires: {why:#}",
                self.name
            ));
        }
    }
}
