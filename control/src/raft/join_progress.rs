//! What a node that wants to join has found out so far.

use std::collections::BTreeSet;

use super::error::ClusterError;

/// The result of the attempts to join so far.
#[derive(Debug, Default)]
pub(super) struct JoinProgress {
    /// The last error.
    pub(super) why: String,
    /// All errors that were logged, so that each is logged once.
    pub(super) logged: BTreeSet<String>,
    /// A node may have admitted this one.
    pub(super) may_be_admitted: bool,
}

impl JoinProgress {
    /// Why this node is not a member yet.
    pub(super) fn last_error(&self) -> ClusterError {
        match (self.may_be_admitted, self.why.is_empty()) {
            (false, false) => ClusterError::Unreached(self.why.clone()),
            (_, false) => ClusterError::NotYet(self.why.clone()),
            (_, true) => ClusterError::NotYet("no node has admitted it so far".into()),
        }
    }
}
