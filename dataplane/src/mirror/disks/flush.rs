//! Flushes disks: for a flush of the guest, for a write while only one replica is left, and regularly.
//!
//! A disk has at most one flush in flight, shared by all waiters. `flushes` tracks the waiters and the stable version.

use crate::ids::Version;
use crate::mirror::parts::disk::Disk;
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::piece::Stage;
use crate::mirror::parts::requests::{Pending, Purpose};
use crate::mirror::{Effect, Mirror, OpError, Phase};
use crate::planted::{self, Bug};
use crate::replica::Request;

impl Mirror {
    /// Makes sure that all answered writes of the disk get flushed. Returns whether there is a flush to wait
    /// for.
    pub(in crate::mirror) fn flush_disk(&mut self, disk_no: usize, out: &mut Vec<Effect>) -> bool {
        let covers = self.flushes.seq();
        let disk = &mut self.disks[disk_no];
        if !disk.sealed {
            return false;
        }
        if disk.last_write <= disk.flushed_to {
            // Nothing is unflushed. Record that now, or a write that is answered later would delay earlier flushes.
            self.flushed_to(disk_no, covers);
            return false;
        }
        if disk.flushing {
            disk.flush_again = true;
            return true;
        }
        (disk.flushing, disk.flush_again) = (true, false);
        self.send(disk_no as u16, 0, Purpose::Flush { covers }, Request::Flush, out);
        true
    }

    /// Sends the final stable version to the disks once nothing is in flight. When a disk is closed, regions with
    /// writes above its last stable version stay dirty. Returns whether there is a flush to wait for.
    pub(in crate::mirror) fn tell_stable(&mut self, out: &mut Vec<Effect>) -> bool {
        self.begin_round(out);
        self.flush_progress(out);
        let (mut told, covers) = (false, self.flushes.seq());
        for disk_no in 0..self.disks.len() {
            let disk = &mut self.disks[disk_no];
            if disk.sealed && disk.counted > 0 && disk.heard < self.flushes.stable() {
                disk.flushing = true;
                self.send(disk_no as u16, 0, Purpose::Flush { covers }, Request::Flush, out);
                told = true;
            }
        }
        told
    }

    /// Records that all writes that the disk answered up to `seq` are durable.
    pub(in crate::mirror) fn flushed_to(&mut self, disk_no: usize, seq: u64) {
        let disk = &mut self.disks[disk_no];
        disk.flushed_to = disk.flushed_to.max(seq);
        if !disk.unflushed.is_empty() {
            let waiting = std::mem::take(&mut disk.unflushed);
            self.touch_all(&waiting);
        }
    }

    /// Handles a completed flush of a disk.
    pub(super) fn flushed(&mut self, disk_no: usize, covers: u64, out: &mut Vec<Effect>) {
        if !self.disks[disk_no].sealed {
            return;
        }
        self.flushed_to(disk_no, covers);
        if std::mem::take(&mut self.disks[disk_no].flush_again) {
            self.flush_disk(disk_no, out);
        }
        for _ in 0..self.flushes.pieces() {
            let piece_id = self
                .flushes
                .next_piece()
                .expect("the loop is bounded by the queue length");
            let piece = &self.pieces[piece_id];
            piece.assert_stage(&[Stage::Flushing]);
            if usize::from(piece.flush_disk) == disk_no && self.disks[disk_no].is_flushed(piece.want) {
                self.finish(piece_id, None, out);
            } else {
                self.flushes.add_piece(piece_id);
            }
        }
        self.flush_progress(out);
    }

    /// Starts a guest's flush.
    pub(in crate::mirror) fn submit_flush(&mut self, op: u32, out: &mut Vec<Effect>) {
        if planted::on(Bug::FlushEarly) {
            return self.flush_done(op, None, out);
        }
        if self.flushes.take_loss() {
            return self.flush_done(op, Some(OpError::Io), out);
        }
        self.flushes.add_op(op);
        self.begin_round(out);
        self.flush_progress(out);
    }

    /// Fails the waiting flushes after acknowledged, unflushed writes were lost. If none covers these writes, the next
    /// flush fails.
    pub(in crate::mirror) fn fail_flushes(&mut self, out: &mut Vec<Effect>) {
        while let Some(op) = self.flushes.next_failed() {
            self.flush_done(op, Some(OpError::Io), out);
        }
    }

