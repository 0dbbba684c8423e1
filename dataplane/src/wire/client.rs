//! The owner's end of a link. It sends requests to the disks of one peer and receives the replies. Sans-I/O.
//!
//! Requests to one disk are sent in submission order, and only while that disk has fewer requests in flight than there
//! are credits left. A stalled disk thus holds half of the credits, a second one half of the rest, and the other disks
//! keep working. A request stays in the table until it is answered, across connections. After a reconnect, unanswered
//! requests are resent in order, provided that the peer is still the same process (the driver checks this). A disk that
//! the peer no longer announces is down, and requests to it are not answered.
//!
//! Invariants:
//! * A request's memory is accessed only while its batch is being sent (read) and in [`Client::received`] (written).
//!   Both have ended for the affected requests before [`Effect::Down`] or [`Effect::Abandoned`] is emitted.
//! * A block that was read counts as good only if it matches the checksum that came from the disk with it.
//! * A request is sent only during the *stay* for which it was made. A stay is one period from a disk coming up until
//!   it goes down.
//! * A reply that matches no request ends the connection. A reply to an abandoned request is counted and ignored.
//!
//! Deliberately absent: sockets, clocks, retries of refused requests, and the decision that a peer is lost (the driver
//! calls [`Client::lose`]).

mod runs;

use std::collections::VecDeque;

use super::LinkCounts;
use super::frame::{FrameError, Head, Kind, META_MAX};
use super::handshake::SessionKey;
use super::lane::LANES_MAX;
use super::message::{Notice, decode_reply, encode_request};
use super::stream::{Batch, FRAMES_MAX, Incoming, Part};
use crate::checksum;
use crate::ids::{BLOCK, BlockMask, DISKS_MAX, DiskUuid, VolumeId};
use crate::replica::{Header, Reply, Request, Status};

/// The low bits of a tag, which hold the request's table index. The other bits count the reuses of that index.
const PLACE_BITS: u32 = 20;
/// Maximum number of credits that a peer may give.
const CREDITS_MAX: u32 = 1 << 14;
const TURN_MASK: u32 = (1 << (32 - PLACE_BITS)) - 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Free,
    /// Not sent over this connection yet.
    Waiting,
    /// Sent, unanswered.
    Out,
    /// Sent and then abandoned: its memory must not be touched any more.
    Cancelled,
    /// Answered, before the driver reported that it was sent.
    Spent,
}

#[derive(Debug)]
struct Asked {
    state: State,
    /// In the batch that is being sent: its memory is being read.
    sending: bool,
    /// The request was already sent over an earlier connection.
    again: bool,
    turn: u32,
    /// Submission order.
    order: u64,
    /// The driver's tag.
    tag: u64,
    /// The driver's group: its requests are abandoned together.
    group: u32,
    disk: u16,
    header: Header,
    request: Request,
}

#[derive(Debug, Default)]
struct FarDisk {
    notice: Option<Notice>,
    /// The announcement that takes effect when the current stay has ended.
    next: Option<Notice>,
    /// Counts how often the disk came up. Each request carries this number, because its sender may not know yet that
    /// the disk went down and came up again.
    stay: u32,
    /// Announced over this connection.
    fresh: bool,
    waiting: VecDeque<u32>,
    /// Requests sent and not answered, abandoned ones included.
    out: u32,
    cancelled: u32,
    /// The disk is in `round`.
    listed: bool,
}

impl FarDisk {
    fn come_up(&mut self, notice: Notice) {
        self.notice = Some(notice);
        self.stay = self.stay.wrapping_add(1);
    }
}

/// An event for the driver.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    /// A request was answered.
    Answer {
        /// As given to [`Client::ask`].
        tag: u64,
        /// The answer.
        reply: Reply,
    },
    /// A disk of the peer is available.
    Up(Notice),
    /// A disk of the peer is no longer available. Requests to it will not be answered, and their memory is no longer
    /// accessed.
    Down(DiskUuid),
    /// A call of [`Client::abandon`] has completed.
    Abandoned {
        /// As given to [`Client::abandon`].
        group: u32,
        /// The peer's number of the disk.
        disk: u16,
    },
}

