//! One end of a link with its connection, driven through the reactor's ring.
//!
//! A connection has one receive and at most one send in flight. If either fails or an invalid frame arrives, the
//! connection is shut down, and closed once both have completed. Only then is the client or server notified, because
//! until then the kernel may use its memory.
//!
//! Invariants: an end has at most one connection. The kernel accesses memory only through one receive (the end's own
//! buffer) and one send (the end's batch). A client that is disconnected for [`LOST_MS`] treats its peer as lost, so no
//! volume waits longer for a peer than for a silent disk.

use std::os::fd::{AsRawFd, OwnedFd};

use io_uring::{opcode, squeue, types};

use crate::ids::NodeId;
use crate::reactor::{Kind, Ring, Tag};
use crate::wire::client::{self, Client};
use crate::wire::handshake::{Incarnation, Peer};
use crate::wire::lane::Lane;
use crate::wire::server::Server;

/// A client treats its peer as lost after this long without a connection.
const LOST_MS: u64 = 3_000;
/// The low bit of a completion's tag index: receive or send.
pub(super) const RECEIVED: u32 = 0;
pub(super) const SENT: u32 = 1;

pub(super) enum End {
    Client(Box<Client>),
    Server(Box<Server>),
}

pub(super) struct Socket {
    fd: OwnedFd,
    pub(super) receiving: bool,
    pub(super) sending: bool,
    /// The reason for closing the connection, once it is being closed.
    pub(super) over: Option<String>,
    /// The shutdown request was queued.
    shut: bool,
}

/// A client or server with its current connection.
pub(super) struct Link {
    pub(super) node: NodeId,
    pub(super) lane: Lane,
    pub(super) end: End,
    pub(super) socket: Option<Socket>,
    /// Counts the connections, so that completions of an earlier one can be ignored.
    pub(super) uses: u32,
    /// The next connection, until the present one has ended.
    pub(super) next: Option<(OwnedFd, Peer)>,
    /// The peer's incarnation on the last connection.
    pub(super) incarnation: Option<Incarnation>,
    /// When the last connection ended.
    pub(super) since: u64,
    pub(super) lost: bool,
    pub(super) leaving: bool,
    /// Nothing has changed since the last poll, and every event that the link waits for will arrive as a ring completion.
    pub(super) settled: bool,
    /// Why the last connection ended.
    pub(super) reason: Option<String>,
    /// See [`LinkStatus::pending_us`](crate::status::LinkStatus::pending_us).
    pub(super) pending_us: u64,
}

/// The result of [`Link::poll`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Became {
    Same,
    /// The link needs another connection.
    Cut,
    /// The link has ended.
    Gone,
}

impl Link {
    /// Whether a poll may do anything. Without a connection that depends on the time.
    #[inline]
    pub(super) fn is_due(&self) -> bool {
        !self.settled || self.socket.is_none()
    }

    /// Begins to end the connection.
    pub(super) fn give_up(&mut self, why: impl FnOnce() -> String) {
        if let Some(socket) = &mut self.socket
            && socket.over.is_none()
        {
            socket.over = Some(why());
        }
    }

    /// Begins to end the link.
    pub(super) fn leave(&mut self, why: &str) {
        (self.leaving, self.next) = (true, None);
        self.give_up(|| why.into());
    }

