//! Links from an owner's node to a replica's node. This is a model of `dataplane/src/wire`.
//!
//! A link has one connection after the other. The owner's side sends requests in order, at most as many at a time as it has
//! credits, and at most half of these to one disk. If a connection ends, the next one sends the unanswered requests again, in
//! order, if the peer is still the same process and reports the same boot of the disk. Otherwise the disk is down, and its
//! requests are dropped.
//!
//! On the replica's side a request waits until all requests of earlier connections to the same disk have ended. Their answers
//! are dropped.

use std::collections::{BTreeMap, VecDeque};

use unibody_dataplane::ids::BLOCK;
use unibody_dataplane::memory::Payload;
use unibody_dataplane::mirror::RequestId;
use unibody_dataplane::planted::{self, Bug};
use unibody_dataplane::replica::{Header, Reply, Request, Status};

use super::network::Ailment;
use super::{Cluster, Event, Job};
use crate::sim::common::buffer::Buffer;
use crate::sim::common::disk::{gather, scatter};
use crate::sim::common::run::{Checked, note};
use crate::sim::common::trace::brief;

/// A message on a connection.
#[derive(Debug)]
pub(super) enum Message {
    Request {
        place: u32,
        order: u64,
        drive: usize,
        turn: u64,
        header: Header,
        request: Request,
        memory: Option<Buffer>,
    },
    Answer {
        place: u32,
        order: u64,
        reply: Reply,
        memory: Option<Buffer>,
    },
    /// The connection is open. Identifies the peer's process, and lists its disks with their boots.
    Welcome { life: u64, drives: Vec<(usize, u64)> },
    /// A disk was opened, or is gone (`None`).
    Notice { drive: usize, turn: Option<u64> },
}

impl Message {
    /// Whether the message goes from the replica's node to the owner's.
    pub(super) fn is_answer(&self) -> bool {
        !matches!(self, Message::Request { .. })
    }

    /// The sender and the receiver, on the link from the owner's node `from` to the node `to`.
    fn ends(&self, from: usize, to: usize) -> (usize, usize) {
        if self.is_answer() { (to, from) } else { (from, to) }
    }

    /// Whether the message carries blocks.
    fn has_data(&self) -> bool {
        match self {
            Message::Request { request, .. } => request_data(request).2 != 0,
            Message::Answer { reply, .. } => matches!(reply, Reply::Read { .. }),
            Message::Welcome { .. } | Message::Notice { .. } => false,
        }
    }
}

/// A request that has not been answered yet.
#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) order: u64,
    pub(super) owner: u64,
    pub(super) id: RequestId,
    pub(super) drive: usize,
    pub(super) turn: u64,
    pub(super) header: Header,
    pub(super) request: Request,
    pub(super) sent: bool,
    pub(super) again: bool,
}

/// Both sides of a link.
#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) session: u64,
    pub(super) open: bool,
    /// The peer has sent its welcome.
    pub(super) ready: bool,
    pub(super) away_since: u64,
    /// The peer's process, as of its last welcome.
    pub(super) peer: Option<u64>,
    /// The peer's online disks, with their boots.
    pub(super) up: BTreeMap<usize, u64>,
    pub(super) pending: Vec<Option<PendingRequest>>,
    pub(super) waiting: VecDeque<u32>,
    pub(super) last_request_time: u64,
    pub(super) last_answer_time: u64,
    pub(super) stalled_requests: VecDeque<(u64, Message)>,
    pub(super) stalled_answers: VecDeque<(u64, Message)>,
    // The fields of the replica's side.
    pub(super) served: u64,
    pub(super) held: VecDeque<(Message, u64)>,
}

/// The data of a request: its memory, the number of blocks, and a mask of the blocks to send with the request.
fn request_data(request: &Request) -> (Option<Payload>, usize, u16) {
    match request {
        Request::Write { span, data, .. } => (
            Some(*data),
            usize::from(span.count),
            ((1u32 << span.count) - 1) as u16,
        ),
        Request::Install { write, data, .. } | Request::Merge { write, data, .. } => {
            (Some(*data), 16, *write)
        }
        Request::Read { span, data, .. } => (Some(*data), usize::from(span.count), 0),
        _ => (None, 0, 0),
    }
}

fn with_memory(mut request: Request, memory: Payload) -> Request {
    if let Request::Write { data, .. }
    | Request::Read { data, .. }
    | Request::Install { data, .. }
    | Request::Merge { data, .. } = &mut request
    {
        *data = memory;
    }
    request
}

impl Cluster {
    pub(super) fn link(&mut self, from: usize, to: usize) -> &mut Link {
        self.links
            .get_mut(&(from, to))
            .expect("every pair of nodes should have a link")
    }

