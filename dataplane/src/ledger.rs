//! The place of a disk's ledger, which is a copy of the control state (`docs/formats/ledger.md`).
//!
//! To a store, the ledger is two ordinary chunks of volume 0, which no control state assigns. Each chunk has a full copy.
//! Its bytes are opaque here.

use crate::checksum::Crc;
use crate::ids::{BLOCK, ChunkKey, EXTENT, Generation, LayerId, Version, VolumeId};
use crate::memory::Payload;
use crate::replica::{ChunkRef, Header, Reply, Request, Span, Status};

/// The volume of the ledger.
pub const VOLUME: VolumeId = VolumeId(0);
const GENERATION: Generation = Generation(1);

/// The chunk of copy 0 or 1.
pub(crate) fn key(copy: usize) -> ChunkKey {
    ChunkKey {
        volume: VOLUME,
        layer: LayerId(0),
        chunk: copy as u32,
    }
}

/// Carries out requests at a store, one at a time.
pub trait Port {
    /// Waits for the reply. `data` takes the place of the payload of a write.
    fn ask(&mut self, header: Header, request: Request, data: &[u8]) -> Reply;
}

/// Writes the ledger of one disk. A crash leaves at least one copy with all that was written before the last call.
pub struct Writer<P> {
    port: P,
    /// The chunks, while both have the same content.
    chunks: Option<[ChunkRef; 2]>,
    /// The copy that is no better than the other, and so is replaced first.
    worse: usize,
}

impl<P: Port> Writer<P> {
    /// `worse` is the copy that is older or more damaged, or either if they are equal.
    pub fn new(port: P, worse: usize) -> Self {
        Writer {
            port,
            chunks: None,
            worse,
        }
    }

    fn ask(&mut self, request: Request, data: &[u8]) -> Result<Reply, Status> {
        // There is no other replica, so every write is stable. A seal would take this for a stamp.
        let stable = match request {
            Request::Seal => Version::ZERO,
            _ => Version::new(GENERATION, 1),
        };
        match self.port.ask(
            Header {
                volume: VOLUME,
                generation: GENERATION,
                stable,
            },
            request,
            data,
        ) {
            Reply::Refused(status) => Err(status),
            reply => Ok(reply),
        }
    }

    fn write(&mut self, chunk: ChunkRef, mut at: usize, mut bytes: &[u8]) -> Result<(), Status> {
        while !bytes.is_empty() {
            let (data, rest) = bytes.split_at(bytes.len().min(EXTENT - at % EXTENT));
            let (first, mut crcs) = (at % EXTENT / BLOCK, crate::replica::Crcs::default());
            for (crc, block) in crcs[first..].iter_mut().zip(data.chunks(BLOCK)) {
                *crc = Crc::C.of(block);
            }
            let request = Request::Write {
                span: Span {
                    chunk,
                    extent: (at / EXTENT) as u16,
                    first: first as u8,
                    count: (data.len() / BLOCK) as u8,
                },
                version: Version::new(GENERATION, 1),
                epoch: Version::ZERO,
                crcs,
                crc: Crc::C,
                data: Payload::NONE,
            };
            self.ask(request, data)?;
            (at, bytes) = (at + data.len(), rest);
        }
        Ok(())
    }

    /// Each chunk with its regions that are in doubt after a crash.
    fn find_chunks(&mut self) -> Result<[(ChunkRef, u64); 2], Status> {
        let Reply::Sealed(sealed) = self.ask(Request::Seal, &[])? else {
            return Err(Status::Invalid);
        };
        Ok([0, 1].map(|copy| {
            let held = sealed.chunks.iter().find(|held| held.chunk.key == key(copy));
            // A new incarnation gives up its space, so only a chunk with damaged records gets one.
            let incarnation = held.map_or(1, |held| held.chunk.incarnation + u32::from(held.suspect));
            (
                ChunkRef {
                    key: key(copy),
                    incarnation,
                },
                held.map_or(0, |held| held.doubtful),
            )
        }))
    }

    /// Durably overwrites the start of both copies with whole blocks. That takes space only where a copy grows.
    ///
    /// # Errors
    /// The disk is full or has failed.
    pub fn replace(&mut self, bytes: &[u8]) -> Result<(), Status> {
        self.chunks = None;
        let chunks = self.find_chunks()?;
        for _ in 0..2 {
            let (chunk, doubtful) = chunks[self.worse];
            self.ask(Request::CreateChunk(chunk), &[])?;
            self.write(chunk, 0, bytes)?;
            self.ask(Request::Flush, &[])?;
            self.worse = 1 - self.worse;
            for region in (0..u64::BITS as u8).filter(|region| doubtful >> region & 1 != 0) {
                self.ask(Request::Settle { chunk, region }, &[])?;
            }
        }
        self.chunks = Some(chunks.map(|(chunk, _)| chunk));
        Ok(())
    }

    /// Durably writes whole blocks to both copies. The last call must have succeeded.
    ///
    /// # Errors
    /// As for [`Writer::replace`].
    pub fn append(&mut self, at: usize, bytes: &[u8]) -> Result<(), Status> {
        let chunks = self.chunks.take().ok_or(Status::Invalid)?;
        for copy in [1 - self.worse, self.worse] {
            self.write(chunks[copy], at, bytes)?;
        }
        self.ask(Request::Flush, &[])?;
        self.chunks = Some(chunks);
        Ok(())
    }
}
