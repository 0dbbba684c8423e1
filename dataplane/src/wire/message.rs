//! Encodes requests, replies and disk announcements into frames, and decodes them.
//!
//! Invariants: encoding and decoding are inverse to each other. Values that are out of range are refused here, so they
//! never reach a replica.

mod fields;

use self::fields::{VIEW, crcs_at, flag, image_at, put_crcs, put_epoch, put_image, put_view, view_at};
use super::frame::{
    CRC_U, DIGEST, DIGEST_EXTENT, EPOCHS, FrameError, Head, IMAGE, INSTALL_EPOCH, Kind, MERGE, META_MAX,
    NOTICE, SEALED_CHUNK, SEALED_HEAD, SEALED_MAX, put, u16_at, u32_at, u64_at, u128_at,
};
use crate::checksum::Crc;
use crate::ids::{
    BlockMask, BootId, ChunkKey, DiskUuid, EXTENTS_PER_REGION, Generation, LayerId, PowerId,
    REGIONS_PER_CHUNK, Version, VolumeId, block_mask,
};
use crate::memory::Payload;
use crate::replica::{
    ChunkRef, Cover, ExtentDigest, ExtentImage, Header, Held, Others, Reply, Request, Sealed, Span, Status,
    Summary, View,
};

/// A buffer for the `meta` of any frame except digests, summaries and seal replies.
pub type Meta = [u8; META_MAX];