/// The owner's end of a link: the requests in flight, and the state of the peer's disks.
#[derive(Debug)]
pub struct Client {
    asked: Vec<Asked>,
    free: Vec<u32>,
    disks: Box<[FarDisk]>,
    /// No disk from this number on was ever announced.
    disks_end: usize,
    /// Round-robin queue of the disks with requests to send.
    round: VecDeque<u16>,
    /// Requests in the batch.
    sending: Vec<u32>,
    /// Groups, or whole disks, that were abandoned and whose memory may still be read by a send.
    ending: Vec<(Option<u32>, u16)>,
    batch: Batch,
    incoming: Incoming,
    open: bool,
    welcome: bool,
    lanes: u16,
    credits: u32,
    /// Requests sent over this connection and not answered.
    out: u32,
    order: u64,
    /// The request whose reply is being received. `reply` holds the decoded part.
    coming: Option<u32>,
    reply: Option<Reply>,
    counts: LinkCounts,
}

impl Client {
    /// Creates an unconnected client.
    ///
    /// # Errors
    /// When the kernel has no memory for the receive buffer.
    pub fn new() -> std::io::Result<Self> {
        Ok(Client {
            asked: Vec::with_capacity(4096),
            free: Vec::with_capacity(4096),
            disks: (0..DISKS_MAX).map(|_| FarDisk::default()).collect(),
            disks_end: 0,
            round: VecDeque::with_capacity(DISKS_MAX),
            sending: Vec::with_capacity(FRAMES_MAX),
            ending: Vec::new(),
            batch: Batch::new(),
            incoming: Incoming::new()?,
            open: false,
            welcome: false,
            lanes: 0,
            credits: 0,
            out: 0,
            order: 0,
            coming: None,
            reply: None,
            counts: LinkCounts::default(),
        })
    }

    /// Counters since the client was created.
    pub fn counts(&self) -> LinkCounts {
        self.counts
    }

    /// The peer's available disks, each with its stay for [`Client::ask`]. A disk is available if it was announced on
    /// the open connection, and all abandoned requests to it have been answered.
    pub fn disks(&self) -> impl Iterator<Item = (&Notice, u32)> {
        let open = self.welcome;
        self.disks[..self.disks_end]
            .iter()
            .filter(move |disk| open && disk.cancelled == 0)
            .filter_map(|disk| Some((disk.notice.as_ref()?, disk.stay)))
    }

    /// How many lanes the peer has for this reactor. Zero without a connection, and before its welcome.
    pub fn lanes(&self) -> u16 {
        if self.welcome { self.lanes } else { 0 }
    }

    /// Requests that are not answered yet.
    pub fn pending(&self) -> usize {
        self.asked.len() - self.free.len()
    }

    /// Queues a request for a disk, identified by the peer's disk number and the stay. `group` is for
    /// [`Client::abandon`]. Returns false if that stay has ended; no reply will follow.
    ///
    /// The caller must keep the request's memory valid until the reply, or until an effect reports that there will be
    /// none.
    pub fn ask(
        &mut self,
        tag: u64,
        group: u32,
        (disk, stay): (u16, u32),
        header: Header,
        request: Request,
    ) -> bool {
        let far = &self.disks[usize::from(disk)];
        if far.notice.is_none() || far.stay != stay {
            self.counts.refused += 1;
            return false;
        }
        self.counts.requests += 1;
        let place = self.free.pop().unwrap_or_else(|| {
            assert!(
                self.asked.len() < 1 << PLACE_BITS,
                "callers should bound the number of requests"
            );
            self.asked.push(Asked {
                state: State::Free,
                sending: false,
                again: false,
                turn: 0,
                order: 0,
                tag,
                group,
                disk,
                header,
                request,
            });
            self.asked.len() as u32 - 1
        });
        self.order += 1;
        let asked = &mut self.asked[place as usize];
        asked.turn = asked.turn.wrapping_add(1) & TURN_MASK;
        (asked.state, asked.sending, asked.again) = (State::Waiting, false, false);
        (asked.tag, asked.group, asked.disk, asked.order) = (tag, group, disk, self.order);
        (asked.header, asked.request) = (header, request);
        self.disks[usize::from(disk)].waiting.push_back(place);
        self.list(disk);
        true
    }

