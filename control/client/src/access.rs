//! The JSON of sessions, users, named tokens and certificates, and the calls for them. Times are seconds since 1970.

use anyhow::Result;
use serde::{Deserialize, Serialize};
use unibody_state::{OperatorRights, Role, Secret};
use utoipa::ToSchema;

use crate::Client;
use crate::cluster::path;

/// A request for a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// The user.
    pub name: String,
    /// Their password.
    pub password: Secret,
    /// Their one-time code, if they have turned these on.
    pub code: Option<String>,
}

/// The first password of a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Acceptance {
    /// The code in the invitation's link. It begins with the name of the user, up to its last dot.
    pub invitation: Secret,
    /// The password: at least 12 characters.
    pub password: Secret,
}

/// Another password for the user who asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPassword {
    /// At least 12 characters.
    pub password: Secret,
}

/// One-time codes (RFC 6238: SHA-1, 6 digits, 30 s) for the user who asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTotp {
    /// A random key of 20 bytes, in base 32.
    pub key: Secret,
    /// Its present code.
    pub code: String,
}

/// A session. All nodes accept it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Session {
    /// What follows `Bearer` in the header `authorization`.
    pub token: Secret,
    /// Its end.
    pub until: u64,
}

/// A user, or whoever asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UserSummary {
    /// The name. For a named token it is `token:NAME`, and for the API token it is empty.
    pub name: String,
    /// The role.
    pub role: Role,
    /// Whether a login needs a one-time code.
    pub totp: bool,
    /// The end of the invitation, while the user has no password.
    pub invited_until: Option<u64>,
}

/// A new user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewUser {
    /// The name: at most 64 letters, digits, `.`, `_` and `-`.
    pub name: String,
    /// The role.
    pub role: Role,
}

/// Another role for a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewRole {
    /// The role.
    pub role: Role,
}

/// What lets a user set a password, once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Invitation {
    /// The code.
    pub invitation: Secret,
    /// The page of this node, with `#/invitation/CODE`.
    pub link: Secret,
    /// Its end.
    pub until: u64,
}

/// A named token, without its text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenSummary {
    /// The name: at most 64 letters, digits, `.`, `_` and `-`.
    pub name: String,
    /// The role.
    pub role: Role,
    /// Its end, if it has one.
    pub until: Option<u64>,
    /// In answers: the user with whom it ends. Empty if the API token has made it, and absent if an older version has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maker: Option<String>,
}

/// A named token that was just made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreatedToken {
    /// Its text, as for `UNIBODY_TOKEN`. It cannot be shown again.
    pub token: Secret,
}

/// A certificate for all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewCertificate {
    /// The certificate and any intermediate ones, in any order: PEM, or the Base64 of a file in PEM, DER, PKCS #7 or PKCS #12.
    pub chain: String,
    /// Its private key in the same way, unless `chain` has that.
    #[serde(default)]
    pub key: Secret,
    /// The passphrase of the key or the PKCS #12 file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passphrase: Option<Secret>,
}

/// A certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CertificateSummary {
    /// Its host names and addresses.
    pub names: Vec<String>,
    /// Its end.
    pub until: u64,
    /// Its SHA-256, as browsers show it.
    pub fingerprint: String,
    /// The certificate as PEM.
    pub pem: String,
}

/// The certificates for browsers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Certificates {
    /// The cluster's web authority, which can be installed as trusted.
    pub authority: Option<CertificateSummary>,
    /// The certificate that it has issued for the nodes.
    pub nodes: Option<CertificateSummary>,
    /// The certificate that an admin has installed. It is served for its names.
    pub own: Option<CertificateSummary>,
}

impl Client {
    /// Replaces the cluster's secret. This client's credential ends with that.
    pub fn rotate(&self, force: bool, lock_out: Option<String>) -> Result<Rotated> {
        self.post("/v1/rotate", &Rotation { force, lock_out })
    }

    /// Removes an empty node, and waits until it has erased its secrets. With `force` it need not answer.
    pub fn retire_node(&self, node: &str, force: bool) -> Result<()> {
        self.delete(&path("nodes", node, if force { "?force=true" } else { "" }))
    }

    /// Says that a removed node has erased its secrets.
    pub fn confirm_erasure(&self, node: &str) -> Result<()> {
        self.post(&path("nodes", node, "/erased"), &())
    }

    /// Changes what a NAT network may do.
    pub fn set_network_rights(&self, network: &str, rights: unibody_state::NetworkRights) -> Result<()> {
        self.post(&path("networks", network, "/rights"), &rights)
    }

    /// Sets the password of an invited user, and logs them in.
    pub fn accept_invitation(&self, acceptance: &Acceptance) -> Result<Session> {
        self.post("/v1/session/invitation", acceptance)
    }

    /// All users.
    pub fn users(&self) -> Result<Vec<UserSummary>> {
        self.get("/v1/users")
    }

    /// Invites a new user.
    pub fn add_user(&self, new: &NewUser) -> Result<Invitation> {
        self.post("/v1/users", new)
    }

    /// Changes the role of a user.
    pub fn set_role(&self, name: &str, role: Role) -> Result<()> {
        self.put(&path("users", name, ""), &NewRole { role })
    }

    /// Ends a user's password, one-time codes and sessions, and invites them again.
    pub fn reset_user(&self, name: &str) -> Result<Invitation> {
        self.post(&path("users", name, "/reset"), &())
    }

    /// Removes a user.
    pub fn remove_user(&self, name: &str) -> Result<()> {
        self.delete(&path("users", name, ""))
    }

    /// All named tokens.
    pub fn tokens(&self) -> Result<Vec<TokenSummary>> {
        self.get("/v1/tokens")
    }

    /// Makes a named token.
    pub fn add_token(&self, new: &TokenSummary) -> Result<CreatedToken> {
        self.post("/v1/tokens", new)
    }

    /// Revokes a named token.
    pub fn remove_token(&self, name: &str) -> Result<()> {
        self.delete(&path("tokens", name, ""))
    }

    /// What is open to operators.
    pub fn operator_rights(&self) -> Result<OperatorRights> {
        self.get("/v1/settings/operators")
    }

    /// Replaces that.
    pub fn set_operator_rights(&self, rights: &OperatorRights) -> Result<()> {
        self.put("/v1/settings/operators", rights)
    }

    /// The certificates for browsers.
    pub fn certificates(&self) -> Result<Certificates> {
        self.get("/v1/certificate")
    }

    /// Installs one's own certificate, or removes it.
    pub fn set_certificate(&self, new: Option<&NewCertificate>) -> Result<()> {
        new.map_or_else(
            || self.delete("/v1/certificate"),
            |new| self.put("/v1/certificate", new),
        )
    }

    /// Draws a new web authority for the present nodes.
    pub fn renew_authority(&self) -> Result<()> {
        self.post("/v1/certificate/renew", &())
    }
}

/// A request to replace the cluster's secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Rotation {
    /// Do it although tasks are open or nodes are away. Those nodes trust the old secret until they have caught up.
    #[serde(default)]
    pub force: bool,
    /// A node that does not answer, and whose key is revoked first. It can only come back as a new node.
    #[serde(default)]
    pub lock_out: Option<String>,
}

/// The outcome of a rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rotated {
    /// How many rotations the cluster has had.
    pub rotation: u32,
    /// What a rotation cannot replace, and what a holder of the old secret may have added.
    pub left_to_do: Vec<String>,
}
