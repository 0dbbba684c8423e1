//! Many volumes in a cluster of three: what they cost while idle, and how long they are not served when a node dies.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibody_harness::{Cluster, Plan, wait_within};
use ureq::Agent;

use crate::guest::Guest;
use crate::node::{Bench, SIZE, TIMEOUT, measure_idle, row, seconds};

/// Number of requests in flight while the volumes are created.
const CREATORS: usize = 48;

/// Starts three nodes. Their reactors share core 0.
pub(crate) fn start() -> Cluster {
    let plan = Plan::with(&["--cores", "0"]);
    Plan { disk: "1T", ..plan }.start(3, 3)
}

/// Creates volumes over one connection.
fn creator(nodes: &Cluster) -> impl Fn(Value) + use<> {
    let (address, token) = (nodes.address(1), nodes.token(&["--for-api"]));
    let api = Agent::from(Agent::config_builder().proxy(None).build());
    move |volume| {
        let request = api
            .post(format!("http://{address}/v1/volumes"))
            .header("host", "localhost:1");
        let answer = request
            .header("authorization", format!("Bearer {token}"))
            .send_json(volume);
        let text = answer.and_then(|mut answer| answer.body_mut().read_to_string());
        text.expect("the disks should have enough space");
    }
}

fn create_all(nodes: &Cluster, volumes: usize) {
    let next = &AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for create in (0..CREATORS).map(|_| creator(nodes)) {
            scope.spawn(move || {
                for number in std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
                    .take_while(|number| *number < volumes)
                {
                    create(
                        json!({"name": format!("v{number}"), "size": SIZE, "mirror": 2, "stripe_width": 1}),
                    );
                }
            });
        }
    });
}

/// The sockets in a node's directory.
fn served(home: &str) -> BTreeSet<String> {
    let sockets = fs::read_dir(Path::new(home).join("volumes"))
        .into_iter()
        .flatten();
    let names = sockets.map(|socket| socket.expect("the directory should be readable").file_name());
    names.map(|name| name.to_string_lossy().into_owned()).collect()
}

fn wait_served(nodes: &Cluster, which: &[usize], volumes: usize) {
    let count = || {
        which
            .iter()
            .map(|&node| served(&nodes.home(node)).len())
            .sum::<usize>()
    };
    wait_within(TIMEOUT, "all volumes are served", || {
        (count() >= volumes).then_some(())
    });
}

/// Kills the leader, which is the slowest case.
pub(crate) fn measure(bench: &Bench) {
    let mut nodes = start();
    let homes = [1, 2, 3].map(|node| nodes.home(node));
    let begun = Instant::now();
    create_all(&nodes, bench.volumes);
    row(
        &format!("cluster: all volumes created, {CREATORS} at once"),
        seconds(begun),
    );
    wait_served(&nodes, &[1, 2, 3], bench.volumes);

    let victim = wait_within(TIMEOUT, "there is a leader", || nodes.leader(1)) - 1;
    let survivors = [(victim + 1) % 3, (victim + 2) % 3];
    measure_idle(&[1, 2, 3].map(|node| nodes.process(node)));
    let begun = Instant::now();
    nodes.run(1, &["status"]);
    row("cluster: `status`", seconds(begun));

    // This volume needs nothing from the victim: its only replica is on its owner.
    let owner = format!("n{}", survivors[0] + 1);
    let body = json!({"name": "bystander", "size": SIZE, "mirror": 1, "stripe_width": 1, "near": owner});
    creator(&nodes)(body);
    nodes.run(1, &["volume", "attach", "bystander", "--on", &owner]);
    let socket = format!("{}/volumes/bystander.sock", homes[survivors[0]]);
    let (running, stop) = mpsc::channel();
    let bystander = std::thread::spawn(move || longest_pause(&socket, &stop));
    std::thread::sleep(Duration::from_secs(1));

    let lost = served(&homes[victim]);
    println!(
        "{} of {} volumes were attached to the killed node",
        lost.len(),
        bench.volumes
    );
    let begun = Instant::now();
    nodes.kill(victim + 1);
    let mut first = None;
    wait_within(TIMEOUT, "the volumes are served again", || {
        let now: BTreeSet<String> = survivors.iter().flat_map(|&n| served(&homes[n])).collect();
        let back = lost.intersection(&now).count();
        if back > 0 && first.is_none() {
            first = Some(seconds(begun));
        }
        (back == lost.len()).then_some(())
    });
    let death = "cluster: from the death of the leader";
    row(
        &format!("{death} to the socket of its first volume"),
        first.unwrap_or_default(),
    );
    row(
        &format!("{death} to the socket of its last volume"),
        seconds(begun),
    );
    for home in survivors.map(|n| &homes[n]) {
        if let Some(last) = lost.intersection(&served(home)).last() {
            Guest::connect(&format!("{home}/volumes/{last}")).write([0]);
        }
    }
    row(&format!("{death} to a write to its last volume"), seconds(begun));
    drop(running);
    let pause = bystander.join().expect("the bystander's requests should succeed");
    row(
        "cluster: longest pause of a volume that needs nothing from that node",
        pause,
    );
}

/// Writes and reads every 10 ms until the sender of `stop` is dropped. Returns the longest time that this took.
fn longest_pause(socket: &str, stop: &mpsc::Receiver<()>) -> f64 {
    let mut guest = Guest::connect(socket);
    let mut longest: f64 = 0.0;
    while stop.recv_timeout(Duration::from_millis(10)) == Err(mpsc::RecvTimeoutError::Timeout) {
        let begun = Instant::now();
        guest.write([0]);
        guest.read(0);
        longest = longest.max(seconds(begun));
    }
    longest
}
