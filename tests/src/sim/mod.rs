//! Deterministic simulators. They run the real mirror, stores and control state on virtual disks in virtual time, with faults
//! of every kind.
//!
//! Each has one thread and one source of random numbers. So the same seed gives the same run, event for event, which the hash of
//! the trace proves. A run has four phases:
//!
//! 1. load with faults;
//! 2. healing: the faults end, and disks return;
//! 3. rest;
//! 4. the oracle: it reads every block and checks the data against the block's history, compares the replicas, and checks every
//!    disk offline.
//!
//! Threads, clocks, sockets, io_uring and virtqueues are not simulated. Other tests use the real ones.

pub mod cluster;
pub mod common;
pub mod meter;
pub mod node;
pub mod salvage;
