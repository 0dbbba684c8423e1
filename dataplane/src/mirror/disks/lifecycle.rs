//! The lifecycle of a disk: up, sealed, timed out, lost. The driver reports a disk as down only after every request to
//! it has ended and none uses memory of the mirror.

use crate::ids::DiskUuid;
use crate::mirror::parts::chunk::ReplicaFault;
use crate::mirror::parts::disk::FLUSH_SILENCES;
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::requests::{Pending, Purpose};
use crate::mirror::{Effect, Mirror, Phase, VolumeDisk};
use crate::planted::{self, Bug};
use crate::replica::{Request, Sealed, Status};

impl Mirror {
    /// A disk became reachable. Disks that the volume does not use are remembered for a later configuration.
    pub fn disk_up(&mut self, uuid: DiskUuid, near: bool, out: &mut Vec<Effect>) {
        let disk_no = usize::from(self.disks.place(uuid));
        self.disks[disk_no].near = near;
        if self.disks[disk_no].up {
            return;
        }
        self.disks[disk_no].up = true;
        self.seal(disk_no, out);
        self.pump(out);
    }

    /// Says whether a disk is a hard disk on this node. Large reads then leave it as soon as small ones do.
    pub fn set_seeks(&mut self, uuid: DiskUuid, seeks: bool) {
        let disk_no = usize::from(self.disks.place(uuid));
        self.disks[disk_no].seeks = seeks;
    }

    /// A disk is unreachable: no request to it will be answered, and none touches memory of this volume any more.
    pub fn disk_down(&mut self, uuid: DiskUuid, out: &mut Vec<Effect>) {
        let disk_no = usize::from(self.disks.place(uuid));
        self.disks[disk_no].up = false;
        self.disks[disk_no].abandoned = false;
        self.disks[disk_no].has_early_seal = false;
        self.lose_disk(disk_no);
        self.drop_held(Some(disk_no), out);
        for i in 0..self.requests.places() {
            if self
                .requests
                .get(i)
                .is_some_and(|pending| usize::from(pending.disk) == disk_no)
            {
                let pending = self.free_request(i);
                self.over(pending, None, out);
            }
        }
        self.pump(out);
    }

    pub(in crate::mirror) fn seal(&mut self, disk_no: usize, out: &mut Vec<Effect>) {
        if self.disks[disk_no].up
            && !matches!(
                self.phase,
                Phase::New | Phase::Detached | Phase::Fenced | Phase::Failed
            )
        {
            let stamp = self.config.stamp;
            self.send(disk_no as u16, stamp.config, Purpose::Seal, Request::Seal, out);
        }
    }

    /// A disk has refused a seal as below its [`MinSeal`](crate::store::MinSeal).
    #[cold]
    pub(super) fn seal_was_early(&mut self, seal: Pending, out: &mut Vec<Effect>) {
        let disk_no = usize::from(seal.disk);
        self.lose_disk(disk_no);
        self.disks[disk_no].has_early_seal = true;
        if (seal.generation, seal.incarnation) != (self.versions.generation(), self.config.stamp.config) {
            self.repeat_early_seals(out);
        }
    }

    /// Call this when the generation or the stamp has changed.
    pub(in crate::mirror) fn repeat_early_seals(&mut self, out: &mut Vec<Effect>) {
        for disk_no in 0..self.disks.len() {
            if std::mem::take(&mut self.disks[disk_no].has_early_seal) && !self.disks[disk_no].abandoned {
                self.seal(disk_no, out);
            }
        }
    }

    #[cold]
    pub(in crate::mirror) fn sealed(&mut self, disk_no: usize, sealed: &Sealed) {
        if !self.disks[disk_no].up {
            return;
        }
        let again = self.disks[disk_no].sealed;
        if !again {
            self.load_all_on(disk_no as u16);
        }
        let disk = &mut self.disks[disk_no];
        // The disk always needs a flush. After a new boot it may have lost answered, unflushed writes. In the same boot
        // it may have executed writes whose replies were lost.
        disk.last_write = self.flushes.count_answer();
        if self.phase == Phase::Serving {
            // Schedule that flush, so that the disk does not count as unflushed for long.
            self.flushes.want_round(self.now);
        }
        (disk.sealed, disk.boot, disk.power) = (true, sealed.boot, sealed.power);
        (disk.resealing, disk.stable) = (false, sealed.stable);
        if planted::on(Bug::OldBootIsSame) {
            disk.lost_unflushed = false;
        }
        self.replicas_found(disk_no as u16, sealed, again);
        if !again {
            self.column_disk_changed(disk_no);
        }
        self.agenda.changed = true;
    }

