//! Attach, from the first seal to the first I/O, and the background preparation of chunks afterwards.
//!
//! A volume is served as soon as every disk with in-sync replicas is sealed or has timed out, and it is known whether a
//! power loss destroyed acknowledged writes. Neither check visits every chunk: chunks with the same list of replicas
//! have the same result, and there are few different lists. Only *unusual* chunks are examined individually before the
//! first I/O. A chunk is unusual if one of its replicas is missing, has lost records, is on an unreachable disk, or is
//! on a disk that lost power while another one did not.
//!
//! All other chunks stay *unprepared*: in service, but not examined yet. A chunk is prepared when an operation first
//! accesses it (`load`). Each tick also prepares a batch, until none is left.
//!
//! Invariants:
//! * An unprepared chunk has no operation. Its disks are as they were at [`Effect::Attached`]: the chunks of
//!   a disk are prepared before the disk is lost or sealed again.
//! * The stable version does not grow while a chunk is not ready, since one of its replicas may have writes
//!   that the others lack.
//! * A disk that is away when the first I/O is served may have acknowledged writes of an earlier owner in its
//!   cache. No flush is answered before the disk is back and flushed, or dropped. If it lost its power and no
//!   other replica has these writes, the volume fails, unless a loss of power was reported at attach. The
//!   same holds for a disk that lost its power before the attach while other disks did not.

mod older;

use crate::config::{Replica, ReplicaState};
use crate::ids::BootId;
use crate::mirror::parts::chunk::ChangeKind;
use crate::mirror::parts::disk::{Disk, Found};
use crate::mirror::parts::index::{ChunkNo, Number};
use crate::mirror::parts::piece::Stage;
use crate::mirror::parts::tally::Tally;
use crate::mirror::{Effect, Mirror, Phase};
use crate::planted::{self, Bug};

/// Background preparation pauses while this many new replicas wait to be recorded in the control state.
const UNRECORDED_MAX: u32 = 65_536;

/// When the attach began, and what it has found out about lost writes.
#[derive(Debug, Default)]
pub(in crate::mirror) struct Attachment {
    pub(in crate::mirror) started: u64,
    /// A loss of power may have destroyed acknowledged writes.
    pub(in crate::mirror) power_lost: bool,
    /// The value of `power_lost` that [`Effect::Attached`] reported; `None` before the volume is served.
    pub(in crate::mirror) reported_loss: Option<bool>,
}

impl Mirror {
    /// Starts serving once it is known which replicas are usable and whether writes were lost.
    pub(super) fn try_to_serve(&mut self, out: &mut Vec<Effect>) {
        let sealed = self.disks.iter().all(|disk| disk.counted == 0 || disk.sealed);
        if !sealed && !self.has_waited_for_replicas() && !planted::on(Bug::SkipSeal) {
            return;
        }
        if self.drop_older_disks() || self.start_unusual() {
            // Process the unusual chunks first.
            self.agenda.changed = true;
            return;
        }
        if self.agenda.unprepared.is_empty() && self.tally.in_sync == 0 && self.chunks.len() > 0 {
            return;
        }
        let some = |(list, _)| self.has_lost_power(list);
        self.attachment.power_lost |= self.config.chunks.lists().any(some);
        let before = self.tallies();
        self.phase = Phase::Serving;
        self.attachment.reported_loss = Some(self.attachment.power_lost);
        // The counts of unprepared chunks change, since their replicas are trusted from now on.
        let after = self.tallies();
        let lists = &self.config.chunks;
        let not_alone = |number| {
            let list = lists.list(number).iter();
            let in_sync = list.filter(|replica| replica.state == ReplicaState::InSync);
            let disks: Vec<_> = in_sync.map(|replica| self.disks.known(replica.disk)).collect();
            if disks.len() > 1 { disks } else { Vec::new() }
        };
        let not_alone: Vec<_> = (0..lists.numbers()).map(not_alone).collect();
        for chunk_no in self.agenda.unprepared.iter() {
            let number = lists.number(chunk_no.to_usize()) as usize;
            self.tally.exchange(before[number], after[number]);
            for &disk_no in &not_alone[number] {
                self.disks[usize::from(disk_no)].alone -= 1;
            }
        }
        let forgetful = self.forgetful();
        for (disk, forgot) in self.disks.iter_mut().zip(forgetful) {
            disk.lost_unflushed = disk.counted > 0 && (!disk.sealed || forgot);
        }
        out.push(Effect::Attached {
            power_lost: self.attachment.power_lost,
        });
        self.draw_compares();
        self.prepare_some(self.limits.prepare);
        for piece_id in self.pieces.ids() {
            if self.pieces.is_used(piece_id) && self.pieces[piece_id].stage == Stage::Waiting {
                let (chunk_no, region) = self.pieces[piece_id].place();
                self.recheck_region(chunk_no, region);
            }
        }
    }

    /// Loads the unusual chunks, as defined in the module header. Returns false if none is left.
    fn start_unusual(&mut self) -> bool {
        let mut unusual = Vec::new();
        let disks = self.disks.iter().zip(self.forgetful());
        for (disk, forgot) in disks.filter(|(disk, _)| disk.counted > 0) {
            if !disk.sealed || forgot {
                unusual.extend(disk.replicas.iter());
                continue;
            }
            let suspect = disk.found.marked.iter().filter(|held| held.suspect);
            unusual.extend(suspect.map(|held| ChunkNo(held.chunk.key.chunk)));
            let missing = disk.replicas.without(&disk.found.held);
            unusual.extend(missing.filter(|&chunk_no| self.is_missed(chunk_no, disk)));
        }
        unusual.retain(|&chunk_no| self.agenda.unprepared.contains(chunk_no));
        unusual.iter().for_each(|&chunk_no| self.load(chunk_no));
        !unusual.is_empty()
    }

