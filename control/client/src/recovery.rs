//! The shutdown of a cluster, and its recovery key.

use serde::{Deserialize, Serialize};
use unibody_state::{Secret, ShutdownOrder, ShutdownPhase};
use utoipa::ToSchema;

/// A shutdown, from its order until the cluster resumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShutdownStatus {
    /// What was asked for.
    pub order: ShutdownOrder,
    /// How far it has come.
    pub phase: ShutdownPhase,
    /// What the cluster is doing or waiting for.
    pub text: String,
}

/// A request for the recovery key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyExport {
    /// Overwrite ledgers that have a newer control state than the one in use.
    #[serde(default)]
    pub force: bool,
    /// Only hand the key out. The ledgers keep the earlier key until a request has `confirm`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hold: bool,
    /// The fingerprint of the key that was stored. The request is refused if that is not the newest key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm: Option<String>,
}

/// The key that `unibody cluster rescue` needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExportedKey {
    /// One line of text.
    pub key: Secret,
    /// Its last 8 digits, which are no secret.
    pub fingerprint: String,
    /// The fingerprint of an earlier key that the ledgers still use. Confirming this key makes that one useless.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<String>,
}
