//! How long a snapshot of a VM holds the requests of its disks back, while all of them are written to.

use std::fs::{self, File};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::guest::Guest;
use crate::node::{Bench, spread};

const DISKS: usize = 4;

pub(crate) fn measure(bench: &Bench) {
    ["0", "0,1"].into_iter().for_each(|cores| on_cores(bench, cores));
}

fn on_cores(bench: &Bench, cores: &str) {
    let place = |name: &str| bench.place(&format!("{}{name}", cores.len()));
    let [home, disk, log, file] = ["node", "disk", "log", "vm.toml"].map(place);
    bench.run(&["disk", "format", &disk, "--size", "8G"]);
    let listen = crate::cluster::free_address();
    let init = format!(
        "node init --dir {home} --name n1 --cores {cores} --listen {listen} --disk {disk} --log unibody_control::snapshots=debug"
    );
    let errors = File::create(&log).expect("the log should be created");
    let _node = bench.start_with(&init.split(' ').collect::<Vec<_>>(), errors.into());
    let run = |line: &str| bench.run(&line.split(' ').chain(["--node-dir", &home]).collect::<Vec<_>>());
    // The node reports its disk and its format soon after it has started.
    std::thread::sleep(Duration::from_secs(3));
    let mut definition = "name = 'vm'\nmemory = '64M'\n[boot]\nkernel = '/kernel'\n".to_owned();
    for n in 0..DISKS {
        run(&format!("volume create v{n} --size 64M --mirror 1"));
        definition += &format!("[[volumes]]\nname = 'v{n}'\n");
    }
    fs::write(&file, definition).expect("the definition should be written");
    run(&format!("vm define {file}"));
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for n in 0..DISKS {
            let (socket, is_over) = (run(&format!("volume attach v{n} --on n1")), &is_over);
            scope.spawn(move || {
                let mut guest = Guest::connect(&socket);
                for block in (0..1024).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    guest.write([block << 12]);
                    std::thread::sleep(Duration::from_millis(1));
                }
            });
        }
        for n in 0..if bench.quick { 3 } else { 200 } {
            run(&format!("snapshot take vm s{n}"));
        }
        is_over.store(true, Ordering::Relaxed);
    });
    let pause = |line: &str| line.split_once(" µs")?.0.rsplit(' ').next()?.parse().ok();
    let log = fs::read_to_string(log).expect("the log should be read");
    let pauses: Vec<f64> = log.lines().filter_map(pause).collect();
    let long = pauses.iter().filter(|&&us| us >= 1000.0).count();
    println!("| pauses of 1 ms or more | {long} of {} |", pauses.len());
    spread(
        &format!("pause of a VM with {DISKS} disks on cores {cores}, µs"),
        pauses,
    );
}
