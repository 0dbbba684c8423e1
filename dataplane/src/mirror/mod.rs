//! Replication of one volume, run by its owner: a state machine that takes calls and replies and emits effects.
//! `docs/glossary.md` defines the terms.
//!
//! Guarantees:
//! * A write is acknowledged when every required replica has it. If a required replica is lost, writes that need it
//!   wait for the commit that removes it.
//! * Operations on a block are serial.
//! * Before the first I/O to a region its in-sync replicas are equal.
//! * A replica is promoted only when it is equal, flushed, and has had every write since.
//!
//! `parts` has the tables and queues of which [`Mirror`] consists. They know nothing of it. The other folders add methods to
//! `Mirror`, and import nothing from each other:
//! * `io`: the path of an operation.
//! * `disks`: seals, requests, flushes and stamps.
//! * `chunks`: the attach, which replicas are trusted, and the control state.
//! * `resync`: makes the replicas of a region equal.
//! * `snapshots`: cuts, sweeps and the bases of a clone.
//! * `coding`: the stripes beneath a coded volume.
//!
//! `status` reports the state, and `rest` tells when no tick is needed.
//!
//! Bounds: `Limits::ops` operations, [`WINDOW`] pieces for each, a request per piece and replica, `Limits::sync` or allowed
//! resyncs with 1 MiB of private memory each, and `Limits::edges` unaligned pieces. Resyncs and edge buffers that are only
//! kept for requests stuck at abandoned disks do not count towards these limits. Tables grow up to their bound and
//! never shrink.
//!
//! Deliberately absent: clocks, threads, randomness, hashing with a random order, network, knowledge of local
//! and remote.

mod chunks;
mod coding;
mod disks;
mod io;
mod parts;
mod rest;
mod resync;
mod snapshots;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use chunks::attach::Attachment;
use chunks::propose::Proposed;
use disks::stamps::Stamping;
use io::read::Reads;
use parts::agenda::Agenda;
use parts::chunk_table::Chunks;
use parts::conflicts::Conflicts;
#[cfg(test)]
pub(crate) use parts::deadline;
use parts::disk::Disks;
use parts::edge_memory::EdgeMemory;
use parts::flushes::Flushes;
use parts::index::{ChunkNo, PieceId, ResyncId, Table};
pub use parts::limits::{Limits, SHORT_OF_SPACE, WINDOW};
use parts::piece::{Op, Ops, Piece};
use parts::requests::{Pending, Purpose, Requests};
use parts::resync::{Resync, Unreadable};
use parts::schedule::Compares;
use parts::slab::Slab;
use parts::sweep_queue::SweepQueue;
use parts::sync_queue::SyncQueue;
use parts::tally::{Counts, Tally};
use parts::timeouts::Timeouts;
pub use parts::types::{
    Allowance, Backlog, BlockPlace, Chore, ChoreStatus, CodingStatus, Correction, Damage, DirectFlight,
    DirectRead, Divergence, Effect, HashPass, MirrorStatus, OpError, OpId, OpKind, Phase, RESYNCS_USUAL,
    RequestId, Verification, VolumeDisk, Wait,
};
use parts::versions::Versions;
use parts::write_order::WriteOrder;
use resync::catch_up::Chores;
use resync::{Passes, Unsettled};
use snapshots::base_holes::BaseHoles;
use snapshots::cut::Cuts;
use snapshots::room::Crowding;
use snapshots::young_zeros::YoungZeros;

use crate::config::{Base, Outcome, VolumeConfig};
use crate::ids::{ChunkKey, DiskUuid, Version};
use crate::placement::Placement;
use crate::replica::{ChunkRef, Header, Reply, View};

