//! The way from a control thread to the store that has a [ledger](crate::ledger).

use std::sync::mpsc;

use super::{Plane, post};
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT};
use crate::ledger::Port;
use crate::memory::Arena;
use crate::messages::{Command, DiskUp, LedgerRequest, Message};
use crate::reactor::mailbox::Sender;
use crate::replica::{Header, Reply, Request, Status};

/// Leads to one boot of a disk. It does not borrow the plane, because its calls wait for as long as the disk hangs.
pub struct LedgerPort {
    reactor: Sender<Message>,
    disk: DiskUp,
    /// The reactor owns it while a request is in flight.
    buffer: Option<Arena>,
}

impl Port for LedgerPort {
    fn ask(&mut self, header: Header, mut request: Request, bytes: &[u8]) -> Reply {
        let failed = Reply::Refused(Status::DiskFailed);
        let Some(mut buffer) = self.buffer.take().or_else(|| Arena::new(BLOCKS_PER_EXTENT).ok()) else {
            return failed;
        };
        if let Request::Write { data, .. } = &mut request {
            buffer.bytes_mut(0, bytes.len() / BLOCK).copy_from_slice(bytes);
            *data = buffer.payload(0);
        }
        let (reply, answer) = mpsc::channel();
        post(
            &self.reactor,
            Command::Ledger(
                self.disk,
                Box::new(LedgerRequest {
                    header,
                    request,
                    buffer,
                    reply,
                }),
            ),
        );
        answer.recv().map_or(failed, |(reply, buffer)| {
            self.buffer = Some(buffer);
            reply
        })
    }
}

impl Plane {
    /// The port for the ledger of a disk in service. Only one may be used at a time.
    pub fn ledger_port(&self, disk: DiskUp) -> LedgerPort {
        LedgerPort {
            reactor: self.ports[self.owner(disk.index.0)].mailbox.clone(),
            disk,
            buffer: None,
        }
    }
}
