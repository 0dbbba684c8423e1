//! Which state a rescue takes.

use unibody_dataplane::ids::DiskUuid;
use unibody_state::fixtures::{add_disk, create_volume, numbered_node};
use unibody_state::{Command, Disk, FORMAT, FoundDisk, KeyCommand, NodeId, RecoveryCommand, Secret, State};

use super::plan::{Offers, Plan, Unready};
use super::survey::{Offer, OfferedDisk};
use crate::raft::rescue::Stored;

/// A cluster of two nodes that has started, and created one of these volumes, in turn.
fn state(volumes: &str) -> State {
    let mut state = State::default();
    state.apply_all([
        Command::UseFormat { format: FORMAT },
        Command::Keys(KeyCommand::Disks(Secret("1".repeat(64)))),
        Command::Recovery(RecoveryCommand::Export {
            key: 0,
            era: 1,
            force: false,
        }),
    ]);
    for n in 1..=2 {
        state.apply_all([numbered_node(n, 1), add_disk(DiskUuid(n.into()), NodeId(n), "")]);
    }
    for name in volumes.chars() {
        state.apply_all([
            Command::Recovery(RecoveryCommand::Started(name.into())),
            create_volume(&name.to_string(), vec![vec![DiskUuid(1)]]),
        ]);
    }
    state
}

/// The volumes that come back, from the ledger and the directory of each machine. The tail of a log follows a `+`.
fn rescued(machines: &[(Option<&str>, Option<&str>)], without: &[String]) -> Result<String, Unready> {
    let offers = Offers::from_iter(machines.iter().zip(1..).map(|((ledger, directory), n)| {
        let ledger = ledger.map(state);
        let disk = OfferedDisk {
            spec: format!("/dev/d{n}"),
            found: FoundDisk {
                position: Default::default(),
                contents: Default::default(),
            },
            ledger: ledger.as_ref().map(|state| state.recovery.revision()),
            is_cut: false,
        };
        let directory = directory.map(|volumes| Stored {
            term: 1,
            requests: volumes.len() as u64,
            state: state(volumes.split('+').next().unwrap()),
            with_tail: Some(state(&volumes.replace('+', ""))),
        });
        (
            format!("m:{n}"),
            Offer {
                run: 0,
                disks: [(Disk(DiskUuid(n)), disk)].into(),
                ledger,
                directory,
            }
            .into(),
        )
    }));
    let plan = Plan::new(&offers, without, false);
    assert!(!without.is_empty() || Plan::new(&offers, without, true).is_ok());
    Ok(plan?.report.volumes.into_keys().collect())
}

#[test]
fn the_newest_state_wins_if_it_has_all_changes_of_the_ledgers() {
    for (machines, expected) in [
        ([(Some("a"), None), (Some("ab"), None)], "ab"),
        ([(Some("ab"), Some("abc")), (None, None)], "abc"),
        ([(Some("a"), Some("axyz")), (Some("ab"), Some("a"))], "ab"),
        ([(Some("a"), Some("a+b")), (Some("a"), None)], "ab"),
        ([(Some("a"), Some("a+xy")), (Some("ab"), None)], "ab"),
        ([(None, Some("ab")), (None, Some("a"))], "ab"),
    ] {
        assert_eq!(rescued(&machines, &[]).unwrap(), expected);
    }
    let forks = rescued(&[(Some("ab"), None), (Some("axy"), None)], &[]);
    assert!(matches!(forks, Err(Unready::Refused(why)) if why.contains("diverged: /dev/d1")));
}

#[test]
fn an_absent_node_is_awaited_until_it_is_given_up_by_name() {
    let alone = |without: &str| rescued(&[(Some("a"), None)], &[without.into()]);
    assert!(matches!(alone("n1"), Err(Unready::Waits(why)) if why.ends_with("--without n2")));
    assert!(matches!(alone("n7"), Err(Unready::Refused(_))));
    assert_eq!(alone("n2").unwrap(), "a");
}
