//! A model of two nodes that move a VM, around the real [`State`]. It explores every order of their steps.
//!
//! A node follows the log with any delay. A switch commits at any later time, and a move may be ended at any time. A node's
//! process may restart at each step, and one VMM may die. Failover is not modelled: the simulators cover leases.

use std::collections::{BTreeSet, HashSet};
use std::rc::Rc;

use super::moves::{cluster, move_to};
use crate::fixtures::{keep, switch};
use crate::{Command, NodeId, State, Verdict};

/// The most entries in the log: the first state, and the beginning and the end of three moves.
const LOG_MAX: usize = 7;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    SourceGivesUpAfterProposal,
    TargetRunsWhenLoaded,
    SwitchBeforeLoad,
    SwitchWithoutNumber,
    RestartForgetsNote,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Step {
    Stopped,
    Loaded,
    Waits,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Note {
    number: u32,
    placement: u32,
    step: Step,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Vmm {
    None,
    Runs,
    Paused,
    /// Paused, and the guest has run elsewhere since.
    Outdated,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Node {
    /// Its position in the log.
    seen: usize,
    vmm: Vmm,
    note: Option<Note>,
}

#[derive(Clone)]
struct World {
    log: Vec<Rc<State>>,
    nodes: [Node; 2],
    /// The positions in the log from which a switch was proposed.
    proposed: BTreeSet<usize>,
    has_lost_vmm: bool,
}

type Checked<T> = Result<T, &'static str>;

fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

impl World {
    fn last(&self) -> &State {
        self.log.last().unwrap()
    }

    fn with(&self, change: impl FnOnce(&mut World)) -> World {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    fn commit(&self, command: &Command) -> Option<World> {
        let mut state = self.last().clone();
        (self.log.len() < LOG_MAX && state.apply(command).is_ok())
            .then(|| self.with(|next| next.log.push(state.into())))
    }

    fn go_on(mut self, me: usize) -> Checked<World> {
        match (self.nodes[me].vmm, self.nodes[1 - me].vmm) {
            (Vmm::None, _) => return Ok(self),
            (_, Vmm::Runs) => return Err("two guests run"),
            (Vmm::Outdated, _) => return Err("a guest goes on from old memory"),
            (_, Vmm::Paused) => self.nodes[1 - me].vmm = Vmm::Outdated,
            _ => {}
        }
        self.nodes[me].vmm = Vmm::Runs;
        Ok(self)
    }

    /// The step of a node that has no note: it boots the guest, or begins its part of a move.
    fn begin(&self, me: usize) -> Checked<Option<World>> {
        let (node, peer, mut next) = (self.nodes[me], self.nodes[1 - me], self.clone());
        let vm = &self.log[node.seen].vms["m"];
        let is_here = vm.node == Some(id(me));
        if is_here && node.vmm == Vmm::None {
            next.nodes[me].vmm = Vmm::Paused;
            return if self.has_lost_vmm {
                next.go_on(me).map(Some)
            } else {
                Err("a guest boots again")
            };
        }
        let Some(number) = vm.moving().map(|open| open.number) else {
            return Ok(None);
        };
        let note = |placement, step| {
            Some(Note {
                number,
                placement,
                step,
            })
        };
        if is_here && node.vmm == Vmm::Runs {
            (next.nodes[me].vmm, next.nodes[me].note) = (Vmm::Paused, note(vm.epoch, Step::Stopped));
        } else if peer.note == note(vm.epoch, Step::Stopped) && peer.vmm == Vmm::Paused {
            (next.nodes[me].vmm, next.nodes[me].note) = (Vmm::Paused, note(number, Step::Waits));
            next.nodes[1 - me].note = note(vm.epoch, Step::Loaded);
        } else {
            return Ok(None);
        }
        Ok(Some(next))
    }

    /// The steps of a node that has a note.
    fn proceed(&self, me: usize, note: Note, bug: Option<Bug>) -> Checked<Vec<World>> {
        let (seen, mut steps) = (self.nodes[me].seen, Vec::new());
        let verdict = self.log[seen].verdict("m", note.number, id(me), note.placement);
        let waits = self.with(|next| {
            next.nodes[me].note = Some(Note {
                step: Step::Waits,
                ..note
            })
        });
        let ended = self.with(|next| next.nodes[me].note = None);
        let impatience = if note.number == note.placement {
            Bug::TargetRunsWhenLoaded
        } else {
            Bug::SourceGivesUpAfterProposal
        };
        if verdict != Verdict::End && (note.step != Step::Waits || bug == Some(impatience)) {
            steps.push(waits.clone().go_on(me)?);
        }
        if note.step == Step::Loaded || note.step == Step::Stopped && bug == Some(Bug::SwitchBeforeLoad) {
            let begun = self.log.iter().position(|state| {
                state.vms["m"]
                    .moving()
                    .is_some_and(|open| open.number == note.number)
            });
            steps.push(waits.with(|next| next.proposed.extend(begun)));
        }
        match (note.step, verdict) {
            (Step::Waits, Verdict::Wait) => {}
            (Step::Waits, Verdict::Run) => steps.push(ended.go_on(me)?),
            (Step::Waits, Verdict::End) => steps.push(ended.with(|next| next.nodes[me].vmm = Vmm::None)),
            // The process restarts.
            _ => steps.push(if bug == Some(Bug::RestartForgetsNote) {
                ended
            } else {
                waits
            }),
        }
        Ok(steps)
    }

    fn steps(&self, bug: Option<Bug>) -> Checked<Vec<World>> {
        let last = self.last();
        let switches = self.proposed.iter().map(|&at| {
            switch(
                if bug == Some(Bug::SwitchWithoutNumber) {
                    last
                } else {
                    &self.log[at]
                },
                "m",
            )
        });
        let commands = switches.chain([move_to(last, 1), move_to(last, 2), keep(last, "m")]);
        let mut steps: Vec<_> = commands.filter_map(|command| self.commit(&command)).collect();
        for (me, node) in self.nodes.into_iter().enumerate() {
            if node.vmm == Vmm::Runs && last.volumes["v"].owner != Some(id(me)) {
                return Err("a guest runs without its volume");
            }
            steps
                .extend((node.seen + 1 < self.log.len()).then(|| self.with(|next| next.nodes[me].seen += 1)));
            match node.note {
                Some(note) => steps.extend(self.proceed(me, note, bug)?),
                None => steps.extend(self.begin(me)?),
            }
        }
        if steps.is_empty()
            && !matches!(
                self.nodes.map(|node| node.vmm),
                [Vmm::Runs, Vmm::None] | [Vmm::None, Vmm::Runs]
            )
        {
            return Err("a VMM stays paused, or no guest runs in the end");
        }
        for me in (0..2).filter(|&me| !self.has_lost_vmm && self.nodes[me].vmm != Vmm::None) {
            steps.push(self.with(|next| (next.nodes[me].vmm, next.has_lost_vmm) = (Vmm::None, true)));
        }
        Ok(steps)
    }
}

/// Returns the number of different logs.
fn explore(bug: Option<Bug>) -> Checked<usize> {
    let mut open = vec![World {
        log: vec![cluster().into()],
        nodes: [Vmm::Runs, Vmm::None].map(|vmm| Node {
            seen: 0,
            vmm,
            note: None,
        }),
        proposed: BTreeSet::new(),
        has_lost_vmm: false,
    }];
    let mut seen = HashSet::new();
    while let Some(world) = open.pop() {
        let log: Vec<_> = world.log.iter().map(|state| state.vms["m"].epoch).collect();
        if seen.insert((log, world.nodes, world.proposed.clone(), world.has_lost_vmm)) {
            open.extend(world.steps(bug)?);
        }
    }
    Ok(BTreeSet::from_iter(
        seen.into_iter()
            .map(|key| key.0)
            .filter(|log| log.len() == LOG_MAX),
    )
    .len())
}

#[test]
fn one_guest_runs_from_its_newest_memory_in_every_order_of_steps() {
    assert_eq!(explore(None), Ok(8), "each of three moves ends in both ways");
}

#[test]
fn each_rule_of_a_move_is_needed() {
    use Bug::*;
    for bug in [
        SourceGivesUpAfterProposal,
        TargetRunsWhenLoaded,
        SwitchBeforeLoad,
        SwitchWithoutNumber,
        RestartForgetsNote,
    ] {
        assert!(explore(Some(bug)).is_err(), "{bug:?} is not found");
    }
}
