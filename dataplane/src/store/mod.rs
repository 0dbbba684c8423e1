//! One disk: format, journal, recovery and the replica's obligations of [`crate::replica`].
//!
//! The store is a deterministic state machine without I/O, clock, randomness or hash order. It takes requests,
//! completions and ticks, and emits effects. It touches only the data of carried writes; checksums arrive with
//! writes and read completions.
//! `docs/formats/disk.md` specifies the format. The path of a write: [`submit`](Store::submit) in `admit.rs` ->
//! `write.rs` -> `journal.rs` -> `complete.rs`.
//!
//! Invariants:
//! * A write is answered when its data, in its slot or in the journal, and every journal block up to its own have been
//!   written.
//! * A slot is reused only when its data is zero and its freeing is journaled, both durably.
//! * A region is written only while its dirty mark is durable.
//! * A record page is written to its place only after the journal entries for it are durable; journal blocks are
//!   overwritten only after the pages or the log have them durably, and were read back.
//! * After the first failed write or flush, the store executes no more requests in this boot.
//! * Space in a thin file is allocated before it is written. If an allocation finds no space, the write is refused and the
//!   disk stays in service.
//!
//! Deliberately absent: retrying a failed write, reading ahead, any policy of replication.

mod admit;
mod background;
mod cache;
mod carry;
mod changed;
pub mod check;
mod checkpoint;
mod chunks;
pub mod codec;
mod coded;
mod commit;
mod complete;
mod digest;
mod direct;
pub mod entries;
mod epochs;
mod findings;
mod first_writes;
mod flush;
pub mod format;
mod free;
pub mod fuzz;
mod install;
mod journal;
pub mod layout;
mod ledger;
mod links;
mod load;
mod log;
pub mod loss_mark;
mod marks;
mod merge;
mod min_seal;
mod op_id;
pub mod open;
mod ops;
mod overlay;
mod position;
mod quarantine;
mod raise;
mod read;
mod read_early;
mod read_view;
mod recent;
mod replay;
mod reserve;
mod retry;
mod scan;
mod seal;
mod settle;
mod slots;
mod standing;
mod stats;
mod summary;
mod tables;
#[cfg(test)]
mod tests;
mod thin;
mod usage;
mod window;
mod write;

use std::collections::VecDeque;

use background::Background;
use cache::Cache;
use carry::Carry;
pub use check::{CheckReport, Finding, Verdict, check};
use checkpoint::Checkpoint;
use codec::{ChunkState, Seed};
pub use direct::{Located, ReadTarget};
pub(crate) use entries::RECORDS_PER_JOURNAL_BLOCK;
use first_writes::FirstWrites;
use flush::Flusher;
pub use format::{FormatError, FormatOptions};
use journal::Journal;
use layout::Layout;
use log::Log;
use loss_mark::Marker;
pub use min_seal::{MinSeal, MinSeals};
use op_id::OpId;
pub use open::{OpenError, OpenOptions, OpenReport};
use ops::Ops;
pub use position::Position;
use raise::Raise;
pub(crate) use reserve::Reserve;
use standing::Standings;
use stats::Counters;
pub use stats::StoreStats;
use tables::Tables;
use thin::Thin;
pub use usage::{EpochUsage, Portion};
use window::Windows;

use crate::disk::{Completion, Io, Token};
use crate::ids::{BLOCK, BootId, DiskUuid, PowerId};
use crate::memory::{Arena, prefetch};
use crate::replica::{Header, Reply, Request, Status};

/// Identifies a request to its submitter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tag(pub u64);

/// Why a disk has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// A flush failed: what was written since the last one may be lost.
    #[error("a flush failed")]
    Flush,
    /// A journal block could not be written.
    #[error("a journal block could not be written")]
    Journal,
    /// Data could not be written.
    #[error("data could not be written")]
    Data,
    /// Records or tables could not be written.
    #[error("records or tables could not be written")]
    Metadata,
    /// Records could not be read, or their checksums are wrong.
    #[error("records could not be read")]
    MetadataRead,
    /// A checkpoint read back different data than it wrote.
    #[error("a checkpoint read back something else than it wrote")]
    ReadBack,
    /// The device is gone.
    #[error("the device is gone")]
    Gone,
    /// An operator or the control state took the disk out of service.
    #[error("taken out of service")]
    Removed,
}

