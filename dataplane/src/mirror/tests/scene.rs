//! The test fixture: a mirror with a driver that simulates its disks and the control state.

use super::super::*;
use crate::config::{Change, Proposal, Replica, ReplicaState};
use crate::geometry::Geometry;
use crate::ids::{BLOCK, BootId, CHUNK, ChunkKey, Generation, LayerId, PowerId, VolumeId};
use crate::memory::{Arena, Payload};
use crate::replica::{ChunkRef, ExtentImage, Held, Request, Sealed, Status};

const BOOT: BootId = BootId(5);

/// A volume of one chunk on two disks, attached, with nothing written.
pub(super) struct Scene {
    pub(super) mirror: Mirror,
    pub(super) config: VolumeConfig,
    pub(super) out: Vec<Effect>,
    /// Disks that answer nothing.
    pub(super) silent: Vec<VolumeDisk>,
    /// Disks that do not answer writes, flushes, digests or reads.
    pub(super) writes_lost: Vec<VolumeDisk>,
    pub(super) flushes_lost: Vec<VolumeDisk>,
    pub(super) digests_lost: Vec<VolumeDisk>,
    pub(super) reads_lost: Vec<VolumeDisk>,
    pub(super) base_reads_lost: Vec<VolumeDisk>,
    /// Disks that do not answer the copies and repairs of a resync.
    pub(super) installs_lost: Vec<VolumeDisk>,
    /// Disks that do not tell their room.
    pub(super) rooms_lost: Vec<VolumeDisk>,
    /// Disks that have no room for a write.
    pub(super) no_room: Vec<VolumeDisk>,
    /// No disk has room for another replica.
    pub(super) full: bool,
    /// The first disk cannot read the first block.
    pub(super) unreadable: bool,
    /// Blocks of the first extent that each disk cannot read until they are written.
    pub(super) bad: [u16; 3],
    /// The first disk returns corrupt data for the first block, once.
    pub(super) flicker: std::cell::Cell<bool>,
    /// The first disk has newer data in the first block than its record says, and the region in doubt.
    pub(super) torn: bool,
    /// The first disk has the region in doubt, and all its blocks match their checksums.
    pub(super) in_doubt: bool,
    /// Disks with a bad block.
    pub(super) rotten: Vec<VolumeDisk>,
    /// Regions that every disk reports as dirty.
    pub(super) dirty: u64,
    /// Each disk's record of the first extent.
    pub(super) first: [ExtentImage; 3],
    /// Stale replicas are brought up to date.
    pub(super) rebuilds: bool,
    /// Proposals stay pending until `decide` is called.
    pub(super) undecided: bool,
    pub(super) proposed: Vec<Proposal>,
    /// Number of flush requests per disk.
    pub(super) flushes: [u32; 3],
    /// Disks that a newer owner has sealed.
    pub(super) sealed_by_another: Vec<VolumeDisk>,
    /// What the first disk asks of a seal.
    pub(super) min_seal: Option<crate::store::MinSeal>,
    pub(super) done: Vec<(OpId, Result<(), OpError>, bool)>,
    pub(super) damage: Vec<Damage>,
    /// The stable version that each disk last received.
    pub(super) heard: [Version; 3],
    /// The generation that each disk is sealed with, and the newest version that it received.
    pub(super) obeys: [Generation; 3],
    pub(super) newest: [Version; 3],
    /// Requests for a new generation are ignored.
    pub(super) no_majority: bool,
    /// The first block is corrupt on the second disk. Only a verifying digest detects that.
    pub(super) rotted: bool,
    /// If set, a write from this buffer is submitted whenever a seal is in flight.
    pub(super) guest: Option<Arena>,
    /// How often each disk has lost power, and how often it was reopened without a power loss.
    pub(super) power_losses: [u128; 3],
    pub(super) openings: [u128; 3],
    /// The unanswered requests, and the number of digest requests for the first region.
    pub(super) stuck: Vec<RequestId>,
    pub(super) digests: u32,
    pub(super) column_reads: u32,
    /// The extents that the first disk has zeroed, in order.
    pub(super) zeroed: Vec<u16>,
    /// Replicas that have lost records, as (disk, chunk).
    pub(super) suspect: Vec<(VolumeDisk, u32)>,
    /// The regions given up on each disk, in any chunk.
    pub(super) given_up: [u64; 3],
    /// Disks with data that was copied to them and not flushed.
    copied: [bool; 3],
    /// On every disk, all extents of the first region after the first extent are full.
    pub(super) filled: bool,
    /// The regions with records in the map of each disk. If set, summaries are not answered.
    pub(super) maps: Option<[u64; 2]>,
    /// Answers the requests that it knows, in place of the rules above.
    pub(super) records: Option<Records>,
}

