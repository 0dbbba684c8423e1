//! Tests clusters whose nodes run several versions.

use unibody_state::FORMAT_OLDEST;

use super::*;

/// Stops a node, and starts it again with a program whose newest format is `format`.
pub(super) fn restart(members: &mut [Member], number: usize, format: u32) {
    members[number].cluster = None;
    members[number].options.knows = format;
    resume(members, number);
}

/// Renews the leases, as nodes do all the time. That tells the leader which formats their programs support. A lease
/// that is not granted now does not matter: the caller repeats this.
pub(super) fn renew_leases(members: &[Member]) {
    for member in members {
        member.up().renew_lease().ok();
    }
}

#[test]
fn the_format_is_raised_once_every_node_supports_it() {
    let mut members = cluster_with(FORMAT_OLDEST, 3, &Cuts::default());
    for number in 0..3 {
        for disk in 0..10 {
            renew_leases(&members);
            let add = add_disk(&members[number], 10 * number as u128 + disk);
            assert_eq!(propose(&members[number], &add), Applied::Done);
        }
        let all_old = |member: &Member| member.state().format == FORMAT_OLDEST;
        assert!(
            members.iter().all(all_old),
            "the format was raised when only {number} nodes supported it"
        );
        restart(&mut members, number, FORMAT);
    }
    wait_until("all use the newest format", || {
        renew_leases(&members);
        members.iter().all(|member| member.state().format == FORMAT)
    });
    wait_equal(&members);
    // A restarted node can read what was written meanwhile.
    restart(&mut members, 0, FORMAT);
    wait_equal(&members);
    assert_eq!(members[0].state().format, FORMAT);
}

#[test]
fn a_program_that_lacks_the_clusters_format_is_not_admitted() {
    let members = cluster(1);
    wait_until("the newest format", || members[0].state().format == FORMAT);
    let mut late = Member::new("late");
    late.options.knows = FORMAT_OLDEST;
    late.start(&Start::Join(members[0].options.addresses.clone()));
    wait_until("the node is told why", || {
        let waited = late.up().wait_member(Duration::from_millis(1));
        matches!(waited, Err(ClusterError::NotYet(why) | ClusterError::Unreached(why)) if why.contains("use the program"))
    });
    assert_eq!(members[0].state().nodes.len(), 1);
}

#[test]
fn a_disk_that_is_given_up_during_an_upgrade_leaves_its_older_copy() {
    use unibody_dataplane::config::{Change, Proposal};
    use unibody_dataplane::ids::{BootId, DiskUuid, Generation, PowerId};
    use unibody_state::fixtures;

    let mut members = cluster_with(18, 3, &Cuts::default());
    wait_until("format 18 is in use", || {
        renew_leases(&members);
        members[0].state().format == 18
    });
    let (disk, dead) = (DiskUuid(1), DiskUuid(2));
    let node = |number: usize| members[number].up().identity().node;
    for command in [
        fixtures::add_disk(disk, node(0), "a"),
        fixtures::add_disk(dead, node(2), "b"),
        fixtures::create_volume("v", vec![vec![disk, dead]]),
        fixtures::attach("v", node(0), 0),
    ] {
        propose(&members[0], &command);
    }
    for change in [
        Change::MarkInSync {
            disk,
            chunks: vec![0],
            boot: BootId(5),
            power: PowerId(5),
        },
        Change::MarkStale {
            disk,
            chunks: vec![0],
            no_space: false,
        },
    ] {
        let volume = members[0].state().volumes["v"].clone();
        let proposal = Proposal {
            generation: Generation(volume.generation),
            config: volume.config,
            change,
        };
        propose(
            &members[0],
            &Command::Propose {
                name: "v".into(),
                proposal,
            },
        );
    }
    let copy = members[0].state().volumes["v"].replicas_on(disk).collect();
    members[2].cluster = None;
    (0..2).for_each(|number| restart(&mut members, number, FORMAT));
    wait_until("the disk is given up", || {
        renew_leases(&members[..2]);
        members[0]
            .up()
            .propose(
                members[0].up().request(),
                &Command::DiskOut {
                    disk: dead,
                    lost: true,
                },
            )
            .is_ok()
    });
    assert_eq!(members[0].state().orphans(disk, copy), [].into());
}
