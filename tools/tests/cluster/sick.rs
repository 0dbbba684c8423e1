//! One node has bad links. The others go on, take over its volume, name the cause, and take it back afterwards.

use std::sync::{Arc, Mutex};

use unibody_harness::net::address;
use unibody_harness::{Cluster, each};

use crate::cluster::load::Load;
use crate::cluster::{begin_shared, end, pause, wait_until};

/// Makes the leader the owner of the volume, and gives it a fault under load. `cause`: words of the notice and the event.
fn drill(cluster: Arc<Mutex<Cluster>>, rule: &str, cause: &str) {
    let all = || cluster.lock().unwrap();
    let sick = all().leader(1).unwrap();
    let (name, healthy) = (format!("n{sick}"), sick % 3 + 1);
    all().run(1, &["volume", "attach", "v", "--on", &name]);
    all().wait_until_healthy();
    let load = Load::start(&cluster);
    load.answers(1000);

    all().net().filter(sick, rule);
    let volume = || Some(all().try_status(healthy)?["volumes"][0].clone());
    wait_until("a healthy node serves the volume", || {
        volume().is_some_and(|volume| volume["owner"] != *name && volume["socket"].is_string())
    });
    load.answers(2000);
    let is_named = |text: &str| text.contains(cause) && text.contains(&name);
    wait_until("the status and the events name the cause", || {
        let status = all().try_status(healthy).unwrap_or_default();
        let events = all().run(healthy, &["events"]);
        is_named(&status.to_string()) && events.lines().any(is_named)
    });
    // An owner that tries the sick node again makes its replicas stale again, and that takes new configurations.
    let configuration = || Some(volume()?["configuration"].as_u64().unwrap());
    wait_until("the owner leaves the sick node alone", || {
        let before = configuration();
        pause(7.0);
        before.is_some() && configuration() == before
    });
    let status = all().status(healthy);
    assert!(!each(&status["nodes"]).any(|node| node["role"] == "leader" && node["name"] == *name));

    all().net().reconnect();
    // Each failure of a link doubles the time for which it must work before it is used again, up to ten minutes.
    let patience = std::time::Duration::from_secs(660);
    unibody_harness::wait_within(patience, "the links are used again", || {
        pause(1.0);
        all().try_status(healthy).filter(|status| {
            status["volumes"][0]["state"] == "healthy" && !status.to_string().contains(cause)
        })
    });
    wait_until("the link is reported as good", || {
        all().run(healthy, &["events"]).contains("works again")
    });
    load.answers(1000);
    assert_eq!(load.end().moves, 1);
    end(cluster);
}

#[test]
fn a_node_that_sends_no_large_packets_leaves_the_other_copies_in_sync() {
    let Some(cluster) = begin_shared(3, 3) else {
        return;
    };
    let all = || cluster.lock().unwrap();
    let sick = all().leader(1).unwrap() % 3 + 1;
    all().run(1, &["volume", "attach", "v", "--on", &format!("n{sick}")]);
    all().wait_until_healthy();
    let load = Load::start(&cluster);
    load.answers(1000);
    let rule = format!("ip saddr {} meta length gt 1400 drop", address(sick));
    (1..=3)
        .filter(|node| *node != sick)
        .for_each(|node| all().net().filter(node, &rule));
    wait_until("another node owns the volume", || {
        all().owner().is_some_and(|owner| owner != sick)
    });
    all().kill(sick);
    load.answers(2000);
    all().net().reconnect();
    all().launch(sick);
    load.end();
    end(cluster);
}

#[test]
fn a_bad_link_between_leader_and_owner_moves_the_lead() {
    let Some(cluster) = begin_shared(3, 3) else {
        return;
    };
    let all = || cluster.lock().unwrap();
    let first = all().leader(1).unwrap();
    let (owner, third) = (first % 3 + 1, (first + 1) % 3 + 1);
    all().run(1, &["volume", "attach", "v", "--on", &format!("n{owner}")]);
    all().wait_until_healthy();
    let load = Load::start(&cluster);
    load.answers(1000);
    for (from, to) in [(first, owner), (owner, first)] {
        let rule = format!("ip saddr {} meta length gt 1400 drop", address(from));
        all().net().filter(to, &rule);
    }
    wait_until("the third node leads", || all().leader(third) == Some(third));
    load.answers(2000);
    all().net().reconnect();
    load.end();
    end(cluster);
}

mod slow {
    use super::*;

    #[test]
    fn a_leader_that_refuses_connections_is_replaced() {
        if let Some(cluster) = begin_shared(3, 3) {
            let rule = "iifname eth0 tcp dport 7400 reject with tcp reset";
            drill(cluster, rule, "check the firewall");
        }
    }

    #[test]
    fn a_node_that_gets_no_large_packets_is_left_out() {
        if let Some(cluster) = begin_shared(3, 3) {
            drill(
                cluster,
                "iifname eth0 meta length gt 1400 drop",
                "check that the MTU",
            );
        }
    }

    #[test]
    fn a_node_that_loses_many_packets_is_left_out() {
        if let Some(cluster) = begin_shared(3, 3) {
            drill(
                cluster,
                "iifname eth0 numgen random mod 100 lt 35 drop",
                "the link between",
            );
        }
    }
}