impl Scene {
    pub(super) fn new() -> Self {
        Self::with(Limits {
            io_timeout_ms: 10_000,
            ..Limits::default()
        })
    }

    pub(super) fn with(limits: Limits) -> Self {
        Self::of(limits, &[&[1, 2]])
    }

    /// A volume whose chunks lie on these disks.
    pub(super) fn of(limits: Limits, chunks: &[&[u128]]) -> Self {
        let replica = |n| Replica {
            disk: DiskUuid(n),
            state: ReplicaState::InSync,
            incarnation: 1,
            boot: BootId::default(),
            power: PowerId::default(),
            lost: false,
            past: Default::default(),
        };
        let config = VolumeConfig {
            id: VolumeId(1),
            head: LayerId(1),
            size: CHUNK * chunks.len() as u64,
            geometry: Geometry::new(256 << 10, 1).unwrap(),
            generation: Generation(1),
            config: 1,
            chunks: chunks
                .iter()
                .map(|disks| disks.iter().map(|&n| replica(n)).collect())
                .collect(),
            history: Default::default(),
            code: Default::default(),
            stamp: crate::stamp::Stamp { config: 1, digest: 1 },
            salvage: None,
        };
        let mut scene = Scene {
            mirror: Mirror::new(config.clone(), limits),
            config,
            out: Vec::new(),
            silent: Vec::new(),
            writes_lost: Vec::new(),
            flushes_lost: Vec::new(),
            digests_lost: Vec::new(),
            reads_lost: Vec::new(),
            base_reads_lost: Vec::new(),
            installs_lost: Vec::new(),
            rooms_lost: Vec::new(),
            unreadable: false,
            torn: false,
            in_doubt: false,
            bad: [0; 3],
            flicker: std::cell::Cell::new(false),
            no_room: Vec::new(),
            full: false,
            rotten: Vec::new(),
            dirty: 0,
            first: [ExtentImage::default(); 3],
            rebuilds: false,
            undecided: false,
            proposed: Vec::new(),
            flushes: [0; 3],
            sealed_by_another: Vec::new(),
            min_seal: None,
            done: Vec::new(),
            heard: [Version::ZERO; 3],
            obeys: [Generation(0); 3],
            newest: [Version::ZERO; 3],
            no_majority: false,
            rotted: false,
            damage: Vec::new(),
            guest: None,
            power_losses: [0; 3],
            openings: [0; 3],
            stuck: Vec::new(),
            digests: 0,
            column_reads: 0,
            zeroed: Vec::new(),
            suspect: Vec::new(),
            given_up: [0; 3],
            copied: [false; 3],
            filled: false,
            maps: None,
            records: None,
        };
        let disks: Vec<_> = scene.mirror.disks().collect();
        for disk in disks {
            scene.mirror.disk_up(disk, true, &mut scene.out);
        }
        scene.mirror.attach(&mut scene.out);
        scene.play();
        scene
    }

