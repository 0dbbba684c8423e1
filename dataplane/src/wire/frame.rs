//! Frames: how requests to replicas, their answers and the link's own messages are framed on a connection. `message`
//! encodes their contents.
//!
//! A frame consists of a 64-byte header, `meta` (the part of the message that does not fit into the header), and whole
//! data blocks. The header alone determines both lengths, so an oversized frame is refused before it is processed. The
//! header checksum includes the session key and the frame's sequence number, which detects lost and repeated frames,
//! and frames of other connections. The header also holds the checksum of `meta`. The block checksums in `meta` are
//! end-to-end: they come from the producer of the data, not from the sender of the frame.
//!
//! Invariants: encoding and decoding are inverse to each other; nothing is decoded that a sender could not have
//! encoded; neither touches a block of data.
//!
//! Deliberately absent: connections, buffers, and the meaning of messages (see [`replica`](crate::replica)).
//! `docs/formats/wire.md` specifies the format.

use crate::checksum::crc32c;
use crate::ids::{
    BLOCK, BLOCKS_PER_EXTENT, BlockMask, ChunkKey, EXTENTS_PER_CHUNK, EXTENTS_PER_REGION, Generation,
    LayerId, REGIONS_PER_CHUNK, Version, VolumeId, block_mask,
};
use crate::replica::{ChunkRef, Header, Span};

use super::handshake::SessionKey;

/// Bytes of a header.
pub const HEAD: usize = 64;
/// Maximum length of `meta` in bytes, except in digests, summaries and seal replies.
pub const META_MAX: usize = MERGE;
/// Maximum number of replicas in a seal reply: as many as the largest disk can hold.
pub const SEALED_MAX: usize = 1 << 23;
/// Longest frame without its header, bytes.
pub const BODY_MAX: usize = SEALED_HEAD + SEALED_MAX * SEALED_CHUNK;

const MAGIC: u32 = u32::from_le_bytes(*b"UbF1");
pub(super) const SEALED_HEAD: usize = 48;
pub(super) const SEALED_CHUNK: usize = 21;
pub(super) const DIGEST_EXTENT: usize = IMAGE + 64 + 2;
/// Bytes of a digest.
pub(super) const DIGEST: usize = EXTENTS_PER_REGION * DIGEST_EXTENT;
/// Bytes of a disk's announcement.
pub(super) const NOTICE: usize = 48;
/// Bytes of an image, with the mask of blocks that come with it.
pub(super) const IMAGE: usize = 80;
/// Bytes of a merge: an image, two epochs, and the mask of CRC-32U.
pub(super) const MERGE: usize = IMAGE + 18;

/// The flag of a write, install or digest with CRC-32U. The `meta` of the last two ends with a mask for each image.
pub(super) const CRC_U: u16 = 16;
/// The flag of a request or digest whose `meta` goes on with the fields for snapshots. A volume that never had a snapshot
/// needs none of them, so its frames are those of the first version.
pub(super) const EPOCHS: u16 = 8;
/// Bytes of these fields: in an install, in a read, and in a digest.
pub(super) const INSTALL_EPOCH: usize = 10;
pub(super) const READ_EPOCHS: usize = 8 + 12 * crate::history::GAPS_MAX;
pub(super) const DIGEST_EPOCHS: usize = 16 + 2 * EXTENTS_PER_REGION;
const CRC_AT: usize = HEAD - 4;