/// An action or event that the store hands to its caller.
#[derive(Debug)]
pub enum Effect {
    /// Do an I/O and answer with [`Store::completed`].
    Io {
        /// To be returned with the completion.
        token: Token,
        /// The I/O.
        io: Io,
    },
    /// A request has ended.
    Reply {
        /// As given to [`Store::submit`].
        tag: Tag,
        /// The answer.
        reply: Reply,
    },
    /// Completed writes may be lost, so a later boot must not be trusted to have them. Emitted at most once, when the
    /// disk fails or afterwards.
    Forgot,
    /// The disk has failed. Emitted once; requests are answered with [`Status::DiskFailed`] from now on.
    Failed(Failure),
    /// The disk is closed and nothing is in flight. This is the last effect.
    Closed,
}

/// One open disk. Each field has its invariants and methods in the file of its type.
#[derive(Debug)]
pub struct Store {
    seed: Seed,
    layout: Layout,
    boot: BootId,
    power: PowerId,
    /// Memory for the store's own I/O: cache frames, then the buffers for journal, checkpoint, loss mark, superblock and
    /// carried writes.
    arena: Arena,

    // Contents of the disk.
    tables: Tables,
    windows: Windows,
    /// The slots whose records were damaged. The last is reused first: its damage is older, and probably repaired.
    quarantined: Vec<u32>,
    cache: Cache,
    /// Only for a thin file.
    thin: Option<Thin>,
    /// See [`Store::spare_room`].
    spares_room: bool,

    // Durability.
    journal: Journal,
    carry: Carry,
    /// Only from format 3 on, and if there was room for it.
    log: Option<Log>,
    flusher: Flusher,
    checkpoint: Checkpoint,
    raise: Raise,
    first_writes: FirstWrites,

    // Request handling.
    ops: Ops,
    /// Requests that wait for a free operation. The backlog has no limit of its own, because an owner treats a refusal
    /// as data loss. The senders bound it: a volume has at most `Limits::ops` operations of `mirror::WINDOW` pieces in
    /// flight, and a link at most `wire::server::CREDITS` requests.
    backlog: VecDeque<(Tag, Header, Request)>,
    standings: Standings,
    min_seals: MinSeals,
    /// The records of each coded volume, as [`Reply::Room`] has them.
    records: std::collections::BTreeMap<crate::ids::VolumeId, [u32; 3]>,
    /// All guards are durable once the journal is, up to this sequence.
    guard_need: u64,
    background: Background,

    failed: Option<Failure>,
    closing: bool,
    marker: Marker,
    counters: Counters,
}

/// The kind of I/O that a token identifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Data = 1,
    Verify,
    Page,
    Journal,
    Flush,
    PageWrite,
    PageVerify,
    Table,
    Window,
    LossMark,
    LossMarkFlush,
    Probe,
    Allocate,
    Raise,
    Direct,
    Early,
}

#[inline]
fn token(kind: Kind, extent: u8, first: u8, count: u8, index: u32) -> Token {
    let high =
        u64::from(kind as u8) << 24 | u64::from(extent) << 16 | u64::from(first) << 8 | u64::from(count);
    Token(high << 32 | u64::from(index))
}

impl Store {
    /// The disk's UUID.
    pub fn uuid(&self) -> DiskUuid {
        DiskUuid(self.layout.superblock.uuid)
    }

    /// The id of the current boot.
    pub fn boot(&self) -> BootId {
        self.boot
    }

    /// The disk's power cycle, in which it has lost no completed write. It equals the machine's power cycle, unless the
    /// disk lost writes during that cycle.
    pub fn power(&self) -> PowerId {
        self.power
    }

    /// The memory of the store's own I/O, to be registered with a device.
    pub fn memory(&self) -> (*mut u8, usize) {
        self.arena.span()
    }

    /// Whether all requests are answered and no I/O is in flight.
    pub fn idle(&self) -> bool {
        self.is_idle_but(0)
    }

    /// Whether the store has anything to do but to hold carried writes until the next flush.
    pub fn is_busy(&self) -> bool {
        !self.is_idle_but(self.carry.resting())
    }

