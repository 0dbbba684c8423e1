//! The golden files of format 9. Never change them: a new format gets files of its own.

use unibody_state::fixtures::{create_vm, define_vm, event, nat, nic, place_vm};
use unibody_state::{
    Command, DefineVm, DefinitionDigest, EventKind, NetworkKind, NodeId, Publish, Replaces, VmOptions,
};

use super::{add_node, check_golden_files};

/// The commands that format 9 added. They leave every new key in the state, and every new refusal in the answers.
fn commands() -> Vec<Command> {
    let [first, second, third] = [1, 2, 3].map(NodeId);
    let place = |name: &str| place_vm(name, Some(first), 0);
    let options = |networks: &[&str], ha| VmOptions {
        nics: networks.iter().map(|name| nic(name)).collect(),
        publish: vec![Publish {
            node_port: 2222,
            guest_port: 22,
        }],
        ha,
        rules: Default::default(),
        labels: Default::default(),
    };
    let define = |replaces, options| {
        Command::DefineVm(DefineVm {
            name: "web".into(),
            replaces,
            definition: "{}".into(),
            memory: 1,
            volumes: Vec::new(),
            options,
            random: 0xabcdef,
        })
    };
    let old = r#"{"spec":{"networks":[{"tap":"t0"},{"tap":"t1","mac":"52:54:00:00:00:01"}]}}"#;
    let rest = [
        create_vm("old", old, 1, &[]),
        place("old"),
        Command::UseFormat { format: 9 },
        Command::ConfirmTimeouts {
            node: first,
            version: 1,
        },
        Command::TakeVm {
            name: "old".into(),
            epoch: 1,
            waited: 20,
            to: Some(second),
        },
        Command::SetVmTimeout { seconds: 30 },
        Command::SetMemory {
            node: third,
            memory: Some(1 << 20),
        },
        Command::Maintenance {
            node: third,
            on: true,
        },
        nat("lab", "192.168.0.0/24"),
        Command::CreateNetwork {
            name: "lan".into(),
            kind: NetworkKind::Bridge {
                interface: "eth1".into(),
                exceptions: [(second, "eth2".into())].into(),
                vlan: Some(10),
            },
            random: 77,
        },
        Command::SetInterfaces {
            name: "lan".into(),
            interfaces: [(third, "eth3".into())].into(),
        },
        define(Replaces::Nothing, options(&["default", "lab", "lan"], true)),
        Command::EditNetwork {
            name: "lab".into(),
            subnet: "192.168.1.0/24".parse().ok(),
            mtu: Some(1300),
        },
        place("web"),
        define(
            Replaces::Only(DefinitionDigest::of("{}")),
            options(&["default", "lan"], false),
        ),
        Command::AbandonVm {
            name: "web".into(),
            epoch: 1,
        },
        Command::RecordEvents(vec![event(EventKind::NodeLost, "node n2 does not answer")]),
        Command::DeleteNetwork {
            name: "nothing".into(),
        },
        Command::SetVmTimeout { seconds: 0 },
        define_vm("other", &[], options(&["default"], true), 1),
        Command::StrandVm {
            name: "web".into(),
            epoch: 1,
        },
    ];
    (1..=3).map(add_node).chain(rest).collect()
}

#[test]
fn format_9_is_unchanged() {
    check_golden_files(
        commands(),
        include_str!("../../../../golden/log-9.json"),
        include_str!("../../../../golden/snapshot-9.json"),
    );
}
