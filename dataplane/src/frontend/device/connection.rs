//! The connection to a front end. It passes complete messages from the socket to the session, one at a time.
//!
//! A message is read only when it has fully arrived and the socket has room for the reply, so this module never blocks
//! on the front end. A message that affects a running queue is handled after the reactor has returned that queue.

use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use vhost::vhost_user::{BackendReqHandler, Error};

use super::Device;
use super::session::Session;
use super::session::saved::{SavedSession, keep};
use crate::frontend::last::ClosesLast;
use crate::frontend::{count, lock};

const GET_FEATURES: u32 = 1;
const SET_FEATURES: u32 = 2;
const SET_PROTOCOL_FEATURES: u32 = 16;
const SET_BACKEND_REQ_FD: u32 = 21;
const CONFIG_CHANGE_MSG: u32 = 2;
const HEADER_BYTES: usize = 12;
const FLAG_VERSION: u32 = 1;
const FLAG_REPLY: u32 = 4;
const FLAG_NEED_REPLY: u32 = 8;
/// A longer payload is refused, so it is not waited for.
const PAYLOAD_MAX: usize = 4096;

type Handler = BackendReqHandler<Mutex<Session>>;

enum Socket {
    /// No message has come yet.
    New(UnixStream),
    Open(Handler),
    Closed,
}

/// The peeked beginning of the next message.
struct Next {
    header: [u8; HEADER_BYTES],
    code: u32,
    /// The payload's first `u32`, if it arrived with the header. In messages about one queue, this is the queue's
    /// index.
    queue: Option<u32>,
    /// The front end has closed the connection since.
    is_last: bool,
}

/// A front end's socket and its session.
pub(super) struct Connection {
    socket: Socket,
    session: Arc<Mutex<Session>>,
    /// The connection will be closed as soon as all queues have been returned.
    over: bool,
    _last: Option<ClosesLast>,
}

impl Connection {
    pub(super) fn new(stream: UnixStream, device: &Arc<Device>) -> Self {
        let last = ClosesLast::new(&stream).inspect_err(|error| {
            device.report(&format!(
                "if the node is killed, Cloud Hypervisor may not reconnect to this volume: {error}"
            ));
        });
        device.shared.is_silent.store(true, Ordering::Relaxed);
        Connection {
            _last: last.ok(),
            socket: Socket::New(stream),
            session: Arc::new(Mutex::new(Session::new(device))),
            over: false,
        }
    }

    pub(super) fn over(&self) -> bool {
        self.over
    }

    pub(super) fn give_up(&mut self) {
        self.over = true;
    }

    pub(super) fn session(&self) -> MutexGuard<'_, Session> {
        lock(&self.session)
    }

    /// The socket and, once a message has come, the session. `None` if the connection is about to end.
    pub(super) fn save(&self, fds: &mut Vec<OwnedFd>) -> io::Result<Option<(usize, Option<SavedSession>)>> {
        Ok(match &self.socket {
            Socket::New(stream) if !self.over => Some((keep(fds, stream)?, None)),
            Socket::Open(handler) if !self.over => Some((
                keep(fds, handler.try_clone_connection()?)?,
                Some(self.session().save(fds)?),
            )),
            _ => None,
        })
    }

    /// Makes a new connection continue a saved session.
    pub(super) fn restore(
        &mut self,
        device: &Device,
        saved: &SavedSession,
        fds: &[OwnedFd],
    ) -> io::Result<()> {
        if let Socket::New(stream) = std::mem::replace(&mut self.socket, Socket::Closed) {
            device.shared.is_silent.store(false, Ordering::Relaxed);
            self.session().restore(saved, fds)?;
            self.socket = Socket::Open(negotiated(stream, &self.session, saved.protocol, saved.features)?);
        }
        Ok(())
    }

    /// Handles the next message if it is complete. Returns true if another one may be waiting.
    pub(super) fn step(&mut self, device: &Arc<Device>) -> bool {
        let fd = match &self.socket {
            Socket::New(stream) => stream.as_raw_fd(),
            Socket::Open(handler) => handler.as_raw_fd(),
            Socket::Closed => return false,
        };
        let handled = match next(fd) {
            Ok(None) => return false,
            Ok(Some(next)) => {
                if !lock(&self.session).quiesce_for(next.code, next.queue) {
                    // The queue may wait for room for any time, which must not keep the connection of a killed VMM open.
                    self.over = next.is_last;
                    return self.over;
                }
                self.handle(&next, device)
            }
            Err(error) => Err(error),
        };
        match handled {
            Ok(()) => {}
            Err(_) if std::mem::take(&mut lock(&self.session).tolerable) => {
                count(&device.shared.counters.messages_refused);
            }
            Err(Error::Disconnected | Error::SocketBroken(_)) => self.over = true,
            Err(error) => {
                count(&device.shared.counters.messages_refused);
                device.report(&format!("connection closed: {error}"));
                self.over = true;
            }
        }
        if !self.over {
            lock(&self.session).go_on();
        }
        true
    }

    fn handle(&mut self, next: &Next, device: &Device) -> Result<(), Error> {
        if let Socket::New(_) = self.socket
            && let Socket::New(stream) = std::mem::replace(&mut self.socket, Socket::Closed)
        {
            device.shared.is_silent.store(false, Ordering::Relaxed);
            let handler = handler(stream, next.code, &self.session).map_err(Error::SocketError)?;
            self.socket = Socket::Open(handler);
        }
        let Socket::Open(handler) = &mut self.socket else {
            return Err(Error::Disconnected);
        };
        if next.code == SET_BACKEND_REQ_FD && next.header[8..] == [0; 4] {
            return take_back_channel(handler.as_raw_fd(), &self.session, device).map_err(Error::SocketError);
        }
        handler.handle_request()
    }
}

