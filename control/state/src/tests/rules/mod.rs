//! Applies random commands to the control state, and checks its invariants after each.

mod cases;
mod columns;
mod vms;

use std::collections::BTreeSet;

use proptest::prelude::*;
use unibody_dataplane::config::{Change, Outcome, Proposal};
use unibody_dataplane::ids::{BootId, DiskUuid, Generation, PowerId, VolumeId};
use unibody_dataplane::store::Position;

use crate::fixtures::{add_disk, attach, disk_up, place_vm, run_vm};
use crate::planner::{self, Placer};
use crate::{
    AbsentDisk, Applied, Changed, Command, Disk, FORMAT, NodeId, OlderDisk, Refused, Replica, ReplicaState,
    Row, Rows, State, VmSpec,
};

/// A step of a random history. The first number usually selects the object: a volume `v0` to `v3`, a VM `m0` to `m3`,
/// one of eight disks or one of six nodes.
#[derive(Clone, Debug)]
enum Step {
    AddNode(u8, u8),
    NodeUp(u8, u8),
    RemoveNode(u8),
    Drain(u8, bool),
    AddDisk(u8, u8, bool),
    DiskUp(u8, u8, u64),
    DiskOlder(u8, u64),
    /// Accepts these older copies, while these disks are out of service.
    AcceptOlder(Vec<u8>, Vec<u8>),
    ForgetDisk(u8),
    DiskOut(u8, bool),
    DiskLeave(u8),
    DiskStay(u8),
    DrainDisk(u8),
    DiskSlow(u8),
    Create(u8, u8),
    Grow(u8),
    Delete(u8),
    Attach(u8, u8, bool),
    Detach(u8, u8, bool),
    Handover(u8, u8),
    Propose {
        volume: u8,
        disk: u8,
        kind: u8,
        chunks: Vec<u32>,
        boot: u8,
        old_config: bool,
        old_generation: bool,
    },
    Move(u8, u8, bool),
    /// Adds successors on the planned disks, or on the given one.
    Add(u8, u8, Option<u8>),
    Remove(u8, u8, Vec<u32>),
    MarkStale(u8, u8, Vec<u32>),
    Vm(u8, u8, u8),
    Run(u8, bool),
    PlaceVm(u8, u8, bool),
    LeaveVm(u8, bool),
    DeleteVm(u8),
    /// A command of format 9.
    Hosting(vms::Step),
    /// A command of format 16.
    Coding(u8, columns::Step),
    /// A command that is bound to the volume with the name or, if the flag is set, to an earlier one.
    Of(Box<Step>, bool),
    Batch(Vec<Step>),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![30 => single_step(), 3 => (single_step(), any::<bool>()).prop_map(|(step, old)| Step::Of(Box::new(step), old)), 1 => prop::collection::vec(single_step(), 0..6).prop_map(Step::Batch)]
}

