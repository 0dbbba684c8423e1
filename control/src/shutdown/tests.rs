//! A shutdown of three servers, on a simulated clock.

use unibody_dataplane::ids::DiskUuid;
use unibody_state::fixtures::{
    add_disk, attach, create_volume, define_vm, disk_up, numbered_node, place_vm, position, run_vm,
};
use unibody_state::{Command, FORMAT, ShutdownOrder, VmOptions};

use super::*;

const ORDER: ShutdownOrder = ShutdownOrder {
    seconds: 300,
    power_off: true,
    stay: false,
};

struct Rig {
    state: State,
    clock: Clock,
    start: Instant,
}

impl Rig {
    /// Node 1 runs the VMs `db` and `web`, and owns the volume `v`.
    fn new(order: ShutdownOrder, down: &[u64]) -> Self {
        let mut state = State::default();
        state.apply_all([Command::UseFormat { format: FORMAT }]);
        for n in 1..=3 {
            state.apply_all([numbered_node(n, 9), add_disk(DiskUuid(n.into()), NodeId(n), "")]);
        }
        state.apply_all([
            create_volume("v", vec![vec![DiskUuid(1)]]),
            attach("v", NodeId(1), 0),
        ]);
        for (name, order) in [("db", 1), ("web", 2)] {
            let mut options = VmOptions::default();
            options.rules.order = Some(order);
            state.apply_all([define_vm(name, &[], options, 1), run_vm(name, true, None)]);
            state.place(name, Some(NodeId(1)));
        }
        state.apply_all([Command::Shutdown(ShutdownCommand::Begin(7, order))]);
        let mut rig = Rig {
            state,
            clock: Clock::default(),
            start: Instant::now(),
        };
        rig.lead(0, down);
        rig
    }

    fn at(&self, seconds: u64) -> Instant {
        self.start + Duration::from_secs(seconds)
    }

    /// Lets the leader take all steps that are due.
    fn lead(&mut self, seconds: u64, down: &[u64]) -> Option<ShutdownPhase> {
        let health = BTreeMap::from_iter((1..=3).map(|n| {
            (
                NodeId(n),
                if down.contains(&n) {
                    NodeHealth::Down
                } else {
                    NodeHealth::Up
                },
            )
        }));
        loop {
            self.clock.follow(&self.state, self.at(seconds));
            let observed = Observed {
                health: &health,
                online: self.state.disks.keys().copied().collect(),
                failed: BTreeSet::new(),
            };
            match self.clock.next(&self.state, observed, self.at(seconds)) {
                Some(step) => self.state.apply_all([Command::Shutdown(step)]),
                None => return Some(self.state.shutdown.as_ref()?.phase),
            }
        }
    }

    fn reboot(&mut self, n: u64) {
        let addresses = self.state.nodes[&NodeId(n)].addresses.clone();
        self.state.apply_all([Command::NodeUp {
            node: NodeId(n),
            addresses,
            memory: 9,
            incarnation: 99 << 64,
        }]);
    }

    fn open(&mut self, n: u128) {
        self.state.apply_all([disk_up(DiskUuid(n), 99, position(1))]);
    }
}

#[test]
fn guests_stop_in_reverse_order_and_return_when_all_disks_have() {
    let mut rig = Rig::new(ORDER, &[]);
    let kills_at = |rig: &Rig, name, seconds| rig.clock.kills_at(&rig.state, name, rig.at(seconds));
    let end = Some(rig.at(255));
    assert_eq!(
        [
            kills_at(&rig, "web", 1),
            kills_at(&rig, "db", 1),
            kills_at(&rig, "db", 128)
        ],
        [end, None, end]
    );
    rig.state.place("web", None);
    assert_eq!(
        (kills_at(&rig, "db", 2), rig.lead(2, &[])),
        (end, Some(ShutdownPhase::Guests))
    );
    rig.state.place("db", None);
    assert_eq!(rig.lead(3, &[]), Some(ShutdownPhase::Volumes));
    rig.state.apply_all([Command::Release {
        name: "v".into(),
        node: NodeId(1),
        generation: 1,
    }]);
    assert_eq!(rig.lead(4, &[]), Some(ShutdownPhase::Off));
    for command in [
        attach("v", NodeId(2), 1),
        place_vm("db", Some(NodeId(2)), rig.state.vms["db"].epoch),
    ] {
        assert!(
            rig.state
                .apply(&command)
                .unwrap_err()
                .to_string()
                .contains("cluster resume")
        );
    }
    assert!(rig.lead(9000, &[]).is_some());
    (1..=3).for_each(|n| rig.reboot(n));
    for n in 1..=3 {
        assert!(rig.lead(9001, &[]).is_some());
        rig.open(n);
    }
    assert_eq!(
        (rig.lead(9002, &[]), rig.state.vms["db"].node),
        (None, Some(NodeId(1)))
    );
}

#[test]
fn a_server_is_awaited_for_ten_minutes_unless_it_was_down_before() {
    for (was_down, stay, resumed) in [
        (&[][..], false, [false, false, true]),
        (&[3], false, [true; 3]),
        (&[3], true, [false; 3]),
    ] {
        let mut rig = Rig::new(ShutdownOrder { stay, ..ORDER }, was_down);
        assert_eq!(
            rig.lead(285, &[3]),
            Some(ShutdownPhase::Off),
            "nothing holds up the deadline"
        );
        for n in 1..=2 {
            rig.reboot(n);
            rig.open(n.into());
        }
        assert_eq!(
            [1000, 1599, 1600].map(|seconds| rig.lead(seconds, &[3]).is_none()),
            resumed
        );
    }
}

#[test]
fn machines_power_off_in_time_without_a_leader_and_not_again_after_their_boot() {
    let mut rig = Rig::new(ORDER, &[]);
    let longer = ShutdownOrder {
        seconds: 900,
        power_off: false,
        ..ORDER
    };
    rig.state
        .apply_all([Command::Shutdown(ShutdownCommand::Begin(8, longer))]);
    let old = rig.state.nodes[&NodeId(1)].incarnation;
    let powers_off = |(process, seconds)| {
        rig.clock
            .powers_off(&rig.state, (NodeId(1), process), false, rig.at(seconds))
    };
    assert_eq!(
        [(old, 200), (old ^ 1, 300), (99 << 64, 300)].map(powers_off),
        [false, true, false]
    );
}

#[test]
fn a_shorter_order_counts_from_its_own_time() {
    for (ordered, killed) in [(100, 145), (250, 255)] {
        let mut rig = Rig::new(ORDER, &[]);
        rig.state.apply_all([Command::Shutdown(ShutdownCommand::Begin(
            8,
            ShutdownOrder { seconds: 60, ..ORDER },
        ))]);
        assert_eq!(
            [ordered, ordered + 1].map(|now| rig.lead(now, &[])),
            [Some(ShutdownPhase::Guests); 2]
        );
        assert_eq!(
            rig.clock.kills_at(&rig.state, "web", rig.at(ordered)),
            Some(rig.at(killed))
        );
    }
}
