//! States and commands for the tests of this crate and of others.

#![allow(missing_docs, clippy::new_without_default)]

use unibody_dataplane::config::{Change, Proposal};
use unibody_dataplane::ids::{BootId, CHUNK, DiskUuid, Generation, PowerId, Version};
use unibody_dataplane::store::Position;

use crate::*;

/// The state of a node by itself that has these disks, each of 1 GiB and in its own failure domain.
pub fn state_with(disks: impl IntoIterator<Item = DiskUuid>) -> State {
    let mut state = State::default();
    for disk in disks {
        let add = add_disk(disk, NodeId::LOCAL, &disk.to_string());
        state.apply(&add).unwrap();
    }
    state
}

/// A command that adds a disk of 1 GiB.
pub fn add_disk(disk: DiskUuid, node: NodeId, domain: &str) -> Command {
    add_disk_of(disk, node, domain, 1 << 30)
}

pub fn add_disk_of(disk: DiskUuid, node: NodeId, domain: &str, bytes: u64) -> Command {
    Command::AddDisk {
        disk,
        node,
        domain: domain.into(),
        bytes,
    }
}

pub fn disk_up(disk: DiskUuid, boot: u128, position: Position) -> Command {
    Command::DiskUp { disk, boot, position }
}

/// A command that takes a disk out, and gives up no data.
pub fn disk_out(disk: DiskUuid) -> Command {
    Command::DiskOut { disk, lost: false }
}

/// A command that adds a node with so much memory for VMs. Node 1 has the name `n1` and the failure domain `d1`.
pub fn numbered_node(number: u64, memory: u64) -> Command {
    Command::AddNode {
        node: NodeId(number),
        store: number.into(),
        name: format!("n{number}"),
        addresses: vec![format!("127.0.0.1:{number}")],
        domain: format!("d{number}"),
        memory,
        incarnation: 1,
        witness: false,
    }
}

/// A command that adds a node that is a failure domain, has no memory for VMs, and listens at `address`.
pub fn add_node(node: NodeId, name: &str, address: &str) -> Command {
    Command::AddNode {
        node,
        store: node.0.into(),
        name: name.into(),
        addresses: vec![address.into()],
        domain: name.into(),
        memory: 0,
        incarnation: 1,
        witness: false,
    }
}

/// A command that creates a volume of whole chunks on these disks.
pub fn create_volume(name: &str, chunks: Vec<Vec<DiskUuid>>) -> Command {
    create_striped(name, 1, chunks)
}

pub fn create_striped(name: &str, stripe_width: u32, chunks: Vec<Vec<DiskUuid>>) -> Command {
    Command::CreateVolume {
        name: name.into(),
        size: chunks.len() as u64 * CHUNK,
        mirror: chunks[0].len() as u32,
        stripe_unit: 1 << 18,
        stripe_width,
        read_only: false,
        instance: 1,
        chunks,
    }
}

pub fn attach(name: &str, node: NodeId, generation: u32) -> Command {
    Command::Attach {
        name: name.into(),
        node,
        generation,
    }
}

/// A command that creates a VM that is to run.
pub fn create_vm(name: &str, definition: &str, memory: u64, volumes: &[&str]) -> Command {
    Command::CreateVm {
        name: name.into(),
        vm: VmSpec {
            definition: definition.into(),
            memory,
            volumes: volumes.iter().map(|&volume| volume.into()).collect(),
            run: true,
        },
        epoch: 0,
    }
}

pub fn place_vm(name: &str, node: Option<NodeId>, epoch: u32) -> Command {
    Command::PlaceVm {
        name: name.into(),
        node,
        epoch,
    }
}

pub fn run_vm(name: &str, run: bool, seconds: Option<u32>) -> Command {
    Command::RunVm {
        name: name.into(),
        run,
        seconds,
    }
}

/// A command that begins the next move of a VM.
pub fn begin_move(state: &State, name: &str, order: MoveOrder) -> Command {
    let (name, number) = (name.to_owned(), state.vms[name].next_epoch());
    Command::Migration(MigrationCommand::Begin { name, number, order })
}

/// A command that ends the last move of a VM with the switch.
pub fn switch(state: &State, name: &str) -> Command {
    let vm = &state.vms[name];
    let volumes = vm.spec.volumes.iter();
    Command::Migration(MigrationCommand::Switch {
        name: name.into(),
        number: vm.last_move.as_ref().map_or(0, |last| last.number),
        generations: volumes
            .map(|name| (name.clone(), state.volumes[name].generation))
            .collect(),
    })
}

