//! Rebalancing: after disks were added or volumes deleted, replicas move so that all disks are equally full.
//! `planner::balance` chooses a few replicas at a time. They move in the same two steps as replicas on a disk that is
//! being emptied.
//!
//! A move begins only while the cluster is healthy: every node answers, every disk is in service, no disk is being
//! emptied, and every chunk has all its replicas. A move that has begun is completed in any case. Under the same
//! conditions, a disk that is much slower than the others is emptied, if everything on it has room elsewhere. So never
//! more than one slow disk is emptied at a time.
//!
//! Moves to another class come first. A node by itself makes only those, and those of columns.
//!
//! When nothing else is to do, data follows the VMs that have moved.

use std::borrow::Cow;
use std::collections::BTreeMap;

use unibody_state::planner::{NodeHealth, ObservedState, Placer, balance, classes, columns};
use unibody_state::{Command, Disk, Replica, ReplicaState, State};

/// Most chunks that move at a time.
const MOVES_MAX: usize = 8;
/// Most chunks for which one plan tries whether they can follow their owner.
const FOLLOW_ATTEMPTS: usize = 32;

/// Plans the next commands. The result depends only on the arguments.
pub(crate) fn plan(state: &State, observed: &ObservedState) -> Vec<Command> {
    let is_ready =
        |slot: &Replica| slot.state == ReplicaState::InSync && observed.online.contains(&slot.disk);
    let mut planned = Planned {
        after: Cow::Borrowed(state),
        commands: Vec::new(),
    };
    for (name, chunk, disk) in balance::finished(state, &observed.usage, is_ready) {
        planned.add(name, |name, generation, config| Command::RemoveReplicas {
            name,
            generation,
            config,
            disk: disk.0,
            chunks: vec![chunk],
        });
    }
    if !is_healthy(state, observed) {
        return planned.commands;
    }
    if let Some(disk) = observed
        .slow
        .filter(|disk| can_be_emptied(state, observed, *disk))
    {
        planned.commands.push(Command::DiskSlow { disk: disk.0 });
        return planned.commands;
    }
    let room = MOVES_MAX.saturating_sub(balance::moving(&planned.after));
    let mut shifts = classes::shifts(&planned.after, &observed.usage, room);
    if shifts.is_empty() && !state.nodes.is_empty() {
        shifts = balance::plan(&planned.after, &observed.usage, room);
    }
    for shift in shifts {
        planned.shift(shift);
    }
    planned.commands.extend(columns::shifts(&planned.after, observed));
    if room == MOVES_MAX && planned.commands.is_empty() && !observed.followers.is_empty() {
        return follow(state, observed);
    }
    planned.commands
}

/// Brings a chunk to its owner's node, together with the moves that keep the disks equally full. None of those may take a
/// replica from its own owner's node, so rebalancing has nothing to undo.
fn follow(state: &State, observed: &ObservedState) -> Vec<Command> {
    let attempt = |shift| {
        let mut planned = Planned {
            after: Cow::Borrowed(state),
            commands: Vec::new(),
        };
        planned.shift(shift);
        for shift in balance::plan(&planned.after, &observed.usage, MOVES_MAX - 1) {
            planned.shift(shift);
        }
        let after = &*planned.after;
        let takes_local =
            |(name, _, disk): (String, u32, Disk)| balance::is_local(after, &after.volumes[&name], disk);
        let is_stable = balance::plan(after, &observed.usage, 1).is_empty()
            && !balance::finished(after, &observed.usage, |_| true)
                .into_iter()
                .any(takes_local);
        Some(planned.commands).filter(|commands| is_stable && !commands.is_empty())
    };
    let shifts = balance::homeward(state, &observed.usage, &observed.followers);
    shifts
        .into_iter()
        .take(FOLLOW_ATTEMPTS)
        .find_map(attempt)
        .unwrap_or_default()
}

/// Planned commands, and the state after they have been applied, from which the next one is planned.
struct Planned<'a> {
    after: Cow<'a, State>,
    commands: Vec<Command>,
}

impl Planned<'_> {
    fn shift(&mut self, shift: balance::Shift) {
        self.add(shift.volume, |name, generation, config| Command::AddReplicas {
            name,
            generation,
            config,
            from: shift.from.0,
            to: vec![(shift.chunk, shift.to.0)],
        });
    }

    /// Adds a command for a volume, unless the state would refuse it.
    fn add(&mut self, name: String, command: impl FnOnce(String, u32, u32) -> Command) {
        let volume = &self.after.volumes[&name];
        let command = command(name, volume.generation, volume.config);
        if self.after.to_mut().apply(&command).is_ok() {
            self.commands.push(command);
        }
    }
}

/// Whether a disk is in use, and other disks have room for everything on it without becoming full.
fn can_be_emptied(state: &State, observed: &ObservedState, disk: Disk) -> bool {
    if state.leaves(disk) || columns::without(state, observed, disk).1 > 0 {
        return false;
    }
    let mut placer = Placer::new(state, observed.usage.full.clone());
    let (mut total, mut received) = (0, BTreeMap::new());
    for volume in state.volumes.values() {
        let on_it = volume.replicas_on(disk.0).count();
        let successors = placer.plan_successors(volume, disk.0, |disk| observed.online.contains(&disk));
        if successors.len() != on_it {
            return false;
        }
        total += on_it as u128;
        for (_, to) in successors {
            *received.entry(Disk(to)).or_insert(0) += 1;
        }
    }
    // Percentages are multiplied with bytes, so the results are in hundredths of bytes. A disk without a report counts
    // as full.
    let bytes = |disk: &Disk, percent: u64| u128::from(state.disks[disk].bytes) * u128::from(percent);
    let used = |disk: &Disk| observed.usage.used.get(disk).copied().unwrap_or(100);
    let data = bytes(&disk, used(&disk));
    let has_room = |(to, replicas): (&Disk, &u128)| {
        data * replicas <= bytes(to, balance::FULL.0.saturating_sub(used(to))) * total
    };
    received.iter().all(has_room)
}

/// Whether every node and disk is in service, every chunk has all its replicas, and no disk is being emptied.
fn is_healthy(state: &State, observed: &ObservedState) -> bool {
    let mut nodes = state.servers();
    let mut disks = state.disks.iter();
    // All other volumes have all their replicas.
    let counts = state.volumes.counts();
    let mut volumes = counts.unhealthy.keys().filter_map(|name| state.volumes.get(name));
    nodes.all(|(id, node)| observed.nodes.get(id) == Some(&NodeHealth::Up) && !node.drain)
        && disks.all(|(disk, record)| match record.out {
            true => !state.has_replicas(disk.0),
            false => observed.online.contains(disk),
        })
        && volumes.all(|volume| volume.is_full())
        && (counts.disks.values().all(|load| load.columns_arriving == 0)
            || state.volumes.values().all(|volume| volume.is_full()))
}

#[cfg(test)]
#[path = "tests/balancing.rs"]
mod tests;
