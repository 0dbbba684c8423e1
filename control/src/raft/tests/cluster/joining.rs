//! Tests nodes that ask to join.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::*;

#[test]
fn a_node_without_the_token_gets_nothing() {
    let members = cluster(1);
    let address = members[0].options.addresses[0].clone();
    let mut outsider = Member::new("stranger");
    outsider.options.keyring = crate::fixtures::keyring('2');
    outsider.start(&Start::Join(vec![address.clone()]));
    // A plain call without a handshake.
    let mut raw = TcpStream::connect(&address).unwrap();
    let call = br#"{"propose":{"format":2,"request":{"request":{"id":"00000000000000000000000000000001","since":0},"term":null,"command":{"drain":{"node":1,"on":true}}}}}"#;
    raw.write_all(&(call.len() as u32).to_le_bytes()).unwrap();
    raw.write_all(call).unwrap();
    raw.set_read_timeout(Some(LIMIT)).unwrap();
    let mut answer = Vec::new();
    // The connection may be closed or reset.
    let _ = raw.read_to_end(&mut answer);
    assert!(answer.is_empty(), "{answer:?}");
    assert!(matches!(
        outsider.up().wait_member(LIMIT),
        Err(ClusterError::WrongCluster(at)) if at == address
    ));
    assert_eq!(members[0].state().nodes.len(), 1);
    assert_eq!(members[0].up().view().members.len(), 1);
}

/// An operator who waits for the node to start is told at which address the cluster does not reach it. The node can
/// continue with a corrected address, and need not join again.
#[test]
fn an_admitted_node_that_was_not_reached_can_correct_its_address() {
    let members = cluster(1);
    let mut late = Member::new("late");
    late.options.addresses = vec!["127.0.0.1:1".into()];
    let start = Start::Join(members[0].options.addresses.clone());
    let unreached = Cluster::start(late.options.clone(), &start).unwrap();
    let node = unreached.identity().node;
    wait_until("the node is admitted, and told that it is not reached", || {
        let waited = unreached.wait_member(Duration::from_millis(1));
        matches!(waited, Err(ClusterError::NotYet(why)) if why.contains("does not reach it at 127.0.0.1:1"))
    });
    assert!(members[0].state().nodes.contains_key(&node));
    drop(unreached);
    late.options.addresses.clear();
    late.start(&Start::Resume(vec![]));
    late.up().wait_member(LIMIT).unwrap();
    assert_eq!(late.id(), node);
}
