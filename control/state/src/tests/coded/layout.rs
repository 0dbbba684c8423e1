//! The rules of `crate::storage::layout`.

use unibody_dataplane::config::Proposal;
use unibody_dataplane::ids::{CHUNK, Generation};

use super::*;

fn another() -> Command {
    create_volume("w", vec![DISKS[..2].into()])
}

#[test]
fn layouts_are_refused_before_format_16() {
    let mut state = state_with(DISKS);
    state.apply_all([Command::UseFormat { format: 15 }, Command::small_volume(DISK)]);
    let propose = |change| Command::Propose {
        name: "v".into(),
        proposal: Proposal {
            generation: Generation(0),
            config: 1,
            change,
        },
    };
    let mut found = Found::new(disk(1), true, [].into_iter());
    found.columns_config = 9;
    let commands = [
        code(TwoOne).around(another()),
        state.setting(code(TwoOne)),
        state.placing(TwoOne, &[(0, 1), (1, 2), (2, 3)]),
        Command::Layout(LayoutCommand::Default(Some(FourTwo))),
        disk_class(1, "hdd"),
        propose(Change::Columns(Vec::new())),
        propose(Change::Lifted(Vec::new())),
        Command::Raise {
            name: "v".into(),
            generation: 5,
            found: vec![found],
        },
    ];
    for command in commands.clone() {
        assert_eq!(Command::Batch(vec![command.clone()]).format(), 16);
        assert_eq!(state.refusal(command), Refused::too_new());
    }
    state.clone().run(Layout::default().around(another()));
    state.run(Command::UseFormat { format: 16 });
    state.apply_all(commands);
    assert_eq!(state.default_code, Some(FourTwo));
}

#[test]
fn a_bad_layout_creates_and_changes_nothing() {
    let state = coded(2);
    let damages: [fn(&mut Layout); 4] = [
        |layout| layout.cold_after = Some(0),
        |layout| layout.cold_after = Some(30 * 24 * 3600 + 1),
        |layout| layout.class = Some("no name".into()),
        |layout| layout.cold_class = Some(String::new()),
    ];
    for damage in damages {
        let mut layout = code(TwoOne);
        damage(&mut layout);
        state.refusal(state.setting(layout.clone()));
        state.refusal(layout.around(another()));
    }
    state.refusal(code(FourOne).around(Command::small_volume(DISK)));
    state.refusal(code(FourOne).around(disk_out(DISK)));
    state.refusal(disk_class(1, "no name"));
    state.refusal(disk_class(99, "hdd"));
}

#[test]
fn commands_for_an_earlier_volume_of_the_name_are_refused() {
    let mut state = cluster(3);
    let create = code(TwoOne).around(Command::small_volume(DISK));
    state.run(create.clone());
    let late = [
        state.setting(code(FourOne)),
        state.placing(TwoOne, &[(0, 1), (1, 2), (2, 3)]),
    ];
    state.apply_all([Command::DeleteVolume { name: "v".into() }, create]);
    for command in late {
        state.refusal(command);
    }
}

#[test]
fn a_layout_reaches_the_owner_and_the_promised_space() {
    let mut state = coded(4);
    let facts = |state: &State| {
        let code = state.v().to_config().code;
        (
            code.scheme,
            code.cold_ms,
            state.volumes.counts().promised as u64 / CHUNK,
        )
    };
    assert_eq!(facts(&state), (Some(TwoOne), 3_600_000, 6));
    let (config, cold_after) = (state.v().config, Some(5));
    state.run(state.setting(Layout {
        cold_after,
        ..code(FourOne)
    }));
    assert_eq!(facts(&state), (Some(FourOne), 5_000, 5));
    assert!(state.v().config > config);
}

#[test]
fn a_code_fixes_the_number_of_copies() {
    let mut state = coded(1);
    let three = Command::SetMirror {
        name: "v".into(),
        mirror: 3,
        chunks: vec![[5, 6, 4].map(DiskUuid).into()],
    };
    assert!(matches!(state.refusal(three.clone()), Refused::Conflict(_)));
    state.run(state.setting(code(FourTwo)));
    state.run(three);
}

#[test]
fn a_disk_keeps_its_class_when_it_is_added_again() {
    let mut state = cluster(1);
    state.run(disk_class(1, "hdd"));
    state.run(add_disk_of(DISK, NodeId(1), "", 100 << 30));
    assert_eq!(state.class_of(disk(1)), "hdd");
    state.run(disk_class(1, DEFAULT_CLASS));
    assert_eq!(state.disks[&disk(1)].class, None);
}