    /// For a replica that the disk does not hold: whether it existed before, as opposed to not being created yet.
    fn is_missed(&self, chunk_no: ChunkNo, disk: &Disk) -> bool {
        let list = &self.config.chunks[chunk_no];
        let mut in_sync = list
            .iter()
            .filter(|replica| replica.state == ReplicaState::InSync);
        let fresh = in_sync.clone().any(|replica| replica.boot == BootId::default());
        in_sync.any(|replica| replica.disk == disk.uuid && (!fresh || replica.boot != BootId::default()))
    }

    fn disk_of(&self, replica: &Replica) -> Option<&Disk> {
        let disk_no = self.disks.find(replica.disk)?;
        Some(&self.disks[usize::from(disk_no)])
    }

    /// Whether the disk has kept everything that it completed since the replica was recorded, flushed or not.
    fn keeps(&self, replica: &Replica) -> bool {
        let kept = |disk: &Disk| disk.boot == replica.boot || disk.power == replica.power;
        self.disk_of(replica).is_some_and(kept) || planted::on(Bug::OldBootIsSame)
    }

    /// For each disk, whether a power loss may have destroyed writes that another replica still has.
    fn forgetful(&self) -> Vec<bool> {
        let mut disks = vec![false; self.disks.len()];
        for (list, _) in self.config.chunks.lists() {
            let in_sync = list
                .iter()
                .filter(|replica| replica.state == ReplicaState::InSync);
            let fresh = in_sync.clone().any(|replica| replica.boot == BootId::default());
            if fresh || in_sync.clone().all(|replica| self.keeps(replica)) || self.has_lost_power(list) {
                continue;
            }
            for replica in in_sync.filter(|replica| !self.keeps(replica)) {
                let disk_no = usize::from(self.disks.known(replica.disk));
                disks[disk_no] |= self.disks[disk_no].sealed;
            }
        }
        disks
    }

    /// Whether a chunk with these replicas may have lost acknowledged writes. False unless the disks of all in-sync
    /// replicas are sealed.
    fn has_lost_power(&self, list: &[Replica]) -> bool {
        let mut in_sync = list
            .iter()
            .filter(|replica| replica.state == ReplicaState::InSync);
        let there = |replica: &Replica| self.disk_of(replica).is_some_and(|disk| disk.sealed);
        let mut all = in_sync.clone();
        if list.is_empty() || !all.all(there) {
            return false;
        }
        let fresh = in_sync.clone().any(|replica| replica.boot == BootId::default());
        in_sync.clone().any(|replica| replica.lost) || !fresh && !in_sync.any(|replica| self.keeps(replica))
    }

    /// The contribution of an unprepared chunk with these replicas to the volume's counts.
    pub(super) fn tally_of(&self, list: &[Replica]) -> Tally<u16> {
        let mut tally = Tally {
            unready: 1,
            ..Tally::default()
        };
        for replica in list {
            match replica.state {
                // The replica is trusted: otherwise the chunk would be unusual and already prepared.
                ReplicaState::InSync if self.attachment.reported_loss.is_some() => tally.in_sync += 1,
                ReplicaState::InSync => tally.lost += 1,
                ReplicaState::Stale => tally.stale += 1,
                ReplicaState::Rebuilding => {
                    tally.rebuilding += 1;
                    tally.unequal += u64::BITS as u16;
                    tally.extents += crate::ids::EXTENTS_PER_CHUNK as u16;
                }
            }
        }
        tally.finish(list.len() as u16, false);
        tally
    }

    fn tallies(&self) -> Vec<Tally<u16>> {
        let lists = &self.config.chunks;
        let tally = |number| self.tally_of(lists.list(number));
        (0..lists.numbers()).map(tally).collect()
    }

    /// Prepares a batch of the chunks that no operation has accessed yet. Returns false if none can be prepared now.
    pub(in crate::mirror) fn prepare_some(&mut self, batch: u32) -> bool {
        if self.phase != Phase::Serving || !self.goes_on_preparing() {
            return false;
        }
        for _ in 0..batch {
            // Chunks whose comparison is next come first.
            let Some(chunk_no) = self.agenda.unprepared.next_around(self.compares.chunks.place()) else {
                break;
            };
            self.load(chunk_no);
        }
        if self.agenda.unprepared.is_empty() {
            self.disks
                .iter_mut()
                .for_each(|disk| disk.found = Found::default());
        }
        true
    }

    /// Whether chunks are left to prepare, and the backlog of replicas to create and record allows more.
    pub(super) fn goes_on_preparing(&self) -> bool {
        let first = (ChangeKind::Record, 0);
        let unrecorded = self.agenda.changes.range(first..=(ChangeKind::Record, u16::MAX));
        !self.agenda.unprepared.is_empty()
            && self.agenda.to_make.len() < self.limits.prepare
            && unrecorded.map(|(_, list)| list.len()).sum::<u32>() < UNRECORDED_MAX
    }
}
