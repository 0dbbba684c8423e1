//! Handles overdue requests: other replicas are tried first, and finally the operation times out.

use crate::ids::Version;
use crate::mirror::parts::chunk::ReplicaFault;
use crate::mirror::parts::disk::FLUSH_SILENCES;
use crate::mirror::parts::index::PieceId;
use crate::mirror::parts::piece::{Op, PieceKind, Stage};
use crate::mirror::parts::requests::{Purpose, Step};
use crate::mirror::{Effect, Mirror, OpError, OpKind};

/// A patient driver gets an operation back that has lacked room or replicas for so long.
const STALLED_MS: u64 = 2_000;

impl Mirror {
    /// Whether a request that began at `since` has used up the current operation timeout, including resubmissions
    /// because of late disks. Pauses of the process do not count.
    pub fn has_waited(&self, since: u64) -> bool {
        self.timeouts.have_passed(since, self.now, &self.limits)
    }

    pub(in crate::mirror) fn watch_ops(&mut self, out: &mut Vec<Effect>) {
        // Operations do not time out while they wait for the next generation.
        if self.ops.live() == 0 || self.versions.quiescing {
            return;
        }
        let timeout = self.timeouts.io_ms(&self.limits);
        for id in 0..self.ops.len() as u32 {
            let op = &self.ops[id as usize];
            if !op.waits() {
                continue;
            }
            let waited = self.now.saturating_sub(op.progress);
            if waited > timeout {
                self.cancel(id, OpError::TimedOut, out);
            }
        }
        if self.timeouts.is_patient {
            self.give_back_stalled(out);
        }
    }

    /// Ends the operations with a piece that is not sent for lack of room or replicas.
    fn give_back_stalled(&mut self, out: &mut Vec<Effect>) {
        let is_stalled = self.now < self.timeouts.stalled_until;
        let is_old = |op: &Op, now: u64| op.waits() && (is_stalled || now >= op.progress + STALLED_MS);
        if !self.ops.iter().any(|op| is_old(op, self.now)) {
            return;
        }
        for piece_id in self.pieces.ids() {
            if !self.pieces.is_used(piece_id) {
                continue;
            }
            let piece = &self.pieces[piece_id];
            if piece.stage != Stage::Waiting || !is_old(&self.ops[piece.op as usize], self.now) {
                continue;
            }
            let error = if !self.chunks[piece.chunk].ready {
                OpError::TimedOut
            } else if self.crowding.regions.contains(&piece.place())
                && self.waits_for_room()
                && piece.kind != PieceKind::Read
            {
                OpError::NoSpace
            } else {
                continue;
            };
            self.timeouts.stalled_until = self.now + STALLED_MS;
            self.cancel(piece.op, error, out);
        }
    }

    /// Finds stuck requests and works around them if another replica has the data. A request is stuck if its disk is
    /// lost or has answered much later requests. A stuck write or copy makes the replica lost. A stuck read is retried
    /// on another replica, and its region is compared before any replica is dropped.
    ///
    /// A disk that is merely slow answers roughly in order, and keeps its replicas. Modifying requests get more time,
    /// because they may wait for a flush or two while reads overtake them.
    pub(in crate::mirror) fn abandon_overtaken(&mut self, out: &mut Vec<Effect>) {
        for i in 0..self.requests.places() {
            let Some(&pending) = self.requests.get(i) else {
                continue;
            };
            let disk_no = usize::from(pending.disk);
            let changes = self.changed_by(pending.purpose).is_some();
            let flushes = match pending.purpose {
                Purpose::Resync { step, .. } => matches!(step, Step::Flush { .. }),
                // Nothing but the end of its disk ends a request of the coded layer.
                purpose => matches!(
                    purpose,
                    Purpose::Flush { .. }
                        | Purpose::Stamp
                        | Purpose::FlushStripes
                        | Purpose::Job { .. }
                        | Purpose::Location { .. }
                        | Purpose::Decode { .. }
                ),
            };
            let silences = if changes || flushes { FLUSH_SILENCES } else { 2 };
            let disk = &self.disks[disk_no];
            let overtaken = disk.answered.saturating_sub(pending.at);
            if disk.sealed && overtaken <= silences * self.limits.silent_ms {
                if let Purpose::Base { piece, .. } = pending.purpose
                    && self.is_hedged(&pending)
                {
                    self.ask_elsewhere(piece, out);
                }
                continue;
            }
            if disk.sealed && (flushes || changes && disk.changed <= pending.at) {
                self.abandon_disk(disk_no, out);
            }
            if let Purpose::Base { piece, .. } = pending.purpose {
                self.disks[disk_no].avoided_until = self.now + FLUSH_SILENCES * self.limits.silent_ms;
                if self.pieces[piece].stage != Stage::Ended {
                    self.ask_elsewhere(piece, out);
                }
                continue;
            }
            let (chunk_no, replica) = match pending.purpose {
                Purpose::Piece { piece, replica } | Purpose::Edge { piece, replica, .. }
                    if self.pieces[piece].stage != Stage::Ended =>
                {
                    (self.pieces[piece].chunk, replica)
                }
                Purpose::Resync { resync, step } if self.resyncs[resync].works() => {
                    (self.resyncs[resync].chunk, step.replica())
                }
                _ => continue,
            };
            let chunk = &self.chunks[chunk_no];
            let there = &chunk.replicas[usize::from(replica)];
            let bit = 1 << replica;
            let present = (there.disk, there.incarnation) == (pending.disk, pending.incarnation);
            let others = chunk.readable() & if present { !bit } else { !0 };
            let (reads, lacking) = match pending.purpose {
                Purpose::Piece { piece, .. } | Purpose::Edge { piece, .. } => {
                    let piece = &self.pieces[piece];
                    if !piece.reads() && piece.acked & others == 0 {
                        continue;
                    }
                    (piece.reads(), if piece.reads() { piece.tried } else { 0 })
                }
                Purpose::Resync { resync, step } => (false, self.resyncs[resync].lacking(step)),
                _ => (false, 0),
            };
            if others == 0 {
                continue;
            }
            let sealed = self.disks[disk_no].sealed;
            if sealed && others & !lacking == 0 {
                // No other replica has the data. After a long wait, abandon the disk so that it is reopened with its
                // data.
                if overtaken > FLUSH_SILENCES * self.limits.silent_ms {
                    self.abandon_disk(disk_no, out);
                }
                continue;
            }
            if let (true, Purpose::Piece { piece, .. } | Purpose::Edge { piece, .. }) =
                (reads, pending.purpose)
            {
                // The other replicas may lack the block too. A comparison of the region finds out, and drops this
                // replica if it hangs again.
                self.check_region(self.pieces[piece].place());
                self.ask_elsewhere(piece, out);
            } else if present && sealed && chunk.lost & bit == 0 {
                // A rebuild on a lost disk begins anew when the disk is back.
                self.lose_replicas(chunk_no, bit, ReplicaFault::Late);
            }
        }
    }

