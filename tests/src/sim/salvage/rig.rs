//! The real control state, planner, mirrors and stores on virtual disks. Messages take no time, and I/O ends in any order.

use std::collections::BTreeSet;

use unibody_dataplane::checksum::Crc;
use unibody_dataplane::ids::{BLOCK, BLOCKS_PER_EXTENT, BootId, DiskUuid, PowerId, Version};
use unibody_dataplane::mirror::{self, Limits, Mirror, OpError, OpId, OpKind, Phase, RequestId};
use unibody_dataplane::store::{self, OpenOptions, Store, Tag};
use unibody_state::planner::{ObservedState, evacuate};
use unibody_state::{Applied, Command, Disk, FORMAT, NodeId, State};

use crate::sim::common::buffer::Buffer;
use crate::sim::common::disk::{Image, VirtualDisk};
use crate::sim::common::op;
use crate::sim::common::pace::Pace;
use crate::sim::common::random::Random;
use crate::sim::common::run::{Stats, note};

const DISK_BYTES: u64 = 256 << 20;
const TICK_MS: u64 = 100;
/// Nothing takes longer.
const PATIENCE_MS: u64 = 300_000;
/// For how long owners wait for an old copy or column, if they do.
pub(super) const OUT_AFTER_MS: u64 = 240_000;

pub(super) fn uuid(drive: usize) -> DiskUuid {
    DiskUuid(drive as u128 + 1)
}

struct Drive {
    disk: VirtualDisk,
    store: Option<Store>,
    power: PowerId,
    out: Vec<store::Effect>,
}

/// One that has ended is kept, since disks may still use its memory.
struct Owner {
    name: String,
    mirror: Mirror,
    has_ended: bool,
    bases: Vec<(u32, u32)>,
    out: Vec<mirror::Effect>,
}

pub(super) struct Rig {
    pub(super) random: Random,
    pub(super) state: State,
    pub(super) stats: Stats,
    pub(super) trace: bool,
    /// The disks that the planner takes for lost, and those that it may not use yet.
    pub(super) lost: BTreeSet<Disk>,
    pub(super) hidden: BTreeSet<Disk>,
    /// The disks that it rebuilds early, and those of them that have returned.
    pub(super) failed: BTreeSet<Disk>,
    returned: BTreeSet<Disk>,
    pub(super) waits_for_old_copies: bool,
    pub(super) buffer: Buffer,
    pub(super) now: u64,
    pace: Pace,
    drives: Vec<Drive>,
    owners: Vec<Owner>,
    flying: Vec<(usize, u64)>,
    result: Option<Result<(), OpError>>,
    cut: Option<Version>,
}

impl Rig {
    pub(super) fn new(seed: u64, drives: usize, trace: bool) -> Self {
        let (seed, pace) = Pace::split(seed);
        let mut rig = Rig {
            pace,
            random: Random::new(seed),
            state: State::default(),
            stats: Stats::default(),
            trace,
            lost: BTreeSet::new(),
            hidden: BTreeSet::new(),
            failed: BTreeSet::new(),
            returned: BTreeSet::new(),
            waits_for_old_copies: false,
            buffer: Buffer::new(BLOCKS_PER_EXTENT),
            now: 0,
            drives: Vec::new(),
            owners: Vec::new(),
            flying: Vec::new(),
            result: None,
            cut: None,
        };
        rig.commit(Command::UseFormat { format: FORMAT });
        for n in 0..drives {
            rig.commit(Command::AddDisk {
                disk: uuid(n),
                node: NodeId::LOCAL,
                domain: n.to_string(),
                bytes: DISK_BYTES,
            });
            rig.drives.push(Drive {
                disk: blank(n),
                store: None,
                power: PowerId(rig.random.name()),
                out: Vec::new(),
            });
            rig.open(n);
        }
        rig
    }

    pub(super) fn count(&mut self, what: &'static str) {
        *self.stats.seen.entry(what).or_default() += 1;
    }

    fn apply(&mut self, command: &Command) -> Applied {
        note!(self, "{command:?}");
        let applied = self
            .state
            .apply(command)
            .unwrap_or_else(|why| panic!("{command:?}: {why}"));
        self.state.check().expect("the state should keep its invariants");
        applied
    }

