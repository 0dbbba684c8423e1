//! An NBD server on a local socket, for programs such as `qemu-img` and `nbdcopy`. It forwards their requests to the
//! volume's vhost-user socket.
//!
//! It serves one connection at a time. Requests run concurrently, and are answered as they complete. A request that is
//! longer than a slot runs alone.
//!
//! vhost-user does not report which blocks are allocated. So block status comes from the offer's allocation, or is found
//! by reading, one slot at a time.

mod handshake;
mod reply;

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use handshake::Negotiated;
pub(crate) use handshake::Offer;
use reply::Reply;

use crate::caller::{Caller, NOTICED, is_readable};
use crate::volume_io::{Client, TIMEOUT};

/// Maximum number of requests in flight.
const SLOTS: usize = 16;
/// Maximum length of a read or write that runs concurrently with others. `qemu-img convert` uses this length.
const SLOT: usize = 2 << 20;
/// Maximum length of a read or write. NBD clients assume this limit unless another one is negotiated.
pub(super) const DATA_MAX: u64 = (SLOTS * SLOT) as u64;
/// Number of polls without a completion before the thread sleeps.
const SPINS: u32 = 200;
/// How long the thread sleeps between later polls.
const NAP: Duration = Duration::from_micros(50);

const REQUEST: u32 = 0x2560_9513;
const FUA: u16 = 1;
/// Flag of a request for block status: the client wants one range only.
const REQ_ONE: u16 = 8;

const EPERM: u32 = 1;
const EIO: u32 = 5;
const EINVAL: u32 = 22;
const ENOSPC: u32 = 28;

/// Connects to a volume's vhost-user socket, for [`serve`].
pub(super) fn connect(socket: &std::path::Path) -> anyhow::Result<Client> {
    Client::connect(socket, SLOTS, SLOTS * SLOT)
}

/// A connection to a client. A cancelled job ends even if the client stalls within a message or does not read
/// its replies.
struct Peer<'a>(&'a UnixStream, &'a Caller);

impl<'a> Peer<'a> {
    fn new(stream: &'a UnixStream, caller: &'a Caller) -> io::Result<Self> {
        stream.set_read_timeout(Some(NOTICED))?;
        stream.set_write_timeout(Some(NOTICED))?;
        Ok(Peer(stream, caller))
    }
}

/// Retries a read or write after a timeout or an interruption, until the job is cancelled.
fn patiently(caller: &Caller, mut act: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    use io::ErrorKind::{Interrupted, WouldBlock};
    loop {
        caller.check().map_err(io::Error::other)?;
        match act() {
            Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => {}
            outcome => return outcome,
        }
    }
}

impl Read for Peer<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let mut stream = self.0;
        patiently(self.1, || stream.read(to))
    }
}

impl Write for Peer<'_> {
    fn write(&mut self, from: &[u8]) -> io::Result<usize> {
        let mut stream = self.0;
        patiently(self.1, || stream.write(from))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
    Disconnect,
    Flush,
    Trim,
    Zero,
    BlockStatus,
    Unknown,
}

#[derive(Clone, Copy)]
struct Request {
    kind: Kind,
    flags: u16,
    cookie: u64,
    at: u64,
    len: u32,
}

impl Request {
    /// Reads the next request. Returns `None` if the client has disconnected.
    fn receive(stream: &mut Peer<'_>) -> io::Result<Option<Self>> {
        let mut raw = [0; 28];
        match stream.read(&mut raw)? {
            0 => return Ok(None),
            got => stream.read_exact(&mut raw[got..])?,
        }
        let mut fields = &raw[..];
        if handshake::u32(&mut fields)? != REQUEST {
            return Err(handshake::broken("a request without its magic number"));
        }
        let flags = handshake::u16(&mut fields)?;
        let kind = match handshake::u16(&mut fields)? {
            0 => Kind::Read,
            1 => Kind::Write,
            2 => Kind::Disconnect,
            3 => Kind::Flush,
            4 => Kind::Trim,
            6 => Kind::Zero,
            7 => Kind::BlockStatus,
            _ => Kind::Unknown,
        };
        Ok(Some(Request {
            kind,
            flags,
            cookie: handshake::u64(&mut fields)?,
            at: handshake::u64(&mut fields)?,
            len: handshake::u32(&mut fields)?,
        }))
    }

    /// Whether a flush has to follow before the reply.
    fn needs_flush(&self) -> bool {
        self.flags & FUA != 0 && !matches!(self.kind, Kind::Read | Kind::BlockStatus)
    }