    /// Carries out the effects: disks that are not silent answer at once, proposals are committed.
    pub(super) fn play(&mut self) {
        while !self.out.is_empty() {
            // Answer seals last, to check that no request follows a seal before its reply.
            let mut seals = Vec::new();
            for effect in std::mem::take(&mut self.out) {
                match effect {
                    Effect::Send {
                        disk,
                        id,
                        header,
                        request,
                    } if !self.silent.contains(&disk) => {
                        if self.loses(disk, &request) {
                            self.stuck.push(id);
                        } else if let Some(reply) = self.answer(disk, header, request) {
                            self.mirror.replied(id, reply, &mut self.out);
                        } else {
                            seals.push((usize::from(disk.0), header.generation, id));
                        }
                    }
                    Effect::Propose(proposal) if self.undecided => self.proposed.push(proposal),
                    Effect::Propose(proposal) => {
                        self.commit(&proposal.change);
                        let outcome = Outcome::Committed(self.config.clone());
                        self.mirror.decided(outcome, &mut self.out);
                    }
                    Effect::Done { op, result, released } => self.done.push((op, result, released)),
                    Effect::Damaged(damage) => self.damage.push(damage),
                    Effect::Merge { op, head, tail } => {
                        let (head, tail) = (head.map(|_| 0), tail.map(|_| 0));
                        self.mirror.merged(op, head, tail, &mut self.out);
                    }
                    Effect::NewGeneration if !self.no_majority => {
                        self.config.generation.0 += 1;
                        self.config.config += 1;
                        self.mirror.renewed(self.config.clone(), &mut self.out);
                    }
                    _ => {}
                }
            }
            if let Some(arena) = self.guest.take_if(|_| !seals.is_empty()) {
                self.submit(20, OpKind::Write, &arena);
                self.guest = Some(arena);
                let sealing = |to: VolumeDisk| seals.iter().any(|(d, ..)| *d == usize::from(to.0));
                let early = |effect: &Effect| matches!(effect, Effect::Send { disk, .. } if sealing(*disk));
                assert!(
                    !self.out.iter().any(early),
                    "request sent to a disk before its seal was answered"
                );
            }
            for (d, generation, id) in seals {
                self.obeys[d] = generation;
                let sealed = Sealed {
                    disk: self.mirror.disk(VolumeDisk(d as u16)),
                    boot: BootId(BOOT.0 + self.power_losses[d] + self.openings[d]),
                    power: PowerId(6 + self.power_losses[d]),
                    stable: self.heard[d],
                    ages: Vec::new(),
                    chunks: self.held_by(VolumeDisk(d as u16)),
                };
                self.mirror
                    .replied(id, Reply::Sealed(Box::new(sealed)), &mut self.out);
            }
        }
    }

    /// Counts a request. Returns whether it gets stuck.
    fn loses(&mut self, disk: VolumeDisk, request: &Request) -> bool {
        let d = usize::from(disk.0);
        self.flushes[d] += u32::from(*request == Request::Flush);
        self.copied[d] &= *request != Request::Flush;
        let lost = match request {
            Request::Write { .. } | Request::Merge { .. } => &self.writes_lost,
            Request::Install { .. } => &self.installs_lost,
            Request::Room => &self.rooms_lost,
            Request::Flush => &self.flushes_lost,
            Request::Digest { .. } => &self.digests_lost,
            Request::Read { .. } if request.is_for_base() => &self.base_reads_lost,
            Request::Read { .. } => &self.reads_lost,
            _ => &Vec::new(),
        };
        self.digests += u32::from(matches!(request, Request::Digest { region: 0, .. }));
        self.column_reads += u32::from(
            matches!(request, Request::Read { span, .. } if crate::code::is_column(span.chunk.key.layer)),
        );
        lost.contains(&disk) || self.maps.is_some() && matches!(request, Request::Summary { .. })
    }

