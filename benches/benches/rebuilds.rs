//! Rebuilds a disk in virtual time, on 3, 8 and 24 nodes with four modelled disks each. Every run gives the same figures.
//!
//! Words such as `NVMe clones 24` choose rows. `--quick` plays small scenes on three nodes: to see that it works. What the figures say: `benches/README.md`.

use unibody_tests::sim::meter::Kind;
use unibody_tests::sim::meter::cluster::{Guests, Hardware, LINK, Scene, Workload};

fn main() {
    let is_quick = std::env::args().any(|argument| argument == "--quick");
    let (sizes, volumes, replicas) = match is_quick {
        true => (&[3][..], 12, 8),
        false => (&[3, 8, 24][..], 1_000, 512),
    };
    let words = Vec::from_iter(std::env::args().skip(1).filter(|word| !word.starts_with('-')));
    println!(
        "| disks | volumes | nodes | MiB/s | of the bound | beside idle guests | forecast / time | p99 of busy guests | MiB/s beside them |"
    );
    println!("|---|---|---|---|---|---|---|---|---|");
    for (disks, kind, rate) in [
        ("NVMe", Kind::STREAMING_NVME, 5_000),
        ("hard disks", Kind::STREAMING_HDD, 60),
    ] {
        for (name, workload, has_homes) in [
            ("one", Workload::Huge, false),
            ("small", Workload::Small(volumes), false),
            ("clones", Workload::Clones(volumes), false),
            ("small-at-home", Workload::Small(volumes), true),
            ("clones-at-home", Workload::Clones(volumes), true),
        ] {
            for &nodes in sizes {
                let row = format!("{disks} {name} {nodes}");
                // Only flash can be a home.
                if has_homes && disks != "NVMe"
                    || !words.iter().all(|word| row.split(' ').any(|part| part == word))
                {
                    continue;
                }
                let hardware = Hardware {
                    nodes,
                    disks: 4,
                    reactors: 1,
                    kind,
                    link: LINK,
                };
                let all = [Guests::None, Guests::Idle, Guests::Busy(rate)].map(|guests| {
                    Scene {
                        hardware,
                        workload,
                        has_homes,
                        replicas,
                        guests,
                    }
                    .play()
                });
                assert!(
                    all.iter().all(|figures| figures.outcome.abandoned == 0),
                    "a disk was abandoned: {all:?}"
                );
                let [alone, idle, busy] = all.each_ref().map(|figures| &figures.outcome);
                let [speed, busy_speed] =
                    [alone, busy].map(|outcome| (outcome.bytes >> 20) as f64 / outcome.seconds);
                let [share, idle_share] = [alone, idle].map(|outcome| outcome.bound.0 / outcome.seconds);
                println!(
                    "| {disks} | {name} | {nodes} | {speed:.0} | {share:.2} ({}) | {idle_share:.2} | {:.2} | {:.2} | {busy_speed:.0} |",
                    alone.bound.1,
                    all[0].forecast.unwrap_or(0.0) / alone.seconds,
                    all[2].p99.1 as f64 / all[2].p99.0 as f64,
                );
            }
        }
    }
}