    /// The NBD error for an invalid request, or zero.
    fn check(&self, offer: &Offer, negotiated: Negotiated) -> u32 {
        let changes = matches!(self.kind, Kind::Write | Kind::Trim | Kind::Zero);
        let (len, end) = (u64::from(self.len), self.at.checked_add(u64::from(self.len)));
        match self.kind {
            Kind::Flush => 0,
            Kind::Unknown => EINVAL,
            Kind::BlockStatus if !negotiated.block_status => EINVAL,
            Kind::Read | Kind::Write if len > DATA_MAX => EINVAL,
            _ if changes && !offer.writable => EPERM,
            _ if end.is_none_or(|end| end > offer.size) && changes => ENOSPC,
            _ if end.is_none_or(|end| end > offer.size) => EINVAL,
            _ if len == 0 || !(len | self.at).is_multiple_of(handshake::BLOCK) => EINVAL,
            _ => 0,
        }
    }
}

/// Whether an error of [`serve`] comes from the client's connection. After any other error the volume must not be used
/// again, because abandoned requests may still be in flight.
pub(super) fn is_of_client(error: &anyhow::Error) -> bool {
    error.is::<io::Error>()
}

/// Serves one connection until the client disconnects or the job is cancelled.
pub(super) fn serve(
    stream: &UnixStream,
    volume: &mut Client,
    offer: &Offer,
    caller: &Caller,
) -> anyhow::Result<()> {
    let mut stream = Peer::new(stream, caller)?;
    let Some(negotiated) = handshake::greet(&mut stream, offer)? else {
        return Ok(());
    };
    let mut session = Session {
        stream,
        volume,
        offer,
        negotiated,
        slots: [None; SLOTS],
    };
    let outcome = session.run();
    if outcome.as_ref().err().is_none_or(is_of_client) {
        // The buffers of requests in flight must not be reused before those requests complete.
        session.drain()?;
    }
    outcome
}

/// Serves one connection to a read-only disk that is no volume. `read` fills a buffer from an offset, and says whether it could.
pub(super) fn serve_reads(
    stream: &UnixStream,
    size: u64,
    caller: &Caller,
    mut read: impl FnMut(u64, &mut [u8]) -> bool,
) -> io::Result<()> {
    let (mut stream, offer) = (Peer::new(stream, caller)?, Offer::read_only(size));
    let Some(negotiated) = handshake::greet(&mut stream, &offer)? else {
        return Ok(());
    };
    while let Some(request) = Request::receive(&mut stream)? {
        let reply = Reply {
            cookie: request.cookie,
            structured: negotiated.structured,
        };
        match (request.kind, request.check(&offer, negotiated)) {
            (Kind::Disconnect | Kind::Write, _) => break,
            (Kind::BlockStatus, 0) => reply.range(&mut stream, request.len, true)?,
            (Kind::Read, 0) => {
                let mut data = vec![0; request.len as usize];
                match read(request.at, &mut data) {
                    true => reply.data(&mut stream, request.at, &data)?,
                    false => reply.status(&mut stream, EIO)?,
                }
            }
            (_, error) => reply.status(&mut stream, error)?,
        }
    }
    Ok(())
}

struct Session<'a> {
    stream: Peer<'a>,
    volume: &'a mut Client,
    offer: &'a Offer,
    negotiated: Negotiated,
    /// The requests in flight. The index of a slot is the tag of its request.
    slots: [Option<Request>; SLOTS],
}

