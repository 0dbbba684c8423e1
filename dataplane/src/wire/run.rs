//! Runs: large writes to consecutive extents of a replica. A client sends them back to back, and a server gives them to the
//! disk together, so that they share a device operation and a journal block.
//!
//! No frame marks a run. The server waits only for a frame that has begun to arrive.

use crate::geometry::follows_in_run;
use crate::replica::{ChunkRef, Request, is_scattered};

/// The fewest blocks of a large write.
const LARGE: u32 = 8;

/// The replica and the extent of a large write.
#[inline]
fn place(request: &Request) -> Option<(&ChunkRef, u16)> {
    match request {
        Request::Write { span, .. } if u32::from(span.count) >= LARGE => Some((&span.chunk, span.extent)),
        Request::Install {
            chunk, extent, write, ..
        } if write.count_ones() >= LARGE || is_scattered(*write) => Some((chunk, *extent)),
        _ => None,
    }
}

/// Whether a request can be part of a run.
#[inline]
pub(super) fn is_large(request: &Request) -> bool {
    place(request).is_some()
}

/// Whether `next` continues the run of `before`.
pub(super) fn follows(before: &Request, next: &Request) -> bool {
    let both = place(before).zip(place(next));
    both.is_some_and(|(before, next)| before.0 == next.0 && follows_in_run(before.1, next.1))
}
