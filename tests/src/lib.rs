//! The deterministic simulators of a node and of a cluster, and the register checker.
//!
//! `docs/developing/simulators.md` says what is simulated and how to replay a seed.

pub mod checker;
pub mod seeds;
pub mod sim;
