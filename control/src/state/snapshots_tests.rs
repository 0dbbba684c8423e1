//! The rules for snapshots and clones, by example and for random commands.

use proptest::prelude::*;
use unibody_dataplane::config::{Change, Proposal};
use unibody_dataplane::history::GAPS_MAX;
use unibody_dataplane::ids::{DiskUuid, Generation, Version};

use super::*;
use crate::fixtures::state_with;

const DISK: DiskUuid = DiskUuid(1);

/// A state with one attached volume `v`. Every command is followed by a check of all invariants.
pub(crate) struct Fixture {
    pub(crate) state: State,
    counter: u64,
}

pub(crate) fn named(state: &State, name: &str) -> Named {
    let id = state.volumes.get(name).map_or(0, |volume| volume.id);
    Named {
        name: name.into(),
        id,
    }
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let mut fixture = Fixture {
            state: state_with([DISK]),
            counter: 0,
        };
        fixture.run(&Command::UseFormat { format: FORMAT }).unwrap();
        fixture.run(&Command::small_volume(DISK)).unwrap();
        fixture.attach("v");
        fixture
    }

    pub(crate) fn run(&mut self, command: &Command) -> Result<(), Refused> {
        let before = self.state.clone();
        let outcome = self.state.apply(command).map(drop);
        self.state.check().unwrap();
        assert!(
            outcome.is_ok() || self.state == before,
            "a refused command has changed the state"
        );
        outcome
    }

    pub(crate) fn apply(&mut self, command: SnapshotCommand) -> Result<(), Refused> {
        self.run(&Command::Snapshots(command))
    }

    fn attach(&mut self, name: &str) {
        let (name, node, generation) = (name.into(), NodeId::LOCAL, self.state.volumes[name].generation);
        self.run(&Command::Attach {
            name,
            node,
            generation,
        })
        .unwrap();
    }

    fn cut(&mut self, name: &str, purpose: Purpose) -> SnapshotCommand {
        self.counter += 1;
        let generation = self.state.volumes.get(name).map_or(0, |volume| volume.generation);
        let version = Point(Version::new(Generation(generation), self.counter).0);
        let parts = vec![Part {
            volume: named(&self.state, name),
            version,
        }];
        SnapshotCommand::Cut {
            purpose,
            parts,
            time: 1,
            random: 2,
        }
    }

    pub(crate) fn take_for(&mut self, volume: &str, name: &str, keep: Keep) -> Result<(), Refused> {
        let command = self.cut(
            volume,
            Purpose::Take {
                name: name.into(),
                keep,
            },
        );
        self.apply(command)
    }

    pub(crate) fn take(&mut self, volume: &str, name: &str) -> Result<(), Refused> {
        self.take_for(volume, name, Keep::Forever)
    }

    fn restore(&mut self, volume: &str, name: &str, keeps_present: bool) -> Result<(), Refused> {
        let command = self.cut(
            volume,
            Purpose::Restore {
                name: name.into(),
                keeps_present,
            },
        );
        self.apply(command)
    }

    fn version(&self, volume: &str, name: &str) -> Point {
        let snapshot = self
            .state
            .volumes
            .get(volume)
            .and_then(|volume| volume.past.snapshot(name));
        snapshot.map_or(Point(0), |snapshot| snapshot.version)
    }

    pub(crate) fn delete(&mut self, volume: &str, name: &str) {
        let (volume, version) = (named(&self.state, volume), self.version(volume, name));
        self.apply(SnapshotCommand::Delete { volume, version }).ok();
    }

    pub(crate) fn clone_of(&mut self, volume: &str, snapshot: &str, name: &str) -> Result<(), Refused> {
        self.apply(SnapshotCommand::Clone {
            name: name.into(),
            base: named(&self.state, volume),
            version: self.version(volume, snapshot),
            until: None,
            instance: 3,
            chunks: vec![vec![DISK]],
        })?;
        self.attach(name);
        Ok(())
    }

    fn delete_volume(&mut self, name: &str) -> Result<(), Refused> {
        self.apply(SnapshotCommand::DeleteVolume(named(&self.state, name)))
    }

    fn swept(&mut self, name: &str, number: u32) {
        let volume = &self.state.volumes[name];
        let (generation, config) = (Generation(volume.generation), volume.config);
        let proposal = Proposal {
            generation,
            config,
            change: Change::Swept { number },
        };
        self.run(&Command::Propose {
            name: name.into(),
            proposal,
        })
        .unwrap();
    }

    pub(crate) fn sweep(&mut self, name: &str) {
        if let Some(number) = self
            .state
            .volumes
            .get(name)
            .and_then(|volume| volume.past.unswept)
        {
            self.swept(name, number);
        }
    }

    fn keys(&self) -> Vec<&str> {
        self.state.volumes.keys().map(|key| &**key).collect()
    }
}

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
fn a_branch_is_forgotten_only_after_a_sweep_that_began_without_its_views() {
    let mut fixture = Fixture::new();
    fixture.take("v", "s").unwrap();
    fixture.restore("v", "s", true).unwrap();
    let branches = |fixture: &Fixture| fixture.state.volumes["v"].past.branches.len();
    let early = fixture.state.volumes["v"].past.unswept.unwrap();
    fixture.delete("v", BEFORE_RESTORE);
    fixture.swept("v", early);
    assert_eq!(branches(&fixture), 1);
    fixture.sweep("v");
    assert_eq!(branches(&fixture), 0);
}

#[test]
fn limits_are_refused_with_what_to_do_and_restores_alone_never_reach_one() {
    let mut fixture = Fixture::new();
    for n in 0..3 * GAPS_MAX {
        fixture.take("v", &format!("s{n}")).unwrap();
        fixture.restore("v", &format!("s{n}"), true).unwrap();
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
