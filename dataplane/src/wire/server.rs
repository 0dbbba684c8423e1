//! The replica's end of a link. It turns the requests of one peer reactor into jobs for the disks, and sends the
//! replies. Sans-I/O.
//!
//! Each received request holds a slot with one extent of memory until its reply is sent. The peer never has more
//! requests in flight than it has credits, and there are more slots than credits, so the server never has to stop
//! reading.
//!
//! A link has one connection (session) at a time. When a session ends, jobs that the disks already have keep running,
//! waiting requests are dropped, and replies are discarded. A request of the next session waits until all jobs of
//! earlier sessions on the same disk have ended, so that a delayed old write cannot overwrite a newer one. Until then,
//! the slots of the old jobs are not granted as credits.
//!
//! Invariants:
//! * A job refers to its slot's memory until [`Server::answered`]. The memory is neither reused nor freed before that.
//! * Blocks are checked against the checksums they came with before a job exists.
//! * Bad input from a peer at worst ends its connection or gets its request refused. Both are counted.
//!
//! Deliberately absent: sockets, knowledge of stores, and deduplication. A resent request is executed again, which is
//! harmless because requests are idempotent (see a replica's obligations, and `dataplane/tests/wire_replay.rs`).

use std::collections::VecDeque;
use std::mem::ManuallyDrop;

use super::LinkCounts;
use super::frame::{DIGEST, FrameError, Head, Kind, META_MAX};
use super::handshake::SessionKey;
use super::message::{Notice, decode_request, encode_reply};
use super::run;
use super::stream::{Batch, FRAMES_MAX, Incoming, Part};
use crate::checksum;
use crate::geometry::RUN_EXTENTS;
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, BootId, DISKS_MAX, DiskUuid, PowerId, mask_runs};
use crate::memory::{Arena, Payload};
use crate::replica::{Header, Reply, Request, Span, Status, is_scattered};

/// Maximum number of requests that a peer reactor may have in flight on one link.
pub const CREDITS: usize = 256;
/// Maximum requests in flight on all lanes of a peer reactor together. Slots without a credit are never touched, and take no memory.
const CREDITS_OF_LANES: u16 = 512;
/// Number of slots. The replies in a batch return their credits while they still hold slots, hence the extra ones.
const SLOTS: usize = CREDITS + FRAMES_MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Free,
    /// The request is being received, or the rest of its run.
    Coming,
    /// Waits for requests of earlier sessions to the same disk.
    Held,
    /// A disk is executing the request.
    Working,
    /// Its answer waits to be sent.
    Answered,
    /// Its answer is in the batch.
    Sending,
}

#[derive(Debug)]
struct Slot {
    state: State,
    session: u32,
    tag: u32,
    disk: u16,
    /// The disk's opening count that the request expects.
    turn: u32,
    header: Header,
    request: Request,
    reply: Option<Reply>,
}

/// A request that the driver must pass to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    /// To be returned with [`Server::answered`].
    pub slot: u16,
    /// The target disk on this node.
    pub disk: u16,
    /// The request's header.
    pub header: Header,
    /// The request. Its payload points into the slot's memory.
    pub request: Request,
}

/// A disk of this node, as it is announced to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The disk's UUID.
    pub uuid: DiskUuid,
    /// The disk's current boot.
    pub boot: BootId,
    /// The disk's current power cycle.
    pub power: PowerId,
}

/// The replica's end of a link: the request slots, and the disks that are offered to the peer.
#[derive(Debug)]
pub struct Server {
    memory: ManuallyDrop<Arena>,
    slots: Box<[Slot]>,
    free: Vec<u16>,
    batch: Batch,
    incoming: Incoming,
    open: bool,
    session: u32,
    greeted: bool,
    lanes: u16,
    /// The slot of the frame that is being received.
    coming: Option<u16>,
    /// Large writes that have arrived, and wait while the frame that is being received may continue them.
    run: Vec<u16>,
    /// Credits to be given with the next frame.
    credits: u16,
    answered: VecDeque<u16>,
    /// Slots whose answers are in the batch.
    sending: Vec<u16>,
    held: VecDeque<u16>,
    /// For each disk, the number of jobs from earlier sessions that are still running.
    old: Box<[u16; DISKS_MAX]>,
    offers: Box<[Option<Offer>; DISKS_MAX]>,
    turns: Box<[u32; DISKS_MAX]>,
    /// Disks that are to be announced to the peer.
    tell: VecDeque<u16>,
    scratch: Vec<u8>,
    counts: LinkCounts,
}

