//! What viewers are told about changes and the load.

use std::cell::RefCell;

use serde_json::{Value, json};

use super::node::Node;

#[test]
fn a_viewer_gets_everything_once_and_then_what_has_changed() {
    let node = Node::start();
    for name in ["a", "b", "c"] {
        node.done(
            "PUT",
            &format!("/v1/vms/{name}"),
            &json!({ "definition": format!("{name} 1") }),
        );
    }
    let first = node.get("/v1/live");
    assert!(
        first["whole"] == true && first["vms"].as_array().unwrap().len() == 3,
        "{first}"
    );
    node.done("PUT", "/v1/vms/b", &json!({ "definition": "b 2" }));
    node.done("DELETE", "/v1/vms/c", &Value::Null);
    let (last, after) = (RefCell::default(), |live: &Value| {
        node.get(&format!("/v1/live?after={}", live["version"].as_str().unwrap()))
    });
    node.wait("c is gone", |_| {
        last.replace(after(&first));
        last.borrow()["gone"] == json!(["vm/c"])
    });
    let (last, next) = (last.borrow(), after(&last.borrow()));
    assert!(
        last["whole"] == false && last["vms"].as_array().unwrap().len() == 1 && last["vms"][0]["memory"] == 2,
        "{last}"
    );
    assert_eq!([&next["vms"], &next["gone"]], [&json!([]); 2]);
    assert_eq!(node.get("/v1/live?after=7")["vms"].as_array().unwrap().len(), 2);
    assert_eq!(
        node.status_of("GET", "/v1/history?of=vm/../node.json&seconds=9999"),
        400
    );
}
