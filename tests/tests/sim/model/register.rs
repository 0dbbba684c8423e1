//! Checks the answers that guests get, against all earlier answers.
//!
//! The chunk is one block, and its writes are ordered by version. So it is a linearizable register exactly if
//! * no operation acknowledges or reads a version older than the newest that had been acknowledged or read when the operation
//!   began, and
//! * a write that a later owner's read did not return never appears again.
//!
//! Acknowledged writes may be lost only if all in-sync replicas lose power. Even then, writes must survive that were flushed, or
//! acknowledged while only one replica was left.

/// The version of a write: the generation of its owner, and its number among that owner's writes. The default stands for a
/// block that was never written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct Version {
    pub(crate) generation: u8,
    pub(crate) number: u8,
}

/// The answers that guests have got so far. An operation that begins now must agree with them.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Known {
    /// The newest write that was acknowledged or read.
    newest: Version,
    /// The newest generation that has answered a read, and the version that it returned last.
    read: (u8, Version),
}

/// A wrong answer to a guest.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Deceit {
    /// A write that had been acknowledged or read was gone.
    Lost,
    /// A write was acknowledged although a newer one had already replaced it for readers.
    AcknowledgedInVain,
    /// A write appeared that a later owner's read had not returned.
    CameBack,
    /// Acknowledged writes were given up although an in-sync replica had them.
    GivenUp,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Register {
    pub(crate) known: Known,
    /// The newest write that must survive a power loss.
    pub(crate) durable: Version,
}

impl Register {
    /// The newest write that was acknowledged or read.
    pub(crate) fn newest(&self) -> Version {
        self.known.newest
    }

    /// Checks the acknowledgement of a write. `began` is what was known when it was submitted. `alone`: only one replica was
    /// left.
    pub(crate) fn acknowledged(&mut self, version: Version, began: Known, alone: bool) -> Result<(), Deceit> {
        if version < began.newest {
            return Err(Deceit::AcknowledgedInVain);
        }
        self.known.newest = self.known.newest.max(version);
        if alone {
            self.durable = self.durable.max(version);
        }
        Ok(())
    }

    /// Checks the answer to a read by the owner of `generation`. `began` is what was known when the read was submitted.
    pub(crate) fn read(&mut self, version: Version, generation: u8, began: Known) -> Result<(), Deceit> {
        if version < began.newest {
            return Err(Deceit::Lost);
        }
        let (reader, passed) = began.read;
        if version > passed && version.generation < reader {
            return Err(Deceit::CameBack);
        }
        self.known.newest = self.known.newest.max(version);
        if generation >= self.known.read.0 {
            self.known.read = (generation, version);
        }
        Ok(())
    }

    /// A flush was answered. `covers` was the newest write when it was submitted.
    pub(crate) fn flushed(&mut self, covers: Version) {
        self.durable = self.durable.max(covers);
    }

    /// The power loss was reported to the guest. It restarts, and relies only on durable writes.
    pub(crate) fn power_lost(&mut self) {
        self.known.newest = self.durable;
    }
}