/// The replication state machine of one volume.
#[derive(Debug)]
pub struct Mirror {
    config: VolumeConfig,
    limits: Limits,
    phase: Phase,
    now: u64,
    attachment: Attachment,
    disks: Disks,
    chunks: Chunks,
    agenda: Agenda,
    /// Sums over all chunks.
    tally: Tally<u64>,
    ops: Ops,
    pieces: Slab<PieceId, Piece>,
    requests: Requests,
    conflicts: Conflicts,
    writes: WriteOrder,
    versions: Versions,
    timeouts: Timeouts,
    reads: Reads,
    flushes: Flushes,
    edges: EdgeMemory,
    stamping: Stamping,
    // Resync.
    resyncs: Table<ResyncId, Resync>,
    sync_queue: SyncQueue,
    /// Regions that cannot be copied, because no in-sync replica can read a block at the moment.
    unreadable: BTreeMap<(ChunkNo, u8), Unreadable>,
    unsettled: Unsettled,
    compares: Compares,
    passes: Passes,
    chores: Chores,
    // Snapshots.
    cuts: Cuts,
    /// The epoch of new writes, and the records that reads see. Both follow from the history and the cuts.
    epoch: Version,
    view: View,
    /// The bases of a clone, nearest first; empty until the driver supplies them.
    bases: Vec<Base>,
    base_holes: BaseHoles,
    sweeps: SweepQueue,
    young_zeros: YoungZeros,
    crowding: Crowding,
    coding: coding::Coding,
    // Control.
    proposed: Proposed,
    retry_at: u64,
    counts: Counts,
}

impl Mirror {
    /// Creates a mirror for the volume as committed. It does nothing before [`Mirror::attach`].
    pub fn new(config: VolumeConfig, limits: Limits) -> Self {
        let limits = Limits {
            sync: limits.sync.clamp(1, 64),
            edges: limits.edges.max(1),
            prepare: limits.prepare.max(1),
            ..limits
        };
        let mut mirror = Mirror {
            config: VolumeConfig {
                chunks: Placement::default(),
                code: crate::config::Code::default(),
                ..config.clone()
            },
            limits,
            phase: Phase::New,
            now: 0,
            attachment: Attachment::default(),
            disks: Disks::default(),
            chunks: Chunks::default(),
            agenda: Agenda::default(),
            tally: Tally::default(),
            ops: Ops::default(),
            pieces: Slab::default(),
            requests: Requests::default(),
            conflicts: Conflicts::default(),
            writes: WriteOrder::default(),
            versions: Versions::new(config.generation),
            timeouts: Timeouts::default(),
            reads: Reads::default(),
            flushes: Flushes::default(),
            edges: EdgeMemory::default(),
            stamping: Stamping::default(),
            resyncs: Table::default(),
            sync_queue: SyncQueue::new(limits.sync),
            unreadable: BTreeMap::new(),
            unsettled: Unsettled::default(),
            compares: Compares::new(limits.compare_ms != 0),
            passes: Passes::default(),
            chores: Chores::new(config.id, &limits),
            cuts: Cuts::default(),
            epoch: Version::ZERO,
            view: View::All,
            bases: Vec::new(),
            base_holes: BaseHoles::default(),
            sweeps: SweepQueue::default(),
            young_zeros: YoungZeros::default(),
            crowding: Crowding::default(),
            coding: coding::Coding::default(),
            proposed: Proposed::default(),
            retry_at: 0,
            counts: Counts::default(),
        };
        mirror.take_config(config, &mut Vec::new());
        mirror
    }

    /// The committed configuration that the mirror follows.
    pub fn config(&self) -> &VolumeConfig {
        &self.config
    }

    /// The current lifecycle phase.
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// Whether no operation and no request is in flight. If so, no disk uses memory of the mirror or of its operations,
    /// and no more replies will arrive.
    pub fn is_quiet(&self) -> bool {
        self.ops.live() == 0 && self.requests.is_empty()
    }

    /// The number of requests to a disk that were given to the driver and are not answered.
    pub fn outstanding(&self, disk: DiskUuid) -> u32 {
        let mut disks = self.disks.iter();
        disks.find(|known| known.uuid == disk).map_or(0, |disk| disk.out)
    }

    /// The uuid of a disk. The table of disks only grows; [`Mirror::disks`] lists it.
    pub fn disk(&self, index: VolumeDisk) -> DiskUuid {
        self.disks[usize::from(index.0)].uuid
    }

    /// The disks of the table, in order of their index.
    pub fn disks(&self) -> impl Iterator<Item = DiskUuid> {
        self.disks.iter().map(|disk| disk.uuid)
    }

