//! The golden files of format 25. Never change them: a new format gets files of its own.

use unibody_state::fixtures::{DISK, add_disk, create_volume};
use unibody_state::{Command, Layout, LayoutCommand, Named, NodeId};

use super::{add_node, check_golden_files};

#[test]
fn format_25_is_unchanged() {
    let with_home =
        |name| Layout::default().with_home(create_volume(name, vec![vec![DISK]]), Some(NodeId(1)));
    let volume = Named {
        name: "a".into(),
        id: 1,
    };
    let commands = vec![
        add_node(1),
        add_node(2),
        Command::UseFormat { format: 25 },
        add_disk(DISK, NodeId(1), "d1"),
        with_home("a"),
        with_home("u").unfinished_if(true),
        Command::Layout(LayoutCommand::Home {
            volume,
            node: NodeId(2),
        }),
    ];
    check_golden_files(
        commands,
        include_str!("../../../../golden/log-25.json"),
        include_str!("../../../../golden/snapshot-25.json"),
    );
}
