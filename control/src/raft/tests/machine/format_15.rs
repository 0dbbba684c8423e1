//! The golden files of format 15. Never change them: a new format gets files of its own.

use unibody_state::fixtures::{DISK, add_disk, add_witness, attach, define_vm, place_vm, run_vm};
use unibody_state::{Balancing, Command, MigrationCommand, MoveCause, MoveOrder, NodeId, VmOptions, VmRules};

use super::{add_node, check_golden_files};

#[test]
fn format_15_is_unchanged() {
    let node = NodeId(1);
    let mut commands = vec![
        add_node(1),
        add_node(2),
        add_disk(DISK, node, "rack1"),
        Command::UseFormat { format: 15 },
        add_witness(3),
        Command::small_volume(DISK),
        attach("v", node, 0),
    ];
    for (name, volumes) in [("moved", &["v"][..]), ("kept", &[]), ("moving", &[])] {
        let rules = VmRules {
            nodes: vec!["n1".into(), "n2".into()],
            apart: Some("dns".into()),
            order: Some(10),
            stays: true,
        };
        let options = VmOptions {
            rules,
            ..VmOptions::default()
        };
        commands.extend([
            define_vm(name, volumes, options, 0),
            run_vm(name, true, None),
            place_vm(name, Some(node), 0),
        ]);
    }
    let number = 2;
    let begin = |name: &str, cause, bandwidth| MigrationCommand::Begin {
        name: name.into(),
        number,
        order: MoveOrder {
            bandwidth,
            ..MoveOrder::new(NodeId(2), cause, 1_800_000_000)
        },
    };
    let moves = [
        begin("moved", MoveCause::Balance, None),
        MigrationCommand::Switch {
            name: "moved".into(),
            number,
            generations: [("v".into(), 1)].into(),
        },
        begin("kept", MoveCause::Vacate, None),
        MigrationCommand::Keep {
            name: "kept".into(),
            number,
            why: "it is paused".into(),
        },
        begin("moving", MoveCause::Operator, Some(1 << 20)),
        MigrationCommand::LiveOnly { node, on: true },
    ];
    let settings = [Balancing::Off, Balancing::Advise, Balancing::On].map(MigrationCommand::SetBalancing);
    commands.extend(moves.into_iter().chain(settings).map(Command::Migration));
    check_golden_files(
        commands,
        include_str!("../../../../golden/log-15.json"),
        include_str!("../../../../golden/snapshot-15.json"),
    );
}