    /// The answer of a disk to a request. A seal has none yet.
    fn answer(&mut self, disk: VolumeDisk, header: Header, request: Request) -> Option<Reply> {
        let d = usize::from(disk.0);
        if let Some(records) = &mut self.records
            && let Some(reply) = records.answer(disk, &request, self.no_room.contains(&disk))
        {
            if matches!(reply, Reply::Refused(_)) {
                self.digests_lost.push(disk);
            }
            return Some(reply);
        }
        if self.no_room.contains(&disk) && matches!(request, Request::Write { .. }) {
            return Some(Reply::Refused(Status::NoSpace));
        }
        if request != Request::Seal && !request.is_for_base() {
            assert_eq!(header.generation, self.obeys[d], "wrong generation for this disk");
            self.heard[d] = header.stable;
        }
        self.note_change(d, request);
        let reply = match request {
            Request::Seal if d == 0 && self.min_seal.is_some_and(|min_seal| min_seal.refuses(&header)) => {
                Reply::Refused(Status::NoChunk)
            }
            Request::Seal => return None,
            Request::Map(_) if self.maps.is_some() => Reply::Map {
                records: self.maps.unwrap_or_default()[d],
                in_doubt: 0,
                extents: 1,
            },
            Request::Digest { chunk, region, .. } => Reply::Digest {
                in_doubt: (self.torn || self.in_doubt) && d == 0,
                given_up: self.given_up[d] >> region & 1 != 0,
                suspect: self.suspect.contains(&(disk, chunk.key.chunk)),
                extents: Box::new(self.digests(d, &request)),
                others: Default::default(),
            },
            Request::Read { .. } => Reply::Read {
                holes: u16::from(self.newest[d] == Version::ZERO && !self.rotten.contains(&disk)),
                bad: u16::from(self.rotten.contains(&disk) || self.unreadable && d == 0),
                lost: 0,
                crcs: [0; 16],
                absent: u16::from(self.config.history.has_base && !request.is_for_base()),
                crc_u: 0,
                stripe: Default::default(),
            },
            Request::CreateChunk(_) if self.full => Reply::Refused(Status::NoSpace),
            Request::Confirm if self.sealed_by_another.contains(&disk) => {
                Reply::Refused(Status::StaleGeneration)
            }
            _ => Reply::Done,
        };
        Some(reply)
    }

    /// Notes what a request changes on a disk.
    fn note_change(&mut self, d: usize, request: Request) {
        if let Request::Write { version, span, .. } = request {
            assert!(version > self.newest[d], "versions grow");
            self.newest[d] = version;
            if span.extent == 0 {
                self.first[d].version = version;
                self.first[d].valid |= span.mask();
            }
        }
        if let Request::Zero { span, .. } = request
            && d == 0
        {
            self.zeroed.push(span.extent);
        }
        if let Request::GiveUp { region, undo, .. } = request {
            assert!(
                !undo || !self.copied[d],
                "mark removed before the copy was flushed"
            );
            self.given_up[d] = self.given_up[d] & !(1 << region) | u64::from(!undo) << region;
        }
        if let Request::Install { image, write, .. } = request {
            self.unreadable &= d != 0 || write == 0;
            self.first[d] = image;
            self.copied[d] = true;
            self.bad[d] &= !write;
            self.rotted &= d != 1;
            self.torn &= d != 0;
        }
    }

    /// The replicas on a disk: those with a recorded boot, and `begins_lost` ones at any stage of initialization.
    fn held_by(&self, disk: VolumeDisk) -> Vec<Held> {
        let uuid = self.mirror.disk(disk);
        let replicas = (0..).zip(&self.config.chunks).flat_map(|(chunk, replicas)| {
            let replicas = replicas.iter();
            replicas.map(move |replica| (chunk, replica))
        });
        let held = replicas.filter(|(_, replica)| {
            replica.disk == uuid && (replica.boot != BootId::default() || replica.lost)
        });
        held.map(|(chunk, replica)| {
            let key = ChunkKey {
                volume: VolumeId(1),
                layer: LayerId(1),
                chunk,
            };
            let incarnation = replica.incarnation;
            let suspect = self.suspect.contains(&(disk, chunk));
            Held {
                chunk: ChunkRef { key, incarnation },
                doubtful: if suspect { !0 } else { self.dirty },
                suspect,
            }
        })
        .collect()
    }

