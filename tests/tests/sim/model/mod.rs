//! A model of the replication protocol, with owners, seals, removal, rebuild and confirmed reads. A model checker visits all
//! of its states.
//!
//! To learn the protocol from it, read the modules in this order:
//!
//! 1. `replica`: the rules for a disk.
//! 2. `control`: the rules for changes of the control state.
//! 3. `owner`: what an owner knows, and what it concludes.
//! 4. `action` and `system`: the possible steps, and their effects on all parts.
//! 5. `register`: what guests are promised.
//! 6. `search`: when each step is possible, and which properties must hold.
//! 7. `bug`: the planted mistakes.
//!
//! The model has one chunk of one block, two or three replicas, and two nodes. The checker visits every state that can be
//! reached within the bounds of a search, breadth first. Each search must also reach all rare events (properties of the kind
//! `sometimes`) that its bounds allow, and the checker must find each planted bug.
//!
//! The model describes the protocol, not the code. The simulators (`tests/src/sim/cluster`) check that the code follows it. Each
//! module and `docs/developing/simulators.md` say what is left out.

mod action;
mod bug;
mod control;
mod owner;
mod register;
mod replica;
mod search;
mod symmetry;
mod system;

use std::collections::BTreeSet;
use std::time::Instant;

use bug::Bug;
use search::{DECEIVED, FENCED, REMAINS, Search};
use stateright::{Checker, Expectation, HasDiscoveries, Model};

/// Most replicas. A search uses two or three.
const SLOTS: usize = 3;
/// Nodes that can be owners.
const NODES: usize = 2;
/// Number of threads of a search.
const THREADS: usize = 2;

/// An owner that keeps running after another one has replaced it, and a connection that breaks.
const ZOMBIES: Search = Search {
    replicas: 2,
    generations: 2,
    writes: 2,
    breaks: 1,
    reboots: 0,
    zombies: true,
    operator: false,
    bug: None,
};

/// Reboots of one replica and of all, with and without a power loss.
const POWER: Search = Search {
    breaks: 0,
    reboots: 2,
    zombies: false,
    ..ZOMBIES
};

/// Changes of the configuration by an operator, not by the owner.
const OPERATOR: Search = Search {
    generations: 1,
    reboots: 1,
    operator: true,
    ..ZOMBIES
};

/// All faults together.
const EVERYTHING: Search = Search {
    writes: 1,
    reboots: 1,
    ..ZOMBIES
};

/// Events that need an owner that keeps running after it was replaced.
const OF_ZOMBIES: &[&str] = &[
    "a replaced owner collects a late acknowledgement",
    "a replaced owner's write is refused",
    "a read is confirmed",
    "a read is not confirmed",
    "a replaced owner's proposal is refused",
];
/// Events that need a reboot.
const OF_REBOOTS: &[&str] = &[
    "a new owner reports a power loss",
    "a promotion in an old boot is refused",
    "all replicas reboot and nothing is lost",
    "unflushed writes are lost under a guest",
];
/// Events that need an operator.
const OF_OPERATORS: &[&str] = &[
    "an owner's proposal comes after another change",
    "the last replica is not dropped",
];

/// Visits every state. Checks that no property is violated, and that all events are reached except those in `excluded`.
fn exhaust(name: &str, search: Search, excluded: &[&[&str]]) {
    let start = Instant::now();
    let checker = search.checker().threads(THREADS).spawn_bfs().join();
    println!(
        "{name}: {} states, {} steps, {:.1} s",
        checker.unique_state_count(),
        checker.state_count(),
        start.elapsed().as_secs_f32(),
    );
    assert!(checker.is_done(), "the search ended early");
    let found = checker.discoveries();
    let mut unreached = BTreeSet::new();
    for property in search.properties() {
        match (property.expectation, found.get(property.name)) {
            (Expectation::Always, Some(path)) => {
                let last = path.last_state();
                let actions = path.clone().into_actions();
                panic!(
                    "{name}: \"{}\" is violated: {actions:#?} ends in {last:#?}",
                    property.name
                );
            }
            (Expectation::Sometimes, None) => {
                unreached.insert(property.name);
            }
            _ => {}
        }
    }
    let excluded: BTreeSet<_> = excluded.iter().copied().flatten().copied().collect();
    assert_eq!(
        unreached, excluded,
        "{name}: the events that were not reached (left) must be those that the bounds exclude (right)"
    );
}

