//! The port of a node, which serves both other nodes and the users of the API.
//!
//! A connection that begins like a handshake has to prove that it comes from a node before anything more is
//! read from it. Any other connection is for the API. Until a connection is identified, it has a thread of its own,
//! for a few seconds at most. There are at most [`UNKNOWN_MAX`] such connections. A further one replaces the oldest, so
//! that silent connections cannot block the port.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use unibody_dataplane::wire::handshake::{self, Purpose};

use super::links::Links;
use crate::raft::Cluster;
use crate::spawn::spawn;

/// Most connections that are not identified yet.
const UNKNOWN_MAX: usize = 128;
/// Time for a connection to identify itself.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after the system refused a connection, and the longest pause between two reads while the first bytes of a
/// connection are incomplete.
const PAUSE: Duration = Duration::from_millis(50);

/// The connections that are not identified yet, oldest first, and the number for the next one.
#[derive(Default)]
struct Unknown(Mutex<(BTreeMap<u64, TcpStream>, u64)>);

impl Unknown {
    fn lock(&self) -> MutexGuard<'_, (BTreeMap<u64, TcpStream>, u64)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a connection, and closes the oldest one if there are too many.
    fn enter(self: &Arc<Self>, stream: &TcpStream) -> io::Result<Place> {
        let stream = stream.try_clone()?;
        let (streams, next) = &mut *self.lock();
        if streams.len() >= UNKNOWN_MAX
            && let Some((_, oldest)) = streams.pop_first()
        {
            // The shutdown wakes the thread that reads from this connection.
            oldest.shutdown(Shutdown::Both).ok();
        }
        streams.insert(*next, stream);
        *next += 1;
        let (unknown, number) = (Arc::clone(self), *next - 1);
        Ok(Place { unknown, number })
    }
}

/// The place of one connection in [`Unknown`]. Dropping it frees the place.
struct Place {
    unknown: Arc<Unknown>,
    number: u64,
}

impl Place {
    /// Whether no other connection has replaced this one.
    fn is_held(&self) -> bool {
        self.unknown.lock().0.contains_key(&self.number)
    }

    /// Frees the place, because the connection is identified. Returns false if another connection has replaced it.
    fn leave(&self) -> bool {
        self.unknown.lock().0.remove(&self.number).is_some()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.leave();
    }
}

/// The parts of the node that handle identified connections.
pub(crate) struct Services {
    pub(crate) cluster: Arc<Cluster>,
    pub(super) links: Arc<Links>,
    pub(crate) http: tokio::sync::mpsc::Sender<TcpStream>,

    /// False for a witness, which takes no links.
    pub(crate) has_reactors: bool,
}

/// Accepts connections until the process ends. Returns the address, because the system may have chosen the port.
pub(crate) fn open(listener: TcpListener, services: Arc<Services>) -> io::Result<SocketAddr> {
    let address = listener.local_addr()?;
    let unknown = Arc::new(Unknown::default());
    spawn("door", move || {
        for stream in listener.incoming() {
            let Ok(stream) = stream else {
                std::thread::sleep(PAUSE);
                continue;
            };
            let Ok(place) = unknown.enter(&stream) else {
                std::thread::sleep(PAUSE);
                continue;
            };
            let services = Arc::clone(&services);
            // Errors are ignored: a peer whose handshake failed was told why, or has disconnected.
            spawn("greeter", move || drop(identify(stream, &services, &place))).ok();
        }
    })?;
    Ok(address)
}

/// Identifies a connection, and passes it on to the part of the node that handles it.
fn identify(stream: TcpStream, services: &Services, place: &Place) -> io::Result<()> {
    if !is_node(&stream, IDENTIFY_TIMEOUT, || place.is_held())? {
        if !place.leave() {
            return Ok(());
        }
        stream.set_read_timeout(None)?;
        // This fails if the channel is full, because users connect faster than they are served.
        return services.http.try_send(stream).map_err(io::Error::other);
    }
    stream.set_read_timeout(None)?;
    let purposes = &[Purpose::Control, Purpose::Data][..1 + usize::from(services.has_reactors)];
    let Some(connection) = services.cluster.greet(stream, purposes).filter(|_| place.leave()) else {
        return Ok(());
    };
    match connection.purpose {
        Purpose::Control => services.cluster.accept(connection),
        Purpose::Data => services.links.add(connection, None)?,
    }
    Ok(())
}

/// Whether a connection begins like a handshake. The bytes stay in the stream. Fails after `timeout`, or once
/// `is_wanted` returns false.
fn is_node(stream: &TcpStream, timeout: Duration, is_wanted: impl Fn() -> bool) -> io::Result<bool> {
    let end = Instant::now() + timeout;
    let mut pause = Duration::from_millis(1);
    let mut head = [0; handshake::MAGIC.len()];
    loop {
        let remaining = end.saturating_duration_since(Instant::now());
        if remaining.is_zero() || !is_wanted() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.set_read_timeout(Some(remaining))?;
        match stream.peek(&mut head)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            n if head[..n] != handshake::MAGIC[..n] => return Ok(false),
            n if n == head.len() => return Ok(true),
            // The rest may still arrive. The pauses grow, in case the peer sends single bytes only to cause work.
            _ => std::thread::sleep(pause.min(remaining)),
        }
        pause = PAUSE.min(pause * 2);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// How often this thread has slept so far.
    fn sleeps() -> u64 {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        line.unwrap().trim().parse().unwrap()
    }

    #[test]
    fn silent_connections_do_not_keep_others_out() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let unknown = Arc::new(Unknown::default());
        let connect = || {
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (server, _) = listener.accept().unwrap();
            let place = unknown.enter(&server).unwrap();
            (client, server, place)
        };
        let silent: Vec<_> = (0..UNKNOWN_MAX).map(|_| connect()).collect();
        assert!(silent.iter().all(|(_, _, place)| place.is_held()));
        let (mut client, server, place) = connect();
        let ended = is_node(&silent[0].1, IDENTIFY_TIMEOUT, || true).unwrap_err();
        assert_eq!(ended.kind(), io::ErrorKind::UnexpectedEof);
        assert!(!silent[0].2.leave() && silent[1].2.is_held());
        client.write_all(&handshake::MAGIC).unwrap();
        assert!(is_node(&server, IDENTIFY_TIMEOUT, || place.is_held()).unwrap() && place.leave());
    }

    #[test]
    fn an_incomplete_handshake_does_not_keep_the_thread_busy() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (stream, _) = listener.accept().unwrap();
        client.write_all(&handshake::MAGIC[..1]).unwrap();
        let before = sleeps();
        let found = is_node(&stream, Duration::from_millis(500), || true);
        assert_eq!(found.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(
            sleeps() - before < 50,
            "the thread woke {} times for one byte",
            sleeps() - before
        );
        client.write_all(&handshake::MAGIC[1..]).unwrap();
        assert!(is_node(&stream, IDENTIFY_TIMEOUT, || true).unwrap());
    }
}
