//! Coded volumes and classes of disks.

mod classes;
mod columns;
mod layout;
mod planner;
mod restored;

use unibody_dataplane::columns::LocationState::{self, New, Refused as NoRoom, Unbuilt, Whole};
use unibody_dataplane::config::Change;
use unibody_dataplane::ids::DiskUuid;

use crate::Scheme::{FourOne, FourTwo, TwoOne};
use crate::fixtures::*;
use crate::*;

fn disk(number: u128) -> Disk {
    Disk(DiskUuid(number))
}

fn code(scheme: Scheme) -> Layout {
    Layout {
        code: Some(scheme),
        ..Layout::default()
    }
}

fn disk_class(number: u128, class: &str) -> Command {
    let (disk, class) = (disk(number), class.into());
    Command::Layout(LayoutCommand::DiskClass { disk, class })
}

/// A cluster in which each node is a failure domain, and has the disk with its number.
fn cluster(nodes: u64) -> State {
    let mut state = State::default();
    state.run(Command::UseFormat { format: FORMAT });
    for node in 1..=nodes {
        state.run(numbered_node(node, 0));
        state.plug(node.into(), node, "ssd");
    }
    state
}

/// Six nodes. Volume `v` has its mirrors on disks 5 and 6, and a whole group of 2+1 on disks 1 to 3.
fn coded(chunks: usize) -> State {
    let mut state = cluster(6);
    state.create(code(TwoOne), chunks, &[5, 6]);
    state.run(state.placing(TwoOne, &[(0, 1), (1, 2), (2, 3)]));
    state.build();
    state
}

/// All of these are about volume `v`.
impl State {
    #[track_caller]
    fn run(&mut self, command: Command) {
        self.apply_all([command]);
        self.check().unwrap();
        self.check_counts().unwrap();
    }

    #[track_caller]
    fn refusal(&self, command: Command) -> Refused {
        let mut after = self.clone();
        let refused = after.apply(&command).unwrap_err();
        assert_eq!(&after, self);
        refused
    }

    fn plug(&mut self, number: u128, node: u64, class: &str) {
        self.run(add_disk_of(DiskUuid(number), NodeId(node), "", 100 << 30));
        self.run(disk_class(number, class));
    }

    fn create(&mut self, layout: Layout, chunks: usize, disks: &[u128]) {
        let disks = disks.iter().copied().map(DiskUuid).collect();
        self.run(layout.around(create_volume("v", vec![disks; chunks])));
        self.run(attach("v", NodeId(1), 0));
    }

    fn v(&self) -> &Volume {
        &self.volumes["v"]
    }

    fn setting(&self, layout: Layout) -> Command {
        let volume = named(self, "v");
        Command::Layout(LayoutCommand::Set { volume, layout })
    }

    fn placing(&self, scheme: Scheme, homes: &[(u32, u128)]) -> Command {
        Command::Layout(LayoutCommand::Place {
            volume: named(self, "v"),
            scheme,
            homes: Vec::from_iter(homes.iter().map(|&(column, to)| (column, DiskUuid(to)))),
        })
    }

    fn report(&mut self, states: &[(u32, LocationState)]) {
        self.owner_proposes("v", Change::Columns(states.into()));
    }

    /// Builds all columns, as the owner does.
    fn build(&mut self) {
        self.report(&Vec::from_iter(
            (0..self.v().columns.len() as u32).map(|column| (column, Whole)),
        ));
    }

    fn locations(&self, column: u32) -> Vec<(u128, LocationState)> {
        let locations = self.v().columns.locations(column).iter();
        locations.map(|home| (home.disk.0.0, home.state)).collect()
    }

    fn load_of(&self, number: u128) -> Load {
        self.volumes
            .counts()
            .disks
            .get(&disk(number))
            .copied()
            .unwrap_or_default()
    }
}
