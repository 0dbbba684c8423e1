//! Support for tests that need several crates: the deterministic simulators of a node and of a cluster, the register checker,
//! and guests.
//!
//! `docs/developing/testing.md` says what is simulated and how to replay a seed.

pub mod checker;
pub mod cluster;
pub mod guest;
pub mod seeds;
pub mod sim;
