//! Measures how long the control plane takes to create and attach volumes, and to react to failures.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use blkio::{Blkio, Completion, ReqFlags};
use serde_json::Value;
use unibody_harness::figures::range;
use unibody_harness::{Cluster, Place, Plan, bench, retry};

/// Time for a volume to be attached, and the pause between two attempts.
const TIMEOUT: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(10);

/// Starts three nodes with room on their disk files, and a volume that is half written.
fn start(dir: &Path) -> Cluster {
    let plan = Plan {
        place: Place::within(dir),
        disk: "3G",
        ..Plan::with(&["--cores", "0"])
    };
    let nodes = plan.start(3, 3);
    nodes.run(1, &["volume", "create", "v", "--size", "1G", "--near", "n1"]);
    bench(&nodes.attach(1, "v"), "--fill --bs 128K --size 512M");
    nodes
}

/// Writes for some seconds. Returns how long the slowest write took, seconds.
fn longest_write(socket: &str, seconds: u32) -> f64 {
    let load = format!("--rw randwrite --bs 4K --iodepth 1 --runtime {seconds} --ramp 0 --json");
    let result: Value = serde_json::from_str(&bench(socket, &load)).expect("the load should print JSON");
    let slowest = &result["jobs"][0]["write"]["clat_ns"]["max"];
    slowest.as_f64().expect("the latency should be a number") / 1e9
}

/// Reads the first block of a volume.
fn read_block(socket: &str) -> blkio::Result<()> {
    let mut blkio = Blkio::new("virtio-blk-vhost-user")?;
    blkio.set_str("path", socket)?;
    blkio.connect()?;
    blkio.set_i32("num-queues", 1)?;
    let mut started = blkio.start()?;
    let memory = blkio.alloc_mem_region(4096)?;
    blkio.map_mem_region(&memory)?;
    let queue = &mut started.queues[0];
    queue.read(0, memory.addr as *mut u8, 4096, 0, ReqFlags::empty());
    let mut ends = [const { std::mem::MaybeUninit::<Completion>::uninit() }; 1];
    let ended = queue.do_io(&mut ends, 1, None, None)?;
    assert_eq!(ended, 1);
    Ok(())
}

/// Attaches the volume to a node and reads from it. Repeats both until they succeed. Returns the socket.
fn attach(nodes: &Cluster, node: usize) -> String {
    let name = format!("n{node}");
    let attempt = || -> anyhow::Result<String> {
        let socket = nodes.try_run(node, &["volume", "attach", "v", "--on", &name])?;
        read_block(socket.trim())?;
        Ok(socket.trim().to_owned())
    };
    retry(TIMEOUT, PAUSE, attempt).expect("the volume should be attached")
}

/// Runs an action. Returns how long it took.
fn seconds(action: impl FnOnce()) -> f64 {
    let begun = Instant::now();
    action();
    begun.elapsed().as_secs_f64()
}

/// Prints one row for each measurement. The times are those that a user sees, so they include the start of the command.
pub(crate) fn measure(dir: &Path, runs: usize) {
    let nodes = &mut start(dir);
    let (mut created, mut attached, mut longest_writes) = (Vec::new(), Vec::new(), Vec::new());
    let (mut owner_killed, mut owner_and_leader_killed) = (Vec::new(), Vec::new());
    for _ in 0..runs {
        attached.push(1e3 * seconds(|| drop(attach(nodes, 2))));
        // Kill a node with replicas that is neither the volume's owner, n1, nor the leader.
        let socket = attach(nodes, 1);
        let load = std::thread::spawn(move || longest_write(&socket, 12));
        sleep(Duration::from_secs(2));
        let other = if nodes.leader(1) == Some(3) { 2 } else { 3 };
        nodes.kill(other);
        longest_writes.push(load.join().expect("the load should succeed"));
        nodes.restart(other);
        nodes.wait_until_healthy();
        for (leads, times) in [(false, &mut owner_killed), (true, &mut owner_and_leader_killed)] {
            let leader = nodes.leader(1).expect("the cluster should have a leader");
            let owner = if leads { leader } else { leader % 3 + 1 };
            attach(nodes, owner);
            nodes.kill(owner);
            times.push(seconds(|| drop(attach(nodes, owner % 3 + 1))));
            nodes.restart(owner);
            nodes.wait_until_healthy();
        }
    }
    // This comes last, because replicas begin to move to the new disks.
    for node in 1..=3 {
        nodes.run(
            node,
            &["disk", "add", &nodes.new_disk(&format!("more{node}"), "400G")],
        );
    }
    for _ in 0..runs {
        created.push(1e3 * seconds(|| drop(nodes.run(1, &["volume", "create", "big", "--size", "1T"]))));
        nodes.run(1, &["volume", "delete", "big"]);
    }
    for (name, unit, mut times) in [
        ("volume of 1 TiB created", "ms", created),
        (
            "attached elsewhere after a clean detach, to the first read",
            "ms",
            attached,
        ),
        ("owner killed, to the first read elsewhere", "s", owner_killed),
        (
            "the same, and the owner was the leader",
            "s",
            owner_and_leader_killed,
        ),
        (
            "node with replicas killed: the longest write at depth 1",
            "s",
            longest_writes,
        ),
    ] {
        println!("| {name} | {unit} | {} | | |", range(&mut times, 1));
    }
}
