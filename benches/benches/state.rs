//! What a change of the control state costs in a cluster of 100 disks, with 1 TiB and with 100 TiB in volumes of 64 GiB: planning and
//! creating another small volume, and changing its owner.
//!
//! `--quick` takes a tenth of the volumes: to see that it works. What the figures say: `benches/README.md`.

use std::collections::BTreeSet;
use std::time::Instant;

use unibody_dataplane::ids::{CHUNK, DiskUuid};
use unibody_harness::figures::median;
use unibody_state::planner::plan_chunks_near;
use unibody_state::{Command, NodeId, State};

const NODES: u64 = 10;
const DISKS: u64 = 100;
/// Chunks of a volume of 64 GiB.
const CHUNKS: u32 = 1024;
/// Changes that are measured, and of which the median counts.
const CHANGES: usize = 101;

fn apply(state: &mut State, command: &Command) {
    state.apply(command).expect("it fits");
}

fn create(state: &State, name: String, chunks: u32) -> Command {
    let near = Some(NodeId(1));
    let placed = plan_chunks_near(state, chunks, 2, None, near, &BTreeSet::new());
    Command::CreateVolume {
        name,
        size: u64::from(chunks) * CHUNK,
        mirror: 2,
        stripe_unit: 256 << 10,
        stripe_width: 1,
        read_only: false,
        instance: 1,
        chunks: placed.expect("there is room"),
    }
}

/// A cluster with so many volumes of 64 GiB.
fn cluster(volumes: usize) -> State {
    let mut state = State::default();
    for node in 1..=NODES {
        let add = Command::AddNode {
            node: NodeId(node),
            store: node.into(),
            name: format!("n{node}"),
            addresses: vec![format!("10.0.0.{node}:7400")],
            domain: format!("n{node}"),
            memory: 0,
            incarnation: 1,
            witness: false,
        };
        apply(&mut state, &add);
    }
    for disk in 1..=DISKS {
        let add = Command::AddDisk {
            disk: DiskUuid(disk.into()),
            node: NodeId(disk % NODES + 1),
            domain: String::new(),
            bytes: 16 << 40,
        };
        apply(&mut state, &add);
    }
    for volume in 0..volumes {
        let create = create(&state, format!("large{volume}"), CHUNKS);
        apply(&mut state, &create);
    }
    state
}

fn main() {
    let quick = std::env::args().any(|arg| arg == "--quick");
    let part = if quick { 10 } else { 1 };
    println!("| volumes of 64 GiB | one more volume, µs | another owner, µs |\n| --- | --- | --- |");
    for volumes in [16, 1600 / part] {
        let mut state = cluster(volumes);
        let (mut created, mut attached) = (Vec::new(), Vec::new());
        for change in 0..CHANGES {
            let name = format!("small{change}");
            let begun = Instant::now();
            let create = create(&state, name.clone(), 1);
            apply(&mut state, &create);
            created.push(begun.elapsed().as_secs_f64() * 1e6);
            // Somebody reads the state while it changes, as the API does.
            let _reader = state.clone();
            let attach = Command::Attach {
                name,
                node: NodeId(1),
                generation: 0,
            };
            let begun = Instant::now();
            apply(&mut state, &attach);
            attached.push(begun.elapsed().as_secs_f64() * 1e6);
        }
        println!(
            "| {volumes} | {:.0} | {:.0} |",
            median(&mut created),
            median(&mut attached)
        );
    }
}
