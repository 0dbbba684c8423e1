//! Who may use the API besides the holders of the API token, and the certificates for browsers. Since format 17.
//!
//! * Passwords, invitations and named tokens are kept as hashes.
//! * A session is not stored. It is valid while its user has the same epoch, and has not revoked it.
//! * The tasks of a credential are cancelled when it is removed, reset, or given a lower role. So are the tokens that a user
//!   has made, since format 28.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Applied, NetworkRights, Refused, State, check_limit, check_range, is_name};

/// Limit on the users, on the named tokens, and on each list of [`OperatorRights`].
const ENTRIES_MAX: usize = 1000;
/// A user who logs out of more sessions than this, before they would have ended, loses all sessions.
const REVOKED_MAX: usize = 64;

/// A text that `Debug` does not show.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

/// What a user or a named token may do. Each role includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Reads status, events, history and metrics.
    Viewer,
    /// Runs VMs, with their volumes and snapshots. Makes and restores backups.
    Operator,
    /// Everything. This equals root on every node.
    Admin,
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Role::Viewer => "viewer",
            Role::Operator => "operator",
            Role::Admin => "admin",
        })
    }
}

/// How a user proves who they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum Proof {
    /// By the code of an invitation, which sets a password once.
    Invitation {
        /// The hash of the code.
        hash: Secret,
        /// Its end, seconds since 1970.
        until: u64,
    },
    /// By a password: its hash, in the PHC format.
    Password(Secret),
}

/// A person who logs in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// What they may do.
    pub role: Role,
    /// How they log in.
    pub proof: Proof,
    /// The key of their one-time codes, in base 32.
    pub totp: Option<Secret>,
    /// The time step of the last one-time code that was used.
    pub totp_step: u64,
    /// Part of the signature of their sessions. No two users ever have the same.
    pub epoch: u64,
    /// The sessions that were logged out, each with the time at which it would have ended.
    pub revoked: BTreeMap<String, u64>,
}

/// The credential of a program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamedToken {
    /// What it may do.
    pub role: Role,
    /// The hash of its text.
    pub hash: Secret,
    /// Its end, seconds since 1970.
    pub until: Option<u64>,
    /// The user with whom it ends. Empty if the API token has made it. Tokens from before format 28 have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maker: Option<String>,
}

/// How events and tasks name a named token. No user can have such a name.
pub fn token_user(name: &str) -> String {
    format!("token:{name}")
}

/// A certificate with its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Certified {
    /// The certificate, and any intermediate ones, as PEM.
    pub chain: String,
    /// The private key, as PEM.
    pub key: Secret,
    /// Its host names and addresses. For an authority: those from which its constraints were made.
    pub names: Vec<String>,
    /// Its end, seconds since 1970.
    pub until: u64,
}

/// The web authority, and the certificate that it has issued for all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebCertificates {
    /// The authority.
    pub authority: Certified,
    /// The certificate of the nodes.
    pub nodes: Certified,
}

/// What admins have opened to operators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OperatorRights {
    /// Hosts without a public address from which operators may import images, each as `HOST` or `HOST:PORT`.
    pub import_hosts: Vec<String>,
    /// The bridged networks to which operators may connect VMs.
    pub networks: Vec<String>,
}

/// All that the control state knows about access.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Access {
    /// Users by name.
    pub users: BTreeMap<String, User>,
    /// Named tokens by name.
    pub tokens: BTreeMap<String, NamedToken>,
    /// What is open to operators.
    pub operators: OperatorRights,
    /// The certificates that the cluster has made.
    pub web: Option<WebCertificates>,
    /// The certificate that an admin has installed.
    pub own: Option<Certified>,
    last_epoch: u64,
}

/// A change of one user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum UserChange {
    /// Creates the user.
    Add(Role, Proof),
    /// Gives them another role.
    Role(Role),
    /// Replaces their password and their one-time codes by an invitation, and ends their sessions.
    Reset(Proof),
    /// Sets the hash of their password and ends their sessions, if they still have this epoch.
    Password(u64, Secret),
    /// Turns one-time codes on, with a key and the step of the first code, or off.
    Totp(Option<(Secret, u64)>),
    /// Uses up the one-time code of a time step. Refused if that was done before.
    UseCode(u64),
    /// Ends one session.
    LogOut {
        /// The session.
        session: String,
        /// When it would have ended.
        until: u64,
        /// The present time.
        now: u64,
    },
    /// Removes the user.
    Remove,
}

/// A change of [`Access`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub enum AccessCommand {
    /// Changes the user with this name.
    User(String, UserChange),
    /// Adds a named token.
    AddToken(String, NamedToken),
    /// Removes one.
    RemoveToken(String),
    /// Sets what is open to operators.
    Operators(OperatorRights),
    /// Replaces the certificates that the cluster has made.
    Web(Box<WebCertificates>),
    /// Installs or removes the admin's certificate.
    Own(Option<Certified>),
    /// Changes what the NAT network with this name may do. Since format 28.
    Network(String, NetworkRights),
    /// Records that the removed node with this name has erased its secrets. Since format 28.
    Erased(String),
    /// Records that a disk is encrypted. Since format 28.
    Encrypted(crate::Disk),
}

fn check_new<T>(all: &BTreeMap<String, T>, name: &str, what: &str) -> Result<(), Refused> {
    if !is_name(name) {
        return Err(Refused::Name(name.into()));
    }
    if all.contains_key(name) {
        return Err(Refused::Conflict(format!("there is a {what} {name} already")));
    }
    check_limit(all.len(), ENTRIES_MAX, "users, and as many named tokens")
}

