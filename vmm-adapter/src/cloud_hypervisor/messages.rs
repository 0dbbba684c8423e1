//! The messages of Cloud Hypervisor's migration. Each request gets one answer. Both begin with 16 bytes: a code of 2 bytes,
//! 6 zeros, and the length of the payload.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};

pub(super) const START: u64 = 1;
pub(super) const CONFIG: u64 = 2;
pub(super) const STATE: u64 = 3;
/// The payload is a table of addresses and lengths. Their bytes follow it.
pub(super) const MEMORY: u64 = 4;
/// The payload is the number of a memory slot, with the slot's file.
pub(super) const MEMORY_FD: u64 = 7;
pub(super) const COMPLETE_PAUSED: u64 = 8;
/// The answer to a request that has succeeded.
const OK: u64 = 1;
/// Longest payload, bytes: the table of every other page of 1 TiB.
const PAYLOAD_MAX: u64 = 2 << 30;

/// A request.
pub(super) struct Message {
    pub(super) code: u64,
    pub(super) payload: Vec<u8>,
    pub(super) file: Option<OwnedFd>,
}

fn number(from: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    from.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

impl Message {
    pub(super) fn new(code: u64, payload: Vec<u8>) -> Self {
        Message {
            code,
            payload,
            file: None,
        }
    }

    /// Reads a message without a file.
    pub(super) fn read(from: &mut dyn Read) -> io::Result<Self> {
        Message::read_rest(number(from)?, from)
    }

    fn read_rest(code: u64, from: &mut dyn Read) -> io::Result<Self> {
        let (len, mut payload) = (number(from)?, Vec::new());
        if len > PAYLOAD_MAX || from.take(len).read_to_end(&mut payload)? as u64 != len {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(Message::new(code, payload))
    }

    /// Reads a message of a VMM.
    pub(super) fn receive(mut vmm: &UnixStream) -> io::Result<Self> {
        let code = number(&mut vmm)?;
        if code != MEMORY_FD {
            return Message::read_rest(code, &mut vmm);
        }
        number(&mut vmm)?;
        let (mut payload, mut space) = (
            vec![0; 4],
            [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))],
        );
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(
            vmm,
            &mut [IoSliceMut::new(&mut payload)],
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )?;
        let file = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        Ok(Message {
            code,
            payload,
            file: Some(file.ok_or(io::ErrorKind::InvalidData)?),
        })
    }

    fn head(&self) -> Vec<u8> {
        [self.code, self.payload.len() as u64]
            .map(u64::to_le_bytes)
            .concat()
    }

    /// Writes the message without its file.
    pub(super) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&[&self.head()[..], &self.payload].concat())
    }

    /// Sends the message to a VMM, and waits for the answer.
    pub(super) fn call(&self, mut vmm: &UnixStream) -> io::Result<()> {
        if let Some(file) = &self.file {
            vmm.write_all(&self.head())?;
            let (files, mut space) = (
                [file.as_fd()],
                [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))],
            );
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(&files));
            sendmsg(
                vmm,
                &[IoSlice::new(&self.payload)],
                &mut control,
                SendFlags::NOSIGNAL,
            )?;
        } else {
            self.write(&mut vmm)?;
        }
        await_ok(vmm)
    }

    /// The bytes of memory that follow the message.
    pub(super) fn memory_bytes(&self) -> u64 {
        let (numbers, _) = self.payload.as_chunks::<8>();
        let lengths = numbers.iter().skip(1).step_by(2).filter(|_| self.code == MEMORY);
        lengths
            .map(|bytes| u64::from_le_bytes(*bytes))
            .fold(0, u64::saturating_add)
    }
}

pub(super) fn answer_ok(mut vmm: &UnixStream) -> io::Result<()> {
    Message::new(OK, Vec::new()).write(&mut vmm)
}

pub(super) fn await_ok(mut vmm: &UnixStream) -> io::Result<()> {
    match Message::read(&mut vmm)?.code {
        OK => Ok(()),
        _ => Err(io::Error::other("Cloud Hypervisor has refused the guest")),
    }
}
