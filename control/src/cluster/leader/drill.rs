//! The leader's part of a drill: it rebuilds the drill's volume elsewhere, ends a drill that must not go on, and deletes what an
//! ended one has left.

use std::time::{Duration, Instant};

use unibody_state::planner::columns::ColumnPlacer;
use unibody_state::planner::{NodeHealth, ObservedState, placer};
use unibody_state::{Command, Drill, DrillCommand, Replica, ReplicaState, State};

/// A drill that is not renewed for this long is ended. A new leader counts anew.
pub(crate) const SILENCE: Duration = Duration::from_secs(30);
/// Most chunks in one command.
const CHUNKS_MAX: usize = 4096;

/// The last renewal that the leader has seen: the drill's volume, the count, and when.
#[derive(Default)]
pub(super) struct Watch(Option<((u32, u64), Instant)>);

impl Watch {
    /// Plans the next commands. `observed`: `None` while there is no recent report of the disks. `asked_in`: the drill as it was
    /// when that report was asked for.
    pub(super) fn plan(
        &mut self,
        state: &State,
        observed: Option<&ObservedState>,
        asked_in: Option<&Drill>,
        now: Instant,
    ) -> Vec<Command> {
        let Some(drill) = state.drill.as_ref().filter(|drill| !drill.is_cleaned_up) else {
            return Vec::new();
        };
        if drill.ended.is_some() {
            return clean_up(state, drill).into_iter().collect();
        }
        let renewal = (drill.volume, drill.renewals);
        let since = self.0.filter(|seen| seen.0 == renewal).map_or(now, |seen| seen.1);
        self.0 = Some((renewal, since));
        let silence = (now.duration_since(since) >= SILENCE)
            .then(|| format!("its program has not renewed it for {} s", SILENCE.as_secs()));
        if let Some(why) = silence.or_else(|| trouble(state, drill, observed?, asked_in)) {
            let name = drill.name.clone();
            return vec![Command::Drill(DrillCommand::End { name, why })];
        }
        let observed = observed.filter(|_| drill.step.rebuild);
        observed
            .and_then(|observed| rebuild(state, drill, observed))
            .into_iter()
            .collect()
    }
}

/// What has failed beside the drill's disks, if anything. The cluster then needs all its copies.
fn trouble(
    state: &State,
    drill: &Drill,
    observed: &ObservedState,
    asked_in: Option<&Drill>,
) -> Option<String> {
    // A report is some seconds old. A disk that was away before the drill, or as its victim, may be back.
    let has_failed = |disk| {
        observed.missing.contains(disk)
            && asked_in.is_some_and(|then| then.volume == drill.volume && !then.step.disks.contains(disk))
    };
    let others = state
        .disks
        .iter()
        .filter(|(disk, _)| !drill.step.disks.contains(disk) && state.has_replicas(disk.0));
    for (disk, record) in others {
        let node = state.nodes.get(&record.node).map_or("", |node| &node.name);
        match observed.nodes.get(&record.node) {
            // Only the drill's own volume can afford to wait and see.
            Some(NodeHealth::Suspect) if drill.others.is_empty() => {}
            Some(NodeHealth::Up) if record.out => return Some(format!("disk {disk} is being emptied")),
            Some(NodeHealth::Up) if has_failed(disk) => {
                return Some(format!("disk {disk} has failed too"));
            }
            Some(NodeHealth::Up) => {}
            _ => return Some(format!("node {node} does not answer")),
        }
    }
    None
}

/// The next step to move the replicas and columns of the drill's own volume off its disks.
fn rebuild(state: &State, drill: &Drill, observed: &ObservedState) -> Option<Command> {
    let (volume, disks) = (state.drill_volume()?, &drill.step.disks);
    let (name, generation, config) = (drill.name.clone(), volume.generation, volume.config);
    let left = observed.online.difference(disks).copied().collect();
    let mut placer = placer(state, &left, &observed.usage);
    let mut columns = ColumnPlacer::new(state, observed);
    columns.house(state.volumes.get_key_value(&name)?.0, |disk| {
        disks.contains(&disk)
    });
    if let Some(command) = columns.commands().pop() {
        return Some(command);
    }
    for disk in disks {
        let is_source = |slot: &Replica| slot.state == ReplicaState::InSync && !disks.contains(&slot.disk);
        let is_to_go = |slot: &Replica| slot.disk == *disk && slot.state != ReplicaState::Stale;
        let numbered = (0..).zip(&volume.chunks);
        let chunks = numbered.filter(|(_, slots)| slots.iter().any(is_to_go) && slots.iter().any(is_source));
        let chunks: Vec<u32> = chunks.map(|(chunk, _)| chunk).take(CHUNKS_MAX).collect();
        if !chunks.is_empty() {
            return Some(Command::MarkReplicasStale {
                name,
                generation,
                config,
                disk: disk.0,
                chunks,
            });
        }
        let mut to = placer.plan_stale(volume, disk.0, false);
        to.truncate(CHUNKS_MAX);
        if !to.is_empty() {
            return Some(Command::Move {
                name,
                generation,
                config,
                from: disk.0,
                to,
            });
        }
    }
    None
}

