//! The golden files of format 20. Never change them: a new format gets files of its own.

use unibody_state::fixtures::{define_vm, nic};
use unibody_state::{Command, Filter, NetworkKind, NicSpec, State, VmLimit, VmOptions};

use super::{add_node, check_golden_files};

fn define(network: &str) -> Command {
    let rules = [
        "tcp/22 from 2001:db8::/32",
        "udp/5-6",
        "ping",
        "all from 192.0.2.1",
    ]
    .map(String::from);
    let options = VmOptions {
        nics: vec![NicSpec {
            filter: Filter::parse(&["192.0.2.5".into()], Some(&rules)).unwrap(),
            ..nic(network)
        }],
        ..VmOptions::default()
    };
    define_vm("m", &[], options, 7)
}

fn limit(cpu_percent: u32, network: u64) -> Command {
    Command::LimitVm {
        name: "m".into(),
        limit: VmLimit { cpu_percent, network },
    }
}

/// The first three need no format 20.
fn commands(format: u32) -> Vec<Command> {
    let kind = NetworkKind::Bridge {
        interface: "eth1".into(),
        exceptions: Default::default(),
        vlan: None,
    };
    vec![
        add_node(1),
        Command::UseFormat { format },
        Command::CreateNetwork {
            name: "lan".into(),
            kind,
            random: 1,
        },
        Command::SetStrict {
            name: "lan".into(),
            on: true,
        },
        define("lan"),
        limit(150, 1 << 20),
    ]
}

#[test]
fn format_20_is_unchanged() {
    check_golden_files(
        commands(20),
        include_str!("../../../../golden/log-20.json"),
        include_str!("../../../../golden/snapshot-20.json"),
    );
}

#[test]
fn filters_and_limits_need_format_20_and_values_that_nodes_can_enforce() {
    let mut state = State::default();
    let accepted = commands(19)
        .into_iter()
        .map(|command| state.apply(&command).is_ok());
    assert!(accepted.eq([true, true, true, false, false, false]));
    state.apply(&Command::UseFormat { format: 20 }).unwrap();
    assert!(
        state
            .apply(&define("default"))
            .unwrap_err()
            .to_string()
            .contains("remove `addresses`")
    );
    state.apply_all([define("lan"), limit(10, 16 << 30)]);
    for wrong in [limit(9, 0), limit(0, 1000), limit(0, 17 << 30)] {
        state.apply(&wrong).unwrap_err();
    }
}
