//! Rebalancing: after disks were added or volumes deleted, replicas move so that all disks are equally full.
//! `planner::balance` chooses them, and a [`Window`] says how many at a time. They move in the same two steps as replicas on a
//! disk that is being emptied.
//!
//! A move begins only while the cluster is healthy: every node answers, every disk is in service, no disk is being
//! emptied, and every chunk has all its replicas. Under the same conditions, a disk that is much slower than the others is
//! emptied, if everything on it has room elsewhere. So never more than one slow disk is emptied at a time.
//!
//! An owner cannot tell a move from a rebuild. So unfinished moves are cancelled while lost redundancy is being rebuilt.
//!
//! Moves to another class come first, then those to a volume's home. A node by itself makes only the first, and those of columns.
//!
//! When nothing else is to do, busy VMs trade replicas with others to come home on disks that have no room for homes.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use unibody_dataplane::columns::{Location, LocationState};
use unibody_dataplane::ids::CHUNK;
use unibody_state::planner::{NodeHealth, ObservedState, Placer, balance, classes, columns, homes};
use unibody_state::{Command, Disk, Replica, ReplicaState, State};

/// The number of chunks that may always move at a time.
const WINDOW_MIN: usize = 8;
/// Most chunks that move at a time.
const WINDOW_MAX: usize = 256;
/// The window is twice the number of chunks that were copied in this time.
const RECENT: Duration = Duration::from_secs(2);
/// Most chunks for which one plan tries whether they can follow their owner.
const FOLLOW_ATTEMPTS: usize = 32;

/// A replica to remove: volume, chunk and disk.
type Replaced = (String, u32, Disk);

/// How many chunks may move at a time: a few seconds of work. The state does not know what a chunk holds, or how fast its owner
/// may copy, so this follows the rate at which copies end.
#[derive(Default)]
pub(super) struct Window {
    /// The replaced replicas of the last plan. If their removal was refused, they must not count again.
    replaced: BTreeSet<Replaced>,
    /// The number of copies that each recent plan has found complete.
    copied: Vec<(Instant, usize)>,
}

impl Window {
    /// Plans the next commands.
    pub(super) fn plan(&mut self, state: &State, observed: &ObservedState, now: Instant) -> Vec<Command> {
        let before = std::mem::replace(&mut self.replaced, replaced(state, observed));
        self.copied.retain(|(at, _)| now.duration_since(*at) < RECENT);
        self.copied.push((now, self.replaced.difference(&before).count()));
        let copied: usize = self.copied.iter().map(|(_, count)| count).sum();
        // A crowded disk sheds until its next report, ten plans later. By then it should not have lost more than 5 %.
        let crowded = observed
            .usage
            .crowded
            .iter()
            .filter_map(|disk| state.disks.get(disk));
        let window = crowded
            .map(|disk| (disk.bytes / 200 / CHUNK) as usize)
            .fold(2 * copied, usize::min);
        plan_within(
            state,
            observed,
            &self.replaced,
            window.clamp(WINDOW_MIN, WINDOW_MAX),
        )
    }
}

/// Plans the next commands with the smallest window. The result depends only on the arguments.
pub(crate) fn plan(state: &State, observed: &ObservedState) -> Vec<Command> {
    plan_within(state, observed, &replaced(state, observed), WINDOW_MIN)
}

fn is_ready(slot: &Replica, observed: &ObservedState) -> bool {
    slot.state == ReplicaState::InSync && observed.online.contains(&slot.disk)
}

/// The replicas that their successors have replaced.
fn replaced(state: &State, observed: &ObservedState) -> BTreeSet<Replaced> {
    BTreeSet::from_iter(balance::finished(state, &observed.usage, |slot| {
        is_ready(slot, observed)
    }))
}

/// Whether a missing replica or column is being rebuilt on a disk in service.
fn is_healing(state: &State, observed: &ObservedState) -> bool {
    let is_rebuilt =
        |slot: &Replica| slot.state == ReplicaState::Rebuilding && observed.online.contains(&slot.disk);
    let is_built =
        |home: &Location<Disk>| home.state == LocationState::Unbuilt && observed.online.contains(&home.disk);
    state.volumes.values().any(|volume| {
        let heals = |slots: &[Replica]| {
            let in_sync = slots.iter().filter(|slot| slot.state == ReplicaState::InSync);
            in_sync.count() < volume.mirror as usize && slots.iter().any(is_rebuilt)
        };
        volume.chunks.lists().any(|(slots, _)| heals(slots))
            || volume
                .columns
                .lists()
                .any(|(homes, _)| homes.first().is_some_and(is_built))
    })
}

