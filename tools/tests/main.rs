//! Tests of the program, with real processes.

// This module belongs to the program. The tests use only a part of it.
#[allow(dead_code)]
#[path = "../src/bench/client.rs"]
mod client;
mod cluster;
mod corpora;
mod debian;
mod guest;
mod nested;
mod node;
mod vms;