    /// Sends an owner's request to a disk of another node.
    pub(super) fn send_remote(
        &mut self,
        owner: u64,
        (from, to): (usize, usize),
        drive: usize,
        id: RequestId,
        header: Header,
        request: Request,
    ) -> Checked {
        let order = self.fresh();
        let link = self.link(from, to);
        let Some(&turn) = link.up.get(&drive) else {
            return Err("a request to a disk that is down according to its link".into());
        };
        let pending = PendingRequest {
            order,
            owner,
            id,
            drive,
            turn,
            header,
            request,
            sent: false,
            again: false,
        };
        let place = link.pending.iter().position(Option::is_none).unwrap_or_else(|| {
            link.pending.push(None);
            link.pending.len() - 1
        });
        link.pending[place] = Some(pending);
        link.waiting.push_back(place as u32);
        self.gather(from, to);
        Ok(())
    }

    /// Sends as many waiting requests as credits allow.
    pub(super) fn gather(&mut self, from: usize, to: usize) {
        let credits = self.profile.credits;
        let mut at = 0;
        let mut passed_over = Vec::new();
        loop {
            let link = self.link(from, to);
            if !link.ready || at >= link.waiting.len() {
                return;
            }
            let place = link.waiting[at];
            let Some(pending) = link.pending[place as usize].as_ref() else {
                link.waiting.remove(at);
                continue;
            };
            let drive = pending.drive;
            let in_flight = |same_disk: bool| {
                let requests = link
                    .pending
                    .iter()
                    .flatten()
                    .filter(|a| a.sent && (!same_disk || a.drive == drive));
                requests.count()
            };
            if in_flight(false) >= credits {
                self.count("waited for a credit");
                return;
            }
            if in_flight(true) >= (credits / 2).max(1) || passed_over.contains(&drive) {
                passed_over.push(drive);
                at += 1;
                continue;
            }
            link.waiting.remove(at);
            let pending = link.pending[place as usize]
                .as_mut()
                .expect("the request should still be there");
            let again = pending.again;
            pending.sent = true;
            let (order, turn, header, request) =
                (pending.order, pending.turn, pending.header, pending.request);
            let (data, pages, mask) = request_data(&request);
            let memory = data.map(|data| {
                let mut memory = Buffer::new(pages);
                for block in (0..pages).filter(|block| mask >> block & 1 != 0) {
                    let bytes = gather(data.advance(block * BLOCK), BLOCK);
                    memory.bytes_mut(block, 1).copy_from_slice(&bytes);
                }
                memory
            });
            if again {
                self.count("sent again after a new connection");
            }
            note!(
                self,
                "far {from}>{to} disk {drive} place {place} {} again={again}",
                crate::sim::common::trace::brief_request(&request)
            );
            self.transmit(
                from,
                to,
                Message::Request {
                    place,
                    order,
                    drive,
                    turn,
                    header,
                    request,
                    memory,
                },
            );
        }
    }

    /// Sends a message on the current connection.
    pub(super) fn transmit(&mut self, from: usize, to: usize, message: Message) {
        let (sender, receiver) = message.ends(from, to);
        let delay = self.delay(self.profile.message) + self.lateness(sender, receiver);
        let now = self.now;
        let link = self.link(from, to);
        let (session, last) = match message.is_answer() {
            false => (link.session, &mut link.last_request_time),
            true => (link.served, &mut link.last_answer_time),
        };
        let time = (now + delay).max(*last + 1);
        *last = time;
        self.at(
            time,
            Event::Wire {
                from,
                to,
                session,
                message,
            },
        );
    }

    pub(super) fn wire(&mut self, from: usize, to: usize, session: u64, message: Message) -> Checked {
        let back = message.is_answer();
        let (sender, receiver) = message.ends(from, to);
        let blocked = self.blocked(sender, receiver)
            || message.has_data() && self.ails(Ailment::SmallOnly, sender, receiver);
        let link = self.link(from, to);
        let stalled = if back {
            &mut link.stalled_answers
        } else {
            &mut link.stalled_requests
        };
        if blocked || !stalled.is_empty() {
            stalled.push_back((session, message));
            return Ok(());
        }
        self.arrived(from, to, session, message)
    }

    /// Delivers the messages that a partition has held up. If the receiver is paused they wait on, because newer messages for it
    /// wait in its backlog and must not be overtaken.
    pub(super) fn unstall(&mut self, from: usize, to: usize) -> Checked {
        for back in [false, true] {
            let (blocked, node) = if back {
                (self.blocked(to, from), from)
            } else {
                (self.blocked(from, to), to)
            };
            if blocked || self.sites[node].paused != 0 {
                continue;
            }
            let link = self.link(from, to);
            let stalled = std::mem::take(if back {
                &mut link.stalled_answers
            } else {
                &mut link.stalled_requests
            });
            for (session, message) in stalled {
                self.arrived(from, to, session, message)?;
            }
        }
        Ok(())
    }

