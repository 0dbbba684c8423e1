//! The errors of nodes, with or without a cluster.

use unibody_dataplane::disk::spec::SpecError;
use unibody_dataplane::frontend::ServeError;
use unibody_state::Refused;
use unibody_state::planner::PlanError;

use crate::disks::DiskError;
use crate::state_store::file::{ExecuteError, OpenError};

/// Why a node cannot start, or cannot carry out a request.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The control state cannot be opened.
    #[error(transparent)]
    State(#[from] OpenError),
    /// A change of the control state was refused or could not be written.
    #[error(transparent)]
    Execute(#[from] ExecuteError),
    /// The planner found no disks for new replicas.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// A disk cannot be used.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The specification of a disk is not valid.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The reactors cannot be started.
    #[error("the reactors cannot be started")]
    Plane(#[source] std::io::Error),
    /// A volume's socket cannot be opened.
    #[error("volume {name} cannot be served")]
    Serve {
        /// The volume.
        name: String,
        /// Why not.
        source: ServeError,
    },
    /// The control socket cannot be opened.
    #[error("the control socket cannot be opened")]
    Control(#[source] ServeError),
    /// A thread cannot be started.
    #[error("a thread cannot be started")]
    Thread(#[source] std::io::Error),
    /// A disk has data that is newer than the control state, but volumes have been used without that disk since.
    #[error("{0}")]
    Ahead(String),
    /// The state store cannot write what the request needs. The node keeps trying.
    #[error("{0}")]
    Unwritten(String),
    /// Any other error that the operator can correct.
    #[error("{0}")]
    Wrong(String),
}

impl From<Refused> for NodeError {
    fn from(refused: Refused) -> Self {
        NodeError::Execute(refused.into())
    }
}