    fn list(&mut self, disk: u16) {
        let far = &mut self.disks[usize::from(disk)];
        if !far.listed && !far.waiting.is_empty() {
            far.listed = true;
            self.round.push_back(disk);
        }
    }

    /// Releases a finished request. If its batch is still being sent, the entry is freed afterwards.
    fn give(&mut self, place: u32) {
        if self.asked[place as usize].sending {
            self.asked[place as usize].state = State::Spent;
            return;
        }
        self.asked[place as usize].state = State::Free;
        self.free.push(place);
    }

    /// Starts a connection. The previous one must have ended.
    pub fn begin(&mut self, key: &SessionKey) {
        assert!(!self.open, "the previous connection should have ended");
        (self.open, self.welcome) = (true, false);
        (self.credits, self.out) = (0, 0);
        self.batch.begin(key, true);
        self.incoming.begin(key, false);
        for disk in &mut self.disks {
            disk.fresh = false;
        }
        self.counts.sessions += 1;
    }

    /// Encrypts the connection that has just begun.
    pub fn encrypt(&mut self, secrets: &super::record::Secrets) {
        self.batch.encrypt(&secrets.send);
        self.incoming.decrypt(&secrets.receive);
    }

    /// Ends the connection, which must have no I/O in flight. Unanswered requests wait for the next connection.
    pub fn end(&mut self, out: &mut Vec<Effect>) {
        if !std::mem::take(&mut self.open) {
            return;
        }
        self.welcome = false;
        self.batch.clear();
        self.sending.clear();
        (self.coming, self.reply) = (None, None);
        let mut again = Vec::new();
        for place in 0..self.asked.len() as u32 {
            let asked = &mut self.asked[place as usize];
            asked.sending = false;
            match asked.state {
                State::Free | State::Waiting => {}
                State::Out => {
                    (asked.state, asked.again) = (State::Waiting, true);
                    again.push(place);
                }
                State::Cancelled | State::Spent => self.give(place),
            }
        }
        again.sort_unstable_by_key(|&place| std::cmp::Reverse(self.asked[place as usize].order));
        for disk in &mut self.disks {
            (disk.out, disk.cancelled) = (0, 0);
        }
        for place in again {
            let disk = self.asked[place as usize].disk;
            self.disks[usize::from(disk)].waiting.push_front(place);
        }
        for disk in 0..DISKS_MAX as u16 {
            self.list(disk);
        }
        self.report_ended(out);
    }

    /// Marks all disks as down, because the peer has restarted or was unreachable for too long. No connection may be
    /// open.
    pub fn lose(&mut self, out: &mut Vec<Effect>) {
        assert!(!self.open, "the connection should be ended first");
        for disk in 0..DISKS_MAX as u16 {
            self.down(disk, out);
        }
    }

    fn down(&mut self, disk: u16, out: &mut Vec<Effect>) {
        if self.disks[usize::from(disk)].notice.is_some() {
            self.cancel(None, disk);
            self.report_ended(out);
        }
    }

    /// Abandons a group's requests to a disk; they will not be answered. [`Effect::Abandoned`] follows once their
    /// memory can no longer be accessed. Returns true if the driver must end the connection to achieve that.
    pub fn abandon(&mut self, group: u32, disk: u16, out: &mut Vec<Effect>) -> bool {
        self.cancel(Some(group), disk);
        self.report_ended(out);
        !self.ending.is_empty()
    }

