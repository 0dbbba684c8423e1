//! The error of a request, and the code by which a program tells "later" from "no".

use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Deserializer, Serialize};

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
        Problem {
            error: why.into(),
            code: Some(self),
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
}

/// Reads the code of a later version as none.
fn known<'de, D: Deserializer<'de>>(input: D) -> Result<Option<ErrorCode>, D::Error> {
    Ok(serde_json::from_value(Deserialize::deserialize(input)?).ok())
}

impl Problem {
    /// Another message with the same code.
    pub fn reworded(&self, error: String) -> Self {
        Problem { error, ..*self }
    }
}

impl<T: Into<String>> From<T> for Problem {
    fn from(why: T) -> Self {
        Problem {
            error: why.into(),
            code: None,
        }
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
