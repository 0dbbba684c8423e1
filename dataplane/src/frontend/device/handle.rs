//! Holds and watches an export, while its guest moves to another node or this process is replaced.
//!
//! Each call takes the device's lock, so it happens between two messages of the front end.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Device;
use super::session::Session;
use crate::frontend::{DeviceConfig, Lack, lock};

/// A reference to an export for other threads. It does not keep the export from ending.
#[derive(Clone)]
pub struct Handle(pub(in crate::frontend) Arc<Device>);

impl Handle {
    fn with<T>(&self, call: impl FnOnce(Option<&mut Session>) -> T) -> T {
        let work = lock(&self.0.work);
        let mut session = work.connection.as_ref().map(|connection| connection.session());
        call(session.as_deref_mut())
    }

    /// Takes the queues back. Until [`Handle::release`] the export answers messages, also of later connections, but takes no
    /// request, and keeps its cache mode for a new VMM.
    pub fn hold(&self) {
        self.with(|session| {
            self.0.shared.is_held.store(true, Ordering::Relaxed);
            if let Some(session) = session {
                session.take_back(None);
            }
        });
    }

    /// Ends a hold.
    pub fn release(&self) {
        let mut work = lock(&self.0.work);
        work.is_released |= self.0.shared.is_held.swap(false, Ordering::Relaxed);
        self.0.threads.due(&self.0);
    }

    /// Whether no reactor has a queue, so that no request is in flight and guest memory is not touched.
    pub fn is_still(&self) -> bool {
        self.with(|session| session.is_none_or(|session| session.is_still()))
    }

    /// Whether the front end has started a queue, and not stopped it. A hold does not change this.
    pub fn runs(&self) -> bool {
        self.with(|session| session.is_some_and(|session| session.runs()))
    }

    /// Whether requests wait for room or copies, also those of a paused guest. They cannot move with their guest.
    pub fn has_waiting(&self) -> bool {
        Lack::ALL.into_iter().any(|lack| self.0.shared.waiting(lack) > 0)
            || self.with(|session| session.is_some_and(|session| session.has_left_requests()))
    }

    /// Whether a front end is connected.
    pub fn connected(&self) -> bool {
        self.0.connected()
    }

    /// Whether a front end has connected, and has sent no message yet. This takes no lock.
    pub fn is_silent(&self) -> bool {
        self.connected() && self.0.shared.is_silent.load(Ordering::Relaxed)
    }

    /// Whether the export has ended, or fails all requests because its guest knew other contents.
    pub fn has_failed(&self) -> bool {
        self.0.stopping() || self.with(|session| session.is_some_and(|session| session.is_foreign()))
    }

    /// While the guest moves, requests keep their full timeout when the VMM stops their queue.
    pub fn set_moving(&self, is_moving: bool) {
        self.0.shared.is_moving.store(is_moving, Ordering::Relaxed);
    }

    /// A number that grows whenever the page log may have missed a page, or the cache mode has changed. A move is good
    /// only if it has stayed the same.
    pub fn disturbances(&self) -> u64 {
        self.with(|_| self.0.shared.disturbances.load(Ordering::Relaxed))
    }

    /// The properties of the device, with its present size.
    pub fn config(&self) -> DeviceConfig {
        DeviceConfig {
            capacity_bytes: self.0.shared.capacity_bytes(),
            ..self.0.shared.config.clone()
        }
    }

    /// Whether the guest knows that it has to flush.
    pub fn write_back(&self) -> bool {
        self.0.shared.write_back()
    }

    /// Sets the cache mode of a guest that comes from elsewhere, unless it has used the device already.
    pub fn inherit_write_back(&self, write_back: bool) {
        self.with(|session| {
            if session.is_none_or(|session| !session.has_begun()) {
                self.0.shared.set_write_back(write_back);
            }
        });
    }

    /// Frees the page tables for the guest's memory while the guest runs. For a large guest this takes seconds, which
    /// would otherwise be part of its pause.
    pub fn shed_page_tables(&self) {
        if let Some(memory) = self.with(|session| Some(session?.memory())) {
            memory.shed_page_tables();
        }
    }
}
