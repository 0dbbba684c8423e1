//! Tests that copies go to their homes and stay there, and that the moves end.

use proptest::prelude::*;
use unibody_dataplane::ids::DiskUuid;

use super::*;
use crate::planner::{self, balance};
use crate::{Layout, MoveOrder, fixtures};

/// Each disk has room for 256 chunks.
const DISK_BYTES: u64 = 16 << 30;

struct Cluster(State);

impl Cluster {
    fn new(nodes: u64, disks: usize) -> Self {
        let mut cluster = Cluster(State::default());
        for node in 1..=nodes {
            cluster.0.apply_all([fixtures::numbered_node(node, 1 << 40)]);
            (0..disks).for_each(|_| _ = cluster.add_disk(node));
        }
        cluster.0.apply_all([Command::UseFormat {
            format: crate::FORMAT,
        }]);
        cluster
    }

    fn add_disk(&mut self, node: u64) -> Disk {
        let disk = DiskUuid(self.0.disks.len() as u128 + 1);
        self.0
            .apply_all([fixtures::add_disk_of(disk, NodeId(node), "", DISK_BYTES)]);
        Disk(disk)
    }

    /// Starts a VM with one volume of the same name.
    fn add_vm(&mut self, name: &str, chunks: u32, node: u64, home: Option<u64>) {
        let home = home.map(NodeId);
        let plan = planner::plan_chunks_near(&self.0, chunks, 2, None, home, &BTreeSet::new()).unwrap();
        self.0.apply_all([
            Layout::default().with_home(fixtures::create_volume(name, plan), home),
            fixtures::create_vm(name, "{}", 1, &[name]),
            fixtures::run_vm(name, true, None),
        ]);
        self.restart(name, node);
    }

    fn add_plain(&mut self, name: &str, chunks: u32, copies: u32, home: Option<NodeId>) {
        let plan = planner::plan_chunks_near(&self.0, chunks, copies, None, home, &BTreeSet::new()).unwrap();
        self.0.apply_all([
            Layout::default().with_home(fixtures::create_volume(name, plan), home),
            fixtures::attach(name, home.unwrap_or(NodeId(1)), 0),
        ]);
    }

    fn restart(&mut self, name: &str, node: u64) {
        self.0.place(name, Some(NodeId(node)));
        self.0.volume_mut(name).unwrap().owner = Some(NodeId(node));
    }

    fn migrate(&mut self, name: &str, node: u64, cause: MoveCause) {
        let begin = fixtures::begin_move(&self.0, name, MoveOrder::new(NodeId(node), cause, 1));
        self.0.apply_all([begin]);
        self.0.apply_all([fixtures::switch(&self.0, name)]);
    }

    fn pass(&mut self, stays: &mut Stays, minutes: u32) {
        stays.pass(&self.0, 0);
        let commands = stays.pass(&self.0, minutes);
        self.0.apply_all(commands);
    }

    /// Moves replicas as the leader does, until it finds no more. Returns the number of moves.
    fn rest(&mut self) -> usize {
        let (usage, mut moved) = (DiskUsage::default(), 0);
        loop {
            let mut planned = shifts(&self.0, &usage, 8);
            if planned.is_empty() {
                planned = balance::plan(&self.0, &usage, 8);
            }
            if planned.is_empty() {
                assert_eq!(balance::remaining(&self.0), 0);
                return moved;
            }
            moved += planned.len();
            assert!(moved < 5_000, "the moves do not end: {planned:?}");
            for shift in planned {
                balance::tests::start_move(&mut self.0, &shift);
                self.0.rebuild(&shift.volume, shift.to.0, vec![shift.chunk]);
            }
            for done in balance::finished(&self.0, &usage, |_| true) {
                balance::tests::remove(&mut self.0, done);
            }
        }
    }

    fn on(&self, name: &str, node: u64) -> u64 {
        chunks_on(&self.0, &self.0.volumes[name], NodeId(node))
    }

    /// The replicas of a volume on each disk.
    fn by_disk(&self, name: &str) -> Vec<u64> {
        let on = |disk: &Disk| self.0.volumes[name].count_replicas(|slot| slot.disk == *disk);
        self.0.disks.keys().map(on).collect()
    }
}