#[test]
fn a_replaced_owner_that_keeps_running() {
    exhaust("zombies", ZOMBIES, &[OF_REBOOTS, OF_OPERATORS]);
}

#[test]
fn power_losses() {
    let others = &["a lost replica returns"];
    exhaust("power", POWER, &[OF_ZOMBIES, OF_OPERATORS, others]);
}

#[test]
fn changes_by_an_operator() {
    let later = &[
        "a later owner's write is acknowledged",
        "a new owner completes a write",
        "a new owner reports a power loss",
        "a rebuild replaces a newer value",
    ];
    exhaust("operator", OPERATOR, &[OF_ZOMBIES, later]);
}

#[test]
fn all_faults_together() {
    exhaust("everything", EVERYTHING, &[OF_OPERATORS]);
}

#[test]
fn three_generations() {
    let search = Search {
        generations: 3,
        breaks: 0,
        ..ZOMBIES
    };
    let others = &["a lost replica returns"];
    exhaust("three generations", search, &[OF_REBOOTS, OF_OPERATORS, others]);
}

#[test]
fn three_replicas() {
    let search = Search {
        replicas: 3,
        writes: 1,
        ..ZOMBIES
    };
    exhaust("three replicas", search, &[OF_REBOOTS, OF_OPERATORS]);
}

#[test]
#[ignore = "minutes"]
fn further() {
    let everything = Search {
        writes: 2,
        ..EVERYTHING
    };
    exhaust("everything, two writes", everything, &[OF_OPERATORS]);
    let three = Search {
        replicas: 3,
        breaks: 0,
        ..EVERYTHING
    };
    let others = &[
        "a lost replica returns",
        "unflushed writes are lost under a guest",
    ];
    exhaust("three replicas, reboots", three, &[OF_OPERATORS, others]);
}

/// Each planted bug, the search that must find it, and the property that it violates.
const PLANTED: &[(Bug, Search, &str)] = &[
    (Bug::NoSeal, ZOMBIES, DECEIVED),
    (Bug::OlderGenerationObeyed, ZOMBIES, DECEIVED),
    (Bug::SealForgotten, EVERYTHING, FENCED),
    (Bug::NoReconcile, ZOMBIES, DECEIVED),
    (Bug::SilentNotWaitedFor, POWER, DECEIVED),
    (Bug::AckBeforeCommit, ZOMBIES, DECEIVED),
    (Bug::AckAtFirst, ZOMBIES, DECEIVED),
    (Bug::NewBootTrusted, POWER, DECEIVED),
    (Bug::LastCopyUnflushed, POWER, DECEIVED),
    (Bug::LossNotTold, POWER, DECEIVED),
    (Bug::FlushAtFirst, POWER, DECEIVED),
    (Bug::PromotedEarly, ZOMBIES, DECEIVED),
    (Bug::PromotedUnflushed, POWER, DECEIVED),
    (Bug::PendingForgotten, ZOMBIES, DECEIVED),
    (Bug::CopyKeepsNewer, ZOMBIES, DECEIVED),
    (Bug::ReadUnconfirmed, ZOMBIES, DECEIVED),
    (Bug::ConfirmedByOne, ZOMBIES, DECEIVED),
    (Bug::LeaseCountedLate, ZOMBIES, DECEIVED),
    (Bug::AnyGenerationProposes, ZOMBIES, DECEIVED),
    (Bug::LastCopyDropped, OPERATOR, REMAINS),
];

#[test]
fn each_planted_bug_is_found() {
    let mut missed = Vec::new();
    for &(bug, search, violated) in PLANTED {
        let search = Search {
            bug: Some(bug),
            ..search
        };
        let found = HasDiscoveries::AnyOf([violated].into());
        let checker = search
            .checker()
            .threads(THREADS)
            .finish_when(found)
            .spawn_bfs()
            .join();
        match checker.discovery(violated) {
            Some(path) => {
                let steps = path.into_actions().len();
                println!("{bug:?}: {steps} steps, {} states", checker.unique_state_count());
            }
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}
