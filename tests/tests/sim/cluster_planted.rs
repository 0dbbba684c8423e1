//! Checks that the simulator of a cluster finds each planted bug within a number of seeds.

use unibody_dataplane::ids::{BootId, DiskUuid, PowerId};
use unibody_dataplane::planted::{self, Bug};
use unibody_dataplane::store::{OpenError, OpenOptions, Position, Store};
use unibody_state::{Command, Disk, FORMAT, NodeId, State};
use unibody_tests::sim::common::disk::VirtualDisk;

use crate::cluster::CLUSTER;

/// The planted bugs, the number of seeds, beginning with zero, within which each must be found, and the known seed.
const FOUND: &[(Bug, u64, u64)] = &[
    (Bug::LateAnswer, 400, 74),
    (Bug::NewPeerIsOld, 400, 29),
    (Bug::BootReportedOnce, 400, 1),
    (Bug::RevokeEarly, 120, 0),
    (Bug::NewLeaderForgetsLeases, 120, 0),
    (Bug::GrantWhileRevoking, 1000, 35),
    (Bug::LeaseIgnored, 120, 55),
    (Bug::ReadUnconfirmed, 120, 55),
    (Bug::LeaseLookedAtLate, 400, 55),
    (Bug::LeaseFromAnswer, 1000, 55),
    (Bug::LeaseBeforeApplied, 4000, 71),
    (Bug::UndecidedIsRefused, 2_000, 431),
    (Bug::AnswerBadBlock, 120, 18),
    (Bug::AckBeforeCommit, 120, 7),
    (Bug::AckAtFirst, 120, 7),
    (Bug::KeepByChecksum, 120, 5),
    (Bug::SettleByChecksum, 2_000, 605),
    (Bug::SkipSeal, 120, 9),
    (Bug::WritesIgnoreConflicts, 120, 1),
    (Bug::SkipReconcile, 120, 1),
    (Bug::RebuildForgetsTrims, 120, 3),
    (Bug::RebuildWithoutLock, 120, 2),
    (Bug::ReadsIgnoreConflicts, 1000, 23),
    (Bug::PromoteWithoutCompare, 120, 0),
    (Bug::ReadFromStale, 120, 1),
    (Bug::FlushEarly, 400, 41),
    (Bug::OldBootIsSame, 120, 19),
    (Bug::PendingPromotionForgotten, 400, 0),
    (Bug::AckBeforeJournal, 400, 1),
    (Bug::SkipDirtyMark, 120, 65),
    (Bug::FreeJournalEarly, 120, 0),
];

#[test]
fn each_planted_bug_is_found() {
    CLUSTER.finds(FOUND, &[Bug::CLUSTER, Bug::MIRROR, Bug::STORE]);
}

/// Opens a disk three times and reports its position to the control state each time. Then repeats the first report, and replaces
/// the disk by a copy from its second opening. Returns whether that copy is refused.
fn refuses_an_older_copy_after_a_late_report() -> bool {
    let uuid = DiskUuid(1);
    let mut disk = VirtualDisk::new(8 << 20, false);
    disk.format(uuid, 64 << 10);
    let open = |disk: &mut VirtualDisk, boot, recorded| {
        let options = OpenOptions {
            boot: BootId(boot),
            power: PowerId(1),
            cache_bytes: 32 << 10,
            recorded,
            ..OpenOptions::default()
        };
        Store::open(disk, &options)
    };
    let mut state = State::default();
    let add = Command::AddDisk {
        disk: uuid,
        node: NodeId::LOCAL,
        domain: "a".into(),
        bytes: 8 << 20,
    };
    for command in [Command::UseFormat { format: FORMAT }, add] {
        state.apply(&command).expect("the state should accept a new disk");
    }
    let openings = [1, 2, 3].map(|boot| {
        let (store, _) = open(&mut disk, boot, Position::default()).expect("a sound disk should open");
        let report = Command::DiskUp {
            disk: uuid,
            boot,
            position: store.position(),
        };
        state
            .apply(&report)
            .expect("the state should accept a later position");
        (report, disk.image())
    });
    state.apply(&openings[0].0).ok();
    disk.become_image(&openings[1].1);
    let recorded = state.disks[&Disk(uuid)].position;
    matches!(open(&mut disk, 4, recorded), Err(OpenError::Older { .. }))
}

/// The simulator hardly ever has such a late report together with an older copy.
#[test]
fn an_older_copy_is_refused_even_after_a_late_report() {
    assert!(refuses_an_older_copy_after_a_late_report());
    planted::set(Some(Bug::LateDiskUp));
    let refused = refuses_an_older_copy_after_a_late_report();
    planted::set(None);
    assert!(!refused, "LateDiskUp is not found");
}