impl Server {
    /// Creates an unconnected server, and allocates all its memory up front.
    ///
    /// # Errors
    /// When the kernel has no memory.
    pub fn new() -> std::io::Result<Self> {
        let idle = || Slot {
            state: State::Free,
            session: 0,
            tag: 0,
            disk: 0,
            turn: 0,
            header: Head::new(Kind::Flush).header(),
            request: Request::Flush,
            reply: None,
        };
        Ok(Server {
            memory: ManuallyDrop::new(Arena::new(SLOTS * BLOCKS_PER_EXTENT)?),
            slots: (0..SLOTS).map(|_| idle()).collect(),
            free: (0..SLOTS as u16).rev().collect(),
            batch: Batch::new(),
            incoming: Incoming::new()?,
            open: false,
            session: 0,
            greeted: false,
            lanes: 1,
            coming: None,
            run: Vec::with_capacity(RUN_EXTENTS.into()),
            credits: 0,
            answered: VecDeque::with_capacity(SLOTS),
            sending: Vec::with_capacity(FRAMES_MAX),
            held: VecDeque::with_capacity(SLOTS),
            old: Box::new([0; DISKS_MAX]),
            offers: Box::new([None; DISKS_MAX]),
            turns: Box::new([0; DISKS_MAX]),
            tell: VecDeque::with_capacity(DISKS_MAX),
            scratch: Vec::with_capacity(META_MAX),
            counts: LinkCounts::default(),
        })
    }

    /// Counters since the server was created.
    pub fn counts(&self) -> LinkCounts {
        self.counts
    }

    /// Whether no disk is executing a request from this peer.
    pub fn quiet(&self) -> bool {
        self.slots.iter().all(|slot| slot.state != State::Working)
    }

    /// The requests that have arrived, and that their disks have not answered.
    pub fn at_disks(&self) -> usize {
        let arriving = self.run.len() + usize::from(self.coming.is_some());
        SLOTS.saturating_sub(self.free.len() + arriving + self.answered.len() + self.sending.len())
    }

    /// Offers a disk to the peer, or withdraws it if `offer` is `None`.
    pub fn offer(&mut self, disk: u16, offer: Option<Offer>) {
        let at = usize::from(disk);
        if self.offers[at].is_none() && offer.is_none() {
            return;
        }
        self.offers[at] = offer;
        if offer.is_some() {
            self.turns[at] += 1;
        }
        if self.open && !self.tell.contains(&disk) {
            self.tell.push_back(disk);
        }
    }

    /// How many lanes the peer's reactor has to this node.
    pub fn lanes(&self) -> u16 {
        self.lanes
    }

    /// Sets that number for the next connection.
    pub fn set_lanes(&mut self, lanes: u16) {
        self.lanes = lanes;
    }

    /// Starts a connection. The previous one must have ended.
    pub fn begin(&mut self, key: &SessionKey) {
        assert!(!self.open, "the previous connection should have ended");
        (self.open, self.greeted) = (true, false);
        self.session = self.session.wrapping_add(1);
        self.batch.begin(key, false);
        self.incoming.begin(key, true);
        self.tell.clear();
        for disk in 0..DISKS_MAX as u16 {
            if self.offers[usize::from(disk)].is_some() {
                self.tell.push_back(disk);
            }
        }
        let old: u16 = self.old.iter().sum();
        let share = (CREDITS_OF_LANES / self.lanes).min(CREDITS as u16);
        self.credits = share.saturating_sub(old);
        self.counts.sessions += 1;
    }

    /// Encrypts the connection that has just begun.
    pub fn encrypt(&mut self, secrets: &super::record::Secrets) {
        self.batch.encrypt(&secrets.send);
        self.incoming.decrypt(&secrets.receive);
    }

