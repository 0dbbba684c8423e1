//! Runs the simulator of a node with many seeds, and with the seeds that once found a bug.

use std::sync::atomic::{AtomicU64, Ordering};

use unibody_dataplane::store::Position;
use unibody_tests::seeds::{Seeds, Simulator, amount, for_each_seed, number};
use unibody_tests::sim::common::pace::Pace;
use unibody_tests::sim::common::run::guarded;
use unibody_tests::sim::node::{self, script::Crash};
use unibody_tests::sim::node::{Profile, script};

pub(crate) const NODE: Simulator = Simulator {
    test: "node",
    run: node::run_seed,
};

/// Seeds that once found a bug, with a description of it.
const REGRESSIONS: &[(u64, &str)] = &[
    (
        338,
        "two replicas of an abandoned region counted as different only because an empty record had another version",
    ),
    (
        1849,
        "an unaligned write failed because the replica with its edge blocks was away for a moment",
    ),
    (
        1138,
        "a volume could not attach because of a disk that had been declared lost",
    ),
    (
        151,
        "a torn first write was recorded as lost although a replica without it was intact",
    ),
    (
        18,
        "a bad block of the second replica replaced the good data of the first one in a read",
    ),
    (
        547,
        "rot was adopted as a torn write after a damaged record page had stopped the disk",
    ),
    (31, "the rebuild of a suspect replica never ended"),
    (55, "a flush waited forever for a disk that had nothing to flush"),
    (
        1833,
        "a disk that was replaced while the data plane was down was not opened",
    ),
    (
        1265,
        "a bug of the checker: after a power loss it treated operations in flight of a new guest as ended",
    ),
    (
        4714,
        "a replica was waited for because the other one was suspect, returned in another boot, and was neither trusted nor dropped",
    ),
    (
        7580,
        "a bug of the oracle: it did not close a disk that was opened late",
    ),
    (
        19278,
        "a bug of the oracle: it did not expect a disk to be full after most of its slots were quarantined",
    ),
    (
        10_000_019_347,
        "a stale block with the CRC-32C of a rotten one was adopted, though it had been overwritten",
    ),
    (
        19347,
        "a stale block with the CRC-32C of a rotten one was adopted, though it had been overwritten",
    ),
    (
        29501,
        "a bug of the oracle: it expected an unflushed write to survive a power loss although a second replica was being promoted",
    ),
    (
        48175,
        "a rotten block was adopted in a region that an orderly stop had left dirty",
    ),
    (
        60253,
        "the hash pass called replicas different because only one recorded that its holes were trimmed",
    ),
    (
        61508,
        "writes waited for ever for a flush of their only replica, which had been away when the flush was due",
    ),
    (
        1_003_914,
        "slots of the log counted as quarantined if their records were damaged",
    ),
];

/// Faults and rare events that the full range must reach.
const PROBES: &[&str] = &[
    "I/O error",
    "abandoned disk",
    "blocks adopted",
    "blocks lost",
    "bytes resynced",
    "checkpoints",
    "replicas hashed",
    "checksum mismatches",
    "chunks marked clean",
    "clean openings",
    "closed",
    "crash while opening",
    "damage found at opening",
    "device full",
    "disconnect",
    "disk lost power",
    "direct read",
    "disk lost",
    "disk replaced by an older copy",
    "disk replaced",
    "disk stopped after an error",
    "disk with a record of lost writes",
    "divergence corrected",
    "edges merged",
    "flush error",
    "generation renewed",
    "journal blocks replayed",
    "killed",
    "last copy lost writes",
    "latent error",
    "lost write",
    "lost write of records",
    "misdirected write",
    "older copy rebuilt",
    "older copy refused",
    "operations out of space",
    "operations timed out",
    "power lost",
    "read repairs",
    "regions due",
    "record pages loaded",
    "regions in doubt",
    "replicas moved",
    "rot of data",
    "rot of metadata",
    "slots freed",
    "slow I/O",
    "stuck disk",
    "tick skipped",
];

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    NODE.replay();
}

#[test]
fn no_seed_finds_a_violation_and_seeds_replay() {
    NODE.all(
        Seeds {
            usual: 300,
            full: 2_000,
        },
        amount(10, 1),
        PROBES,
    );
}

#[test]
fn no_seed_finds_a_violation_with_a_large_volume() {
    NODE.large(amount(0..4, 0..16), |seed, chunks, trace| {
        node::run(Profile::paced(seed, Profile::draw).with_chunks(chunks), trace)
    });
}