/// Encodes a request into a header and `meta`. Returns the header, the length of `meta`, and the data to send (a
/// payload and a block mask). Returns `None` if the request's chunk and `header` name different volumes, or if a value
/// is out of range.
#[expect(
    clippy::too_many_lines,
    reason = "one arm for each kind of request, on the path of a request"
)]
pub fn encode_request(
    header: &Header,
    request: &Request,
    meta: &mut Meta,
) -> Option<(Head, usize, (Payload, BlockMask))> {
    let kind = match request {
        Request::Seal => Kind::Seal,
        Request::CreateChunk(_) | Request::CreateInDoubt(_) => Kind::CreateChunk,
        Request::DropChunk(_) => Kind::DropChunk,
        Request::Write { .. } => Kind::Write,
        Request::Zero { .. } => Kind::Zero,
        Request::Read { .. } => Kind::Read,
        Request::Flush => Kind::Flush,
        Request::Confirm => Kind::Confirm,
        Request::Digest { .. } => Kind::Digest,
        Request::Install { .. } => Kind::Install,
        Request::Settle { .. } => Kind::Settle,
        Request::GiveUp { .. } => Kind::GiveUp,
        Request::Map(_) | Request::Summary { .. } => Kind::Map,
        Request::Guard { .. } => Kind::Guard,
        Request::Room | Request::Space => Kind::Room,
        Request::Merge { .. } => Kind::Merge,
        Request::Stamp => Kind::Stamp,
    };
    let mut head = Head::new(kind);
    (head.volume, head.generation, head.stable) = (header.volume, header.generation, header.stable);
    let (mut len, mut data) = (0, (Payload::NONE, 0));
    let chunk = match request {
        Request::Seal | Request::Flush | Request::Confirm | Request::Room | Request::Stamp => None,
        Request::Space => {
            head.flags = 1;
            None
        }
        Request::Merge {
            chunk,
            extent,
            epoch,
            older,
            image,
            write,
            data: payload,
        } => {
            head.put_blocks(chunk, *extent, *write);
            put_image(meta, image);
            put(meta, IMAGE, &epoch.0.to_le_bytes());
            put(meta, IMAGE + 8, &older.0.to_le_bytes());
            put(meta, IMAGE + 16, &image.crc_u.to_le_bytes());
            (len, data) = (MERGE, (*payload, *write));
            Some(chunk)
        }
        Request::Map(chunk) => {
            head.put_chunk(chunk);
            Some(chunk)
        }
        Request::Summary { chunk, first } => {
            head.put_chunk(chunk);
            (head.flags, head.place[12]) = (1, *first);
            Some(chunk)
        }
        Request::Guard { chunk, config } => {
            head.put_chunk(chunk);
            put(&mut head.place, 12, &config.to_le_bytes());
            Some(chunk)
        }
        Request::CreateChunk(chunk) | Request::CreateInDoubt(chunk) | Request::DropChunk(chunk) => {
            head.put_chunk(chunk);
            head.flags = u16::from(matches!(request, Request::CreateInDoubt(_)));
            Some(chunk)
        }
        Request::Write {
            span,
            version,
            epoch,
            crcs,
            crc,
            data: payload,
        } => {
            head.put_span(span);
            head.flags = crc.mask() & CRC_U;
            put(meta, 0, &version.0.to_le_bytes());
            len = 8 + put_crcs(&mut meta[8..], span, crcs)?;
            len += put_epoch(&mut head, &mut meta[len..], *epoch);
            data = (*payload, block_mask(0, span.count));
            Some(&span.chunk)
        }
        Request::Zero {
            span,
            version,
            epoch,
            cover,
        } => {
            head.put_span(span);
            put(meta, 0, &version.0.to_le_bytes());
            head.flags = match cover {
                Cover::Data => 0,
                Cover::Base => 1,
                Cover::Nothing => 2,
                Cover::Stripe => 3,
            };
            len = 8 + put_epoch(&mut head, &mut meta[8..], *epoch);
            Some(&span.chunk)
        }
        Request::Read { span, raw, view, .. } => {
            head.put_span(span);
            head.flags = u16::from(*raw);
            len = put_view(&mut head, meta, view);
            Some(&span.chunk)
        }
        Request::Digest {
            chunk,
            region,
            verify,
            epoch,
        } => {
            head.put_chunk(chunk);
            head.place[12] = *region;
            head.flags = u16::from(*verify);
            len = put_epoch(&mut head, meta, *epoch);
            Some(chunk)
        }
        Request::Install {
            chunk,
            extent,
            epoch,
            ordered,
            bad,
            image,
            write,
            data: payload,
        } => {
            head.put_blocks(chunk, *extent, *write);
            put_image(meta, image);
            len = IMAGE;
            // The other fields mean nothing in epoch zero.
            if put_epoch(&mut head, &mut meta[IMAGE..], *epoch) > 0 {
                head.flags |= u16::from(*ordered);
                put(meta, IMAGE + 8, &bad.to_le_bytes());
                len += INSTALL_EPOCH;
            }
            if image.crc_u != 0 {
                head.flags |= CRC_U;
                put(meta, len, &image.crc_u.to_le_bytes());
                len += 2;
            }
            data = (*payload, *write);
            Some(chunk)
        }
        Request::Settle { chunk, region } => {
            head.put_chunk(chunk);
            head.place[12] = *region;
            Some(chunk)
        }
        Request::GiveUp { chunk, region, undo } => {
            head.put_chunk(chunk);
            head.place[12] = *region;
            head.flags = u16::from(*undo);
            Some(chunk)
        }
    };
    if chunk.is_some_and(|chunk| chunk.key.volume != header.volume) {
        return None;
    }
    head.finish(&meta[..len], data.1);
    head.layout().ok()?;
    Some((head, len, data))
}

