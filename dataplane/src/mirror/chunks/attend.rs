//! Processes the chunks on the work lists (`agenda`).

use crate::config::{REPLICAS_MAX, ReplicaState};
use crate::mirror::parts::agenda::CREATING_MAX;
use crate::mirror::parts::chunk::{ChangeKind, ReplicaFault, replicas_in};
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::piece::Stage;
use crate::mirror::parts::set::ChunkSet;
use crate::mirror::{Effect, Mirror, Phase};
use crate::planted::{self, Bug};

/// Most chunks that a timer makes due in one tick. The rest follow in later ticks.
const TIMELY_MAX: usize = 4096;

impl Mirror {
    /// Marks a changed chunk as due. Unprepared chunks are skipped, because their preparation covers all changes.
    #[inline]
    pub(in crate::mirror) fn touch(&mut self, chunk_no: ChunkNo) {
        if self.agenda.unprepared.contains(chunk_no) {
            return;
        }
        if self.phase != Phase::Serving || !planted::on(Bug::ChunkForgotten) {
            self.agenda.due.insert(chunk_no);
        }
    }

    /// Makes all chunks of a list due.
    pub(in crate::mirror) fn touch_all(&mut self, chunks: &ChunkSet) {
        chunks.iter().for_each(|chunk_no| self.touch(chunk_no));
    }

