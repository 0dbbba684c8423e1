//! The socket options of a link's connection.

use std::io;
use std::net::TcpStream;
use std::os::fd::AsRawFd;

/// Idle seconds before the first keepalive probe, and the interval between probes.
const KEEPALIVE_S: libc::c_int = 1;
/// Number of unanswered probes after which the connection is closed.
const KEEPALIVE_TRIES: libc::c_int = 3;
/// How long sent data may stay unacknowledged, in milliseconds. Equals an owner's timeout for a replica.
const UNACKNOWLEDGED_MS: libc::c_int = 3_000;

/// Sends small frames without delay, and detects a dead peer within about three seconds, with or without traffic. The
/// kernel sends the probes, so an idle link costs this process nothing.
///
/// # Errors
/// When the kernel refuses an option.
pub fn prepare(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    set(socket, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1)?;
    set(socket, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, KEEPALIVE_S)?;
    set(socket, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, KEEPALIVE_S)?;
    set(socket, libc::IPPROTO_TCP, libc::TCP_KEEPCNT, KEEPALIVE_TRIES)?;
    set(
        socket,
        libc::IPPROTO_TCP,
        libc::TCP_USER_TIMEOUT,
        UNACKNOWLEDGED_MS,
    )
}

fn set(socket: &TcpStream, level: libc::c_int, name: libc::c_int, value: libc::c_int) -> io::Result<()> {
    // SAFETY: the descriptor is open, and the value is an int that outlives the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            (&raw const value).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