    /// Ends the connection, which must have no I/O in flight.
    pub fn end(&mut self) {
        if !std::mem::take(&mut self.open) {
            return;
        }
        self.batch.clear();
        self.coming = None;
        self.run.clear();
        self.answered.clear();
        self.sending.clear();
        self.held.clear();
        for n in 0..SLOTS {
            let slot = &mut self.slots[n];
            match slot.state {
                State::Free => {}
                State::Working => {
                    if slot.session == self.session {
                        self.old[usize::from(slot.disk)] += 1;
                    }
                }
                State::Coming | State::Held | State::Answered | State::Sending => self.give(n as u16),
            }
        }
    }

    fn give(&mut self, n: u16) {
        let slot = &mut self.slots[usize::from(n)];
        slot.state = State::Free;
        slot.reply = None;
        self.free.push(n);
    }

    /// Memory into which the driver receives.
    pub fn room(&mut self) -> (*mut u8, usize) {
        self.incoming.room()
    }

    /// Processes `bytes` newly received bytes, and appends the resulting jobs to `out`.
    ///
    /// # Errors
    /// The peer sent an invalid frame. The connection must be closed.
    pub fn received(&mut self, bytes: usize, out: &mut Vec<Job>) -> Result<(), FrameError> {
        self.counts.bytes_received += bytes as u64;
        let result = self.incoming.filled(bytes).and_then(|()| self.take_parts(out));
        if self.coming.is_none() || result.is_err() {
            self.end_run(out);
        }
        self.counts.bad_frames += u64::from(result.is_err());
        result
    }

    fn take_parts(&mut self, out: &mut Vec<Job>) -> Result<(), FrameError> {
        while let Some(part) = self.incoming.take()? {
            match part {
                Part::Head(head, _) => self.head(&head)?,
                Part::Meta => self.meta(out)?,
                Part::Block(block) => self.block(block)?,
                Part::End => self.whole(out),
            }
        }
        Ok(())
    }

    /// Validates a request's header and assigns a slot.
    fn head(&mut self, head: &Head) -> Result<(), FrameError> {
        if !head.kind.is_request() || !self.greeted || usize::from(head.disk) >= DISKS_MAX {
            return Err(FrameError::Kind);
        }
        // Slots run out only if the peer exceeds its credits.
        let n = self.free.pop().ok_or(FrameError::Value)?;
        let slot = &mut self.slots[usize::from(n)];
        (slot.state, slot.session, slot.tag, slot.disk) = (State::Coming, self.session, head.tag, head.disk);
        (slot.turn, slot.header) = (head.turn, head.header());
        self.coming = Some(n);
        Ok(())
    }

    /// Decodes the request. Its data blocks, if any, follow.
    fn meta(&mut self, out: &mut Vec<Job>) -> Result<(), FrameError> {
        let n = usize::from(self.coming.expect("a header should precede `meta`"));
        let data = self.memory.payload(n * BLOCKS_PER_EXTENT);
        self.slots[n].request = decode_request(self.incoming.head(), self.incoming.meta(), data)?;
        if let Request::Install { write, .. } = self.slots[n].request
            && is_scattered(write)
        {
            mask_runs(!write, |first, count| {
                let page = n * BLOCKS_PER_EXTENT + usize::from(first);
                self.memory.bytes_mut(page, count.into()).fill(0);
            });
        }
        if let Some(&last) = self.run.last() {
            let (before, slot) = (&self.slots[usize::from(last)], &self.slots[n]);
            if before.disk != slot.disk || !run::follows(&before.request, &slot.request) {
                self.end_run(out);
            }
        }
        Ok(())
    }

    /// Copies a data block into the slot and verifies its checksum. This is the only copy on the server's side.
    fn block(&mut self, block: u8) -> Result<(), FrameError> {
        let n = usize::from(self.coming.expect("a header should precede the data"));
        let (kind, expected) = match &self.slots[n].request {
            Request::Write { span, crcs, crc, .. } => (*crc, crcs[usize::from(span.first + block)]),
            Request::Install { image, .. } | Request::Merge { image, .. } => image.sum(block.into()),
            _ => unreachable!("only writes, installs and merges carry data"),
        };
        let data = self.memory.payload(n * BLOCKS_PER_EXTENT + usize::from(block));
        let mut crc = [0];
        // SAFETY: the receive buffer holds a whole block, and the slot has room for an extent. Nothing else uses the
        // slot's memory while its request is being received.
        unsafe { checksum::copy_out(self.incoming.block(), data, &mut crc, kind.mask()) };
        if crc[0] == expected {
            return Ok(());
        }
        // The network's checksums missed this corruption. The client resends the request on a new connection.
        self.counts.mismatches += 1;
        Err(FrameError::Data)
    }

