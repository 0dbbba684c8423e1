//! Runs the simulators and the models. `docs/developing/simulators.md` says how to run other seeds.

mod cables;
mod cluster;
mod cluster_clones;
mod cluster_coded;
mod cluster_moves;
#[cfg(feature = "planted")]
mod cluster_planted;
mod cluster_rescued;
mod cluster_snapshots;
mod counts;
mod epochs_model;
mod model;
mod node;
mod node_coded;
mod node_coded_clones;
mod node_deadlines;
mod node_discards;
mod node_full;
#[cfg(feature = "planted")]
mod node_planted;
mod node_rescued;
mod node_restored;
mod node_snapshots;
mod rebuilds;
mod salvage;
mod summary_model;
mod upkeep;
