//! Many clones of a VM in a cluster of three: the time to make them, and their memory and state.

use std::path::Path;
use std::time::{Duration, Instant};

use unibody_harness::words;

use crate::cluster;
use crate::node::{Bench, measure_idle, row, seconds};

pub(crate) fn measure(bench: &Bench) {
    let nodes = cluster::start();
    let run = |line: &str| nodes.run(1, &words(line));
    run("vm create golden --disk-size 4G --memory 64M --no-start");
    let mut made = 0;
    for count in if bench.quick { &[10][..] } else { &[0, 100, 1000] } {
        if *count > made {
            let begun = Instant::now();
            run(&format!("vm clone golden w{{{}..{count}}}", made + 1));
            row(
                &format!("{} clones of a VM of 4 GiB", count - made),
                seconds(begun),
            );
        }
        made = *count;
        println!(
            "| the files of a node with {made} clones | {} KiB |",
            bytes_in(Path::new(&nodes.home(1))) >> 10
        );
        if !bench.quick {
            std::thread::sleep(Duration::from_secs(20));
            measure_idle(&[1, 2, 3].map(|node| nodes.process(node)));
        }
    }
}

fn bytes_in(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_in(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}
