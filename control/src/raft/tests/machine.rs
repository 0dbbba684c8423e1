//! Tests repeated requests, and the stored formats of log and snapshot.

mod format_10;
mod format_11;
mod format_12;
mod format_13;
mod format_14;
mod format_15;
mod format_16;
mod format_17;
mod format_18;
mod format_19;
mod format_20;
mod format_21;
mod format_22;
mod format_23;
mod format_24;
mod format_25;
mod format_26;
mod format_27;
mod format_28;
mod format_9;

use openraft::{EntryPayload, Membership};
use proptest::prelude::*;
use unibody_dataplane::config::{Change, Outcome, Proposal};
use unibody_dataplane::ids::{BootId, CHUNK, DiskUuid, Generation, PowerId, VolumeId};
use unibody_dataplane::store::Position;
use unibody_state::fixtures::{add_disk_of, attach, disk_out, disk_up, place_vm, run_vm};
use unibody_state::{
    AbsentDisk, Applied, Command, DefinitionDigest, Disk, Found, OlderDisk, Replica, ReplicaState, State,
    VOLUME_BYTES_MAX, VmSpec,
};

use crate::envelope::Unreadable;
use crate::raft::machine::*;
use crate::raft::store::{decode_entry, encode_entry};
use crate::raft::*;

const TERM: u64 = 3;

fn add_node(node: u64) -> Command {
    Command::AddNode {
        node: NodeId(node),
        store: u128::from(node),
        name: format!("n{node}"),
        addresses: vec![format!("10.0.0.{node}:7100")],
        domain: format!("rack{node}"),
        memory: 1 << 34,
        incarnation: 7,
        witness: false,
    }
}

fn disk(disk: DiskUuid, node: u64) -> Command {
    add_disk_of(disk, NodeId(node), "", 1 << 40)
}

/// A command that creates a volume with two copies.
fn create(name: &str, chunks: Vec<Vec<DiskUuid>>) -> Command {
    Command::CreateVolume {
        name: name.into(),
        size: chunks.len() as u64 * (64 << 20),
        mirror: 2,
        stripe_unit: 1 << 18,
        stripe_width: 1,
        read_only: false,
        instance: 9,
        chunks,
    }
}

fn drain(node: u64, on: bool) -> Command {
    let node = NodeId(node);
    Command::Drain { node, on }
}

fn propose(config: u32, change: Change) -> Command {
    let proposal = Proposal {
        generation: Generation(1),
        config,
        change,
    };
    Command::Propose {
        name: "v".into(),
        proposal,
    }
}

