//! Runs a simulated node: events in virtual time, messages between mirror and stores, and the control state.
//!
//! An event carries the number of the process or connection that it belongs to, and is dropped if that has ended. Messages
//! between the mirror and one disk stay in order, in each direction. All others may overtake each other.

use std::collections::{BTreeMap, BTreeSet};

use unibody_dataplane::config::{Outcome, Proposal, VolumeConfig};
use unibody_dataplane::disk::{Completion, Io};
use unibody_dataplane::ids::{BootId, DiskUuid, PowerId};
use unibody_dataplane::mirror::{self, Mirror, RequestId, VolumeDisk};
use unibody_dataplane::replica::{Header, Reply, Request};
use unibody_dataplane::store::{self, Position, Store, Tag};
use unibody_state::{Applied, Command, FORMAT, NodeId, State, planner};

use super::event::Event;
use super::snapshots::{Snapshots, VIEWER};
use super::work::Guest;
use super::{Node, World};
use crate::checker::Checker;
use crate::sim::common::disk::{Mishap, VirtualDisk};
use crate::sim::common::events::{Events, Timeline};
use crate::sim::common::load::Load;
use crate::sim::common::profile::{Damage, Profile};
use crate::sim::common::random::Random;
use crate::sim::common::run::{Checked, Stats, note};
use crate::sim::common::trace::{brief, brief_io, brief_request, digest, mix};

/// The volume's name.
pub(super) const NAME: &str = "v";

impl Timeline for World {
    fn now(&self) -> u64 {
        self.now
    }

    fn step(&mut self) -> Checked {
        let (time, event) = self.events.pop().ok_or("no event is left")?;
        self.now = time;
        self.stats.events += 1;
        self.follow_state();
        match event.base() {
            Some(base) => self.as_base(base, |world| world.handle(event)),
            None => self.handle(event),
        }
    }
}

impl World {
    /// A world before its first event.
    pub(super) fn new(profile: Profile, trace: bool) -> Self {
        let mut random = Random::new(profile.seed);
        let mut control = State::default();
        control
            .apply(&Command::UseFormat { format: FORMAT })
            .expect("the state should accept its newest format");
        let mut nodes = Vec::new();
        for _ in 0..profile.disks {
            nodes.push(Self::fresh_node(&profile, &mut random, &mut control));
        }
        let size = u64::from(profile.chunks()) * unibody_dataplane::ids::CHUNK;
        let chunks = planner::plan_chunks(&control, profile.chunks(), profile.mirror)
            .expect("too few disks for a plan");
        control
            .apply(&Command::CreateVolume {
                name: NAME.into(),
                size,
                mirror: profile.mirror,
                stripe_unit: profile.unit,
                stripe_width: profile.width,
                read_only: false,
                instance: 1,
                chunks,
            })
            .expect("the state should accept the volume");
        let victim = random.below(profile.disks) as usize;
        let load = Load::new(&profile, size, &mut random);
        World {
            random,
            profile,
            now: 0,
            clock: 1,
            events: Events::new(),
            hash: 1,
            trace,
            control,
            backups: None,
            nodes,
            name: NAME.into(),
            mirror: None,
            snapshots: Snapshots::default(),
            newest_stripes: BTreeMap::new(),
            owner: 0,
            tag: 0,
            load,
            guest: Guest::default(),
            checker: Checker::default(),
            faulty: true,
            power_was_lost: false,
            record_at: 0,
            attached: false,
            failed: false,
            restarting: 0,
            has_made_room: false,
            rests: None,
            oracle_reply: None,
            victim,
            expects_divergence: false,
            weak: 0,
            met: BTreeSet::new(),
            points: 0,
            crash: None,
            stats: Stats::default(),
        }
    }

    pub(super) fn fresh_node(profile: &Profile, random: &mut Random, control: &mut State) -> Node {
        let uuid = DiskUuid(random.name());
        let mut disk = VirtualDisk::new(profile.disk_bytes, profile.volatile);
        if profile.has_junk() {
            disk.litter();
        }
        disk.format(uuid, profile.journal_bytes);
        let command = Command::AddDisk {
            disk: uuid,
            node: NodeId::LOCAL,
            domain: format!("{uuid}"),
            bytes: profile.disk_bytes,
        };
        control.apply(&command).expect("the state should accept the disk");
        Node {
            disk,
            uuid,
            power: PowerId(random.name()),
            store: None,
            boot: 0,
            line: 0,
            up: false,
            cut: false,
            stuck: false,
            gone: false,
            rotten: 0,
            worn_out: false,
            tags: BTreeMap::new(),
            reads: BTreeMap::new(),
            last_in: 0,
            last_out: 0,
            batched: false,
            failed: false,
            position: Position::default(),
            image: None,
            replaced: false,
            older: None,
        }
    }