fn single_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        1 => (0u8..6, 0u8..5).prop_map(|(n, domain)| Step::AddNode(n, domain)),
        1 => (0u8..6, 6u8..12).prop_map(|(n, memory)| Step::NodeUp(n, memory)),
        1 => (0u8..6).prop_map(Step::RemoveNode),
        1 => (0u8..6, any::<bool>()).prop_map(|(n, on)| Step::Drain(n, on)),
        2 => (0u8..8, prop_oneof![3 => Just(0u8), 1 => 0u8..5], any::<bool>())
            .prop_map(|(n, moved, own)| Step::AddDisk(n, moved, own)),
        1 => (0u8..8, 0u8..3, 0u64..6).prop_map(|(n, boot, position)| Step::DiskUp(n, boot, position)),
        2 => (0u8..8, 1u64..4).prop_map(|(n, found)| Step::DiskOlder(n, found)),
        2 => (prop::collection::vec(0u8..4, 1..3), prop::collection::vec(0u8..4, 0..3))
            .prop_map(|(disks, absent)| Step::AcceptOlder(disks, absent)),
        1 => (0u8..8).prop_map(Step::ForgetDisk),
        1 => (0u8..8, any::<bool>()).prop_map(|(n, lost)| Step::DiskOut(n, lost)),
        2 => (0u8..8).prop_map(Step::DiskLeave),
        2 => (0u8..8).prop_map(Step::DiskStay),
        1 => (0u8..8).prop_map(Step::DrainDisk),
        1 => (0u8..8).prop_map(Step::DiskSlow),
        2 => (0u8..4, 1u8..=3).prop_map(|(v, m)| Step::Create(v, m)),
        1 => (0u8..4).prop_map(Step::Grow),
        1 => (0u8..4).prop_map(Step::Delete),
        3 => (0u8..4, 0u8..6, prop::bool::weighted(0.1)).prop_map(|(v, n, old)| Step::Attach(v, n, old)),
        1 => (0u8..4, 0u8..6, any::<bool>()).prop_map(|(v, n, revoke)| Step::Detach(v, n, revoke)),
        1 => (0u8..4, 0u8..6).prop_map(|(v, n)| Step::Handover(v, n)),
        12 => (0u8..4, 0u8..8, 0u8..3, prop::collection::vec(0u32..6, 0..5), 0u8..3, prop::bool::weighted(0.1), prop::bool::weighted(0.1))
            .prop_map(|(volume, disk, kind, chunks, boot, old_config, old_generation)| Step::Propose {
                volume, disk, kind, chunks, boot, old_config, old_generation,
            }),
        3 => (0u8..4, 0u8..8, prop::bool::weighted(0.1)).prop_map(|(v, d, old)| Step::Move(v, d, old)),
        4 => (0u8..4, 0u8..8, prop::option::weighted(0.2, 0u8..8)).prop_map(|(v, d, to)| Step::Add(v, d, to)),
        3 => (0u8..4, 0u8..8, prop::collection::vec(0u32..3, 0..3)).prop_map(|(v, d, chunks)| Step::Remove(v, d, chunks)),
        1 => (0u8..4, 0u8..8, prop::collection::vec(0u32..3, 0..3)).prop_map(|(v, d, chunks)| Step::MarkStale(v, d, chunks)),
        1 => (0u8..4, any::<bool>()).prop_map(|(n, run)| Step::Run(n, run)),
        3 => (0u8..4, 0u8..5, 0u8..4).prop_map(|(n, memory, volumes)| Step::Vm(n, memory, volumes)),
        2 => (0u8..4, 0u8..7, prop::bool::weighted(0.1)).prop_map(|(n, node, old)| Step::PlaceVm(n, node, old)),
        1 => (0u8..4, prop::bool::weighted(0.1)).prop_map(|(n, old)| Step::LeaveVm(n, old)),
        1 => (0u8..4).prop_map(Step::DeleteVm),
        16 => vms::step().prop_map(Step::Hosting),
        4 => columns::step(),
    ]
}

fn disk(n: u8) -> DiskUuid {
    DiskUuid(u128::from(n) + 1)
}

fn at(checkpoint: u64) -> Position {
    Position {
        checkpoint,
        journal: checkpoint,
    }
}

/// An older copy of a disk. `None` if the state has no record of the disk.
fn older(state: &State, n: u8, found: u64) -> Option<OlderDisk> {
    Some(OlderDisk {
        disk: disk(n),
        boot: state.disks.get(&Disk(disk(n)))?.boot,
        found: at(found),
        recorded: at(3),
    })
}

fn add_node(n: u8, domain: u8) -> Command {
    Command::AddNode {
        node: NodeId(u64::from(n) + 1),
        store: u128::from(n),
        name: format!("n{n}"),
        addresses: vec![format!("10.0.0.{n}:7000")],
        domain: format!("d{domain}"),
        memory: 8,
        incarnation: 1,
        witness: false,
    }
}

/// A node of the cluster, or [`NodeId::LOCAL`] without a cluster.
fn node(state: &State, n: u8) -> NodeId {
    match state.nodes.is_empty() {
        true => NodeId::LOCAL,
        false => NodeId(u64::from(n) + 1),
    }
}

