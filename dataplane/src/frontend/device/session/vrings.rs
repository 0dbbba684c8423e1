//! A connection's virtqueues, and their handover between session and reactor.
//!
//! A running queue belongs to its reactor. Before a message that affects the queue is handled, [`Session::quiesce_for`]
//! requests the queue back; afterwards it is handed to the reactor again. This module therefore never blocks on I/O.
//!
//! Invariants: a queue runs only while its rings resolve in the present memory table; memory and eventfds change only
//! while the queue is stopped; no reactor gets a queue of a held device.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use vhost::vhost_user::{Error, Result};

use super::{F_EVENT_IDX, F_PROTOCOL, Session};
use crate::frontend::MemoryTable;
use crate::frontend::inflight::Log;
use crate::frontend::queue::{Queue, Setup};
use crate::frontend::ring::Ring;

// Messages that affect running queues.
const SET_MEM_TABLE: u32 = 5;
const SET_LOG_BASE: u32 = 6;
const SET_VRING_ADDR: u32 = 9;
const GET_VRING_BASE: u32 = 11;
const SET_VRING_KICK: u32 = 12;
const SET_VRING_CALL: u32 = 13;
const SET_VRING_ERR: u32 = 14;
const SET_VRING_ENABLE: u32 = 18;
const RESET_DEVICE: u32 = 34;
const ADD_MEM_REG: u32 = 37;
const REM_MEM_REG: u32 = 38;

#[derive(Default)]
pub(super) struct Vring {
    pub(super) size: u16,
    /// Descriptor table, available ring, used ring: addresses of the front end's address space.
    pub(super) rings: Option<[u64; 3]>,
    pub(super) base: u16,
    pub(super) kick: Option<OwnedFd>,
    pub(super) call: Option<OwnedFd>,
    /// Signalled if the queue breaks.
    pub(super) error: Option<OwnedFd>,
    /// SET_VRING_KICK, which starts the ring, was received.
    pub(super) kicked: bool,
    pub(super) enabled: bool,
    /// The queue was started and not stopped since.
    pub(super) running: bool,
    at: Place,
}

/// The current holder of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Place {
    /// The session.
    #[default]
    Here,
    /// The reactor.
    Away,
    /// The reactor, which was asked to return the queue.
    Returning,
}

impl Session {
    pub(super) fn vring(&mut self, index: u32) -> Result<&mut Vring> {
        let max = self.vrings.len();
        match self.vrings.get_mut(index as usize) {
            Some(vring) => Ok(vring),
            None => {
                self.device
                    .report(&format!("front end refused: queue {index} of {max}"));
                Err(Error::InvalidParam)
            }
        }
    }

    /// Requests one queue, or all, back from the reactors. Returns true once the session holds all requested queues.
    pub(crate) fn take_back(&mut self, index: Option<usize>) -> bool {
        let mut here = true;
        for (number, vring) in self.vrings.iter_mut().enumerate() {
            if index.is_some_and(|index| index != number) {
                continue;
            }
            if vring.at == Place::Away {
                vring.at = Place::Returning;
                self.device.ask_for_queue(number as u16);
            }
            here &= vring.at == Place::Here;
        }
        here
    }

    /// Whether the front end has started a queue, and not stopped it.
    pub(crate) fn runs(&self) -> bool {
        self.vrings.iter().any(|vring| vring.running)
    }

    /// Whether the queues have stopped with requests that only the in-flight log knows.
    pub(crate) fn has_left_requests(&self) -> bool {
        self.is_still() && self.log.as_ref().is_some_and(|log| log.has_requests())
    }

    /// Whether a queue is on its way back.
    pub(crate) fn awaits_queue(&self) -> bool {
        self.vrings.iter().any(|vring| vring.at == Place::Returning)
    }

    /// Whether no reactor has a queue.
    pub(crate) fn is_still(&self) -> bool {
        self.vrings.iter().all(|vring| vring.at == Place::Here)
    }

    /// Accepts a queue that a reactor has returned. `None` means that the reactor has ended.
    pub(crate) fn returned(&mut self, index: u16, queue: Option<Queue>) {
        let vring = &mut self.vrings[usize::from(index)];
        vring.at = Place::Here;
        if let Some(queue) = queue {
            vring.base = queue.next_avail();
            (vring.kick, vring.call, vring.error) = queue.into_fds();
        }
    }

