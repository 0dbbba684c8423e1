//! The secret that all nodes of a cluster share, and what is derived from it.

use serde::{Deserialize, Serialize};
use unibody_client::connection::Credentials;

/// The beginning of an API token that a rotation has made.
const ROTATED: &str = "tls-";

/// A secret of a cluster, with the number of the rotation that has made it. The first one has the number 0.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterSecret {
    pub(crate) rotation: u32,
    /// 64 hexadecimal digits.
    pub(crate) text: unibody_state::Secret,
}

pub(super) fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

impl ClusterSecret {
    pub(crate) fn first(text: &str) -> Self {
        ClusterSecret {
            rotation: 0,
            text: unibody_state::Secret(text.to_owned()),
        }
    }

    /// A text that is not hexadecimal stands for itself, and so matches no other secret.
    fn bytes(&self) -> Vec<u8> {
        let text = self.text.0.as_bytes();
        data_encoding::HEXLOWER_PERMISSIVE
            .decode(text)
            .unwrap_or_else(|_| text.to_vec())
    }

    fn derive(&self, context: &str) -> [u8; 32] {
        blake3::derive_key(context, &self.bytes())
    }

    /// For the proofs in a handshake.
    pub(super) fn proving_key(&self) -> [u8; 32] {
        self.derive("unibody 2026-12 proof of the secret")
    }

    /// The key in the join token that ends at this time.
    pub(super) fn join_key(&self, until: u64) -> [u8; 32] {
        blake3::keyed_hash(&self.derive("unibody 2026-12 join tokens"), &until.to_le_bytes()).into()
    }

    /// The private key of WireGuard on the machine of the node with this number.
    pub(crate) fn tunnel_key(&self, number: u16) -> [u8; 32] {
        blake3::keyed_hash(&self.derive("unibody 2026-12 tunnels"), &number.to_le_bytes()).into()
    }

    /// The token that users of the API need.
    pub fn api_token(&self) -> String {
        let prefix = if self.rotation > 0 { ROTATED } else { "" };
        format!("{prefix}{}", hex(&self.derive("unibody 2026-11 api token")))
    }

    /// The API token, with the proof that its holder is a node.
    pub(crate) fn credentials(&self) -> Credentials {
        Credentials::of_node(
            &self.api_token(),
            &hex(&self.derive("unibody 2026-12 proof of a node")),
        )
    }

    /// The key that signs sessions.
    pub(crate) fn signing_key(&self) -> [u8; 32] {
        self.derive("unibody 2026-12 sessions")
    }
}
