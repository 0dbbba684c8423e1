//! Follows the decisions of the control state: replicas are added, removed, and change their state as
//! committed.

use crate::config::{REPLICAS_MAX, ReplicaState, VolumeConfig};
use crate::mirror::parts::chunk::{Replica, ReplicaFault};
use crate::mirror::parts::index::{ChunkNo, Number};
use crate::mirror::parts::piece::Stage;
use crate::mirror::parts::requests::Purpose;
use crate::mirror::{Effect, Mirror};
use crate::replica::Request;

/// How long new replicas wait for their rebuild if they replace one on a full or bad disk while the chunk has unsettled regions,
/// or discards wait for room. Each move starts that work again, so moves from one such disk to the next would keep guests waiting for good.
const SETTLING_MS: u64 = 5_000;

impl Mirror {
    /// Follows a committed configuration.
    pub(in crate::mirror) fn take_config(&mut self, config: VolumeConfig, out: &mut Vec<Effect>) {
        let there = self.chunks.len() as u32;
        let changed: Vec<u32> = config.chunks.differences(&self.config.chunks).collect();
        self.follow_stamp(&config, !changed.is_empty(), out);
        for chunk_no in changed
            .into_iter()
            .take_while(|&chunk_no| chunk_no < there)
            .map(ChunkNo)
        {
            if let Some(replicas) = config.chunks.get(chunk_no.to_usize()) {
                if self.records_only(chunk_no, replicas) {
                    continue;
                }
                self.load(chunk_no);
                self.take_replicas(chunk_no, replicas, out);
            }
        }
        if self.flushes.has_lost() {
            self.fail_flushes(out);
        }
        let old = std::mem::replace(&mut self.config, config);
        self.add_chunks(there as usize);
        self.follow_history();
        if old.salvage != self.config.salvage {
            self.reconsider_bands();
        }
        self.follow_code(&old.code, out);
        self.agenda.changed = true;
    }