    /// Abandons a disk that no longer completes flushes or writes, provided that every chunk on it has another replica.
    fn abandon_disk(&mut self, disk_no: usize, out: &mut Vec<Effect>) {
        if self.disks[disk_no].alone == 0 {
            self.abandon(disk_no, out);
        }
    }

    /// Restarts a stuck read in other memory, because the disk may still write to the old buffer. If the buffer belongs
    /// to the driver, the driver replaces it, see [`OpError::Late`].
    fn ask_elsewhere(&mut self, piece_id: PieceId, out: &mut Vec<Effect>) {
        if self.pieces[piece_id].stage == Stage::EdgeRead {
            self.give_edges(piece_id, out);
            self.read_edges(piece_id, out);
        } else {
            self.cancel(self.pieces[piece_id].op, OpError::Late, out);
        }
    }

    /// Fails all operations.
    pub(in crate::mirror) fn cancel_all(&mut self, out: &mut Vec<Effect>) {
        for id in 0..self.ops.len() as u32 {
            self.cancel(id, OpError::Gone, out);
        }
    }

    /// Fails an operation. If a write may have reached some replicas, its region is compared before the next I/O.
    pub(super) fn cancel(&mut self, id: u32, error: OpError, out: &mut Vec<Effect>) {
        let op = &mut self.ops[id as usize];
        if !op.live || op.answered {
            return;
        }
        op.result = Some(op.result.unwrap_or(error));
        op.next = op.end;
        if op.kind == OpKind::Flush {
            self.flushes.remove_op(id);
            return self.flush_done(id, Some(error), out);
        }
        for piece_id in self.pieces.ids() {
            if !self.pieces.is_used(piece_id) || self.pieces[piece_id].op != id {
                continue;
            }
            match self.pieces[piece_id].stage {
                Stage::Ended => {}
                Stage::Waiting => {
                    self.stop_waiting(piece_id);
                    self.ended(piece_id, Some(error), out);
                }
                // The piece is runnable. `run` fails it if the mirror is fenced or has failed.
                Stage::Ready => {}
                Stage::EdgeWait => {
                    self.edges.stop_waiting(piece_id);
                    self.finish(piece_id, Some(error), out);
                }
                Stage::EdgeRead | Stage::Merging => {
                    self.give_edges(piece_id, out);
                    self.finish(piece_id, Some(error), out);
                }
                Stage::Confirming => self.finish(piece_id, Some(error), out),
                Stage::Sent if self.pieces[piece_id].kind == PieceKind::Read => {
                    self.finish(piece_id, Some(error), out);
                }
                Stage::Sent => {
                    if self.pieces[piece_id].version != Version::ZERO {
                        self.interrupt_write(piece_id);
                    }
                    self.finish(piece_id, Some(error), out);
                }
                Stage::Flushing => {
                    self.flushes.remove_piece(piece_id);
                    self.finish(piece_id, Some(error), out);
                }
            }
        }
    }
}