/// Decodes a request. `data` is the memory for its blocks, which the caller fills before or afterwards.
///
/// # Errors
/// The frame is not a request, the checksum of `meta` is wrong, or a value is out of range.
#[expect(
    clippy::too_many_lines,
    reason = "one arm for each kind of request, on the path of a request"
)]
pub fn decode_request(head: &Head, meta: &[u8], data: Payload) -> Result<Request, FrameError> {
    let layout = head.layout()?;
    assert_eq!(meta.len(), layout.meta, "`meta` should have the layout's length");
    head.check_meta(meta)?;
    if head.generation > Generation::LAST {
        return Err(FrameError::Value);
    }
    let chunk = head.chunk();
    let (has_epoch, mut flags) = (head.flags & EPOCHS != 0, head.flags & !EPOCHS);
    let (mut meta, mut crc_u) = (meta, 0);
    if head.kind == Kind::Install && flags & CRC_U != 0 {
        let end = meta.len() - 2;
        (crc_u, meta, flags) = (u16_at(meta, end), &meta[..end], flags & !CRC_U);
    }
    let epoch_at = |from_end: usize| match has_epoch {
        true => Some(Version(u64_at(meta, meta.len() - from_end)))
            .filter(|epoch| epoch.0 != 0)
            .ok_or(FrameError::Value),
        false => Ok(Version::ZERO),
    };
    Ok(match head.kind {
        Kind::Seal => Request::Seal,
        Kind::CreateChunk if flag(head.flags)? => Request::CreateInDoubt(chunk),
        Kind::CreateChunk => Request::CreateChunk(chunk),
        Kind::DropChunk => Request::DropChunk(chunk),
        Kind::Write => {
            let span = head.span()?;
            Request::Write {
                crcs: crcs_at(&meta[8..], span.first, span.count),
                crc: if flags & CRC_U == 0 { Crc::C } else { Crc::U },
                span,
                version: Version(u64_at(meta, 0)),
                epoch: epoch_at(8)?,
                data,
            }
        }
        Kind::Zero => Request::Zero {
            span: head.span()?,
            version: Version(u64_at(meta, 0)),
            epoch: epoch_at(8)?,
            cover: *[Cover::Data, Cover::Base, Cover::Nothing, Cover::Stripe]
                .get(usize::from(flags))
                .ok_or(FrameError::Value)?,
        },
        Kind::Read => Request::Read {
            span: head.span()?,
            raw: flag(if has_epoch { flags & !VIEW } else { flags })?,
            view: if has_epoch {
                view_at(flags & VIEW, meta)?
            } else {
                View::All
            },
            data,
        },
        Kind::Flush => Request::Flush,
        Kind::Confirm => Request::Confirm,
        Kind::Map if head.flags == 1 => Request::Summary {
            chunk,
            first: head.region()?,
        },
        Kind::Map => Request::Map(chunk),
        Kind::Guard => Request::Guard {
            chunk,
            config: u32_at(&head.place, 12),
        },
        Kind::Merge => Request::Merge {
            chunk,
            extent: head.extent()?,
            epoch: Version(u64_at(meta, IMAGE)),
            older: Version(u64_at(meta, IMAGE + 8)),
            image: ExtentImage {
                crc_u: u16_at(meta, IMAGE + 16),
                ..image_at(meta)
            },
            write: layout.data,
            data,
        },
        Kind::Room if head.flags == 1 => Request::Space,
        Kind::Room => Request::Room,
        Kind::Stamp => Request::Stamp,
        Kind::Digest => Request::Digest {
            chunk,
            region: head.region()?,
            verify: flag(flags)?,
            epoch: epoch_at(8)?,
        },
        Kind::Install => Request::Install {
            chunk,
            extent: head.extent()?,
            epoch: epoch_at(INSTALL_EPOCH)?,
            ordered: has_epoch && flag(flags)?,
            bad: if has_epoch { u16_at(meta, IMAGE + 8) } else { 0 },
            image: ExtentImage {
                crc_u,
                ..image_at(meta)
            },
            write: layout.data,
            data,
        },
        Kind::Settle => Request::Settle {
            chunk,
            region: head.region()?,
        },
        Kind::GiveUp => Request::GiveUp {
            chunk,
            region: head.region()?,
            undo: flag(head.flags)?,
        },
        _ => return Err(FrameError::Kind),
    })
}

