//! Follows the decisions of the control state: replicas are added, removed, and change their state as
//! committed.

use crate::config::{SLOTS_MAX, SlotState, VolumeConfig};
use crate::mirror::parts::chunk::{ReplicaFault, Slot};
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
        for c in changed.into_iter().take_while(|&c| c < there).map(ChunkNo) {
            if let Some(slots) = config.chunks.get(c.to_usize()) {
                if self.records_only(c, slots) {
                    continue;
                }
                self.load(c);
                self.take_slots(c, slots, out);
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

    fn take_slots(&mut self, c: ChunkNo, slots: &[crate::config::Slot], out: &mut Vec<Effect>) {
        let there = self.chunks[c].slots.iter();
        let forgot = there.filter(|slot| slot.used && slot.lost_unflushed);
        let mut unflushed = forgot.map(|slot| slot.last_write).max().unwrap_or(0);
        let chunk = &self.chunks[c];
        if self.reported_loss.is_some() && !chunk.served {
            // The lost writes may be those of an earlier owner whose guest is still running.
            let mut away = chunk
                .slots
                .iter()
                .filter(|slot| slot.used && slot.lost != ReplicaFault::No);
            if away.any(|slot| self.disks[usize::from(slot.disk)].lost_unflushed) {
                unflushed = self.flushes.seq().max(1);
            }
        }
        let mut kept = 0u8;
        let mut new = Vec::new();
        for slot in slots.iter().take(SLOTS_MAX) {
            let disk = self.disks.place(slot.disk);
            let at = self.chunks[c]
                .slots
                .iter()
                .position(|there| there.used && there.disk == disk && there.incarnation == slot.incarnation);
            match at {
                Some(i) => {
                    kept |= 1 << i;
                    self.take_state(c, i, slot);
                }
                None => new.push((disk, slot)),
            }
        }
        let mut not_before = 0;
        for i in 0..SLOTS_MAX {
            let there = self.chunks[c].slots[i];
            if there.used && kept >> i & 1 == 0 {
                let had_to_move = there.lost.elsewhere() || there.not_before > self.now;
                if had_to_move && (self.chunks[c].unsettled != 0 || self.is_making_room()) {
                    not_before = self.now + SETTLING_MS;
                }
                // The disk's node frees a copy that the control state keeps, once its successor is in sync.
                let is_kept = slots.iter().any(|slot| slot.past.has_left_old);
                if there.present && is_kept {
                    self.disks[usize::from(there.disk)]
                        .unassigned
                        .insert((c, there.incarnation));
                } else if there.present && self.disks[usize::from(there.disk)].sealed {
                    let request = Request::DropChunk(self.chunk_ref(c, i as u8));
                    self.send_slot(c, i as u8, Purpose::Drop, request, out);
                }
                self.set_change(c, i, None);
                self.chunks[c].slots[i].used = false;
                self.fail_tasks(c);
                self.refresh(c);
                let mut left = self.chunks[c].slots.iter();
                if !left.any(|slot| slot.used && slot.disk == there.disk) {
                    self.disks[usize::from(there.disk)].replicas.remove(c);
                }
                self.chunks[c].slots[i] = Slot::default();
                self.forget_slot(c, i);
            }
        }
        for (disk, slot) in new {
            let Some(i) = self.chunks[c].slots.iter().position(|there| !there.used) else {
                continue;
            };
            if slot.lost {
                // Everything that was acknowledged for the chunk is gone. The operator accepted that.
                self.flushes.lose(unflushed);
                self.note_records(c, u64::MAX);
            }
            if slot.lost && std::mem::take(&mut self.chunks[c].served) {
                for p in self.pieces.ids() {
                    let piece = &mut self.pieces[p];
                    // The replicas that could confirm these reads are gone, too.
                    piece.again |= piece.chunk == c && piece.stage == Stage::Confirming;
                }
            }
            self.disks[usize::from(disk)].replicas.insert(c);
            self.chunks[c].slots[i] = Slot {
                not_before,
                present: self.disks[usize::from(disk)]
                    .unassigned
                    .remove(&(c, slot.incarnation))
                    && slot.past.is_old,
                ..Slot::of(slot, disk)
            };
        }
        self.refresh(c);
    }

    fn take_state(&mut self, c: ChunkNo, i: usize, new: &crate::config::Slot) {
        let slot = &mut self.chunks[c].slots[i];
        let old = slot.state;
        slot.recorded = new.boot;
        slot.state = new.state;
        // The replica exists: its boot is recorded only after all its regions were given up.
        slot.present |= slot.begins_lost && !new.lost;
        (slot.begins_lost, slot.past) = (new.lost, new.past);
        match (old, new.state) {
            (SlotState::Rebuilding, SlotState::InSync) => {
                // The replica is either trusted, or was lost while its promotion was undecided.
                (slot.boot, slot.power, slot.rotten) = (new.boot, new.power, false);
                // The rebuild restored the missing records. A replica that was lost since may lack others, and stays
                // suspect.
                slot.suspect &= slot.lost != ReplicaFault::No;
                (slot.active, slot.clean, slot.flush_want) = (false, 0, None);
            }
            (SlotState::Stale, SlotState::InSync) => {
                slot.lost = ReplicaFault::Data;
            }
            (_, SlotState::Stale | SlotState::Rebuilding) if old != new.state => {
                if new.state == SlotState::Stale && slot.lost.elsewhere() {
                    slot.not_before = self.now + 60_000;
                }
                slot.lost = ReplicaFault::No;
                (slot.active, slot.clean, slot.flush_want) = (false, 0, None);
                // A promotion that is still undecided here was for an older configuration, so it cannot commit any more.
                (slot.refused, slot.creating, slot.pending) = (false, false, false);
            }
            _ => {}
        }
    }
}
