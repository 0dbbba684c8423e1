//! Decides which replicas of a chunk are trusted: at attach, after a loss and return, and after a new
//! configuration. Also decides what has to be compared before the chunk is served.
//!
//! An in-sync replica is *lost* from its first fault until it is trusted again or committed as stale. Meanwhile no
//! operation that requires it is acknowledged. It is trusted again in these cases:
//! * Its disk has the same boot, so it has lost no state.
//! * No replica of the chunk kept its boot, but this one's disk is in the same power cycle. If no disk is, all replicas
//!   are trusted together once all have answered. Either way, the regions in doubt are compared before the chunk is
//!   used.
//! * All trusted replicas are suspect, so this one was waited for. When it returns, all are evaluated together again, by
//!   the rule above.
//!
//! At attach every replica begins lost, with the boot that the configuration recorded, so the same rules
//! apply.

use crate::config::{Change, REPLICAS_MAX, ReplicaState};
use crate::ids::{BootId, REGIONS_PER_CHUNK};
use crate::mirror::parts::chunk::{ReplicaFault, replicas_in};
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::piece::Stage;
use crate::mirror::{Effect, Mirror, Phase};
use crate::planted::{self, Bug};

impl Mirror {
    /// Decides which lost replicas are trusted again.
    pub(super) fn accept(&mut self, chunk_no: ChunkNo, out: &mut Vec<Effect>) {
        let fresh = self.is_fresh(chunk_no);
        if self.has_awaited_returned(chunk_no) {
            self.lose_replicas(chunk_no, self.chunks[chunk_no].readable(), ReplicaFault::Disk);
        }
        let chunk = &mut self.chunks[chunk_no];
        let trusted = chunk.in_sync & !chunk.lost;
        let (mut back, mut kept, mut silent, mut clean) = (0u8, 0u8, 0u8, 0u8);
        let mut changed = false;
        for (replica_no, replica) in chunk.replicas.iter_mut().enumerate() {
            let bit = 1u8 << replica_no;
            // No write is acknowledged before a faulty replica is dropped, so it can serve again if no better one is
            // left.
            let last = trusted == 0 && (replica.present || !self.disks[usize::from(replica.disk)].sealed);
            let has_all = replica.lost.elsewhere() || replica.lost == ReplicaFault::Doubted;
            let counts = replica.lost == ReplicaFault::Disk || has_all && last;
            if chunk.in_sync & bit == 0 || !counts {
                continue;
            }
            let disk = &self.disks[usize::from(replica.disk)];
            if !disk.sealed {
                silent |= bit;
                continue;
            }
            // A recorded replica that is missing has lost its data. If it were recreated, it would read as all zeros.
            if !replica.present && (!fresh || replica.recorded != BootId::default()) {
                replica.lost = ReplicaFault::Data;
                changed = true;
                continue;
            }
            let faulty = self
                .proposed
                .pending
                .as_ref()
                .is_some_and(|proposal| match &proposal.change {
                    // The chunks of a proposal are sorted.
                    Change::MarkStale {
                        disk: uuid, chunks, ..
                    } => *uuid == disk.uuid && chunks.binary_search(&chunk_no.0).is_ok(),
                    _ => false,
                });
            let same = replica.boot == disk.boot || planted::on(Bug::OldBootIsSame);
            if trusted != 0 {
                // Other replicas are serving. This one may rejoin only if it lost no state and its removal is not
                // proposed.
                if (same || fresh) && !faulty {
                    (replica.boot, replica.power, replica.lost) = (disk.boot, disk.power, ReplicaFault::No);
                    changed = true;
                }
                continue;
            }
            back |= bit;
            if same || replica.power == disk.power || fresh {
                kept |= bit;
            }
            if !replica.suspect {
                clean |= bit;
            }
        }
        if trusted == 0 && back != 0 {
            let waited = self.phase != Phase::Attaching || self.has_waited_for_replicas();
            let all = silent == 0 || planted::on(Bug::SkipSeal);
            // Do not continue with only replicas that may have lost data while a better one may still return.
            if all || kept & clean != 0 && waited {
                self.agenda.undecided.remove(chunk_no);
                let sure = if kept == 0 { back } else { kept };
                let (chosen, power_lost) = match sure & clean {
                    // A replica that lost power still has its flushed data.
                    0 => (sure | back & clean, kept == 0 || back & clean != 0),
                    sound => (sound, kept == 0),
                };
                // A replica whose promotion is undecided has everything, and may be in sync by now.
                if !power_lost || self.chunks[chunk_no].pending == 0 {
                    self.choose(chunk_no, chosen, back, power_lost, out);
                    changed = true;
                }
            } else if !waited {
                self.agenda.undecided.insert(chunk_no);
            }
        }
        if changed {
            self.refresh(chunk_no);
        }
    }

    /// Whether a replica that was waited for has returned in another boot, so that it can neither rejoin the trusted
    /// replicas nor be dropped. One that may have lost data counts only once the disks of all others are there, too.
    fn has_awaited_returned(&self, chunk_no: ChunkNo) -> bool {
        let chunk = &self.chunks[chunk_no];
        let with_disk = |replica_no: u8| {
            let replica = &chunk.replicas[usize::from(replica_no)];
            (replica, &self.disks[usize::from(replica.disk)])
        };
        let in_sync = || replicas_in(chunk.in_sync).map(with_disk);
        chunk.readable() != 0
            && in_sync().any(|(replica, disk)| {
                let has_all = !replica.suspect && replica.power == disk.power;
                let has_returned = disk.sealed && replica.boot != disk.boot && chunk.awaits(replica);
                has_returned && (has_all || in_sync().all(|(_, disk)| disk.sealed))
            })
    }