/// Encodes a reply, without its data, into a header and `meta`. For a read, pass its `span`, and in `present` the
/// blocks that follow as data, by their index in the span. Returns `None` if the reply is too long for a frame.
#[expect(
    clippy::too_many_lines,
    reason = "one arm for each kind of reply, on the path of a request"
)]
pub fn encode_reply(
    reply: &Reply,
    span: Option<&Span>,
    present: BlockMask,
    meta: &mut Vec<u8>,
) -> Option<Head> {
    meta.clear();
    let mut head = Head::new(Kind::Done);
    let mut data = 0;
    match reply {
        Reply::Done => {}
        Reply::Durable => head.flags = 1,
        Reply::Summary(summary) => {
            (head.kind, head.flags) = (Kind::SummaryReply, summary.end.into());
            let mut present = 0u64;
            for (region, hash) in summary
                .hashes
                .iter()
                .enumerate()
                .filter(|(_, hash)| **hash != [0; 32])
            {
                present |= 1 << region;
                meta.extend_from_slice(hash);
            }
            put(&mut head.place, 0, &present.to_le_bytes());
            put(&mut head.place, 8, &summary.unsure.to_le_bytes());
        }
        Reply::Map {
            records,
            in_doubt,
            extents,
        } => {
            (head.kind, head.stable) = (Kind::MapReply, Version((*extents).into()));
            put(&mut head.place, 0, &records.to_le_bytes());
            put(&mut head.place, 8, &in_doubt.to_le_bytes());
        }
        Reply::Room { free, slots, records } => {
            head.kind = Kind::RoomReply;
            meta.extend(
                [free, slots]
                    .into_iter()
                    .chain(records)
                    .flat_map(|count| count.to_le_bytes()),
            );
        }
        Reply::Refused(status) => {
            head.kind = Kind::Refused;
            head.flags = match status {
                Status::StaleGeneration => 1,
                Status::NoChunk => 2,
                Status::NoSpace => 3,
                Status::DiskFailed => 4,
                Status::Invalid => 5,
            };
        }
        Reply::Read {
            holes,
            absent,
            bad,
            lost,
            crcs,
            crc_u,
            stripe,
        } => {
            let span = span?;
            (head.kind, head.stable) = (Kind::ReadReply, *stripe);
            for (at, mask) in [
                (0, *holes),
                (2, *bad),
                (4, *lost),
                (6, present),
                (8, *absent),
                (10, *crc_u),
            ] {
                put(&mut head.place, at, &mask.to_le_bytes());
            }
            (head.place[14], head.place[15]) = (span.first, span.count);
            let mut room = [0; 64];
            let len = put_crcs(&mut room, span, crcs)?;
            meta.extend_from_slice(&room[..len]);
            data = present;
        }
        Reply::Digest {
            in_doubt,
            given_up,
            suspect,
            others,
            extents,
        } => {
            head.kind = Kind::DigestReply;
            head.flags = u16::from(*in_doubt) | u16::from(*given_up) << 1 | u16::from(*suspect) << 2;
            for extent in extents.iter() {
                let mut image = [0; IMAGE];
                put_image(&mut image, &extent.image);
                put(&mut image, 14, &extent.bad.to_le_bytes());
                meta.extend_from_slice(&image);
                for crc in extent.found {
                    meta.extend_from_slice(&crc.to_le_bytes());
                }
                meta.extend_from_slice(&extent.unreadable.to_le_bytes());
            }
            put(&mut head.place, 0, &others.flat.to_le_bytes());
            head.place[8] = others.merge_max;
            if others.next.0 | others.regions != 0 || extents.iter().any(|extent| extent.first != 0) {
                head.flags |= EPOCHS;
                meta.extend_from_slice(&others.next.0.to_le_bytes());
                meta.extend_from_slice(&others.regions.to_le_bytes());
                meta.extend(extents.iter().flat_map(|extent| extent.first.to_le_bytes()));
            }
            if extents.iter().any(|extent| extent.image.crc_u != 0) {
                head.flags |= CRC_U;
                meta.extend(extents.iter().flat_map(|extent| extent.image.crc_u.to_le_bytes()));
            }
        }
        Reply::Sealed(sealed) => {
            if sealed.chunks.len() > SEALED_MAX {
                return None;
            }
            (head.kind, head.stable) = (Kind::Sealed, sealed.stable);
            for id in [sealed.disk.0, sealed.boot.0, sealed.power.0] {
                meta.extend_from_slice(&id.to_le_bytes());
            }
            for held in &sealed.chunks {
                meta.extend_from_slice(&held.chunk.key.layer.0.to_le_bytes());
                meta.extend_from_slice(&held.chunk.key.chunk.to_le_bytes());
                meta.extend_from_slice(&held.chunk.incarnation.to_le_bytes());
                meta.extend_from_slice(&held.doubtful.to_le_bytes());
                meta.push(u8::from(held.suspect));
            }
        }
    }
    head.finish(meta, data);
    head.layout().ok()?;
    Some(head)
}

