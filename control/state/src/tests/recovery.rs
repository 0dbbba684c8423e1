//! The history of a state, and its rescue.

use std::collections::BTreeMap;

use unibody_dataplane::ids::{DiskUuid, VolumeId};

use crate::VolumeCondition::{Exact, Incomplete, PerhapsBehind};
use crate::fixtures::{
    add_disk, add_witness, attach, create_vm, create_volume, disk_up, numbered_node, position,
};
use crate::*;

fn export(era: u128, force: bool) -> Command {
    Command::Recovery(RecoveryCommand::Export { key: 0, era, force })
}

/// Two servers with a disk each, and a witness. The names of the volumes say which disks they are on.
fn cluster() -> State {
    let (mut state, [a, b]) = (State::default(), [1, 2].map(DiskUuid));
    state.apply_all([
        numbered_node(1, 9),
        Command::UseFormat { format: FORMAT },
        numbered_node(2, 9),
        add_witness(3),
    ]);
    state.apply_all((1..=3).map(|node| Command::Keys(KeyCommand::Node(NodeId(node), "a".repeat(64)))));
    state.apply_all([
        Command::Keys(KeyCommand::Disks(Secret("1".repeat(64)))),
        export(1, false),
    ]);
    state.apply_all([
        add_disk(a, NodeId(1), ""),
        add_disk(b, NodeId(2), ""),
        disk_up(b, 1, position(5)),
    ]);
    state.apply_all(
        [("a", vec![a]), ("ab", vec![a, b]), ("b", vec![b])]
            .map(|(name, disks)| create_volume(name, vec![disks])),
    );
    state.apply_all([attach("ab", NodeId(1), 0), create_vm("vm", "{}", 1, &["ab"])]);
    state.place("vm", Some(NodeId(1)));
    state
}

/// `checkpoints`: how far the disk of each node that takes part has got.
fn rescued(state: &State, checkpoints: &[u64]) -> (State, Vec<VolumeCondition>) {
    let found = Vec::from_iter(checkpoints.iter().map(|&at| FoundDisk {
        position: position(at),
        contents: DiskContents::default(),
    }));
    let rescue = Rescue {
        disks: BTreeMap::from_iter((1..).map(|n| Disk(DiskUuid(n))).zip(&found)),
        nodes: (1..=found.len() as u64)
            .map(|n| (NodeId(n), format!("new:{n}")))
            .collect(),
        secret: Secret("2".repeat(64)),
        random: 1 << 100,
    };
    let (new, report) = state.clone().rescued(&rescue).unwrap();
    new.check().and(new.check_counts()).unwrap();
    (new, report.into_values().map(|volume| volume.condition).collect())
}

#[test]
fn a_rescue_says_what_absent_and_older_disks_cost() {
    assert_eq!(rescued(&cluster(), &[5, 5]).1, [Exact; 3]);
    assert_eq!(rescued(&cluster(), &[5, 4]).1, [Exact, PerhapsBehind, Incomplete]);
    assert_eq!(rescued(&cluster(), &[5]).1, [Exact, PerhapsBehind, Incomplete]);
}

#[test]
fn nothing_of_the_old_cluster_goes_on_after_a_rescue() {
    let old = cluster();
    let (mut new, _) = rescued(&old, &[5]);
    let [before, after] = [&old, &new].map(|state| &state.volumes["ab"]);
    assert!(
        after.owner.is_none()
            && after.instance != before.instance
            && after.generation > before.generation + 100
    );
    assert!(
        after.stamp.config > before.config + 100,
        "the absent disk may have later stamps"
    );
    assert!(new.keys.is_revoked(NodeId(2)) && new.keys.nodes.len() == 1 && !new.has_node(NodeId(3)));
    assert_eq!(
        (new.keys.rotation(), new.keys.site(), new.vms["vm"].node),
        (1, old.keys.site(), None)
    );
    assert_eq!(old.recovery.kinship(new.recovery.revision()), Kinship::Rescued);
    new.apply_all([
        Command::Shutdown(ShutdownCommand::End(1 << 100, [NodeId(1)].into())),
        create_volume("new", vec![vec![DiskUuid(1)]]),
    ]);
    assert_eq!(new.vms["vm"].node, Some(NodeId(1)));
    assert!(
        new.is_later(VolumeId(4)),
        "the absent disk may have a volume with this number"
    );
}

#[test]
fn a_restored_state_never_overtakes_the_ledgers() {
    let (mut restored, mut later) = (cluster(), cluster());
    let common = later.recovery.revision();
    later.apply_all([Command::DeleteVolume { name: "a".into() }]);
    let found = Command::Recovery(RecoveryCommand::Found(later.recovery.revision()));
    restored.apply_all((2..9).map(|era| Command::Recovery(RecoveryCommand::Started(era))));
    for state in [&mut restored, &mut later] {
        assert_eq!(state.recovery.kinship(common), Kinship::Past);
        state.apply_all([found.clone()]);
    }
    assert!(later.recovery.is_active() && !restored.recovery.is_active());
    assert!(
        restored.is_later(VolumeId(4)),
        "the ledgers may have a volume with this number"
    );
    let revision = later.recovery.revision();
    later.apply_all([Command::UseFormat { format: FORMAT }]);
    assert_eq!(later.recovery.revision(), revision);
    assert!(restored.apply(&export(9, false)).is_err());
    restored.apply_all([export(9, true), found]);
    assert!(restored.recovery.is_active());
}

#[test]
fn the_position_of_a_disk_is_a_minor_change_and_its_boot_is_not() {
    for (boot, is_minor) in [(1, true), (2, false)] {
        let (before, mut now) = (cluster(), cluster());
        now.apply_all([disk_up(DiskUuid(2), boot, position(6))]);
        assert_eq!(Delta::between(&before, &now).is_minor(&before), is_minor);
    }
}
