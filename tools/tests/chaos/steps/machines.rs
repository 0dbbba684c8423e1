//! Machines that work, but slowly or with a wrong clock.

use std::fs;

use unibody_harness::{Signal, each, fake_clock, slow_sync};

use super::nodes::any_server;
use super::{linger, meanwhile, until_served};
use crate::chaos::site::Outcome;
use crate::chaos::world::World;

/// Starts a node again with these variables in its environment.
fn restart_with(w: &mut World, node: &str, environment: &[(&str, String)]) {
    w.site.signal(node, Signal::TERM);
    w.site.start_with(node, environment);
    w.heal();
}

/// Each write of one node's control state takes longer than a heartbeat.
pub(super) fn slow_system_disk(w: &mut World) -> Outcome {
    let (node, environment) = (any_server(w), slow_sync(&w.site.path("slow"), 400));
    restart_with(w, &node, &environment);
    w.site.files("touch slow");
    meanwhile(w);
    w.site.files("rm slow");
    Ok(())
}

/// All nodes share 50 Mbit/s. That needs a network of their own, and so root.
pub(super) fn slow_links(w: &mut World) -> Outcome {
    if w.site.has_own_network {
        w.site
            .files("tc qdisc add dev lo root tbf rate 50mbit burst 256k latency 100ms");
        meanwhile(w);
        w.site.files("tc qdisc delete dev lo root");
    }
    Ok(())
}

/// The clock of the leader is wrong by a year for a while. A snapshot for a week stays, whenever it was taken.
pub(super) fn wrong_clock(w: &mut World) -> Outcome {
    let [library, _] = fake_clock("").unwrap();
    let environment = [
        library,
        ("FAKETIME_TIMESTAMP_FILE", w.site.path("clock")),
        ("FAKETIME_CACHE_DURATION", "1".into()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
    ];
    let set_clock = |w: &World, offset: &str| {
        w.site.note(format!("    the clock is at {offset}"));
        fs::write(w.site.path("next-clock"), offset).unwrap();
        fs::rename(w.site.path("next-clock"), w.site.path("clock")).unwrap();
    };
    set_clock(w, "+0");
    // It is not known who leads after a restart, so half of the time all clocks are wrong.
    let nodes = match w.random.one_in(2) {
        true => w.site.servers(),
        false => vec![any_server(w)],
    };
    for node in &nodes {
        restart_with(w, node, &environment);
    }
    let (volume, before, during) = (w.pick(&w.names()), w.site.name("s"), w.site.name("s"));
    w.site
        .ask(&format!("snapshot create {volume} {before} --for 7d"))?;
    let offset = w.pick(&["+365d", "-365d"]);
    set_clock(w, offset);
    let wait_for_notice = |w: &mut World, is_shown: bool| {
        w.until("the status knows the clock", |w| {
            w.status.to_string().contains("clock has jumped") == is_shown
        });
        // The leader looks for snapshots to delete every two seconds.
        (0..6).for_each(|_| linger(w));
    };
    wait_for_notice(w, true);
    let is_taken = w
        .site
        .ask(&format!("snapshot create {volume} {during} --for 7d"))
        .is_ok();
    set_clock(w, "+0");
    wait_for_notice(w, false);
    until_served(w);
    let list = w.site.ask(&format!("snapshot list {volume}"))?;
    for name in [before].into_iter().chain(is_taken.then_some(during)) {
        assert!(
            each(&list["snapshots"]).any(|one| one["name"] == name),
            "snapshot {name} is gone: {list}"
        );
        w.site.ask(&format!("snapshot delete {volume} {name}")).ok();
    }
    // A killed node would leave files of libfaketime behind.
    for node in &nodes {
        restart_with(w, node, &[]);
    }
    Ok(())
}