/// Decodes the reply to a request of `volume`. The caller verifies and copies the blocks of a read.
///
/// # Errors
/// The frame is not a reply, the checksum of `meta` is wrong, or a value is out of range.
#[expect(
    clippy::too_many_lines,
    reason = "one arm for each kind of reply, on the path of a request"
)]
pub fn decode_reply(head: &Head, meta: &[u8], volume: VolumeId) -> Result<Reply, FrameError> {
    let layout = head.layout()?;
    assert_eq!(meta.len(), layout.meta, "`meta` should have the layout's length");
    head.check_meta(meta)?;
    Ok(match head.kind {
        Kind::Done if head.flags == 1 => Reply::Durable,
        Kind::Done => Reply::Done,
        Kind::MapReply => Reply::Map {
            records: u64_at(&head.place, 0),
            in_doubt: u64_at(&head.place, 8),
            extents: head.stable.0.try_into().map_err(|_| FrameError::Value)?,
        },
        Kind::SummaryReply if usize::from(head.flags) > REGIONS_PER_CHUNK => return Err(FrameError::Value),
        Kind::SummaryReply => {
            let mut summary = Box::<Summary>::default();
            (summary.end, summary.unsure) = (head.flags as u8, u64_at(&head.place, 8));
            let present = (0..REGIONS_PER_CHUNK).filter(|region| u64_at(&head.place, 0) >> region & 1 != 0);
            for (region, hash) in present.zip(meta.as_chunks::<32>().0) {
                summary.hashes[region].copy_from_slice(hash);
            }
            Reply::Summary(summary)
        }
        Kind::RoomReply => Reply::Room {
            free: u32_at(meta, 0),
            slots: u32_at(meta, 4),
            records: [8, 12, 16].map(|at| u32_at(meta, at)),
        },
        Kind::Refused => Reply::Refused(match head.flags {
            1 => Status::StaleGeneration,
            2 => Status::NoChunk,
            3 => Status::NoSpace,
            4 => Status::DiskFailed,
            5 => Status::Invalid,
            _ => return Err(FrameError::Value),
        }),
        Kind::ReadReply => {
            let (first, count) = (head.place[14], head.place[15]);
            let asked = block_mask(first, count);
            let [holes, bad, lost, absent] = [0, 2, 4, 8].map(|at| u16_at(&head.place, at));
            let present = layout.data << first;
            // Each requested block must be a hole, bad or present. A bad block may also be present.
            let odd = (holes | bad | lost) & !asked != 0
                || holes & (bad | present) != 0
                || lost & !bad != 0
                || absent & !holes != 0
                || holes | bad | present != asked;
            if odd {
                return Err(FrameError::Value);
            }
            Reply::Read {
                holes,
                absent,
                bad,
                lost,
                crcs: crcs_at(meta, first, count),
                crc_u: u16_at(&head.place, 10),
                stripe: head.stable,
            }
        }
        Kind::DigestReply => {
            let mut extents = Box::new([ExtentDigest::default(); EXTENTS_PER_REGION]);
            for (extent, bytes) in extents.iter_mut().zip(meta.as_chunks::<DIGEST_EXTENT>().0) {
                extent.image = image_at(bytes);
                extent.bad = u16_at(bytes, 14);
                for (b, crc) in extent.found.iter_mut().enumerate() {
                    *crc = u32_at(bytes, IMAGE + 4 * b);
                }
                extent.unreadable = u16_at(bytes, DIGEST_EXTENT - 2);
            }
            let mut others = Others::default();
            (others.flat, others.merge_max) = (u64_at(&head.place, 0), head.place[8]);
            if head.flags & EPOCHS != 0 {
                (others.next, others.regions) = (Version(u64_at(meta, DIGEST)), u64_at(meta, DIGEST + 8));
                for (n, extent) in extents.iter_mut().enumerate() {
                    extent.first = u16_at(meta, DIGEST + 16 + 2 * n);
                }
            }
            if head.flags & CRC_U != 0 {
                for (n, extent) in extents.iter_mut().enumerate() {
                    extent.image.crc_u = u16_at(meta, meta.len() - 2 * (EXTENTS_PER_REGION - n));
                }
            }
            Reply::Digest {
                others,
                in_doubt: flag(head.flags & !(2 | 4 | EPOCHS | CRC_U))?,
                given_up: head.flags & 2 != 0,
                suspect: head.flags & 4 != 0,
                extents,
            }
        }
        Kind::Sealed => {
            let chunk = |bytes: &[u8; SEALED_CHUNK]| {
                let key = ChunkKey {
                    volume,
                    layer: LayerId(u32_at(bytes, 0)),
                    chunk: u32_at(bytes, 4),
                };
                let incarnation = u32_at(bytes, 8);
                Ok(Held {
                    chunk: ChunkRef { key, incarnation },
                    doubtful: u64_at(bytes, 12),
                    suspect: flag(u16::from(bytes[20]))?,
                })
            };
            Reply::Sealed(Box::new(Sealed {
                disk: DiskUuid(u128_at(meta, 0)),
                boot: BootId(u128_at(meta, 16)),
                power: PowerId(u128_at(meta, 32)),
                stable: head.stable,
                ages: Vec::new(),
                chunks: meta[SEALED_HEAD..]
                    .as_chunks::<SEALED_CHUNK>()
                    .0
                    .iter()
                    .map(chunk)
                    .collect::<Result<_, _>>()?,
            }))
        }
        _ => return Err(FrameError::Kind),
    })
}

