//! What ledgers cost, how long a rescue takes, and what a standby moves.

use std::time::{Duration, Instant};

use unibody_harness::figures::ratio;
use unibody_harness::{Cluster, Metered, Plan, bench as load, each, wait_within, words};

use crate::cluster::{create_all, served, start, wait_served};
use crate::guest::Guest;
use crate::node::{Bench, TIMEOUT, seconds, spread};

const ALL: [usize; 3] = [1, 2, 3];

fn runs(bench: &Bench) -> usize {
    if bench.quick { 1 } else { 5 }
}

/// Prints two series that were measured in turns, and the ratio of the first to the second.
fn compare(what: [&str; 2], values: [Vec<f64>; 2]) {
    let ratio = ratio(&values[0], &values[1]);
    what.into_iter()
        .zip(values)
        .for_each(|(what, values)| spread(what, values));
    println!("| ratio | {ratio} |");
}

/// The device operations of the same writes, before and after the export of the key.
fn requests(bench: &Bench) {
    let Some(nodes) = Metered::start(Plan::with(&[]), 1 << 30, true) else {
        return;
    };
    let (socket, mib) = (nodes.create("v", 64 << 20), if bench.quick { 1 } else { 64 });
    let fill = || load(&socket, &format!("--fill --bs 4K --iodepth 1 --size {mib}M"));
    fill();
    for ledgers in ["without", "with"] {
        let costs = Vec::from_iter((0..runs(bench)).map(|_| nodes.cost(mib * 256, fill)));
        spread(
            &format!("{ledgers} ledgers: KiB written for a write"),
            costs.iter().map(|cost| cost.written_kib).collect(),
        );
        spread(
            "flushes for 1,000",
            costs.iter().map(|cost| cost.flushes * 1e3).collect(),
        );
        spread(
            "reads for 1,000",
            costs.iter().map(|cost| cost.reads * 1e3).collect(),
        );
        nodes.run(1, "cluster recovery-key");
    }
}

/// From the death of a follower to a write to its last volume.
fn failover(volumes: usize, has_ledgers: bool) -> f64 {
    let program = std::env::var_os("UNIBODY_BEFORE")
        .filter(|_| !has_ledgers)
        .map(Into::into);
    let mut nodes = Plan {
        disk: "1T",
        program,
        ..Plan::with(&["--cores", "0"])
    }
    .start(3, 3);
    if has_ledgers {
        nodes.export_key();
    }
    create_all(&nodes, volumes);
    wait_served(&nodes, &ALL, volumes);
    let victim = wait_within(TIMEOUT, "there is a leader", || nodes.leader(1)) % 3 + 1;
    let (survivors, lost) = (
        [victim % 3 + 1, (victim + 1) % 3 + 1],
        served(&nodes.home(victim)),
    );
    let begun = Instant::now();
    nodes.kill(victim);
    wait_served(&nodes, &survivors, volumes);
    for home in survivors.map(|node| nodes.home(node)) {
        if let Some(last) = lost.intersection(&served(&home)).last() {
            Guest::connect(&format!("{home}/volumes/{last}")).write([0]);
        }
    }
    seconds(begun)
}

pub(crate) fn ledger(bench: &Bench) {
    requests(bench);
    let pairs = (0..runs(bench)).map(|_| {
        (
            failover(bench.volumes / 10, true),
            failover(bench.volumes / 10, false),
        )
    });
    compare(
        ["failover with ledgers, s", "without, s"],
        pairs.unzip::<_, _, Vec<_>, Vec<_>>().into(),
    );
}

