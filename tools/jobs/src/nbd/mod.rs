//! An NBD server on a local socket, for programs such as `qemu-img` and `nbdcopy`. It forwards their requests to the
//! volume's vhost-user socket.
//!
//! Requests of all connections run concurrently, and are answered as they complete (`session`).
//!
//! vhost-user does not report which blocks are allocated. So block status comes from the offer's allocation, or is found
//! by reading.

mod handshake;
mod in_turn;
mod reply;
mod session;

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use handshake::Negotiated;
pub(crate) use handshake::Offer;
pub(crate) use in_turn::{serve_flash, serve_reads};
use session::Session;

use crate::caller::{Caller, NOTICED};
use crate::volume_io::{Client, TAKE};

/// Maximum length of a read or write. NBD clients assume this limit unless another one is negotiated.
pub(super) const DATA_MAX: u64 = 32 << 20;
/// Maximum number of connections. fio makes one for each job.
const CONNECTIONS_MAX: usize = 256;
/// The interval at which an idle server looks for finished handshakes.
const GREETED: Duration = Duration::from_millis(1);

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
    Client::connect(socket, TAKE, DATA_MAX as usize)
}

/// A connection to a client. A cancelled job ends even if the client stalls within a message or does not read
/// its replies.
struct Peer<'a> {
    stream: &'a UnixStream,
    caller: &'a Caller,
    /// For how long it may stall, if others wait meanwhile.
    stall_max: Option<Duration>,
}

impl<'a> Peer<'a> {
    fn new(stream: &'a UnixStream, caller: &'a Caller) -> io::Result<Self> {
        stream.set_read_timeout(Some(NOTICED))?;
        stream.set_write_timeout(Some(NOTICED))?;
        Ok(Peer {
            stream,
            caller,
            stall_max: None,
        })
    }

    /// Retries a read or write after a timeout or an interruption, until the job is cancelled.
    fn patiently(&self, mut act: impl FnMut(&UnixStream) -> io::Result<usize>) -> io::Result<usize> {
        use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
        let mut since = None;
        loop {
            self.caller.check().map_err(io::Error::other)?;
            match act(self.stream) {
                Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => {}
                outcome => return outcome,
            }
            let stalled = since.get_or_insert_with(Instant::now).elapsed();
            if self.stall_max.is_some_and(|most| stalled > most) {
                return Err(io::Error::new(
                    TimedOut,
                    "an NBD client was disconnected, because it has stalled and others wait",
                ));
            }
        }
    }
}

impl Read for Peer<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.patiently(|mut stream| stream.read(to))
    }
}

impl Write for Peer<'_> {
    fn write(&mut self, from: &[u8]) -> io::Result<usize> {
        self.patiently(|mut stream| stream.write(from))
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
    let Some(negotiated) = handshake::greet(&mut Peer::new(stream, caller)?, offer)? else {
        return Ok(());
    };
    let (mut session, mut outcome) = (Session::new(volume, offer, caller), Ok(()));
    session.add(stream.try_clone()?, negotiated);
    while session.connections() > 0 {
        session.turn(None, NOTICED, |error| outcome = Err(error))?;
    }
    Ok(outcome?)
}

/// Serves all clients of a listener at once, until the job is cancelled. The error of a client ends only its connection.
pub(super) fn serve_all(
    listener: &UnixListener,
    volume: &mut Client,
    offer: &Offer,
    caller: &Caller,
) -> anyhow::Result<()> {
    let mut session = Session::new(volume, offer, caller);
    let warn = |error: io::Error| caller.warn_if((!caller.has_cancelled()).then(|| error.to_string()));
    std::thread::scope(|scope| {
        // A client may take its time for the handshake, so each has a thread for that.
        let mut greetings: Vec<(UnixStream, ScopedJoinHandle<'_, io::Result<Option<Negotiated>>>)> =
            Vec::new();
        let mut run = || {
            while !caller.has_cancelled() || session.connections() > 0 {
                for (stream, greeting) in greetings.extract_if(.., |(_, greeting)| greeting.is_finished()) {
                    match greeting.join().expect("a handshake does not panic") {
                        Ok(Some(negotiated)) => session.add(stream, negotiated),
                        Ok(None) => {}
                        Err(error) => warn(error),
                    }
                }
                let wait = if greetings.is_empty() { NOTICED } else { GREETED };
                if !session.turn(Some(listener), wait, warn)? {
                    continue;
                }
                let (stream, _) = listener.accept()?;
                if session.connections() + greetings.len() >= CONNECTIONS_MAX {
                    caller.warn(format!(
                        "a client was refused: at most {CONNECTIONS_MAX} can be connected"
                    ));
                    continue;
                }
                let theirs = stream.try_clone()?;
                greetings.push((
                    stream,
                    scope.spawn(move || handshake::greet(&mut Peer::new(&theirs, caller)?, offer)),
                ));
            }
            anyhow::Ok(())
        };
        let outcome = run();
        for (stream, _) in &greetings {
            stream.shutdown(Shutdown::Both).ok();
        }
        outcome
    })
}