/// The kind of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// [`Request::Seal`](crate::replica::Request::Seal)
    Seal = 1,
    /// [`Request::CreateChunk`](crate::replica::Request::CreateChunk)
    CreateChunk = 2,
    /// [`Request::DropChunk`](crate::replica::Request::DropChunk)
    DropChunk = 3,
    /// [`Request::Write`](crate::replica::Request::Write)
    Write = 4,
    /// [`Request::Zero`](crate::replica::Request::Zero)
    Zero = 5,
    /// [`Request::Read`](crate::replica::Request::Read)
    Read = 6,
    /// [`Request::Flush`](crate::replica::Request::Flush)
    Flush = 7,
    /// [`Request::Digest`](crate::replica::Request::Digest)
    Digest = 8,
    /// [`Request::Install`](crate::replica::Request::Install)
    Install = 9,
    /// [`Request::Settle`](crate::replica::Request::Settle)
    Settle = 10,
    /// [`Request::Confirm`](crate::replica::Request::Confirm)
    Confirm = 11,
    /// [`Request::GiveUp`](crate::replica::Request::GiveUp)
    GiveUp = 12,
    /// [`Request::Map`](crate::replica::Request::Map) and [`Request::Summary`](crate::replica::Request::Summary). A node that knows
    /// no summaries ignores their flag, where a new kind would close the link.
    Map = 13,
    /// [`Request::Guard`](crate::replica::Request::Guard)
    Guard = 14,
    /// [`Request::Room`](crate::replica::Request::Room)
    Room = 15,
    /// [`Request::Stamp`](crate::replica::Request::Stamp)
    Stamp = 16,
    /// [`Request::Merge`](crate::replica::Request::Merge)
    Merge = 17,
    /// [`Reply::Done`](crate::replica::Reply::Done)
    Done = 32,
    /// [`Reply::Sealed`](crate::replica::Reply::Sealed)
    Sealed = 33,
    /// [`Reply::Read`](crate::replica::Reply::Read)
    ReadReply = 34,
    /// [`Reply::Digest`](crate::replica::Reply::Digest)
    DigestReply = 35,
    /// [`Reply::Refused`](crate::replica::Reply::Refused)
    Refused = 36,
    /// [`Reply::Map`](crate::replica::Reply::Map)
    MapReply = 37,
    /// [`Reply::Room`](crate::replica::Reply::Room)
    RoomReply = 38,
    /// [`Reply::Summary`](crate::replica::Reply::Summary)
    SummaryReply = 39,
    /// Announces that a disk of the listener is up or down.
    Disk = 64,
    /// Ends the initial disk announcements, and grants the initial credits.
    Welcome = 65,
    /// Only grants credits.
    Credits = 66,
}

impl Kind {
    fn from_code(code: u8) -> Option<Self> {
        use Kind::*;
        const ALL: [Kind; 28] = [
            Seal,
            CreateChunk,
            DropChunk,
            Write,
            Zero,
            Read,
            Flush,
            Digest,
            Install,
            Settle,
            Confirm,
            GiveUp,
            Done,
            Sealed,
            ReadReply,
            DigestReply,
            Refused,
            Disk,
            Welcome,
            Credits,
            Map,
            Guard,
            Room,
            Stamp,
            Merge,
            MapReply,
            RoomReply,
            SummaryReply,
        ];
        ALL.into_iter().find(|kind| *kind as u8 == code)
    }

    /// Whether the frame is a request to a replica.
    pub fn is_request(self) -> bool {
        (self as u8) < 32
    }

    /// Whether the frame is a reply.
    pub fn is_reply(self) -> bool {
        (32..64).contains(&(self as u8))
    }
}

/// Why a frame is refused. Its connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// A record of TLS fails its check.
    #[error("an encrypted record was changed, repeated or lost on its way")]
    Record,
    /// The frame does not start with the magic number.
    #[error("the data received is not a frame")]
    Magic,
    /// The header checksum is wrong: the frame is damaged, belongs to another connection, or follows a lost frame.
    #[error("the check of a frame's header is wrong")]
    Check,
    /// The kind is unknown or not allowed here.
    #[error("a frame of a kind that may not come here")]
    Kind,
    /// The length is invalid for the kind.
    #[error("a frame whose length does not fit its kind")]
    Length,
    /// The checksum of `meta` is wrong.
    #[error("the checksum of a frame's content is wrong")]
    Meta,
    /// A data block does not match its checksum.
    #[error("a block of data does not match its checksum")]
    Data,
    /// A value is out of range.
    #[error("a frame with a value out of range")]
    Value,
}

