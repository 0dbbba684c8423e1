//! A cluster of a released version is upgraded node by node. `cargo xtask test --full` builds the releases.

use unibody_harness::{Plan, Signal, stamps};

#[test]
fn a_cluster_of_each_release_keeps_its_data_while_it_is_upgraded() {
    let Some(releases) = std::env::var_os("UNIBODY_RELEASES") else {
        return eprintln!("SKIPPED the upgrade from releases: UNIBODY_RELEASES must list their programs");
    };
    for program in std::env::split_paths(&releases).map(Some) {
        println!("from {program:?}");
        let mut cluster = Plan {
            program,
            ..Plan::with(&[])
        }
        .start(3, 3);
        cluster.run(1, &["volume", "create", "v", "--size", "64M", "--mirror", "2"]);
        // Each node reads what the one before it has written, and then writes something else.
        for (seed, node) in [1, 1, 2, 3].into_iter().enumerate() {
            if seed > 0 {
                cluster.process(node).signal(Signal::TERM);
                assert!(cluster.wait_end(node).success());
                cluster.restart(node);
            }
            cluster.wait_until_healthy();
            let socket = cluster.attach(node, "v");
            let stamps = |mode, seed: usize| stamps(&socket, mode, &seed.to_string(), "16M");
            if seed > 0 {
                stamps("--verify-only", seed);
            }
            stamps("--fill", seed + 1);
        }
        cluster.wait(1, "the format is raised", |status| {
            status["format"] == unibody_state::FORMAT
        });
        cluster.wait_until_healthy();
        stamps(&cluster.attach(1, "v"), "--verify-only", "4", "16M");
        cluster.end();
    }
}
