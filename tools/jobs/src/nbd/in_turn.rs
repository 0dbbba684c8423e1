//! Serves a disk that is no volume to one connection, one request after the other.

use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use super::reply::Reply;
use super::{EIO, Kind, Offer, Peer, Request, handshake};
use crate::caller::Caller;

/// Serves a read-only disk. `read` fills a buffer from an offset, and says whether it could.
pub(crate) fn serve_reads(
    stream: &UnixStream,
    size: u64,
    caller: &Caller,
    read: impl FnMut(u64, &mut [u8]) -> bool,
) -> io::Result<()> {
    let offer = Offer::read_only(size);
    serve(Peer::new(stream, caller)?, &offer, read, |_, _| Ok(()))
}

/// Serves a small disk without a cache, until the client has been silent for `idle`. A write is answered when `write` returns. If that
/// fails, the connection ends without an answer, so QEMU repeats the request.
pub(crate) fn serve_flash(
    stream: &UnixStream,
    size: u64,
    idle: Duration,
    read: impl FnMut(u64, &mut [u8]) -> bool,
    write: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let caller = Caller::default();
    let peer = Peer {
        stall_max: Some(idle),
        ..Peer::new(stream, &caller)?
    };
    let offer = Offer {
        writable: true,
        is_plain: true,
        ..Offer::read_only(size)
    };
    match serve(peer, &offer, read, write) {
        Err(error) if error.kind() == io::ErrorKind::TimedOut => Ok(()),
        outcome => outcome,
    }
}

fn serve(
    mut stream: Peer<'_>,
    offer: &Offer,
    mut read: impl FnMut(u64, &mut [u8]) -> bool,
    mut write: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let Some(negotiated) = handshake::greet(&mut stream, offer)? else {
        return Ok(());
    };
    while let Some(request) = Request::receive(&mut stream)? {
        let reply = Reply {
            cookie: request.cookie,
            structured: negotiated.structured,
        };
        match (request.kind, request.check(offer, negotiated)) {
            (Kind::Write, 0) => {
                let mut data = vec![0; request.len as usize];
                stream.read_exact(&mut data)?;
                write(request.at, &data)?;
                reply.status(&mut stream, 0)?;
            }
            // The data of a refused write is still unread, and zeros were not offered.
            (Kind::Disconnect | Kind::Write, _) | (Kind::Zero, 0) => break,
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