    /// Whether the attach's wait for missing replicas has timed out.
    pub(in crate::mirror) fn has_waited_for_replicas(&self) -> bool {
        self.now.saturating_sub(self.attachment.started) >= self.limits.attach_wait_ms
    }

    /// Extends a hurried wait to the next tick while a disk is being sealed. Dropping its healthy replicas would leave their chunks
    /// one fault away from a loss.
    pub(super) fn await_seals(&mut self) {
        let waited = self.now.saturating_sub(self.attachment.started);
        let is_sealing = self
            .disks
            .iter()
            .any(|disk| disk.counted > 0 && disk.up && !disk.sealed);
        if is_sealing && waited < self.limits.seal_wait_ms {
            self.limits.attach_wait_ms = self.limits.attach_wait_ms.max(waited + 1);
        }
    }

    /// Trusts the `chosen` subset of the returned replicas (`back`), for a chunk that has no trusted replica.
    pub(super) fn choose(
        &mut self,
        chunk_no: ChunkNo,
        chosen: u8,
        back: u8,
        power_lost: bool,
        out: &mut Vec<Effect>,
    ) {
        let served = self.chunks[chunk_no].served;
        let fresh = self.is_fresh(chunk_no);
        let mut unflushed = false;
        let mut same = true;
        for replica_no in 0..REPLICAS_MAX {
            let replica = &mut self.chunks[chunk_no].replicas[replica_no];
            // A replica that is not chosen may lack acknowledged writes of an earlier owner, until it is trusted.
            replica.lost_unflushed |=
                !served && replica.state == ReplicaState::InSync && chosen >> replica_no & 1 == 0;
            if back >> replica_no & 1 == 0 {
                continue;
            }
            let disk = &self.disks[usize::from(replica.disk)];
            // Unflushed writes of an earlier owner are tracked only per disk.
            let forgot = if served {
                replica.lost_unflushed
            } else {
                disk.lost_unflushed
            };
            unflushed |= forgot && !planted::on(Bug::OldBootIsSame);
            if chosen >> replica_no & 1 == 0 {
                // The replica must become stale. If the control state drops the chosen ones instead, it is evaluated
                // again.
                replica.lost = ReplicaFault::Doubted;
                continue;
            }
            // Report lost content like a power loss: a guest that outlived the previous owner relies on its
            // acknowledged writes.
            self.attachment.power_lost |= replica.begins_lost;
            same &= replica.boot == disk.boot;
            (replica.boot, replica.power, replica.lost) = (disk.boot, disk.power, ReplicaFault::No);
        }
        let chunk = &mut self.chunks[chunk_no];
        // Writes are lost that a running guest relies on: this owner acknowledged them, or reported no loss at attach.
        if power_lost && unflushed && (served || self.attachment.reported_loss == Some(false)) {
            return self.end(Phase::Failed, out);
        }
        self.attachment.power_lost |= power_lost;
        if power_lost {
            chunk.intact = 0;
        }
        if served && same {
            return;
        }
        chunk.ready = false;
        self.flushes.keep_stable();
        if !fresh {
            // Compare even if all boots match the recorded ones, because the previous owner may not have finished
            // comparing.
            chunk.compare = !0;
        }
        let has_pieces = chunk.pieces > 0;
        for piece_id in self.pieces.ids().take_while(|_| has_pieces) {
            let piece = &mut self.pieces[piece_id];
            let holds = !matches!(piece.stage, Stage::Waiting | Stage::Ready | Stage::Ended);
            if self.pieces.is_used(piece_id) && self.pieces[piece_id].chunk == chunk_no && holds {
                let piece = &mut self.pieces[piece_id];
                if piece.stage == Stage::Flushing {
                    self.flushes.remove_piece(piece_id);
                    self.unwritten(piece_id);
                }
                self.pieces[piece_id].again = true;
            }
        }
        self.agenda.changed = true;
    }

    pub(super) fn is_fresh(&self, chunk_no: ChunkNo) -> bool {
        let chunk = &self.chunks[chunk_no];
        !chunk.served
            && chunk.replicas.iter().any(|replica| {
                replica.used && replica.state == ReplicaState::InSync && replica.recorded == BootId::default()
            })
    }

    /// Creates the missing replicas of a new chunk, then marks the chunk ready. All in-sync replicas must be trusted.
    pub(in crate::mirror) fn prepare(&mut self, chunk_no: ChunkNo, out: &mut Vec<Effect>) {
        let fresh = self.is_fresh(chunk_no);
        let mut missing = false;
        for replica_no in 0..REPLICAS_MAX {
            let replica = &self.chunks[chunk_no].replicas[replica_no];
            if replica.used && replica.state == ReplicaState::InSync && !replica.present {
                self.create(chunk_no, replica_no, out);
                missing = true;
            }
        }
        if missing || fresh {
            return;
        }
        let chunk = &mut self.chunks[chunk_no];
        chunk.ready = true;
        chunk.served = true;
        let mut regions = 0;
        for replica in &mut chunk.replicas {
            if replica.used && replica.state == ReplicaState::InSync {
                regions |= std::mem::take(&mut replica.doubtful);
            }
        }
        if planted::on(Bug::SkipReconcile) {
            (chunk.compare, regions) = (0, 0);
        }
        chunk.intact |= !(chunk.unsettled | regions);
        let waiting = chunk.pieces > 0;
        if self.tally.unready == 1 && self.versions.used() > 0 {
            // Writes that were answered meanwhile can become stable now.
            self.flushes.want_round(self.now);
        }
        self.agenda.changed = true;
        self.add_unsettled(chunk_no, regions);
        for region in (0..REGIONS_PER_CHUNK as u8).filter(|_| waiting) {
            self.recheck_region(chunk_no, region);
        }
    }
}
