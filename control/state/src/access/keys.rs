//! The keys of nodes and disks, and the secrets that rotations have given the cluster. Since format 18.
//!
//! * The key of a node can be revoked, and never replaced.
//! * No master key of disks is forgotten, since a disk may come back.
//! * A secret is replaced only while all nodes have keys: a node that misses the rotation has nothing else to show.
//! * Tunnels that are encrypted stay so.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    AccessCommand, Applied, Disk, FORMAT_WITH_KEYS, NODES_MAX, NodeId, Proof, Refused, Secret, State,
    check_range,
};

/// So many of the latest secrets are kept, to be shown to nodes that have missed rotations.
pub const SECRETS_KEPT: usize = 16;

/// How the others know a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeKey {
    /// Its Ed25519 key, hexadecimal. It is empty once it is revoked.
    pub public: String,
    /// A small number that no other node has, for its address within encrypted tunnels.
    pub number: u16,
}

/// All that the control state knows about keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Keys {
    /// The nodes that have told their keys.
    pub nodes: BTreeMap<NodeId, NodeKey>,
    /// The latest secrets, by the number of their rotation. The first secret, number 0, is only in `node.json`.
    pub secrets: BTreeMap<u32, Secret>,
    /// The master keys, from which those of encrypted disks follow. Each is for the disks that were added after its rotation.
    pub disks: BTreeMap<u32, Secret>,
    /// The names of removed and locked out nodes that know the present secret.
    pub removed: BTreeSet<String>,
    /// The nodes have spoken without TLS since the last rotation.
    pub was_plain: bool,
    /// The tunnels of NAT networks go through WireGuard.
    pub encrypts_tunnels: bool,
    /// The disks that are known to be encrypted. Some may have been removed. Since format 28.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub encrypted: BTreeSet<Disk>,
}

/// A change of [`Keys`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum KeyCommand {
    /// Records the public key of a node, unless it has one.
    Node(NodeId, String),
    /// Revokes the key of a node that is lost, and cannot be removed yet.
    Revoke(NodeId),
    /// Records the master key for new disks, unless there is one since the last rotation.
    Disks(Secret),
    /// Replaces the secret, and ends named tokens, invitations and the web authority.
    Rotate {
        /// The nodes to which the log was sent when this was proposed.
        nodes: BTreeSet<NodeId>,
        /// The new [`Keys::secrets`].
        secrets: BTreeMap<u32, Secret>,
    },
    /// Encrypts the tunnels. Proposed when all servers have WireGuard.
    EncryptTunnels,
}

impl Keys {
    /// Whether a node is locked out.
    pub fn is_revoked(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|key| key.public.is_empty())
    }

    /// Whether new disks have a master key.
    pub fn has_master(&self) -> bool {
        self.disks.contains_key(&self.rotation())
    }

    /// Identifies the cluster in ledgers and backups, also after a rescue. It follows from the first master key, and is no secret.
    pub fn site(&self) -> Option<String> {
        let digest = blake3::derive_key("unibody 2027-01 site", self.disks.values().next()?.0.as_bytes());
        Some(blake3::Hash::from(digest).to_hex()[..16].to_owned())
    }

    /// The number of the last rotation.
    pub fn rotation(&self) -> u32 {
        self.secrets.keys().next_back().copied().unwrap_or(0)
    }
}

fn check_key(key: &str) -> Result<(), Refused> {
    let fits = key.len() == 64 && key.bytes().all(|digit| digit.is_ascii_hexdigit());
    fits.then_some(())
        .ok_or_else(|| Refused::Invalid("a key has 64 hexadecimal digits".into()))
}

impl State {
    pub(crate) fn apply_keys(&mut self, command: &KeyCommand) -> Result<Applied, Refused> {
        let keys = Arc::make_mut(&mut self.keys);
        match command {
            KeyCommand::Node(node, public) => {
                self.nodes.get(node).ok_or(Refused::NoNode(*node))?;
                check_key(public)?;
                let is_free = |number: &u16| keys.nodes.values().all(|key| key.number != *number);
                let number = (1..=NODES_MAX as u16).find(is_free).unwrap_or_default();
                keys.nodes.entry(*node).or_insert(NodeKey {
                    public: public.clone(),
                    number,
                });
            }
            KeyCommand::Revoke(node) => {
                let key = keys.nodes.get_mut(node).ok_or_else(|| {
                    Refused::Conflict("the node has no key yet: drain and remove it first".into())
                })?;
                if !std::mem::take(&mut key.public).is_empty() {
                    keys.removed.insert(self.nodes[node].name.clone());
                }
            }
            KeyCommand::Disks(key) => {
                check_key(&key.0)?;
                keys.disks.entry(keys.rotation()).or_insert(key.clone());
            }
            KeyCommand::Rotate { nodes, secrets } => self.rotate(nodes, secrets)?,
            KeyCommand::EncryptTunnels => keys.encrypts_tunnels = true,
        }
        Ok(Applied::Done)
    }