    fn is_idle_but(&self, ops: usize) -> bool {
        let quiet = self.ops.in_flight() <= ops
            && self.backlog.is_empty()
            && !self.journal.is_writing()
            && !self.flusher.is_flushing()
            && !self.cache.is_loading()
            && !self.windows.is_zeroing()
            && !self.raise.is_writing()
            && !self.thin.as_ref().is_some_and(Thin::is_allocating);
        if self.failed.is_some() {
            return quiet && !self.checkpoint.io_in_flight() && self.marker.is_idle();
        }
        quiet && !self.journal.pending() && self.checkpoint.idle()
    }

    /// The replicas held, without the ledger and those that are being dropped.
    pub fn chunks(&self) -> impl Iterator<Item = crate::replica::ChunkRef> {
        let live = |chunk: &&tables::Chunk| chunk.entry.state == ChunkState::Live;
        self.tables
            .in_use()
            .iter()
            .filter(live)
            .map(|chunk| chunk.entry.chunk)
            .filter(|chunk| chunk.key.volume != crate::ledger::VOLUME)
    }

    /// How many extents each replica takes.
    pub fn extents(&self) -> impl Iterator<Item = (crate::replica::ChunkRef, u32)> {
        let live = |chunk: &&tables::Chunk| chunk.entry.state == ChunkState::Live;
        let chunks = self.tables.in_use().iter().filter(live);
        chunks.map(|chunk| (chunk.entry.chunk, chunk.entry.extents))
    }

    /// Takes the disk out of service as if it had failed. Requests in flight are answered when their last I/O
    /// completes. No further requests are executed.
    pub fn remove(&mut self, out: &mut Vec<Effect>) {
        self.fail(Failure::Removed, out);
    }

    /// Prefetches the record of an extent for a request that is about to arrive.
    #[inline]
    pub fn prefetch_hint(&self, chunk: &crate::replica::ChunkRef, extent: u16) {
        let slot = self.tables.chunk(chunk.key).map_or(tables::ABSENT, |place| {
            self.tables.chunks[place as usize].slot(extent)
        });
        if slot == tables::ABSENT {
            return;
        }
        let slot = slot & !tables::EMPTY;
        if let Some(frame) = self.cache.peek(slot / codec::RECORDS_PER_PAGE as u32) {
            let at = slot as usize % codec::RECORDS_PER_PAGE * codec::RECORD;
            // Use a raw pointer, not a reference: the device writes to the frame while it is loading.
            let record = self.arena.span().0.wrapping_add(frame as usize * BLOCK + at);
            prefetch::<false>(record);
            prefetch::<false>(record.wrapping_add(codec::RECORD - 1));
        }
    }

    /// Starts an operation, or resumes it after a wait.
    #[inline(always)]
    fn advance(&mut self, id: OpId, out: &mut Vec<Effect>) {
        match self.ops[id].request {
            Some(Request::Write { .. }) => self.begin_write(id, out),
            Some(Request::Read { .. }) => self.begin_read(id, out),
            _ => self.advance_rare(id, out),
        }
    }

    #[inline(never)]
    fn advance_rare(&mut self, id: OpId, out: &mut Vec<Effect>) {
        // Match in place to avoid copying the large request. Each step extracts the fields that it needs.
        match self.ops[id].request {
            None => self.advance_free(id, out),
            Some(Request::Write { .. } | Request::Read { .. }) => unreachable!("`advance` begins it"),
            Some(Request::Zero { .. }) => self.begin_zero(id, out),
            Some(Request::Flush) => self.begin_flush(id),
            Some(Request::Confirm) => self.end(id, Reply::Done, out),
            Some(Request::Digest { .. }) => self.go_on_digest(id, out),
            Some(Request::Install { .. }) if self.ops[id].reclaim == ops::Reclaim::Running => {
                self.journal_reclaiming(id, out)
            }
            Some(Request::Install { .. }) => self.begin_install(id, out),
            Some(Request::Settle { .. }) => self.begin_settle(id, out),
            Some(Request::GiveUp { .. }) => self.begin_give_up(id, out),
            Some(Request::Map(_)) => self.answer_map(id, out),
            Some(Request::Summary { chunk, first }) => self.go_on_summary(id, &chunk, first, out),
            Some(Request::Guard { chunk, config }) => self.begin_guard(id, &chunk, config, out),
            Some(Request::Merge { .. }) => self.begin_merge(id, out),
            Some(Request::Room | Request::Space) => self.answer_room(id, out),
            Some(Request::Seal | Request::Stamp) => self.begin_seal(id, out),
            Some(Request::CreateChunk(_) | Request::CreateInDoubt(_)) => self.begin_create(id, out),
            Some(Request::DropChunk(_)) => self.begin_drop(id, out),
        }
    }

