//! Volumes of different nodes share the same disks. The test plays the reactors.

use unibody_dataplane::frontend::{Kind, Request};
use unibody_dataplane::gate::Gate;
use unibody_dataplane::memory::Payload;

use super::*;
use crate::fixtures::wait_until;

/// The gate of a volume that has a write of this length in flight.
fn writing(node: &Node, len: u32) -> Gate {
    let mut gate = Gate::new(&node.pressure.neighbours);
    gate.begin(&Request {
        head: 0,
        kind: Kind::Out,
        sector: 0,
        len,
        data: Payload::NONE,
    });
    gate
}

#[test]
fn a_busy_volume_gives_way_to_a_quiet_one_of_another_node() {
    let near = Node::start();
    let far = near.second();
    far.post(
        "/v1/volumes",
        json!({ "name": "v", "size": 1 << 20, "mirror": 1 }),
    );
    far.post("/v1/volumes/v/attach", json!({ "node": "n2" }));
    let (mut busy, mut quiet) = (writing(&near, 1 << 20), writing(&far, 4096));
    busy.tick(&near.pressure.neighbours, 0, 0);
    assert!(busy.is_open(0, 0));
    wait_until("the busy volume is held back", || {
        quiet.tick(&far.pressure.neighbours, 0, 0);
        busy.tick(&near.pressure.neighbours, 0, 0);
        !busy.is_open(0, 0)
    });
    assert!(!quiet.is_narrow());
}
