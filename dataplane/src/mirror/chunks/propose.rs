//! Proposals to the control state: one at a time, derived from the present state of the chunks.
//!
//! The agenda lists chunks, not proposals. A proposal is built from the chunks' current state, so it is never outdated
//! when it is made.

use crate::config::{Change, Outcome, Proposal, ReplicaState};
use crate::ids::BootId;
use crate::mirror::parts::chunk::{ChangeKind, ReplicaFault};
use crate::mirror::parts::index::{ChunkNo, Number};
use crate::mirror::parts::set::ChunkSet;
use crate::mirror::{Effect, Mirror, Phase};
use crate::planted::{self, Bug};

/// Limit of chunks in a promotion.
const PROMOTE_MAX: usize = 64;
/// Limit of chunks in another change.
const CHANGE_MAX: usize = 4096;

/// The last proposal.
#[derive(Debug, Default)]
pub(in crate::mirror) struct Proposed {
    /// The proposal, until its outcome has arrived.
    pub(in crate::mirror) pending: Option<Proposal>,
    /// When it was made.
    pub(in crate::mirror) at: u64,
}

impl Mirror {
    /// Proposes the most urgent change, for the disk with the lowest index. `Record` and `Renew` block no operation and
    /// are batched: the disk with the most chunks goes first, and only full batches are proposed while preparation
    /// continues.
    #[inline]
    pub(in crate::mirror) fn propose(&mut self, out: &mut Vec<Effect>) {
        if self.has_proposal() {
            self.propose_next(out);
        }
    }

    #[inline]
    pub(in crate::mirror) fn has_proposal(&self) -> bool {
        !self.agenda.changes.is_empty()
            || self.sweeps.complete().is_some()
            || self.coding.is_on && self.has_coding_change()
    }

    #[cold]
    fn propose_next(&mut self, out: &mut Vec<Effect>) {
        if self.proposed.pending.is_some() || !self.is_active() {
            return;
        }
        let may = |change: ChangeKind| match self.phase {
            Phase::Draining => matches!(change, ChangeKind::Stale { .. } | ChangeKind::First),
            // Record new boots only after any power loss has been reported. Once they are recorded, the next owner can
            // not detect the loss. A promotion records a boot too.
            Phase::Attaching if change == ChangeKind::Promote => !self.attachment.power_lost,
            Phase::Attaching => change != ChangeKind::Renew,
            _ => true,
        };
        if self.agenda.changes.is_empty() {
            let swept = self
                .sweeps
                .complete()
                .filter(|_| self.are_columns_swept())
                .map(|number| Change::Swept { number });
            if self.phase == Phase::Serving
                && let Some(change) = swept.or_else(|| self.coding_change())
            {
                self.submit_proposal(change, out);
            }
            return;
        }
        let least = if self.goes_on_preparing() { CHANGE_MAX } else { 1 };
        let mut next: Option<(ChangeKind, u16, &ChunkSet)> = None;
        for (&(change, disk), list) in self.agenda.changes.iter().filter(|((change, _), _)| may(*change)) {
            let in_bulk = matches!(change, ChangeKind::Record | ChangeKind::Renew);
            match next {
                Some((first, ..)) if first != change => break,
                Some((.., most)) if most.len() >= list.len() => {}
                _ if in_bulk && (list.len() as usize) < least => {}
                _ => next = Some((change, disk, list)),
            }
            if !in_bulk {
                break;
            }
        }
        let Some((change, disk, list)) = next else { return };
        let limit = if change == ChangeKind::Promote {
            PROMOTE_MAX
        } else {
            CHANGE_MAX
        };
        let mut chunks: Vec<u32> = list.iter().take(limit).map(|chunk_no| chunk_no.0).collect();
        if change == ChangeKind::First
            && let Some(others) = self.agenda.changes.get(&(ChangeKind::Record, disk))
        {
            chunks.extend(
                others
                    .iter()
                    .take(limit - chunks.len())
                    .map(|chunk_no| chunk_no.0),
            );
            chunks.sort_unstable();
        }
        if change == ChangeKind::Promote {
            for chunk_no in chunks.iter().copied().map(ChunkNo) {
                let replicas = self.chunks[chunk_no].replicas.iter_mut();
                for replica in
                    replicas.filter(|replica| replica.disk == disk && replica.change == Some(change))
                {
                    replica.pending = true;
                }
                self.refresh(chunk_no);
            }
        }
        let state = &self.disks[usize::from(disk)];
        let (uuid, boot, power) = (state.uuid, state.boot, state.power);
        let change = match change {
            ChangeKind::Stale { no_space } => Change::MarkStale {
                disk: uuid,
                chunks,
                no_space,
            },
            ChangeKind::Missing => Change::Missing(uuid, chunks),
            ChangeKind::Rebuild => Change::StartRebuild { disk: uuid, chunks },
            ChangeKind::First | ChangeKind::Record | ChangeKind::Promote | ChangeKind::Renew => {
                Change::MarkInSync {
                    disk: uuid,
                    chunks,
                    boot,
                    power,
                }
            }
        };
        self.submit_proposal(change, out);
    }

    fn submit_proposal(&mut self, change: Change, out: &mut Vec<Effect>) {
        if matches!(change, Change::MarkStale { no_space: true, .. }) {
            self.prefer_sweeps();
        }
        let proposal = Proposal {
            generation: self.config.generation,
            config: self.config.config,
            change,
        };
        (self.proposed.pending, self.proposed.at) = (Some(proposal.clone()), self.now);
        out.push(Effect::Propose(proposal));
    }

