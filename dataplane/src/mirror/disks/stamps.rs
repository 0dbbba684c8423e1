//! Keeps the volume's [stamp](crate::stamp) on the disks.
//!
//! A seal carries the stamp. When it is renewed, every sealed disk gets it at once. Until a disk has it durably, further
//! requests to that disk are held back, and no write or flush is acknowledged on its word. So no disk has a change that its
//! stamp does not explain. Nothing waits if the volume has only gained snapshots or clones, since those change no record.

use crate::config::VolumeConfig;
use crate::mirror::parts::chunk::replicas_in;
use crate::mirror::parts::index::PieceId;
use crate::mirror::parts::requests::{Pending, Purpose};
use crate::mirror::{Effect, Mirror};
use crate::replica::{Reply, Request};

/// The stamp that requests wait for.
#[derive(Debug, Default)]
pub(in crate::mirror) struct Stamping {
    /// The configuration of the stamp that a disk needs for further requests.
    needed: u32,
    /// Some disk may lack that stamp.
    pub(in crate::mirror) may_wait: bool,
}

impl Mirror {
    /// Takes the stamp of the next configuration. Call this before anything follows from that.
    pub(in crate::mirror) fn follow_stamp(
        &mut self,
        new: &VolumeConfig,
        has_new_replicas: bool,
        out: &mut Vec<Effect>,
    ) {
        let old = &mut self.config;
        if std::mem::replace(&mut old.stamp, new.stamp) == new.stamp {
            return;
        }
        let (before, now) = (&old.history, &new.history);
        if has_new_replicas
            || old.size != new.size
            || old.code.columns != new.code.columns
            || (before.unswept, &before.forks) != (now.unswept, &now.forks)
        {
            self.stamping.needed = new.stamp.config;
        }
        for disk_no in 0..self.disks.len() {
            self.send_stamp(disk_no, out);
        }
        self.repeat_early_seals(out);
    }

    /// Sends the stamp to a sealed disk that lacks it.
    pub(super) fn send_stamp(&mut self, disk_no: usize, out: &mut Vec<Effect>) {
        let (stamp, is_active) = (self.config.stamp, self.is_active());
        let disk = &mut self.disks[disk_no];
        let lacks = is_active && disk.sealed && disk.stamp < stamp.config;
        disk.awaits_stamp = lacks && disk.stamp < self.stamping.needed;
        self.stamping.may_wait |= disk.awaits_stamp;
        if lacks && !disk.resealing {
            self.send(disk_no as u16, stamp.config, Purpose::Stamp, Request::Stamp, out);
        }
    }

    #[cold]
    pub(super) fn stamp_reply(&mut self, pending: Pending, reply: Option<Reply>) {
        let disk_no = usize::from(pending.disk);
        match reply {
            Some(Reply::Done) => {
                let disk = &mut self.disks[disk_no];
                disk.stamp = disk.stamp.max(pending.incarnation);
                disk.awaits_stamp &= disk.stamp < self.stamping.needed;
            }
            Some(_) => self.lose_disk(disk_no),
            None => {}
        }
        self.stamping.may_wait = self.disks.iter().any(|disk| disk.awaits_stamp);
        (self.agenda.changed, self.agenda.changed_in_use) = (true, true);
    }

    /// Whether a disk that has answered a write lacks the stamp. A commit may have released the write from another replica.
    #[cold]
    pub(in crate::mirror) fn write_awaits_stamp(&self, piece_id: PieceId) -> bool {
        let piece = &self.pieces[piece_id];
        let chunk = &self.chunks[piece.chunk];
        replicas_in(piece.acked & chunk.in_sync)
            .any(|replica| self.disks[usize::from(chunk.replicas[usize::from(replica)].disk)].awaits_stamp)
    }
}