/// A command that ends it without a switch.
pub fn keep(state: &State, name: &str) -> Command {
    Command::Migration(MigrationCommand::Keep {
        name: name.into(),
        number: state.vms[name].last_move.as_ref().map_or(0, |last| last.number),
        why: "it has failed".into(),
    })
}

/// A command that adds a witness. Its names are those of [`numbered_node`].
pub fn add_witness(number: u64) -> Command {
    let mut command = numbered_node(number, 0);
    if let Command::AddNode { witness, .. } = &mut command {
        *witness = true;
    }
    command
}

/// Changes that must not be refused.
impl State {
    #[track_caller]
    pub fn apply_all(&mut self, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            self.apply(&command).unwrap();
        }
    }

    /// Places a VM on a node, or on none.
    pub fn place(&mut self, name: &str, node: Option<NodeId>) {
        self.apply_all([place_vm(name, node, self.vms[name].epoch)]);
    }

    /// Makes a change as the owner of a volume does, and checks all invariants.
    pub fn owner_proposes(&mut self, name: &str, change: Change) {
        let volume = &self.volumes[name];
        let proposal = Proposal {
            generation: Generation(volume.generation),
            config: volume.config,
            change,
        };
        let name = name.into();
        self.apply_all([Command::Propose { name, proposal }]);
        self.check().unwrap();
    }

    /// Does what the owner does when the replicas of these chunks on a disk have missed a write.
    pub fn miss_write(&mut self, name: &str, disk: DiskUuid, chunks: Vec<u32>, no_space: bool) {
        let change = Change::MarkStale {
            disk,
            chunks,
            no_space,
        };
        self.owner_proposes(name, change);
    }

    /// Brings the replicas of these chunks on a disk in sync, as the owner does.
    pub fn rebuild(&mut self, name: &str, disk: DiskUuid, chunks: Vec<u32>) {
        let end = Change::MarkInSync {
            disk,
            chunks: chunks.clone(),
            boot: BootId(0),
            power: PowerId(0),
        };
        self.owner_proposes(name, Change::StartRebuild { disk, chunks });
        self.owner_proposes(name, end);
    }
}

impl Command {
    /// A command that creates a volume `v` of 1 MiB with one replica.
    pub fn small_volume(disk: DiskUuid) -> Self {
        Command::CreateVolume {
            name: "v".into(),
            size: 1 << 20,
            mirror: 1,
            stripe_unit: 1 << 18,
            stripe_width: 1,
            read_only: false,
            instance: 5,
            chunks: vec![vec![disk]],
        }
    }
}

/// The position of a disk after so many checkpoints.
pub fn position(checkpoint: u64) -> Position {
    Position {
        checkpoint,
        journal: 10 * checkpoint,
    }
}

/// An event of node `n1`.
pub fn event(kind: EventKind, text: &str) -> Event {
    Event {
        user: String::new(),
        time: 1_800_000_000,
        node: "n1".into(),
        kind: kind.name().into(),
        subject: "n2".into(),
        text: text.into(),
    }
}

/// A command that creates a NAT network.
pub fn nat(name: &str, subnet: &str) -> Command {
    let (subnet, port, mtu) = (subnet.parse().unwrap(), 7400, 1400);
    Command::CreateNetwork {
        name: name.into(),
        kind: NetworkKind::Nat { subnet, port, mtu },
        random: 1,
    }
}

/// A NIC in a network, whose MAC the cluster chooses.
pub fn nic(network: &str) -> NicSpec {
    NicSpec {
        link: Link::Network(network.into()),
        mac: None,
        filter: Default::default(),
    }
}

/// A command that defines a VM with one byte of memory.
pub fn define_vm(name: &str, volumes: &[&str], options: VmOptions, random: u128) -> Command {
    Command::DefineVm(DefineVm {
        name: name.into(),
        replaces: Replaces::Any,
        definition: "{}".into(),
        memory: 1,
        volumes: volumes.iter().map(|&volume| volume.into()).collect(),
        options,
        random,
    })
}

pub const DISK: DiskUuid = DiskUuid(1);

/// A state with one attached volume `v`. Every command is followed by a check of all invariants.
pub struct Fixture {
    pub state: State,
    counter: u64,
}

pub fn named(state: &State, name: &str) -> Named {
    let id = state.volumes.get(name).map_or(0, |volume| volume.id);
    Named {
        name: name.into(),
        id,
    }
}