/// The next step to delete the VMs and the volume of a drill. Its first VM has its name, and its volume alone.
fn clean_up(state: &State, drill: &Drill) -> Option<Command> {
    let caller = unibody_client::drills::caller_of(&drill.name);
    let (name, vm) = match state.vms.get(&caller).filter(|vm| vm.spec.volumes.is_empty()) {
        Some(vm) => (caller, Some(vm)),
        None => {
            let vm = state
                .vms
                .get(&drill.name)
                .filter(|vm| state.drill_volume().is_some() && vm.spec.volumes == [&*drill.name]);
            (drill.name.clone(), vm)
        }
    };
    match vm {
        None => Some(Command::Drill(DrillCommand::CleanUp { name })),
        Some(vm) if vm.spec.run => Some(Command::RunVm {
            name,
            run: false,
            seconds: Some(1),
        }),
        Some(vm) => vm.node.is_none().then_some(Command::DeleteVm { name }),
    }
}

#[cfg(test)]
mod tests {
    use unibody_state::fixtures::{DISKS, drilled, fault};
    use unibody_state::{Disk, NodeId};

    use super::*;

    fn all_is_well() -> ObservedState {
        ObservedState {
            nodes: [(NodeId::LOCAL, NodeHealth::Up)].into(),
            online: DISKS.map(Disk).into(),
            ..ObservedState::default()
        }
    }

    fn settle(state: &mut State, watch: &mut Watch, observed: &ObservedState, now: Instant) {
        while let [command] = &watch.plan(state, Some(observed), state.running_drill(), now)[..] {
            state.apply(command).unwrap();
        }
    }

    #[test]
    fn only_the_drills_own_volume_is_rebuilt_elsewhere() {
        let mut state = drilled(true);
        let users = state.volumes["v"].clone();
        state.apply(&fault(&DISKS[..1])).unwrap();
        settle(&mut state, &mut Watch::default(), &all_is_well(), Instant::now());
        let disks: Vec<_> = state.volumes["d"].chunks[0]
            .iter()
            .map(|slot| slot.disk.0)
            .collect();
        assert_eq!((disks, &state.volumes["v"]), (vec![DISKS[2], DISKS[1]], &users));
    }

    #[test]
    fn a_drill_ends_when_it_is_not_renewed() {
        let (mut state, mut watch, start) = (drilled(true), Watch::default(), Instant::now());
        for (seconds, is_renewed, runs) in [
            (0, false, true),
            (29, true, true),
            (58, false, true),
            (59, false, false),
        ] {
            if is_renewed {
                state.apply(&fault(&[])).unwrap();
            }
            settle(
                &mut state,
                &mut watch,
                &all_is_well(),
                start + Duration::from_secs(seconds),
            );
            assert_eq!(
                (state.running_drill().is_some(), state.volumes.contains_key("d")),
                (runs, runs),
                "{seconds}"
            );
        }
    }

    #[test]
    fn a_drill_ends_when_a_disk_fails_before_its_own_fault() {
        let mut state = drilled(true);
        let failed = ObservedState {
            missing: [Disk(DISKS[0])].into(),
            ..all_is_well()
        };
        settle(&mut state, &mut Watch::default(), &failed, Instant::now());
        assert_eq!(state.running_drill(), None);
    }

    #[test]
    fn a_report_from_before_a_drill_or_its_victims_return_does_not_end_it() {
        let (state, mut faulty) = (drilled(true), drilled(true));
        faulty.apply(&fault(&DISKS[..1])).unwrap();
        let other = state.drill.clone().map(|drill| Drill { volume: 99, ..drill });
        let failed = ObservedState {
            missing: [Disk(DISKS[0])].into(),
            ..all_is_well()
        };
        let ends = [&None, &other, &faulty.drill, &state.drill]
            .map(|then| trouble(&state, state.running_drill().unwrap(), &failed, then.as_ref()).is_some());
        assert_eq!(ends, [false, false, false, true]);
    }

    #[test]
    fn a_drill_ends_when_anything_else_fails() {
        let failed = |disk| ObservedState {
            missing: [Disk(disk)].into(),
            ..all_is_well()
        };
        let suspect = ObservedState {
            nodes: [(NodeId::LOCAL, NodeHealth::Suspect)].into(),
            ..all_is_well()
        };
        for (observed, ends) in [
            (failed(DISKS[0]), false),
            (failed(DISKS[1]), true),
            (suspect, true),
        ] {
            let mut state = drilled(true);
            state.apply(&fault(&DISKS[..1])).unwrap();
            settle(&mut state, &mut Watch::default(), &observed, Instant::now());
            assert_eq!(state.running_drill().is_none(), ends, "{observed:?}");
        }
    }
}
