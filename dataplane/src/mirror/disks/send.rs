//! Sends requests to disks, and passes their answers on.

use crate::ids::{Generation, Version};
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::requests::{Pending, Purpose};
use crate::mirror::{Effect, Mirror, Phase, RequestId, VolumeDisk};
use crate::replica::{Reply, Request, Status, View};

impl Mirror {
    /// Sends a request to a disk, or holds it back while the generation changes.
    #[inline(always)]
    pub(in crate::mirror) fn send(
        &mut self,
        disk: u16,
        incarnation: u32,
        purpose: Purpose,
        request: Request,
        out: &mut Vec<Effect>,
    ) {
        let id = self.requests.add(Pending {
            disk,
            generation: self.versions.generation(),
            incarnation,
            purpose,
            at: self.now,
            ..Pending::default()
        });
        if self.must_wait(disk, purpose) {
            self.hold(disk, id, request);
        } else {
            self.emit(disk, id, request, out);
        }
    }

    /// Gives a request to the driver.
    #[inline(always)]
    pub(in crate::mirror) fn emit(
        &mut self,
        disk: u16,
        id: RequestId,
        request: Request,
        out: &mut Vec<Effect>,
    ) {
        let state = &mut self.disks[usize::from(disk)];
        if state.out == 0 {
            state.progress = self.now;
        }
        state.out += 1;
        self.requests.named(id).at = self.now;
        let mut header = self.header();
        let disk_no = usize::from(disk);
        match &request {
            Request::Seal => {
                (self.disks[disk_no].heard, header.stable) = (Version::ZERO, self.config.stamp.pack())
            }
            Request::Stamp => header.stable = self.config.stamp.pack(),
            Request::Read {
                span,
                view: View::Base(_),
                ..
            } => {
                let base = self.bases.iter().find(|base| base.id == span.chunk.key.volume);
                (header.volume, header.generation) = (span.chunk.key.volume, Generation(0));
                header.stable = Version(base.map_or(0, |base| base.config.into()));
            }
            _ => self.disks[disk_no].heard = header.stable,
        }
        out.push(Effect::Send {
            disk: VolumeDisk(disk),
            id,
            header,
            request,
        });
    }

    /// Ends a held request that was never sent.
    pub(in crate::mirror) fn unsent(&mut self, id: RequestId, out: &mut Vec<Effect>) {
        let place = self
            .requests
            .find(id)
            .expect("a request that is held has not ended");
        let pending = self.requests.end(place);
        self.unblock(self.changed_by(pending.purpose));
        self.over(pending, None, out);
    }

    /// Sends a request to a replica of a chunk.
    #[inline(always)]
    pub(in crate::mirror) fn send_replica(
        &mut self,
        chunk_no: ChunkNo,
        replica: u8,
        purpose: Purpose,
        request: Request,
        out: &mut Vec<Effect>,
    ) {
        let there = &self.chunks[chunk_no].replicas[usize::from(replica)];
        let (disk, incarnation) = (there.disk, there.incarnation);
        self.send(disk, incarnation, purpose, request, out);
    }

    #[inline(always)]
    pub(super) fn free_request(&mut self, place: u32) -> Pending {
        let pending = self.requests.end(place);
        let changes = self.changed_by(pending.purpose);
        let disk = &mut self.disks[usize::from(pending.disk)];
        disk.out -= 1;
        // A store answers these from memory, even if its device hangs.
        if !matches!(
            pending.purpose,
            Purpose::Room | Purpose::Tell | Purpose::Map { .. }
        ) {
            disk.note_answer(pending.at, self.now);
        }
        if changes.is_some() {
            disk.changed = disk.changed.max(pending.at);
        }
        self.unblock(changes);
        pending
    }

    /// Called when a modifying request has ended: the chunk may be waiting for that to recreate a replica.
    #[inline]
    fn unblock(&mut self, chunk: Option<ChunkNo>) {
        if let Some(chunk_no) = chunk
            && !self.agenda.blocked.is_empty()
            && self.agenda.blocked.remove(chunk_no)
        {
            self.touch(chunk_no);
        }
    }