    /// Dispatches a fully received request, unless the next one may continue it.
    fn whole(&mut self, out: &mut Vec<Job>) {
        self.counts.requests += 1;
        let n = self
            .coming
            .take()
            .expect("a header should precede the frame's end");
        if run::is_large(&self.slots[usize::from(n)].request) {
            self.run.push(n);
        } else {
            self.dispatch(n, out);
        }
    }

    fn end_run(&mut self, out: &mut Vec<Job>) {
        for at in 0..self.run.len() {
            self.dispatch(self.run[at], out);
        }
        self.run.clear();
    }

    /// Begins a request, or holds it back behind jobs of earlier sessions.
    fn dispatch(&mut self, n: u16, out: &mut Vec<Job>) {
        let slot = &mut self.slots[usize::from(n)];
        let disk = usize::from(slot.disk);
        if self.old[disk] > 0 {
            slot.state = State::Held;
            self.held.push_back(n);
        } else {
            self.work(n, out);
        }
    }

    /// Emits the request as a job, or refuses it if its disk was withdrawn or reopened.
    fn work(&mut self, n: u16, out: &mut Vec<Job>) {
        let slot = &mut self.slots[usize::from(n)];
        let disk = usize::from(slot.disk);
        if self.offers[disk].is_none() || self.turns[disk] != slot.turn {
            self.counts.refused += 1;
            slot.state = State::Answered;
            slot.reply = Some(Reply::Refused(Status::DiskFailed));
            self.answered.push_back(n);
            return;
        }
        slot.state = State::Working;
        out.push(Job {
            slot: n,
            disk: slot.disk,
            header: slot.header,
            request: slot.request,
        });
    }

    /// A job has ended: the slot's memory is not used any more. Jobs that waited for it are appended to `out`.
    pub fn answered(&mut self, n: u16, reply: Reply, out: &mut Vec<Job>) {
        let slot = &mut self.slots[usize::from(n)];
        assert_eq!(slot.state, State::Working, "a job should be answered only once");
        if self.open && slot.session == self.session {
            slot.state = State::Answered;
            slot.reply = Some(reply);
            self.answered.push_back(n);
            return;
        }
        let disk = slot.disk;
        // `end` has counted this job in `old`, even if no new connection is open yet.
        self.old[usize::from(disk)] -= 1;
        self.give(n);
        self.counts.late += 1;
        if !self.open {
            return;
        }
        self.credits += 1;
        if self.old[usize::from(disk)] == 0 {
            for _ in 0..self.held.len() {
                let n = self.held.pop_front().expect("the loop is bounded by the length");
                if self.slots[usize::from(n)].disk == disk {
                    self.work(n, out);
                } else {
                    self.held.push_back(n);
                }
            }
        }
    }

