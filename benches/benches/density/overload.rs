//! Guests that want 20 times the cores must not disturb the cluster.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use unibody_vmm_adapter::guest::verdict;
use ureq::Agent;

use crate::site::{Bench, Site, row};

/// Pause between two looks at the status.
const PAUSE: Duration = Duration::from_secs(2);

/// The terms of Raft that the nodes are in.
fn terms(site: &Site) -> Vec<String> {
    let agent = Agent::from(Agent::config_builder().proxy(None).build());
    let bearer = format!("Bearer {}", site.cluster.token(&["--for-api"]));
    let term = |node| {
        let request = agent
            .get(format!("http://{}/metrics", site.cluster.address(node)))
            .header("host", "localhost:1");
        let answer = request.header("authorization", &bearer).call().unwrap();
        let metrics = answer.into_body().read_to_string().unwrap();
        metrics
            .lines()
            .find(|line| line.starts_with("unibody_raft_term"))
            .unwrap()
            .to_owned()
    };
    (1..=3).map(term).collect()
}

pub(crate) fn measure(bench: &Bench) {
    let site = Site::start(3);
    let count = bench.size(20 * std::thread::available_parallelism().unwrap().get(), 2);
    site.create_vms(count, "work");
    site.cluster.wait_whole(1);
    let (before, last_event) = (
        terms(&site),
        site.api.events().unwrap().last().map_or(0, |event| event.number),
    );
    site.start_vms(count, None);
    let (seconds, begun) = (bench.size(600, 1), Instant::now());
    let (mut alarms, mut unhealthy) = (BTreeSet::new(), BTreeSet::new());
    while begun.elapsed().as_secs() < seconds {
        std::thread::sleep(PAUSE);
        let status = site.api.status().unwrap();
        for node in status.nodes {
            alarms.extend(
                node.notices
                    .into_iter()
                    .chain((!node.alive).then(|| format!("{} does not answer", node.name))),
            );
        }
        let volumes = status.volumes.into_iter().map(|one| one.volume);
        unhealthy.extend(
            volumes
                .filter(|volume| volume.state != "healthy")
                .map(|volume| volume.name),
        );
    }
    let events = site.api.events_after(last_event, 0).unwrap().into_iter();
    alarms.extend(
        events
            .filter(|event| !["request", "vm", "vm-moved"].contains(&&*event.kind))
            .map(|event| event.text),
    );
    let round = |number| {
        let said = (1..=3)
            .find_map(|node| verdict(&site.log(node, number)))
            .unwrap()
            .unwrap();
        u32::from_str_radix(said.trim_start_matches("round "), 16).unwrap()
    };
    row(
        &format!("{count} guests that spin and write for {seconds} s: an election"),
        terms(&site) != before,
    );
    row("volumes that were ever not healthy", unhealthy.len());
    row("alarms", format!("{alarms:?}"));
    row(
        "verified rounds of the slowest guest",
        (0..count).map(round).min().unwrap(),
    );
}