    #[inline(always)]
    pub(in crate::mirror) fn answer(&mut self, id: RequestId, reply: Reply, out: &mut Vec<Effect>) {
        let Some(place) = self.requests.find(id) else {
            self.counts.odd += 1;
            return;
        };
        let pending = self.free_request(place);
        match reply {
            Reply::Refused(Status::StaleGeneration) => {
                self.over(pending, None, out);
                self.end(Phase::Fenced, out);
            }
            Reply::Refused(Status::DiskFailed) => {
                self.lose_disk(usize::from(pending.disk));
                self.over(pending, None, out);
            }
            reply if matches!(pending.purpose, Purpose::Piece { .. }) => {
                self.piece_reply(pending, Some(reply), out)
            }
            reply => self.over(pending, Some(reply), out),
        }
    }

    /// A request ended, with an answer or because its disk is gone.
    pub(super) fn over(&mut self, pending: Pending, reply: Option<Reply>, out: &mut Vec<Effect>) {
        let disk_no = usize::from(pending.disk);
        match pending.purpose {
            Purpose::Nothing | Purpose::Drop | Purpose::Tell => {}
            Purpose::Seal => match reply {
                // The driver is about to report it down, and waits until it has no request.
                Some(Reply::Sealed(_)) if self.disks[disk_no].abandoned => {}
                // The generation has changed since: the disk has to be sealed again.
                Some(Reply::Sealed(_)) if pending.generation != self.versions.generation() => {
                    self.seal(disk_no, out)
                }
                Some(Reply::Sealed(sealed)) => {
                    self.sealed(disk_no, &sealed);
                    self.disks[disk_no].stamp = pending.incarnation;
                    self.send_stamp(disk_no, out);
                    self.drop_replaced_columns(disk_no as u16, &sealed, out);
                }
                Some(Reply::Refused(Status::NoChunk)) => self.seal_was_early(pending, out),
                Some(_) => {
                    self.counts.odd += 1;
                    // The disk cannot be sealed. Mark it lost, or its held requests would wait for ever.
                    self.lose_disk(disk_no);
                }
                None => {}
            },
            Purpose::Stamp => self.stamp_reply(pending, reply),
            Purpose::Flush { covers } => {
                self.disks[disk_no].flushing = false;
                match reply {
                    Some(Reply::Done) => self.flushed(disk_no, covers, out),
                    Some(_) => self.lose_disk(disk_no),
                    None => {}
                }
            }
            Purpose::Create { chunk, replica, .. } => {
                let done = reply == Some(Reply::Done);
                if done && (self.begin_lost(&pending, out) || self.guard_rebuilt(&pending, out)) {
                    return;
                }
                let full = reply == Some(Reply::Refused(Status::NoSpace));
                self.created(chunk, replica, pending.incarnation, done, full);
            }
            Purpose::Piece { .. } | Purpose::Edge { .. } => self.piece_reply(pending, reply, out),
            Purpose::Base { piece, replica, edge } => self.base_reply(piece, replica, edge, reply, out),
            Purpose::Job { job, step } => self.job_reply(job, step, pending, reply, out),
            Purpose::FlushStripes if reply == Some(Reply::Done) => {}
            Purpose::FlushStripes => self.column_disk_changed(disk_no),
            Purpose::Location { .. } => self.location_reply(pending, reply, out),
            Purpose::Decode { decoder, column } => {
                self.decode_reply(decoder.into(), column.into(), reply, out)
            }
            Purpose::Map { chunk } => self.chunk_mapped(chunk, reply),
            Purpose::Probe { probe } => self.probe_reply(probe.into(), reply, out),
            Purpose::Room => self.room_reply(disk_no, reply),
            Purpose::LateEdge { pair } => self.late_edge(pair, out),
            Purpose::Confirm { .. } => self.confirmed(pending, reply, out),
            Purpose::Resync { resync, step } => self.resync_reply(resync, step, pending, reply, out),
        }
    }
}
