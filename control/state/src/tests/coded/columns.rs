//! The rules of `crate::storage::columns`.

use super::*;

fn older(number: u128) -> OlderDisk {
    OlderDisk {
        disk: DiskUuid(number),
        boot: 0,
        found: position(1),
        recorded: position(2),
    }
}

fn give_up(number: u128) -> Command {
    let disk = DiskUuid(number);
    Command::DiskOut { disk, lost: true }
}

#[test]
fn only_a_successor_shares_a_domain_and_only_with_its_predecessor() {
    let mut state = coded(4);
    state.plug(11, 1, "ssd");
    for homes in [
        &[(1, 1)][..],
        &[(1, 11)],
        &[(0, 4), (1, 4)],
        &[(3, 1), (4, 11), (5, 2)],
    ] {
        let refused = state.refusal(state.placing(TwoOne, homes));
        assert!(refused.to_string().contains("one failure domain"), "{refused}");
    }
    state.run(state.placing(TwoOne, &[(0, 11), (1, 4)]));
    for taken in [2, 4] {
        state.refusal(state.placing(TwoOne, &[(2, taken)]));
    }
}

#[test]
fn no_disk_or_node_joins_the_domain_of_another_column() {
    let changes = |domain: &str| {
        let (node, name) = (NodeId(1), "n1".into());
        [
            add_disk_of(DiskUuid(1), node, domain, 100 << 30),
            Command::DescribeNode {
                node,
                name,
                domain: domain.into(),
            },
        ]
    };
    for (clash, fine) in changes("d2").into_iter().zip(changes("d4")) {
        assert!(matches!(coded(2).refusal(clash), Refused::Domain { .. }));
        coded(2).run(fine);
    }
}

#[test]
fn only_columns_of_the_volume_are_placed_and_only_on_usable_disks() {
    let mut state = coded(2);
    for (scheme, column) in [(FourOne, 0), (TwoOne, 3), (TwoOne, 6), (TwoOne, u32::MAX)] {
        assert_eq!(
            state.refusal(state.placing(scheme, &[(column, 4)])),
            Refused::overtaken("v")
        );
    }
    state.run(disk_out(DiskUuid(4)));
    for to in [4, 99] {
        assert!(matches!(
            state.refusal(state.placing(TwoOne, &[(0, to)])),
            Refused::Placement { .. }
        ));
    }
}

#[test]
fn a_whole_column_stays_until_its_successor_is_whole() {
    let mut state = coded(2);
    state.run(state.placing(TwoOne, &[(0, 4)]));
    assert_eq!(state.locations(0), [(1, Whole), (4, Unbuilt)]);
    assert_eq!(
        (
            state.load_of(1).columns_leaving,
            state.load_of(4).columns_arriving
        ),
        (1, 1)
    );
    for report in [NoRoom, Whole, New] {
        state.report(&[(0, report)]);
        assert_eq!(state.locations(0), [(1, Whole), (4, NoRoom)]);
    }
    state.run(state.placing(TwoOne, &[(0, 5)]));
    state.run(disk_out(DiskUuid(1)));
    assert_eq!(state.locations(0), [(1, Whole), (5, Unbuilt)]);
    let forget = Command::ForgetDisk { disk: DiskUuid(1) };
    state.refusal(forget.clone());
    state.report(&[(0, Whole), (1, NoRoom)]);
    assert_eq!(
        [state.locations(0), state.locations(1)],
        [[(5, Whole)], [(2, Whole)]]
    );
    state.run(forget);
}

#[test]
fn a_move_is_called_off_by_naming_the_old_disk() {
    let mut state = coded(2);
    for to in [4, 1] {
        state.run(state.placing(TwoOne, &[(0, to)]));
    }
    assert_eq!(state.v().columns, coded(2).v().columns);
}

#[test]
fn a_successor_takes_over_from_a_column_that_is_gone() {
    for (states, then) in [
        (&[(0, Unbuilt)][..], Unbuilt),
        (&[(0, Whole), (0, Unbuilt)], Whole),
    ] {
        let mut state = coded(2);
        state.run(state.placing(TwoOne, &[(0, 4)]));
        let incarnation = state.v().config;
        state.report(states);
        assert_eq!(state.locations(0), [(4, then)]);
        assert_eq!(state.v().columns.locations(0)[0].incarnation, incarnation);
    }
}

