//! Many volumes in a cluster of three: what they cost while idle, and how long they are not served when a node dies.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibody_harness::{Cluster, Plan, wait_within};

use crate::guest::Guest;
use crate::node::{Bench, SIZE, TIMEOUT, measure_idle, row, seconds};

/// Number of requests in flight while the volumes are created.
const CREATORS: usize = 48;

/// Starts three nodes. Their reactors share core 0.
pub(crate) fn start() -> Cluster {
    let plan = Plan::with(&["--cores", "0"]);
    Plan { disk: "1T", ..plan }.start(3, 3)
}

/// Kills the leader if `kill_leader` is set, otherwise a follower.
pub(crate) fn measure(bench: &Bench, kill_leader: bool) {
    let mut nodes = start();
    let homes = [1, 2, 3].map(|node| nodes.home(node));
    let (address, token) = (nodes.address(1), nodes.token(&["--api"]));
    let connect =
        || BufReader::new(TcpStream::connect(&address).expect("the node should accept connections"));
    let create = |api: &mut BufReader<TcpStream>, number: usize| {
        let body = json!({"name": format!("v{number}"), "size": SIZE, "mirror": 2, "stripe_width": 1});
        post(api, &address, &token, "/v1/volumes", &body)
    };
    let begun = Instant::now();
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..CREATORS {
            scope.spawn(|| {
                let mut api = connect();
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= bench.volumes {
                        return;
                    }
                    create(&mut api, number).expect("the disks should have enough space");
                }
            });
        }
    });
    row(
        &format!("cluster: all volumes created, {CREATORS} at once"),
        seconds(begun),
    );
    let served = |home: &String| -> BTreeSet<String> {
        let sockets = fs::read_dir(Path::new(home).join("volumes"))
            .expect("the node should have created the directory");
        let names = sockets.map(|socket| socket.expect("the directory should be readable").file_name());
        names.map(|name| name.to_string_lossy().into_owned()).collect()
    };
    let count = || homes.iter().map(|home| served(home).len()).sum::<usize>();
    wait_within(TIMEOUT, "all volumes are served", || {
        (count() >= bench.volumes).then_some(())
    });
    let leader = wait_within(TIMEOUT, "there is a leader", || nodes.leader(1)) - 1;
    let victim = if kill_leader { leader } else { (leader + 1) % 3 };
    let survivors = [(victim + 1) % 3, (victim + 2) % 3];
    measure_idle(&[1, 2, 3].map(|node| nodes.process(node)));
    let begun = Instant::now();
    nodes.run(1, &["status"]);
    row("cluster: `status`", seconds(begun));

    // This volume needs nothing from the victim: its only replica is on its owner.
    let owner = format!("n{}", survivors[0] + 1);
    let body = json!({"name": "bystander", "size": SIZE, "mirror": 1, "stripe_width": 1, "near": owner});
    post(&mut connect(), &address, &token, "/v1/volumes", &body).expect("the disks should have enough space");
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
    let who = if kill_leader { "the leader" } else { "a follower" };
    let death = format!("cluster: from the death of {who}");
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

/// Sends a POST request to a cluster's API. The connection stays open.
fn post(
    api: &mut BufReader<TcpStream>,
    host: &str,
    token: &str,
    path: &str,
    body: &Value,
) -> Result<(), String> {
    let body = body.to_string();
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: {host}\r\nauthorization: Bearer {token}\r\ncontent-type: application/json\r\ncontent-length: {}",
        body.len()
    );
    write!(api.get_mut(), "{head}\r\n\r\n{body}").expect("the node should accept the request");
    let (mut line, mut status, mut length) = (String::new(), String::new(), 0);
    while line != "\r\n" {
        line.clear();
        assert!(
            api.read_line(&mut line).expect("the node should answer") > 0,
            "the node has closed the connection"
        );
        if status.is_empty() {
            status.clone_from(&line);
        }
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().expect("the value should be a number");
        }
    }
    let mut answer = vec![0; length];
    api.read_exact(&mut answer).expect("the node should answer");
    let is_done = status.contains(" 20");
    is_done
        .then_some(())
        .ok_or_else(|| String::from_utf8_lossy(&answer).into_owned())
}