    fn cancel(&mut self, group: Option<u32>, disk: u16) {
        let meant = |asked: &Asked| asked.disk == disk && group.is_none_or(|group| asked.group == group);
        self.drop_waiting(group, disk);
        for place in 0..self.asked.len() as u32 {
            let asked = &mut self.asked[place as usize];
            if !meant(asked) {
                continue;
            }
            match asked.state {
                State::Out => {
                    asked.state = State::Cancelled;
                    self.disks[usize::from(disk)].cancelled += 1;
                }
                State::Free | State::Waiting | State::Cancelled | State::Spent => {}
            }
        }
        // Avoid duplicates: a second entry would drop requests that were submitted after the first was reported.
        if !self.ending.contains(&(group, disk)) {
            self.ending.push((group, disk));
        }
    }

    /// Drops requests that were not sent.
    fn drop_waiting(&mut self, group: Option<u32>, disk: u16) {
        let mut waiting = std::mem::take(&mut self.disks[usize::from(disk)].waiting);
        waiting.retain(|&place| {
            let kept = group.is_some_and(|group| self.asked[place as usize].group != group);
            if !kept {
                self.give(place);
            }
            kept
        });
        self.disks[usize::from(disk)].waiting = waiting;
    }

    /// Reports the abandoned groups and disks whose memory is not being read any more.
    fn report_ended(&mut self, out: &mut Vec<Effect>) {
        let mut at = 0;
        while at < self.ending.len() {
            let (group, disk) = self.ending[at];
            let reading = self.sending.iter().any(|&place| {
                let asked = &self.asked[place as usize];
                asked.disk == disk && group.is_none_or(|group| asked.group == group)
            });
            if reading {
                at += 1;
                continue;
            }
            self.ending.swap_remove(at);
            // The driver may have submitted more requests meanwhile. Drop them too, since their memory must no longer
            // be accessed.
            self.drop_waiting(group, disk);
            match group {
                Some(group) => out.push(Effect::Abandoned { group, disk }),
                None => {
                    let far = &mut self.disks[usize::from(disk)];
                    if let Some(notice) = far.notice.take() {
                        out.push(Effect::Down(notice.uuid));
                    }
                    if let Some(next) = far.next.take() {
                        far.come_up(next);
                        if self.welcome {
                            out.push(Effect::Up(next));
                        }
                    }
                }
            }
        }
    }

    /// Returns the unfinished batch or builds a new one; `None` if there is nothing to send. The driver sends all or
    /// part of it, and must call [`Client::sent`] before calling this again.
    pub fn gather(&mut self, out: &mut Vec<Effect>) -> Option<&mut Batch> {
        if !self.welcome {
            return None;
        }
        if !self.batch.is_empty() {
            return Some(&mut self.batch);
        }
        self.push_small_first(out);
        let mut left = self.round.len();
        while left > 0 && self.batch.has_room() {
            if self.credits == 0 {
                self.counts.waits += 1;
                break;
            }
            let disk = self.round.pop_front().expect("`left` counts the queued disks");
            let far = &mut self.disks[usize::from(disk)];
            // A disk that has used up its share of the credits is queued again when it answers.
            let next = if far.out < self.credits {
                far.waiting.pop_front()
            } else {
                None
            };
            let Some(place) = next else {
                far.listed = false;
                left -= 1;
                continue;
            };
            self.push(place, out);
            self.push_run(place, out);
            self.round.push_back(disk);
        }
        (!self.batch.is_empty()).then_some(&mut self.batch)
    }