    pub(super) fn commit(&mut self, command: Command) {
        self.apply(&command);
        self.reconcile();
    }

    pub(super) fn is_up(&self, disk: Disk) -> bool {
        self.drives[disk.0.0 as usize - 1].store.is_some()
    }

    pub(super) fn open(&mut self, n: usize) {
        note!(self, "disk {} is opened", n + 1);
        self.returned.extend(self.failed.take(&Disk(uuid(n))));
        let (boot, drive) = (BootId(self.random.name()), &mut self.drives[n]);
        let options = OpenOptions {
            boot,
            power: drive.power,
            cache_bytes: 256 << 10,
            upgrade: true,
            ..OpenOptions::default()
        };
        drive.store = Some(
            Store::open(&mut drive.disk, &options)
                .expect("the disk should open")
                .0,
        );
        self.reconcile();
    }

    /// Takes a disk away. Returns whether it may have torn or lost a write.
    pub(super) fn close(&mut self, n: usize) -> bool {
        note!(self, "disk {} goes", n + 1);
        let (drive, mut is_torn) = (&mut self.drives[n], self.flying.iter().any(|io| io.0 == n));
        drive.disk.kill(&mut self.random);
        if self.random.one_in(2) {
            is_torn |= drive.disk.power_loss(&mut self.random);
            drive.power = PowerId(self.random.name());
        }
        drive.store = None;
        self.flying.retain(|io| io.0 != n);
        self.owners()
            .for_each(|owner| owner.mirror.disk_down(uuid(n), &mut owner.out));
        self.pump();
        is_torn
    }

    /// Replaces a disk that is away by an image from before its first use.
    pub(super) fn empty(&mut self, n: usize) {
        self.drives[n].disk = blank(n);
    }

    /// Damages a block with this content on a disk in service. Returns its disk and its place, if there is one.
    pub(super) fn spoil(&mut self, content: u64) -> Option<(usize, u64)> {
        let bytes = content.to_le_bytes().repeat(BLOCK / 8);
        let mut places = Vec::new();
        for (n, drive) in self
            .drives
            .iter()
            .enumerate()
            .filter(|(_, drive)| drive.store.is_some())
        {
            let blocks = drive
                .disk
                .used()
                .into_iter()
                .filter(|&block| drive.disk.is_data(block));
            places.extend(
                blocks
                    .filter(|block| drive.disk.peek(block * BLOCK as u64) == bytes)
                    .map(|block| (n, block)),
            );
        }
        let (n, block) = (!places.is_empty()).then(|| self.random.pick(&places))?;
        let fault = self.drives[n].disk.decay(block, true, &mut self.random);
        note!(self, "disk {}, block {block} with {content}: {fault}", n + 1);
        Some((n, block))
    }

    /// Whether a place on a disk can be read, and has this content.
    pub(super) fn has(&self, (n, block): (usize, u64), content: u64) -> bool {
        let disk = &self.drives[n].disk;
        disk.is_readable(block) && disk.peek(block * BLOCK as u64) == content.to_le_bytes().repeat(BLOCK / 8)
    }

    pub(super) fn image(&self, n: usize) -> Image {
        self.drives[n].disk.image()
    }

    /// The number of records on a disk.
    pub(super) fn records(&self, n: usize) -> u64 {
        let stats = self.drives[n].store.as_ref().expect("the disk is up").stats();
        (stats.capacity_bytes - stats.free_bytes) / (BLOCKS_PER_EXTENT * BLOCK) as u64
    }

    /// Kills the node, and starts it again with an image in place of one disk. No position is recorded, so the image passes for it.
    pub(super) fn restart_with(&mut self, n: usize, image: &Image) {
        self.owners().for_each(|owner| owner.has_ended = true);
        self.flying.clear();
        for drive in &mut self.drives {
            drive.disk.kill(&mut self.random);
            drive.store = None;
        }
        self.drives[n].disk.become_image(image);
        (0..self.drives.len()).for_each(|n| self.open(n));
    }

    fn owners(&mut self) -> impl Iterator<Item = &mut Owner> {
        self.owners.iter_mut().filter(|owner| !owner.has_ended)
    }

    fn owner(&mut self, name: &str) -> &mut Owner {
        self.owners()
            .find(|owner| owner.name == name)
            .expect("each volume has an owner")
    }

