//! Runs the simulator of one node with coded volumes.

use unibody_tests::seeds::{Simulator, amount, for_each_seed};
use unibody_tests::sim::node;
use unibody_tests::sim::node::script;

const NODE: Simulator = Simulator {
    test: "node_coded",
    run: node::run_coded,
};

#[test]
fn seeds() {
    NODE.all(
        amount(0..64, 0..256),
        20,
        &[
            "blocks decoded",
            "code changed",
            "extents lifted",
            "extents shed",
            "read without m disks",
            "stripes undecodable",
        ],
    );
}

#[test]
fn replay() {
    NODE.replay();
}

/// The numbers are those of `node_snapshots`.
#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_found() {
    use unibody_dataplane::planted::Bug;
    const FOUND: &[(Bug, u64, u64)] = &[];
    NODE.finds(FOUND, &[Bug::CODING]);
}

#[test]
fn a_crash_at_any_write_of_the_coding_loses_nothing() {
    let scripts = script::CODED.len() as u64;
    for_each_seed(0..scripts * amount(1, 4), |n| {
        let (name, steps) = script::CODED[(n % scripts) as usize];
        let all = script::exhaust(steps, n / scripts);
        assert!(
            all.failed.is_none() && all.runs > 100,
            "{name}, draw {}: {all:?}",
            n / scripts
        );
    });
}

#[cfg(feature = "planted")]
#[test]
fn search() {
    use unibody_dataplane::planted::{self, Bug};
    let bugs: Vec<_> = Bug::CODING
        .iter()
        .filter(|bug| {
            std::env::var("UNIBODY_BUGS")
                .unwrap()
                .contains(&format!("{bug:?}"))
        })
        .collect();
    for_each_seed(0..bugs.len() as u64, |b| {
        let bug = *bugs[b as usize];
        planted::set(Some(bug));
        let found = (0..12).find_map(|n| {
            Some((
                n % 4,
                n / 4,
                script::exhaust(script::CODED[n % 4].1, n as u64 / 4).failed?,
            ))
        });
        println!("{bug:?}: {found:?}");
    });
}