impl Fixture {
    pub fn new() -> Self {
        let mut fixture = Fixture {
            state: state_with([DISK]),
            counter: 0,
        };
        fixture.run(&Command::UseFormat { format: FORMAT }).unwrap();
        fixture.run(&Command::small_volume(DISK)).unwrap();
        fixture.attach("v");
        fixture
    }

    pub fn run(&mut self, command: &Command) -> Result<(), Refused> {
        let before = self.state.clone();
        let outcome = self.state.apply(command).map(drop);
        self.state.check().unwrap();
        assert!(
            outcome.is_ok() || self.state == before,
            "a refused command has changed the state"
        );
        outcome
    }

    pub fn apply(&mut self, command: SnapshotCommand) -> Result<(), Refused> {
        self.run(&Command::Snapshots(command))
    }

    pub fn attach(&mut self, name: &str) {
        let generation = self.state.volumes[name].generation;
        self.run(&attach(name, NodeId::LOCAL, generation)).unwrap();
    }

    pub fn cut(&mut self, name: &str, purpose: Purpose) -> SnapshotCommand {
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

    pub fn take_for(&mut self, volume: &str, name: &str, keep: Keep) -> Result<(), Refused> {
        let command = self.cut(
            volume,
            Purpose::Take {
                name: name.into(),
                keep,
            },
        );
        self.apply(command)
    }

    pub fn take(&mut self, volume: &str, name: &str) -> Result<(), Refused> {
        self.take_for(volume, name, Keep::Forever)
    }

    pub fn restore(&mut self, volume: &str, name: &str, keeps_present: bool) -> Result<(), Refused> {
        let command = self.cut(
            volume,
            Purpose::Restore {
                name: name.into(),
                keeps_present,
            },
        );
        self.apply(command)
    }

    pub fn version(&self, volume: &str, name: &str) -> Point {
        let snapshot = self
            .state
            .volumes
            .get(volume)
            .and_then(|volume| volume.past.snapshot(name));
        snapshot.map_or(Point(0), |snapshot| snapshot.version)
    }

    pub fn delete(&mut self, volume: &str, name: &str) {
        let (volume, version) = (named(&self.state, volume), self.version(volume, name));
        self.apply(SnapshotCommand::Delete { volume, version }).ok();
    }

    pub fn clone_of(&mut self, volume: &str, snapshot: &str, name: &str) -> Result<(), Refused> {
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

    pub fn delete_volume(&mut self, name: &str) -> Result<(), Refused> {
        self.apply(SnapshotCommand::DeleteVolume(named(&self.state, name)))
    }

    pub fn swept(&mut self, name: &str, number: u32) {
        self.state.owner_proposes(name, Change::Swept { number });
    }

    pub fn sweep(&mut self, name: &str) {
        if let Some(number) = self
            .state
            .volumes
            .get(name)
            .and_then(|volume| volume.past.unswept)
        {
            self.swept(name, number);
        }
    }

    pub fn keys(&self) -> Vec<&str> {
        self.state.volumes.keys().map(|key| &**key).collect()
    }
}

pub const DISKS: [DiskUuid; 3] = [DiskUuid(1), DiskUuid(2), DiskUuid(3)];

pub fn begin(name: &str, accepts_one_copy: bool) -> Command {
    Command::Drill(DrillCommand::Begin {
        create: Box::new(create_volume(name, vec![DISKS[..2].to_vec()])),
        others: [1].into(),
        accepts_one_copy,
    })
}

/// Drill `d` includes volume `v`. Both are on the first two disks.
pub fn drilled(accepts_one_copy: bool) -> State {
    let mut state = state_with(DISKS);
    let users = create_volume("v", vec![DISKS[..2].to_vec()]);
    state.apply_all([
        Command::UseFormat { format: FORMAT },
        users,
        begin("d", accepts_one_copy),
    ]);
    state
}

pub fn fault(disks: &[DiskUuid]) -> Command {
    let step = DrillStep {
        disks: disks.iter().copied().map(Disk).collect(),
        cut: Isolation::Failure,
        rebuild: true,
        hash_pass: None,
    };
    Command::Drill(DrillCommand::Renew {
        name: "d".into(),
        step: Some(step),
    })
}

/// A task of the operator `ada`, with an upload of so many bytes.
pub fn task_order(upload: u64) -> crate::TaskOrder {
    crate::TaskOrder {
        work: crate::Secret("{}".into()),
        kind: "import".into(),
        subject: "v".into(),
        title: "Import volume v".into(),
        user: "ada".into(),
        role: crate::Role::Operator,
        time: 0,
        upload,
        repeats: true,
    }
}
