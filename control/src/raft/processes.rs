//! The runs of a node's process, as its store and other nodes remember them. `restored` compares the two.

use serde::{Deserialize, Serialize};
use unibody_state::hex_u128;

/// The number of processes of this node that the store remembers.
const PROCESSES_MAX: usize = 64;

/// One run of this node's process, identified by its incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Process(#[serde(with = "hex_u128")] pub(super) u128);

/// What the answering node knows about the asking one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Known {
    /// Index up to which the answering node has applied the log.
    pub(super) applied: u64,
    /// The last process of the asking node, according to the state at that index. Zero if the node is not a member.
    pub(super) process: Process,
    /// If the answering node leads, the log index up to which the asking node has reported entries; else zero.
    pub(super) had: u64,
}

/// Adds this process to the processes that the store knows, and drops the oldest. `known` is `None` if a released
/// version wrote the store, which records none.
pub(super) fn add_process(known: Option<Vec<Process>>, now: Process) -> Vec<Process> {
    let mut all = known.unwrap_or_default();
    all.push(now);
    all.split_off(all.len().saturating_sub(PROCESSES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_processes_are_remembered() {
        let mut known = None;
        for process in 1..=100 {
            known = Some(add_process(known, Process(process)));
        }
        let known = known.unwrap();
        assert_eq!(
            (known.len(), known[PROCESSES_MAX - 1]),
            (PROCESSES_MAX, Process(100))
        );
    }
}