    /// Attaches the volume: seals every disk, then starts serving. Regions that may differ are compared before their
    /// first I/O. Operations may be submitted at once.
    pub fn attach(&mut self, out: &mut Vec<Effect>) {
        assert_eq!(self.phase, Phase::New, "a mirror is attached once");
        self.phase = Phase::Attaching;
        self.attachment.started = self.now;
        for disk_no in 0..self.disks.len() {
            self.seal(disk_no, out);
        }
        self.agenda.changed = true;
        self.pump(out);
    }

    /// Handles the outcome of the pending proposal.
    pub fn decided(&mut self, outcome: Outcome, out: &mut Vec<Effect>) {
        self.outcome(outcome, out);
        self.pump(out);
    }

    /// Applies a configuration that this owner did not propose: the volume was resized, a replica moved, or the number
    /// of copies changed.
    ///
    /// A configuration older than the present one is ignored.
    pub fn reconfigured(&mut self, config: VolumeConfig, out: &mut Vec<Effect>) {
        if config.generation != self.config.generation {
            if config.generation > self.config.generation {
                self.end(Phase::Fenced, out);
            }
            return;
        }
        if config.config > self.config.config {
            self.take_config(config, out);
            self.pump(out);
        } else if crate::planted::on(crate::planted::Bug::OlderHistoryObeyed) {
            self.config.history = config.history;
            self.follow_history();
        }
    }

    /// Handles the reply to a request. Replies to unknown requests are counted and ignored.
    pub fn replied(&mut self, id: RequestId, reply: Reply, out: &mut Vec<Effect>) {
        self.answer(id, reply, out);
        self.pump(out);
    }

    /// Advances the time, in milliseconds of the caller's clock. Call this about every 100 ms, unless
    /// [`Mirror::rests_until`] allows a pause; more calls do no harm.
    pub fn tick(&mut self, now_ms: u64, out: &mut Vec<Effect>) {
        if now_ms.saturating_sub(self.now) > self.limits.silent_ms / 2 {
            self.restart_timeouts(now_ms);
        }
        self.now = self.now.max(now_ms);
        self.sync_queue.is_blocked = false;
        self.watch_disks(out);
        self.watch_flush(out);
        self.watch_ops(out);
        self.abandon_overtaken(out);
        self.watch_door();
        self.tick_coding(out);
        self.retry_bases(out);
        self.retry_crowded();
        self.sweep_aged_zeros();
        if self.now >= self.retry_at {
            self.retry_at = self.now + 1_000;
            self.retry();
            self.versions.asked = false;
            self.watch_versions(out);
        }
        self.watch_chunks();
        self.prepare_some(self.limits.prepare);
        self.unload_some();
        self.pace_compares();
        self.tick_deadlines();
        self.begin_scrub();
        self.pump(out);
    }

    /// Caps the timeout of operations at ten seconds. The driver sets this while it waits for all operations to end.
    pub fn shorten_timeouts(&mut self, short_timeouts: bool) {
        self.timeouts.short = short_timeouts;
    }

    /// Tells whether the driver repeats the operations that end with [`OpError::NoSpace`] or [`OpError::TimedOut`] until they
    /// succeed. Those that lack room or replicas then end early, so that they do not hold the driver's memory.
    #[inline]
    pub fn set_patient(&mut self, is_patient: bool) {
        self.timeouts.is_patient = is_patient;
    }

    /// Makes the attach wait only a tenth as long for missing replicas.
    pub fn hurry(&mut self) {
        self.limits.attach_wait_ms /= 10;
    }

    /// Detaches the volume: finishes the operations in flight, flushes the disks, then emits [`Effect::Detached`]. A
    /// hung disk may use memory even after that, until [`Mirror::is_quiet`].
    pub fn detach(&mut self, out: &mut Vec<Effect>) {
        match self.phase {
            Phase::New => {
                self.phase = Phase::Detached;
                out.push(Effect::Detached);
            }
            Phase::Attaching | Phase::Serving => {
                let attached = self.phase == Phase::Serving;
                self.phase = Phase::Draining;
                self.stop_renewing();
                if !attached {
                    self.cancel_all(out);
                    self.decide_now();
                }
                self.begin_round(out);
                self.pump(out);
            }
            Phase::Draining | Phase::Detached | Phase::Fenced | Phase::Failed => {}
        }
    }

