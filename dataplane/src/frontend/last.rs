//! Makes a connection the last socket of a dying process that the kernel closes.
//!
//! Cloud Hypervisor reconnects as soon as its connection ends, and tries again only while that is refused. If the
//! listening socket of the dying process still takes the new connection, the guest loses its disk. The kernel closes
//! the descriptors of a process in an order of its own. But a descriptor in an unread message is closed only as a
//! consequence of closing the socket with that message, and so after all of them.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;

/// A socket whose unread message keeps a connection open.
pub(super) struct ClosesLast {
    _holder: UnixStream,
}

impl ClosesLast {
    /// Keeps `connection` open until the result is dropped.
    pub(super) fn new(connection: &UnixStream) -> io::Result<Self> {
        let (sender, holder) = UnixStream::pair()?;
        let mut byte = [0u8];
        let mut vector = libc::iovec {
            iov_base: byte.as_mut_ptr().cast(),
            iov_len: byte.len(),
        };
        // Room for one descriptor, aligned for a control message.
        let mut control = [0u64; 4];
        // SAFETY: an all-zero msghdr is valid. `control` has room for a header and one descriptor, so the macros stay
        // inside it and the first header is not null. All buffers outlive the call, which only reads them.
        let sent = unsafe {
            let mut message: libc::msghdr = std::mem::zeroed();
            message.msg_iov = &mut vector;
            message.msg_iovlen = 1;
            message.msg_control = control.as_mut_ptr().cast();
            message.msg_controllen = libc::CMSG_SPACE(size_of::<RawFd>() as u32) as usize;
            let header = libc::CMSG_FIRSTHDR(&message);
            (*header).cmsg_level = libc::SOL_SOCKET;
            (*header).cmsg_type = libc::SCM_RIGHTS;
            (*header).cmsg_len = libc::CMSG_LEN(size_of::<RawFd>() as u32) as usize;
            libc::CMSG_DATA(header)
                .cast::<RawFd>()
                .write_unaligned(connection.as_raw_fd());
            libc::sendmsg(sender.as_raw_fd(), &message, libc::MSG_DONTWAIT)
        };
        match sent {
            1 => Ok(ClosesLast { _holder: holder }),
            _ => Err(io::Error::last_os_error()),
        }
    }
}
