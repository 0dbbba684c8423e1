//! The rules for recovering from a loss that replicas do not cover. `docs/architecture.md` has a table of the cases.

pub(crate) mod backups;
pub(crate) mod damage;
pub(crate) mod delta;
pub(crate) mod older;
pub(crate) mod rescue;
pub(crate) mod restored;
pub(crate) mod revisions;
pub(crate) mod salvage;
pub(crate) mod stamps;
pub(crate) mod standby;