    /// Closes a failed connection, starts the next one if available, and queues receives and sends.
    pub(super) fn poll(
        &mut self,
        at: u16,
        ring: &mut Ring,
        now: u64,
        effects: &mut Vec<client::Effect>,
    ) -> Became {
        let mut became = Became::Same;
        if let Some(socket) = &mut self.socket
            && socket.over.is_some()
        {
            if !socket.receiving && !socket.sending {
                if socket.shut {
                    // The shutdown request refers to the descriptor, so submit it before the descriptor is closed. If
                    // this fails, the main loop's submit also fails and reports the error.
                    ring.submit().ok();
                }
                self.reason = socket.over.take();
                self.socket = None;
                self.since = now;
                match &mut self.end {
                    End::Client(client) => {
                        client.end(effects);
                        became = Became::Cut;
                    }
                    End::Server(server) => server.end(),
                }
            } else if !socket.shut {
                let entry = opcode::Shutdown::new(types::Fd(socket.fd.as_raw_fd()), libc::SHUT_RDWR)
                    .build()
                    .flags(squeue::Flags::SKIP_SUCCESS);
                // SAFETY: the request refers to no memory; the descriptor stays open until it is submitted (above).
                socket.shut = unsafe { ring.push(entry, Tag::NOBODY) }.is_ok();
            }
        }
        if self.socket.is_none() {
            if let Some((fd, peer)) = self.next.take() {
                self.begin(fd, &peer, effects);
                became = Became::Same;
            } else if let End::Client(client) = &mut self.end
                && !self.lost
                && (self.leaving || now.saturating_sub(self.since) >= LOST_MS)
            {
                self.lost = true;
                client.lose(effects);
            }
        }
        if self.socket.as_ref().is_some_and(|socket| socket.over.is_none()) {
            self.io(at, ring, effects);
        }
        self.settled = match &self.socket {
            None => self.next.is_none(),
            Some(socket) if socket.over.is_some() => socket.shut && (socket.receiving || socket.sending),
            Some(socket) => socket.receiving && (socket.sending || !self.end.owes()),
        };
        let over = self.leaving
            && self.socket.is_none()
            && match &self.end {
                End::Client(client) => self.lost && client.pending() == 0,
                End::Server(server) => server.quiet(),
            };
        if over { Became::Gone } else { became }
    }

    fn begin(&mut self, fd: OwnedFd, peer: &Peer, effects: &mut Vec<client::Effect>) {
        match &mut self.end {
            End::Client(client) => {
                if self.incarnation.is_some_and(|known| known != peer.incarnation) {
                    // The peer has restarted. It is unknown which requests the old process executed, and its list of
                    // disks is obsolete.
                    client.lose(effects);
                }
                client.begin(&peer.key);
                client.encrypt(&peer.secrets);
            }
            End::Server(server) => {
                server.begin(&peer.key);
                server.encrypt(&peer.secrets);
            }
        }
        self.incarnation = Some(peer.incarnation);
        self.lost = false;
        self.uses = self.uses.wrapping_add(1);
        self.socket = Some(Socket {
            fd,
            receiving: false,
            sending: false,
            over: None,
            shut: false,
        });
    }

    fn tag(&self, at: u16, what: u32) -> Tag {
        Tag {
            kind: Kind::Connection,
            owner: u32::from(at),
            index: self.uses << 1 | what,
        }
    }

    /// Queues a receive and a send, unless they are already in flight.
    fn io(&mut self, at: u16, ring: &mut Ring, effects: &mut Vec<client::Effect>) {
        let (receive, send) = (self.tag(at, RECEIVED), self.tag(at, SENT));
        let socket = self.socket.as_mut().expect("the caller checked for a socket");
        let fd = types::Fd(socket.fd.as_raw_fd());
        if !socket.receiving {
            let (room, bytes) = match &mut self.end {
                End::Client(client) => client.room(),
                End::Server(server) => server.room(),
            };
            let entry = opcode::Recv::new(fd, room, bytes as u32).build();
            // SAFETY: `room` is the end's own buffer, which the end does not read before the completion is reported to
            // it. The buffer outlives the receive: a link is dropped only without a connection, and a connection only
            // without I/O (a stopping reactor waits for both, see `close_links`). The same holds for the descriptor.
            socket.receiving = unsafe { ring.push(entry, receive) }.is_ok();
        }
        if !socket.sending {
            let batch = match &mut self.end {
                End::Client(client) => client.gather(effects),
                End::Server(server) => server.gather(),
            };
            if let Some(batch) = batch {
                let entry = opcode::SendMsg::new(fd, batch.message())
                    .flags((libc::MSG_NOSIGNAL | libc::MSG_WAITALL) as u32)
                    .build();
                // SAFETY: the message and the memory that it refers to stay unchanged until the send completes. The
                // batch advances only on that completion, and the ends keep the memory of its requests until then
                // (their invariants).
                socket.sending = unsafe { ring.push(entry, send) }.is_ok();
            }
        }
    }
}

impl End {
    /// Whether gathered data is still unsent.
    fn owes(&self) -> bool {
        match self {
            End::Client(client) => client.owes(),
            End::Server(server) => server.owes(),
        }
    }
}