    pub(super) fn count(&mut self, event: &'static str) {
        *self.stats.seen.entry(event).or_default() += 1;
    }

    pub(super) fn add(&mut self, event: &'static str, n: u64) {
        *self.stats.seen.entry(event).or_default() += n;
    }

    pub(super) fn mark(&mut self, words: &[u64]) {
        self.hash = mix(self.hash, words);
    }

    pub(super) fn at(&mut self, time: u64, event: Event) {
        self.events.add(time, event);
    }

    pub(super) fn after(&mut self, delay: u64, event: Event) {
        self.at(self.now + delay, event);
    }

    pub(super) fn message_delay(&mut self) -> u64 {
        let (least, spread) = self.profile.message;
        least + self.random.below(spread)
    }

    pub(super) fn config(&self) -> VolumeConfig {
        self.control.volumes[&self.name].to_config()
    }

    fn handle(&mut self, event: Event) -> Checked {
        match event {
            Event::Deliver {
                node,
                boot,
                line,
                owner,
                id,
                header,
                request,
            } => {
                let entry = &mut self.nodes[node];
                if entry.boot != boot || entry.line != line || entry.cut || owner != self.owner {
                    return Ok(());
                }
                self.tag += 1;
                let tag = self.tag;
                entry.tags.insert(tag, (owner, id));
                if let Request::Read { span, raw: false, .. } = &request
                    && !self.faulty
                    && self.profile.snapshots == 0
                    && !unibody_dataplane::code::is_column(span.chunk.key.layer)
                {
                    entry.reads.insert(tag, *span);
                }
                self.mark(&[1, self.now, node as u64, u64::from(id.0)]);
                self.store(node, |store, out| store.submit(Tag(tag), header, request, out))
            }
            Event::Batch { node, boot } => {
                if self.nodes[node].boot == boot {
                    self.store(node, |store, out| store.flush_batch(out))?;
                    self.nodes[node].batched = false;
                }
                Ok(())
            }
            Event::Done { node, boot, serial } => self.io_done(node, boot, serial),
            Event::Answer {
                node,
                line,
                owner,
                id,
                reply,
            } => {
                if self.nodes[node].line != line || owner != self.owner {
                    return Ok(());
                }
                note!(self, "answer {node} {id:?} {}", brief(&reply));
                self.mark(&[3, self.now, node as u64, u64::from(id.0), digest(&reply)]);
                self.mirror(|mirror, out| mirror.replied(id, reply, out))
            }
            Event::Decide { name, .. } if name != self.name => Ok(()),
            Event::Decide {
                owner,
                name,
                proposal,
            } => self.decide(owner, name, proposal),
            Event::Decided { owner, outcome } => {
                if owner != self.owner {
                    return Ok(());
                }
                self.mirror(|mirror, out| mirror.decided(outcome, out))
            }
            Event::Merged {
                owner,
                op,
                head,
                tail,
            } => {
                if owner != self.owner {
                    return Ok(());
                }
                self.merge(op, head, tail)
            }
            Event::Tick => self.tick(),
            Event::Snapshots => self.operate(),
            Event::OpenDoor {
                owner,
                version,
                clock,
            } if owner == self.owner => self.open_door(version, clock),
            Event::OpenDoor { .. } => Ok(()),
            Event::Commit { owner, cut } => self.commit(owner, *cut),
            Event::Reconfigure { owner } if owner == self.owner => self.reconfigure(),
            Event::Reconfigure { .. } => Ok(()),
            Event::Submit { slot, life } => self.submit(slot, life),
            Event::Open { node, boot } => self.open(node, boot),
            Event::Reach { node, line } => self.reach(node, line),
            Event::Start { owner } => self.start(owner),
            Event::Renew { owner } => self.renew(owner),
            Event::Fault => self.fault(),
            Event::AimedFault if self.faulty => self.draw_faults(3_000),
            Event::AimedFault => Ok(()),
            Event::Abandon { node, line } if self.nodes[node].line == line => self.lose_disk(node, false),
            Event::Abandon { .. } => Ok(()),
            Event::SourceLost { disk, power } => self.source_lost(disk, power),
            Event::Restart { owner, attempts } => self.continue_restart(owner, attempts),
        }
    }

