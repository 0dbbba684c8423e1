//! The events of the rig: it does what reactors, links, agents and the leader do.

use std::cmp::Ordering;
use std::sync::Arc;

use unibody_dataplane::disk::Completion;
use unibody_dataplane::ids::{BLOCK, VolumeIndex};
use unibody_dataplane::mirror::{self, Mirror, RequestId};
use unibody_dataplane::pace::{self, Facts};
use unibody_dataplane::replica::{Header, Reply, Request};
use unibody_dataplane::store::{self, Store, Tag};
use unibody_dataplane::wire::frame::{HEAD, META_MAX};
use unibody_dataplane::wire::message::{encode_reply, encode_request};
use unibody_state::planner::evacuate;
use unibody_state::{Applied, Command};

use super::{Rig, drive_of};

pub(super) const TICK_US: u64 = 50_000;
/// The leader plans, and nodes that copy ask the others for their counts, so often.
const ROUND_US: u64 = 200_000;
const COMMIT_US: u64 = 5_000;
const LINK_US: u64 = 25;
/// Most messages that a link passes on together: those of a region.
const BATCH_MAX: usize = 16;

/// A request or a reply, with its volume and its drive.
pub(super) enum Message {
    Request(usize, usize, RequestId, Header, Request),
    Reply(usize, RequestId, Reply),
}

pub(super) enum Event {
    Tick(usize),
    Round,
    /// One operation of a device has ended.
    Completed(usize, Vec<Completion>),
    /// The first of so many bytes reaches the link of this node.
    Sent(usize, u64, Vec<Message>),
    Arrived(Vec<Message>),
    /// The entry of a node is committed.
    Committed(usize, Vec<(usize, Command)>),
    Guest(usize),
}

/// An event, by its time and its order of arrival. The earliest is the greatest.
pub(super) struct Timed((u64, u64), Event);

impl Ord for Timed {
    fn cmp(&self, other: &Self) -> Ordering {
        other.0.cmp(&self.0)
    }
}

impl PartialOrd for Timed {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Timed {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Eq for Timed {}

impl Message {
    /// The length of its frame.
    fn bytes(&self) -> u64 {
        let body = match self {
            Message::Request(.., header, request) => {
                encode_request(header, request, &mut [0; META_MAX]).map(|(head, ..)| head.body)
            }
            // The devices have no bad blocks, and each block that was read has a checksum.
            Message::Reply(.., Reply::Read { crcs, holes, .. }) => {
                let present = (0..)
                    .zip(crcs)
                    .filter(|&(b, &crc)| crc != 0 && holes >> b & 1 == 0);
                Some(present.count() as u32 * (BLOCK as u32 + 4))
            }
            Message::Reply(.., reply) => encode_reply(reply, None, 0, &mut Vec::new()).map(|head| head.body),
        };
        HEAD as u64 + u64::from(body.expect("the message should fit into a frame"))
    }
}

/// The volumes of one reactor.
struct Of<'a>(&'a mut Rig, usize);

impl pace::Volumes for Of<'_> {
    fn awake(&self) -> &[VolumeIndex] {
        &self.0.reactors[self.1].awake
    }

    fn mirror(&mut self, index: VolumeIndex) -> Option<&mut Mirror> {
        Some(&mut self.0.volumes[usize::from(index.0)].mirror)
    }

    fn call(&mut self, index: VolumeIndex, call: impl FnOnce(&mut Mirror, &mut Vec<mirror::Effect>)) {
        self.0.with_mirror(index.0.into(), call);
    }
}

impl Rig {
    pub(super) fn after(&mut self, us: u64, event: Event) {
        self.arrivals += 1;
        self.events.push(Timed((self.now + us, self.arrivals), event));
    }

    /// Lets so many milliseconds pass.
    pub fn pass(&mut self, ms: u64) {
        let end = self.now + ms * 1_000;
        while self.now < end {
            self.step();
        }
    }