/// Computes and verifies the header checksums for one direction of a connection, in frame order.
#[derive(Clone, Debug)]
pub struct Sequence {
    seed: u32,
    number: u32,
}

impl Sequence {
    /// The sequence for frames sent by the dialer if `from_dialer` is set, otherwise by the listener.
    pub fn new(key: &SessionKey, from_dialer: bool) -> Self {
        let at = if from_dialer { 0 } else { 4 };
        Sequence {
            seed: u32::from_le_bytes(key.0[at..at + 4].try_into().expect("four bytes")),
            number: 0,
        }
    }

    /// Writes the checksum into the next frame's header.
    pub(super) fn seal(&mut self, head: &mut [u8; HEAD]) {
        let check = self.next(head);
        put(head, CRC_AT, &check.to_le_bytes());
    }

    /// Advances the sequence, and computes the checksum of the next frame's header.
    fn next(&mut self, head: &mut [u8; HEAD]) -> u32 {
        self.number = self.number.wrapping_add(1);
        // During the computation, the checksum field holds the secret and the frame number.
        let mixed = self.seed ^ self.number.rotate_left(8);
        put(head, CRC_AT, &mixed.to_le_bytes());
        crc32c(head)
    }
}

/// A frame header. Decoding verifies its integrity, but does not validate its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The kind of the frame.
    pub kind: Kind,
    /// Depends on the kind: a request's `verify` or `raw`, a refusal's status, a digest's region state, or a disk's
    /// `up`.
    pub flags: u16,
    /// Length of the body, in bytes.
    pub body: u32,
    /// Checksum of `meta`.
    pub meta_crc: u32,
    /// The volume whose owner sends.
    pub volume: VolumeId,
    /// The owner's generation.
    pub generation: Generation,
    /// See [`Header::stable`].
    pub stable: Version,
    /// The client's tag for the request; comes back with the answer.
    pub tag: u32,
    /// The disk: the listener's number for it.
    pub disk: u16,
    /// The disk's opening count, as the listener announced it. A request with another value is refused.
    pub turn: u32,
    /// Additional credits that this frame grants.
    pub credits: u16,
    /// Depends on the kind: chunk and span of requests, masks of a read's answer.
    pub place: [u8; 16],
}

/// The division of a frame's body into `meta` and data, derived from the verified header alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Length of `meta`, in bytes.
    pub meta: usize,
    /// The data blocks in the frame, by their index in the request's payload. They are sent without gaps.
    pub data: BlockMask,
}

impl Head {
    /// A header without content.
    pub fn new(kind: Kind) -> Self {
        Head {
            kind,
            flags: 0,
            body: 0,
            meta_crc: 0,
            volume: VolumeId(0),
            generation: Generation(0),
            stable: Version::ZERO,
            tag: 0,
            disk: 0,
            turn: 0,
            credits: 0,
            place: [0; 16],
        }
    }

    /// Encodes the header as the next frame of `sequence`.
    pub fn encode(&self, sequence: &mut Sequence, to: &mut [u8; HEAD]) {
        *to = [0; HEAD];
        put(to, 0, &MAGIC.to_le_bytes());
        to[4] = self.kind as u8;
        put(to, 6, &self.flags.to_le_bytes());
        put(to, 8, &self.body.to_le_bytes());
        put(to, 12, &self.meta_crc.to_le_bytes());
        put(to, 16, &self.volume.0.to_le_bytes());
        put(to, 20, &self.generation.0.to_le_bytes());
        put(to, 24, &self.stable.0.to_le_bytes());
        put(to, 32, &self.tag.to_le_bytes());
        put(to, 36, &self.disk.to_le_bytes());
        put(to, 38, &self.credits.to_le_bytes());
        put(to, 40, &self.turn.to_le_bytes());
        put(to, 44, &self.place);
        sequence.seal(to);
    }

