//! Tests nodes that take long to store what the leader sends.

use super::*;

/// Each write takes longer than a heartbeat waits. Raft sends the missed entries in a few batches, and each has to count.
#[test]
fn a_voter_with_a_slow_disk_catches_up_in_a_few_writes() {
    const MISSED: u128 = 300;
    let mut members = Vec::new();
    for number in 0..3 {
        let mut member = Member::new(&format!("n{number}"));
        member.options.timing.snapshot_every = 10_000;
        let door = members.first().map(|door| Start::Join(vec![address(door)]));
        member.start(&door.unwrap_or(Start::Init));
        member.up().wait_member(LIMIT).unwrap();
        members.push(member);
    }
    wait_until("all vote", || {
        members.iter().all(|one| one.status().voters.len() == 3)
    });
    let slow = (leader(&members) + 1) % 3;
    members[slow].cluster = None;
    let other = &members[(slow + 1) % 3];
    for number in 0..MISSED {
        propose(other, &add_disk(other, number % 40 + 1));
    }
    members[slow].faults.slow.store(400, Ordering::Relaxed);
    members[slow].faults.writes.store(0, Ordering::Relaxed);
    members[slow].start(&Start::Resume(Vec::new()));
    let writes = || members[slow].faults.writes.load(Ordering::Relaxed);
    let last = members[(slow + 1) % 3].status().last;
    wait_until("it has caught up", || {
        assert!(
            u128::from(writes()) < MISSED / 4,
            "it gets the entries one by one"
        );
        members[slow].status().applied >= last
    });
}

#[test]
fn a_node_that_lags_says_so_and_takes_no_lease_that_it_could_not_use() {
    let members = cluster(3);
    let (leading, lagging) = (&members[leader(&members)], &members[(leader(&members) + 1) % 3]);
    let is_named = || lagging.up().notices().concat().contains("gets no lease");
    lagging.faults.hangs.store(true, Ordering::Relaxed);
    propose(leading, &add_disk(leading, 1));
    wait_until("it is named", || {
        lagging.up().renew_lease().is_err() && is_named()
    });
    assert!(lagging.up().renew_lease().is_err());
    // Each of the two attempts has lasted for a whole lease, and only the first has got one.
    assert!(leading.up().lease_age(lagging.id()).unwrap() > LEASE * 3 / 2);
    lagging.faults.hangs.store(false, Ordering::Relaxed);
    wait_until("it gets a lease", || lagging.up().renew_lease().is_ok());
    assert!(!is_named());
}