    fn arrived(&mut self, from: usize, to: usize, session: u64, message: Message) -> Checked {
        let link = self.link(from, to);
        if message.is_answer() {
            if link.session != session {
                return Ok(());
            }
            return match message {
                Message::Answer {
                    place,
                    order,
                    reply,
                    memory,
                } => self.remote_answer(from, to, (place, order), reply, memory),
                Message::Welcome { life, drives } => self.welcome(from, to, life, drives),
                Message::Notice { drive, turn } => {
                    let mut now: Vec<(usize, u64)> =
                        self.link(from, to).up.iter().map(|(&d, &t)| (d, t)).collect();
                    now.retain(|&(d, _)| d != drive);
                    now.extend(turn.map(|turn| (drive, turn)));
                    self.update_disks(from, to, now)
                }
                Message::Request { .. } => Ok(()),
            };
        }
        if link.served != session || !self.sites[to].up {
            return Ok(());
        }
        self.serve(from, to, session, message)
    }

    /// Handles a request on the replica's side.
    fn serve(&mut self, from: usize, to: usize, session: u64, message: Message) -> Checked {
        let Message::Request {
            place,
            order,
            drive,
            turn,
            header,
            request,
            memory,
        } = message
        else {
            return Ok(());
        };
        let entry = &self.drives[drive];
        if entry.turn != turn || entry.store.is_none() {
            self.count("request for an earlier boot of the disk refused");
            let reply = Reply::Refused(Status::DiskFailed);
            return self.remote_done((from, to), session, (place, order), memory, reply);
        }
        let old = entry.jobs.values().any(|job| {
            matches!(job, Job::Remote { from: f, to: t, session: s, .. } if (*f, *t) == (from, to) && *s != session)
        });
        if old {
            self.count("held until the old session was drained");
            let message = Message::Request {
                place,
                order,
                drive,
                turn,
                header,
                request,
                memory,
            };
            self.link(from, to).held.push_back((message, session));
            return Ok(());
        }
        let request = match &memory {
            Some(memory) => with_memory(request, memory.payload()),
            None => request,
        };
        let job = Job::Remote {
            from,
            to,
            session,
            place,
            order,
            memory,
        };
        self.ask_store(drive, header, request, job)
    }

    /// Sends the answer to a request that came over a link.
    pub(super) fn remote_done(
        &mut self,
        (from, to): (usize, usize),
        session: u64,
        (place, order): (u32, u64),
        memory: Option<Buffer>,
        reply: Reply,
    ) -> Checked {
        let answer = Message::Answer {
            place,
            order,
            reply,
            memory,
        };
        if self.link(from, to).served != session {
            self.count("answer of an old session");
            if planted::on(Bug::LateAnswer) {
                self.transmit(from, to, answer);
            }
            let held = std::mem::take(&mut self.link(from, to).held);
            for (message, session) in held {
                // A request that still has to wait is held again, in the same order.
                if self.link(from, to).served == session {
                    self.serve(from, to, session, message)?;
                }
            }
            return Ok(());
        }
        self.transmit(from, to, answer);
        Ok(())
    }

    fn remote_answer(
        &mut self,
        from: usize,
        to: usize,
        (place, order): (u32, u64),
        reply: Reply,
        memory: Option<Buffer>,
    ) -> Checked {
        let link = self.link(from, to);
        let pending = link
            .pending
            .get(place as usize)
            .and_then(Option::as_ref)
            .filter(|pending| pending.sent);
        let fits = pending.is_some_and(|pending| pending.order == order);
        let late = planted::on(Bug::LateAnswer) && pending.is_some();
        if !fits && !late {
            return Ok(());
        }
        let pending = link.pending[place as usize]
            .take()
            .expect("the entry was found above");
        if let (Request::Read { span, raw, data, .. }, Reply::Read { holes, bad, .. }, Some(memory)) =
            (&pending.request, &reply, &memory)
        {
            let mask = span.mask() & !holes & if *raw { !0 } else { !bad };
            for block in (0..usize::from(span.count))
                .filter(|block| mask >> (usize::from(span.first) + block) & 1 != 0)
            {
                if block < memory.pages() {
                    scatter(data.advance(block * BLOCK), memory.bytes(block, 1));
                }
            }
        }
        note!(self, "far answer {from}<{to} place {place} {}", brief(&reply));
        self.mark(&[4, self.now, from as u64, to as u64, u64::from(place), order]);
        self.gather(from, to);
        self.replied(pending.owner, pending.drive, pending.id, reply)
    }
}