    /// Ends an operation with its answer.
    #[inline]
    fn end(&mut self, id: OpId, reply: Reply, out: &mut Vec<Effect>) {
        let op = &mut self.ops[id];
        if op.request.is_some() && op.step != ops::Step::Carried {
            out.push(Effect::Reply {
                tag: Tag(op.tag),
                reply,
            });
        }
        if op.writing {
            op.writing = false;
            let chunk = &mut self.tables.chunks[op.place as usize];
            chunk.writers -= 1;
            chunk.written_ms = self.background.now_ms();
        }
        self.ops.leave(id);
        self.ops.tell_seals(id);
        self.ops.give(id);
    }

    #[cold]
    fn refuse(&mut self, id: OpId, status: Status, out: &mut Vec<Effect>) {
        self.counters.refused += 1;
        self.end(id, Reply::Refused(status), out);
    }

    /// Continues every operation that is ready, and admits requests of the backlog.
    #[inline]
    fn pump(&mut self, out: &mut Vec<Effect>) {
        if self.ops.has_ready() || !self.backlog.is_empty() {
            self.resume(out);
        }
    }

    #[inline(never)]
    fn resume(&mut self, out: &mut Vec<Effect>) {
        loop {
            if let Some(id) = self.ops.next_ready() {
                self.advance(id, out);
            } else if let Some((tag, header, request)) = self.backlog.pop_front() {
                // Dequeue before admitting. If the request fails the disk, `fail` answers the whole backlog and would
                // answer this request twice.
                if !self.admit(tag, &header, &request, out) {
                    self.backlog.push_front((tag, header, request));
                    break;
                }
            } else {
                break;
            }
            if self.failed.is_some() {
                break;
            }
        }
    }

    /// Writes the open journal batch unless enough blocks are in flight, and sends a flush if one is needed. Call this
    /// after every round of other calls, so that the requests of a round share a journal block.
    #[inline]
    pub fn flush_batch(&mut self, out: &mut Vec<Effect>) {
        while self.failed.is_none() {
            if !self.closing {
                self.go_on_freeing(out);
                if self.failed.is_some() {
                    return;
                }
            }
            self.pace_checkpoint(out);
            if self.journal.should_close() {
                self.close_batch(out);
            }
            if !self.send_flush(out) {
                return self.pump_close(out);
            }
            self.pump(out);
        }
    }

    /// Whether the chunk table entry at `place` is still the live replica `chunk`.
    #[inline]
    fn alive(&self, place: u32, chunk: &crate::replica::ChunkRef) -> bool {
        let entry = &self.tables.chunks[place as usize].entry;
        entry.state == ChunkState::Live && entry.chunk == *chunk
    }

    /// Marks the disk as failed, answers all requests, and stops executing new ones.
    #[cold]
    fn fail(&mut self, reason: Failure, out: &mut Vec<Effect>) {
        if self.failed.is_some() {
            return;
        }
        self.failed = Some(reason);
        if reason == Failure::ReadBack {
            self.mark_loss(out);
        }
        self.probe(out);
        out.push(Effect::Failed(reason));
        self.ops.forget_waiting();
        self.journal.forget_waiting();
        self.flusher.forget_waiting();
        self.cache.forget_waiting();
        self.forget_raise();
        self.thin.iter_mut().for_each(Thin::forget_waiting);
        // The device may use the memory of a request until its I/O has ended: such requests are answered then.
        for id in Ops::ids() {
            if self.ops.is_used(id) && self.ops[id].ios == 0 {
                self.end(id, Reply::Refused(Status::DiskFailed), out);
                self.ops.forget_waiting();
            }
        }
        while let Some((tag, ..)) = self.backlog.pop_front() {
            out.push(refused(tag, Status::DiskFailed));
        }
    }

    /// Handles an I/O completion.
    #[inline]
    pub fn completed(&mut self, completion: &Completion, out: &mut Vec<Effect>) {
        self.complete(completion, out);
        if self.failed.is_none() {
            self.pump(out);
        }
    }
}

fn refused(tag: Tag, status: Status) -> Effect {
    Effect::Reply {
        tag,
        reply: Reply::Refused(status),
    }
}
