//! Measures real nodes with large volumes and with many volumes. `benches/README.md` says what the figures mean.
//!
//! * `--only restart`: the first write to a large volume after a restart
//! * `--only failover`: many volumes in a cluster of three that loses its leader
//! * `--only snapshots`: the time of a snapshot; `--only overwrite`: writes after one, beside qcow2; `--only sweep`: latency
//!   while one is deleted; `--only backup`: backups, beside restic
//! * `--only clones`: 100 and 1,000 clones of a VM in a cluster of three
//! * `--only moves`: a move, beside QEMU's own; `--only upgrade`: the pause of `cluster upgrade`
//! * `--only standby`: a round and a failover
//!
//! `--volumes N` sets their number (default 10,000). `--quick` takes small sizes, to show that the benchmark works; so
//! each part is also a test. The environment variable `UNIBODY` can name another program than the release build.

mod clones;
mod cluster;
mod guest;
mod moves;
mod node;
mod restart;
mod snapshots;
mod standby;
mod upgrade;

use node::Bench;
use unibody_harness::Place;

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let after = |flag: &str| args.iter().skip_while(|arg| *arg != flag).nth(1);
    let has = |flag: &str| args.iter().any(|arg| arg == flag);
    // Only `cargo bench` passes `--bench`. A test runner lists the parts, and names one with `--exact`.
    let quick = has("--quick") || !has("--bench");
    let volumes = match after("--volumes") {
        Some(number) => number.parse().expect("--volumes should have a number"),
        None if quick => 100,
        None => 10_000,
    };
    let only = after("--only").or(after("--exact"));
    if !has("--list") {
        println!("| {volumes} volumes | |\n| --- | --- |");
    }
    let mut is_known = false;
    for (name, work) in [
        ("restart", restart::measure as fn(&Bench)),
        ("failover", cluster::measure),
        ("snapshots", snapshots::take),
        ("overwrite", snapshots::overwrite),
        ("sweep", snapshots::sweep),
        ("backup", snapshots::backup),
        ("clones", clones::measure),
        ("moves", moves::measure),
        ("upgrade", upgrade::measure),
        ("standby", standby::measure),
    ] {
        if has("--list") && !has("--ignored") {
            println!("{name}: test");
        } else if !has("--list") && only.is_none_or(|only| only == name) {
            is_known = true;
            work(&Bench {
                dir: Place::new(),
                volumes,
                quick,
            });
        }
    }
    assert!(is_known || has("--list"), "there is no part {only:?}");
}
