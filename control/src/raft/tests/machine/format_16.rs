//! The golden files of format 16. Never change them: a new format gets files of its own.

use unibody_dataplane::columns::LocationState::{New, Refused, Unbuilt, Whole};
use unibody_dataplane::config::{Change, Proposal};
use unibody_dataplane::ids::{DiskUuid, Generation};
use unibody_state::fixtures::{DISK, DISKS, add_disk, attach, create_volume};
use unibody_state::{Command, Disk, Found, Layout, LayoutCommand, Named, NodeId, Scheme, State};

use super::{add_node, check_golden_files};

#[test]
fn format_16_is_unchanged() {
    let (node, scheme) = (NodeId(1), Scheme::TwoOne);
    let volume = Named {
        name: "v".into(),
        id: 1,
    };
    let layout = |scheme| Layout {
        code: Some(scheme),
        cold_after: Some(60),
        class: Some("ssd".into()),
        cold_class: Some("any".into()),
    };
    let place = |homes| {
        let volume = volume.clone();
        Command::Layout(LayoutCommand::Place {
            volume,
            scheme,
            homes,
        })
    };
    let propose = |config, change| Command::Propose {
        name: "v".into(),
        proposal: Proposal {
            generation: Generation(1),
            config,
            change,
        },
    };
    let found = Found {
        columns: vec![(Scheme::FourOne, 8, vec![2])],
        columns_config: 9,
        ..Found::new(Disk(DISK), true, [].into_iter())
    };
    let mut commands = vec![add_node(1), Command::UseFormat { format: 16 }];
    commands.extend((1..=4).map(|n| add_disk(DiskUuid(n), node, &format!("rack{n}"))));
    commands.extend([
        Command::Layout(LayoutCommand::DiskClass {
            disk: Disk(DiskUuid(4)),
            class: "hdd".into(),
        }),
        Command::Layout(LayoutCommand::Default(None)),
        Command::Layout(LayoutCommand::Default(Some(Scheme::FourTwo))),
        layout(scheme).around(create_volume("v", vec![DISKS[..2].into(); 6])),
        attach("v", node, 0),
        place((0..9).zip(DISKS.into_iter().cycle()).collect()),
        propose(
            4,
            Change::Columns([0, 1, 2, 6, 7, 8].map(|column| (column, Whole)).into()),
        ),
        place(vec![(0, DiskUuid(4))]),
        propose(6, Change::Columns(vec![(0, Refused), (1, Unbuilt), (2, New)])),
        Command::Layout(LayoutCommand::Set {
            volume: volume.clone(),
            layout: layout(Scheme::FourOne),
        }),
        propose(8, Change::Lifted(vec![1])),
        create_volume("restored", vec![DISKS[..2].into()]),
        Command::Raise {
            name: "restored".into(),
            generation: 3,
            found: vec![found],
        },
    ]);
    let mut state = State::default();
    state.apply_all(commands.clone());
    assert_eq!(state.volumes["v"].config, 9, "all proposals are committed");
    check_golden_files(
        commands,
        include_str!("../../../../golden/log-16.json"),
        include_str!("../../../../golden/snapshot-16.json"),
    );
}
