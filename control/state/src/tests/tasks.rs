//! A task is interrupted in each way after each of its steps, and its old runner goes on.

use crate::fixtures::{DISK, create_volume, define_vm, state_with, task_order};
use crate::{
    AccessCommand, Attempt, Command, FORMAT, NodeId, Proof, Role, Secret, State, TaskOutcome, TaskState,
    TaskStep, UserChange, VmOptions,
};

const NODE: NodeId = NodeId(1);

fn attempt(number: u32) -> Attempt {
    Attempt {
        task: "t".into(),
        number,
    }
}

fn create(name: &str) -> Command {
    create_volume(name, vec![vec![DISK]])
}

fn define(name: &str, volumes: &[&str]) -> Command {
    define_vm(name, volumes, VmOptions::default(), 1)
}

fn user(change: UserChange) -> Command {
    Command::Access(AccessCommand::User("ada".into(), change))
}

/// A state with the volume `old`, and a task whose upload is complete.
fn uploaded() -> State {
    let mut state = state_with([DISK]);
    state.apply_all([
        Command::UseFormat { format: FORMAT },
        create("old"),
        user(UserChange::Add(
            Role::Operator,
            Proof::Password(Secret::default()),
        )),
        attempt(0).step(0, TaskStep::Submit(task_order(9).into(), NODE)),
        attempt(0).bind(0, create("task-t")),
    ]);
    let taken = [(4, 9), (0, 10), (0, 4), (0, 4), (4, 9)].map(|(from, to)| {
        state
            .apply(&attempt(0).step(0, TaskStep::Receive(from, to, NODE)))
            .is_ok()
    });
    assert_eq!(taken, [false, false, true, false, true]);
    state
}

/// One attempt, which makes two VMs and a volume.
fn script(number: u32) -> Vec<Command> {
    let made = [
        create("task-t.1"),
        create("a"),
        create("a.iso"),
        create("b"),
        define("a", &["a", "a.iso"]),
        define("b", &["b"]),
        create("c"),
    ];
    let begin = [attempt(number - 1).step(0, TaskStep::Begin(NODE))].into_iter();
    begin
        .chain(made.map(|command| attempt(number).bind(0, command)))
        .chain([attempt(number).step(0, TaskStep::End(TaskOutcome::default()))])
        .collect()
}

fn volumes(state: &State) -> String {
    state.check().and(state.check_counts()).unwrap();
    Vec::from_iter(state.volumes.keys().map(String::as_str)).join(" ")
}

#[test]
fn no_interruption_leaves_a_stray_volume_or_deletes_a_finished_one() {
    for done in 0..=script(1).len() {
        let step = |step| attempt(done.min(1) as u32).step(0, step);
        let (lose, fail) = (
            step(TaskStep::Lose(NODE)),
            step(TaskStep::End(TaskOutcome::failed("why"))),
        );
        let ways = [
            vec![lose.clone()],
            vec![step(TaskStep::Cancel), fail],
            vec![user(UserChange::Remove), lose.clone()],
            vec![user(UserChange::Role(Role::Viewer)), lose],
        ];
        for (way, interruption) in ways.into_iter().enumerate() {
            let mut state = uploaded();
            state.apply_all(script(1).into_iter().take(done));
            interruption.iter().for_each(|command| drop(state.apply(command)));
            let is_repeated = way == 0 && done < 6;
            // The old runner speaks up before each step of the next attempt, and at the end.
            for next in script(state.tasks["t"].attempt + 1)
                .into_iter()
                .filter(|_| is_repeated)
                .map(Some)
                .chain([None])
            {
                let before = state.clone();
                assert!(
                    done == 0 || script(1).iter().all(|late| state.apply(late).is_err()) && state == before
                );
                state.apply_all(next);
            }
            let expected = match done {
                _ if is_repeated => "a a.iso b c old",
                0..6 => "old",
                6 => "a a.iso old",
                7 | 8 => "a a.iso b old",
                _ => "a a.iso b c old",
            };
            assert_eq!(volumes(&state), expected, "way {way} after {done} steps");
            assert!(state.tasks["t"].state.has_ended() && state.tasks["t"].order.work.0.is_empty());
        }
    }
}

#[test]
fn a_task_keeps_others_off_its_volumes_and_leaves_theirs_alone() {
    let mut state = uploaded();
    state.apply_all(script(1).into_iter().take(5));
    let before = state.clone();
    for refused in [
        define("other", &["a"]),
        attempt(1).bind(0, create("old")),
        attempt(1).bind(0, define("a", &["a", "missing"])),
    ] {
        assert!(state.apply(&refused).is_err() && state == before);
    }
    state.apply_all([
        Command::DeleteVolume { name: "b".into() },
        create("b"),
        attempt(1).step(0, TaskStep::Lose(NODE)),
    ]);
    assert_eq!(volumes(&state), "b old task-t");
    for number in [2, 3] {
        state.apply_all([
            script(number).remove(0),
            attempt(number).step(0, TaskStep::Lose(NODE)),
        ]);
    }
    assert_eq!(
        (volumes(&state), state.tasks["t"].state),
        ("b old".into(), TaskState::Failed)
    );
}

#[test]
fn the_last_certificates_outlive_other_outcomes() {
    let mut state = uploaded();
    for number in 0..300 {
        let step = |attempt, step| {
            Attempt {
                task: number.to_string(),
                number: attempt,
            }
            .step(number, step)
        };
        let result = Some("1".repeat(if number < 7 { 5000 } else { 1 }));
        state.apply_all([
            step(0, TaskStep::Submit(task_order(0).into(), NODE)),
            step(0, TaskStep::Begin(NODE)),
            step(
                1,
                TaskStep::End(TaskOutcome {
                    result,
                    ..TaskOutcome::default()
                }),
            ),
        ]);
    }
    let kept = (0..300).filter(|number| state.tasks.contains_key(&number.to_string()));
    assert!(kept.eq((2..7).chain(100..300)) && state.tasks.contains_key("t"));
}
