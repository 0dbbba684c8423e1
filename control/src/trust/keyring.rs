//! The secrets of the cluster and the keys of its nodes, as this node knows them.
//!
//! They come from the control state, and are copied to `keys.json`: commands need the secret while the node is down, and a node that
//! joins needs it before it has a state. A file that is lost or damaged is made again from the state.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use unibody_state::{FORMAT_SERVED, KeyCommand, NodeId, SECRETS_KEPT, Secret, State};

use super::secret::ClusterSecret;
use crate::{durable, envelope};

pub(crate) const FILE: &str = "keys.json";
const MAGIC: &str = "unibody keys";
/// The control format that has introduced the file.
const FILE_FORMAT: u32 = 18;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Contents {
    /// The first secret and the latest ones, in their order.
    secrets: Vec<ClusterSecret>,
    nodes: BTreeMap<NodeId, String>,
    /// Always true. Release 0.5.0 needs the key.
    requires_tls: bool,
}

impl Contents {
    fn secret(&self) -> &ClusterSecret {
        self.secrets.last().expect("the first secret is always kept")
    }
}

/// What a peer has shown in its handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Proof {
    pub(crate) node: NodeId,
    /// Its public key.
    pub(super) key: String,
    /// The rotation whose secret it knows, if that was the present one.
    pub(super) rotation: Option<u32>,
    /// The newest format that its program supports. Releases up to 0.5.0 do not tell.
    pub(crate) knows: Option<u32>,
}

/// All parts of a node share one keyring.
#[derive(Clone)]
pub struct Keyring {
    contents: watch::Sender<Contents>,
    /// The format of the state.
    format: Arc<AtomicU32>,
}

impl Keyring {
    pub(crate) fn new(secrets: Vec<ClusterSecret>) -> Self {
        Keyring::of(Contents {
            secrets,
            nodes: BTreeMap::new(),
            requires_tls: true,
        })
    }

    fn of(contents: Contents) -> Self {
        Keyring {
            contents: watch::Sender::new(contents),
            format: Arc::default(),
        }
    }

    /// The keyring of a new cluster.
    pub(crate) fn draw() -> Self {
        Keyring::new(vec![ClusterSecret::first(&crate::random::draw())])
    }

    /// The command that records the rotation with which a cluster of version 0.5 may have begun, if the state lacks it.
    pub(crate) fn first_rotation(&self, state: &State) -> Option<KeyCommand> {
        let secret = self.secret();
        (secret.rotation == 1 && state.keys.rotation() == 0).then(|| KeyCommand::Rotate {
            nodes: state.nodes.keys().copied().collect(),
            secrets: [(1, secret.text)].into(),
        })
    }

    /// The keyring of the node in `dir`, whose `node.json` has this secret.
    pub(crate) fn load(dir: &Path, first: ClusterSecret) -> Self {
        match read(dir).filter(|saved| saved.secrets.first() == Some(&first)) {
            Some(saved) => Keyring::of(saved),
            None => Keyring::new(vec![first]),
        }
    }

    /// Writes the file, unless it has all. Blocks.
    pub(crate) fn save(&self, dir: &Path) -> io::Result<()> {
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let contents = self.contents.borrow().clone();
        if read(dir).as_ref() == Some(&contents) {
            return Ok(());
        }
        durable::replace(&dir.join(FILE), &envelope::seal(MAGIC, FILE_FORMAT, &contents))
    }

    /// Takes over what a state says, unless it is from before the last rotation: a node that joins sees the whole past.
    pub(crate) fn follow(&self, state: &State) {
        self.format.fetch_max(state.format, Ordering::Relaxed);
        self.contents.send_if_modified(|known| {
            if state.keys.rotation() < known.secret().rotation {
                return false;
            }
            let later = state.keys.secrets.iter().map(|(&rotation, text)| ClusterSecret {
                rotation,
                text: text.clone(),
            });
            // After a power loss the state may be from before a lock-out, until a leader is heard.
            let revoked = |node| known.nodes.get(node).filter(|key| key.is_empty());
            let new = Contents {
                secrets: known.secrets[..1].iter().cloned().chain(later).collect(),
                nodes: state
                    .keys
                    .nodes
                    .iter()
                    .map(|(node, key)| (*node, revoked(node).unwrap_or(&key.public).clone()))
                    .collect(),
                requires_tls: true,
            };
            std::mem::replace(known, new) != *known
        });
    }

    /// Ends when the keyring has changed after this call.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut changes = self.contents.subscribe();
        async move { changes.changed().await.unwrap_or_default() }
    }

    /// The present secret.
    pub fn secret(&self) -> ClusterSecret {
        self.contents.borrow().secret().clone()
    }

    /// The first secret and the latest ones.
    pub(crate) fn secrets(&self) -> Vec<ClusterSecret> {
        self.contents.borrow().secrets.clone()
    }

    /// Whether a peer counts as the node that it has named, and can follow the log.
    pub(crate) fn admits(&self, proof: &Proof) -> bool {
        self.is_proven(proof) && !self.is_outdated(proof)
    }

    pub(super) fn is_proven(&self, proof: &Proof) -> bool {
        let known = self.contents.borrow();
        match known.nodes.get(&proof.node) {
            Some(listed) => proof.key == *listed,
            None => proof.rotation == Some(known.secret().rotation),
        }
    }

    /// A node that cannot follow the log serves nothing. If it still got leases, its volumes and VMs would never fail over.
    pub(super) fn is_outdated(&self, proof: &Proof) -> bool {
        proof.knows.unwrap_or(FORMAT_SERVED) < self.format.load(Ordering::Relaxed)
    }

    /// The command that gives the nodes of a state a new secret.
    pub(crate) fn rotation(&self, state: &State) -> KeyCommand {
        let known = self.contents.borrow();
        let kept = known.secrets[1..]
            .iter()
            .rev()
            .take(SECRETS_KEPT - 1)
            .map(|secret| (secret.rotation, secret.text.clone()));
        let new = (known.secret().rotation + 1, Secret(crate::random::draw()));
        KeyCommand::Rotate {
            nodes: state.nodes.keys().copied().collect(),
            secrets: kept.chain([new]).collect(),
        }
    }

    /// A value that is made anew when the secret has changed.
    pub(crate) fn derive<T: Clone + Send + 'static>(
        &self,
        make: impl Fn(&ClusterSecret) -> T + Send + Sync + 'static,
    ) -> Derived<T> {
        let (keyring, secret) = (self.clone(), self.secret());
        let last = Mutex::new((secret.rotation, make(&secret)));
        Derived(Arc::new(move || {
            let (mut last, secret) = (
                last.lock().unwrap_or_else(PoisonError::into_inner),
                keyring.secret(),
            );
            if last.0 != secret.rotation {
                *last = (secret.rotation, make(&secret));
            }
            last.1.clone()
        }))
    }
}

/// See [`Keyring::derive`].
#[derive(Clone)]
pub(crate) struct Derived<T>(Arc<dyn Fn() -> T + Send + Sync>);

impl<T> Derived<T> {
    pub(crate) fn get(&self) -> T {
        (self.0)()
    }
}

fn read(dir: &Path) -> Option<Contents> {
    envelope::open(MAGIC, &std::fs::read(dir.join(FILE)).ok()?).ok()
}