    /// Decodes the header of the next frame of `sequence`.
    ///
    /// # Errors
    /// The magic number, the checksum or the kind is wrong.
    pub fn decode(sequence: &mut Sequence, from: &[u8; HEAD]) -> Result<Self, FrameError> {
        if u32_at(from, 0) != MAGIC {
            return Err(FrameError::Magic);
        }
        let mut copy = *from;
        if sequence.next(&mut copy) != u32_at(from, CRC_AT) {
            return Err(FrameError::Check);
        }
        let head = Head {
            kind: Kind::from_code(from[4]).ok_or(FrameError::Kind)?,
            flags: u16_at(from, 6),
            body: u32_at(from, 8),
            meta_crc: u32_at(from, 12),
            volume: VolumeId(u32_at(from, 16)),
            generation: Generation(u32_at(from, 20)),
            stable: Version(u64_at(from, 24)),
            tag: u32_at(from, 32),
            disk: u16_at(from, 36),
            credits: u16_at(from, 38),
            turn: u32_at(from, 40),
            place: from[44..60].try_into().expect("sixteen bytes"),
        };
        Ok(head)
    }

    /// How long the parts of the body are.
    ///
    /// # Errors
    /// The body is longer or shorter than such a frame can be, or a value that its length depends on is out of range.
    pub fn layout(&self) -> Result<Layout, FrameError> {
        let body = self.body as usize;
        let (first, count) = (self.place[14], self.place[15]);
        let spanned = || {
            let fits = count >= 1 && usize::from(first) + usize::from(count) <= BLOCKS_PER_EXTENT;
            fits.then_some(usize::from(count)).ok_or(FrameError::Value)
        };
        let more = match self.kind {
            _ if self.flags & EPOCHS == 0 => 0,
            Kind::Write | Kind::Zero | Kind::Digest => 8,
            Kind::Read => READ_EPOCHS,
            Kind::Install => INSTALL_EPOCH,
            Kind::DigestReply => DIGEST_EPOCHS,
            _ => 0,
        };
        let masks = match self.kind {
            _ if self.flags & CRC_U == 0 => 0,
            Kind::Install => 1,
            Kind::DigestReply => EXTENTS_PER_REGION,
            _ => 0,
        };
        let layout = |meta, data| Layout {
            meta: meta + more + 2 * masks,
            data,
        };
        let layout = match self.kind {
            Kind::Write => layout(8 + 4 * spanned()?, block_mask(0, count)),
            Kind::Zero => {
                spanned()?;
                layout(8, 0)
            }
            Kind::Read => {
                spanned()?;
                layout(0, 0)
            }
            Kind::Install => layout(IMAGE, u16_at(&self.place, 14)),
            Kind::Merge => layout(MERGE, u16_at(&self.place, 14)),
            Kind::ReadReply => {
                let present = u16_at(&self.place, 6);
                if spanned()? < BLOCKS_PER_EXTENT && present >> count != 0 {
                    return Err(FrameError::Value);
                }
                layout(4 * usize::from(count), present)
            }
            Kind::DigestReply => layout(DIGEST, 0),
            Kind::Sealed => {
                let chunks = body.checked_sub(SEALED_HEAD).ok_or(FrameError::Length)?;
                if chunks % SEALED_CHUNK != 0 || chunks / SEALED_CHUNK > SEALED_MAX {
                    return Err(FrameError::Length);
                }
                layout(body, 0)
            }
            Kind::Disk => layout(NOTICE, 0),
            Kind::Seal
            | Kind::CreateChunk
            | Kind::DropChunk
            | Kind::Flush
            | Kind::Confirm
            | Kind::Digest
            | Kind::Settle
            | Kind::GiveUp => layout(0, 0),
            Kind::Map | Kind::Guard | Kind::Room | Kind::Stamp | Kind::MapReply => layout(0, 0),
            Kind::RoomReply => layout(20, 0),
            Kind::SummaryReply => layout(32 * u64_at(&self.place, 0).count_ones() as usize, 0),
            Kind::Done | Kind::Refused | Kind::Welcome | Kind::Credits => layout(0, 0),
        };
        if layout.meta + layout.data.count_ones() as usize * BLOCK != body {
            return Err(FrameError::Length);
        }
        Ok(layout)
    }

