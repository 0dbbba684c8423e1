//! A replica of the chunk on a disk, and the rules that it follows.
//!
//! * It refuses generations older than the one that it was sealed with. The seal is durable.
//! * A write does not change it if it already has this write or a newer one. A copy always replaces its value.
//! * Writes that were not flushed may be gone after a reboot.
//!
//! A reboot that keeps everything stands for a killed process, and one that does not for a power loss. There is no other
//! difference in the model. Damaged data, holes, checksums and further blocks are not modelled.

use super::bug::Bug;
use super::register::Version;

/// A request of an owner.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Request {
    /// Refuse older generations from now on.
    Seal,
    /// Return the value. An owner also compares replicas with this.
    Read,
    Write {
        version: Version,
        flush: bool,
    },
    /// Replace the value, even if it is newer. For rebuilds.
    Copy {
        version: Version,
        flush: bool,
    },
    Flush,
    /// Confirm that no newer generation has sealed the replica.
    Confirm,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Reply {
    Sealed { boot: u8 },
    Value(Version),
    Done,
    StaleGeneration,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Replica {
    /// The generation that it was last sealed with.
    pub(crate) sealed: u8,
    pub(crate) value: Version,
    /// The value after a power loss.
    pub(crate) durable: Version,
    /// Number of reboots.
    pub(crate) boot: u8,
    /// Whether a write of an older generation has changed it after it was sealed. This must never happen.
    pub(crate) obeyed_older: bool,
}

impl Replica {
    pub(crate) fn serve(&mut self, generation: u8, request: Request, bug: Option<Bug>) -> Reply {
        if generation < self.sealed {
            if bug != Some(Bug::OlderGenerationObeyed) {
                return Reply::StaleGeneration;
            }
            self.obeyed_older |= matches!(request, Request::Write { .. } | Request::Copy { .. });
        }
        match request {
            Request::Seal => {
                self.sealed = self.sealed.max(generation);
                return Reply::Sealed { boot: self.boot };
            }
            Request::Read => return Reply::Value(self.value),
            Request::Write { version, flush } => {
                self.value = self.value.max(version);
                self.flush(flush);
            }
            Request::Copy { version, flush } => {
                let kept = bug == Some(Bug::CopyKeepsNewer) && self.value > version;
                self.value = if kept { self.value } else { version };
                self.flush(flush);
            }
            Request::Flush => self.flush(true),
            Request::Confirm => {}
        }
        Reply::Done
    }

    fn flush(&mut self, really: bool) {
        if really {
            self.durable = self.value;
        }
    }

    pub(crate) fn reboot(&mut self, keeps_all: bool, bug: Option<Bug>) {
        self.boot += 1;
        if !keeps_all {
            self.value = self.durable;
        }
        if bug == Some(Bug::SealForgotten) {
            self.sealed = 0;
        }
    }
}