#[expect(clippy::too_many_lines, reason = "one arm for each step")]
fn command(state: &State, step: &Step) -> Option<Command> {
    let name = |v: &u8| format!("v{v}");
    let generation = |v: &u8| Some(state.volumes.get(&name(v))?.generation);
    let epoch = |n: &u8, old: &bool| {
        let vm = state.vms.get(&format!("m{n}"))?;
        Some(vm.epoch.wrapping_sub(u32::from(*old)))
    };
    Some(match step {
        // Add no nodes to the state of a node by itself.
        Step::AddNode(n, domain) if !state.nodes.is_empty() => add_node(*n, *domain),
        Step::AddNode(..) => return None,
        Step::NodeUp(n, memory) => Command::NodeUp {
            node: node(state, *n),
            addresses: vec!["[::1]:1".into()],
            memory: u64::from(*memory),
            incarnation: 2,
        },
        Step::RemoveNode(n) => Command::RemoveNode {
            node: node(state, *n),
        },
        Step::Drain(n, on) => Command::Drain {
            node: node(state, *n),
            on: *on,
        },
        Step::AddDisk(n, moved, own) => {
            let domain = match *own || state.nodes.is_empty() {
                true => format!("d{}", (n + moved) % 5),
                false => String::new(),
            };
            add_disk(disk(*n), node(state, (n + moved) % 6), &domain)
        }
        Step::DiskUp(n, boot, position) => disk_up(disk(*n), u128::from(*boot), at(*position)),
        Step::DiskOlder(n, found) => Command::DiskOlder(older(state, *n, *found)?),
        Step::AcceptOlder(disks, absent) => {
            let absent = absent.iter().filter(|n| !disks.contains(n));
            let boot = |n| Some(state.disks.get(&Disk(disk(n)))?.boot);
            Command::AcceptOlder {
                disks: disks.iter().map(|n| older(state, *n, 1)).collect::<Option<_>>()?,
                absent: absent
                    .map(|n| {
                        Some(AbsentDisk {
                            disk: disk(*n),
                            boot: boot(*n)?,
                        })
                    })
                    .collect::<Option<_>>()?,
                salt: 7,
            }
        }
        Step::ForgetDisk(n) => Command::ForgetDisk { disk: disk(*n) },
        Step::DiskOut(n, lost) => Command::DiskOut {
            disk: disk(*n),
            lost: *lost,
        },
        Step::DiskLeave(n) => Command::DiskLeave { disk: disk(*n) },
        Step::DiskStay(n) => Command::DiskStay { disk: disk(*n) },
        Step::DrainDisk(n) => Command::DrainDisk { disk: disk(*n) },
        Step::DiskSlow(n) => Command::DiskSlow { disk: disk(*n) },
        Step::Create(v, mirror) => Command::CreateVolume {
            name: name(v),
            size: 100 << 20,
            mirror: u32::from(*mirror),
            stripe_unit: 1 << 18,
            stripe_width: 2,
            read_only: false,
            instance: 1,
            chunks: planner::plan_chunks(state, 2, u32::from(*mirror)).ok()?,
        },
        Step::Grow(v) => {
            let volume = state.volumes.get(&name(v))?;
            let size = volume.size + (100 << 20);
            let more = volume.geometry().chunks(size) - volume.chunks.len() as u32;
            Command::ResizeVolume {
                name: name(v),
                size,
                chunks: planner::plan_chunks(state, more, volume.mirror).ok()?,
            }
        }
        Step::Delete(v) => Command::DeleteVolume { name: name(v) },
        Step::Attach(v, n, old) => {
            let generation = generation(v)?.wrapping_sub(u32::from(*old));
            attach(&name(v), node(state, *n), generation)
        }
        Step::Detach(v, n, revoke) => {
            let (name, generation) = (name(v), generation(v)?);
            let node = node(state, *n);
            match revoke {
                true => Command::Revoke { name, generation },
                false => Command::Release {
                    name,
                    node,
                    generation,
                },
            }
        }
        Step::Handover(v, n) => Command::Handover {
            name: name(v),
            generation: generation(v)?,
            to: node(state, *n),
        },
        Step::Propose {
            volume,
            disk: d,
            kind,
            chunks,
            boot,
            old_config,
            old_generation,
        } => {
            let (disk, chunks) = (disk(*d), chunks.clone());
            let change = match kind {
                0 => Change::MarkStale {
                    disk,
                    chunks,
                    no_space: d % 2 == 0,
                },
                1 => Change::StartRebuild { disk, chunks },
                _ => Change::MarkInSync {
                    disk,
                    chunks,
                    boot: BootId(u128::from(*boot)),
                    power: PowerId(8),
                },
            };
            let present = state.volumes.get(&name(volume))?;
            let proposal = Proposal {
                generation: Generation(present.generation.wrapping_sub(u32::from(*old_generation))),
                config: present.config - u32::from(*old_config),
                change,
            };
            Command::Propose {
                name: name(volume),
                proposal,
            }
        }
        Step::Move(v, d, old) => {
            let volume = state.volumes.get(&name(v))?;
            Command::Move {
                name: name(v),
                generation: volume.generation,
                config: volume.config - u32::from(*old),
                from: disk(*d),
                to: Placer::new(state, BTreeSet::new()).plan_stale(volume, disk(*d), false),
            }
        }
        Step::Add(v, d, to) => {
            let volume = state.volumes.get(&name(v))?;
            Command::AddReplicas {
                name: name(v),
                generation: volume.generation,
                config: volume.config,
                from: disk(*d),
                to: match to {
                    Some(to) => vec![(0, disk(*to))],
                    None => Placer::new(state, BTreeSet::new()).plan_successors(volume, disk(*d), |_| true),
                },
            }
        }
        Step::Remove(v, d, chunks) => {
            let volume = state.volumes.get(&name(v))?;
            Command::RemoveReplicas {
                name: name(v),
                generation: volume.generation,
                config: volume.config,
                disk: disk(*d),
                chunks: chunks.clone(),
            }
        }
        Step::MarkStale(v, d, chunks) => {
            let volume = state.volumes.get(&name(v))?;
            Command::MarkReplicasStale {
                name: name(v),
                generation: volume.generation,
                config: volume.config,
                disk: disk(*d),
                chunks: chunks.clone(),
            }
        }
        Step::Run(n, run) => run_vm(&format!("m{n}"), *run, None),
        Step::Vm(n, memory, volumes) => {
            let name = format!("m{n}");
            let definition = format!("{{\"n\":{n}}}");
            let memory = u64::from(*memory);
            let volumes = (0..*volumes).map(|v| format!("v{}", (v + n) % 4)).collect();
            match state.vms.contains_key(&name) {
                true => Command::DescribeVm {
                    name,
                    of: None,
                    definition,
                    memory,
                    volumes,
                },
                false => Command::CreateVm {
                    name,
                    vm: VmSpec {
                        definition,
                        memory,
                        volumes,
                        run: true,
                    },
                    epoch: 0,
                },
            }
        }
        Step::PlaceVm(n, target, old) => {
            let node = (*target < 6).then(|| node(state, *target));
            place_vm(&format!("m{n}"), node, epoch(n, old)?)
        }
        Step::LeaveVm(n, old) => Command::LeaveVm {
            name: format!("m{n}"),
            epoch: epoch(n, old)?,
        },
        Step::Of(step, old) => match (state.bind(command(state, step)?), old) {
            (Command::Of { volume, command }, true) => command.of(VolumeId(volume - 1)),
            (command, _) => command,
        },
        Step::Hosting(step) => vms::command(state, step)?,
        Step::Coding(v, step) => columns::command(state, *v, step)?,
        Step::DeleteVm(n) => Command::DeleteVm {
            name: format!("m{n}"),
        },
        Step::Batch(steps) => Command::Batch(steps.iter().filter_map(|step| command(state, step)).collect()),
    })
}