    /// Handles the next event. All that happens at one time is one turn of a reactor: it shares journal blocks and batches of frames,
    /// and its adjacent I/Os are joined.
    pub(super) fn step(&mut self) {
        if self.events.peek().is_some_and(|next| next.0.0 > self.now) {
            self.end_turn();
        }
        let Timed((now, _), event) = self.events.pop().expect("there is always a tick");
        self.now = now;
        match event {
            Event::Tick(reactor) => self.tick(reactor),
            Event::Round => self.round(),
            Event::Completed(drive, all) => self.with_store(drive, |store, out| {
                all.iter().for_each(|one| store.completed(one, out))
            }),
            Event::Sent(to, bytes, messages) => {
                let (_, end) = self.occupy(to, false, bytes);
                self.after(end, Event::Arrived(messages));
            }
            Event::Arrived(messages) => messages.into_iter().for_each(|message| self.deliver(message)),
            Event::Committed(node, proposals) => self.committed(node, proposals),
            Event::Guest(guest) => self.guest_asks(guest),
        }
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Request(volume, drive, id, header, request) => {
                let tag = Tag((volume as u64) << 32 | u64::from(id.0));
                self.with_store(drive, |store, out| store.submit(tag, header, request, out));
            }
            Message::Reply(volume, id, reply) => {
                self.with_mirror(volume, |mirror, out| mirror.replied(id, reply, out))
            }
        }
    }

    fn end_turn(&mut self) {
        while let Some(&drive) = self.touched.last() {
            self.with_store(drive, Store::flush_batch);
            self.touched.pop();
            let mut runs: Vec<(u64, Vec<Completion>)> = Vec::new();
            for (token, io) in std::mem::take(&mut self.drives[drive].queued) {
                let device = &mut self.drives[drive].device;
                let operations = device.counts.operations();
                let (end, completion) = device.run(self.now, token, io);
                match runs
                    .last_mut()
                    .filter(|_| device.counts.operations() == operations)
                {
                    Some(run) => (run.0, _) = (run.0.max(end), run.1.push(completion)),
                    None => runs.push((end, vec![completion])),
                }
            }
            for (end, run) in runs {
                self.after(end - self.now, Event::Completed(drive, run));
            }
        }
        for ((from, to), mut messages) in std::mem::take(&mut self.outbox) {
            if from == to || !self.is_timed {
                self.after(0, Event::Arrived(messages));
                continue;
            }
            while !messages.is_empty() {
                let batch: Vec<_> = messages.drain(..messages.len().min(BATCH_MAX)).collect();
                let bytes = batch.iter().map(Message::bytes).sum();
                self.totals.sent += bytes;
                let (start, _) = self.occupy(from, true, bytes);
                self.after(start + LINK_US, Event::Sent(to, bytes, batch));
            }
        }
    }

    pub(super) fn owner_of(&self, volume: usize) -> usize {
        self.volumes[volume].reactor % self.hardware.nodes
    }

    /// Queues bytes on one direction of a node's link. Returns the time until they begin to pass, and until they have passed.
    fn occupy(&mut self, node: usize, sends: bool, bytes: u64) -> (u64, u64) {
        let node = &mut self.nodes[node];
        let free = if sends {
            &mut node.sends
        } else {
            &mut node.receives
        };
        let start = (*free).max(self.now * 1_000);
        *free = start + bytes * 1_000_000_000 / self.hardware.link;
        (start / 1_000 - self.now, *free / 1_000 - self.now)
    }

    fn send(&mut self, way: (usize, usize), message: Message) {
        self.outbox.entry(way).or_default().push(message);
    }

    fn with_store(&mut self, drive: usize, call: impl FnOnce(&mut Store, &mut Vec<store::Effect>)) {
        let (Some(store), mut out) = (&mut self.drives[drive].store, Vec::new()) else {
            return;
        };
        call(store, &mut out);
        if !self.touched.contains(&drive) {
            self.touched.push(drive);
        }
        for effect in out {
            match effect {
                store::Effect::Io { token, io } => self.drives[drive].queued.push((token, io)),
                store::Effect::Reply { tag, reply } => {
                    let (volume, id) = ((tag.0 >> 32) as usize, RequestId(tag.0 as u32));
                    let way = (self.node_of(drive), self.owner_of(volume));
                    self.send(way, Message::Reply(volume, id, reply));
                }
                other => unreachable!("a disk without faults has {other:?}"),
            }
        }
    }

    pub(super) fn with_mirror(
        &mut self,
        volume: usize,
        call: impl FnOnce(&mut Mirror, &mut Vec<mirror::Effect>),
    ) {
        let (entry, mut out) = (&mut self.volumes[volume], Vec::new());
        if entry.sleeps_until.take().is_some() {
            entry.mirror.woken(self.now / 1_000);
            self.reactors[entry.reactor]
                .awake
                .push(VolumeIndex(volume as u16));
        }
        call(&mut entry.mirror, &mut out);
        let node = self.owner_of(volume);
        for effect in out {
            match effect {
                mirror::Effect::Send {
                    disk,
                    id,
                    header,
                    request,
                } => {
                    let drive = drive_of(self.volumes[volume].mirror.disk(disk));
                    self.totals.digests += u64::from(matches!(request, Request::Digest { .. }));
                    let way = (node, self.node_of(drive));
                    self.send(way, Message::Request(volume, drive, id, header, request));
                }
                mirror::Effect::Done { op, result, .. } => {
                    result.expect("no request should fail");
                    self.answered(volume, op);
                }
                mirror::Effect::Propose(proposal) => {
                    let name = self.volumes[volume].name.clone();
                    self.nodes[node]
                        .proposals
                        .push((volume, Command::Propose { name, proposal }));
                    self.propose(node);
                }
                mirror::Effect::Abandon { .. } => self.totals.abandoned += 1,
                _ => {}
            }
        }
    }

    /// Tells a volume of the disks that have come into its table.
    pub(super) fn connect(&mut self, volume: usize) {
        let entry = &mut self.volumes[volume];
        let fresh: Vec<_> = entry.mirror.disks().skip(entry.connected).collect();
        entry.connected += fresh.len();
        for uuid in fresh {
            if self.drives[drive_of(uuid)].store.is_some() {
                let is_near = self.node_of(drive_of(uuid)) == self.owner_of(volume);
                self.with_mirror(volume, |mirror, out| mirror.disk_up(uuid, is_near, out));
            }
        }
    }

    fn propose(&mut self, node: usize) {
        let entry = &mut self.nodes[node];
        if !entry.is_proposing && !entry.proposals.is_empty() {
            let proposals = std::mem::take(&mut entry.proposals);
            entry.is_proposing = true;
            self.after(
                if self.is_timed { COMMIT_US } else { 1 },
                Event::Committed(node, proposals),
            );
        }
    }

    fn committed(&mut self, node: usize, proposals: Vec<(usize, Command)>) {
        self.totals.commits += 1;
        for (volume, command) in proposals {
            let Ok(Applied::Outcome(outcome)) = self.state.apply(&command) else {
                unreachable!("a proposal has an outcome")
            };
            self.with_mirror(volume, |mirror, out| mirror.decided(outcome, out));
            self.connect(volume);
            self.tell_clones(volume);
        }
        self.nodes[node].is_proposing = false;
        self.propose(node);
    }

    /// Commits commands of the leader or of an operator as one entry, and has the owners follow.
    pub(super) fn order(&mut self, commands: &[Command]) {
        let before = self.state.volumes.clone();
        self.totals.commits += 1;
        commands.iter().for_each(|command| self.commit(command));
        for volume in 0..self.volumes.len() {
            let name = &self.volumes[volume].name;
            if !Arc::ptr_eq(&before[name], &self.state.volumes[name]) {
                let config = self.state.volumes[name].to_config();
                self.with_mirror(volume, |mirror, out| mirror.reconfigured(config, out));
                self.connect(volume);
                self.tell_clones(volume);
            }
        }
    }

    fn tick(&mut self, reactor: usize) {
        let (now, reactors) = (self.now / 1_000, self.reactors.len());
        let own = (reactor..self.drives.len()).step_by(reactors);
        for drive in own.clone() {
            self.with_store(drive, |store, out| store.tick(now, out));
        }
        for volume in self.reactors[reactor].volumes.clone() {
            if self.volumes[volume].sleeps_until.is_none_or(|until| until <= now) {
                self.with_mirror(volume, |mirror, out| mirror.tick(now, out));
                let entry = &mut self.volumes[volume];
                entry.sleeps_until = entry.mirror.rests_until().filter(|&until| until > now);
            }
        }
        let (entry, volumes) = (&mut self.reactors[reactor], &self.volumes);
        (entry.awake).retain(|index| volumes[usize::from(index.0)].sleeps_until.is_none());
        let facts = Facts {
            now,
            second: now / 1_000 % 60,
            counts: std::mem::take(&mut entry.counts),
            own_disks: own.count() as u16,
            disks: self.drives.len() as u16,
        };
        let (node, mut pacing) = (reactor % self.hardware.nodes, std::mem::take(&mut entry.pacing));
        let pressure = std::mem::take(&mut self.nodes[node].pressure);
        pacing.tick(&pressure, facts, &mut Of(self, reactor));
        (self.nodes[node].pressure, self.reactors[reactor].pacing) = (pressure, pacing);
        self.after(TICK_US, Event::Tick(reactor));
    }

    fn round(&mut self) {
        for asker in 0..self.nodes.len() {
            let copies = self.nodes[asker].pressure.copies_here();
            if std::mem::replace(&mut self.nodes[asker].copies, copies) == copies {
                self.nodes[asker].heard.clear();
                continue;
            }
            for other in (0..self.nodes.len()).filter(|&other| other != asker) {
                let counts = self.nodes[other].pressure.report();
                let node = &mut self.nodes[asker];
                let before = node.heard.insert(other, counts).unwrap_or(counts);
                node.pressure.add_remote(counts.since(before));
            }
        }
        self.lead();
        self.after(ROUND_US, Event::Round);
    }

    /// Plans and commits what the leader would.
    pub(super) fn lead(&mut self) {
        while let commands @ [_, ..] = &evacuate::plan(&self.state, &self.observed)[..] {
            self.order(commands);
        }
    }
}