    /// Takes the disk out of use until it is sealed again.
    #[cold]
    pub(super) fn lose_disk(&mut self, disk_no: usize) {
        if self.disks[disk_no].sealed {
            self.load_all_on(disk_no as u16);
            let disk = &mut self.disks[disk_no];
            (disk.sealed, disk.resealing, disk.awaits_stamp) = (false, false, false);
            // Keep the flag from an earlier loss: flushes since then have not restored those writes.
            let still = disk.lost_unflushed && disk.faulty > 0;
            disk.lost_unflushed = still || disk.counted > 0 && disk.last_write > disk.flushed_to;
            self.doubt_merges();
            self.lose_replicas_on(disk_no as u16);
            self.column_disk_changed(disk_no);
        }
    }

    /// A replica refused a request.
    #[cold]
    pub(in crate::mirror) fn replica_refused(
        &mut self,
        chunk_no: ChunkNo,
        replica: u8,
        incarnation: u32,
        status: Status,
        out: &mut Vec<Effect>,
    ) {
        self.load(chunk_no);
        let there = &self.chunks[chunk_no].replicas[usize::from(replica)];
        if there.incarnation != incarnation {
            return;
        }
        match status {
            Status::StaleGeneration => self.end(Phase::Fenced, out),
            Status::DiskFailed => {
                let disk = usize::from(there.disk);
                self.lose_disk(disk);
            }
            Status::NoChunk | Status::Invalid => {
                self.lose_replicas(chunk_no, 1 << replica, ReplicaFault::Data)
            }
            Status::NoSpace => self.lose_replicas(chunk_no, 1 << replica, ReplicaFault::NoSpace),
        }
    }

    /// Restarts all timeouts after a pause of the process or machine. Replies may have arrived during the pause, so it
    /// does not count as waiting time.
    pub(in crate::mirror) fn restart_timeouts(&mut self, now: u64) {
        self.timeouts.awake = now;
        self.unreadable.values_mut().for_each(|seen| seen.looked = now);
        for disk in self.disks.iter_mut() {
            disk.progress = now;
        }
        for op in self.ops.iter_mut() {
            op.progress = now;
        }
    }

    /// Reports a disk's activity counter, which grows while the disk works for any volume. A driver that has the
    /// counter calls this before each [`Mirror::tick`], because requests of this volume may wait behind flushes of
    /// other volumes.
    pub fn at_work(&mut self, disk: VolumeDisk, activity: u64) {
        let disk = &mut self.disks[usize::from(disk.0)];
        if std::mem::replace(&mut disk.activity, activity) != activity {
            disk.works = self.now;
        }
    }

    pub(in crate::mirror) fn watch_disks(&mut self, out: &mut Vec<Effect>) {
        let silent = self.limits.silent_ms;
        for disk_no in 0..self.disks.len() {
            let disk = &self.disks[disk_no];
            let works = self.now.saturating_sub(disk.works) < silent;
            let timeout = if works { FLUSH_SILENCES * silent } else { silent };
            if disk.out > 0 && self.now.saturating_sub(disk.progress) >= timeout {
                self.abandon(disk_no, out);
            }
        }
    }

    /// Abandons an unresponsive disk. It stays abandoned until the driver reports it down.
    pub(in crate::mirror) fn abandon(&mut self, disk_no: usize, out: &mut Vec<Effect>) {
        if !std::mem::replace(&mut self.disks[disk_no].abandoned, true) {
            out.push(Effect::Abandon {
                disk: VolumeDisk(disk_no as u16),
            });
            self.lose_disk(disk_no);
        }
    }
}
