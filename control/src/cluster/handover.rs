//! What a node's process leaves to the next one in a restart in place: its exports, with their sockets and guest memory.
//!
//! The descriptors cross the `exec` inside unread messages of one socket, which is the new program's standard input. So no
//! child of either process can inherit one, and all are closed if the new program fails. The last is a file with the JSON.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Seek, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use unibody_dataplane::frontend::SavedExport;

/// The format of a handover. A program that raises it keeps reading the older ones.
pub(super) const FORMAT: u32 = 1;
/// Most descriptors in one message: the kernel's limit.
const PER_MESSAGE: usize = 253;

/// The exports of a process that has ended.
#[derive(Serialize, Deserialize)]
pub struct Handover {
    pub(super) format: u32,
    /// When they were held, by the machine's monotonic clock.
    pub(super) held_at: Duration,
    pub(super) exports: Vec<SavedExport>,
    #[serde(skip)]
    pub(super) fds: Vec<OwnedFd>,
}

/// The newest formats that a program reads. `unibody node formats` prints them.
#[derive(Serialize, Deserialize)]
pub struct Formats {
    pub(super) version: String,
    pub(super) control: u32,
    pub(super) handover: u32,
}

impl Formats {
    /// The formats of this program.
    pub fn own() -> Self {
        Formats {
            version: env!("CARGO_PKG_VERSION").into(),
            control: unibody_state::FORMAT,
            handover: FORMAT,
        }
    }
}

impl Handover {
    /// Puts all into a socket.
    ///
    /// # Errors
    /// The system has no room for so many descriptors.
    pub fn pack(mut self) -> io::Result<OwnedFd> {
        let mut json = File::from(memfd_create("handover", MemfdFlags::CLOEXEC)?);
        json.write_all(&serde_json::to_vec(&self)?)?;
        json.rewind()?;
        self.fds.push(json.into());
        let (sender, receiver) = UnixStream::pair()?;
        for fds in self.fds.chunks(PER_MESSAGE) {
            let fds: Vec<_> = fds.iter().map(AsFd::as_fd).collect();
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(PER_MESSAGE))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(&fds));
            sendmsg(&sender, &[IoSlice::new(&[0])], &mut control, SendFlags::DONTWAIT)?;
        }
        Ok(receiver.into())
    }

    /// Empties the socket of [`Handover::pack`].
    ///
    /// # Errors
    /// It has no handover, or this process has too many open files. Its descriptors are closed then.
    pub fn unpack(socket: impl AsFd) -> io::Result<Self> {
        let (mut fds, mut is_whole) = (Vec::new(), true);
        loop {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(PER_MESSAGE))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
            match recvmsg(&socket, &mut [IoSliceMut::new(&mut [0])], &mut control, flags) {
                Ok(message) if message.bytes > 0 => is_whole &= !message.flags.contains(ReturnFlags::CTRUNC),
                _ => break,
            }
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(more) = message {
                    fds.extend(more);
                }
            }
        }
        let mut json = Vec::new();
        File::from(fds.pop().filter(|_| is_whole).ok_or(io::ErrorKind::InvalidData)?)
            .read_to_end(&mut json)?;
        Ok(Handover {
            fds,
            ..serde_json::from_slice(&json)?
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_unchanged() {
        let golden = include_str!("../../golden/handover-1.json").trim_end();
        let handover: Handover = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_string(&handover).unwrap(), golden);
    }

    #[test]
    fn more_descriptors_than_one_message_holds_arrive_in_their_order() {
        let file = |len| {
            let file = File::from(memfd_create("test", MemfdFlags::CLOEXEC).unwrap());
            file.set_len(len).unwrap();
            file.into()
        };
        let handover = Handover {
            format: FORMAT,
            held_at: Duration::ZERO,
            exports: Vec::new(),
            fds: (0..300).map(file).collect(),
        };
        let socket = handover.pack().unwrap();
        let fds = Handover::unpack(&socket).unwrap().fds;
        assert!(
            fds.into_iter()
                .map(|fd| File::from(fd).metadata().unwrap().len())
                .eq(0..300)
        );
        assert!(
            Handover::unpack(&socket).is_err(),
            "nothing is left for a child to inherit"
        );
    }
}
