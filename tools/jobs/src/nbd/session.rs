//! Passes the requests of several connections to one volume, on one thread.
//!
//! The shared memory is divided into units. A request takes as many adjacent ones as its data needs, and the first is its tag.
//! Each turn takes one request from each connection that has one, so that all get the same share.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::handshake::Negotiated;
use super::reply::Reply;
use super::{DATA_MAX, EIO, FUA, Kind, Offer, Peer, REQ_ONE, Request};
use crate::caller::Caller;
use crate::volume_io::{Client, TAKE, TIMEOUT};

const UNIT: usize = DATA_MAX as usize / TAKE;
const _: () = assert!(TAKE == u128::BITS as usize);
/// Most bytes that are read to find their block status.
const PROBE_MAX: usize = 2 << 20;
/// Most requests that are submitted together.
const BATCH_MAX: usize = 16;
/// Number of polls without a completion before the thread sleeps.
const SPINS: u32 = 200;
/// How long the thread sleeps between later polls.
const NAP: Duration = Duration::from_micros(50);
/// A client that stalls within a message holds the others up, for so long at most.
const STALL_MAX: Duration = Duration::from_secs(5);

struct Connection {
    stream: UnixStream,
    negotiated: Negotiated,
    in_flight: usize,
    /// It sends no more requests.
    is_closing: bool,
    /// It gets no more replies either.
    is_gone: bool,
    error: Option<io::Error>,
}

/// A request in flight.
#[derive(Clone, Copy)]
struct Flight {
    connection: u64,
    request: Request,
    units: u128,
}

pub(super) struct Session<'a> {
    volume: &'a mut Client,
    offer: &'a Offer,
    caller: &'a Caller,
    connections: BTreeMap<u64, Connection>,
    added: u64,
    /// By tag.
    flights: Vec<Option<Flight>>,
    taken: u128,
    /// The messages that were read since the volume was polled.
    batch: usize,
    /// The polls since something has happened, and when that was.
    spins: u32,
    moved: Instant,
}

/// The bytes of memory that a valid request needs.
fn data_len(request: &Request) -> usize {
    match request.kind {
        Kind::Read | Kind::Write => request.len as usize,
        Kind::BlockStatus => PROBE_MAX.min(request.len as usize),
        _ => 0,
    }
}

impl<'a> Session<'a> {
    pub(super) fn new(volume: &'a mut Client, offer: &'a Offer, caller: &'a Caller) -> Self {
        Session {
            volume,
            offer,
            caller,
            connections: BTreeMap::new(),
            added: 0,
            flights: vec![None; TAKE],
            taken: 0,
            batch: 0,
            spins: 0,
            moved: Instant::now(),
        }
    }

    /// Adds a connection after its handshake.
    pub(super) fn add(&mut self, stream: UnixStream, negotiated: Negotiated) {
        let connection = Connection {
            stream,
            negotiated,
            in_flight: 0,
            is_closing: false,
            is_gone: false,
            error: None,
        };
        self.added += 1;
        self.connections.insert(self.added, connection);
    }

    /// The connections that are open, or whose requests still use memory.
    pub(super) fn connections(&self) -> usize {
        self.connections.len()
    }

    /// Takes requests and answers some. It waits up to `wait` if none is in flight. `failed` gets the errors of connections that
    /// have ended. Returns whether the listener has a client.
    pub(super) fn turn(
        &mut self,
        listener: Option<&UnixListener>,
        wait: Duration,
        mut failed: impl FnMut(io::Error),
    ) -> Result<bool> {
        let open = self.connections.iter().filter(|(_, one)| !one.is_closing);
        let mut fds = Vec::from_iter(
            open.clone()
                .map(|(_, one)| PollFd::new(&one.stream, PollFlags::IN)),
        );
        fds.extend(listener.map(|listener| PollFd::new(listener, PollFlags::IN)));
        let wait = Timespec::try_from(if self.taken == 0 { wait } else { Duration::ZERO })?;
        match poll(&mut fds, Some(&wait)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => anyhow::bail!("the NBD connections can not be polled: {error}"),
        }
        let is_ready = |fd: &PollFd<'_>| !fd.revents().is_empty();
        let has_client = listener.is_some() && fds.last().is_some_and(is_ready);
        let ready = Vec::from_iter(
            open.zip(&fds)
                .filter(|(_, fd)| is_ready(fd))
                .map(|((id, _), _)| *id),
        );
        for &id in &ready {
            match self.talk(id, |peer, _| Request::receive(peer)).flatten() {
                Some(request) if request.kind != Kind::Disconnect => self.begin(id, request)?,
                request => {
                    let connection = self.connection(id);
                    (connection.is_closing, connection.is_gone) = (true, request.is_none());
                }
            }
        }
        // Requests that arrive together are submitted together, up to a limit that lets none wait for long.
        self.batch += ready.len();
        if ready.is_empty() || self.batch >= BATCH_MAX {
            self.complete()?;
        }
        for connection in self.connections.values_mut() {
            connection.is_closing |= self.caller.has_cancelled();
        }
        let ended = self
            .connections
            .extract_if(.., |_, one| one.is_closing && one.in_flight == 0);
        ended.filter_map(|(_, one)| one.error).for_each(&mut failed);
        Ok(has_client)
    }

    fn connection(&mut self, id: u64) -> &mut Connection {
        self.connections
            .get_mut(&id)
            .expect("a connection stays until its requests have ended")
    }