/// Peeks at the next message. Returns `None` unless it is complete and there is room for the reply.
fn next(fd: RawFd) -> Result<Option<Next>, Error> {
    let mut poll = libc::pollfd {
        fd,
        events: libc::POLLIN | libc::POLLOUT | libc::POLLRDHUP,
        revents: 0,
    };
    // SAFETY: passes one valid local `pollfd`. The timeout is zero.
    unsafe { libc::poll(&mut poll, 1, 0) };
    // Check for a hangup before reading: everything that the front end sent before it has arrived by now.
    let ended = poll.revents & (libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR) != 0;
    // A socket is writable only while most of its buffer is free, which is far more than any reply needs. A front end
    // must read its pending replies before it gets another one.
    if !ended && poll.revents & libc::POLLOUT == 0 {
        return Ok(None);
    }
    // Count the bytes before peeking. In the other order, bytes that arrive in between would make the header look
    // fragmented. In this order they are seen by the next call.
    let mut there: libc::c_int = 0;
    // SAFETY: FIONREAD writes the number of readable bytes into our local int.
    unsafe { libc::ioctl(fd, libc::FIONREAD, &mut there) };
    let there = there.max(0) as usize;
    let mut bytes = [0u8; HEADER_BYTES + 4];
    // SAFETY: receives into a buffer of that length; the descriptor is the caller's and open.
    let peeked = unsafe {
        libc::recv(
            fd,
            bytes.as_mut_ptr().cast(),
            bytes.len(),
            libc::MSG_PEEK | libc::MSG_DONTWAIT,
        )
    };
    let part = match ended {
        true => Err(Error::Disconnected),
        false => Ok(None),
    };
    let peeked = peeked.max(0) as usize;
    if peeked < HEADER_BYTES {
        // A peek stops at data that carries descriptors, so a header that is split there can never be peeked in full.
        return match there >= HEADER_BYTES {
            true => Err(Error::PartialMessage),
            false => part,
        };
    }
    let number = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let payload = number(8) as usize;
    if payload <= PAYLOAD_MAX && there < HEADER_BYTES + payload {
        return part;
    }
    let mut header = [0; HEADER_BYTES];
    header.copy_from_slice(&bytes[..HEADER_BYTES]);
    Ok(Some(Next {
        header,
        code: number(0),
        queue: (peeked == bytes.len() && payload >= 4).then(|| number(HEADER_BYTES)),
        is_last: ended,
    }))
}

/// The handler of a connection's messages.
///
/// A front end that starts with SET_FEATURES has already negotiated with an earlier process. QEMU does not notice a
/// disconnect while it is not using the device (its guest is paused or has no driver), and continues as if on the old
/// connection. All offered features therefore count as acknowledged.
fn handler(stream: UnixStream, first: u32, session: &Arc<Mutex<Session>>) -> io::Result<Handler> {
    if first != SET_FEATURES {
        return Ok(BackendReqHandler::from_stream(stream, Arc::clone(session)));
    }
    let offered = lock(session).offered_protocol().bits();
    negotiated(stream, session, offered, 0)
}