#[test]
fn a_column_whose_data_is_gone_is_built_again_in_a_new_incarnation() {
    for cause in [None, Some(give_up(1)), Some(Command::DiskOlder(older(1)))] {
        let mut state = coded(2);
        let config = state.v().config;
        assert!(state.v().is_full());
        match cause {
            None => state.report(&[(0, Unbuilt)]),
            Some(command) => state.run(command),
        }
        assert_eq!(
            [state.locations(0), state.locations(1)],
            [[(1, Unbuilt)], [(2, Whole)]]
        );
        assert!(state.v().columns.locations(0)[0].incarnation > config && !state.v().is_full());
    }
}

#[test]
fn the_loss_of_a_successor_costs_no_whole_column() {
    for command in [give_up(4), Command::DiskOlder(older(4))] {
        let mut state = coded(2);
        state.run(state.placing(TwoOne, &[(0, 4)]));
        state.run(command);
        state.build();
        assert_eq!(state.locations(0), [(1, Whole), (4, NoRoom)]);
    }
}

#[test]
fn an_older_copy_of_a_column_is_used_only_if_it_is_needed_and_accepted() {
    let accept = |number| Command::AcceptOlder {
        disks: vec![older(number)],
        absent: Vec::new(),
        salt: 7,
    };
    let mut state = coded(2);
    assert!(state.alone_on(disk(2), |_| true).is_empty());
    state.run(accept(1));
    assert_eq!(
        (state.locations(0), state.v().generation),
        (vec![(1, Unbuilt)], 1)
    );
    assert_eq!(state.alone_on(disk(2), |_| true), [("v".into(), 2)].into());
    assert!(matches!(
        state.refusal(Command::DiskOlder(older(2))),
        Refused::LastCopy { .. }
    ));
    state.run(accept(2));
    assert_eq!((state.locations(1), state.v().generation), (vec![(2, Whole)], 3));
}

#[test]
fn a_new_group_comes_and_goes_as_a_whole() {
    let mut state = coded(4);
    state.refusal(state.placing(TwoOne, &[(3, 1), (4, 2)]));
    for failure in [Some((5, NoRoom)), Some((3, Unbuilt)), None] {
        state.run(state.placing(TwoOne, &[(3, 1), (4, 2), (5, 4)]));
        state.report(&[(3, Whole)]);
        assert_eq!(
            [state.locations(3), state.locations(5)],
            [[(1, Whole)], [(4, New)]]
        );
        match failure {
            Some(failure) => state.report(&[(4, Whole), failure]),
            None => state.run(give_up(4)),
        }
        assert_eq!(state.v().columns, coded(4).v().columns);
    }
}

#[test]
fn a_band_keeps_its_scheme_until_it_is_lifted() {
    let mut state = coded(6);
    state.run(state.placing(TwoOne, &[(6, 1), (7, 2), (8, 3)]));
    state.build();
    state.run(state.setting(code(FourOne)));
    let wide = state.placing(FourOne, &[(0, 1), (1, 2), (2, 3), (3, 4), (4, 5)]);
    state.refusal(wide.clone());
    state.run(state.placing(TwoOne, &[(0, 4)]));
    state.owner_proposes("v", Change::Lifted(vec![0, 2, u32::MAX]));
    assert_eq!(
        [0, 1].map(|band| state.v().columns.scheme(band)),
        [None, Some(TwoOne)]
    );
    state.refusal(state.placing(TwoOne, &[(0, 1), (1, 2), (2, 3)]));
    state.run(wide);
    state.run(state.setting(Layout::default()));
    state.owner_proposes("v", Change::Lifted(vec![0, 1]));
    assert!(state.v().columns.is_empty() && !state.has_replicas(DiskUuid(1)));
    assert!(!state.v().to_config().history.is_plain());
}

#[test]
fn impossible_columns_fail_the_check() {
    let damages: [fn(&mut Volume); 5] = [
        |volume| volume.is_coded = false,
        |volume| volume.columns.edit(0)[0].disk = disk(2),
        |volume| volume.columns.edit(0)[0].disk = disk(99),
        |volume| volume.columns.edit(1)[0].scheme = FourTwo,
        |volume| volume.columns.edit(0).extend_from_within(..),
    ];
    for (n, damage) in damages.into_iter().enumerate() {
        let mut state = coded(2);
        damage(state.volume_mut("v").unwrap());
        assert!(state.check().is_err_and(|why| why.contains("column")), "{n}");
    }
}
