//! Updates the replicas on a disk when the disk is sealed or lost. `trust` decides which ones are trusted.

use crate::config::ReplicaState;
use crate::mirror::Mirror;
use crate::mirror::parts::chunk::ReplicaFault;
use crate::mirror::parts::disk::Found;
use crate::mirror::parts::index::{ChunkNo, Number};
use crate::replica::Sealed;

impl Mirror {
    /// The first chunk with a replica on the disk, from `from` on.
    pub(in crate::mirror) fn next_on(&self, disk_no: u16, from: ChunkNo) -> Option<ChunkNo> {
        self.disks[usize::from(disk_no)].replicas.next(from)
    }

    fn next_loaded_on(&self, disk_no: u16, mut from: ChunkNo) -> Option<ChunkNo> {
        if self.chunks.loaded() == 0 {
            return None;
        }
        loop {
            let chunk_no = self.next_on(disk_no, from)?;
            if self.chunks.is_loaded(chunk_no) {
                return Some(chunk_no);
            }
            from = chunk_no.next();
        }
    }

    /// Applies the list of replicas in a seal reply. `again` means that the disk was already sealed.
    pub(super) fn replicas_found(&mut self, disk_no: u16, sealed: &Sealed, again: bool) {
        let seq = self.flushes.seq();
        let mut from = ChunkNo::FIRST;
        while let Some(chunk_no) = self.next_loaded_on(disk_no, from) {
            let replicas = self.chunks[chunk_no].replicas.iter_mut();
            for replica in replicas.filter(|replica| replica.used && replica.disk == disk_no) {
                (replica.present, replica.creating) = (false, false);
            }
            from = chunk_no.next();
        }
        let mut found = Found::new(seq);
        self.disks[usize::from(disk_no)].unassigned.clear();
        for held in &sealed.chunks {
            let there = held.chunk;
            let chunk_no = ChunkNo(there.key.chunk);
            let ours = there.key.volume == self.config.id && there.key.layer == self.config.head;
            if !ours || chunk_no.to_usize() >= self.chunks.len() {
                continue;
            }
            if self.config.chunks[chunk_no]
                .iter()
                .any(|replica| replica.past.has_left_old)
            {
                self.disks[usize::from(disk_no)]
                    .unassigned
                    .insert((chunk_no, there.incarnation));
            }
            if !self.chunks.is_loaded(chunk_no) {
                let mut list = self.config.chunks[chunk_no].iter();
                if list.any(|replica| replica.disk == sealed.disk && replica.incarnation == there.incarnation)
                {
                    found.add(held);
                }
                continue;
            }
            let mut replicas = self.chunks[chunk_no].replicas.iter_mut();
            if let Some(replica) = replicas.find(|replica| {
                replica.used && replica.disk == disk_no && replica.incarnation == there.incarnation
            }) {
                // A `begins_lost` replica counts as missing, because it is unknown how many of its regions were given
                // up.
                replica.present = !replica.begins_lost;
                replica.doubtful |= held.doubtful;
                replica.suspect = held.suspect;
                if held.doubtful != 0 {
                    replica.last_write = seq;
                }
            }
        }
        if !again {
            found.sort();
            if self.attachment.reported_loss.is_none() {
                found.ages.clone_from(&sealed.ages);
            }
            self.disks[usize::from(disk_no)].found = found;
        }
        let mut from = ChunkNo::FIRST;
        while let Some(chunk_no) = self.next_loaded_on(disk_no, from) {
            self.refresh(chunk_no);
            from = chunk_no.next();
        }
    }

    /// Marks the replicas on a lost disk as lost.
    pub(super) fn lose_replicas_on(&mut self, disk_no: u16) {
        let flushed_to = self.disks[usize::from(disk_no)].flushed_to;
        let mut from = ChunkNo::FIRST;
        while let Some(chunk_no) = self.next_loaded_on(disk_no, from) {
            from = chunk_no.next();
            let chunk = &mut self.chunks[chunk_no];
            chunk.intact &= !chunk.locked;
            for replica in chunk
                .replicas
                .iter_mut()
                .filter(|replica| replica.used && replica.disk == disk_no)
            {
                replica.creating = false;
                replica.lost_unflushed |= replica.last_write > flushed_to;
                (replica.active, replica.flush_want) = (false, None);
                if replica.state == ReplicaState::InSync || replica.pending {
                    if replica.lost == ReplicaFault::No {
                        replica.lost = ReplicaFault::Disk;
                    }
                } else {
                    replica.clean = 0;
                }
            }
            self.refresh(chunk_no);
        }
        let replicas = &self.disks[usize::from(disk_no)].replicas;
        self.resyncs
            .iter_mut()
            .for_each(|resync| resync.fail_on(|chunk_no| replicas.contains(chunk_no)));
        self.coding.fail_visits(|chunk_no| replicas.contains(chunk_no));
        // Unreadable blocks get a new grace period when the disk returns.
        let chunks = &self.chunks;
        self.unreadable.retain(|&(chunk_no, _), _| {
            let mut replicas = chunks[chunk_no].replicas.iter();
            !replicas.any(|replica| {
                replica.used && replica.disk == disk_no && replica.state == ReplicaState::InSync
            })
        });
        self.agenda.changed = true;
    }

    /// Marks individual replicas of a chunk as lost. Their disks stay in use.
    pub(in crate::mirror) fn lose_replicas(&mut self, chunk_no: ChunkNo, replicas: u8, why: ReplicaFault) {
        self.load(chunk_no);
        for (replica_no, replica) in self.chunks[chunk_no].replicas.iter_mut().enumerate() {
            if replicas >> replica_no & 1 != 0 && replica.used {
                replica.lost = why;
                replica.rotten |= why == ReplicaFault::Rotten;
                (replica.active, replica.clean, replica.flush_want) = (false, 0, None);
            }
        }
        self.refresh(chunk_no);
        self.fail_resyncs(chunk_no);
    }
}