    /// Whether a message can be handled now. If not, requests the affected queues back: only `queue` for a per-queue
    /// message, otherwise all.
    pub(crate) fn quiesce_for(&mut self, code: u32, queue: Option<u32>) -> bool {
        let one = match code {
            SET_VRING_ADDR | GET_VRING_BASE | SET_VRING_ENABLE => queue,
            // Only the low 8 bits are the queue's index.
            SET_VRING_KICK | SET_VRING_CALL | SET_VRING_ERR => queue.map(|queue| queue & 0xff),
            SET_MEM_TABLE | SET_LOG_BASE | ADD_MEM_REG | REM_MEM_REG | RESET_DEVICE => None,
            _ => return true,
        };
        self.take_back(one.map(|index| index as usize))
    }

    /// After a message was handled, hands the recalled queues back to their reactors, unless the message stopped them.
    pub(crate) fn go_on(&mut self) {
        for index in 0..self.vrings.len() {
            let vring = &self.vrings[index];
            let waits = vring.running && vring.at == Place::Here && !self.device.stopping();
            if let Some(rings) = vring.rings.filter(|_| waits)
                && self.hand_over(index, rings).is_err()
            {
                // The error was reported; the front end may give the queue new rings.
                self.stop(index);
            }
        }
    }

    /// Marks a queue as stopped. The reactor must already have returned it.
    pub(super) fn stop(&mut self, index: usize) {
        let vring = &mut self.vrings[index];
        assert!(
            vring.at == Place::Here,
            "the reactor should have returned the queue"
        );
        if std::mem::take(&mut vring.running) {
            self.device.queue_stopped();
        }
    }

    pub(super) fn stop_all(&mut self) {
        for index in 0..self.vrings.len() {
            self.stop(index);
        }
    }

    /// Starts the queue if it is fully configured.
    pub(super) fn start(&mut self, index: usize) -> Result<()> {
        if self.device.stopping() {
            return Ok(());
        }
        let enabled_by_default = self.features & F_PROTOCOL == 0;
        let vring = &mut self.vrings[index];
        let ready = vring.kicked && (vring.enabled || enabled_by_default) && vring.size > 0;
        let Some(rings) = vring.rings.filter(|_| ready && !vring.running) else {
            return Ok(());
        };
        self.hand_over(index, rings)?;
        self.vrings[index].running = true;
        self.begun = true;
        self.device.queue_started();
        Ok(())
    }

    /// Gives the queue to its reactor, unless the device is held.
    fn hand_over(&mut self, index: usize, [desc, avail, used]: [u64; 3]) -> Result<()> {
        let vring = &self.vrings[index];
        let Some(ring) = Ring::new(&self.memory, vring.size, desc, avail, used) else {
            return Err(self.refuse(format_args!(
                "the rings of queue {index} are misaligned or outside its memory"
            )));
        };
        let log = match &self.log {
            None => None,
            Some(log) => match Log::new(Arc::clone(log), index as u16, vring.size) {
                None => {
                    return Err(
                        self.refuse(format_args!("queue {index} has no room in the in-flight region"))
                    );
                }
                log => log,
            },
        };
        if self.shared.is_held() {
            return Ok(());
        }
        let vring = &mut self.vrings[index];
        let queue = Queue::new(Setup {
            shared: Arc::clone(&self.shared),
            memory: Arc::clone(&self.memory),
            ring,
            base: vring.base,
            event_idx: self.features & F_EVENT_IDX != 0,
            kick: vring.kick.take(),
            call: vring.call.take(),
            error: vring.error.take(),
            log,
            pages: self.pages.clone(),
        })
        .map_err(Error::ReqHandlerError)?;
        vring.at = Place::Away;
        self.device.start_queue(index as u16, queue);
        Ok(())
    }

    /// Swaps the memory table at a moment when nothing is in flight. Queues whose rings are gone stay stopped.
    pub(super) fn swap_memory(&mut self, memory: MemoryTable) {
        self.stop_all();
        self.memory = Arc::new(memory);
        // Try all queues, including those whose rings were unmapped earlier. A front end may remove a region and add it
        // again in two messages, without restarting the queues.
        self.start_all();
    }

    pub(super) fn start_all(&mut self) {
        for index in 0..self.vrings.len() {
            // Refusals are reported; the front end may give the queue new rings.
            let _ = self.start(index);
        }
    }
}