    /// Reads from a connection or writes to it, unless it has failed. An error ends it.
    fn talk<T>(
        &mut self,
        id: u64,
        act: impl FnOnce(&mut Peer<'_>, &mut Client) -> io::Result<T>,
    ) -> Option<T> {
        let stall_max = (self.connections.len() > 1).then_some(STALL_MAX);
        let connection = self
            .connections
            .get_mut(&id)
            .filter(|one| !one.is_gone && one.error.is_none())?;
        let mut peer = Peer {
            stream: &connection.stream,
            caller: self.caller,
            stall_max,
        };
        let outcome = act(&mut peer, self.volume);
        (self.spins, self.moved) = (0, Instant::now());
        outcome
            .map_err(|error| (connection.is_closing, connection.error) = (true, Some(error)))
            .ok()
    }

    fn begin(&mut self, id: u64, mut request: Request) -> Result<()> {
        if self.offer.writes_through && request.kind != Kind::Flush {
            request.flags |= FUA;
        }
        let range = u64::from(request.len);
        let error = request.check(self.offer, self.connection(id).negotiated);
        if error != 0 {
            if request.kind == Kind::Write {
                self.talk(id, |peer, _| io::copy(&mut peer.take(range), &mut io::sink()));
            }
            self.reply(id, 0, request, error);
            return Ok(());
        }
        if request.kind == Kind::BlockStatus {
            let (has_data, len) = self.offer.allocation.run(request.at, request.at + range);
            if !has_data || !self.offer.probes {
                let reply = Reply {
                    cookie: request.cookie,
                    structured: true,
                };
                self.talk(id, |peer, _| reply.range(peer, len as u32, has_data));
                return Ok(());
            }
        }
        let len = data_len(&request);
        let (tag, units) = self.room_for(len)?;
        let memory = tag * UNIT;
        if request.kind == Kind::Write
            && self
                .talk(id, |peer, volume| peer.read_exact(volume.memory(memory, len)))
                .is_none()
        {
            return Ok(());
        }
        self.taken |= units;
        self.connection(id).in_flight += 1;
        self.submit(
            tag,
            Flight {
                connection: id,
                request,
                units,
            },
        );
        Ok(())
    }

    /// Waits for adjacent free units for so many bytes. Returns the first, and all as a mask.
    fn room_for(&mut self, len: usize) -> Result<(usize, u128)> {
        let count = len.div_ceil(UNIT).max(1);
        let places = (0..=TAKE - count).map(|first| (first, u128::MAX >> (TAKE - count) << first));
        loop {
            match places.clone().find(|(_, units)| units & self.taken == 0) {
                Some(place) => return Ok(place),
                None => self.complete()?,
            }
        }
    }

    /// Passes a request to the volume, or the first part of a long range.
    fn submit(&mut self, tag: usize, flight: Flight) {
        let Request { kind, at, len, .. } = flight.request;
        let part = u64::from(len).min(self.volume.range_max());
        match kind {
            Kind::Read | Kind::BlockStatus => {
                self.volume.read(at, tag * UNIT, data_len(&flight.request), tag)
            }
            Kind::Write => self.volume.write(at, tag * UNIT, len as usize, tag),
            Kind::Trim => self.volume.discard(at, part, tag),
            Kind::Zero => self.volume.zero(at, part, tag),
            _ => self.volume.flush(tag),
        }
        self.flights[tag] = Some(flight);
    }

    /// What has to follow before a request that has succeeded is answered: the rest of its range, or the flush of FUA.
    fn rest_of(&self, request: Request) -> Option<Request> {
        let done = self.volume.range_max();
        if matches!(request.kind, Kind::Trim | Kind::Zero) && u64::from(request.len) > done {
            return Some(Request {
                at: request.at + done,
                len: request.len - done as u32,
                ..request
            });
        }
        request.needs_flush().then_some(Request {
            kind: Kind::Flush,
            flags: 0,
            ..request
        })
    }

    /// Answers the completed requests. Fails if the volume has answered none for too long.
    fn complete(&mut self) -> Result<()> {
        let mut done = Vec::new();
        self.batch = 0;
        self.volume.poll(|tag, result| done.push((tag, result < 0)))?;
        if !done.is_empty() || self.taken == 0 {
            (self.spins, self.moved) = (0, Instant::now());
        }
        for (tag, has_failed) in done {
            let flight = self.flights[tag].take().expect("a completion has a request");
            if let Some(request) = self.rest_of(flight.request).filter(|_| !has_failed) {
                self.submit(tag, Flight { request, ..flight });
                continue;
            }
            self.reply(
                flight.connection,
                tag,
                flight.request,
                if has_failed { EIO } else { 0 },
            );
            self.taken &= !flight.units;
            self.connection(flight.connection).in_flight -= 1;
        }
        self.spins += 1;
        if self.spins > SPINS {
            std::thread::sleep(NAP);
            // The drive of a guest waits for as long as its volume does.
            if !self.offer.writes_through {
                self.volume.in_time(self.moved + TIMEOUT)?;
            }
        }
        Ok(())
    }

    /// Answers a request. Data that was read for it begins at the unit `tag`.
    fn reply(&mut self, id: u64, tag: usize, request: Request, error: u32) {
        let reply = Reply {
            cookie: request.cookie,
            structured: self.connection(id).negotiated.structured,
        };
        self.talk(id, |to, volume| match (request.kind, error) {
            (Kind::Read, 0) => reply.data(to, request.at, volume.memory(tag * UNIT, data_len(&request))),
            (Kind::BlockStatus, 0) => reply.block_status(
                to,
                volume.memory(tag * UNIT, data_len(&request)),
                request.flags & REQ_ONE != 0,
            ),
            _ => reply.status(to, error),
        });
    }
}
