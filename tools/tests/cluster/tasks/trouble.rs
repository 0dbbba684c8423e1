//! Tasks whose link, client or node fails, or whose subject changes.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use unibody_client::tasks::PIECE_BYTES;
use unibody_harness::{Owned, Plan, Signal, wait};
use unibody_state::TaskState;

use super::User;
use super::mocks::Mock;

const TIMEOUT: Duration = Duration::from_secs(180);

#[test]
fn an_import_is_resumed_cancelled_and_taken_over() {
    let mut cluster = Plan::with(&[]).start(3, 3);
    let user = User::new(&cluster, "operator");
    let begin = |user: &User, line: &str| Owned::new(user.command(line).spawn().unwrap());
    user.disk("a.raw", 20);

    // The first piece arrives at its second attempt, and the next one never.
    let link = Mock::bad_link(cluster.address(1), PIECE_BYTES / 2, 2 * PIECE_BYTES);
    let create = "volume create resumed --from a.raw";
    let mut first = begin(&user.at(&link.address), create);
    let task = user.task("resumed", |task| task.received == PIECE_BYTES as u64);
    first.kill();
    assert_eq!(
        user.at(&cluster.address(2)).run(&format!("{create} --detach")),
        task.id
    );
    assert_eq!(
        user.json(&format!("task follow {}", task.id))["volume"],
        "resumed"
    );
    user.compare("resumed", "a.raw");

    let server = Mock::files(cluster.str(""), 2);
    cluster.run(1, &["cluster", "set", "--operator-import-hosts", &server.address]);
    let mut cancelled = begin(
        &user,
        &format!("volume create cancelled --from {}", server.url("a.raw")),
    );
    user.task("cancelled", |task| !task.volumes.is_empty());
    wait("a rotation is refused for the task", || {
        let refusal = cluster.try_run(1, &["cluster", "rotate"]).unwrap_err();
        refusal
            .to_string()
            .contains("these tasks would fail")
            .then_some(())
    });
    cancelled.signal(Signal::TERM);
    assert_eq!(cancelled.wait(TIMEOUT).unwrap().code(), Some(2));
    user.task("cancelled", |task| task.state == TaskState::Cancelled);
    assert_eq!(user.volumes(), ["resumed"]);

    let id = user.run(&format!(
        "volume create moved --size 20M --detach --from {}",
        server.url("a.raw")
    ));
    let task = user.task("moved", |task| task.volumes == ["moved"]);
    let node: usize = task.node[1..].parse().unwrap();
    // Its user follows it on the same node.
    let (client, caller) = (
        user.at(&cluster.address(node)).client(),
        unibody_jobs::Caller::default(),
    );
    let mut remote = unibody_jobs::task::Remote::new(&client, client.task(&id).unwrap(), &caller);
    cluster.kill(node);
    assert_eq!(remote.follow().unwrap()["volume"], "moved");
    assert!(remote.task.attempt > 1 && remote.task.node != task.node);
    let user = user.at(&cluster.address(node % 3 + 1));
    user.compare("moved", "a.raw");
    assert_eq!(user.volumes(), ["moved", "resumed"]);
}

/// A repetition may be killed after any of its requests, when the piece is acknowledged already.
#[test]
fn a_repeated_piece_zeroes_only_what_is_to_be_zeros() {
    const HALF: usize = 64 << 10;
    let cluster = Plan::with(&[]).start(1, 1);
    cluster.run(1, &["volume", "create", "v", "--size", "1M", "--copies", "1"]);
    let socket = PathBuf::from(cluster.attach(1, "v"));
    // The node refuses a client until it has seen the last one off.
    let write = |piece: &[u8]| {
        wait("the piece is written", || {
            unibody_jobs::task::write(&socket, 0, piece.len(), piece).ok()
        })
    };
    let mut piece = vec![7; 2 * HALF];
    write(&piece);
    write(&piece);
    let counters = wait("both pieces are counted", || {
        Some(cluster.volume()?["counters"].clone()).filter(|counters| counters["flushes"].as_u64() >= Some(2))
    });
    assert_eq!(counters["writes"], 2, "requests for zeros count too");

    piece[..HALF].fill(0);
    write(&piece);
    let mut stored = Vec::new();
    wait("the piece is read", || {
        unibody_jobs::task::read(&socket, 0, piece.len(), &mut stored).ok()
    });
    assert!(stored == piece);
}

#[test]
fn a_deletion_that_has_waited_spares_a_new_vm_of_the_same_name() {
    let cluster = Plan::with(&[]).start(1, 1);
    let (admin, server) = (User::new(&cluster, "admin"), Mock::silent());
    let client = admin.client();
    let submit = |id: &str, work| {
        client
            .submit_task(id, &serde_json::from_value(work).unwrap())
            .unwrap()
    };
    let create = |name: &str| {
        admin.run(&format!("volume create {name} --size 1M --copies 1"));
        admin.define(name, "");
    };
    // These take both runners.
    for id in ["first", "second"] {
        let keys = json!({ "AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b" });
        let location = format!("s3:{}", server.url(id));
        submit(
            id,
            json!({ "connect-repository": { "location": location, "password": "c", "variables": keys } }),
        );
    }
    for name in ["same", "replaced"] {
        create(name);
        submit(name, json!({ "delete-vm": { "name": name, "volumes": true } }));
    }
    cluster.run(1, &["vm", "delete", "replaced"]);
    cluster.run(1, &["volume", "delete", "replaced"]);
    create("replaced");
    assert_eq!(client.task("replaced").unwrap().state, TaskState::Waiting);

    for id in ["first", "second"] {
        client.cancel_task(id).unwrap();
    }
    admin.run("task follow same");
    admin.refuses("task follow replaced", "nothing was deleted");
    assert_eq!(admin.volumes(), ["replaced"]);
    client.vm("replaced").unwrap();
}