#[test]
fn one_copy_is_striped_over_the_home_and_the_other_over_all_other_nodes() {
    let mut cluster = Cluster::new(4, 2);
    cluster.add_vm("a", 120, 1, Some(1));
    assert_eq!(
        (cluster.rest(), cluster.by_disk("a")),
        (0, vec![60, 60, 20, 20, 20, 20, 20, 20])
    );
    cluster.add_disk(1);
    cluster.rest();
    assert_eq!(cluster.by_disk("a"), [40, 40, 20, 20, 20, 20, 20, 20, 40]);
}

#[test]
fn hard_disks_stay_spread() {
    let mut hard = Cluster::new(4, 1);
    for disk in (1..=4).map(|n| Disk(DiskUuid(n))) {
        let class = "hdd".into();
        hard.0
            .apply_all([Command::Layout(LayoutCommand::DiskClass { disk, class })]);
    }
    hard.add_vm("a", 100, 1, Some(1));
    hard.rest();
    assert!(hard.on("a", 1) <= 52, "{:?}", hard.by_disk("a"));
}

#[test]
fn a_home_takes_no_more_than_its_limit() {
    let mut cluster = Cluster::new(8, 1);
    cluster.add_vm("a", 300, 1, Some(1));
    assert_eq!((cluster.on("a", 1), cluster.rest()), (256 * PLACED_MAX / 100, 0));

    let mut cluster = Cluster::new(8, 1);
    cluster.add_vm("a", 100, 1, None);
    cluster.pass(&mut Stays::default(), CHOSEN_MINUTES);
    let mut usage = DiskUsage::default();
    let planned = [69, 70].map(|used| {
        usage.update(Disk(DiskUuid(1)), 100, 100 - used);
        shifts(&cluster.0, &usage, 8).len()
    });
    assert_eq!(planned, [8, 0]);
}

#[test]
fn the_copies_of_a_node_with_several_failure_domains_can_leave_for_a_new_node() {
    let mut cluster = Cluster::new(1, 0);
    for n in 1..=2 {
        cluster.0.apply_all([fixtures::add_disk_of(
            DiskUuid(n),
            NodeId(1),
            &format!("shelf{n}"),
            DISK_BYTES,
        )]);
    }
    cluster.add_vm("a", 60, 1, Some(1));
    cluster.0.apply_all([fixtures::numbered_node(2, 0)]);
    cluster.add_disk(2);
    cluster.rest();
    assert!(cluster.on("a", 2) >= 38, "{:?}", cluster.by_disk("a"));
}

#[test]
fn data_follows_a_migration_soon_and_a_failover_or_a_maintenance_after_a_day() {
    type Leave = fn(&mut Cluster);
    let (soon, day) = (30, 24 * 60);
    let cases: [(Option<u64>, Leave, u32); 4] = [
        (
            Some(1),
            |cluster| cluster.migrate("a", 2, MoveCause::Operator),
            soon,
        ),
        (Some(1), |cluster| cluster.migrate("a", 2, MoveCause::Vacate), day),
        (Some(1), |cluster| cluster.restart("a", 2), day),
        (None, |cluster| cluster.restart("a", 2), soon),
    ];
    for (home, leave, wait) in cases {
        let (mut cluster, mut stays) = (Cluster::new(5, 2), Stays::default());
        cluster.add_vm("a", 80, 1, home);
        leave(&mut cluster);
        cluster.pass(&mut stays, wait - 1);
        assert_eq!(cluster.rest(), 0);
        cluster.pass(&mut stays, 1);
        cluster.rest();
        assert_eq!(
            (cluster.0.volumes["a"].home, cluster.on("a", 2)),
            (Some(NodeId(2)), 80)
        );
        cluster.0.check().unwrap();
    }
}

#[test]
fn nothing_is_copied_to_a_home_that_its_vm_has_left() {
    let mut cluster = Cluster::new(4, 1);
    cluster.add_vm("a", 80, 1, None);
    cluster.pass(&mut Stays::default(), CHOSEN_MINUTES);
    cluster.restart("a", 2);
    assert_eq!(cluster.rest(), 0);
}

#[test]
fn a_disk_is_emptied_into_its_home_but_repaired_everywhere() {
    let mut cluster = Cluster::new(4, 2);
    cluster.add_vm("a", 140, 1, Some(1));
    let (state, from) = (&mut cluster.0, DiskUuid(1));
    let to_neighbour = |plan: Vec<(u32, DiskUuid)>| plan.iter().filter(|(_, to)| *to == DiskUuid(2)).count();
    let emptied =
        planner::Placer::new(state, BTreeSet::new()).plan_successors(&state.volumes["a"], from, |_| true);
    assert_eq!(to_neighbour(emptied), 70);
    let chunks = state.volumes["a"]
        .replicas_on(from)
        .map(|one| one.key.chunk)
        .collect();
    state.miss_write("a", from, chunks, false);
    let repaired = planner::Placer::new(state, BTreeSet::new()).plan_stale(&state.volumes["a"], from, false);
    assert!((1..=12).contains(&to_neighbour(repaired)));
}