    /// The fields that are common to all requests.
    pub fn header(&self) -> Header {
        Header {
            volume: self.volume,
            generation: self.generation,
            stable: self.stable,
        }
    }

    pub(super) fn check_meta(&self, meta: &[u8]) -> Result<(), FrameError> {
        if crc32c(meta) == self.meta_crc {
            Ok(())
        } else {
            Err(FrameError::Meta)
        }
    }

    pub(super) fn chunk(&self) -> ChunkRef {
        ChunkRef {
            key: ChunkKey {
                volume: self.volume,
                layer: LayerId(u32_at(&self.place, 0)),
                chunk: u32_at(&self.place, 4),
            },
            incarnation: u32_at(&self.place, 8),
        }
    }

    pub(super) fn put_chunk(&mut self, chunk: &ChunkRef) {
        put(&mut self.place, 0, &chunk.key.layer.0.to_le_bytes());
        put(&mut self.place, 4, &chunk.key.chunk.to_le_bytes());
        put(&mut self.place, 8, &chunk.incarnation.to_le_bytes());
    }

    /// Names an extent, and its blocks that follow as data.
    pub(super) fn put_blocks(&mut self, chunk: &ChunkRef, extent: u16, blocks: BlockMask) {
        self.put_chunk(chunk);
        put(&mut self.place, 12, &extent.to_le_bytes());
        put(&mut self.place, 14, &blocks.to_le_bytes());
    }

    pub(super) fn extent(&self) -> Result<u16, FrameError> {
        let extent = u16_at(&self.place, 12);
        (usize::from(extent) < EXTENTS_PER_CHUNK)
            .then_some(extent)
            .ok_or(FrameError::Value)
    }

    pub(super) fn span(&self) -> Result<Span, FrameError> {
        // `layout` has validated `first` and `count`.
        Ok(Span {
            chunk: self.chunk(),
            extent: self.extent()?,
            first: self.place[14],
            count: self.place[15],
        })
    }

    pub(super) fn put_span(&mut self, span: &Span) {
        self.put_chunk(&span.chunk);
        put(&mut self.place, 12, &span.extent.to_le_bytes());
        (self.place[14], self.place[15]) = (span.first, span.count);
    }

    pub(super) fn region(&self) -> Result<u8, FrameError> {
        let region = self.place[12];
        (usize::from(region) < REGIONS_PER_CHUNK)
            .then_some(region)
            .ok_or(FrameError::Value)
    }

    pub(super) fn finish(&mut self, meta: &[u8], data: BlockMask) {
        self.meta_crc = crc32c(meta);
        self.body = (meta.len() + data.count_ones() as usize * BLOCK) as u32;
    }
}

pub(super) fn put(to: &mut [u8], at: usize, bytes: &[u8]) {
    to[at..at + bytes.len()].copy_from_slice(bytes);
}

pub(super) fn u16_at(from: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(from[at..at + 2].try_into().expect("two bytes"))
}

pub(super) fn u32_at(from: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(from[at..at + 4].try_into().expect("four bytes"))
}

pub(super) fn u64_at(from: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(from[at..at + 8].try_into().expect("eight bytes"))
}

pub(super) fn u128_at(from: &[u8], at: usize) -> u128 {
    u128::from_le_bytes(from[at..at + 16].try_into().expect("sixteen bytes"))
}