    pub(super) fn replace_owners(&mut self) {
        self.owners().for_each(|owner| owner.has_ended = true);
        self.reconcile();
    }

    /// Does what an agent does.
    fn reconcile(&mut self) {
        for name in Vec::from_iter(self.state.volumes.keys().cloned()) {
            let generation = self.state.volumes[&name].generation;
            for owner in self.owners().filter(|owner| owner.name == name) {
                owner.has_ended =
                    owner.mirror.config().generation.0 != generation || owner.mirror.phase() == Phase::Failed;
            }
            if self.owners().all(|owner| owner.name != name) {
                self.apply(&Command::Attach {
                    name: name.clone(),
                    node: NodeId::LOCAL,
                    generation,
                });
                let mut limits = Limits {
                    cold_ms: 200,
                    ripen_ms: 200,
                    deadline_ms: self.pace.deadline_ms(),
                    compare_ms: 6 * 3_600_000,
                    ..Limits::default()
                };
                if self.waits_for_old_copies {
                    (limits.old_copy_ms, limits.away_ms) = (OUT_AFTER_MS, OUT_AFTER_MS);
                }
                let (mut mirror, mut out) = (
                    Mirror::new(self.state.volumes[&name].to_config(), limits),
                    Vec::new(),
                );
                mirror.tick(self.now, &mut out);
                mirror.attach(&mut out);
                self.owners.push(Owner {
                    name,
                    mirror,
                    has_ended: false,
                    bases: Vec::new(),
                    out,
                });
            }
        }
        for Owner {
            name,
            mirror,
            bases,
            out,
            ..
        } in self.owners.iter_mut().filter(|owner| !owner.has_ended)
        {
            let volume = &self.state.volumes[&*name];
            if volume.config > mirror.config().config {
                mirror.reconfigured(volume.to_config(), out);
            }
            if std::mem::replace(bases, self.state.base_numbers(volume)) != *bases {
                mirror.set_bases(self.state.base_configs(volume), out);
            }
            for disk in Vec::from_iter(mirror.disks()) {
                if self.drives[disk.0 as usize - 1].store.is_some() {
                    mirror.disk_up(disk, true, out);
                }
            }
        }
        self.pump();
    }

    /// Does what a leader does, and drops orphans.
    fn plan(&mut self) {
        let online = self
            .state
            .disks
            .keys()
            .copied()
            .filter(|disk| self.is_up(*disk) && !self.hidden.contains(disk));
        let observed = ObservedState {
            online: online.collect(),
            lost: self.lost.clone(),
            missing: self.failed.clone(),
            failed: self.failed.clone(),
            returned: self.returned.clone(),
            ..ObservedState::default()
        };
        let commands = evacuate::plan(&self.state, &observed);
        if commands.is_empty() {
            self.returned.clear();
        }
        commands.iter().for_each(|command| _ = self.apply(command));
        self.reconcile();
        for Drive { store, out, .. } in &mut self.drives {
            let Some(store) = store else { continue };
            for (generation, chunks) in self.state.orphans(store.uuid(), store.chunks().collect()) {
                chunks
                    .into_iter()
                    .for_each(|chunk| _ = store.drop_orphan(Tag(u64::MAX), chunk, generation, out));
            }
        }
    }

    fn carry_out(&mut self, n: usize, effect: mirror::Effect) {
        match effect {
            mirror::Effect::Send {
                disk,
                id,
                header,
                request,
            } => {
                let drive = &mut self.drives[self.owners[n].mirror.disk(disk).0 as usize - 1];
                let store = drive
                    .store
                    .as_mut()
                    .expect("no request goes to a disk that is down");
                store.submit(
                    Tag((n as u64) << 32 | u64::from(id.0)),
                    header,
                    request,
                    &mut drive.out,
                );
            }
            mirror::Effect::Propose(proposal) => {
                let name = self.owners[n].name.clone();
                if let Applied::Outcome(outcome) = self.apply(&Command::Propose { name, proposal }) {
                    let owner = &mut self.owners[n];
                    owner.mirror.decided(outcome, &mut owner.out);
                }
            }
            mirror::Effect::ZeroFill { data, len } => op::fill_zeros(data, len),
            mirror::Effect::Copy { from, to, len } => op::copy(from, to, len),
            mirror::Effect::Done { result, .. } => self.result = Some(result),
            mirror::Effect::Cut(version) => self.cut = Some(version),
            _ => {}
        }
    }