impl Session<'_> {
    fn run(&mut self) -> anyhow::Result<()> {
        let (mut spins, mut moved) = (0, Instant::now());
        while !self.stream.1.has_cancelled() {
            let free = self.slots.iter().position(Option::is_none);
            let busy = self.slots.iter().any(Option::is_some);
            if let Some(free) = free
                && is_readable(self.stream.0, if busy { Duration::ZERO } else { NOTICED })?
            {
                match Request::receive(&mut self.stream)? {
                    None => return Ok(()),
                    Some(request) if request.kind == Kind::Disconnect => return self.complete_all(),
                    Some(request) => self.begin(free, request)?,
                }
                (spins, moved) = (0, Instant::now());
                continue;
            }
            if self.complete()? > 0 || !busy {
                (spins, moved) = (0, Instant::now());
                continue;
            }
            spins += 1;
            if spins > SPINS {
                std::thread::sleep(NAP);
                // QEMU would repeat the request for ever, so a drive waits until the volume gives it up.
                self.volume
                    .in_time(moved + TIMEOUT * if self.offer.writes_through { 3 } else { 1 })?;
            }
        }
        Ok(())
    }

    fn begin(&mut self, slot: usize, mut request: Request) -> anyhow::Result<()> {
        if self.offer.writes_through && request.kind != Kind::Flush {
            request.flags |= FUA;
        }
        let (memory, len) = (slot * SLOT, request.len as usize);
        let error = request.check(self.offer, self.negotiated);
        if error != 0 {
            if request.kind == Kind::Write {
                let data = Read::by_ref(&mut self.stream);
                io::copy(&mut data.take(u64::from(request.len)), &mut io::sink())?;
            }
            return Ok(self.reply(slot, request, error)?);
        }
        let range = u64::from(request.len);
        if request.kind == Kind::BlockStatus {
            let (has_data, len) = self.offer.allocation.run(request.at, request.at + range);
            if !has_data || !self.offer.probes {
                let reply = Reply {
                    cookie: request.cookie,
                    structured: true,
                };
                return Ok(reply.range(&mut self.stream, len as u32, has_data)?);
            }
        }
        match request.kind {
            Kind::Read | Kind::Write if len > SLOT => return self.alone(request),
            Kind::Trim | Kind::Zero if range > self.volume.range_max() => return self.alone(request),
            Kind::Read => self.volume.read(request.at, memory, len, slot),
            Kind::BlockStatus => self.volume.read(request.at, memory, len.min(SLOT), slot),
            Kind::Write => {
                self.stream.read_exact(self.volume.memory(memory, len))?;
                self.volume.write(request.at, memory, len, slot);
            }
            Kind::Trim => self.volume.discard(request.at, range, slot),
            Kind::Zero => self.volume.zero(request.at, range, slot),
            _ => self.volume.flush(slot),
        }
        self.slots[slot] = Some(request);
        Ok(())
    }

    /// Waits for all requests in flight, and answers them.
    fn complete_all(&mut self) -> anyhow::Result<()> {
        let mut end = Instant::now() + TIMEOUT;
        while self.slots.iter().any(Option::is_some) {
            if self.complete()? > 0 {
                end = Instant::now() + TIMEOUT;
            }
            self.volume.in_time(end)?;
        }
        Ok(())
    }

    /// Runs and answers a request that is too long to run concurrently with others.
    fn alone(&mut self, request: Request) -> anyhow::Result<()> {
        self.complete_all()?;
        let (at, len) = (request.at, request.len as usize);
        let mut succeeded = true;
        match request.kind {
            Kind::Read => {
                self.volume.read(at, 0, len, 0);
                succeeded = self.succeeds()?;
            }
            Kind::Write => {
                self.stream.read_exact(self.volume.memory(0, len))?;
                self.volume.write(at, 0, len, 0);
                succeeded = self.succeeds()?;
            }
            _ => {
                let (end, step) = (at + u64::from(request.len), self.volume.range_max());
                let mut at = at;
                while at < end && succeeded {
                    self.volume.zero(at, step.min(end - at), 0);
                    succeeded = self.succeeds()?;
                    at += step;
                }
            }
        }
        if succeeded && request.needs_flush() {
            self.volume.flush(0);
            succeeded = self.succeeds()?;
        }
        Ok(self.reply(0, request, if succeeded { 0 } else { EIO })?)
    }

    /// Answers a request. Data that was read for it begins at `slot`.
    fn reply(&mut self, slot: usize, request: Request, error: u32) -> io::Result<()> {
        let reply = Reply {
            cookie: request.cookie,
            structured: self.negotiated.structured,
        };
        let (to, memory, len) = (&mut self.stream, slot * SLOT, request.len as usize);
        match (request.kind, error) {
            (Kind::Read, 0) => reply.data(to, request.at, self.volume.memory(memory, len)),
            (Kind::BlockStatus, 0) => {
                let data = self.volume.memory(memory, len.min(SLOT));
                reply.block_status(to, data, request.flags & REQ_ONE != 0)
            }
            _ => reply.status(to, error),
        }
    }

    /// Waits for the only request in flight, and returns whether it succeeded. Fails if the volume does not answer.
    fn succeeds(&mut self) -> anyhow::Result<bool> {
        let mut result = 0;
        self.volume.wait(|_, ended| result = ended)?;
        Ok(result >= 0)
    }

    /// Answers the completed requests. Returns the number of completions.
    fn complete(&mut self) -> anyhow::Result<usize> {
        let mut done = [None; SLOTS];
        let (mut count, slots) = (0, &mut self.slots);
        self.volume.poll(|slot, result| {
            // Free the slot now, because the reply to an earlier request may fail.
            done[count] = slots[slot].take().map(|request| (slot, request, result));
            count += 1;
        })?;
        for (slot, request, result) in done.into_iter().flatten() {
            let failed = result < 0;
            if !failed && request.needs_flush() {
                // A FUA request is durable only after a flush, which reuses its slot.
                self.volume.flush(slot);
                self.slots[slot] = Some(Request {
                    kind: Kind::Flush,
                    flags: 0,
                    ..request
                });
                continue;
            }
            self.reply(slot, request, if failed { EIO } else { 0 })?;
        }
        Ok(count)
    }

    /// Waits for all requests in flight, without sending replies.
    fn drain(&mut self) -> anyhow::Result<()> {
        let mut left = self.slots.iter_mut().filter_map(Option::take).count();
        while left > 0 {
            self.volume.wait(|_, _| left -= 1)?;
        }
        Ok(())
    }
}
