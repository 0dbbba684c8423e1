//! Seals: a new owner makes the disk refuse requests from earlier owners of its volume.
//!
//! A seal is answered when it is durable and all operations of earlier owners have ended. The new owner therefore sees
//! all their writes, and none can take effect later.
//!
//! A seal also stores the volume's stamp. The request `Stamp` is a seal that waits for no operation and lists no replica.

use super::codec::{ChunkState, FORMAT_STAMPS};
use super::entries::{ENTRY_MAX, Entry};
use super::op_id::OpId;
use super::ops::Step;
use super::{Effect, Store};
use crate::ids::{Generation, Version, VolumeId};
use crate::replica::{Age, Header, Held, Reply, Request, Sealed, Status};
use crate::stamp::Stamp;

impl Store {
    /// Refuses the seal of an earlier owner, or of one that is below its [minimum](super::min_seal).
    #[cold]
    pub(super) fn admit_seal(&self, header: &Header, sealed: Option<u32>) -> Result<(), Status> {
        if sealed.is_some_and(|sealed| header.generation.0 < sealed) {
            return Err(Status::StaleGeneration);
        }
        match self.min_seals.get(&header.volume) {
            Some(min_seal) if min_seal.refuses(header) => Err(Status::NoChunk),
            _ => Ok(()),
        }
    }

    pub(super) fn begin_seal(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let header = self.ops[id].header;
        if self.ops[id].step == Step::Under {
            return self.answer_seal(id, out);
        }
        let stamp = Stamp::unpack(header.stable);
        if stamp.is_set() && !self.has_format(id, FORMAT_STAMPS, out) {
            return;
        }
        // A replica's stale standing must be durable before the new owner's first request.
        if !self.journal_standings(out) || !self.make_room(ENTRY_MAX, out) {
            self.ops.await_journal(id);
            return;
        }
        let v = self.tables.volume_or_new(header.volume);
        let volume = &mut self.tables.volumes[v as usize];
        // Under one generation an earlier stamp is a request that was sent again. A new owner has it from a restored control state.
        let is_earlier = stamp.is_set() && stamp.config < volume.entry.stamp.config;
        if header.generation.0 < volume.entry.sealed
            || is_earlier && header.generation.0 > volume.entry.sealed
        {
            self.refuse(id, Status::StaleGeneration, out);
            return;
        }
        volume.entry.sealed = header.generation.0;
        if stamp.is_set() && !is_earlier {
            volume.entry.stamp = stamp;
        }
        let entry = volume.entry;
        self.tables.changed_volumes.note(v);
        let need = self
            .journal
            .append(&mut self.arena, &Entry::Volume { index: v, entry });
        if let Some(Request::Seal) = self.ops[id].request {
            self.ops.begin_seal(id);
        }
        self.wait_flush(id, need, Step::LastFlush);
    }

    /// The seal is durable: it is answered when all older operations have ended.
    pub(super) fn seal_durable(&mut self, id: OpId, out: &mut Vec<Effect>) {
        if self.ops[id].older == 0 {
            self.answer_seal(id, out);
        } else {
            self.ops[id].step = Step::Under;
        }
    }

    fn answer_seal(&mut self, id: OpId, out: &mut Vec<Effect>) {
        let volume = self.ops[id].header.volume;
        let place = self.tables.volume(volume);
        let mut sealed = Sealed {
            disk: self.uuid(),
            boot: self.boot,
            power: self.power,
            stable: place.map_or(Version::ZERO, |v| self.tables.volumes[v as usize].stable),
            ages: Vec::new(),
            chunks: Vec::new(),
        };
        let config = Some(Stamp::unpack(self.ops[id].header.stable).config).filter(|&config| config > 0);
        for place in self.tables.chunks_of(volume) {
            let recent = self.name_recent(place);
            let chunk = &mut self.tables.chunks[place as usize];
            let entry = &mut chunk.entry;
            // A guard is ahead of the owner only after the control state was restored. No clone would ever pass it.
            // A clone that knows the configuration of the stamp knows all columns.
            entry.guard = entry.guard.min(config.unwrap_or(u32::MAX));
            if entry.state == ChunkState::Live && !crate::code::is_column(entry.chunk.key.layer) {
                let doubtful = entry.dirty | entry.in_doubt | recent;
                sealed.chunks.push(Held {
                    chunk: entry.chunk,
                    doubtful,
                    suspect: entry.suspect != 0,
                });
                let settled = Some(chunk.settled_found).filter(|(_, region)| doubtful >> region & 1 == 0);
                sealed.ages.extend((chunk.writes == 0).then_some(Age {
                    chunk: entry.chunk,
                    doubtful,
                    newest: chunk.newest_found,
                    settled: settled.unwrap_or_default(),
                }));
            }
        }
        self.end(id, Reply::Sealed(Box::new(sealed)), out);
    }

    /// The stamp of each volume that has one here.
    pub fn stamps(&self) -> impl Iterator<Item = (VolumeId, Stamp)> {
        let volumes = self.tables.volumes_in_use().iter().map(|volume| volume.entry);
        volumes
            .filter(|entry| entry.stamp.is_set())
            .map(|entry| (entry.volume, entry.stamp))
    }

    /// The generation of the last owner of each volume that sealed this disk.
    pub fn seals(&self) -> impl Iterator<Item = (VolumeId, Generation)> {
        let volumes = self.tables.volumes_in_use().iter().map(|volume| volume.entry);
        volumes
            .filter(|entry| entry.used)
            .map(|entry| (entry.volume, Generation(entry.sealed)))
    }
}
