//! Tasks whose link, client or node fails.

use std::time::Duration;

use unibody_client::tasks::PIECE_BYTES;
use unibody_harness::{Owned, Plan, Signal};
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
    cluster.run(1, &["cluster", "operators", "--import-hosts", &server.address]);
    let mut cancelled = begin(
        &user,
        &format!("volume create cancelled --from {}", server.url("a.raw")),
    );
    user.task("cancelled", |task| !task.volumes.is_empty());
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