fn missing(what: &str, name: &str) -> Refused {
    Refused::Absent(format!("{what} {name}: see `unibody {what} list`"))
}

impl Access {
    /// Returns whether the user has lost rights.
    fn change_user(&mut self, name: &str, change: &UserChange) -> Result<bool, Refused> {
        let epoch = self.last_epoch + 1;
        if let UserChange::Add(role, proof) = change {
            check_new(&self.users, name, "user")?;
            let user = User {
                role: *role,
                proof: proof.clone(),
                totp: None,
                totp_step: 0,
                epoch,
                revoked: BTreeMap::new(),
            };
            self.users.insert(name.into(), user);
        }
        let user = self.users.get_mut(name).ok_or_else(|| missing("user", name))?;
        match change {
            UserChange::Add(..) => {}
            UserChange::Role(role) => return Ok(std::mem::replace(&mut user.role, *role) > *role),
            UserChange::Reset(proof) => (user.proof, user.totp, user.epoch) = (proof.clone(), None, epoch),
            UserChange::Password(seen, _) if *seen != user.epoch => return Err(Refused::overtaken(name)),
            UserChange::Password(_, hash) => {
                (user.proof, user.epoch) = (Proof::Password(hash.clone()), epoch)
            }
            UserChange::Totp(Some((key, step))) => (user.totp, user.totp_step) = (Some(key.clone()), *step),
            UserChange::Totp(None) => user.totp = None,
            UserChange::UseCode(step) if *step <= user.totp_step => return Err(Refused::overtaken(name)),
            UserChange::UseCode(step) => user.totp_step = *step,
            UserChange::LogOut { session, until, now } => {
                user.revoked.retain(|_, until| *until > *now);
                user.revoked.insert(session.clone(), *until);
                if user.revoked.len() > REVOKED_MAX {
                    user.epoch = epoch;
                }
            }
            UserChange::Remove => return Ok(self.users.remove(name).is_some()),
        }
        if user.epoch == epoch {
            user.revoked.clear();
            self.last_epoch = epoch;
        }
        Ok(matches!(change, UserChange::Reset(_)))
    }
}

impl State {
    pub(crate) fn apply_access(&mut self, command: &AccessCommand) -> Result<Applied, Refused> {
        let access = Arc::make_mut(&mut self.access);
        match command {
            AccessCommand::User(name, change) => {
                if access.change_user(name, change)? {
                    self.cancel_tasks_of(name);
                    self.end_tokens_of(name)?;
                }
            }
            AccessCommand::AddToken(name, token) => {
                check_new(&access.tokens, name, "token")?;
                // The maker may have lost their rights since they asked.
                let is_admin = |user: &String| {
                    access
                        .users
                        .get(user)
                        .is_some_and(|user| user.role == Role::Admin)
                };
                if let Some(user) = token
                    .maker
                    .as_ref()
                    .filter(|user| !user.is_empty() && !is_admin(user))
                {
                    return Err(Refused::overtaken(user));
                }
                access.tokens.insert(name.clone(), token.clone());
            }
            AccessCommand::RemoveToken(name) => {
                access.tokens.remove(name).ok_or_else(|| missing("token", name))?;
                self.cancel_tasks_of(&token_user(name));
            }
            AccessCommand::Operators(rights) => {
                check_range(
                    "the number of hosts or networks",
                    rights.import_hosts.len().max(rights.networks.len()),
                    0..=ENTRIES_MAX,
                )?;
                let is_host = |host: &&String| {
                    (1..=260).contains(&host.len())
                        && host
                            .bytes()
                            .all(|c| c.is_ascii_alphanumeric() || b".-_:[]".contains(&c))
                };
                if let Some(host) = rights.import_hosts.iter().find(|host| !is_host(host)) {
                    return Err(Refused::Invalid(format!(
                        "{host:?} is no host: write HOST or HOST:PORT, without http:// and a path"
                    )));
                }
                if let Some(name) = rights
                    .networks
                    .iter()
                    .find(|name| !self.networks.contains_key(*name))
                {
                    return Err(Refused::NoNetwork(name.clone()));
                }
                access.operators = rights.clone();
            }
            AccessCommand::Web(web) => access.web = Some((**web).clone()),
            AccessCommand::Own(own) => access.own.clone_from(own),
            AccessCommand::Network(name, rights) => return self.set_network_rights(name, *rights),
            AccessCommand::Encrypted(disk) => self.note_encrypted(*disk),
            AccessCommand::Erased(name) => {
                Arc::make_mut(&mut self.keys).removed.remove(name);
            }
        }
        Ok(Applied::Done)
    }

    fn end_tokens_of(&mut self, user: &str) -> Result<(), Refused> {
        let tokens = self.access.tokens.iter();
        let own = tokens.filter(|(_, token)| token.maker.as_deref() == Some(user));
        for name in Vec::from_iter(own.map(|(name, _)| name.clone())) {
            self.apply_access(&AccessCommand::RemoveToken(name))?;
        }
        Ok(())
    }

    /// Closes a network that was deleted, so that another one with its name is not open to operators.
    pub(crate) fn close_network(&mut self, name: &str) {
        Arc::make_mut(&mut self.access)
            .operators
            .networks
            .retain(|open| open != name);
    }
}
