//! Direct reads: the store says where blocks are, and the driver reads them itself.
//!
//! Nothing is locked. If the read takes time, the driver must ask again afterwards, and compare the data with the checksums
//! of that answer. The same slot with the same version shows that no block was written in between, except by a repair. So a
//! concurrent write is detected even if its checksum is the same.

use super::codec::RECORDS_PER_PAGE;
use super::{Kind, Store, token};
use crate::disk::{Completion, Token};
use crate::history::HEAD;
use crate::ids::{BlockMask, Version};
use crate::replica::{Crcs, Header, Span, View};

/// Where the blocks of a read are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadTarget {
    /// Their first byte on the device.
    pub offset: u64,
    /// The version of their record.
    pub version: Version,
}

/// The blocks of a read, as their record has them.
#[derive(Clone, Copy, Debug)]
pub struct Located {
    /// Where they are.
    pub target: ReadTarget,
    /// The blocks that have CRC-32U, counted from the first of the read.
    pub crc_u: BlockMask,
    crcs: Crcs,
    first: u8,
    count: u8,
    page: u32,
}

impl Located {
    /// Whether a read has returned these blocks.
    #[inline]
    pub fn is_returned_by(&self, read: &Completion) -> bool {
        let expected = &self.crcs[self.first.into()..][..self.count.into()];
        read.result.is_ok() && expected.iter().zip(&read.crcs).all(|(a, b)| a == b)
    }
}

impl Store {
    /// Finds blocks that all have data in one record. `None` if a request would be refused, would wait, or might be answered
    /// with anything but that data.
    #[inline]
    pub fn locate(&self, header: &Header, span: &Span, view: &View) -> Option<Located> {
        let volume = &self.tables.volumes[self.tables.volume(header.volume)? as usize];
        let place = self.tables.chunk(span.chunk.key)?;
        if self.failed.is_some()
            || self.closing
            || volume.entry.sealed != header.generation.0
            || !self.alive(place, &span.chunk)
            || self.in_doubt(place, span.extent)
            || self.unknown(place, span.extent)
            || !self.backlog.is_empty()
            || self.ops.is_changing(place, span.extent)
        {
            return None;
        }
        let (epoch, slot) = self.shown((place, span.extent), view, HEAD, span.mask())?;
        let page = slot / RECORDS_PER_PAGE as u32;
        let record = self.extent_record(
            self.cache.peek_loaded(page)?,
            slot,
            &span.chunk,
            span.extent,
            epoch,
        )?;
        (span.mask() & !record.image.valid == 0).then(|| Located {
            target: ReadTarget {
                offset: self.layout.block_at(slot, span.first),
                version: record.image.version,
            },
            crcs: record.image.crcs,
            crc_u: record.image.crc_u >> span.first,
            first: span.first,
            count: span.count,
            page,
        })
    }

    /// Counts a direct read whose blocks have not changed, and keeps its record in the cache. Returns whether it was good.
    #[inline]
    pub fn count_direct(&mut self, located: &Located, read: &Completion) -> bool {
        self.counters.reads += 1;
        self.cache.find(located.page);
        let is_good = located.is_returned_by(read);
        self.counters.read_errors += u64::from(read.result.is_err());
        self.counters.mismatches += u64::from(read.result.is_ok() && !is_good);
        is_good
    }

    /// The token of the driver's direct read with this number. If it fails, its completion must be passed to
    /// [`Store::completed`].
    #[inline]
    pub fn direct_token(number: u32) -> Token {
        token(Kind::Direct, 0, 0, 0, number)
    }

    /// The number of a direct read, if the token is of one.
    #[inline]
    pub fn direct_number(token: Token) -> Option<u32> {
        (token == Self::direct_token(token.0 as u32)).then_some(token.0 as u32)
    }
}