    fn pump(&mut self) {
        loop {
            while let Some(n) = self.owners.iter().position(|owner| !owner.out.is_empty()) {
                std::mem::take(&mut self.owners[n].out)
                    .into_iter()
                    .for_each(|effect| self.carry_out(n, effect));
            }
            for (n, Drive { disk, store, out, .. }) in self.drives.iter_mut().enumerate() {
                store.iter_mut().for_each(|store| store.flush_batch(out));
                for effect in out.drain(..) {
                    match effect {
                        store::Effect::Io { token, io } => self
                            .flying
                            .push((n, disk.submit(token, io, None, &mut self.random))),
                        store::Effect::Reply { tag, reply } => {
                            if let Some(owner) = self
                                .owners
                                .get_mut((tag.0 >> 32) as usize)
                                .filter(|owner| !owner.has_ended)
                            {
                                owner
                                    .mirror
                                    .replied(RequestId(tag.0 as u32), reply, &mut owner.out);
                            }
                        }
                        other => panic!("a disk without faults has {other:?}"),
                    }
                }
            }
            if self.owners.iter().all(|owner| owner.out.is_empty()) {
                return;
            }
        }
    }

    /// Ends one I/O. If there is none, time passes.
    pub(super) fn step(&mut self) {
        self.stats.events += 1;
        if self.flying.is_empty() || self.stats.events.is_multiple_of(1_000) {
            self.now += TICK_MS;
            let now = self.now;
            let grant = self.pace.grant(&mut self.random);
            for Owner { mirror, out, .. } in self.owners() {
                mirror.tick(now, out);
                grant.give(mirror, out);
            }
            for Drive { store, out, .. } in &mut self.drives {
                store.iter_mut().for_each(|store| store.tick(now, out));
            }
            self.pump();
            self.plan();
        } else {
            let (n, serial) = self
                .flying
                .swap_remove(self.random.below(self.flying.len() as u64) as usize);
            let Drive { disk, store, out, .. } = &mut self.drives[n];
            let completion = disk.complete(serial, &mut self.random);
            store
                .iter_mut()
                .for_each(|store| store.completed(&completion, out));
        }
        self.pump();
    }

    pub(super) fn until(&mut self, what: &str, mut is_done: impl FnMut(&mut Rig) -> bool) {
        let end = self.now + PATIENCE_MS;
        while !is_done(self) {
            assert!(self.now < end, "it never happens that {what}");
            self.step();
        }
    }

    pub(super) fn pass(&mut self, ms: u64) {
        let end = self.now + ms;
        self.until("time passes", |rig| rig.now >= end);
    }

    /// Carries out a request with the first pages of the buffer.
    pub(super) fn request(
        &mut self,
        name: &str,
        kind: OpKind,
        block: u64,
        count: usize,
    ) -> Result<(), OpError> {
        let crcs = Vec::from_iter(
            (0..count)
                .filter(|_| kind == OpKind::Write)
                .map(|page| Crc::U.of(self.buffer.bytes(page, 1))),
        );
        let (data, owner) = (self.buffer.payload(), self.owner(name));
        owner.mirror.submit(
            OpId(0),
            kind,
            block * BLOCK as u64,
            (count * BLOCK) as u64,
            data,
            &crcs,
            &mut owner.out,
        );
        self.stats.ops += 1;
        self.pump();
        self.until("a request ends", |rig| rig.result.is_some());
        self.result.take().expect("it has ended")
    }

    pub(super) fn cut(&mut self, name: &str) -> Version {
        self.until("the volume is served", |rig| {
            rig.owner(name).mirror.phase() == Phase::Serving
        });
        let owner = self.owner(name);
        let version = owner
            .mirror
            .cut(false, &mut owner.out)
            .expect("a volume that is served can be cut");
        self.pump();
        self.until("the cut is stable", |rig| rig.cut == Some(version));
        version
    }
}

fn blank(drive: usize) -> VirtualDisk {
    let mut disk = VirtualDisk::new(DISK_BYTES, true);
    disk.format(uuid(drive), 256 << 10);
    disk
}
