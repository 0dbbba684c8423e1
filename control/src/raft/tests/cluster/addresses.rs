//! Tests nodes whose addresses, names or failure domains change.

use super::upgrade::{renew_leases, restart};
use super::*;

/// No node has the address that is in the control state. Each was told the address of at most one other.
#[test]
fn nodes_that_all_have_new_addresses_find_each_other() {
    let mut members = cluster(3);
    propose(&members[0], &add_disk(&members[0], 1));
    wait_equal(&members);
    members.iter_mut().for_each(|member| member.cluster = None);
    // Occupy the old addresses, so that no node gets one of them again.
    let take = |member| {
        wait_for("the old address is free", || {
            TcpListener::bind(address(member)).ok()
        })
    };
    let taken: Vec<_> = members.iter().map(take).collect();
    let mut last = Vec::new();
    for member in &mut members {
        member.options.addresses.clear();
        member.start(&Start::Resume(last));
        last = member.options.addresses.clone();
    }
    leader(&members);
    wait_until("the state has the new addresses", || {
        members.iter().all(|member| {
            let state = member.state();
            members
                .iter()
                .all(|other| state.nodes[&other.id()].addresses == other.options.addresses)
        })
    });
    propose(&members[2], &add_disk(&members[2], 2));
    drop(taken);
}

/// An operator edits the configuration of a node.
#[test]
fn an_edited_name_and_domain_are_adopted_or_reported() {
    let mut members = cluster(2);
    wait_until("the newest format", || {
        renew_leases(&members);
        members.iter().all(|member| member.state().format == FORMAT)
    });
    let known = |members: &[Member]| {
        let record = members[0].state().nodes[&members[1].id()].clone();
        (record.name, record.domain)
    };
    members[1].options.name = "other".into();
    members[1].options.domain = "elsewhere".into();
    restart(&mut members, 1, FORMAT);
    wait_until("both are adopted", || {
        known(&members) == ("other".into(), "elsewhere".into())
    });
    // The first node already has this name.
    members[1].options.name = "n0".into();
    restart(&mut members, 1, FORMAT);
    wait_until("a notice says that the name was not adopted", || {
        members[1]
            .up()
            .notices()
            .iter()
            .any(|notice| notice.contains("`name` is n0"))
    });
    assert_eq!(known(&members), ("other".into(), "elsewhere".into()));
}