#[test]
fn a_home_that_a_volume_could_fill_cannot_hold_it() {
    let (cluster, mut usage) = (Cluster::new(3, 2), DiskUsage::default());
    usage.update(Disk(DiskUuid(1)), 100, 40);
    usage.update(Disk(DiskUuid(2)), 100, 100);
    assert_eq!(
        [120, 130].map(|chunks| can_hold(&cluster.0, &usage, NodeId(1), chunks)),
        [true, false]
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn the_moves_end_with_homes_at_their_limit_beside_other_volumes(
        nodes in 3u64..6, new in 1u64..4,
        volumes in prop::collection::vec((20u32..150, 1u32..=3, prop::option::weighted(0.7, 1u64..4)), 3..7),
    ) {
        let mut cluster = Cluster::new(nodes, 1);
        for (n, (chunks, copies, home)) in volumes.into_iter().enumerate() {
            cluster.add_plain(&format!("v{n}"), chunks, copies, home.map(NodeId));
        }
        cluster.rest();
        cluster.add_disk(new);
        cluster.rest();
    }
}

/// A day's event, and two numbers for it.
fn days() -> impl Strategy<Value = Vec<(u8, u64, u32)>> {
    prop::collection::vec((0u8..24, any::<u64>(), 2u32..24), 365)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8, max_shrink_iters: 0, ..ProptestConfig::default() })]
    /// The three nodes grow beyond the limit of homes.
    #[test]
    fn the_balancer_rests_on_each_day_of_a_year(days in days()) {
        for (nodes, disks) in [(3, 1), (8, 2)] {
            let (mut cluster, mut stays) = (Cluster::new(nodes, disks), Stays::default());
            let (mut moved, mut caused) = (0, 0);
            for (day, &(event, number, chunks)) in days.iter().enumerate() {
                let (node, names) = (number % nodes + 1, Vec::from_iter(cluster.0.vms.keys().cloned()));
                let on = |cluster: &Cluster, name: &String| cluster.0.vms[name].node.unwrap().0;
                let size = |cluster: &Cluster, name: &String| cluster.0.volumes[name].chunks.len();
                let some = names.get((number >> 8) as usize % names.len().max(1));
                match (event, some) {
                    (0..=3, _) => {
                        cluster.add_vm(&format!("v{day}"), chunks, node, Some(node));
                        caused += chunks as usize;
                    }
                    (4, Some(name)) if on(&cluster, name) != node => {
                        cluster.migrate(name, node, MoveCause::Balance);
                        caused += size(&cluster, name);
                    }
                    (5, _) if number >> 8 & 3 == 0 => {
                        for (n, name) in (0..).zip(&names) {
                            if on(&cluster, name) == node {
                                cluster.restart(name, (node + n % (nodes - 1)) % nodes + 1);
                                caused += size(&cluster, name);
                            }
                        }
                        cluster.pass(&mut stays, DISPLACED_MINUTES - 1);
                        prop_assert_eq!(cluster.rest(), 0, "the failover of day {}", day);
                    }
                    (6, _) if number >> 8 & 3 == 0 => {
                        cluster.add_disk(node);
                        caused += 2 * names.iter().map(|name| size(&cluster, name)).sum::<usize>() / cluster.0.disks.len();
                    }
                    _ => continue,
                }
                cluster.pass(&mut stays, DISPLACED_MINUTES);
                moved += cluster.rest();
            }
            cluster.0.check().unwrap();
            prop_assert!(moved <= 2 * caused, "{} moves for {} chunks", moved, caused);
            let table = PlacementTable::new(&cluster.0);
            prop_assert!(nodes == 8 || table.disks.iter().any(Candidate::is_beyond_homes));
            for volume in cluster.0.volumes.values() {
                let home = volume.home.unwrap();
                let is_there = chunks_on(&cluster.0, volume, home) == volume.chunks.len() as u64;
                prop_assert!(is_there || table.home_disk(home, |_| true).is_none());
            }
        }
    }
}
