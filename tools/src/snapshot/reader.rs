//! A snapshot as a disk of its own: a temporary, read-only clone, served on this machine.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Result;
use unibody_client::snapshots::{Action, Kind, NewClones};
use unibody_client::socket::{Request, VolumeSpec, call};

use super::ask;
use crate::commands::volume;
use crate::flags::node::Target;
use crate::image;

/// If this program is killed, its clone is deleted after so many seconds. One that is in use stays.
const SECONDS: u32 = 600;

/// The clone. It is deleted when this is dropped, which must follow the end of all connections to its socket.
pub(crate) struct Reader<'a> {
    target: &'a Target,
    name: String,
    socket: PathBuf,
    /// For the socket of a node by itself.
    dir: Option<tempfile::TempDir>,
}

impl<'a> Reader<'a> {
    /// Serves a snapshot of a volume.
    pub(crate) fn open(target: &'a Target, volume: &str, snapshot: &str) -> Result<Self> {
        let nanos = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let name = format!("{:.40}.read-{:x}", volume, nanos as u64);
        let new = NewClones {
            names: vec![name.clone()],
            snapshot: Some(snapshot.to_owned()),
            seconds: Some(SECONDS),
        };
        ask::<()>(target, Kind::Volume, volume, Action::Clone(new))?;
        let mut reader = Reader {
            target,
            name,
            socket: PathBuf::new(),
            dir: None,
        };
        if let Target::Alone(control) = target {
            let dir = reader
                .dir
                .insert(tempfile::Builder::new().prefix("unibody-").tempdir()?);
            serve(control, &reader.name, &dir.path().join("volume.sock"))?;
        }
        reader.socket = image::socket(target, &reader.name)?;
        Ok(reader)
    }

    /// Its vhost-user socket.
    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }
}

/// Has a node by itself serve a volume that was just made.
fn serve(control: &Path, name: &str, socket: &Path) -> Result<()> {
    let spec = VolumeSpec {
        name: name.to_owned(),
        size: None,
        mirror: None,
        stripe_width: None,
        stripe_unit: None,
        socket: Some(socket.to_owned()),
        queues: None,
        read_only: false,
    };
    call(control, &Request::VolumeServe(spec))?;
    Ok(())
}

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        if let Err(why) = volume::delete_unused(self.target, &self.name) {
            eprintln!(
                "unibody: the temporary volume {} is left over, and expires: {why:#}",
                self.name
            );
        }
    }
}