/// Both times are from killed nodes to a write on each node, once all volumes have their sockets.
pub(crate) fn rescue(bench: &Bench) {
    let mut nodes = start();
    let key = nodes.export_key();
    create_all(&nodes, bench.volumes);
    wait_served(&nodes, &ALL, bench.volumes);
    let (mut times, mut commands) = ([Vec::new(), Vec::new()], Vec::new());
    for is_ordinary in [true, false].repeat(runs(bench)) {
        std::thread::sleep(Duration::from_secs(runs(bench) as u64));
        for node in ALL {
            nodes.kill(node);
            std::fs::remove_dir_all(nodes.home(node) + "/volumes").expect("the node should have had sockets");
        }
        if !is_ordinary {
            nodes.lose(&ALL);
        }
        let begun = Instant::now();
        if !is_ordinary {
            nodes.rescue_all(&key);
            commands.push(seconds(begun));
        }
        ALL.into_iter().for_each(|node| nodes.launch(node));
        wait_served(&nodes, &ALL, bench.volumes);
        for home in ALL.map(|node| nodes.home(node)) {
            if let Some(last) = served(&home).last() {
                Guest::connect(&format!("{home}/volumes/{last}")).write([0]);
            }
        }
        times[usize::from(is_ordinary)].push(seconds(begun));
    }
    spread("`cluster rescue` alone, s", commands);
    compare(["rescue and start, s", "ordinary start, s"], times);
}

/// Each VM has a disk for its guest, and one of 1 GiB or 1 TiB with data all over it.
pub(crate) fn standby(bench: &Bench) {
    let [first, second] = [(); 2].map(|()| {
        Plan {
            disk: "2T",
            ..Plan::with(&["--memory=1G"])
        }
        .start(1, 1)
    });
    first.share_repository(&second);
    let (mut times, mut traffic) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new(), Vec::new()]);
    let places = if bench.quick { 2 } else { 64 };
    for (number, bytes) in [1_u64 << 40, 1 << 30].repeat(runs(bench)).into_iter().enumerate() {
        let run =
            |site: &Cluster, line: &str| site.run(1, &words(&line.replace("VM", &format!("vm{number}"))));
        run(&first, "volume create VM --size 32M --copies 1");
        run(
            &first,
            &format!("volume create VM-data --size {bytes} --copies 1"),
        );
        let (name, path) = (format!("vm{number}"), first.str("vm.toml"));
        let kernel = unibody_vmm_adapter::guest::BUILT_IN;
        let text = format!(
            "name = '{name}'\nmemory = '64M'\n[boot]\nkernel = '{kernel}'\ncmdline = 'live vm'\n[[volumes]]\nname = '{name}'\n[[volumes]]\nname = '{name}-data'\n"
        );
        std::fs::write(&path, text).expect("the directory should be writable");
        first.run(1, &["vm", "define", &path]);
        let socket = first.attach(1, &format!("{name}-data"));
        let write = |seed: usize, size: &str| {
            for at in (0..places).map(|place| place * (bytes / places)) {
                load(
                    &socket,
                    &format!(
                        "--fill --seed {} --bs {size} --size {size} --offset {at}",
                        2 * number + seed
                    ),
                );
            }
            first.json(1, &["backup", "create", &name])["backup"]["added"]
                .as_f64()
                .expect("a backup reports what it has added")
        };
        write(1, "1M");
        run(&second, "standby follow VM");
        let added = write(2, "4K");
        for (all, bytes) in traffic.iter_mut().zip(second.sync_standby(&name)) {
            all.push(bytes as f64 / added);
        }
        let begun = Instant::now();
        run(&second, "standby fail-over VM --force");
        second.wait(1, "it runs", |status| {
            each(&status["vms"]).any(|vm| vm["name"] == name && vm["state"] == "running")
        });
        times[number % 2].push(seconds(begun));
        run(&second, "vm stop VM --timeout 0");
    }
    for (what, all) in ["fetches", "reads from volumes", "writes"]
        .into_iter()
        .zip(traffic)
    {
        spread(&format!("of what the backup has added, a round {what}"), all);
    }
    compare(["`fail-over` to a running VM: 1 TiB, s", "1 GiB, s"], times);
}