    /// Commits a proposal, and sends its outcome to the owner.
    fn decide(&mut self, owner: u64, name: String, proposal: Proposal) -> Checked {
        // The owner may have ended. Its proposal is still committed if there is no new owner.
        let command = Command::Propose { name, proposal };
        let before = self.config();
        let Ok(Applied::Outcome(outcome)) = self.control.apply(&command) else {
            return Err("a proposal was refused".into());
        };
        let kind = match outcome {
            Outcome::Committed(_) => 1,
            Outcome::Moved(_) => 2,
            Outcome::Fenced => 3,
        };
        note!(self, "decided {kind} {command:?}");
        self.mark(&[4, self.now, owner, kind]);
        self.may_lose_source(&before, &command);
        if before.code.columns != self.config().code.columns {
            self.aim_fault(6);
        }
        let delay = self.message_delay() * 3;
        self.after(delay, Event::Decided { owner, outcome });
        Ok(())
    }

    fn tick(&mut self) -> Checked {
        let now_ms = self.now / 1000;
        self.stats.virtual_ms = now_ms;
        for node in 0..self.nodes.len() {
            self.store(node, |store, out| store.tick(now_ms, out))?;
        }
        self.record_if_due();
        self.for_owners(Self::tick_owner)?;
        self.agent()?;
        self.keep_columns()?;
        self.tell_bases(false)?;
        let delay = self.random.range(50_000, 100_000);
        self.after(delay, Event::Tick);
        Ok(())
    }

    fn tick_owner(&mut self) -> Checked {
        let now_ms = self.now / 1000;
        self.pace()?;
        let mut mirror = self.mirror.iter().filter(|_| !self.expects_divergence);
        mirror.try_for_each(crate::sim::common::equal::has_no_divergence)?;
        if self.rests.is_some_and(|until| now_ms < until) {
            self.count("tick skipped");
        } else {
            self.mirror(|mirror, out| mirror.tick(now_ms, out))?;
            let rests = self.mirror.as_ref().and_then(Mirror::rests_until);
            self.rests = rests.filter(|&until| now_ms < until);
        }
        self.grant()
    }

    // ---- stores ----------------------------------------------------------------------------------------------------

