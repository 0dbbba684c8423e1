//! Erases the secrets of a node that an admin has removed, and tells the cluster.
//!
//! A node erases only if it was asked to just before. That others call it removed is not enough: a state that was restored
//! from before its join does so too, and then this node may have the only copy of a master key.

use std::fs::{self, OpenOptions};
use std::io::{self, Read};
use std::path::Path;
use std::time::{Duration, Instant};

use unibody_client::Client;

use super::Member;
use crate::cluster::CONFIG_FILE;
use crate::state_store::file;
use crate::{raft, trust};

/// A request counts for so long. If the removal is refused after all, nothing follows from it.
const VALID: Duration = Duration::from_secs(120);
/// The rounds in which the other nodes are tried, and the pause between them. They may be electing a leader.
const ROUNDS: u32 = 15;
const PAUSE: Duration = Duration::from_secs(1);

/// A request to erase.
pub(super) struct Erasure {
    asked: Instant,
    name: String,
    /// The other nodes, if they are to be told.
    others: Vec<Client>,
}

impl Member {
    pub(super) fn prepare_erasure(&mut self, confirm: bool) {
        let state = &self.agent.view.state;
        let token = self.context.cluster.keyring().secret().api_token();
        let others = state
            .nodes
            .iter()
            .filter(|(node, _)| confirm && **node != self.context.me);
        let addresses = others.flat_map(|(_, node)| &node.addresses);
        self.erasure = Some(Erasure {
            asked: Instant::now(),
            name: (state.nodes.get(&self.context.me))
                .map_or(&self.config.name, |node| &node.name)
                .clone(),
            others: addresses.map(|address| Client::new(address, &token)).collect(),
        });
    }
}

impl Erasure {
    pub(super) fn is_valid(&self) -> bool {
        self.asked.elapsed() < VALID
    }

    /// Call this when the node has shut down. Blocks.
    pub(super) fn run(self, dir: &Path) {
        if let Err(error) = erase_secrets(dir) {
            return tracing::error!("the secrets in {} can not be erased: {error}", dir.display());
        }
        tracing::info!("the node has erased its secrets");
        for _ in 0..ROUNDS {
            if self.others.is_empty()
                || self
                    .others
                    .iter()
                    .any(|other| other.confirm_erasure(&self.name).is_ok())
            {
                return;
            }
            std::thread::sleep(PAUSE);
        }
        tracing::warn!("no other node has learned that the secrets are erased");
    }
}

/// Erases the files with secrets, their next versions, and the copies that rescues have kept. Other files may be the operator's.
fn erase_secrets(dir: &Path) -> io::Result<()> {
    let with_secrets = [raft::FILE, trust::FILE, CONFIG_FILE]
        .into_iter()
        .chain(file::FILES);
    for path in with_secrets.map(|name| dir.join(name)) {
        erase(&path.with_extension("new"))?;
        erase(&path)?;
    }
    for entry in dir.read_dir()? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() && (name == "rescue" || name.starts_with("before-rescue-")) {
            erase_secrets(&entry.path())?;
        }
    }
    fs::File::open(dir)?.sync_all()
}

/// Overwrites a file before it is removed, since its blocks would otherwise keep their content.
fn erase(path: &Path) -> io::Result<()> {
    let mut file = match OpenOptions::new().write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    io::copy(&mut io::repeat(0).take(file.metadata()?.len()), &mut file)?;
    file.sync_all()?;
    fs::remove_file(path)
}