    fn push(&mut self, place: u32, out: &mut Vec<Effect>) {
        let asked = &mut self.asked[place as usize];
        let far = &mut self.disks[usize::from(asked.disk)];
        let mut meta = [0; META_MAX];
        let Some((mut head, len, data)) = encode_request(&asked.header, &asked.request, &mut meta) else {
            // A request that cannot be encoded is refused, as the replica would refuse it.
            self.counts.refused += 1;
            let reply = Reply::Refused(Status::Invalid);
            out.push(Effect::Answer {
                tag: asked.tag,
                reply,
            });
            return self.give(place);
        };
        head.tag = asked.turn << PLACE_BITS | place;
        head.disk = asked.disk;
        head.turn = far.notice.as_ref().map_or(0, |notice| notice.turn);
        (asked.state, asked.sending) = (State::Out, true);
        self.counts.resent += u64::from(asked.again);
        far.out += 1;
        self.out += 1;
        self.credits -= 1;
        self.sending.push(place);
        // SAFETY: the caller keeps the memory valid until the reply, or until it is told that there will be none. It is
        // told that only after the batch was sent or the connection has ended.
        unsafe { self.batch.push(&head, &meta[..len], data) };
    }

    /// Whether a batch still has unsent bytes.
    pub fn owes(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Records that `bytes` more of the batch were sent. Returns true if the batch is complete.
    pub fn sent(&mut self, bytes: usize, out: &mut Vec<Effect>) -> bool {
        self.counts.bytes_sent += bytes as u64;
        if !self.batch.sent(bytes) {
            return false;
        }
        while let Some(place) = self.sending.pop() {
            let asked = &mut self.asked[place as usize];
            asked.sending = false;
            if asked.state == State::Spent {
                self.give(place);
            }
        }
        if !self.ending.is_empty() {
            self.report_ended(out);
        }
        true
    }

    /// Memory into which the driver receives.
    pub fn room(&mut self) -> (*mut u8, usize) {
        self.incoming.room()
    }

    /// Processes `bytes` newly received bytes, and appends the resulting effects to `out`.
    ///
    /// # Errors
    /// The peer sent an invalid frame. The connection must be closed.
    pub fn received(&mut self, bytes: usize, out: &mut Vec<Effect>) -> Result<(), FrameError> {
        self.counts.bytes_received += bytes as u64;
        let result = self.incoming.filled(bytes).and_then(|()| self.take_parts(out));
        self.counts.bad_frames += u64::from(result.is_err());
        result
    }

    fn take_parts(&mut self, out: &mut Vec<Effect>) -> Result<(), FrameError> {
        while let Some(part) = self.incoming.take()? {
            match part {
                Part::Head(head, _) => self.head(&head)?,
                Part::Meta => self.meta(out)?,
                Part::Block(block) => self.block(block),
                Part::End => self.whole(out),
            }
        }
        Ok(())
    }

    /// Checks that a received header is allowed now, and finds the request that it answers.
    fn head(&mut self, head: &Head) -> Result<(), FrameError> {
        if self.credits + self.out + u32::from(head.credits) > CREDITS_MAX {
            return Err(FrameError::Value);
        }
        if !head.kind.is_reply() {
            let fits = match head.kind {
                Kind::Disk => usize::from(head.disk) < DISKS_MAX,
                Kind::Welcome => !self.welcome && head.disk <= LANES_MAX,
                Kind::Credits => self.welcome,
                _ => false,
            };
            return fits.then_some(()).ok_or(FrameError::Kind);
        }
        let place = head.tag & ((1 << PLACE_BITS) - 1);
        let asked = self.asked.get(place as usize).ok_or(FrameError::Value)?;
        if asked.turn != head.tag >> PLACE_BITS || !matches!(asked.state, State::Out | State::Cancelled) {
            return Err(FrameError::Value);
        }
        let fits = match (&asked.request, head.kind) {
            (_, Kind::Refused) => true,
            (Request::Read { span, .. }, Kind::ReadReply) => head.place[14..] == [span.first, span.count],
            (Request::Seal, Kind::Sealed) | (Request::Digest { .. }, Kind::DigestReply) => true,
            (Request::Read { .. } | Request::Seal | Request::Digest { .. }, _) => false,
            (Request::Summary { .. }, Kind::SummaryReply) => true,
            (Request::Map(_) | Request::Summary { .. }, kind) => kind == Kind::MapReply,
            (Request::Room | Request::Space, kind) => kind == Kind::RoomReply,
            (_, kind) => kind == Kind::Done,
        };
        self.coming = Some(place);
        fits.then_some(()).ok_or(FrameError::Kind)
    }

    fn meta(&mut self, out: &mut Vec<Effect>) -> Result<(), FrameError> {
        let head = *self.incoming.head();
        match self.coming {
            Some(place) => {
                let volume: VolumeId = self.asked[place as usize].header.volume;
                self.reply = Some(decode_reply(&head, self.incoming.meta(), volume)?);
            }
            None if head.kind == Kind::Disk => {
                let notice = Notice::decode(&head, self.incoming.meta())?;
                self.announced(notice, out);
            }
            None => {}
        }
        Ok(())
    }

    /// Copies a block that was read to the request's memory. It is the only copy on this side.
    fn block(&mut self, block: u8) {
        let asked = &self.asked[self.coming.expect("a header should precede the data") as usize];
        let (Request::Read { span, data, .. }, Some(Reply::Read { bad, crcs, crc_u, .. })) =
            (&asked.request, &mut self.reply)
        else {
            unreachable!("only read replies carry data")
        };
        if asked.state != State::Out {
            return;
        }
        let b = usize::from(span.first + block);
        let mut crc = [0];
        let to = data.advance(usize::from(block) * BLOCK);
        // SAFETY: the receive buffer holds a whole block. The client may use the request's memory until the reply. That
        // memory covers the span, and `head` checked the reply's span against the request's.
        unsafe { checksum::copy_out(self.incoming.block(), to, &mut crc, *crc_u >> b) };
        if crc[0] != crcs[b] {
            self.counts.mismatches += 1;
            crcs[b] = crc[0];
            *bad |= (1 as BlockMask) << b;
        }
    }

    fn whole(&mut self, out: &mut Vec<Effect>) {
        let head = *self.incoming.head();
        self.credits += u32::from(head.credits);
        let Some(place) = self.coming.take() else {
            if head.kind == Kind::Welcome {
                self.lanes = head.disk;
                self.welcomed(out);
            }
            return;
        };
        let reply = self.reply.take().expect("`meta` should have decoded the reply");
        let asked = &self.asked[place as usize];
        let (disk, wanted) = (asked.disk, asked.state == State::Out);
        if wanted {
            out.push(Effect::Answer {
                tag: asked.tag,
                reply,
            });
        }
        self.give(place);
        self.out -= 1;
        let far = &mut self.disks[usize::from(disk)];
        far.out -= 1;
        if !wanted {
            self.counts.late += 1;
            far.cancelled -= 1;
            if far.cancelled == 0
                && let Some(notice) = far.notice
            {
                // The unresponsive disk has now answered all abandoned requests.
                out.push(Effect::Up(notice));
            }
        }
        self.list(disk);
    }

    /// The peer has announced one of its disks, as up or down.
    fn announced(&mut self, notice: Notice, out: &mut Vec<Effect>) {
        self.disks_end = self.disks_end.max(usize::from(notice.disk) + 1);
        let far = &mut self.disks[usize::from(notice.disk)];
        far.fresh = true;
        if !notice.up {
            far.next = None;
            return self.down(notice.disk, out);
        }
        match far.notice {
            Some(known) if known == notice => far.next = None,
            Some(_) => {
                far.next = Some(notice);
                self.down(notice.disk, out);
            }
            None => {
                far.come_up(notice);
                if self.welcome {
                    out.push(Effect::Up(notice));
                }
            }
        }
    }

    /// The peer has announced all its disks.
    fn welcomed(&mut self, out: &mut Vec<Effect>) {
        self.welcome = true;
        for disk in 0..DISKS_MAX as u16 {
            if !self.disks[usize::from(disk)].fresh {
                self.down(disk, out);
            } else if let Some(notice) = self.disks[usize::from(disk)].notice {
                out.push(Effect::Up(notice));
            }
        }
    }
}