    /// Begins a round of flushes of all disks, unless one is in progress (`flushes`).
    pub(in crate::mirror) fn begin_round(&mut self, out: &mut Vec<Effect>) {
        if !self.flushes.has_round() {
            let version = if self.tally.unready > 0 || self.unsettled.regions > 0 {
                // One replica may have a failed write, or a write of an earlier owner, that the others lack. Only its
                // dirty mark reveals that, and a higher stable version would clear the mark.
                self.flushes.stable()
            } else {
                let oldest = self.writes.oldest(&self.pieces);
                oldest
                    .map_or(self.versions.last(), |oldest| Version(oldest.0 - 1))
                    .min(self.horizon())
            };
            self.flushes.begin_round(version);
        }
        for disk_no in 0..self.disks.len() {
            if self.disks[disk_no].counted > 0 {
                self.flush_disk(disk_no, out);
            }
        }
    }

    /// Answers the guest flushes that all disks have completed, and ends the round if it is complete.
    pub(in crate::mirror) fn flush_progress(&mut self, out: &mut Vec<Effect>) {
        if self.phase != Phase::Attaching {
            while let Some(op) = self.flushes.next_done(|want| self.disks.are_flushed(want)) {
                self.flush_done(op, None, out);
            }
        }
        self.flushes.end_round(|want| self.disks.are_flushed(want));
    }

    /// Assigns the next `seq` to a write that a replica has answered.
    #[inline(always)]
    pub(in crate::mirror) fn count_write(&mut self, pending: &Pending, chunk_no: ChunkNo, replica: u8) {
        let seq = self.flushes.count_answer();
        self.disks[usize::from(pending.disk)].last_write = seq;
        let there = &mut self.chunks[chunk_no].replicas[usize::from(replica)];
        if there.incarnation == pending.incarnation {
            there.last_write = seq;
        }
    }

    #[inline(always)]
    pub(in crate::mirror) fn count_unstable(&mut self, bytes: u64, out: &mut Vec<Effect>) {
        if self
            .flushes
            .count_bytes(bytes, self.now, self.limits.unstable_bytes)
        {
            self.begin_round(out);
        }
    }

    /// Begins a round when it is time, and flushes disks again that were lost during their flush.
    pub(in crate::mirror) fn watch_flush(&mut self, out: &mut Vec<Effect>) {
        if !self.is_active() {
            return;
        }
        if self.flushes.is_round_due(self.now, self.limits.unstable_ms) || self.has_unstable_zeros() {
            self.begin_round(out);
        }
        // Repeat the flush of a disk that was lost while flushing and is trusted again.
        if let Some(want) = self.flushes.wanted() {
            for disk_no in 0..self.disks.len() {
                let disk = &self.disks[disk_no];
                if disk.counted > 0 && !disk.flushing && !disk.is_flushed(want) {
                    self.flush_disk(disk_no, out);
                }
            }
        }
        self.flush_progress(out);
        if self.sweeps.end_flushed(|want| self.disks.are_flushed(want)) {
            self.flushes.want_round(self.now);
        }
        for disk_no in 0..self.disks.len() {
            if self.is_untold(&self.disks[disk_no]) {
                self.send(disk_no as u16, 0, Purpose::Tell, Request::Confirm, out);
            }
        }
    }

    /// Whether zeros need a round of their own, because the last one could not make them stable.
    fn has_unstable_zeros(&self) -> bool {
        self.flushes.stable() < self.flushes.zeroed()
            && self.phase == Phase::Serving
            && self.flushes.is_idle()
            && self.tally.unready == 0
            && self.unsettled.regions == 0
    }

    /// Whether a disk has to be told that zeros are stable. It frees their slots only then, and an idle volume sends it nothing else.
    fn is_untold(&self, disk: &Disk) -> bool {
        disk.heard < self.flushes.stable().min(self.flushes.zeroed())
            && self.phase == Phase::Serving
            && disk.sealed
            && disk.counted > 0
            && disk.out + disk.held == 0
            && !planted::on(Bug::StableUntold)
    }

    /// Whether the next tick brings the slots of zeros closer to being freed.
    pub(in crate::mirror) fn has_zeros_to_tell(&self) -> bool {
        self.has_unstable_zeros() || self.disks.iter().any(|disk| self.is_untold(disk))
    }
}
