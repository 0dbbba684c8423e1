//! The error of a request, and the code by which a program tells "later" from "no".

use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Deserializer, Serialize};
use unibody_state::Refused;
use ureq::http::HeaderMap;

/// Whether a node has accepted a change from this process.
pub(crate) static HAS_CHANGED: AtomicBool = AtomicBool::new(false);

/// The errors that programs have to tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorCode {
    /// A node did not answer in time, or cannot be reached. Nothing was changed.
    NodeLate,
    /// No majority of the nodes answers. Nothing was changed.
    NoMajority,
    /// The change, or a part of it, may or may not have happened.
    Undecided,
    /// What the request names does not exist. This is for other clients: ours reads it as no code.
    #[serde(skip_deserializing)]
    NotFound,
}

impl ErrorCode {
    /// The code of the request that has caused an error.
    pub fn of(error: &anyhow::Error) -> Option<Self> {
        error.downcast_ref::<Problem>()?.code
    }

    /// The code of a whole command, whose earlier requests may have changed something.
    pub fn of_process(error: &anyhow::Error) -> Option<Self> {
        Self::of(error).map(|code| match HAS_CHANGED.load(Ordering::Relaxed) {
            true => ErrorCode::Undecided,
            false => code,
        })
    }

    /// The code for a request that got no answer.
    pub fn unanswered(may_have_changed: bool) -> Self {
        match may_have_changed {
            true => ErrorCode::Undecided,
            false => ErrorCode::NodeLate,
        }
    }

    /// A problem with this code.
    pub fn because(self, why: impl Into<String>) -> Problem {
        Problem::new(why.into(), Some(self))
    }
}

/// The errors on which nodes and jobs act. Unlike [`ErrorCode`], these are not part of the public API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The node does not serve a volume right now. The request may succeed in a moment.
    NotServed,
    /// The control state has as many items of a kind as it can have.
    AtLimit,
    /// The node's version does not know the request.
    UnknownRequest,
    /// A guest has not released a volume yet.
    NotReleased,
}

/// The control socket has no key for a cause, and release 0.5.0 sends none for some errors. These answers have fixed phrases.
const PHRASES: [(&str, Cause); 6] = [
    (" is not served on this node", Cause::NotServed),
    (
        "a volume is being attached or detached: try again",
        Cause::NotServed,
    ),
    ("snapshots of a volume", Cause::AtLimit),
    ("unknown variant", Cause::UnknownRequest),
    ("unknown field `force`", Cause::UnknownRequest),
    ("can not be taken back", Cause::NotReleased),
];

impl Cause {
    /// The HTTP header that has the cause of an error.
    pub const HEADER: &str = "unibody-cause";

    /// Its value in that header.
    pub fn name(self) -> &'static str {
        match self {
            Cause::NotServed => "not-served",
            Cause::AtLimit => "at-limit",
            Cause::UnknownRequest => "unknown-request",
            Cause::NotReleased => "not-released",
        }
    }

    /// The cause in the answer that has led to an error.
    pub fn of(error: &anyhow::Error) -> Option<Self> {
        error.downcast_ref::<Problem>()?.cause
    }

    /// A problem with this cause.
    pub fn because(self, why: impl Into<String>) -> Problem {
        Problem {
            cause: Some(self),
            ..Problem::from(why)
        }
    }
}

/// Why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema, thiserror::Error)]
#[error("{error}")]
pub struct Problem {
    /// What is wrong, and what to do.
    pub error: String,
    /// `node-late` or `no-majority`: nothing was changed, and repeating is safe. `undecided`: the change may have happened.
    /// `not-found`: what the request names does not exist. Other errors have no code.
    #[serde(default, deserialize_with = "known", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub code: Option<ErrorCode>,
    /// See [`Cause`].
    #[serde(skip)]
    pub cause: Option<Cause>,
}

/// Reads the code of a later version as none.
fn known<'de, D: Deserializer<'de>>(input: D) -> Result<Option<ErrorCode>, D::Error> {
    Ok(serde_json::from_value(Deserialize::deserialize(input)?).ok())
}

impl Problem {
    /// A problem without a cause.
    pub fn new(error: String, code: Option<ErrorCode>) -> Self {
        Problem {
            error,
            code,
            cause: None,
        }
    }

    /// The problem for a refusal by the control state.
    pub fn refused(refused: &Refused) -> Self {
        match refused {
            Refused::Absent(_) => ErrorCode::NotFound.because(refused.to_string()),
            Refused::TooMany { .. } => Cause::AtLimit.because(refused.to_string()),
            _ => refused.to_string().into(),
        }
    }

    /// Adds the cause to an answer that came with these headers.
    pub fn received(self, headers: &HeaderMap) -> Self {
        let found = PHRASES
            .into_iter()
            .find(|(phrase, cause)| match headers.get(Cause::HEADER) {
                Some(name) => name == cause.name(),
                None => self.error.contains(phrase),
            });
        Problem {
            cause: found.map(|(_, cause)| cause),
            ..self
        }
    }

    /// Another message with the same code.
    pub fn reworded(&self, error: String) -> Self {
        Problem { error, ..*self }
    }
}

impl<T: Into<String>> From<T> for Problem {
    fn from(why: T) -> Self {
        Problem::new(why.into(), None)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn codes_have_stable_names_and_survive_added_context() {
        for (code, name) in [
            (ErrorCode::NodeLate, "node-late"),
            (ErrorCode::NoMajority, "no-majority"),
            (ErrorCode::Undecided, "undecided"),
        ] {
            let written = json!({ "error": "why", "code": name });
            assert_eq!(json!(code.because("why")), written);
            let error = anyhow::Error::new(from_value::<Problem>(written).unwrap()).context("outer");
            assert_eq!(ErrorCode::of(&error), Some(code));
        }
    }

    #[test]
    fn a_cause_does_not_depend_on_the_message_but_released_messages_give_one() {
        let cause = |text: &str, name: Option<&str>| {
            let header = name.map(|name| ("unibody-cause".parse().unwrap(), name.parse().unwrap()));
            Problem::from(text).received(&HeaderMap::from_iter(header)).cause
        };
        for (expected, name, released) in [
            (
                Cause::NotServed,
                "not-served",
                "volume v is not served on this node",
            ),
            (
                Cause::NotServed,
                "not-served",
                "a volume is being attached or detached: try again",
            ),
            (
                Cause::AtLimit,
                "at-limit",
                "there can be no more than 64 snapshots of a volume, counting those of backups",
            ),
            (
                Cause::UnknownRequest,
                "unknown-request",
                "unknown variant `programs`",
            ),
        ] {
            assert_eq!(json!(expected.because("why")), json!({ "error": "why" }));
            assert_eq!(
                [cause("new words", Some(name)), cause(released, None)],
                [Some(expected); 2]
            );
        }
        assert_eq!(cause("why", Some("new")), None);
    }

    #[test]
    fn what_is_absent_is_stored_as_released_and_has_its_code() {
        let refused = unibody_state::State::default().standby("a").unwrap_err();
        let stored = json!({ "conflict": "there is no standby a: see `unibody standby list`" });
        assert_eq!(json!(refused), stored);
        assert_eq!(from_value::<Refused>(stored).unwrap(), refused);
        assert_eq!(Problem::refused(&refused).code, Some(ErrorCode::NotFound));
    }

    #[test]
    fn problems_of_older_and_later_versions_have_no_code() {
        for written in [
            json!({ "error": "why" }),
            json!({ "error": "why", "code": "new" }),
        ] {
            assert_eq!(
                json!(from_value::<Problem>(written).unwrap()),
                json!({ "error": "why" })
            );
        }
    }
}