    /// Whether a batch still has unsent bytes.
    pub fn owes(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Returns the unfinished batch or builds a new one; `None` if there is nothing to send. The driver sends all or
    /// part of it, and must call [`Server::sent`] before calling this again.
    pub fn gather(&mut self) -> Option<&mut Batch> {
        if !self.open {
            return None;
        }
        if !self.batch.is_empty() {
            return Some(&mut self.batch);
        }
        while self.batch.has_room() {
            let Some(disk) = self.tell.pop_front() else { break };
            self.announce(disk);
        }
        if !self.greeted && self.tell.is_empty() && self.batch.has_room() {
            self.greeted = true;
            self.push_credits(Kind::Welcome);
        }
        while self.batch.has_room() {
            let Some(n) = self.answered.pop_front() else { break };
            self.push_answer(n);
        }
        if self.greeted && self.credits > 0 && self.batch.has_room() {
            self.push_credits(Kind::Credits);
        }
        (!self.batch.is_empty()).then_some(&mut self.batch)
    }

    fn announce(&mut self, disk: u16) {
        let at = usize::from(disk);
        let offer = self.offers[at];
        let known = offer.unwrap_or(Offer {
            uuid: DiskUuid(0),
            boot: BootId::default(),
            power: PowerId::default(),
        });
        let notice = Notice {
            disk,
            turn: self.turns[at],
            up: offer.is_some(),
            uuid: known.uuid,
            boot: known.boot,
            power: known.power,
        };
        let mut meta = [0; META_MAX];
        let (head, len) = notice.encode(&mut meta);
        // SAFETY: the frame has no payload.
        unsafe { self.batch.push(&head, &meta[..len], (Payload::NONE, 0)) };
    }

    fn push_credits(&mut self, kind: Kind) {
        let mut head = Head::new(kind);
        if kind == Kind::Welcome {
            head.disk = self.lanes;
        }
        head.credits = std::mem::take(&mut self.credits);
        // SAFETY: the frame has no payload.
        unsafe { self.batch.push(&head, &[], (Payload::NONE, 0)) };
    }

    fn push_answer(&mut self, n: u16) {
        let memory = self.memory.payload(usize::from(n) * BLOCKS_PER_EXTENT);
        let slot = &mut self.slots[usize::from(n)];
        let reply = slot.reply.take().expect("an answered slot should hold a reply");
        let (span, present) = match (&slot.request, &reply) {
            (Request::Read { span, raw, data, .. }, Reply::Read { .. }) => {
                (Some(*span), present(span, *raw, *data, &reply))
            }
            _ => (None, 0),
        };
        let (mut head, reply) = match encode_reply(&reply, span.as_ref(), present, &mut self.scratch) {
            Some(head) => (head, reply),
            None => {
                // The reply is too long for a frame.
                self.counts.refused += 1;
                let refusal = Reply::Refused(Status::Invalid);
                let head = encode_reply(&refusal, None, 0, &mut self.scratch).expect("a refusal is short");
                (head, refusal)
            }
        };
        head.tag = slot.tag;
        head.credits = 1 + std::mem::take(&mut self.credits);
        let data = if matches!(reply, Reply::Read { .. }) {
            present
        } else {
            0
        };
        slot.state = State::Sending;
        self.sending.push(n);
        // SAFETY: the slot has room for an extent and is left alone until the batch was sent.
        unsafe { self.batch.push(&head, &self.scratch, (memory, data)) };
        // Seal replies grow with the disk's size but are rare, so do not keep their memory.
        self.scratch.clear();
        self.scratch.shrink_to(2 * DIGEST);
    }

    /// Records that `bytes` more of the batch were sent. Returns true if the batch is complete.
    pub fn sent(&mut self, bytes: usize) -> bool {
        self.counts.bytes_sent += bytes as u64;
        if !self.batch.sent(bytes) {
            return false;
        }
        while let Some(n) = self.sending.pop() {
            self.give(n);
        }
        true
    }
}

/// The blocks to send with a read reply, by their index in the span: all blocks with valid data and, for a raw read,
/// the bad blocks that match the checksum in the reply.
fn present(span: &Span, raw: bool, data: Payload, reply: &Reply) -> BlockMask {
    let Reply::Read {
        holes,
        bad,
        crcs,
        crc_u,
        ..
    } = reply
    else {
        return 0;
    };
    let asked = span.mask();
    let mut present = asked & !holes & !bad;
    if raw {
        mask_runs(asked & bad, |first, count| {
            for b in first..first + count {
                let mut crc = [0];
                let block = data.advance(usize::from(b - span.first) * BLOCK);
                // SAFETY: this is the slot's own memory, and its job has ended, so nothing else uses it.
                unsafe { checksum::sums(block, &mut crc, crc_u >> b) };
                if crc[0] == crcs[usize::from(b)] {
                    present |= 1 << b;
                }
            }
        });
    }
    present >> span.first
}

impl Drop for Server {
    fn drop(&mut self) {
        // If a disk still has a job, its memory is leaked, since the disk may use it at any time.
        if self.quiet() && !self.open {
            // SAFETY: the memory is dropped only here. No job refers to it, and no connection is sending it.
            unsafe { ManuallyDrop::drop(&mut self.memory) };
        }
    }
}