    /// Commits or rejects the pending proposals.
    pub(super) fn decide(&mut self, commit: bool) {
        self.undecided = false;
        for proposal in std::mem::take(&mut self.proposed) {
            let outcome = if commit {
                self.commit(&proposal.change);
                Outcome::Committed(self.config.clone())
            } else {
                Outcome::Moved(self.config.clone())
            };
            self.mirror.decided(outcome, &mut self.out);
        }
        self.play();
    }

    pub(super) fn disk_goes(&mut self, disk: u128) {
        self.mirror.disk_down(DiskUuid(disk), &mut self.out);
        self.play();
    }

    pub(super) fn disk_comes(&mut self, disk: u128) {
        self.mirror.disk_up(DiskUuid(disk), true, &mut self.out);
        self.play();
    }

    pub(super) fn flush(&mut self, op: u32) {
        let out = &mut self.out;
        self.mirror
            .submit(OpId(op), OpKind::Flush, 0, 0, Payload::NONE, &[], out);
        self.play();
    }

    /// A volume with one completed and flushed write. The clock is at two seconds.
    pub(super) fn settled(arena: &Arena) -> Self {
        let mut scene = Scene::new();
        scene.submit(0, OpKind::Write, arena);
        scene.pass(0, 2_000);
        assert_eq!(std::mem::take(&mut scene.done), [(OpId(0), Ok(()), true)]);
        assert_eq!(scene.mirror.status().stable, Version::new(Generation(1), 1));
        scene
    }

    /// [`Scene::equal_and_rebuilding`] at six seconds, when the promotion is proposed but not decided.
    pub(super) fn promoting(arena: &Arena) -> Self {
        let mut scene = Scene::equal_and_rebuilding(arena);
        scene.undecided = true;
        scene.chunk(0).locked = 0;
        scene.mirror.touch(ChunkNo(0));
        scene.pass(5_100, 6_000);
        assert_eq!(scene.proposed.len(), 1, "the promotion should be pending");
        scene
    }

    pub(super) fn chunk(&mut self, c: u32) -> &mut crate::mirror::parts::chunk::Chunk {
        self.mirror.load(ChunkNo(c));
        &mut self.mirror.chunks[ChunkNo(c)]
    }

    /// Moves a replica of the first chunk to another disk.
    pub(super) fn replace(&mut self, replica: usize, disk: u128) {
        let replica = &mut self.config.chunks.edit(0)[replica];
        (replica.disk, replica.incarnation) = (DiskUuid(disk), 2);
    }

    pub(super) fn commit(&mut self, change: &Change) {
        self.config.config += 1;
        let (Change::MarkStale { disk, chunks, .. }
        | Change::StartRebuild { disk, chunks }
        | Change::MarkInSync { disk, chunks, .. }) = change
        else {
            unreachable!("the volume has no snapshots")
        };
        for &chunk in chunks {
            let mut replicas = self.config.chunks.edit(chunk as usize);
            for replica in replicas.iter_mut().filter(|replica| replica.disk == *disk) {
                match *change {
                    Change::MarkStale { .. } => replica.state = ReplicaState::Stale,
                    Change::StartRebuild { .. } if self.rebuilds => replica.state = ReplicaState::Rebuilding,
                    Change::StartRebuild { .. }
                    | Change::Swept { .. }
                    | Change::Columns(_)
                    | Change::Lifted(_)
                    | Change::Missing(..) => {}
                    Change::MarkInSync { boot, power, .. } => {
                        (replica.state, replica.boot, replica.power) = (ReplicaState::InSync, boot, power);
                        replica.lost = false;
                    }
                }
            }
        }
    }

    /// The guest reads or writes the first block.
    pub(super) fn submit(&mut self, op: u32, kind: OpKind, arena: &Arena) {
        self.submit_at(op, kind, 0..BLOCK as u64, arena);
    }

    /// The guest reads or writes some bytes of one block.
    pub(super) fn submit_at(&mut self, op: u32, kind: OpKind, bytes: std::ops::Range<u64>, arena: &Arena) {
        let crcs: &[u32] = if kind == OpKind::Write { &[0] } else { &[] };
        let (data, len) = (arena.payload(0), bytes.end - bytes.start);
        let out = &mut self.out;
        self.mirror
            .submit(OpId(op), kind, bytes.start, len, data, crcs, out);
    }

