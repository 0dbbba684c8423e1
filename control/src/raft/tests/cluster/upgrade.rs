//! Tests clusters whose nodes run several versions.

use unibody_state::{FORMAT_OLDEST, FORMAT_SERVED};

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
    let mut members = cluster_with(FORMAT_SERVED, 3, &Cuts::default());
    wait_until("the last release's format", || {
        renew_leases(&members);
        members
            .iter()
            .all(|member| member.state().format == FORMAT_SERVED)
    });
    for number in 0..3 {
        for disk in 0..10 {
            renew_leases(&members);
            let add = add_disk(&members[number], 10 * number as u128 + disk);
            assert_eq!(propose(&members[number], &add), Applied::Done);
        }
        let all_old = |member: &Member| member.state().format == FORMAT_SERVED;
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
    late.options.knows = FORMAT_SERVED;
    late.start(&Start::Join(members[0].options.addresses.clone()));
    wait_until("the node is told why", || {
        let waited = late.up().wait_member(Duration::from_millis(1));
        matches!(waited, Err(ClusterError::NotYet(why) | ClusterError::Unreached(why)) if why.contains("too old"))
    });
    assert_eq!(members[0].state().nodes.len(), 1);
}

#[test]
fn an_old_format_is_raised_without_a_node_only_if_that_is_named() {
    let mut members = cluster_with(FORMAT_OLDEST, 3, &Cuts::default());
    members[2].cluster = None;
    (0..2).for_each(|number| restart(&mut members, number, FORMAT));
    let pass = |number: usize, without: &str, on_wait: &dyn Fn()| {
        let without = Vec::from_iter(without.split_whitespace().map(String::from));
        members[number].up().pass_barrier(&without, on_wait)
    };
    assert!(matches!(pass(0, "n7", &|| ()), Err(ClusterError::NoSuchNode(..))));
    let rounds = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| pass(0, "", &|| _ = rounds.fetch_add(1, Ordering::Relaxed)).unwrap());
        wait_until("the silent node counts as dead", || {
            rounds.load(Ordering::Relaxed) > 0 && members[0].status().voters.len() < 3
                || rounds.load(Ordering::Relaxed) > 10
        });
        assert_eq!(members[0].state().format, FORMAT_OLDEST);
        pass(1, "n2", &|| ()).unwrap();
    });
    wait_until("the old entries are in a snapshot", || {
        members[0].status().snapshot > 0
    });

    // The node returns with its old program.
    members[2].start(&Start::Resume(Vec::new()));
    wait_until("the leader names it", || {
        let mut notices = members[..2].iter().flat_map(|member| member.up().notices());
        notices.any(|notice| notice.contains("node n2 runs a program that is too old"))
    });
    assert!(members[2].up().renew_lease().is_err());
    restart(&mut members, 2, FORMAT);
    members[2].up().pass_barrier(&[], || ()).unwrap();
    wait_equal(&members);
}
