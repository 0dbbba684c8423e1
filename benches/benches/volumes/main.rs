//! Measures real nodes with large volumes and with many volumes. `benches/README.md` says what the figures mean.
//!
//! * `--only restart`: the first write to a large volume after a restart
//! * `--only alone`: many volumes on a node by itself
//! * `--only follower`, `--only leader`: many volumes in a cluster of three that loses this node
//! * `--only snapshots`: the time of a snapshot; `--only overwrite`: writes after one, beside qcow2; `--only sweep`: latency
//!   while one is deleted; `--only backup`: backups, beside restic
//! * `--only pause`: how long a snapshot holds the disks of a VM
//! * `--only clones`: 100 and 1,000 clones of a VM in a cluster of three
//!
//! `--volumes N` sets their number (default 10,000). `--quick` takes small sizes, to show that the benchmark works. The
//! environment variable `UNIBODY` can name another program than the release build.

mod alone;
mod clones;
mod cluster;
mod guest;
mod node;
mod pause;
mod restart;
mod snapshots;

use std::fs;
use std::path::{Path, PathBuf};

use node::Bench;

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let after = |flag: &str| args.iter().skip_while(|arg| *arg != flag).nth(1);
    let quick = args.iter().any(|arg| arg == "--quick");
    let volumes = match after("--volumes") {
        Some(number) => number.parse().expect("--volumes should have a number"),
        None if quick => 100,
        None => 10_000,
    };
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/release/unibody");
    let program = std::env::var_os("UNIBODY").map_or(program, PathBuf::from);
    assert!(
        program.exists(),
        "{} does not exist: run `cargo build --release -p unibody-tools`",
        program.display()
    );
    let only = after("--only").map_or("", String::as_str);
    println!("| {volumes} volumes | |\n| --- | --- |");
    for (name, work) in [
        ("restart", restart::measure as fn(&Bench)),
        ("alone", alone::measure),
        ("follower", |bench| cluster::measure(bench, false)),
        ("leader", |bench| cluster::measure(bench, true)),
        ("snapshots", snapshots::take),
        ("pause", pause::measure),
        ("overwrite", snapshots::overwrite),
        ("sweep", snapshots::sweep),
        ("backup", snapshots::backup),
        ("clones", clones::measure),
    ] {
        if only.is_empty() || only == name {
            let dir = tempfile::tempdir().expect("a temporary directory should be created");
            let program = fs::canonicalize(&program).expect("the program should exist");
            work(&Bench {
                program,
                dir: dir.path().to_owned(),
                volumes,
                quick,
            });
        }
    }
}