    fn take_replicas(
        &mut self,
        chunk_no: ChunkNo,
        replicas: &[crate::config::Replica],
        out: &mut Vec<Effect>,
    ) {
        let there = self.chunks[chunk_no].replicas.iter();
        let forgot = there.filter(|replica| replica.used && replica.lost_unflushed);
        let mut unflushed = forgot.map(|replica| replica.last_write).max().unwrap_or(0);
        let chunk = &self.chunks[chunk_no];
        if self.attachment.reported_loss.is_some() && !chunk.served {
            // The lost writes may be those of an earlier owner whose guest is still running.
            let mut away = chunk
                .replicas
                .iter()
                .filter(|replica| replica.used && replica.lost != ReplicaFault::No);
            if away.any(|replica| self.disks[usize::from(replica.disk)].lost_unflushed) {
                unflushed = self.flushes.seq().max(1);
            }
        }
        let mut kept = 0u8;
        let mut new = Vec::new();
        for replica in replicas.iter().take(REPLICAS_MAX) {
            let disk = self.disks.place(replica.disk);
            let at = self.chunks[chunk_no].replicas.iter().position(|there| {
                there.used && there.disk == disk && there.incarnation == replica.incarnation
            });
            match at {
                Some(replica_no) => {
                    kept |= 1 << replica_no;
                    self.take_state(chunk_no, replica_no, replica);
                }
                None => new.push((disk, replica)),
            }
        }
        let mut not_before = 0;
        for replica_no in 0..REPLICAS_MAX {
            let there = self.chunks[chunk_no].replicas[replica_no];
            if there.used && kept >> replica_no & 1 == 0 {
                let had_to_move = there.lost.elsewhere() || there.not_before > self.now;
                if had_to_move && (self.chunks[chunk_no].unsettled != 0 || self.is_making_room()) {
                    not_before = self.now + SETTLING_MS;
                }
                // The disk's node frees a copy that the control state keeps, once its successor is in sync.
                let is_kept = replicas.iter().any(|replica| replica.past.has_left_old);
                if there.present && is_kept {
                    self.disks[usize::from(there.disk)]
                        .unassigned
                        .insert((chunk_no, there.incarnation));
                } else if there.present && self.disks[usize::from(there.disk)].sealed {
                    let request = Request::DropChunk(self.chunk_ref(chunk_no, replica_no as u8));
                    self.send_replica(chunk_no, replica_no as u8, Purpose::Drop, request, out);
                }
                self.set_change(chunk_no, replica_no, None);
                self.chunks[chunk_no].replicas[replica_no].used = false;
                self.fail_resyncs(chunk_no);
                self.refresh(chunk_no);
                let mut left = self.chunks[chunk_no].replicas.iter();
                if !left.any(|replica| replica.used && replica.disk == there.disk) {
                    self.disks[usize::from(there.disk)].replicas.remove(chunk_no);
                }
                self.chunks[chunk_no].replicas[replica_no] = Replica::default();
                self.forget_replica(chunk_no, replica_no);
            }
        }
        for (disk, replica) in new {
            let Some(replica_no) = self.chunks[chunk_no]
                .replicas
                .iter()
                .position(|there| !there.used)
            else {
                continue;
            };
            if replica.lost {
                // Everything that was acknowledged for the chunk is gone. The operator accepted that.
                self.flushes.lose(unflushed);
                self.note_records(chunk_no, u64::MAX);
            }
            if replica.lost && std::mem::take(&mut self.chunks[chunk_no].served) {
                for piece_id in self.pieces.ids() {
                    let piece = &mut self.pieces[piece_id];
                    // The replicas that could confirm these reads are gone, too.
                    piece.again |= piece.chunk == chunk_no && piece.stage == Stage::Confirming;
                }
            }
            self.disks[usize::from(disk)].replicas.insert(chunk_no);
            self.chunks[chunk_no].replicas[replica_no] = Replica {
                not_before,
                present: self.disks[usize::from(disk)]
                    .unassigned
                    .remove(&(chunk_no, replica.incarnation))
                    && replica.past.is_old,
                ..Replica::of(replica, disk)
            };
        }
        self.refresh(chunk_no);
    }

    fn take_state(&mut self, chunk_no: ChunkNo, replica_no: usize, new: &crate::config::Replica) {
        let replica = &mut self.chunks[chunk_no].replicas[replica_no];
        let old = replica.state;
        replica.recorded = new.boot;
        replica.state = new.state;
        // The replica exists: its boot is recorded only after all its regions were given up.
        replica.present |= replica.begins_lost && !new.lost;
        (replica.begins_lost, replica.past) = (new.lost, new.past);
        match (old, new.state) {
            (ReplicaState::Rebuilding, ReplicaState::InSync) => {
                // The replica is either trusted, or was lost while its promotion was undecided.
                (replica.boot, replica.power, replica.rotten) = (new.boot, new.power, false);
                // The rebuild restored the missing records. A replica that was lost since may lack others, and stays
                // suspect.
                replica.suspect &= replica.lost != ReplicaFault::No;
                (replica.active, replica.clean, replica.flush_want) = (false, 0, None);
            }
            (ReplicaState::Stale, ReplicaState::InSync) => {
                replica.lost = ReplicaFault::Data;
            }
            (_, ReplicaState::Stale | ReplicaState::Rebuilding) if old != new.state => {
                if new.state == ReplicaState::Stale && replica.lost.elsewhere() {
                    replica.not_before = self.now + 60_000;
                }
                replica.lost = ReplicaFault::No;
                (replica.active, replica.clean, replica.flush_want) = (false, 0, None);
                // A promotion that is still undecided here was for an older configuration, so it cannot commit any more.
                (replica.refused, replica.creating, replica.pending) = (false, false, false);
            }
            _ => {}
        }
    }
}
