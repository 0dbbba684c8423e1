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
