//! What a round of a standby moves, and how long its failover takes.

use std::time::Instant;

use unibody_harness::figures::ratio;
use unibody_harness::{Cluster, Plan, bench as load, each, words};

use crate::node::{Bench, seconds, spread};

/// Each VM has a disk for its guest, and one of 1 GiB or 1 TiB with data all over it.
pub(crate) fn measure(bench: &Bench) {
    let [first, second] = [(); 2].map(|()| {
        Plan {
            disk: "2T",
            ..Plan::with(&["--memory=1G"])
        }
        .start(1, 1)
    });
    first.share_repository(&second);
    let (mut times, mut traffic) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new(), Vec::new()]);
    let runs = if bench.quick { 1 } else { 5 };
    let places = if bench.quick { 2 } else { 64 };
    for (number, bytes) in [1_u64 << 40, 1 << 30].repeat(runs).into_iter().enumerate() {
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
    let [large, small] = times;
    let ratio = ratio(&large, &small);
    spread("`fail-over` to a running VM: 1 TiB, s", large);
    spread("1 GiB, s", small);
    println!("| ratio | {ratio} |");
}