    /// The proposal that a replica needs. `propose` decides whether the current phase allows it.
    pub(super) fn change_for(&self, chunk_no: ChunkNo, replica_no: usize) -> Option<ChangeKind> {
        let chunk = &self.chunks[chunk_no];
        let replica = &chunk.replicas[replica_no];
        if !replica.used || replica.pending || replica.refused {
            return None;
        }
        let disk = &self.disks[usize::from(replica.disk)];
        let trusted = chunk.readable();
        let no_space = replica.lost.elsewhere();
        match replica.state {
            _ if self.lacks_old_copy(chunk_no, replica_no) => Some(ChangeKind::Missing),
            ReplicaState::InSync if replica.lost != ReplicaFault::No => {
                (trusted != 0 && !chunk.awaits(replica)).then_some(ChangeKind::Stale { no_space })
            }
            ReplicaState::Rebuilding if replica.lost != ReplicaFault::No => {
                Some(ChangeKind::Stale { no_space })
            }
            ReplicaState::InSync if disk.sealed && replica.recorded != disk.boot => {
                if replica.recorded == BootId::default() && !chunk.ready {
                    let first = if chunk.pieces > 0 {
                        ChangeKind::First
                    } else {
                        ChangeKind::Record
                    };
                    return chunk.all_present().then_some(first);
                }
                (chunk.ready && chunk.unsettled == 0 && chunk.in_sync & chunk.lost == 0)
                    .then_some(ChangeKind::Renew)
            }
            ReplicaState::InSync => None,
            ReplicaState::Rebuilding => {
                let flushed = replica.flush_want.is_some_and(|want| disk.flushed_to >= want)
                    || planted::on(Bug::PromoteWithoutFlush);
                (chunk.is_complete(replica_no) && flushed).then_some(ChangeKind::Promote)
            }
            ReplicaState::Stale => {
                (disk.sealed && chunk.ready && trusted != 0 && self.now >= replica.not_before)
                    .then_some(ChangeKind::Rebuild)
            }
        }
    }

    /// Flushes a fully copied replica, which is a precondition of its promotion.
    pub(super) fn see_to_flush(&mut self, chunk_no: ChunkNo, replica_no: usize, out: &mut Vec<Effect>) {
        let chunk = &self.chunks[chunk_no];
        let replica = &chunk.replicas[replica_no];
        if !chunk.is_complete(replica_no) || replica.pending || replica.refused {
            return;
        }
        let disk_no = usize::from(replica.disk);
        let want = match replica.flush_want {
            Some(want) => want,
            None => {
                let want = self.flushes.seq();
                self.chunks[chunk_no].replicas[replica_no].flush_want = Some(want);
                self.flush_disk(disk_no, out);
                want
            }
        };
        if self.disks[disk_no].flushed_to < want {
            self.disks[disk_no].unflushed.insert(chunk_no);
        }
    }

    pub(in crate::mirror) fn outcome(&mut self, outcome: Outcome, out: &mut Vec<Effect>) {
        let Some(proposal) = self.proposed.pending.take() else {
            self.counts.odd += 1;
            return;
        };
        let (config, committed) = match outcome {
            Outcome::Committed(config) => (config, true),
            Outcome::Moved(config) => (config, false),
            // This owner itself has taken the next generation meanwhile.
            Outcome::Fenced if proposal.generation < self.config.generation => (self.config.clone(), false),
            Outcome::Fenced => return self.end(Phase::Fenced, out),
        };
        if config.generation > self.config.generation {
            return self.end(Phase::Fenced, out);
        }
        if config.config >= self.config.config {
            self.take_config(config, out);
        }
        let (uuid, chunks) = match &proposal.change {
            Change::Swept { .. } | Change::Columns(_) | Change::Lifted(_) => return,
            Change::MarkStale { disk, chunks, .. }
            | Change::Missing(disk, chunks)
            | Change::StartRebuild { disk, chunks }
            | Change::MarkInSync { disk, chunks, .. } => (*disk, chunks),
        };
        let disk = self.disks.place(uuid);
        for chunk_no in chunks.iter().copied().map(ChunkNo) {
            if chunk_no.to_usize() >= self.chunks.len() {
                continue;
            }
            if self.is_recorded(chunk_no, &proposal.change) {
                continue;
            }
            self.load(chunk_no);
            let chunk = &mut self.chunks[chunk_no];
            for replica in chunk
                .replicas
                .iter_mut()
                .filter(|replica| replica.used && replica.disk == disk)
            {
                replica.pending = false;
                let happened = match &proposal.change {
                    Change::MarkStale { .. } => replica.state == ReplicaState::Stale,
                    Change::Missing(..) => !replica.past.is_old,
                    Change::StartRebuild { .. } => replica.state != ReplicaState::Stale,
                    Change::Swept { .. } | Change::Columns(_) | Change::Lifted(_) => true,
                    Change::MarkInSync { boot, .. } => {
                        replica.state == ReplicaState::InSync && replica.recorded == *boot
                    }
                };
                // A refused change is retried after a delay.
                replica.refused |= committed && !happened;
                if replica.state == ReplicaState::Rebuilding && replica.lost == ReplicaFault::Disk {
                    // The replica was lost while its promotion was undecided, and was not promoted. The rebuild
                    // restarts when its disk returns.
                    (replica.lost, replica.clean) = (ReplicaFault::No, 0);
                }
                if replica.state == ReplicaState::Rebuilding {
                    replica.flush_want = None;
                }
            }
            self.refresh(chunk_no);
        }
        self.agenda.changed = true;
    }
}
