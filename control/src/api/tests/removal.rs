//! What a removed node keeps of the cluster's secrets.

use serde_json::Value;
use unibody_state::Command;

use super::node::Node;

fn pair() -> (Node, Node) {
    let first = Node::start();
    let second = first.second();
    first.wait("both nodes have keys", |_| {
        first.cluster.view().state.keys.nodes.len() == 2
    });
    assert_eq!(files_with_secrets(&second), 3);
    (first, second)
}

fn files_with_secrets(node: &Node) -> usize {
    let files = [crate::cluster::CONFIG_FILE, crate::raft::FILE, crate::trust::FILE];
    files
        .iter()
        .filter(|name| node.dir.path().join(name).exists())
        .count()
}

fn is_reported(node: &Node) -> bool {
    node.get("/v1/status")["unprotected"].to_string().contains("(n2)")
}

#[test]
fn a_removed_node_erases_its_secrets_and_nothing_rotates() {
    let (first, mut second) = pair();
    first.done("DELETE", "/v1/nodes/n2", &Value::Null);
    assert_eq!(files_with_secrets(&second), 0);
    assert!(!is_reported(&first));
    second.wait_for_removal();
}

#[test]
fn a_node_erases_nothing_on_hearsay() {
    let (first, mut second) = pair();
    first.propose(Command::RemoveNode {
        node: second.cluster.identity().node,
    });
    second.wait_for_removal();
    assert_eq!(files_with_secrets(&second), 3);
    assert!(is_reported(&first));
}

#[test]
fn a_node_that_does_not_answer_is_removed_only_by_force() {
    let (first, second) = pair();
    drop(second);
    let (status, answer) = first.send("DELETE", "/v1/nodes/n2", &Value::Null);
    assert!(
        status == 409 && answer.to_string().contains("--lock-out"),
        "{answer}"
    );
    first.done("DELETE", "/v1/nodes/n2?force=true", &Value::Null);
    assert!(is_reported(&first));
}