    fn rotate(&mut self, nodes: &BTreeSet<NodeId>, secrets: &BTreeMap<u32, Secret>) -> Result<(), Refused> {
        check_range("the number of secrets", secrets.len(), 1..=SECRETS_KEPT)?;
        secrets.values().try_for_each(|secret| check_key(&secret.0))?;
        if !self.nodes.keys().eq(nodes) || secrets.keys().all(|number| *number <= self.keys.rotation()) {
            return Err(Refused::Conflict(
                "the nodes or the secret have changed meanwhile: try again".into(),
            ));
        }
        if let Some((_, node)) = self
            .nodes
            .iter()
            .find(|(node, _)| !self.keys.nodes.contains_key(node))
        {
            return Err(Refused::Conflict(format!(
                "node {} has not told its key yet, and would be locked out: start it, or remove it",
                node.name
            )));
        }
        self.replace_secrets(secrets)
    }

    pub(crate) fn replace_secrets(&mut self, secrets: &BTreeMap<u32, Secret>) -> Result<(), Refused> {
        let keys = Arc::make_mut(&mut self.keys);
        (keys.secrets, keys.removed, keys.was_plain) = (secrets.clone(), BTreeSet::new(), false);
        for name in Vec::from_iter(self.access.tokens.keys().cloned()) {
            self.apply_access(&AccessCommand::RemoveToken(name))?;
        }
        let access = Arc::make_mut(&mut self.access);
        access.web = None;
        for user in access.users.values_mut() {
            if let Proof::Invitation { until, .. } = &mut user.proof {
                *until = 0;
            }
        }
        Ok(())
    }

    /// Whether one of the disks is known to be encrypted.
    pub fn has_encrypted_disk(&self) -> bool {
        self.keys
            .encrypted
            .iter()
            .any(|disk| self.disks.contains_key(disk))
    }

    /// Notes that a disk is encrypted, which its node may be about to add.
    pub(crate) fn note_encrypted(&mut self, disk: Disk) {
        let encrypted = &mut Arc::make_mut(&mut self.keys).encrypted;
        encrypted.retain(|disk| self.disks.contains_key(disk));
        encrypted.insert(disk);
    }

    /// Forgets the key of a node that is being removed, and remembers that it knows the secret.
    pub(crate) fn forget_key(&mut self, node: NodeId) {
        if self.format >= FORMAT_WITH_KEYS {
            let keys = Arc::make_mut(&mut self.keys);
            if !keys.is_revoked(node) && keys.removed.len() < NODES_MAX {
                keys.removed.insert(self.nodes[&node].name.clone());
            }
            keys.nodes.remove(&node);
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::fixtures::add_node;
    use crate::{Command, FORMAT};

    fn key(digit: u32) -> Secret {
        Secret(digit.to_string().repeat(64))
    }

    #[test]
    fn keys_never_change_and_a_rotation_locks_no_member_out() {
        let (mut state, [a, b]) = (State::default(), [1, 2].map(NodeId));
        state.apply_all([
            add_node(a, "a", "a:1"),
            add_node(b, "b", "b:1"),
            Command::UseFormat { format: FORMAT },
        ]);
        let rotate = |nodes: &[NodeId], number| {
            Command::Keys(KeyCommand::Rotate {
                nodes: nodes.iter().copied().collect(),
                secrets: [(number, key(number))].into(),
            })
        };
        for digit in [1, 2] {
            state.apply_all(
                [KeyCommand::Node(a, key(digit).0), KeyCommand::Disks(key(digit))].map(Command::Keys),
            );
        }
        assert_eq!(
            (&state.keys.nodes[&a].public, &state.keys.disks[&0]),
            (&key(1).0, &key(1))
        );
        assert!(
            state
                .apply(&rotate(&[a, b], 1))
                .unwrap_err()
                .to_string()
                .contains("node b has not")
        );
        state.apply_all([Command::RemoveNode { node: b }]);
        assert!(
            state.apply(&rotate(&[a, b], 1)).is_err(),
            "the removed node may have got this secret"
        );
        assert!(state.keys.was_plain && state.keys.removed.contains("b"));
        state.apply_all([rotate(&[a], 1), Command::Keys(KeyCommand::Disks(key(3)))]);
        assert_eq!(state.keys.disks, [(0, key(1)), (1, key(3))].into());
        assert!(!state.keys.was_plain && state.keys.removed.is_empty());
        assert!(
            state.apply(&rotate(&[a], 1)).is_err(),
            "two secrets would have one number"
        );
    }
}
