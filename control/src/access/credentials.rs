//! Makes and checks bearer tokens.
//!
//! | kind | text |
//! | --- | --- |
//! | the API token | 64 hexadecimal digits |
//! | a named token | `token.NAME.RANDOM.KEY` |
//! | a session | `session.USER.RANDOM.END.SIGNATURE.KEY` |
//! | an attempt at a task | `task.ID.ATTEMPT.SIGNATURE.KEY` |
//! | a process that lists backups | `lister.END.SIGNATURE.KEY` |
//!
//! `KEY` lets the holder recognise the nodes (`unibody_client::tls`). Signatures need the cluster's secret, so a holder of the API
//! token cannot act in another's name. BLAKE3 hashes are compared in constant time.

use unibody_client::tls;
use unibody_state::{Attempt, Role, Secret, State, User, token_user};

use crate::random::draw;

/// How long a session lasts.
pub(crate) const SESSION_SECONDS: u64 = 12 * 3600;

/// What somebody has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Credential {
    ApiToken,
    NamedToken,
    Session { id: String, until: u64 },
    Task(Attempt),
}

/// Who asks. A task acts for its user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// Empty for the API token.
    pub(crate) user: String,
    pub(crate) role: Role,
    pub(crate) credential: Credential,
}

/// What a node needs to make and check tokens.
pub(crate) struct Keys {
    api_token: Secret,
    signing: [u8; 32],
    public: String,
}

/// The hash by which a random secret is stored.
pub(crate) fn digest(secret: &str) -> Secret {
    Secret(blake3::hash(secret.as_bytes()).to_string())
}

/// Whether a secret has this hash.
pub(crate) fn is_digest(secret: &str, digest: &Secret) -> bool {
    blake3::Hash::from_hex(&digest.0).is_ok_and(|hash| hash == blake3::hash(secret.as_bytes()))
}

impl Keys {
    pub(crate) fn new(api_token: &str, signing: [u8; 32]) -> Self {
        Keys {
            api_token: digest(api_token),
            signing,
            public: tls::public_key(api_token),
        }
    }

    fn sign(&self, text: &str, epoch: u64) -> String {
        format!(
            "{text}.{}.{}",
            blake3::keyed_hash(&self.signing, format!("{epoch}.{text}").as_bytes()),
            self.public
        )
    }

    pub(crate) fn named_token(&self, name: &str) -> String {
        format!("token.{name}.{}.{}", draw(), self.public)
    }

    /// A logout ends all sessions with one id. Without an id, the session gets a new one.
    pub(crate) fn session(&self, name: &str, user: &User, id: Option<String>, until: u64) -> String {
        let id = id.unwrap_or_else(|| format!("{:.16}", draw()));
        self.sign(&format!("session.{name}.{id}.{until}"), user.epoch)
    }

    /// `number` is that of the task, since a later task may have the same id.
    pub(crate) fn task(&self, attempt: &Attempt, number: u64) -> String {
        self.sign(&format!("task.{}.{}", attempt.task, attempt.number), number)
    }

    /// The credential of a process that lists backups. It counts as a task of a viewer.
    pub(crate) fn lister(&self, until: u64) -> String {
        self.sign(&format!("lister.{until}"), 0)
    }

    /// Whose token this is, if it is valid now.
    pub(crate) fn identify(&self, state: &State, token: &str, now: u64) -> Option<Identity> {
        let identity = |user: &str, role, credential| Identity {
            user: user.into(),
            role,
            credential,
        };
        if is_digest(token, &self.api_token) {
            return Some(identity("", Role::Admin, Credential::ApiToken));
        }
        let text = token.rsplitn(3, '.').nth(2)?;
        let is_signed = |epoch| is_digest(token, &digest(&self.sign(text, epoch)));
        match text.split_once('.')? {
            ("token", name) => {
                let known = state.access.tokens.get(name)?;
                (is_digest(token, &known.hash) && known.until.is_none_or(|until| now < until))
                    .then(|| identity(&token_user(name), known.role, Credential::NamedToken))
            }
            ("session", rest) => {
                let mut parts = rest.rsplitn(3, '.');
                let (until, id, name) = (
                    parts.next()?.parse().ok()?,
                    parts.next()?.to_owned(),
                    parts.next()?,
                );
                let user = state.access.users.get(name)?;
                (is_signed(user.epoch) && now < until && !user.revoked.contains_key(&id))
                    .then(|| identity(name, user.role, Credential::Session { id, until }))
            }
            ("task", rest) => {
                let (id, number) = rest.split_once('.')?;
                let attempt = Attempt {
                    task: id.into(),
                    number: number.parse().ok()?,
                };
                let task = state.running_task(&attempt)?;
                is_signed(task.number)
                    .then(|| identity(&task.order.user, task.order.role, Credential::Task(attempt)))
            }
            ("lister", until) => (is_signed(0) && now < until.parse::<u64>().ok()?).then(|| {
                identity(
                    "",
                    Role::Viewer,
                    Credential::Task(Attempt {
                        task: String::new(),
                        number: 0,
                    }),
                )
            }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use unibody_state::{AccessCommand, Command, FORMAT, NamedToken, Proof, UserChange};

    use super::*;

    fn change(state: &mut State, change: UserChange) {
        state
            .apply(&Command::Access(AccessCommand::User("a.b".into(), change)))
            .unwrap();
    }

    fn add() -> UserChange {
        UserChange::Add(Role::Operator, Proof::Password(Secret::default()))
    }

    fn scene() -> (Keys, State, String) {
        let (keys, mut state) = (Keys::new("api", [1; 32]), State::default());
        state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
        change(&mut state, add());
        let session = keys.session("a.b", &state.access.users["a.b"], None, 100);
        (keys, state, session)
    }

    #[test]
    fn a_token_that_has_expired_or_differs_in_any_character_is_refused() {
        let (keys, mut state, session) = scene();
        let token = keys.named_token("c.d");
        let record = NamedToken {
            role: Role::Viewer,
            hash: digest(&token),
            until: Some(100),
            maker: None,
        };
        state
            .apply(&Command::Access(AccessCommand::AddToken("c.d".into(), record)))
            .unwrap();
        assert_eq!(Keys::new("api", [2; 32]).identify(&state, &session, 99), None);
        for (token, user) in [(session, "a.b"), (token, "token:c.d")] {
            assert_eq!(keys.identify(&state, &token, 99).unwrap().user, user);
            assert_eq!(keys.identify(&state, &token, 100), None);
            for at in 0..token.len() {
                let mut changed = token.clone();
                changed.replace_range(at..=at, if &token[at..=at] == "2" { "3" } else { "2" });
                assert_eq!(keys.identify(&state, &changed, 0), None, "{changed}");
                assert_eq!(keys.identify(&state, &token[..at], 0), None);
            }
        }
    }

    #[test]
    fn a_session_ends_with_a_new_password_a_reset_a_removal_or_too_many_logouts() {
        let logouts = (0..65).map(|n: u32| UserChange::LogOut {
            session: n.to_string(),
            until: 100,
            now: 0,
        });
        for changes in [
            vec![UserChange::Password(1, Secret::default())],
            vec![UserChange::Reset(Proof::Password(Secret::default()))],
            vec![UserChange::Remove, add()],
            logouts.collect(),
        ] {
            let (keys, mut state, session) = scene();
            changes.into_iter().for_each(|one| change(&mut state, one));
            assert_eq!(keys.identify(&state, &session, 0), None);
        }
    }
}
