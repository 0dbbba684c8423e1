//! Tests of the controller of disks.

use unibody_dataplane::ids::{ChunkKey, LayerId, VolumeId};
use unibody_dataplane::replica::ChunkRef;
use unibody_state::fixtures::state_with;

use super::*;

#[test]
fn the_number_of_a_disk_that_never_was_in_service_is_reused() {
    let mut disks = Disks::new(NodeId(1), 0, false);
    let add = |disks: &mut Disks, n: usize| disks.add(format!("/d{n}").parse().unwrap());
    for n in 0..DISKS_MAX {
        assert_eq!(add(&mut disks, n).unwrap().0 as usize, n);
    }
    add(&mut disks, DISKS_MAX).unwrap_err();
    for n in [7, 8] {
        disks.entries[n]
            .disk
            .failed("there is no such file".into(), Instant::now());
        disks.forget(&format!("/d{n}")).unwrap();
    }
    disks.entries[7].was_in_service = true;
    assert_eq!(add(&mut disks, DISKS_MAX).unwrap().0, 8);
    add(&mut disks, DISKS_MAX + 1).unwrap_err();
}

/// A disk is taken out of service when the cluster forgets it, even if some of its replicas are not deleted yet.
#[test]
fn a_forgotten_disk_can_return_with_replicas_that_were_not_deleted_yet() {
    let replica = |volume| ChunkRef {
        key: ChunkKey {
            volume: VolumeId(volume),
            layer: LayerId(1),
            chunk: 0,
        },
        incarnation: 1,
    };
    let (disk, spare) = (DiskUuid(7), DiskUuid(8));
    let mut state = state_with([disk, spare]);
    let create = Command::small_volume(spare);
    state.apply(&create).unwrap();
    state.apply(&Command::ForgetDisk { disk }).unwrap();
    let mut disks = Disks::new(NodeId(1), 0, false);
    let index = disks.add("/d".parse().unwrap()).unwrap();
    let known = state.volumes["v"].id;
    let is_ours = |disks: &Disks, volume| disks.is_ours(&state, index, disk, &[replica(volume)]);
    assert!(
        !is_ours(&disks, known),
        "the disk was not in service on this node"
    );
    let entry = disks.entry(index);
    (entry.was_in_service, entry.disk.uuid) = (true, Some(disk));
    assert!(is_ours(&disks, known));
    assert!(!is_ours(&disks, known + 1), "the state has never had this volume");
    disks.entry(index).disk.uuid = Some(spare);
    assert!(!is_ours(&disks, known), "the entry belongs to another disk");
}

/// A disk was moved from one node to another, and the proposals of the first node are committed last.
#[test]
fn a_late_proposal_of_its_former_node_does_not_take_a_disk_out_of_service() {
    let mut state = State::default();
    let (disk, before, here) = (DiskUuid(1), NodeId(1), NodeId(2));
    for node in [before, here] {
        let add = Command::AddNode {
            node,
            store: u128::from(node.0),
            name: format!("n{}", node.0),
            addresses: vec!["[::1]:1".into()],
            domain: format!("d{}", node.0),
            memory: 0,
            incarnation: 1,
        };
        state.apply(&add).unwrap();
    }
    let add = |node| Command::AddDisk {
        disk,
        node,
        domain: String::new(),
        bytes: 1 << 30,
    };
    let mut match_after = |command: Command| {
        state.apply(&command).unwrap();
        record_match(&state.disks[&Disk(disk)], here, BootId(7))
    };
    let up = |boot| Command::DiskUp {
        disk,
        boot,
        position: Position::default(),
    };
    assert_eq!(match_after(add(here)), RecordMatch::OldBoot);
    assert_eq!(match_after(up(7)), RecordMatch::Right);
    assert_eq!(match_after(add(before)), RecordMatch::OtherNode);
    assert_eq!(match_after(add(here)), RecordMatch::Right);
    assert_eq!(match_after(add(before)), RecordMatch::OtherNode);
    assert_eq!(
        match_after(up(8)),
        RecordMatch::Twin,
        "the other node has opened the disk"
    );
}
