//! The ledger: an encrypted copy of the control state on each data disk (`docs/formats/ledger.md`).
//!
//! * `key`: the recovery key; `frames`: writes and reads the bytes; `keeper`: keeps the disks of a running node up to date
//!
//! Invariants:
//! * Neither Raft nor a guest's request waits for a ledger.
//! * A ledger with changes that the state lacks is overwritten only after a rescue, or if an operator gives it up.

mod frames;
mod keeper;
mod key;
#[cfg(test)]
mod tests;

pub use frames::fuzz_ledger;
pub(crate) use frames::{Ledger, Summary};
pub(crate) use keeper::{Ledgers, WAIT};
pub use key::RecoveryKey;