    /// Advances the time in ticks of 100 ms, as a driver would.
    pub(super) fn pass(&mut self, from: u64, to: u64) {
        for now in (from..=to).step_by(100) {
            self.mirror.tick(now, &mut self.out);
            if self.mirror.has_due_regions() {
                self.mirror.catch_up(1, &mut self.out);
            }
            self.play();
        }
    }

    /// A volume whose second replica is rebuilding and already has all data. The sixth region is locked, which delays
    /// the promotion.
    pub(super) fn equal_and_rebuilding(arena: &Arena) -> Self {
        let mut scene = Scene::settled(arena);
        scene.rebuilds = true;
        (scene.chunk(0).locked, scene.chunk(0).check) = (1 << 5, 1 << 5);
        scene.disk_goes(2);
        scene.first[1] = Default::default();
        scene.disk_comes(2);
        scene.pass(2_100, 5_000);
        assert_eq!(scene.first[0], scene.first[1]);
        let made = scene.chunk(0).replicas.iter().find(|replica| replica.active);
        assert_eq!(made.map(|replica| replica.clean), Some(!(1 << 5)));
        scene
    }
}

/// The records of the first region of each chunk, by disk, chunk, epoch and extent. All their data is zeros.
#[derive(Default)]
pub(super) struct Records(pub(super) std::collections::BTreeMap<(u16, ChunkKey, Version, u16), ExtentImage>);

impl Records {
    fn answer(&mut self, VolumeDisk(disk): VolumeDisk, request: &Request, is_full: bool) -> Option<Reply> {
        let image = |key, epoch, extent| {
            self.0
                .get(&(disk, key, epoch, extent))
                .copied()
                .unwrap_or_default()
        };
        Some(match *request {
            Request::Map(_) => Reply::Map {
                records: 1,
                in_doubt: 0,
                extents: 0,
            },
            Request::Room | Request::Space => Reply::Room {
                free: 1000,
                slots: 1000,
                records: [0; 3],
            },
            Request::Digest {
                chunk,
                region: 0,
                epoch,
                ..
            } => {
                let lower = self
                    .0
                    .keys()
                    .filter(|at| (at.0, at.1) == (disk, chunk.key) && at.2 < epoch);
                let others = crate::replica::Others {
                    next: lower.map(|at| at.2).max().unwrap_or_default(),
                    merge_max: 15,
                    ..Default::default()
                };
                let digest = |extent| crate::replica::ExtentDigest {
                    image: image(chunk.key, epoch, extent as u16),
                    ..Default::default()
                };
                Reply::Digest {
                    in_doubt: false,
                    given_up: false,
                    suspect: false,
                    extents: Box::new(std::array::from_fn(digest)),
                    others,
                }
            }
            Request::Read { span, .. } => {
                let exists = self
                    .0
                    .keys()
                    .any(|at| (at.0, at.1, at.3) == (disk, span.chunk.key, span.extent));
                let absent = if exists { 0 } else { span.mask() };
                Reply::Read {
                    holes: absent,
                    bad: 0,
                    lost: 0,
                    crcs: [0; 16],
                    absent,
                    crc_u: 0,
                    stripe: image(span.chunk.key, Version::ZERO, span.extent).version,
                }
            }
            Request::Merge {
                chunk,
                extent,
                epoch,
                older,
                image,
                ..
            } => {
                self.0.insert((disk, chunk.key, epoch, extent), image);
                self.0.remove(&(disk, chunk.key, older, extent));
                Reply::Done
            }
            Request::Install { .. } if is_full => Reply::Refused(Status::NoSpace),
            Request::Install {
                chunk,
                extent,
                epoch,
                image,
                ..
            } => {
                self.0.insert((disk, chunk.key, epoch, extent), image);
                Reply::Done
            }
            _ => return None,
        })
    }
}
