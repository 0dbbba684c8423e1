//! Encodes the replies of the NBD server. Numbers are big-endian.

use std::io::{self, Write};

use unibody_dataplane::ids::EXTENT;

use crate::volume_io::zeros;

/// The id of the only metadata context, `base:allocation`.
pub(super) const ALLOCATION_CONTEXT: u32 = 1;

const SIMPLE_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_MAGIC: u32 = 0x668e_33ef;
/// Flag of the last chunk of a structured reply. Each of our replies has one chunk.
const DONE: u16 = 1;
const OFFSET_DATA: u16 = 1;
const BLOCK_STATUS: u16 = 5;
const ERROR: u16 = 1 << 15 | 1;
/// The status of a range that reads as zeros.
const HOLE_AND_ZERO: u32 = 3;

/// The reply to one request.
pub(super) struct Reply {
    pub(super) cookie: u64,
    /// Whether the client has negotiated structured replies.
    pub(super) structured: bool,
}

impl Reply {
    /// Sends a reply without data. An `error` of zero means success.
    pub(super) fn status(&self, to: &mut impl Write, error: u32) -> io::Result<()> {
        if self.structured && error != 0 {
            // The message has the length zero.
            return self.chunk(to, ERROR, &error.to_be_bytes(), &[0, 0]);
        }
        let head = [SIMPLE_MAGIC, error].map(u32::to_be_bytes);
        to.write_all(&[head.as_flattened(), &self.cookie.to_be_bytes()].concat())
    }

    /// Sends the data that was read at `offset`.
    pub(super) fn data(&self, to: &mut impl Write, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.structured {
            return self.chunk(to, OFFSET_DATA, &offset.to_be_bytes(), data);
        }
        self.status(to, 0)?;
        to.write_all(data)
    }

    /// Sends the zero and non-zero ranges of `data`, or only the first range.
    pub(super) fn block_status(&self, to: &mut impl Write, data: &[u8], only_first: bool) -> io::Result<()> {
        let extents: Vec<_> = data
            .chunks(EXTENT)
            .map(|part| (part.len() as u32, zeros(part)))
            .collect();
        let mut ranges = Vec::new();
        for run in extents.chunk_by(|one, next| one.1 == next.1) {
            let len: u32 = run.iter().map(|(len, _)| len).sum();
            let status = if run[0].1 { HOLE_AND_ZERO } else { 0 };
            ranges.extend([len, status].map(u32::to_be_bytes));
            if only_first {
                break;
            }
        }
        self.chunk(
            to,
            BLOCK_STATUS,
            &ALLOCATION_CONTEXT.to_be_bytes(),
            ranges.as_flattened(),
        )
    }

    /// Sends the status of one range.
    pub(super) fn range(&self, to: &mut impl Write, len: u32, has_data: bool) -> io::Result<()> {
        let range = [len, if has_data { 0 } else { HOLE_AND_ZERO }].map(u32::to_be_bytes);
        self.chunk(
            to,
            BLOCK_STATUS,
            &ALLOCATION_CONTEXT.to_be_bytes(),
            range.as_flattened(),
        )
    }

    fn chunk(&self, to: &mut impl Write, kind: u16, prefix: &[u8], data: &[u8]) -> io::Result<()> {
        let len = (prefix.len() + data.len()) as u32;
        let head = [
            &STRUCTURED_MAGIC.to_be_bytes()[..],
            &DONE.to_be_bytes(),
            &kind.to_be_bytes(),
            &self.cookie.to_be_bytes(),
            &len.to_be_bytes(),
            prefix,
        ];
        to.write_all(&head.concat())?;
        to.write_all(data)
    }
}
