//! Runs the simulator of a cluster with many seeds, and with the seeds that once found a bug.

use unibody_tests::seeds::{Seeds, Simulator, amount, for_each_seed};
use unibody_tests::sim::cluster::{self, Profile};
use unibody_tests::sim::common::run::guarded;

pub(crate) const CLUSTER: Simulator = Simulator {
    test: "cluster",
    run: cluster::run_seed,
};

/// Seeds that once found a bug, with a description of it.
const REGRESSIONS: &[(u64, &str)] = &[
    (
        1350,
        "an owner had not heard yet that an older copy was stale, and took discarded data from it",
    ),
    (
        464,
        "a stale replica was replaced by one in the failure domain of a replica that was being moved away: three copies stayed in two domains",
    ),
    (
        520,
        "a replica was lost while its promotion was undecided, missed a write that failed in the meantime, and was still promoted",
    ),
    (
        1272,
        "an owner recorded new power cycles and died before it reported the power loss; the next owner did not report it",
    ),
    (
        3097,
        "the slots of a dropped replica were zeroed before the drop was durable, and it came back with its records",
    ),
    (
        3238,
        "on one of two disks a zeroing found an extent that an earlier write was still creating",
    ),
    (3529, "as 3097"),
    (
        5722,
        "a bug of the simulator: it used a generation that the disk had not learned yet",
    ),
    (
        7424,
        "a flush was answered by a disk that had returned without its unflushed writes, before it was marked stale",
    ),
    (
        17423,
        "an owner gave up acknowledged writes although a replica had them",
    ),
    (
        18341,
        "a region was compared while an abandoned write could still change one replica",
    ),
    (
        16051,
        "a replica with a bad block counted as rebuilt, because the good replica was unreadable for a moment",
    ),
    (
        18306,
        "a scrub that was behind schedule never reached the last regions, and kept them from being rebuilt",
    ),
    (23682, "as 18306"),
    (
        68118,
        "an owner gave up writes that only a replica had whose promotion it had not learned of yet",
    ),
    (
        56790,
        "a torn block was recorded as lost, because a replica that had not crashed was dropped before the comparison",
    ),
    (
        75781,
        "a bug of the simulator: it destroyed a node while a flush of the only other replica was about to fail",
    ),
];

/// Faults and rare events that the full range must reach.
const PROBES: &[&str] = &[
    "I/O error",
    "abandoned disk",
    "all in-sync replicas of a chunk lost power",
    "all nodes killed",
    "all nodes lost power",
    "answer of an old session",
    "answered by an old owner",
    "attached",
    "attachment refused",
    "blocks adopted",
    "blocks repaired by the scrub",
    "boot reported again",
    "bytes resynced",
    "connected",
    "connection broken",
    "dead owner revoked",
    "detach requested",
    "device full",
    "disk added",
    "disk destroyed",
    "disk lost power",
    "disk lost",
    "disk stopped after an error",
    "disk taken out",
    "disk with a record of lost writes",
    "edges merged",
    "fenced",
    "direct read",
    "flush error that lost writes",
    "flush error",
    "generation renewed",
    "guest outlived the data plane",
    "handed over",
    "held until the old session was drained",
    "journal blocks replayed",
    "last copy lost writes",
    "latent error",
    "lease refused",
    "link for small packets only",
    "slow link",
    "unsteady link",
    "copy added",
    "copy dropped",
    "live owner revoked",
    "lost write",
    "misdirected write",
    "new leader",
    "new owner beside an old one",
    "no quorum for a while",
    "node cut off from the quorum only",
    "node drained",
    "node gone for good",
    "node lost power",
    "old owner refused",
    "one-way partition",
    "operation on added space",
    "operations failed",
    "outcome unknown",
    "owner cut off from all",
    "owner cut off from the quorum revoked",
    "owner ended before it had detached",
    "owner noticed a new size",
    "owner noticed that it lost the volume",
    "partition",
    "paused owner revoked",
    "peer restarted",
    "peer unreachable for too long",
    "process killed",
    "process paused",
    "proposal of an old owner",
    "proposal overtaken",
    "proposal refused: fenced",
    "proposal refused: under the next generation",
    "proposed again",
    "read needs confirmation",
    "read repairs",
    "regions due",
    "released",
    "replicas added",
    "replicas marked stale",
    "replicas moved",
    "replicas removed",
    "request for an earlier boot of the disk refused",
    "rot of data",
    "sent again after a new connection",
    "slow I/O",
    "stuck disk",
    "volume resized",
    "waited for a credit",
];

#[test]
#[ignore = "replays the seed in UNIBODY_SEED"]
fn replay() {
    CLUSTER.replay();
}

#[test]
fn no_seed_finds_a_violation_and_seeds_replay() {
    CLUSTER.all(
        Seeds {
            usual: 300,
            full: 5_000,
        },
        10,
        PROBES,
    );
}

#[test]
fn no_seed_finds_a_violation_with_a_large_volume() {
    CLUSTER.large(amount(0..4, 0..16), |seed, chunks, trace| {
        let mut profile = Profile::paced(seed, Profile::draw);
        profile.base = profile.base.with_chunks(chunks);
        cluster::run(profile, trace)
    });
}

#[test]
fn seeds_that_once_found_a_bug_pass() {
    CLUSTER.regressions(REGRESSIONS);
}

#[test]
fn runs_without_faults_have_no_errors() {
    for_each_seed(0..40, |seed| {
        let run = guarded(move || cluster::run(Profile::calm(seed), false));
        CLUSTER.must_pass(seed, &run);
        assert_eq!(run.stats.ops_failed, 0, "seed {seed}: {:?}", run.stats);
    });
}