    /// Runs all pending work until no more progress is possible.
    fn pump(&mut self, out: &mut Vec<Effect>) {
        self.run_pieces(out);
        if self.has_chores() {
            self.do_chores(out);
        }
        #[cfg(debug_assertions)]
        self.audit();
        if self.phase == Phase::Draining {
            self.drain(out);
        }
    }

    #[inline(always)]
    fn run_pieces(&mut self, out: &mut Vec<Effect>) {
        while let Some(piece_id) = self.conflicts.next_runnable() {
            self.run(piece_id, out);
        }
    }

    /// Whether any step of [`Mirror::do_chores`] has work. After most requests none has.
    #[inline]
    fn has_chores(&self) -> bool {
        self.has_due()
            || self.agenda.changed
            || self.sync_idle_work()
            || self.has_proposal()
            || self.cuts.is_awaited()
            || self.versions.quiescing
            || !self.versions.held.is_empty()
    }

    #[inline(never)]
    fn do_chores(&mut self, out: &mut Vec<Effect>) {
        loop {
            self.run_pieces(out);
            self.attend(out);
            if self.agenda.changed {
                self.agenda.changed = false;
                self.recheck_all(out);
                continue;
            }
            if self.sync_idle_work() {
                self.start_resyncs(out);
            }
            self.attend(out);
            self.propose(out);
            if self.cuts.is_awaited() {
                self.advance_cuts(out);
            }
            if self.versions.quiescing {
                self.switch_generation(out);
            } else if !self.versions.held.is_empty() {
                self.let_through(out);
            }
            let due = self.is_active() && self.has_due();
            if !self.conflicts.has_runnable() && !self.agenda.changed && !due {
                break;
            }
        }
    }

    /// Completes the detach once all requests are answered, except those to lost disks: see [`Mirror::is_quiet`].
    #[cold]
    fn drain(&mut self, out: &mut Vec<Effect>) {
        if self.ops.iter().any(Op::waits)
            || self.resyncs.iter().any(Resync::works)
            || self.proposed.pending.is_some()
        {
            return;
        }
        let waiting = self
            .disks
            .iter()
            .any(|disk| disk.counted > 0 && disk.last_write > disk.flushed_to);
        if waiting {
            // Only reachable disks can be flushed. The next owner proposes to mark the replicas on the others stale.
            let mut sent = false;
            for disk_no in 0..self.disks.len() {
                if self.disks[disk_no].sealed {
                    sent |= self.flush_disk(disk_no, out);
                }
            }
            if sent {
                return;
            }
        }
        let is_awaited = |pending: &Pending| {
            self.disks[usize::from(pending.disk)].sealed && !matches!(pending.purpose, Purpose::Probe { .. })
        };
        let awaited = self.requests.iter().any(is_awaited);
        if !awaited && !self.tell_stable(out) {
            self.phase = Phase::Detached;
            out.push(Effect::Detached);
        }
    }

    /// Stops the mirror at once and fails every operation.
    fn end(&mut self, phase: Phase, out: &mut Vec<Effect>) {
        if matches!(self.phase, Phase::Fenced | Phase::Failed | Phase::Detached) {
            return;
        }
        self.phase = phase;
        out.push(if phase == Phase::Fenced {
            Effect::Fenced
        } else {
            Effect::Failed
        });
        self.cancel_all(out);
        self.versions.quiescing = false;
        self.drop_held(None, out);
        self.pump(out);
    }

    fn header(&self) -> Header {
        Header {
            volume: self.config.id,
            generation: self.versions.generation(),
            stable: self.flushes.stable(),
        }
    }

    fn next_version(&mut self, out: &mut Vec<Effect>) -> Version {
        let version = self.versions.next();
        self.watch_versions(out);
        version
    }

    /// The reference by which requests address a replica of a chunk.
    pub(super) fn chunk_ref(&self, chunk_no: ChunkNo, replica: u8) -> ChunkRef {
        ChunkRef {
            key: ChunkKey {
                volume: self.config.id,
                layer: self.config.head,
                chunk: chunk_no.0,
            },
            incarnation: self.chunks[chunk_no].replicas[usize::from(replica)].incarnation,
        }
    }
}