/// The announcement of one of the listener's disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notice {
    /// The listener's number for the disk.
    pub disk: u16,
    /// Counts how often the disk was opened.
    pub turn: u32,
    /// The disk is available.
    pub up: bool,
    /// The disk's UUID.
    pub uuid: DiskUuid,
    /// The disk's current boot.
    pub boot: BootId,
    /// The disk's current power cycle.
    pub power: PowerId,
}

impl Notice {
    /// Encodes the announcement. Returns the header and the length of `meta`.
    pub fn encode(&self, meta: &mut Meta) -> (Head, usize) {
        let mut head = Head::new(Kind::Disk);
        (head.disk, head.turn, head.flags) = (self.disk, self.turn, u16::from(self.up));
        for (at, id) in [(0, self.uuid.0), (16, self.boot.0), (32, self.power.0)] {
            put(meta, at, &id.to_le_bytes());
        }
        head.finish(&meta[..NOTICE], 0);
        (head, NOTICE)
    }

    /// Decodes an announcement.
    ///
    /// # Errors
    /// The checksum of `meta` is wrong, or a value is out of range.
    pub fn decode(head: &Head, meta: &[u8]) -> Result<Self, FrameError> {
        if head.kind != Kind::Disk || meta.len() != NOTICE {
            return Err(FrameError::Kind);
        }
        head.check_meta(meta)?;
        Ok(Notice {
            disk: head.disk,
            turn: head.turn,
            up: flag(head.flags)?,
            uuid: DiskUuid(u128_at(meta, 0)),
            boot: BootId(u128_at(meta, 16)),
            power: PowerId(u128_at(meta, 32)),
        })
    }
}

#[cfg(test)]
mod tests;
