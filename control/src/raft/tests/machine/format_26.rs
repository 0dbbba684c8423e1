//! The golden files of format 26. Never change them: a new format gets files of its own.

use unibody_state::Command;
use unibody_state::fixtures::define_vm;

use super::{add_node, check_golden_files};

const DEFINITION: &str = r#"{"vmm":"patched","spec":{"name":"a","vcpus":1,"memory":"1G","accelerator":"auto","boot":{"kernel":"/k"}}}"#;

#[test]
fn format_26_is_unchanged() {
    let (needs, written) = unibody_client::definition::Definition::parse(DEFINITION)
        .and_then(|definition| definition.to_json())
        .unwrap();
    assert_eq!(written, DEFINITION);
    let commands = vec![
        add_node(1),
        Command::UseFormat { format: 26 },
        define_vm("a", &[], Default::default(), 7),
        Command::DescribeVm {
            name: "a".into(),
            of: None,
            definition: written,
            memory: needs.memory,
            volumes: needs.volumes,
        },
    ];
    check_golden_files(
        commands,
        include_str!("../../../../golden/log-26.json"),
        include_str!("../../../../golden/snapshot-26.json"),
    );
}