/// Every command of format 6, in an order in which nearly all succeed.
#[expect(clippy::too_many_lines, reason = "one list, whose bytes are frozen")]
fn all_commands() -> Vec<Command> {
    let (a, b, c, d) = (DiskUuid(0xa), DiskUuid(0xb), DiskUuid(0xc), DiskUuid(0xd));
    let name = || "v".to_owned();
    let chunks = vec![0];
    let generation = 1;
    let vm = VmSpec {
        definition: r#"{"vcpus":2}"#.into(),
        memory: 1 << 30,
        volumes: vec![name()],
        run: true,
    };
    let describe = |of: Option<&str>, definition: &str| Command::DescribeVm {
        name: "m".into(),
        of: of.map(DefinitionDigest::of),
        definition: definition.into(),
        memory: 1 << 29,
        volumes: vec![name()],
    };
    let stop = |seconds| run_vm("m", false, seconds);
    let renew = |instance| Command::Renew {
        name: name(),
        instance,
    };
    vec![
        add_node(1),
        add_node(2),
        add_node(3),
        add_node(4),
        Command::NodeUp {
            node: NodeId(2),
            addresses: vec!["[fe80::1]:7100".into()],
            memory: 1 << 33,
            incarnation: 8,
        },
        drain(4, true),
        Command::RemoveNode { node: NodeId(4) },
        disk(a, 1),
        disk(b, 2),
        disk(c, 3),
        disk_up(b, 0xb00, Position::default()),
        Command::NewPowerCycle { disk: a, salt: 5 },
        create("v", vec![vec![a, b]]),
        Command::ResizeVolume {
            name: name(),
            size: 128 << 20,
            chunks: vec![vec![b, c]],
        },
        renew(10),
        attach("v", NodeId(1), 0),
        propose(
            3,
            Change::MarkStale {
                disk: b,
                chunks: chunks.clone(),
                no_space: true,
            },
        ),
        propose(
            4,
            Change::StartRebuild {
                disk: b,
                chunks: chunks.clone(),
            },
        ),
        propose(
            5,
            Change::MarkInSync {
                disk: b,
                chunks,
                boot: BootId(0xb00),
                power: PowerId(0xee),
            },
        ),
        disk_out(b),
        Command::Move {
            name: name(),
            generation: 1,
            config: 7,
            from: b,
            to: vec![(0, c)],
        },
        Command::ForgetDisk { disk: b },
        disk(d, 2),
        Command::DiskLeave { disk: c },
        Command::MarkReplicasStale {
            name: name(),
            generation,
            config: 8,
            disk: c,
            chunks: vec![0],
        },
        Command::AddReplicas {
            name: name(),
            generation,
            config: 9,
            from: c,
            to: vec![(1, a)],
        },
        Command::RemoveReplicas {
            name: name(),
            generation,
            config: 10,
            disk: b,
            chunks: vec![1],
        },
        Command::Handover {
            name: name(),
            generation: 1,
            to: NodeId(3),
        },
        Command::Release {
            name: name(),
            node: NodeId(3),
            generation: 2,
        },
        Command::Revoke {
            name: name(),
            generation: 2,
        },
        Command::CreateVm {
            name: "m".into(),
            vm: vm.clone(),
            epoch: 0,
        },
        Command::UpdateVm { name: "m".into(), vm },
        place_vm("m", Some(NodeId(2)), 0),
        describe(None, r#"{"vcpus":1}"#),
        stop(None),
        describe(Some(r#"{"vcpus":1}"#), r#"{"vcpus":3}"#),
        // Refused: the VM has another definition by now.
        describe(Some(r#"{"vcpus":1}"#), r#"{"vcpus":4}"#),
        stop(Some(5)),
        Command::DiskSlow { disk: a },
        renew(11).of(VolumeId(1)),
        // Refused: the volume has another number.
        renew(12).of(VolumeId(2)),
        Command::LeaveVm {
            name: "m".into(),
            epoch: 1,
        },
        Command::CreateVm {
            name: "n".into(),
            vm: VmSpec {
                definition: "{}".into(),
                memory: 1 << 20,
                volumes: Vec::new(),
                run: false,
            },
            epoch: 9,
        },
        Command::Batch(vec![
            Command::DeleteVm { name: "m".into() },
            Command::DeleteVolume { name: name() },
            Command::DeleteVolume { name: "w".into() },
        ]),
        drain(2, true),
        Command::DrainDisk { disk: d },
    ]
}

fn request(id: u128, since: u64, command: Command) -> Request {
    Request {
        request: RequestId { id, since },
        term: None,
        command,
    }
}

fn entries(commands: Vec<Command>) -> Vec<Entry> {
    let contact = Contact {
        addresses: vec!["10.0.0.1:7100".into()],
    };
    let membership = Membership::new(
        vec![[NodeId(1)].into()],
        std::collections::BTreeMap::from([(NodeId(1), contact)]),
    )
    .unwrap();
    let requests = (1u128..)
        .zip(commands)
        .map(|(id, command)| EntryPayload::Normal(request(id, id as u64 - 1, command)));
    let payloads = [EntryPayload::Membership(membership), EntryPayload::Blank]
        .into_iter()
        .chain(requests);
    (0u64..)
        .zip(payloads)
        .map(|(index, payload)| Entry {
            log_id: log_id(TERM, NodeId(1), index),
            payload,
        })
        .collect()
}

/// The machine after applying `entries`, which the lines of `log` must encode.
fn replayed(entries: &[Entry], log: &str) -> Machine {
    let mut machine = Machine::default();
    assert_eq!(entries.len(), log.lines().count());
    for (entry, line) in entries.iter().zip(log.lines()) {
        assert_eq!(&decode_entry(entry.log_id.index, line.as_bytes()).unwrap(), entry);
        machine.applied = Some(entry.log_id);
        match &entry.payload {
            EntryPayload::Normal(request) => drop(machine.apply(request, TERM)),
            EntryPayload::Membership(membership) => {
                machine.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
            }
            EntryPayload::Blank => {}
        }
    }
    assert_eq!(machine.state.check(), Ok(()));
    machine
}

/// Checks that a log of these commands, and a snapshot after it, are encoded exactly as in the files that were written
/// once.
fn check_golden_files(commands: Vec<Command>, log: &str, snapshot: &str) {
    let entries = entries(commands);
    let written: Vec<u8> = entries.iter().flat_map(encode_entry).collect();
    assert_eq!(
        String::from_utf8(written).unwrap(),
        log,
        "the format changed: raise FORMAT and keep reading the old one"
    );
    let machine = replayed(&entries, log);
    assert_eq!(
        String::from_utf8(machine.encode()).unwrap(),
        snapshot,
        "the format changed"
    );
    assert_eq!(Machine::decode(snapshot.as_bytes()).unwrap(), machine);
}

/// Format 6. Never change its files: a new format gets files of its own.
#[test]
fn format_6_is_unchanged() {
    check_golden_files(
        all_commands(),
        include_str!("../../../golden/log-6.json"),
        include_str!("../../../golden/snapshot-6.json"),
    );
}

/// The commands that format 7 added, applied to a state in that format.
fn commands_of_format_7() -> Vec<Command> {
    let (a, b) = (DiskUuid(0xa), DiskUuid(0xb));
    let at = |checkpoint| Position {
        checkpoint,
        journal: 100 * checkpoint,
    };
    let up = |disk, boot| disk_up(disk, boot, at(5));
    let older = |boot, found| OlderDisk {
        disk: a,
        boot,
        found: at(found),
        recorded: at(6),
    };
    vec![
        add_node(1),
        add_node(2),
        Command::UseFormat { format: 7 },
        Command::DescribeNode {
            node: NodeId(2),
            name: "second".into(),
            domain: "rack9".into(),
        },
        disk(a, 1),
        disk(b, 2),
        up(a, 0xa00),
        up(b, 0xb00),
        create("v", vec![vec![a, b]]),
        Command::Raise {
            name: "v".into(),
            generation: 4,
            found: vec![Found {
                disk: Disk(a),
                sealed: true,
                replicas: vec![(0, 0, Some(3))],
                groups: Vec::new(),
                columns: Default::default(),
                columns_config: 0,
            }],
        },
        Command::DiskLeave { disk: a },
        Command::DiskStay { disk: a },
        Command::DiskOlder(older(0xa00, 3)),
        Command::AcceptOlder {
            disks: vec![older(0xa00, 4)],
            absent: vec![AbsentDisk { disk: b, boot: 0xb00 }],
            salt: 0x77,
        },
    ]
}

/// Format 7. Never change its files either.
#[test]
fn format_7_is_unchanged() {
    check_golden_files(
        commands_of_format_7(),
        include_str!("../../../golden/log-7.json"),
        include_str!("../../../golden/snapshot-7.json"),
    );
}

/// What format 8 added: placements that are stored as tables.
fn commands_of_format_8() -> Vec<Command> {
    let [a, b, c] = [DiskUuid(0xa), DiskUuid(0xb), DiskUuid(0xc)];
    let nodes = (1..=3).map(add_node);
    let rest = [
        disk(a, 1),
        disk(b, 2),
        disk(c, 3),
        create("old", vec![vec![a, b]]),
        Command::UseFormat { format: 8 },
        create("new", vec![vec![a, b], vec![b, c], vec![a, b], vec![b, a]]),
        Command::AddReplicas {
            name: "new".into(),
            generation: 0,
            config: 1,
            from: b,
            to: vec![(2, c)],
        },
    ];
    nodes.chain(rest).collect()
}

/// Format 8. Never change its files either.
#[test]
fn format_8_is_unchanged() {
    check_golden_files(
        commands_of_format_8(),
        include_str!("../../../golden/log-8.json"),
        include_str!("../../../golden/snapshot-8.json"),
    );
}

#[test]
fn newer_damaged_and_foreign_documents_are_refused_with_the_reason() {
    let snapshot = Machine::default().encode();
    let text = String::from_utf8(snapshot.clone()).unwrap();
    let with_format = |format: u32| text.replacen("\"format\":6", &format!("\"format\":{format}"), 1);
    let refused = |format| Machine::decode(with_format(format).as_bytes()).err();
    let newer = unibody_state::FORMAT + 1;
    assert_eq!(refused(newer), Some(Unreadable::Newer(newer)));
    assert_eq!(refused(5), Some(Unreadable::Older(5)));
    let entry = encode_entry(&entries(all_commands())[5]);
    assert!(
        matches!(Machine::decode(&entry), Err(Unreadable::Foreign { .. })),
        "an entry is no snapshot"
    );
    for at in 0..entry.len() {
        let mut changed = entry.clone();
        changed[at] ^= 1;
        // A change of white space or of the case of a hexadecimal digit may be accepted, if the entry is the same.
        if let Ok(read) = decode_entry(5, &changed) {
            assert_eq!(
                read,
                entries(all_commands())[5],
                "byte {at} changed the entry unnoticed"
            );
        }
    }
    assert!(decode_entry(6, &entry).is_err(), "the entry has another index");
}

#[test]
fn a_request_too_old_to_recognise_is_not_applied() {
    let mut machine = Machine::default();
    machine.apply(&request(1, 0, add_node(1)), TERM);
    let drain = |on| drain(1, on);
    assert_eq!(machine.apply(&request(2, 1, drain(true)), TERM), Receipt::Done);
    assert_eq!(machine.apply(&request(3, 2, drain(false)), TERM), Receipt::Done);
    assert_eq!(machine.apply(&request(2, 1, drain(true)), TERM), Receipt::Done);
    assert!(
        !machine.state.nodes[&NodeId(1)].drain,
        "the request was applied a second time"
    );
    let batch = Command::Batch(vec![drain(false); 1023]);
    for id in 0..=REMEMBERED as u128 / 1024 {
        let count = machine.count();
        machine.apply(&request(100 + id, count, batch.clone()), TERM);
    }
    let before = machine.clone();
    assert_eq!(machine.apply(&request(2, 1, drain(true)), TERM), Receipt::Expired);
    assert_eq!(
        machine.apply(&request(9, 1, drain(true)), TERM),
        Receipt::Expired,
        "the machine cannot tell that this request is new"
    );
    assert_eq!(machine, before);
    let name = "x".repeat(1 << 20);
    let long = request(50, machine.count(), Command::DeleteVolume { name });
    assert!(matches!(machine.apply(&long, TERM), Receipt::Refused(_)));
    assert!(
        machine.encode().len() < 1 << 20,
        "a long text from a caller is not kept"
    );
}

#[test]
fn an_owner_gets_the_outcome_for_a_volume_given_by_number_too() {
    let mut machine = Machine::default();
    let (mut commands, stale) = (all_commands(), "mark-stale");
    let is_stale = |command: &Command| serde_json::to_string(command).unwrap().contains(stale);
    let at = commands
        .iter()
        .position(is_stale)
        .expect("the commands contain one that marks replicas stale");
    let last = commands.swap_remove(at).of(VolumeId(1));
    commands.truncate(at);
    for (id, command) in (1..).zip(commands) {
        machine.apply(&request(id, machine.count(), command), TERM);
    }
    let receipt = machine.apply(&request(100, machine.count(), last.clone()), TERM);
    let outcome = receipt.expand(&last, &machine.state);
    assert!(
        matches!(outcome, Ok(Applied::Outcome(Outcome::Committed(_)))),
        "{outcome:?}"
    );
}

#[test]
fn a_request_for_one_term_is_not_applied_in_another() {
    let mut machine = Machine::default();
    machine.apply(&request(1, 0, add_node(1)), TERM);
    let mut late = request(2, 1, drain(1, true));
    late.term = Some(TERM);
    assert_eq!(machine.apply(&late, TERM + 1), Receipt::Expired);
    assert!(!machine.state.nodes[&NodeId(1)].drain);
    assert_eq!(machine.apply(&late, TERM), Receipt::Done);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    /// Compares a machine that gets repeated requests, and is encoded and decoded at random, with a state that gets
    /// only the commands.
    #[test]
    fn repeated_requests_and_restarts_do_not_change_the_state(
        steps in prop::collection::vec((0..all_commands().len(), prop::option::of(any::<prop::sample::Index>()), prop::bool::weighted(0.2)), 1..60),
    ) {
        let commands = all_commands();
        let (mut state, mut machine, mut twin) = (State::default(), Machine::default(), Machine::default());
        let mut sent: Vec<(Request, Receipt)> = Vec::new();
        for (number, (command, again, restart)) in (1u128..).zip(&steps) {
            match again {
                Some(index) if !sent.is_empty() => {
                    let (request, receipt) = index.get(&sent);
                    prop_assert_eq!(&machine.apply(request, TERM), receipt);
                    prop_assert_eq!(&twin.apply(request, TERM), receipt);
                }
                _ => {
                    let request = request(number, machine.count(), commands[*command].clone());
                    let direct = state.apply(&request.command);
                    let receipt = machine.apply(&request, TERM);
                    prop_assert_eq!(&twin.apply(&request, TERM), &receipt);
                    prop_assert_eq!(receipt.expand(&request.command, &machine.state), direct, "the answer in full");
                    sent.push((request, receipt));
                }
            }
            if *restart {
                machine = Machine::decode(&machine.encode()).unwrap();
            }
            prop_assert_eq!(&*machine.state, &state);
            prop_assert_eq!(&machine, &twin);
        }
    }
}

/// A node that lags or is new gets the whole state as one snapshot.
#[test]
fn the_largest_volume_fits_into_a_snapshot() {
    let replica = Replica {
        disk: Disk(DiskUuid(u128::MAX)),
        state: ReplicaState::Rebuilding,
        incarnation: u32::MAX,
        boot: u128::MAX,
        power: u128::MAX,
        no_space: false,
        lost: false,
        old: None,
        begun: false,
    };
    let bytes = serde_json::to_vec(&replica).unwrap().len() as u64 + 1;
    let replicas = 3 * VOLUME_BYTES_MAX / CHUNK;
    assert!(replicas * bytes < crate::raft::net::SNAPSHOT_MAX);
}
