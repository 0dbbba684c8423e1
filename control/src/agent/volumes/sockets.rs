//! At which socket each volume is served. A cluster derives that from its name, and a node by itself is told.

use std::path::PathBuf;

use unibody_client::text::chain;
use unibody_state::{Refused, Volume};

use super::{Context, DetachAction, NodeError, Served, Volumes};

/// Queues offered to a guest in a cluster.
const QUEUES: u16 = 4;

/// Lets the VM that has a volume of a node by itself reach the volume's new socket.
pub(super) fn renew_link(name: &str, served: &Served) {
    if let Err(error) = unibody_vmm_adapter::renew_socket(&served.socket) {
        let cause = chain(&error);
        tracing::error!(volume = name, "the VM of volume {name} can not reach it: {cause}");
    }
}

impl Volumes {
    /// How a volume is to be served, if at all.
    pub(super) fn served(&self, name: &str) -> Option<Served> {
        let in_dir = |dir: &PathBuf| Served {
            socket: dir.join(format!("{name}.sock")),
            queues: QUEUES,
            read_only: false,
        };
        self.dir
            .as_ref()
            .map(in_dir)
            .or_else(|| self.chosen.get(name).cloned())
    }

    /// Serves an attached volume of a node by itself, now and under its later owners in this process.
    pub(crate) fn serve(&mut self, name: &str, record: &Volume, served: Served) -> Result<(), NodeError> {
        let attachment = self
            .attachments
            .find_mut(name)
            .filter(|attachment| !attachment.is_detaching());
        let attachment = attachment.ok_or_else(|| Refused::NoVolume(name.to_owned()))?;
        if attachment.export.is_some() {
            return Err(NodeError::Wrong(format!("volume {name} is served already")));
        }
        attachment.access.is_read_only = record.read_only || served.read_only;
        attachment.serve(record, &served, &self.sessions)?;
        renew_link(name, &served);
        self.chosen.insert(name.to_owned(), served);
        Ok(())
    }

    /// Forgets the socket of a volume of a node by itself, and gives the volume a new owner.
    pub(crate) fn stop_serving(&mut self, context: &Context, name: &str) {
        self.chosen.remove(name);
        if let Some(index) = self.attachments.index_of(name) {
            self.begin_detach(context, index, DetachAction::Nothing);
        }
    }

    /// A renamed volume of a node by itself keeps its socket.
    pub(crate) fn rename_served(&mut self, name: &str, to: &str) {
        if let Some(served) = self.chosen.remove(name) {
            self.chosen.insert(to.into(), served);
        }
    }
}