    pub(super) fn store(
        &mut self,
        node: usize,
        f: impl FnOnce(&mut Store, &mut Vec<store::Effect>),
    ) -> Checked {
        let Some(store) = &mut self.nodes[node].store else {
            return Ok(());
        };
        let mut out = Vec::new();
        f(store, &mut out);
        let position = store.position();
        let entry = &mut self.nodes[node];
        if self.profile.record_ms == 0 {
            entry.position = entry.position.max(position);
        }
        let boot = entry.boot;
        for effect in out {
            match effect {
                store::Effect::Io { token, io } => {
                    let mishap = self.mishap(node, &io);
                    let mut delay = self.profile.latency.0 + self.random.below(self.profile.latency.1);
                    if self.faulty && self.random.one_in(self.profile.slow) {
                        delay *= 100;
                        self.count("slow I/O");
                    }
                    let serial = self.nodes[node].disk.submit(token, io, mishap, &mut self.random);
                    note!(self, "io {node} {serial} {token:x?} {} {mishap:?}", brief_io(&io));
                    self.after(delay, Event::Done { node, boot, serial });
                }
                store::Effect::Reply { tag, mut reply } => {
                    if let (Reply::Sealed(sealed), false) = (&mut reply, self.profile.tells_ages) {
                        sealed.ages.clear();
                    }
                    let entry = &mut self.nodes[node];
                    let (owner, id) = entry
                        .tags
                        .remove(&tag.0)
                        .ok_or("a store answered a request twice")?;
                    if let (Some(span), Reply::Read { bad, lost, .. }) = (entry.reads.remove(&tag.0), &reply)
                    {
                        let bad = bad & !lost;
                        let blocks = (0..16).filter(|b| bad >> b & 1 == 1);
                        let at = |b| (node, span.chunk.key.chunk, span.extent, b);
                        self.met.extend(blocks.map(at));
                    }
                    let entry = &mut self.nodes[node];
                    let line = entry.line;
                    if owner == u64::MAX {
                        self.oracle_reply = Some(reply);
                        continue;
                    }
                    if owner == VIEWER {
                        self.snapshots.answers.push((id.0, reply));
                        continue;
                    }
                    // All owners end together.
                    if entry.cut || owner as u32 != self.owner as u32 {
                        continue;
                    }
                    let time = (self.now + self.message_delay()).max(self.nodes[node].last_out + 1);
                    self.nodes[node].last_out = time;
                    self.at(
                        time,
                        Event::Answer {
                            node,
                            line,
                            owner,
                            id,
                            reply,
                        },
                    );
                }
                // The simulator ignores this, so that the next opening has to detect it.
                store::Effect::Forgot => {}
                store::Effect::Failed(failure) => {
                    note!(self, "disk {node} failed {failure:?}");
                    self.count("disk stopped after an error");
                    // The disk has returned other data than was written. That counts as a loss of writes, too.
                    self.power_was_lost |= failure == store::Failure::ReadBack;
                    self.nodes[node].failed = true;
                    let delay = self.random.range(1_000, 2_000_000);
                    self.after(delay, Event::Open { node, boot });
                }
                store::Effect::Closed => self.nodes[node].failed = true,
            }
        }
        if !self.nodes[node].batched {
            self.nodes[node].batched = true;
            self.after(1, Event::Batch { node, boot });
        }
        Ok(())
    }

    fn mishap(&mut self, node: usize, io: &Io) -> Option<Mishap> {
        if !self.faulty {
            return None;
        }
        let strays = self.profile.damage == Damage::Within && node == self.victim;
        let (profile, strays) = (self.profile, self.nodes[node].disk.area(io).filter(|_| strays));
        let (name, mishap) = profile.mishap(io, strays, &mut self.random)?;
        self.count(name);
        Some(mishap)
    }

    fn io_done(&mut self, node: usize, boot: u64, serial: u64) -> Checked {
        let entry = &mut self.nodes[node];
        if entry.boot != boot || !entry.disk.is_in_flight(serial) {
            return Ok(());
        }
        if entry.stuck {
            self.after(50_000, Event::Done { node, boot, serial });
            return Ok(());
        }
        if entry.disk.loses_writes(serial) {
            // A failed flush has the same effect as a power loss: completed writes may be gone.
            self.power_was_lost = true;
        }
        let entry = &mut self.nodes[node];
        let point = entry.disk.is_change(serial);
        let completion: Completion = entry.disk.complete(serial, &mut self.random);
        note!(self, "io done {node} {serial} {:?}", completion.result);
        self.mark(&[2, self.now, node as u64, serial, u64::from(completion.crcs[0])]);
        self.points += u64::from(point);
        if let Some(crash) = self.crash.filter(|crash| point && crash.at == self.points) {
            // The I/O has taken effect, but the store does not get the completion.
            return self.crash(crash.power, false);
        }
        self.store(node, |store, out| store.completed(&completion, out))
    }

    // ---- the mirror ------------------------------------------------------------------------------------------------

