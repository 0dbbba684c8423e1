//! Tests a node whose directory was restored from a backup.

use super::*;

/// Stops a node, and returns the contents of its store.
fn stop(member: &mut Member) -> Vec<u8> {
    member.cluster.take().unwrap().stop();
    std::fs::read(member.options.dir.join(FILE)).unwrap()
}

/// Checks that a node with this store does not start. Returns the store as the attempt has left it.
fn assert_refused(member: &Member, store: &[u8]) -> Vec<u8> {
    let mut options = member.options.clone();
    let file = options.dir.join(FILE);
    std::fs::write(&file, store).unwrap();
    options.incarnation = crate::raft::random();
    // The node waits this long for the answers of the others.
    options.timing.election.1 = LIMIT;
    let started = Cluster::start(options, &Start::Resume(vec![])).map(drop);
    assert!(matches!(started, Err(ClusterError::Older(_))), "{started:?}");
    std::fs::read(file).unwrap()
}

#[test]
fn a_member_with_an_older_store_does_not_take_part() {
    let mut members = cluster(3);
    let leader_index = leader(&members);
    let restored = (leader_index + 1) % 3;
    let backup = stop(&mut members[restored]);
    // A node that only missed entries while it was down is accepted.
    propose(&members[leader_index], &add_disk(&members[leader_index], 1));
    resume(&mut members, restored);
    wait_equal(&members);
    let mut marked = Vec::new();
    // This works with the same leader, and with a new one, which has no record of what the node had.
    for another_leads in [false, true] {
        let newest = stop(&mut members[restored]);
        if another_leads {
            let leader_index = leader(&members);
            stop(&mut members[leader_index]);
            resume(&mut members, leader_index);
            leader(&members);
        }
        marked = assert_refused(&members[restored], &backup);
        std::fs::write(members[restored].options.dir.join(FILE), &newest).unwrap();
        resume(&mut members, restored);
        wait_equal(&members);
    }
    // The store stays refused when no other node answers.
    for member in &mut members {
        stop(member);
    }
    assert_refused(&members[restored], &marked);
}
