//! The memory of a witness.

use unibody_harness::Plan;

use crate::node::{Bench, measure_idle};

pub(crate) fn measure(bench: &Bench) {
    let volumes = bench.volumes / 10;
    let mut cluster = Plan {
        disk: "1T",
        ..Plan::with(&[])
    }
    .start(2, 2);
    cluster.join_witness();
    for number in 0..volumes {
        cluster.run(1, &["volume", "create", &format!("v{number}"), "--size=10G"]);
    }
    cluster.wait_whole(1);
    println!("a witness with {volumes} volumes of 10 GiB");
    measure_idle(&[cluster.process(3)]);
}
