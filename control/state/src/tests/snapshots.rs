//! The rules for snapshots and clones, by example and for random commands.

use proptest::prelude::*;
use unibody_dataplane::history::GAPS_MAX;

use crate::fixtures::Fixture;
use crate::*;

#[test]
fn a_cut_of_an_earlier_owner_is_refused_and_a_repeated_one_is_not() {
    let mut fixture = Fixture::new();
    let take = |name: &str| Purpose::Take {
        name: name.into(),
        keep: Keep::Forever,
    };
    let [older, first, late] = ["older", "first", "late"].map(|name| fixture.cut("v", take(name)));
    fixture.apply(first.clone()).unwrap();
    assert!(matches!(fixture.apply(older), Err(Refused::Overtaken { .. })));
    fixture.attach("v");
    assert!(matches!(fixture.apply(late), Err(Refused::Overtaken { .. })));
    let before = fixture.state.clone();
    fixture.apply(first).unwrap();
    assert_eq!(fixture.state, before);
}

#[test]
fn bases_stay_while_a_clone_needs_them_and_go_with_the_last() {
    let mut fixture = Fixture::new();
    fixture.take("v", "s").unwrap();
    fixture.clone_of("v", "s", "a").unwrap();
    fixture.take("a", "s").unwrap();
    fixture.clone_of("a", "s", "b").unwrap();
    let why = fixture
        .run(&Command::DeleteVolume { name: "v".into() })
        .unwrap_err();
    assert!(why.to_string().contains("--snapshots"), "{why}");
    fixture.delete_volume("v").unwrap();
    fixture.delete_volume("a").unwrap();
    assert_eq!(fixture.keys(), ["#1", "#2", "b"]);
    let bases = fixture.state.base_configs(&fixture.state.volumes["b"]);
    assert_eq!(bases.iter().map(|base| base.id.0).collect::<Vec<_>>(), [2, 1]);
    assert!(fixture.delete_volume("#1").is_err() && fixture.take("#2", "t").is_err());
    fixture.delete_volume("b").unwrap();
    assert!(fixture.keys().is_empty());
}

#[test]
fn a_fork_is_forgotten_only_after_a_sweep_that_began_without_its_views() {
    let mut fixture = Fixture::new();
    fixture.take("v", "s").unwrap();
    fixture.restore("v", "s", true).unwrap();
    let forks = |fixture: &Fixture| fixture.state.volumes["v"].past.forks.len();
    let early = fixture.state.volumes["v"].past.unswept.unwrap();
    fixture.delete("v", BEFORE_RESTORE);
    fixture.swept("v", early);
    assert_eq!(forks(&fixture), 1);
    fixture.sweep("v");
    assert_eq!(forks(&fixture), 0);
}

#[test]
fn each_restore_keeps_what_it_replaces() {
    let mut fixture = Fixture::new();
    fixture.take("v", "s").unwrap();
    let replaced = [(); 3].map(|()| {
        fixture.restore("v", "s", true).unwrap();
        fixture.version("v", BEFORE_RESTORE)
    });
    let names = ["before-restore-1", "before-restore-2", BEFORE_RESTORE];
    assert_eq!(names.map(|name| fixture.version("v", name)), replaced);
    let nested = (0..=GAPS_MAX).try_for_each(|n| {
        fixture.take("v", &format!("s{n}")).unwrap();
        fixture.restore("v", &format!("s{n}"), true)
    });
    assert!(nested.unwrap_err().to_string().contains("--discard"));
    fixture.state.check().unwrap();
}

#[test]
fn limits_are_refused_with_what_to_do_and_restores_that_keep_nothing_never_reach_one() {
    let mut fixture = Fixture::new();
    for n in 0..3 * GAPS_MAX {
        fixture.take("v", &format!("s{n}")).unwrap();
        fixture.restore("v", &format!("s{n}"), false).unwrap();
        fixture.sweep("v");
    }
    let nested = (0..=GAPS_MAX).try_for_each(|n| {
        fixture.take("v", &format!("t{n}"))?;
        fixture.take("v", &format!("left{n}"))?;
        fixture.restore("v", &format!("t{n}"), false)
    });
    assert!(nested.unwrap_err().to_string().contains("delete the snapshots"));
    let many = (0..SNAPSHOTS_MAX).try_for_each(|n| fixture.take("v", &format!("u{n}")));
    assert!(many.unwrap_err().to_string().contains("250"));
    fixture.restore("v", "s0", true).unwrap();
    let deep = (0..=BASES_MAX).try_for_each(|n| {
        let base = if n == 0 { "v".into() } else { format!("c{}", n - 1) };
        fixture.clone_of(&base, "s0", &format!("c{n}"))?;
        fixture.take(&format!("c{n}"), "s0")
    });
    assert!(deep.unwrap_err().to_string().contains("8 deep"));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(18), ..ProptestConfig::default() })]

    /// Whatever happens, the invariants hold and the state survives JSON. Names can be deleted in any order.
    #[test]
    fn any_commands_keep_the_invariants(steps in prop::collection::vec((0..9u8, 0..4usize, 0..4usize), 0..60)) {
        let mut fixture = Fixture::new();
        let names = ["v", "a", "b", BEFORE_RESTORE];
        for (what, volume, other) in steps {
            let (volume, other) = (names[volume], names[other]);
            match what {
                0..=2 => drop(fixture.take(volume, other)),
                3 => drop(fixture.restore(volume, other, other != "a")),
                4 => fixture.delete(volume, other),
                5 | 6 => drop(fixture.clone_of(volume, "v", other)),
                7 => drop(fixture.delete_volume(volume)),
                _ => fixture.sweep(volume),
            }
        }
        let text = serde_json::to_string(&fixture.state).unwrap();
        prop_assert_eq!(&serde_json::from_str::<State>(&text).unwrap(), &fixture.state);
        names.iter().for_each(|name| drop(fixture.delete_volume(name)));
        prop_assert!(fixture.keys().is_empty());
    }
}