#[test]
fn seeds_that_once_found_a_bug_pass() {
    NODE.regressions(REGRESSIONS);
}

#[test]
fn runs_without_faults_have_no_errors() {
    for_each_seed(0..40, |seed| {
        let run = guarded(move || node::run(Profile::calm(seed), false));
        NODE.must_pass(seed, &run);
        let room = run
            .stats
            .seen
            .get("operations out of space")
            .copied()
            .unwrap_or(0);
        assert!(
            run.stats.ops_failed == 0 || room > 0,
            "seed {seed}: {:?}",
            run.stats
        );
    });
}

#[test]
fn a_replica_with_blocks_that_keep_going_bad_is_moved_and_reads_still_work() {
    let (weak, moved) = (AtomicU64::new(0), AtomicU64::new(0));
    for_each_seed(0..60, |seed| {
        let run = guarded(move || node::run(Profile::weak(seed), false));
        NODE.must_pass(seed, &run);
        assert_eq!(run.stats.ops_failed, 0, "seed {seed}: {:?}", run.stats);
        let seen = |what| run.stats.seen.get(what).copied().unwrap_or(0);
        weak.fetch_add(seen("weak block"), Ordering::Relaxed);
        moved.fetch_add(u64::from(seen("replicas moved") > 0), Ordering::Relaxed);
    });
    println!("{weak:?} weak blocks, replicas moved in {moved:?} runs");
    assert!(moved.into_inner() >= 20, "too few runs moved a replica");
}

#[test]
fn an_older_copy_that_passes_for_its_disk_serves_no_old_data_beside_the_newer_replica() {
    let run = |seed, record_ms| guarded(move || node::run(Profile::recent_copies(seed, record_ms), false));
    for_each_seed(0..100, |seed| {
        let verdict = run(seed, Position::RECORD_INTERVAL_MS).verdict;
        assert_eq!(verdict, Ok(()), "seed {seed}");
    });
    let reads_old_data = |seed| {
        let verdict = run(seed, 60_000).verdict;
        verdict.is_err_and(|why| why.contains("it was overwritten before"))
    };
    assert!((0..100).any(reads_old_data), "a longer interval should do harm");
}

/// The records of the positions are so rare that they might as well have gone back with the disk.
#[test]
fn an_older_copy_of_any_age_serves_no_old_data_beside_a_newer_replica_on_its_node() {
    for_each_seed(0..100, |seed| {
        let profile = Profile {
            tells_ages: true,
            ..Profile::recent_copies(seed, 60_000)
        };
        assert_eq!(
            guarded(move || node::run(profile, false)).verdict,
            Ok(()),
            "seed {seed}"
        );
    });
}

/// `UNIBODY_CRASH=2,5,17,power` replays one crash. The values are the script, the seed, the crash point, and `kill` or `power`.
#[test]
fn a_crash_after_any_device_write_of_a_script_does_no_harm() {
    if let Ok(text) = std::env::var("UNIBODY_CRASH") {
        let parts: Vec<&str> = text.split(',').collect();
        let number = |n: usize| {
            parts[n]
                .parse()
                .expect("UNIBODY_CRASH must be script,seed,point,power")
        };
        let (seed, at, power) = (number(1), number(2), parts[3] == "power");
        let (_, script) = script::SCRIPTS[parts[0]
            .parse::<usize>()
            .expect("UNIBODY_CRASH must begin with the number of a script")];
        let crash = Crash { at, power };
        let (run, _) = script::play(script, seed, Some(crash).filter(|crash| crash.at > 0), true);
        assert!(run.verdict.is_ok(), "{:?}", run.verdict);
        return;
    }
    let runs = AtomicU64::new(0);
    let scripts = script::SCRIPTS.len() as u64;
    // Each draw runs every script with a crash at every crash point.
    let draws = number("UNIBODY_DRAWS").unwrap_or(amount(4, 16));
    for_each_seed(0..scripts * draws, |n| {
        let (seed, n) = (Pace::draw(n).seed(n / scripts), n % scripts);
        let (name, script) = script::SCRIPTS[n as usize];
        let all = script::exhaust(script, seed);
        assert!(
            all.failed.is_none(),
            "script {n}, {name}, seed {seed}: {:?}",
            all.failed
        );
        runs.fetch_add(all.runs, Ordering::Relaxed);
    });
    println!("{runs:?} runs");
    assert!(
        runs.into_inner() > 500 * draws,
        "the scripts have too few crash points"
    );
}

#[test]
fn different_seeds_are_different_runs() {
    assert_ne!(node::run_seed(1, false).trace, node::run_seed(2, false).trace);
}