    pub(in crate::mirror) fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Attaching | Phase::Serving | Phase::Draining)
    }

    /// Processes all due chunks, and those whose replicas can be created now.
    #[inline]
    pub(in crate::mirror) fn attend(&mut self, out: &mut Vec<Effect>) {
        if self.has_due() {
            self.attend_due(out);
        }
    }

    #[cold]
    fn attend_due(&mut self, out: &mut Vec<Effect>) {
        while self.is_active()
            && let Some(chunk_no) = self.next_due()
        {
            self.load(chunk_no);
            self.advance(chunk_no, out);
            if self.is_active() && !self.agenda.due.contains(chunk_no) {
                self.note(chunk_no, out);
            }
            if self.is_active() && !self.agenda.due.contains(chunk_no) {
                self.unload(chunk_no);
            }
        }
    }

    /// Whether a chunk can be processed now.
    #[inline]
    pub(in crate::mirror) fn has_due(&self) -> bool {
        !self.agenda.due.is_empty() || self.agenda.creating < CREATING_MAX && !self.agenda.to_make.is_empty()
    }

    fn next_due(&mut self) -> Option<ChunkNo> {
        let next = self.agenda.due.pop();
        next.or_else(|| (self.agenda.creating < CREATING_MAX).then(|| self.agenda.to_make.pop())?)
    }

    /// Enters the chunk in the work lists that match its state.
    fn note(&mut self, chunk_no: ChunkNo, out: &mut Vec<Effect>) {
        self.recount(chunk_no);
        for replica_no in 0..REPLICAS_MAX {
            if self.chunks[chunk_no].replicas[replica_no].used {
                self.see_to_flush(chunk_no, replica_no, out);
                let change = self.change_for(chunk_no, replica_no);
                self.set_change(chunk_no, replica_no, change);
            }
        }
        let chunk = &self.chunks[chunk_no];
        for replica in chunk.replicas.iter().filter(|replica| replica.used) {
            if replica.state == ReplicaState::Stale && replica.not_before > self.now {
                self.agenda.later.insert((replica.not_before, chunk_no));
            }
        }
        if chunk.pause_until > self.now {
            self.agenda.later.insert((chunk.pause_until, chunk_no));
        }
        if self.is_put_off(chunk_no) {
            self.agenda.put_off.insert(chunk_no);
        }
        if self.has_work(chunk_no) {
            self.queue_work(chunk_no);
        }
        if self.may_compare(chunk_no) {
            self.compares.chunks.insert(chunk_no);
        }
        if !self.unreadable.is_empty() && self.chunks[chunk_no].regions() == 0 {
            self.unreadable.retain(|&(chunk, _), _| chunk != chunk_no);
        }
    }

    /// Records which proposal a replica needs.
    pub(super) fn set_change(&mut self, chunk_no: ChunkNo, replica_no: usize, change: Option<ChangeKind>) {
        let replica = &mut self.chunks[chunk_no].replicas[replica_no];
        let (disk, old) = (replica.disk, std::mem::replace(&mut replica.change, change));
        if old == change {
            return;
        }
        if let Some(old) = old
            && let Some(list) = self.agenda.changes.get_mut(&(old, disk))
        {
            list.remove(chunk_no);
            if list.is_empty() {
                self.agenda.changes.remove(&(old, disk));
            }
        }
        if let Some(change) = change {
            self.agenda
                .changes
                .entry((change, disk))
                .or_default()
                .insert(chunk_no);
        }
    }

    /// Whether a request or proposal for the chunk was refused and should be retried.
    pub(super) fn is_put_off(&self, chunk_no: ChunkNo) -> bool {
        let chunk = &self.chunks[chunk_no];
        let refused = |lost| !matches!(lost, ReplicaFault::No | ReplicaFault::Disk);
        let mut replicas = chunk.replicas.iter().filter(|replica| replica.used);
        chunk.starved != 0
            || replicas.clone().any(|replica| replica.refused)
            || chunk.readable() == 0
                && replicas.any(|replica| refused(replica.lost))
                && self.is_fresh(chunk_no)
    }

    /// Retries the chunks in `put_off`.
    pub(in crate::mirror) fn retry(&mut self) {
        for _ in 0..TIMELY_MAX {
            let Some(chunk_no) = self.agenda.put_off.next() else {
                break;
            };
            self.agenda.put_off.remove(chunk_no);
            self.agenda.put_off.go_to(chunk_no.next());
            self.load(chunk_no);
            self.chunks[chunk_no].starved &= self.resting_regions(chunk_no);
            let none = self.chunks[chunk_no].readable() == 0;
            // The chunk was never written and no disk had room for it. A disk may have room by now.
            let anew = none && self.is_fresh(chunk_no);
            for replica in &mut self.chunks[chunk_no].replicas {
                replica.refused = false;
                if anew && replica.lost != ReplicaFault::No {
                    replica.lost = ReplicaFault::Disk;
                }
            }
            self.touch(chunk_no);
        }
        (self.agenda.changed, self.agenda.changed_in_use) = (true, true);
    }

    /// Marks the chunks whose deadline has passed as due.
    pub(in crate::mirror) fn watch_chunks(&mut self) {
        for _ in 0..TIMELY_MAX {
            match self.agenda.later.first() {
                Some(&(at, chunk_no)) if at <= self.now => {
                    self.agenda.later.pop_first();
                    self.touch(chunk_no);
                }
                _ => break,
            }
        }
        if self.phase == Phase::Attaching {
            self.await_seals();
            if self.has_waited_for_replicas() {
                self.decide_now();
                self.agenda.changed = true;
            }
        }
    }

    /// Ends the attach's wait for missing replicas that are not indispensable.
    pub(in crate::mirror) fn decide_now(&mut self) {
        let undecided = std::mem::take(&mut self.agenda.undecided);
        self.touch_all(&undecided);
    }

    /// Derives the chunk's masks and counts from its replicas after a change, and makes the chunk due.
    pub(in crate::mirror) fn refresh(&mut self, chunk_no: ChunkNo) {
        let chunk = &mut self.chunks[chunk_no];
        chunk.derive(|disk_no| self.disks[usize::from(disk_no)].sealed);
        let readable = chunk.readable();
        let counts = chunk.in_sync | chunk.pending | chunk.active;
        for (replica_no, replica) in chunk.replicas.iter_mut().enumerate() {
            if !replica.used && !replica.counted {
                continue;
            }
            let bit = 1u8 << replica_no;
            let disk = &mut self.disks[usize::from(replica.disk)];
            let counted = counts & bit != 0;
            let faulty = counted && replica.lost != ReplicaFault::No;
            let alone = chunk.in_sync & bit != 0 && readable & !bit == 0;
            disk.counted = disk.counted + u32::from(counted) - u32::from(replica.counted);
            disk.faulty = disk.faulty + u32::from(faulty) - u32::from(replica.faulty);
            disk.alone = disk.alone + u32::from(alone) - u32::from(replica.alone);
            if replica.faulty && !faulty && disk.faulty == 0 {
                disk.lost_unflushed = false;
            }
            replica.lost_unflushed &= faulty;
            (replica.counted, replica.faulty, replica.alone) = (counted, faulty, alone);
        }
        // Pieces and resyncs may wait for this change.
        self.agenda.changed = true;
        self.agenda.changed_in_use |= chunk.pieces > 0;
        self.recount(chunk_no);
        self.touch(chunk_no);
    }

    /// Trusts, prepares and creates the chunk's replicas as far as currently possible.
    pub(in crate::mirror) fn advance(&mut self, chunk_no: ChunkNo, out: &mut Vec<Effect>) {
        let chunk = &self.chunks[chunk_no];
        if chunk.in_sync & chunk.lost != 0 {
            self.accept(chunk_no, out);
        }
        let chunk = &self.chunks[chunk_no];
        if !chunk.ready && chunk.in_sync != 0 && chunk.in_sync & chunk.lost == 0 {
            self.prepare(chunk_no, out);
        }
        // A rebuild starts once the disk is sealed. The create request leaves an existing replica unchanged.
        for replica_no in 0..REPLICAS_MAX {
            let replica = &self.chunks[chunk_no].replicas[replica_no];
            let begin = replica.used
                && replica.state == ReplicaState::Rebuilding
                && !replica.active
                && !replica.pending
                && replica.lost == ReplicaFault::No
                && !replica.creating
                && !self.lacks_old_copy(chunk_no, replica_no)
                && self.disks[usize::from(replica.disk)].sealed;
            if begin && self.may_change(chunk_no, replica_no) {
                self.agenda.blocked.insert(chunk_no);
            } else if begin {
                self.create(chunk_no, replica_no, out);
            }
        }
    }

    /// Checks all pieces and resyncs again after chunks changed.
    #[cold]
    pub(in crate::mirror) fn recheck_all(&mut self, out: &mut Vec<Effect>) {
        if !self.is_active() {
            return;
        }
        if self.phase == Phase::Attaching {
            self.try_to_serve(out);
        }
        let in_use = std::mem::take(&mut self.agenda.changed_in_use);
        for piece_id in self.pieces.ids().take_while(|_| in_use) {
            if self.pieces.is_used(piece_id) {
                if self.pieces[piece_id].stage == Stage::Flushing {
                    let disk = self.pieces[piece_id].flush_disk;
                    let chunk = &self.chunks[self.pieces[piece_id].chunk];
                    let there = replicas_in(chunk.readable())
                        .any(|replica| chunk.replicas[usize::from(replica)].disk == disk);
                    // The replica was lost or replaced, so its flush no longer matters.
                    if !there {
                        self.flushes.remove_piece(piece_id);
                        self.unwritten(piece_id);
                    }
                }
                self.recheck_piece(piece_id, out);
            }
        }
        self.end_failed_resyncs();
        self.end_failed_jobs(out);
        self.flush_progress(out);
    }
}
