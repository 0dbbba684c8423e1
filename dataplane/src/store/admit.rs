//! Admission: validates requests, orders them, and limits how many run at once.

use super::ops::{self, Step};
use super::{Effect, Store, Tag, carry, codec, refused};
use crate::checksum::Crc;
use crate::history::HEAD;
use crate::ids::block_mask;
use crate::replica::{Header, Request, Status};

/// Initial capacity of the backlog, in requests. It grows if needed.
pub(super) const BACKLOG_ROOM: usize = 65_536;

/// The blocks that a request works on.
struct Claim {
    /// The index of its chunk in the table.
    place: u32,
    extent: u16,
    /// Zero if the request does not address a single extent.
    mask: u16,
    /// Whether no other request may work on these blocks at the same time.
    exclusive: bool,
}

impl Claim {
    /// For a request without a chunk.
    const NOTHING: Claim = Claim {
        place: ops::NIL,
        extent: 0,
        mask: 0,
        exclusive: false,
    };
}

impl Store {
    /// Takes a request. It is answered by an [`Effect::Reply`], at once or later. Follow a round of calls by
    /// [`Store::flush_batch`]: until then a batch may stay open.
    #[inline]
    pub fn submit(&mut self, tag: Tag, header: Header, request: Request, out: &mut Vec<Effect>) {
        self.take(tag, &header, &request, out);
    }

    /// Like [`Store::submit`], but by reference, so that the large request is copied only once.
    #[inline]
    pub fn take(&mut self, tag: Tag, header: &Header, request: &Request, out: &mut Vec<Effect>) {
        if self.failed.is_some() || self.closing {
            out.push(refused(tag, Status::DiskFailed));
            return;
        }
        if self.backlog.is_empty() && self.admit(tag, header, request, out) {
            self.pump(out);
        } else {
            self.backlog.push_back((tag, *header, *request));
        }
    }

    /// Starts or refuses a request. Returns false if no operation is free.
    #[inline(always)]
    pub(super) fn admit(
        &mut self,
        tag: Tag,
        header: &Header,
        request: &Request,
        out: &mut Vec<Effect>,
    ) -> bool {
        let Claim {
            place,
            extent,
            mask,
            exclusive,
        } = match self.judge(header, request) {
            Ok(found) => found,
            Err(status) => {
                self.counters.refused += 1;
                out.push(refused(tag, status));
                return true;
            }
        };
        let Some(id) = self.ops.take(tag.0, header, request) else {
            return false;
        };
        self.ops[id].may_carry =
            matches!(request, Request::Write { span, crc: Crc::U, .. } if span.count <= carry::BLOCKS_MAX);
        if mask == 0 {
            self.ops[id].place = place;
            self.advance(id, out);
        } else if self.ops.order(id, place, extent, mask, exclusive) {
            self.advance(id, out);
        } else {
            self.ops[id].step = Step::Ordered;
        }
        true
    }

    /// Validates a request, and returns what it works on.
    #[inline(always)]
    fn judge(&mut self, header: &Header, request: &Request) -> Result<Claim, Status> {
        let volume = self.tables.volume(header.volume);
        let sealed = volume.map(|v| self.tables.volumes[v as usize].entry.sealed);
        if let Request::Seal | Request::Stamp = request {
            return self.admit_seal(header, sealed).map(|()| Claim::NOTHING);
        }
        match volume {
            Some(v) if sealed == Some(header.generation.0) => {
                let volume = &mut self.tables.volumes[v as usize];
                volume.stable = volume.stable.max(header.stable);
                volume.requests += 1;
            }
            _ if request.is_for_base() => {}
            _ => return Err(Status::StaleGeneration),
        }
        let (chunk, extent, mask, exclusive) = match request {
            Request::Write {
                span, version, epoch, ..
            }
            | Request::Zero {
                span, version, epoch, ..
            } => {
                if version.0 == 0 || epoch > version || *epoch == HEAD {
                    return Err(Status::Invalid);
                }
                let mask = span_mask(span.first, span.count)?;
                // Zeroing depends on whether the extent exists, so it waits for any write that may create the extent.
                let whole = matches!(request, Request::Zero { .. });
                (span.chunk, span.extent, if whole { u16::MAX } else { mask }, true)
            }
            Request::Read { span, .. } => {
                (span.chunk, span.extent, span_mask(span.first, span.count)?, false)
            }
            Request::Install {
                chunk,
                extent,
                epoch,
                image,
                write,
                ..
            } => {
                let agree = codec::masks_agree(image.valid, image.zero, image.lost);
                let empty = image.valid | image.zero | image.lost == 0;
                if !agree || write & !image.valid != 0 || (image.version.0 == 0 && !empty) || *epoch == HEAD {
                    return Err(Status::Invalid);
                }
                (*chunk, *extent, u16::MAX, true)
            }
            Request::Merge {
                chunk,
                extent,
                epoch,
                older,
                image,
                write,
                ..
            } => {
                let is_valid = codec::masks_agree(image.valid, image.zero, image.lost)
                    && (write | image.crc_u) & !image.valid == 0
                    && write.count_ones() <= self.merge_max().into()
                    && image.version.0 != 0
                    && (1..HEAD.0).contains(&epoch.0)
                    && (older < epoch || older == epoch && image.known() == 0);
                if !is_valid {
                    return Err(Status::Invalid);
                }
                (*chunk, *extent, u16::MAX, true)
            }
            Request::Digest { chunk, region, .. }
            | Request::Summary { chunk, first: region }
            | Request::Settle { chunk, region }
            | Request::GiveUp { chunk, region, .. } => {
                if *region >= 64 {
                    return Err(Status::Invalid);
                }
                (*chunk, 0, 0, false)
            }
            Request::CreateChunk(chunk) | Request::CreateInDoubt(chunk) | Request::DropChunk(chunk) => {
                let ours = chunk.key.volume == header.volume;
                return if ours {
                    Ok(Claim::NOTHING)
                } else {
                    Err(Status::Invalid)
                };
            }
            Request::Map(chunk) | Request::Guard { chunk, .. } => (*chunk, 0, 0, false),
            Request::Flush | Request::Confirm | Request::Room | Request::Space => return Ok(Claim::NOTHING),
            Request::Seal | Request::Stamp => unreachable!("handled above"),
        };
        if chunk.key.volume != header.volume || extent >= 1024 {
            return Err(Status::Invalid);
        }
        let place = self.tables.chunk(chunk.key).ok_or(Status::NoChunk)?;
        if self.tables.chunks[place as usize].entry.chunk != chunk {
            return Err(Status::NoChunk);
        }
        Ok(Claim {
            place,
            extent,
            mask,
            exclusive,
        })
    }
}

#[inline]
fn span_mask(first: u8, count: u8) -> Result<u16, Status> {
    if count == 0 || u32::from(first) + u32::from(count) > 16 {
        return Err(Status::Invalid);
    }
    Ok(block_mask(first, count))
}
