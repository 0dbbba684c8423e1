//! A handshake over a blocking socket, within a time limit.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use super::{Handshake, HandshakeError, MESSAGE_MAX, Peer};

/// Limits for draining a refused peer's input: the total bytes, and the time per read.
const DRAIN_MAX: usize = 1024;
const DRAIN_TIME: Duration = Duration::from_millis(100);

/// Runs a handshake over a blocking socket, taking at most `limit` in total. On success, clears the socket's timeouts.
///
/// # Errors
/// The handshake failed, and the caller must drop the socket. The peer was told the reason if possible.
pub fn run(
    socket: &mut TcpStream,
    mut handshake: Handshake,
    limit: Duration,
) -> Result<Peer, HandshakeError> {
    let deadline = Instant::now() + limit;
    let left = || {
        let left = deadline.saturating_duration_since(Instant::now());
        // A socket timeout cannot be zero, which would mean no timeout.
        (!left.is_zero()).then_some(left).ok_or(HandshakeError::TimedOut)
    };
    let mut room = [0; MESSAGE_MAX];
    loop {
        socket.set_write_timeout(Some(left()?))?;
        socket.write_all(&handshake.output()).map_err(late)?;
        let wants = handshake.wants();
        if wants == 0 {
            break;
        }
        socket.set_read_timeout(Some(left()?))?;
        let got = match socket.read(&mut room[..wants]) {
            Ok(0) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            Ok(got) => got,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(late(error)),
        };
        if let Err(error) = handshake.input(&room[..got]) {
            tell_and_drain(socket, &handshake.output(), deadline);
            return Err(error);
        }
    }
    socket.set_read_timeout(None)?;
    socket.set_write_timeout(None)?;
    // The handshake needs no more input and reported no error, so it has succeeded.
    handshake.finish().ok_or(HandshakeError::Malformed("unfinished"))
}

/// Sends the reason for the refusal, as far as possible. What the peer sent meanwhile is read and dropped: if a socket
/// is closed with unread bytes, the peer may not receive what was sent last.
fn tell_and_drain(socket: &mut TcpStream, output: &[u8], deadline: Instant) {
    let mut left = DRAIN_MAX;
    let mut tell = || {
        socket.write_all(output)?;
        socket.shutdown(Shutdown::Write)?;
        let mut room = [0; 256];
        while left > 0 {
            let time = deadline.saturating_duration_since(Instant::now());
            socket.set_read_timeout(Some(time.clamp(Duration::from_millis(1), DRAIN_TIME)))?;
            match socket.read(&mut room)? {
                0 => break,
                got => left = left.saturating_sub(got),
            }
        }
        Ok(())
    };
    // The handshake has failed already, so errors are ignored.
    let _: io::Result<()> = tell();
}

fn late(error: io::Error) -> HandshakeError {
    match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => HandshakeError::TimedOut,
        _ => error.into(),
    }
}
