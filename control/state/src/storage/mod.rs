//! Disks and volumes: their records, and the rules for replicas, columns, owners and snapshots.

pub(crate) mod columns;
pub(crate) mod copies;
pub(crate) mod disks;
pub(crate) mod layout;
pub(crate) mod old_copies;
pub(crate) mod owners;
pub(crate) mod past;
pub(crate) mod placement;
pub(crate) mod rename;
pub(crate) mod replica_moves;
pub(crate) mod replicas;
pub(crate) mod settings;
pub(crate) mod snapshots;
pub(crate) mod tables;
pub(crate) mod verification;
pub(crate) mod volume;
pub(crate) mod volumes;