/// The number of failure domains in which a chunk has an in-sync replica.
fn copies(state: &State, slots: &[Replica]) -> usize {
    let in_sync = slots.iter().filter(|slot| slot.state == ReplicaState::InSync);
    let domains: BTreeSet<_> = in_sync.map(|slot| state.domain_of(slot.disk)).collect();
    domains.len()
}

/// Checks the rules for changes. [`State::check`] has the invariants of every state.
#[expect(clippy::too_many_lines, reason = "one list of independent rules")]
fn check_change(before: &State, after: &State, command: &Command, result: &Applied) {
    if let (Command::Batch(commands), Applied::Batch(answers)) = (command, result) {
        // A batch must have the same effect as its commands one by one.
        let mut one_by_one = before.clone();
        let expected: Vec<_> = commands.iter().map(|command| one_by_one.apply(command)).collect();
        assert_eq!((&one_by_one, &expected), (after, answers));
        return;
    }
    if let Command::Of { volume, command } = command {
        let id = |state: &State| state.volumes.get(command.volume()?).map(|volume| volume.id);
        assert_eq!(
            id(before),
            Some(*volume),
            "the command was bound to another volume"
        );
        return check_change(before, after, command, result);
    }
    vms::check_change(before, after, command);
    for id in after.nodes.keys() {
        let placed = after.vms.values().filter(|vm| vm.node == Some(*id));
        let used: u64 = placed.map(|vm| vm.memory()).sum();
        let shrunk = matches!(
            command,
            Command::NodeUp { .. } | Command::AddNode { .. } | Command::SetMemory { .. }
        );
        assert!(
            used <= after.nodes[id].memory_for_vms()
                || shrunk
                || before.nodes[id].memory == after.nodes[id].memory && before.memory_free(*id) == 0,
            "{command:?}: memory reserved twice"
        );
    }
    for (id, node) in &before.nodes {
        if !after.nodes.contains_key(id) {
            let is_on_node = |disk: &Disk| before.disks[disk].node == *id;
            let mut slots = before
                .volumes
                .values()
                .flat_map(|volume| volume.chunks.iter().flatten());
            assert!(
                !slots.any(|slot| is_on_node(&slot.disk)),
                "{} had replicas",
                node.name
            );
            assert!(before.volumes.values().all(|volume| volume.owner != Some(*id)));
            assert!(before.vms.values().all(|vm| vm.node != Some(*id)));
        }
    }
    for (name, volume) in &after.volumes {
        let Some(old) = before.volumes.get(name).filter(|old| old.id == volume.id) else {
            continue;
        };
        columns::check_change(old, volume, command);
        assert!(volume.config >= old.config && volume.generation >= old.generation);
        if volume.owner.is_some() && volume.owner != old.owner {
            assert!(volume.generation > old.generation, "two owners in one generation");
            assert!(old.owner.is_none() || matches!(command, Command::Handover { .. }));
        }
        let accepts_older = matches!(command, Command::AcceptOlder { .. });
        if volume.chunks != old.chunks && !accepts_older && !matches!(command, Command::DiskOut { .. }) {
            assert_eq!(volume.generation, old.generation);
        }
        if volume != old {
            assert!(
                volume.config > old.config,
                "a change without a new configuration number"
            );
        }
        for (now, then) in volume.chunks.iter().zip(&old.chunks) {
            let staying = now.iter().filter(|slot| !after.disks[&slot.disk].out);
            let domains: BTreeSet<_> = staying.clone().map(|slot| after.domain_of(slot.disk)).collect();
            let wanted = volume.mirror as usize;
            let all: BTreeSet<_> = now.iter().map(|slot| after.domain_of(slot.disk)).collect();
            assert!(
                domains.len() == staying.count() || now.len() > wanted && all.len() >= wanted,
                "{command:?}: two replicas in one domain"
            );
            if !matches!(
                command,
                Command::Propose { .. }
                    | Command::DiskOut { .. }
                    | Command::MarkReplicasStale { .. }
                    | Command::DiskOlder(_)
                    | Command::AcceptOlder { .. }
            ) {
                let (now, then) = (copies(after, now), copies(after, then));
                assert!(now.min(wanted) >= then.min(wanted), "{command:?}: fewer copies");
            }
            let in_sync = |slot: &&Replica| slot.state == ReplicaState::InSync;
            let stays = |slot: &Replica| {
                let mut kept = now.iter().filter(in_sync);
                kept.any(|kept| (kept.disk, kept.incarnation) == (slot.disk, slot.incarnation))
            };
            let was_lost = then.iter().filter(in_sync).all(|slot| slot.lost);
            assert!(
                was_lost
                    || accepts_older
                    || matches!(command, Command::DiskOut { lost: true, .. })
                    || then.iter().filter(in_sync).any(stays),
                "{command:?}: no copy remains, although no operator has given it up"
            );
            for slot in now {
                let was = then
                    .iter()
                    .find(|was| was.disk == slot.disk && was.incarnation == slot.incarnation);
                match was {
                    None => assert!(
                        (slot.state == ReplicaState::Stale || slot.lost)
                            && (old.config + 1..=volume.config).contains(&slot.incarnation)
                    ),
                    Some(was) if slot.state == ReplicaState::InSync && !accepts_older => {
                        assert_ne!(was.state, ReplicaState::Stale)
                    }
                    Some(_) => {}
                }
            }
        }
    }
    if let (Command::Propose { name, proposal }, Applied::Outcome(outcome)) = (command, result) {
        let old = &before.volumes[name];
        let current =
            old.owner.is_some() && proposal.generation.0 == old.generation && proposal.config == old.config;
        if let Change::MarkInSync { disk, boot, .. } = &proposal.change {
            let stated = before.disks.get(&Disk(*disk)).map_or(0, |record| record.boot);
            let now = &after.volumes[name].chunks;
            let came = now.iter().zip(&old.chunks).any(|(now, then)| now != then);
            assert!(
                !came || stated == 0 || stated == boot.0,
                "marked in sync with an earlier boot"
            );
        }
        assert_eq!(
            matches!(outcome, Outcome::Committed(_)),
            current,
            "only a proposal from the present configuration is committed"
        );
        assert!(
            current || before == after,
            "a proposal from an old view changed something"
        );
    }
}

