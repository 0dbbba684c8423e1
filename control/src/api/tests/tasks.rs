//! What a node does for tasks without a runner.

use serde_json::json;
use unibody_state::{Attempt, Command, Secret, TaskOrder, TaskStep, fixtures};

use super::node::Node;

#[test]
fn a_deletion_that_is_lost_after_its_vm_deletes_the_volumes_and_no_namesake() {
    let node = Node::start();
    let create = |name: &str| {
        node.post("/v1/volumes", json!({ "name": name, "size": 1 << 20 }));
        node.cluster.view().state.volumes[name].id
    };
    let doomed = ["left", "renewed"].map(create);
    node.propose(Command::DeleteVolume {
        name: "renewed".into(),
    });
    create("renewed");
    for (task, volumes, after) in [
        ("keeps", false, &["left", "renewed"][..]),
        ("deletes", true, &["renewed"]),
    ] {
        let work = Secret(json!([{ "delete-vm": { "name": "m", "volumes": volumes } }, doomed]).to_string());
        let (attempt, me) = (
            Attempt {
                task: task.into(),
                number: 0,
            },
            node.cluster.identity().node,
        );
        let order = TaskOrder {
            work,
            repeats: true,
            ..fixtures::task_order(0)
        };
        let steps = [TaskStep::Submit(order.into(), me), TaskStep::Begin(me)];
        node.propose(Command::Batch(steps.map(|step| attempt.step(0, step)).into()));
        node.wait("the task has ended", |_| {
            node.cluster.view().state.tasks[task].state.has_ended()
        });
        let view = node.cluster.view();
        assert_eq!(view.state.tasks[task].outcome.error, None);
        assert_eq!(
            Vec::from_iter(view.state.volumes.keys().map(String::as_str)),
            after
        );
    }
}

#[test]
fn a_result_cannot_have_the_name_of_a_scratch_volume() {
    let work = json!({ "import": { "name": "task-x.img", "from": { "upload": { "file": "a", "size": 512, "fingerprint": "" } } } });
    let node = Node::start();
    assert!(
        node.send("PUT", "/v1/tasks/x", &work).1["error"]
            .as_str()
            .unwrap()
            .contains("scratch")
    );
    assert_eq!(node.send("PUT", "/v1/tasks/y", &work).0, 200);
}
