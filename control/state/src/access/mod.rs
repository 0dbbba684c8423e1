//! Users, tokens and certificates, and the keys of nodes and disks.

pub(crate) mod keys;
pub(crate) mod users;