/// The unfinished successors that their chunks can do without. A few that relieve crowded disks are left out.
fn dispensable(state: &State, observed: &ObservedState) -> Vec<Replaced> {
    let (counts, mut found, mut reliefs) = (state.volumes.counts(), Vec::new(), 0..WINDOW_MIN);
    let is_crowded = |slot: &Replica| observed.usage.crowded.contains(&slot.disk);
    for (name, volume) in counts
        .unhealthy
        .keys()
        .filter_map(|name| state.volumes.get_key_value(name))
    {
        for (chunk, slots) in (0u32..).zip(&volume.chunks) {
            if let [old @ .., new] = slots
                && old.len() == volume.mirror as usize
                && new.state != ReplicaState::InSync
                && old
                    .iter()
                    .all(|slot| is_ready(slot, observed) && !state.leaves(slot.disk))
                && (!old.iter().any(is_crowded) || reliefs.next().is_none())
            {
                found.push((name.clone(), chunk, new.disk));
            }
        }
    }
    found
}

fn plan_within(
    state: &State,
    observed: &ObservedState,
    replaced: &BTreeSet<Replaced>,
    window: usize,
) -> Vec<Command> {
    let mut planned = Planned {
        after: Cow::Borrowed(state),
        commands: Vec::new(),
    };
    planned.remove(replaced.iter().cloned());
    if !is_healthy(state, observed) {
        if balance::moving(state) > 0 && is_healing(state, observed) {
            let cancelled = dispensable(&planned.after, observed);
            planned.remove(cancelled.into_iter());
        }
        return planned.commands;
    }
    if let Some(disk) = observed
        .slow
        .iter()
        .find(|disk| can_be_emptied(state, observed, **disk))
    {
        planned.commands.push(Command::DiskSlow { disk: disk.0 });
        return planned.commands;
    }
    let room = window.saturating_sub(balance::moving(&planned.after));
    let mut shifts = classes::shifts(&planned.after, &observed.usage, room);
    if shifts.is_empty() && observed.usage.crowded.is_empty() {
        shifts = homes::shifts(&planned.after, &observed.usage, room);
    }
    if shifts.is_empty() && !state.nodes.is_empty() {
        shifts = balance::plan(&planned.after, &observed.usage, room);
    }
    // The move of an only copy slows its writes, and its owner takes it for an urgent rebuild.
    let mut only_copies = moving_only_copies(&planned.after)..WINDOW_MIN;
    shifts.retain(|shift| state.volumes[&shift.volume].mirror > 1 || only_copies.next().is_some());
    planned.shift(shifts);
    planned.commands.extend(columns::shifts(&planned.after, observed));
    if room == window && planned.commands.is_empty() && !observed.followers.is_empty() {
        return follow(state, observed);
    }
    planned.commands
}

/// The number of moving chunks in volumes with one copy.
fn moving_only_copies(state: &State) -> usize {
    let counts = state.volumes.counts();
    let changing = counts.unhealthy.keys().filter_map(|name| state.volumes.get(name));
    let lists = changing
        .filter(|volume| volume.mirror == 1)
        .flat_map(|volume| volume.chunks.lists());
    lists
        .filter(|(slots, _)| slots.len() > 1)
        .map(|(_, chunks)| chunks as usize)
        .sum()
}

/// Brings a chunk to its owner's node, together with the moves that keep the disks equally full. None of those may take a
/// replica from its own owner's node, so rebalancing has nothing to undo.
fn follow(state: &State, observed: &ObservedState) -> Vec<Command> {
    let attempt = |shift| {
        let mut planned = Planned {
            after: Cow::Borrowed(state),
            commands: Vec::new(),
        };
        planned.shift(vec![shift]);
        planned.shift(balance::plan(&planned.after, &observed.usage, WINDOW_MIN - 1));
        let after = &*planned.after;
        let takes_local = |(name, _, disk): Replaced| balance::is_local(after, &after.volumes[&name], disk);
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
    fn remove(&mut self, replicas: impl Iterator<Item = Replaced>) {
        self.add(replicas, |name, generation, config, disk, chunks| {
            Command::RemoveReplicas {
                name,
                generation,
                config,
                disk: disk.0,
                chunks,
            }
        });
    }

    fn shift(&mut self, shifts: Vec<balance::Shift>) {
        let items = shifts
            .into_iter()
            .map(|shift| (shift.volume, (shift.chunk, shift.to.0), shift.from));
        self.add(items, |name, generation, config, from, to| Command::AddReplicas {
            name,
            generation,
            config,
            from: from.0,
            to,
        });
    }

    /// Adds one command for the items of each volume and disk. It leaves out those that the state would refuse.
    fn add<T: Copy>(
        &mut self,
        items: impl Iterator<Item = (String, T, Disk)>,
        command: impl Fn(String, u32, u32, Disk, Vec<T>) -> Command,
    ) {
        let mut groups = BTreeMap::<_, Vec<T>>::new();
        for (name, item, disk) in items {
            groups.entry((name, disk)).or_default().push(item);
        }
        for ((name, disk), items) in groups {
            let mut try_add = |items| {
                let volume = &self.after.volumes[&name];
                let command = command(name.clone(), volume.generation, volume.config, disk, items);
                let is_accepted = self.after.to_mut().apply(&command).is_ok();
                self.commands.extend(is_accepted.then_some(command));
                is_accepted
            };
            if !try_add(items.clone()) {
                for item in items {
                    try_add(vec![item]);
                }
            }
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
