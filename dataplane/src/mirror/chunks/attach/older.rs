//! Finds a disk that went back in time together with every record of its position, as the directory of an only node can.
//!
//! A region loses its dirty mark only when its writes are durable on all in-sync replicas. So if one replica has a record in such a
//! region that is newer than all records of another, one of the two disks is an older copy: the other has never got the record, or
//! has removed it since. Its records in other chunks tell which. Only local disks tell their ages.

use crate::config::ReplicaState;
use crate::ids::Version;
use crate::mirror::Mirror;
use crate::mirror::parts::chunk::{ReplicaFault, replicas_in, replicas_where};
use crate::mirror::parts::index::ChunkNo;
use crate::replica::Age;

impl Mirror {
    /// Has the replicas on older disks dropped, or at least compared before they are read. Returns whether there were any.
    pub(super) fn drop_older_disks(&mut self) -> bool {
        let (is_older, unsure) = self.compare_ages();
        for &chunk_no in &unsure {
            self.load(chunk_no);
            self.add_unsettled(chunk_no, u64::MAX);
        }
        for disk_no in (0..self.disks.len()).filter(|&disk_no| is_older[disk_no]) {
            for chunk_no in Vec::from_iter(self.disks[disk_no].replicas.iter()) {
                self.drop_older_replicas(chunk_no, &is_older);
            }
        }
        !unsure.is_empty() || is_older.contains(&true)
    }

    /// For each disk whether it is older, and the chunks with a replica that may be.
    fn compare_ages(&mut self) -> (Vec<bool>, Vec<ChunkNo>) {
        let mut ages = Vec::from_iter(
            self.disks
                .iter_mut()
                .map(|disk| std::mem::take(&mut disk.found.ages)),
        );
        let (mut is_older, mut unsure) = (vec![false; ages.len()], Vec::new());
        if ages.iter().filter(|ages| !ages.is_empty()).count() < 2 {
            return (is_older, unsure);
        }
        for (ages, disk) in ages.iter_mut().zip(self.disks.iter()) {
            ages.retain(|Age { chunk, .. }| {
                let mut list = self
                    .config
                    .chunks
                    .get(chunk.key.chunk as usize)
                    .into_iter()
                    .flatten();
                let wanted = (disk.uuid, chunk.incarnation, ReplicaState::InSync, false);
                disk.sealed
                    && chunk.key.layer == self.config.head
                    && list.any(|replica| {
                        (replica.disk, replica.incarnation, replica.state, replica.lost) == wanted
                    })
            });
        }
        let mut settled = vec![((Version::ZERO, 0), 0); self.config.chunks.len()];
        for (disk_no, ages) in ages.iter().enumerate() {
            for age in ages {
                let best = &mut settled[age.chunk.key.chunk as usize];
                *best = (age.settled, disk_no).max(*best);
            }
        }
        for (disk_no, ages) in ages.iter().enumerate() {
            let newest = ages.iter().map(|age| age.newest).max().unwrap_or_default();
            for age in ages {
                let ((version, region), holder) = settled[age.chunk.key.chunk as usize];
                if age.newest < version && age.doubtful >> region & 1 == 0 {
                    is_older[if newest > version { holder } else { disk_no }] = true;
                } else if age.newest < version {
                    // A crash may have interrupted the removal of that record.
                    unsure.push(ChunkNo(age.chunk.key.chunk));
                }
            }
        }
        (is_older, unsure)
    }

    /// A comparison would bring back the records that were removed since, so an older replica is dropped if another has all writes.
    fn drop_older_replicas(&mut self, chunk_no: ChunkNo, is_older: &[bool]) {
        self.load(chunk_no);
        let chunk = &self.chunks[chunk_no];
        let older = replicas_where(chunk.in_sync, |replica_no| {
            is_older[usize::from(chunk.replicas[usize::from(replica_no)].disk)]
        });
        let keeps = |replica_no: u8| {
            let disk = self.disks[usize::from(chunk.replicas[usize::from(replica_no)].disk)].uuid;
            let mut list = self.config.chunks[chunk_no].iter();
            list.any(|replica| replica.disk == disk && self.keeps(replica))
        };
        let has_all = |replica_no: u8| {
            let replica = &chunk.replicas[usize::from(replica_no)];
            replica.present && !replica.suspect && (keeps(replica_no) || !replicas_in(older).any(keeps))
        };
        if older != 0 && replicas_in(chunk.in_sync & !older).any(has_all) {
            self.lose_replicas(chunk_no, older, ReplicaFault::Data);
        } else if older != 0 {
            self.add_unsettled(chunk_no, u64::MAX);
        }
    }
}