    pub(super) fn mirror(&mut self, f: impl FnOnce(&mut Mirror, &mut Vec<mirror::Effect>)) -> Checked {
        let Some(mirror) = &mut self.mirror else {
            return Ok(());
        };
        if self.rests.take().is_some() {
            mirror.woken(self.now / 1000);
        }
        let mut out = Vec::new();
        f(mirror, &mut out);
        for effect in out {
            match effect {
                mirror::Effect::Send {
                    disk,
                    id,
                    header,
                    request,
                } => self.send_request(disk, id, header, request)?,
                mirror::Effect::ZeroFill { data, len } => crate::sim::common::op::fill_zeros(data, len),
                mirror::Effect::Copy { from, to, len } => crate::sim::common::op::copy(from, to, len),
                mirror::Effect::Merge { op, head, tail } => {
                    let delay = self.message_delay();
                    let owner = self.owner;
                    self.after(
                        delay,
                        Event::Merged {
                            owner,
                            op: op.0,
                            head,
                            tail,
                        },
                    );
                }
                mirror::Effect::Done { op, result, released } => self.op_done(op.0, result, released)?,
                mirror::Effect::Release { op } => self.op_released(op.0)?,
                mirror::Effect::Propose(proposal) => {
                    let delay = self.message_delay() * 5 + self.random.below(self.profile.decision);
                    let (owner, name) = (self.owner, self.name.clone());
                    self.after(
                        delay,
                        Event::Decide {
                            owner,
                            name,
                            proposal,
                        },
                    );
                }
                mirror::Effect::Cut(version) => self.stable(version),
                mirror::Effect::Attached { .. } | mirror::Effect::Detached if self.is_base() => {}
                mirror::Effect::Attached { power_lost } => {
                    note!(self, "attached {power_lost}");
                    self.mark(&[5, self.now, u64::from(power_lost)]);
                    self.attached = true;
                    self.count("attached");
                    if power_lost && !self.only_suspects_power_loss() {
                        self.report_lost_writes("at attach")?;
                    }
                }
                mirror::Effect::Abandon { disk } => {
                    let uuid = self.mirror.as_ref().expect("a mirror should exist").disk(disk);
                    let node = self.node(uuid).ok_or("an unknown disk is abandoned")?;
                    self.count("abandoned disk");
                    let line = self.nodes[node].line;
                    // The disk is down only when its last I/O has ended.
                    let hangs = self.faulty && self.random.one_in(2);
                    let delay = if hangs { self.random.below(15_000_000) } else { 0 };
                    self.after(delay, Event::Abandon { node, line });
                }
                mirror::Effect::Damaged(_) if self.may_lose_blocks() => self.count("damage reported"),
                mirror::Effect::Damaged(damage) => return Err(format!("a false alarm: {damage:?}")),
                mirror::Effect::Fenced => return Err("fenced, although there is no other owner".into()),
                mirror::Effect::Failed => {
                    note!(self, "failed");
                    self.count("last copy lost writes");
                    self.failed = true;
                }
                mirror::Effect::NewGeneration => {
                    let (delay, owner) = (self.message_delay(), self.owner);
                    self.after(delay, Event::Renew { owner });
                }
                mirror::Effect::Detached => self.attached = false,
            }
        }
        if !self.is_base() && std::mem::take(&mut self.failed) {
            self.report_lost_writes("in service")?;
            self.crash(false, true)?;
        }
        Ok(())
    }

    /// Sends a request of the mirror to a disk, behind the earlier ones.
    fn send_request(&mut self, disk: VolumeDisk, id: RequestId, header: Header, request: Request) -> Checked {
        let uuid = self.mirror.as_ref().expect("a mirror should exist").disk(disk);
        let node = self.node(uuid).ok_or("a request to an unknown disk")?;
        if !self.nodes[node].up {
            return Err(format!("a request to a disk that is down: {request:?}"));
        }
        note!(self, "send {node} {id:?} {}", brief_request(&request));
        self.watch_coding(&request)?;
        let (boot, line, owner) = (self.nodes[node].boot, self.nodes[node].line, self.owner);
        let time = (self.now + self.message_delay()).max(self.nodes[node].last_in + 1);
        self.nodes[node].last_in = time;
        self.at(
            time,
            Event::Deliver {
                node,
                boot,
                line,
                owner,
                id,
                header,
                request,
            },
        );
        Ok(())
    }

    /// Handles the mirror's report that acknowledged writes may be lost. That is a violation unless a disk has lost power.
    pub(super) fn report_lost_writes(&mut self, when: &str) -> Checked {
        if !self.power_was_lost {
            return Err(format!(
                "acknowledged writes were reported lost {when}, although no disk lost power"
            ));
        }
        if self.profile.volatile || self.profile.flush_error != 0 {
            self.clock += 1;
            self.checker.power_lost(self.clock);
        }
        Ok(())
    }

    pub(super) fn node(&self, uuid: DiskUuid) -> Option<usize> {
        self.nodes.iter().position(|node| node.uuid == uuid)
    }

    pub(super) fn new_boot(&mut self) -> BootId {
        BootId(self.random.name())
    }
}
