//! Faults that an operator injects into the I/O of a disk, for drills.

use std::time::Duration;

use unibody_client::local_request::Fault;
use unibody_dataplane::disk::IoError;
use unibody_dataplane::disk::faulty::{self, FaultHandle, Kinds, Rule};

/// The number of I/Os that a temporary fault affects.
const TEMPORARY: u64 = 50;

/// Replaces all injected faults of a disk by this one.
pub(crate) fn inject(handle: &FaultHandle, fault: &Fault) {
    let fail = faulty::Fault::Fail;
    let temporary = |on, fault| Rule {
        times: TEMPORARY,
        ..Rule::always(on, fault)
    };
    handle.clear();
    handle.add(match fault {
        Fault::None => return handle.cached(false),
        Fault::Cached => return handle.cached(true),
        Fault::ReadErrors => Rule::always(Kinds::READS, fail(IoError::Media)),
        Fault::WriteErrors => Rule::always(Kinds::WRITES, fail(IoError::Media)),
        Fault::FlushErrors => Rule::always(Kinds::FLUSHES, fail(IoError::Media)),
        Fault::NoSpace => Rule::always(Kinds::WRITES, fail(IoError::NoSpace)),
        Fault::Rot => temporary(Kinds::READS, faulty::Fault::Rot),
        Fault::TornWrites => temporary(Kinds::WRITES, faulty::Fault::Torn { bytes: 512 }),
        Fault::LostWrites => temporary(Kinds::WRITES, faulty::Fault::Lost),
        Fault::Delay(ms) => Rule::always(Kinds::ALL, faulty::Fault::Delay(Duration::from_millis(*ms))),
        Fault::Stuck => Rule::always(Kinds::ALL, faulty::Fault::Stuck),
        Fault::PowerLoss => Rule::always(Kinds::ALL, fail(IoError::Gone)),
    });
    if *fault == Fault::PowerLoss {
        handle.drop_cache();
    }
}
