//! Formats requests, answers and device I/O for traces, and reduces answers to numbers for the hash of a run.

use unibody_dataplane::disk::Io;
use unibody_dataplane::replica::{Reply, Request};

/// Adds the numbers of an event to the hash of a run. Each step is a bijection, so one changed number changes the hash.
pub(crate) fn mix(hash: u64, words: &[u64]) -> u64 {
    let step = |hash: u64, word: &u64| (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    words.iter().fold(hash, step)
}

/// Formats an answer for a trace.
pub(crate) fn brief(reply: &Reply) -> String {
    match reply {
        Reply::Digest {
            in_doubt, extents, ..
        } => {
            let some: Vec<_> = extents
                .iter()
                .enumerate()
                .filter(|(_, e)| e.image.version.0 != 0)
                .map(|(i, e)| {
                    format!(
                        "{i}:{:x}/{:x}z{:x}b{:x}",
                        e.image.version.0, e.image.valid, e.image.zero, e.bad
                    )
                })
                .collect();
            format!("Digest doubt={in_doubt} {some:?}")
        }
        Reply::Read { holes, bad, lost, .. } => format!("Read holes={holes:x} bad={bad:x} lost={lost:x}"),
        other => format!("{other:?}"),
    }
}

/// Reduces an answer to a number for the hash of a run.
pub(crate) fn digest(reply: &Reply) -> u64 {
    match reply {
        Reply::Done => 1,
        Reply::Durable => 3,
        Reply::Map { records, .. } => *records,
        Reply::Summary(summary) => summary.unsure ^ u64::from(summary.end),
        Reply::Room { free, .. } => (*free).into(),
        Reply::Sealed(sealed) => sealed
            .chunks
            .iter()
            .fold(2, |all, chunk| all.rotate_left(1) ^ chunk.doubtful),
        Reply::Read { holes, bad, crcs, .. } => {
            u64::from(*holes) << 48 ^ u64::from(*bad) << 32 ^ u64::from(crcs[0])
        }
        Reply::Digest {
            in_doubt, extents, ..
        } => extents.iter().fold(u64::from(*in_doubt), |all, e| {
            all.rotate_left(7) ^ e.image.version.0 ^ u64::from(e.bad)
        }),
        Reply::Refused(status) => 1 << 40 | *status as u64,
    }
}

/// Formats a request for a trace.
pub(crate) fn brief_request(request: &Request) -> String {
    let snapshots = match request {
        Request::Write { epoch, .. } | Request::Zero { epoch, .. } | Request::Install { epoch, .. }
            if epoch.0 != 0 =>
        {
            format!(" in {:x}", epoch.0)
        }
        Request::Read { view, .. } if *view != unibody_dataplane::replica::View::All => {
            format!(" {view:x?}").replace(", (0, [0, 0])", "")
        }
        _ => String::new(),
    };
    let is_column = match request {
        Request::Read {
            span: unibody_dataplane::replica::Span { chunk, .. },
            ..
        }
        | Request::Install { chunk, .. } => unibody_dataplane::code::is_column(chunk.key.layer),
        _ => false,
    };
    brief_plain(request) + &snapshots + if is_column { " (column)" } else { "" }
}

fn brief_plain(request: &Request) -> String {
    match request {
        Request::Write { span, version, .. } => {
            format!(
                "Write c{} e{} {}+{} v{:x}",
                span.chunk.key.chunk, span.extent, span.first, span.count, version.0
            )
        }
        Request::Zero { span, version, .. } => {
            format!(
                "Zero c{} e{} {}+{} v{:x}",
                span.chunk.key.chunk, span.extent, span.first, span.count, version.0
            )
        }
        Request::Read { span, raw, .. } => {
            format!(
                "Read c{} e{} {}+{} raw={raw}",
                span.chunk.key.chunk, span.extent, span.first, span.count
            )
        }
        Request::Install {
            chunk,
            extent,
            image,
            write,
            ..
        } => format!(
            "Install c{} e{extent} v{:x} valid={:x} zero={:x} lost={:x} write={write:x}",
            chunk.key.chunk, image.version.0, image.valid, image.zero, image.lost
        ),
        Request::Merge {
            chunk,
            extent,
            epoch,
            older,
            image,
            write,
            ..
        } => format!(
            "Merge c{} e{extent} v{:x} valid={:x} write={write:x} of {:x} and {:x}",
            chunk.key.chunk, image.version.0, image.valid, epoch.0, older.0
        ),
        other => format!("{other:?}"),
    }
}

/// Formats a device I/O for a trace.
pub(crate) fn brief_io(io: &Io) -> String {
    match io {
        Io::Read { offset, len, .. } => format!("read {offset:x}+{len:x}"),
        Io::Write { offset, len, .. } => format!("write {offset:x}+{len:x}"),
        other => format!("{other:?}"),
    }
}