/// The handler of a connection whose features an earlier process has negotiated. The vhost crate tracks only messages that
/// it has handled, so the negotiation is replayed to it.
fn negotiated(
    stream: UnixStream,
    session: &Arc<Mutex<Session>>,
    protocol: u64,
    features: u64,
) -> io::Result<Handler> {
    let (mut ours, theirs) = UnixStream::pair()?;
    let mut handler = BackendReqHandler::from_stream(theirs, Arc::clone(session));
    let mut acknowledge = |code: u32, payload: &[u8]| {
        let header = [code, FLAG_VERSION, payload.len() as u32];
        ours.write_all(&header.map(u32::to_le_bytes).concat())?;
        ours.write_all(payload)?;
        handler.handle_request().map_err(io::Error::other)
    };
    acknowledge(GET_FEATURES, &[])?;
    acknowledge(SET_PROTOCOL_FEATURES, &protocol.to_le_bytes())?;
    acknowledge(SET_FEATURES, &features.to_le_bytes())?;
    // SAFETY: both descriptors are open. The handler still owns its descriptor, which now refers to the front end's
    // connection. Nothing else holds that descriptor number.
    if unsafe { libc::dup3(stream.as_raw_fd(), handler.as_raw_fd(), libc::O_CLOEXEC) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(handler)
}

/// Handles SET_BACKEND_REQ_FD, which passes the socket for messages to the front end. The vhost crate would not expose
/// that descriptor.
fn take_back_channel(fd: RawFd, session: &Mutex<Session>, device: &Device) -> io::Result<()> {
    let mut header = [0u8; HEADER_BYTES];
    let back = receive_fd(fd, &mut header)?;
    let session = lock(session);
    let Some(back) = back.filter(|_| session.wants_back_channel()) else {
        return Err(io::Error::other(
            "a back channel without socket, or not negotiated",
        ));
    };
    device.listens(back);
    let flags = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
    if flags & FLAG_NEED_REPLY != 0 && session.acknowledges() {
        let mut reply = [0u8; HEADER_BYTES + 8];
        reply[..4].copy_from_slice(&SET_BACKEND_REQ_FD.to_le_bytes());
        reply[4..8].copy_from_slice(&(FLAG_VERSION | FLAG_REPLY).to_le_bytes());
        reply[8..12].copy_from_slice(&8u32.to_le_bytes());
        send(fd, &reply)?;
    }
    Ok(())
}

/// Notifies a front end of a configuration change. Returns false if the message cannot be sent at once.
pub(super) fn notice(socket: &OwnedFd) -> bool {
    let mut message = [0u8; HEADER_BYTES];
    message[..4].copy_from_slice(&CONFIG_CHANGE_MSG.to_le_bytes());
    message[4..8].copy_from_slice(&FLAG_VERSION.to_le_bytes());
    send(socket.as_raw_fd(), &message).is_ok()
}

/// Sends all bytes without blocking, or fails.
fn send(fd: RawFd, bytes: &[u8]) -> io::Result<()> {
    let flags = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT;
    // SAFETY: sends a buffer of that length; no signal if the front end is gone.
    let sent = unsafe { libc::send(fd, bytes.as_ptr().cast(), bytes.len(), flags) };
    match sent == bytes.len() as isize {
        true => Ok(()),
        false => Err(io::Error::last_os_error()),
    }
}

/// Receives a header and the one descriptor that came with it.
fn receive_fd(fd: RawFd, header: &mut [u8; HEADER_BYTES]) -> io::Result<Option<OwnedFd>> {
    let mut vector = libc::iovec {
        iov_base: header.as_mut_ptr().cast(),
        iov_len: header.len(),
    };
    // Room for one descriptor, aligned for a control message; the kernel closes what does not fit.
    let mut control = [0u64; 4];
    // SAFETY: an all-zero msghdr is valid.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = &mut vector;
    message.msg_iovlen = 1;
    message.msg_control = control.as_mut_ptr().cast();
    // SAFETY: computes a length.
    message.msg_controllen = unsafe { libc::CMSG_SPACE(size_of::<RawFd>() as u32) } as usize;
    // SAFETY: all buffers that the message refers to are alive and have the stated lengths.
    let n = unsafe { libc::recvmsg(fd, &mut message, libc::MSG_CMSG_CLOEXEC) };
    if n < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel filled in the control buffer; the macros stay inside its length.
    unsafe {
        let first = libc::CMSG_FIRSTHDR(&message);
        let is_fd = !first.is_null()
            && (*first).cmsg_level == libc::SOL_SOCKET
            && (*first).cmsg_type == libc::SCM_RIGHTS
            && (*first).cmsg_len >= libc::CMSG_LEN(size_of::<RawFd>() as u32) as usize;
        if !is_fd {
            return Ok(None);
        }
        Ok(Some(OwnedFd::from_raw_fd(
            libc::CMSG_DATA(first).cast::<RawFd>().read_unaligned(),
        )))
    }
}
