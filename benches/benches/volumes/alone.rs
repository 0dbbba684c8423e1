//! Many volumes on a node by itself: restart, `status`, one more volume, and what they cost while idle.

use std::path::Path;
use std::time::Instant;

use serde_json::{Value, json};
use unibody_client::socket::call;
use unibody_harness::{each, runs, wait_within};

use crate::node::{Bench, SIZE, TIMEOUT, measure_idle, row, seconds, start};

pub(crate) fn measure(bench: &Bench) {
    let (state, control) = (bench.dir.str("state"), bench.dir.str("state/control.sock"));
    let disks = ["d0", "d1"].map(|disk| bench.dir.disk(disk, "1T"));
    let serve = [
        "serve", "--disk", &disks[0], "--disk", &disks[1], "--state", &state,
    ];
    let create = |number: usize| {
        let name = format!("v{number}");
        let socket = bench.dir.str(&format!("{name}.sock"));
        let spec = json!({"command": "volume-create", "name": name, "size": SIZE, "mirror": 2, "stripe_width": 1,
            "socket": socket});
        ask(Path::new(&control), &spec);
    };
    let mut node = start(&serve);
    let begun = Instant::now();
    (0..bench.volumes).for_each(create);
    row(
        "one node: all volumes created, one after the other",
        seconds(begun),
    );
    node.terminate(TIMEOUT);
    let begun = Instant::now();
    let mut node = start(&serve);
    row("one node: from the start to `ready`", seconds(begun));
    let status = json!({"command": "status"});
    wait_within(TIMEOUT, "all volumes are served", || {
        is_served(&ask(Path::new(&control), &status), bench.volumes).then_some(())
    });
    row(
        "one node: from the start until all volumes are served",
        seconds(begun),
    );
    let begun = Instant::now();
    runs(&["status", "--control", &control]);
    row("one node: `status`", seconds(begun));
    let begun = Instant::now();
    create(bench.volumes);
    row("one node: one more volume", seconds(begun));
    measure_idle(&[&node]);
    node.terminate(TIMEOUT);
}

fn is_served(status: &Value, volumes: usize) -> bool {
    let mut all = each(&status["volumes"]);
    all.len() == volumes && all.all(|volume| volume["state"] == "healthy")
}

/// Sends a request to the control socket of a node by itself. Returns the answer.
fn ask(control: &Path, request: &Value) -> Value {
    let request = serde_json::from_value(request.clone()).expect("the request should be valid");
    call(control, &request).expect("the node should carry out the request")
}
