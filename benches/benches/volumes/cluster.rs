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

use crate::guest::Guest;
use crate::node::{Bench, Node, SIZE, TIMEOUT, measure_idle, row, seconds};

/// Number of requests in flight while the volumes are created.
const CREATORS: usize = 48;

/// An address on loopback that was free a moment ago.
pub(crate) fn free_address() -> String {
    let free = std::net::TcpListener::bind("127.0.0.1:0").expect("a port should be free");
    let address = free.local_addr().expect("a bound socket should have an address");
    address.to_string()
}

/// Starts three nodes. Returns their directories, their processes, and the address of the first.
pub(crate) fn start(bench: &Bench) -> ([String; 3], Vec<Node>, String) {
    let homes = [1, 2, 3].map(|n| bench.place(&format!("n{n}")));
    let mut nodes = Vec::new();
    let mut address = String::new();
    for (home, n) in homes.iter().zip(1..) {
        let disk = bench.place(&format!("c{n}"));
        bench.run(&["disk", "format", &disk, "--size", "1T"]);
        let listen = free_address();
        let token = match n {
            1 => String::new(),
            _ => bench.run(&["node", "token", "--dir", &homes[0]]),
        };
        let name = format!("n{n}");
        let begin: &[&str] = if n == 1 {
            &["node", "init"]
        } else {
            &["node", "join", &token]
        };
        let rest = [
            "--dir", home, "--name", &name, "--listen", &listen, "--disk", &disk,
        ];
        nodes.push(bench.start(&[begin, &rest].concat()));
        if n == 1 {
            address = listen;
        }
    }
    (homes, nodes, address)
}

/// Kills the leader if `kill_leader` is set, otherwise a follower.
pub(crate) fn measure(bench: &Bench, kill_leader: bool) {
    let (homes, mut nodes, address) = start(bench);
    let token = bench.run(&["node", "token", "--api", "--dir", &homes[0]]);
    let connect =
        || BufReader::new(TcpStream::connect(&address).expect("the node should accept connections"));
    let create = |api: &mut BufReader<TcpStream>, number: usize| {
        let body = json!({"name": format!("v{number}"), "size": SIZE, "mirror": 2, "stripe_width": 1});
        post(api, &address, &token, "/v1/volumes", &body)
    };
    let begun = Instant::now();
    // The first volume can be created only when the disks of two nodes have been reported.
    while let Err(why) = create(&mut connect(), 0) {
        assert!(begun.elapsed() < Duration::from_secs(60), "{why}");
        std::thread::sleep(Duration::from_secs(1));
    }
    let begun = Instant::now();
    let next = AtomicUsize::new(1);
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
    let begun = Instant::now();
    while homes.iter().map(|home| served(home).len()).sum::<usize>() < bench.volumes {
        assert!(begun.elapsed() < TIMEOUT, "volumes are not served");
        std::thread::sleep(Duration::from_millis(50));
    }
    let status = || -> Value {
        let text = bench.run(&["status", "--json", "--node-dir", &homes[0]]);
        serde_json::from_str(&text).expect("the status should be JSON")
    };
    // The nodes become voters some time after they have joined.
    let leader = loop {
        let status = status();
        let members = status["nodes"]
            .as_array()
            .expect("the status should have a list of nodes");
        let with_role = |role: &'static str| members.iter().filter(move |node| node["role"] == role);
        if let (Some(leader), 2) = (with_role("leader").next(), with_role("voter").count()) {
            break (1..=3)
                .position(|n| leader["name"] == format!("n{n}"))
                .expect("it is one of the three");
        }
        assert!(
            begun.elapsed() < TIMEOUT,
            "the cluster does not have three voters"
        );
        std::thread::sleep(Duration::from_millis(200));
    };
    let victim = if kill_leader { leader } else { (leader + 1) % 3 };
    let survivors = [(victim + 1) % 3, (victim + 2) % 3];
    measure_idle(&nodes);
    let begun = Instant::now();
    bench.run(&["status", "--node-dir", &homes[0]]);
    row("cluster: `status`", seconds(begun));

    // This volume needs nothing from the victim: its only replica is on its owner.
    let owner = format!("n{}", survivors[0] + 1);
    let body = json!({"name": "bystander", "size": SIZE, "mirror": 1, "stripe_width": 1, "near": owner});
    post(&mut connect(), &address, &token, "/v1/volumes", &body).expect("the disks should have enough space");
    bench.run(&[
        "volume",
        "attach",
        "bystander",
        "--on",
        &owner,
        "--node-dir",
        &homes[0],
    ]);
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
    nodes[victim].kill();
    let mut first = None;
    loop {
        let now: BTreeSet<String> = survivors.iter().flat_map(|&n| served(&homes[n])).collect();
        let back = lost.intersection(&now).count();
        if back > 0 && first.is_none() {
            first = Some(seconds(begun));
        }
        if back == lost.len() {
            break;
        }
        assert!(begun.elapsed() < TIMEOUT, "volumes are not served again");
        std::thread::sleep(Duration::from_millis(100));
    }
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
