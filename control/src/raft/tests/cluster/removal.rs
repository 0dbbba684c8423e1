//! Tests that removed nodes stay out, whether they were dead, running or cut off when they were removed.

use super::*;

#[test]
fn a_learner_replaces_a_dead_voter_and_an_empty_store_makes_a_new_node() {
    let mut members = cluster(4);
    let status = members[0].status();
    let learner = *status.learners.first().unwrap();
    let leader_index = leader(&members);
    let lost = (0..4)
        .find(|&index| index != leader_index && status.voters.contains(&members[index].id()))
        .unwrap();
    let lost_id = members[lost].id();
    members[lost].cluster = None;
    let witness = (0..4)
        .find(|&index| index != lost && index != leader_index)
        .unwrap();
    wait_until("the learner votes", || {
        let voters = members[witness].status().voters;
        voters.contains(&learner) && !voters.contains(&lost_id) && voters.len() == 3
    });
    // The same machine with an empty disk is a new node, and the old one still has the name.
    let mut empty = Member::new(&members[lost].options.name);
    empty.start(&Start::Join(members[witness].options.addresses.clone()));
    let refused = empty.up().wait_member(LIMIT);
    assert!(
        matches!(&refused, Err(ClusterError::Refused(Refused::NodeExists(_)))),
        "{refused:?}"
    );
    drop(empty);
    propose(&members[witness], &Command::RemoveNode { node: lost_id });
    // Resuming with an empty directory makes a new node too.
    let mut empty = Member::new(&members[lost].options.name);
    empty.start(&Start::Resume(members[witness].options.addresses.clone()));
    empty.up().wait_member(LIMIT).unwrap();
    assert_ne!(empty.id(), lost_id);
    wait_until("the old one has left", || {
        let status = empty.status();
        !status.learners.contains(&lost_id) && status.voters.len() + status.learners.len() == 4
    });
    // The removed node comes back with its old store, and stays out.
    members[lost].start(&Start::Resume(vec![]));
    wait_until("the node learns that it was removed", || {
        members[lost].up().is_removed()
    });
    members.push(empty);
    propose(&members[witness], &add_disk(&members[witness], 1));
    assert!(!members[witness].state().nodes.contains_key(&lost_id));
    let removed = members.remove(lost);
    assert_ne!(removed.status().leader, Some(lost_id));
    wait_equal(&members);
}

/// One voter has just died, and another is removed. The removed one and the leader form a majority only together, until
/// the leader alone is enough.
#[test]
fn a_voter_that_is_removed_votes_until_the_others_can_do_without_it() {
    let mut members = cluster(3);
    let leader_index = leader(&members);
    let (dead, removed) = ((leader_index + 1) % 3, (leader_index + 2) % 3);
    members[dead].cluster = None;
    let node = members[removed].id();
    propose(&members[leader_index], &Command::RemoveNode { node });
    wait_until("the removed voter may leave", || {
        members[removed].up().is_removed()
    });
    members[removed].cluster = None;
    propose(&members[leader_index], &add_disk(&members[leader_index], 1));
    members[dead].start(&Start::Resume(vec![]));
    propose(&members[dead], &add_disk(&members[dead], 2));
    wait_equal(&members);
}

/// The removed node's process keeps running, but the log no longer reaches it.
#[test]
fn a_node_that_was_cut_off_learns_that_it_was_removed() {
    let cuts = Cuts::default();
    let members = cluster_with(FORMAT, 3, &cuts);
    let leader_index = leader(&members);
    let cut_off = &members[(leader_index + 1) % 3];
    let node = cut_off.id();
    for other in members.iter().map(Member::id).filter(|other| *other != node) {
        cuts.cut(node, other);
        cuts.cut(other, node);
    }
    propose(&members[leader_index], &Command::RemoveNode { node });
    wait_until("the others have a majority without the node", || {
        !members[leader_index].up().view().members.contains_key(&node)
    });
    assert!(cut_off.state().nodes.contains_key(&node) && !cut_off.up().is_removed());
    cuts.heal();
    wait_until("the node learns that it was removed", || {
        cut_off.up().is_removed()
    });
}

#[test]
fn a_removed_founder_does_not_come_back_by_itself() {
    let mut members = cluster(3);
    let founder = members[0].id();
    propose(&members[1], &Command::RemoveNode { node: founder });
    wait_until("the founder learns that it was removed", || {
        members[0].up().is_removed() && !members[0].state().nodes.contains_key(&founder)
    });
    members[0].cluster = None;
    members[0].start(&Start::Resume(vec![]));
    // The node may start with a state from before its removal.
    wait_until("the founder is refused", || {
        matches!(members[0].up().wait_member(LIMIT), Err(ClusterError::Removed))
    });
    let confirmed = members[1].up().confirmed().unwrap();
    assert!(!confirmed.state.nodes.contains_key(&founder));
}
