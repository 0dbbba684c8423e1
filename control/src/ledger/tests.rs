//! The bytes of a ledger, and the text of its key.

use std::sync::Arc;

use unibody_dataplane::ids::BLOCK;
use unibody_state::fixtures::{DISK, create_volume, state_with};
use unibody_state::{Command, Delta, KeyCommand, RecoveryCommand, Secret, State};

use super::frames::Series;
use super::{Ledger, RecoveryKey};

fn key(digits: &[&str]) -> RecoveryKey {
    RecoveryKey(
        (0..)
            .zip(digits.iter().map(|digit| Secret(digit.repeat(64))))
            .collect(),
    )
}

/// A series of three frames of one block, and the state after each.
fn series(id: u128) -> (Series, Vec<State>) {
    let mut state = state_with([DISK]);
    state.apply_all([
        Command::UseFormat { format: 22 },
        Command::Keys(KeyCommand::Disks(key(&["1"]).0[&0].clone())),
        Command::Recovery(RecoveryCommand::Export {
            key: 0,
            era: 1,
            force: false,
        }),
        create_volume("payroll", vec![vec![DISK]]),
    ]);
    let (mut series, mut states) = (
        Series::new(id, &Arc::new(state.clone())).unwrap(),
        vec![state.clone()],
    );
    for command in [
        create_volume("b", vec![vec![DISK]]),
        Command::DeleteVolume {
            name: "payroll".into(),
        },
    ] {
        state.apply_all([command]);
        series
            .push(&Arc::new(state.clone()), &Delta::between(&series.state, &state))
            .unwrap();
        states.push(state.clone());
    }
    (series, states)
}

fn read(copies: [Vec<u8>; 2]) -> (Option<State>, bool) {
    let ledger = Ledger::read(&copies);
    (ledger.state(&key(&["1"])).unwrap(), ledger.is_cut)
}

#[test]
fn damage_ends_a_copy_at_its_frame_and_the_other_copy_makes_up_for_it() {
    let (series, states) = series(1);
    for frame in 0..3_usize {
        for at in (0..400).step_by(9) {
            let mut damaged = series.whole();
            damaged[frame * BLOCK + at] ^= 4;
            let before = frame.checked_sub(1).map(|last| states[last].clone());
            assert_eq!(read([damaged.clone(), Vec::new()]), (before, true));
            let both = [series.whole(), damaged];
            assert_eq!(
                (Ledger::read(&both).summary().worse, read(both)),
                (1, (Some(states[2].clone()), false))
            );
        }
    }
}

#[test]
fn frames_of_another_series_or_place_do_not_count() {
    let ((own, states), (other, _)) = (series(1), series(2));
    for rest in [other.since(1), own.since(2)] {
        assert_eq!(
            read([[&own.whole()[..BLOCK], &rest].concat(), Vec::new()]),
            (Some(states[0].clone()), true)
        );
    }
}

#[test]
fn only_its_key_opens_a_ledger() {
    let bytes = series(1).0.whole();
    // Compression alone would hide the text, but not the magic number of its own frames.
    assert!(
        !bytes
            .windows(4)
            .any(|four| four == b"payr" || four == [0x28, 0xb5, 0x2f, 0xfd])
    );
    assert!(
        Ledger::read(&[bytes, Vec::new()])
            .state(&key(&["2"]))
            .unwrap_err()
            .contains("recovery key")
    );
}

/// Never change this file. It is also the input of the fuzzer.
#[test]
fn the_first_format_is_read() {
    let bytes = include_bytes!("../../../tests/fuzz/corpus/ledger/format-1");
    assert_eq!(read([bytes.to_vec(), Vec::new()]), (series(1).1.pop(), false));
}

#[test]
fn a_key_is_read_as_people_keep_it_and_every_typo_is_found() {
    let (old, key) = (key(&["a"]), key(&["a", "b"]));
    let text = key.to_string();
    let wrapped = format!("{}\r\n  {}", &text[..70], &text[70..]);
    for kept in [
        wrapped,
        text.to_uppercase(),
        format!("Our key:\n\"{text}\"\n2027"),
        format!("{old}\n{text}\n"),
    ] {
        assert_eq!(kept.parse(), Ok(key.clone()));
    }
    for at in 0..text.len() {
        let other = if &text[at..=at] == "7" { "8" } else { "7" };
        assert!(
            text[..at].parse::<RecoveryKey>().is_err()
                && [&text[..at], other, &text[at + 1..]]
                    .concat()
                    .parse::<RecoveryKey>()
                    .is_err()
        );
    }
}