/// The keys of the rows that differ between two states.
fn difference(before: &State, after: &State) -> Changed {
    fn of<R: Row>(before: &Rows<R>, after: &Rows<R>) -> BTreeSet<R::Key> {
        let all = before.keys().chain(after.keys());
        let differ = all.filter(|key| before.get(key) != after.get(key));
        differ.cloned().collect()
    }
    Changed {
        nodes: of(&before.nodes, &after.nodes),
        disks: of(&before.disks, &after.disks),
        volumes: of(&before.volumes, &after.volumes),
        vms: of(&before.vms, &after.vms),
        networks: of(&before.networks, &after.networks),
    }
}

fn run(cluster: bool, newest: bool, steps: &[Step]) -> Result<(), TestCaseError> {
    let mut state = State::default();
    if newest {
        state.apply(&Command::UseFormat { format: FORMAT }).unwrap();
    }
    for n in 0..4 {
        if cluster {
            state.apply(&add_node(n, n)).unwrap();
        }
        let add = Step::AddDisk(n, 0, false);
        let add = command(&state, &add).unwrap();
        state.apply(&add).unwrap();
    }
    state.take_changed();
    for step in steps {
        let Some(command) = command(&state, step) else {
            continue;
        };
        let text = serde_json::to_string(&command).unwrap();
        prop_assert_eq!(&serde_json::from_str::<Command>(&text).unwrap(), &command);
        let before = state.clone();
        let mut copy = state.clone();
        let result = state.apply(&command);
        prop_assert_eq!(&result, &copy.apply(&command));
        prop_assert_eq!(&state, &copy, "equal commands gave different states");
        prop_assert_eq!(state.check(), Ok(()));
        prop_assert_eq!(state.check_counts(), Ok(()));
        let mut delta = crate::Delta::between(&State::default(), &before);
        delta.extend(crate::Delta::between(&before, &state));
        let events = state.events.clone();
        prop_assert_eq!(
            &State {
                events,
                ..delta.into_state()
            },
            &state
        );
        let (reported, differs) = (state.take_changed(), difference(&before, &state));
        let mut both = reported.clone();
        both.extend(&differs);
        // In a batch, a command may undo an earlier one.
        let batch = matches!(command, Command::Batch(_));
        prop_assert!(
            both == reported && (batch || differs == reported),
            "{reported:?}, not {differs:?}"
        );
        match &result {
            Ok(applied) => check_change(&before, &state, &command, applied),
            Err(refused) => {
                prop_assert_eq!(&state, &before, "a refused command changed something");
                let text = serde_json::to_string(refused).unwrap();
                prop_assert_eq!(&serde_json::from_str::<Refused>(&text).unwrap(), refused);
            }
        }
        let text = serde_json::to_string(&state).unwrap();
        prop_assert_eq!(&serde_json::from_str::<State>(&text).unwrap(), &state);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn random_commands_never_break_a_rule(cluster: bool, newest: bool, steps in prop::collection::vec(step(), 1..150)) {
        run(cluster, newest, &steps)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]
    #[test]
    fn random_commands_never_break_a_coded_volume(
        cluster: bool, steps in prop::collection::vec(prop_oneof![step(), columns::step()], 1..100),
    ) {
        let create = Step::Coding(0, columns::Step::Create(Some(crate::Scheme::TwoOne)));
        let start = vec![Step::AddNode(4, 4), Step::AddDisk(4, 0, false), create, Step::Attach(0, 0, false)];
        run(cluster, true, &[start, steps].concat())?;
    }
}
