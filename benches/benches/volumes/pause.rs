//! How long a snapshot of a VM holds the requests of its disks back, while all of them are written to.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use unibody_harness::{Plan, words};

use crate::guest::Guest;
use crate::node::{Bench, spread};

const DISKS: usize = 4;

pub(crate) fn measure(bench: &Bench) {
    ["0", "0,1"].into_iter().for_each(|cores| on_cores(bench, cores));
}

fn on_cores(bench: &Bench, cores: &str) {
    let plan = Plan::with(&[
        "--cores",
        cores,
        "--log",
        "unibody_control::volumes::snapshots=debug",
    ]);
    let node = Plan { disk: "8G", ..plan }.start(1, 1);
    let run = |line: &str| node.run(1, &words(line));
    let file = node.str("vm.toml");
    let mut definition = "name = 'vm'\nmemory = '64M'\n[boot]\nkernel = '/kernel'\n".to_owned();
    for n in 0..DISKS {
        run(&format!("volume create v{n} --size 64M --copies 1"));
        definition += &format!("[[volumes]]\nname = 'v{n}'\n");
    }
    fs::write(&file, definition).expect("the definition should be written");
    run(&format!("vm define {file}"));
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for n in 0..DISKS {
            let (socket, is_over) = (node.attach(1, &format!("v{n}")), &is_over);
            scope.spawn(move || {
                let mut guest = Guest::connect(&socket);
                for block in (0..1024).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    guest.write([block << 12]);
                    std::thread::sleep(Duration::from_millis(1));
                }
            });
        }
        for n in 0..if bench.quick { 3 } else { 200 } {
            run(&format!("snapshot create vm s{n}"));
        }
        is_over.store(true, Ordering::Relaxed);
    });
    let pause = |line: &str| line.split_once(" µs")?.0.rsplit(' ').next()?.parse().ok();
    let pauses: Vec<f64> = node.log(1).lines().filter_map(pause).collect();
    let long = pauses.iter().filter(|&&us| us >= 1000.0).count();
    println!("| pauses of 1 ms or more | {long} of {} |", pauses.len());
    spread(
        &format!("pause of a VM with {DISKS} disks on cores {cores}, µs"),
        pauses,
    );
}
