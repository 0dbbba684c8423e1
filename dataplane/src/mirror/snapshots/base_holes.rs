//! Finds the *holes* of a clone: the extents in which no base has data. Zeros hide nothing there, so they and their stripe can be freed.
//!
//! A *probe* descends through the bases as a read does, one extent at a time and outside of any lock. What the bases show never changes,
//! so the answer is kept. Damage counts as data. After a failure a coded clone asks again soon, and a mirrored one at its next sweep.

use std::collections::{BTreeSet, VecDeque};

use crate::code::{ColumnMask, Group, members};
use crate::config::ReplicaState;
use crate::ids::{BLOCKS_PER_EXTENT, BlockMask, ChunkKey, DiskUuid, EXTENTS_PER_REGION, REGIONS_PER_CHUNK};
use crate::memory::Arena;
use crate::mirror::parts::index::{ChunkNo, Number};
use crate::mirror::parts::requests::Purpose;
use crate::mirror::{Effect, Mirror, Phase};
use crate::replica::{ChunkRef, Reply, Request, Span, View};
use crate::stripe;

/// Most extents in each queue.
const URGENT_MAX: usize = 256;
const WAITING_MAX: usize = 1 << 20;
const FAILED_MAX: usize = 1 << 14;
/// The interval at which failed probes are repeated.
const RETRY_MS: u64 = 2_000;
/// A probe without a reply for so long lets the next one begin. Each has its own memory, to which a disk may still write.
const STUCK_MS: u64 = 800;
const PROBES_MAX: usize = 8;
/// If discards get no answer for so long, none waits during the pause. Otherwise an `fstrim` would wait again for each MiB.
const PATIENCE_MS: u64 = 4_000;
const PAUSE_MS: u64 = 30_000;

/// A chunk, and an extent of it.
type Extent = (ChunkNo, u16);

#[derive(Clone, Copy, Debug, Default)]
struct Probe {
    extent: Extent,
    /// A discard waits for it.
    is_urgent: bool,
    /// The index of the base, and its configuration when its replica was asked.
    base: usize,
    config: u32,
    /// The index of that replica.
    replica: usize,
    /// Set while the columns of the base are asked.
    poll: Option<Poll>,
    /// The number of outstanding requests. It is zero if the probe has ended.
    out: u8,
    sent_at: u64,
}

impl Probe {
    fn is_running(&self, now: u64) -> bool {
        self.out > 0 && now < self.sent_at + STUCK_MS
    }
}

/// What the columns of a group say about an extent.
#[derive(Clone, Copy, Debug)]
struct Poll {
    group: Group,
    /// The number of whole columns that have not answered, and of those that have answered without damage.
    silent: u32,
    intact: u32,
    /// The extents that take part in the stripe, according to any of them.
    filled: ColumnMask,
}

#[derive(Debug, Default)]
pub(in crate::mirror) struct BaseHoles {
    /// For each region of the nearest base, the extents with an answer, and the holes among them.
    found: Vec<(u16, u16)>,
    /// The extents that discards wait for. They go first.
    urgent: VecDeque<Extent>,
    /// Those of sweeps and visits, and those of them that wait for `retry_at`.
    waiting: BTreeSet<Extent>,
    failed: BTreeSet<Extent>,
    retry_at: u64,
    /// When discards stop waiting, unless an answer comes first.
    patience_ends: Option<u64>,
    probes: [Probe; PROBES_MAX],
    memory: Option<Arena>,
}

impl BaseHoles {
    /// Forgets the answers, because a salvage changes what a base shows.
    pub(super) fn forget(&mut self) {
        self.found.clear();
    }

    /// When a coded clone needs the next tick.
    pub(in crate::mirror) fn due(&self) -> u64 {
        if self.failed.is_empty() {
            u64::MAX
        } else {
            self.retry_at
        }
    }

    /// The index of a probe that may begin.
    fn vacancy(&self, now: u64) -> Option<usize> {
        let is_busy = self.probes.iter().any(|probe| probe.is_running(now));
        self.probes.iter().position(|probe| probe.out == 0 && !is_busy)
    }
}

/// The index of an extent's region in `found`, and its bit there.
fn locate((chunk_no, extent): Extent) -> (usize, u16) {
    let extent = usize::from(extent);
    (
        chunk_no.to_usize() * REGIONS_PER_CHUNK + extent / EXTENTS_PER_REGION,
        1 << (extent % EXTENTS_PER_REGION),
    )
}

impl Mirror {
    /// Whether a base lies beneath a chunk.
    pub(in crate::mirror) fn has_base_at(&self, chunk_no: ChunkNo) -> bool {
        self.config.history.has_base && self.bases.first().is_none_or(|base| chunk_no.0 < base.shown)
    }

    /// Whether an extent is a hole. `None` if that takes a probe.
    pub(in crate::mirror) fn is_hole(&self, extent: Extent) -> Option<bool> {
        if !self.has_base_at(extent.0) {
            return Some(true);
        }
        let (region, bit) = locate(extent);
        let &(known, holes) = self.base_holes.found.get(region)?;
        (known & bit != 0).then_some(holes & bit != 0)
    }

    /// Whether zeros in an extent may hide the data of a base. If it turns out that they do not, their region is looked at again.
    pub(super) fn may_hide_base(&mut self, extent: Extent, out: &mut Vec<Effect>) -> bool {
        self.probe_in_background(extent, out) != Some(true)
    }

    /// As [`Mirror::is_hole`], and queues the probe. If that finds a hole, the region is swept or visited again.
    pub(in crate::mirror) fn probe_in_background(
        &mut self,
        extent: Extent,
        out: &mut Vec<Effect>,
    ) -> Option<bool> {
        if self.is_hole(extent).is_none() && self.base_holes.waiting.len() < WAITING_MAX {
            self.base_holes.waiting.insert(extent);
            self.probe_next(out);
        }
        self.is_hole(extent)
    }

    /// Has an extent probed for a discard, in memory that a tick has provided. Returns whether the discard has to wait and ask again.
    pub(in crate::mirror) fn probe_for_discard(&mut self, extent: Extent, out: &mut Vec<Effect>) -> bool {
        if self.is_hole(extent).is_some() {
            return false;
        }
        let (holes, now) = (&mut self.base_holes, self.now);
        holes.patience_ends.take_if(|end| *end + PAUSE_MS <= now);
        if *holes.patience_ends.get_or_insert(now + PATIENCE_MS) <= now {
            return false;
        }
        let is_asked = |probe: &Probe| probe.extent == extent && probe.is_running(now);
        let has_room = holes.urgent.len() < holes.urgent.capacity().min(URGENT_MAX);
        if has_room && !holes.probes.iter().any(is_asked) && !holes.urgent.contains(&extent) {
            holes.urgent.push_back(extent);
            self.probe_urgent(out);
        }
        self.is_hole(extent).is_none()
    }

    /// The tick of a coded volume.
    pub(in crate::mirror) fn watch_probes(&mut self, out: &mut Vec<Effect>) {
        if !self.config.history.has_base {
            return;
        }
        self.prepare_probes();
        let holes = &mut self.base_holes;
        holes.urgent.reserve(URGENT_MAX - holes.urgent.len());
        if self.now >= holes.retry_at && holes.waiting.is_empty() {
            holes.retry_at = self.now + RETRY_MS;
            std::mem::swap(&mut holes.waiting, &mut holes.failed);
        }
        self.probe_next(out);
    }

    fn prepare_probes(&mut self) {
        let regions = self.bases.first().map_or(0, |base| base.shown as usize) * REGIONS_PER_CHUNK;
        let holes = &mut self.base_holes;
        if holes.found.len() != regions {
            holes.found = vec![(0, 0); regions];
        }
        if holes.memory.is_none() {
            holes.memory = Arena::new(PROBES_MAX * BLOCKS_PER_EXTENT).ok();
        }
    }

    fn probe_urgent(&mut self, out: &mut Vec<Effect>) {
        while let Some(n) = self.base_holes.vacancy(self.now)
            && let Some(extent) = self.base_holes.urgent.pop_front()
        {
            self.begin_probe(n, extent, true, out);
        }
    }

    fn probe_next(&mut self, out: &mut Vec<Effect>) {
        self.probe_urgent(out);
        while let Some(n) = self.base_holes.vacancy(self.now)
            && let Some(extent) = self.base_holes.waiting.pop_first()
        {
            self.prepare_probes();
            self.begin_probe(n, extent, false, out);
        }
        if !self.coding.is_on && self.base_holes.probes.iter().all(|probe| probe.out == 0) {
            self.base_holes.memory = None;
        }
    }

    fn begin_probe(&mut self, probe_no: usize, extent: Extent, is_urgent: bool, out: &mut Vec<Effect>) {
        self.base_holes.probes[probe_no] = Probe {
            extent,
            is_urgent,
            ..Probe::default()
        };
        if !self.has_base_at(extent.0) {
            // It was queued before the size of the base was known.
            return self.answer_probe(probe_no, true);
        }
        self.probe_replica(probe_no, 0, out);
    }

    /// Asks the first replica of a probe's base that can tell, from the index `from` on. One at which this extent hangs comes last.
    fn probe_replica(&mut self, probe_no: usize, from: usize, out: &mut Vec<Effect>) {
        let others = self.base_holes.probes;
        let probe = &mut self.base_holes.probes[probe_no];
        let (chunk_no, extent) = probe.extent;
        let Some(base) = self.bases.get(probe.base) else {
            return self.fail_probe(probe_no);
        };
        if base.salvage.is_some() {
            return self.answer_probe(probe_no, false);
        }
        let replicas = base.chunks.get(chunk_no.to_usize()).unwrap_or_default();
        let usable = (from..replicas.len()).filter(|&i| {
            let disk = &self.disks[usize::from(self.disks.known(replicas[i].disk))];
            replicas[i].state == ReplicaState::InSync && !replicas[i].lost && disk.sealed
        });
        let hangs = |&i: &usize| {
            others.iter().any(|other| {
                other.out > 0 && (other.extent, other.base, other.replica) == (probe.extent, probe.base, i)
            })
        };
        if let Some(i) = usable.min_by_key(hangs) {
            (probe.config, probe.replica, probe.poll) = (base.config, i, None);
            let key = ChunkKey {
                volume: base.id,
                layer: base.layer,
                chunk: chunk_no.0,
            };
            let (disk, incarnation) = (replicas[i].disk, replicas[i].incarnation);
            let span = Span {
                chunk: ChunkRef { key, incarnation },
                extent,
                first: 0,
                count: BLOCKS_PER_EXTENT as u8,
            };
            self.send_probe(probe_no, disk, span, out);
        }
        if self.base_holes.probes[probe_no].out == 0 {
            self.fail_probe(probe_no);
        }
    }

    /// Asks all whole columns for one block each, which tells their version of the stripe. Any one of them may be outdated.
    fn probe_columns(&mut self, probe_no: usize, group: Group, out: &mut Vec<Effect>) {
        let probe = self.base_holes.probes[probe_no];
        let (_, extent) = group.scheme.locate(probe.extent.0.to_u32(), probe.extent.1);
        let mut poll = Poll {
            group,
            silent: 0,
            intact: 0,
            filled: 0,
        };
        for column in members(group.scheme.mask()) {
            let (base, number) = (&self.bases[probe.base], group.first + column as u32);
            if let Some(&location) = base.columns.whole(number) {
                let span = Span {
                    chunk: location.chunk_ref(base.id, number),
                    extent,
                    first: column as u8,
                    count: 1,
                };
                poll.silent += 1;
                self.send_probe(probe_no, location.disk, span, out);
            }
        }
        self.follow_poll(probe_no, poll, out);
    }

    /// Sends a read of a probe, if that is possible.
    fn send_probe(&mut self, probe_no: usize, disk: DiskUuid, span: Span, out: &mut Vec<Effect>) {
        let (probe, disk_no) = (&mut self.base_holes.probes[probe_no], self.disks.known(disk));
        let is_wanted = self.phase == Phase::Serving || self.phase == Phase::Draining && probe.is_urgent;
        if let Some(memory) = &self.base_holes.memory
            && is_wanted
            && self.disks[usize::from(disk_no)].sealed
        {
            (probe.out, probe.sent_at) = (probe.out + 1, self.now);
            let request = Request::Read {
                span,
                raw: false,
                view: View::Base(self.bases[probe.base].epochs),
                data: memory.payload(probe_no * BLOCKS_PER_EXTENT + usize::from(span.first)),
            };
            let purpose = Purpose::Probe {
                probe: probe_no as u8,
            };
            self.send(disk_no, span.chunk.incarnation, purpose, request, out);
        }
    }

    pub(in crate::mirror) fn probe_reply(
        &mut self,
        probe_no: usize,
        reply: Option<Reply>,
        out: &mut Vec<Effect>,
    ) {
        self.base_holes.probes[probe_no].out -= 1;
        let probe = self.base_holes.probes[probe_no];
        if (self.bases.get(probe.base)).is_none_or(|base| base.config != probe.config) {
            // The base may have moved the data between its mirror and its columns.
            if probe.out == 0 {
                self.probe_replica(probe_no, 0, out);
            }
        } else if let Some(mut poll) = probe.poll {
            if let Some(Reply::Read {
                bad, stripe: version, ..
            }) = reply
            {
                poll.silent -= 1;
                poll.intact += u32::from(bad == 0);
                poll.filled |= stripe::filled(version);
            }
            self.follow_poll(probe_no, poll, out);
        } else if let Some(Reply::Read {
            holes, absent, bad, ..
        }) = reply
        {
            let columns = &self.bases[probe.base].columns;
            let group = columns
                .group(probe.extent.0.to_u32())
                .filter(|&group| !columns.is_new(group));
            match group {
                _ if holes & !bad != BlockMask::MAX => self.answer_probe(probe_no, false),
                _ if absent == 0 => self.answer_probe(probe_no, true),
                Some(group) => self.probe_columns(probe_no, group, out),
                None => self.probe_beneath(probe_no, out),
            }
        } else {
            self.probe_replica(probe_no, probe.replica + 1, out);
        }
        // After a failure the discards wait for the next tick.
        if probe.is_urgent && self.base_holes.urgent.is_empty() && self.is_hole(probe.extent).is_some() {
            self.retry_crowded();
        }
        self.probe_next(out);
    }

    /// Goes on once all requests to the columns have ended. Two of any k columns have a record of each stripe.
    fn follow_poll(&mut self, probe_no: usize, poll: Poll, out: &mut Vec<Effect>) {
        let (probe, scheme) = (&mut self.base_holes.probes[probe_no], poll.group.scheme);
        let (column, _) = scheme.locate(probe.extent.0.to_u32(), probe.extent.1);
        if probe.out > 0 {
            probe.poll = Some(poll);
        } else if poll.filled >> column & 1 != 0 || poll.intact + poll.silent < scheme.data() {
            self.answer_probe(probe_no, false);
        } else if poll.intact >= scheme.data() {
            self.probe_beneath(probe_no, out);
        } else {
            self.fail_probe(probe_no);
        }
    }

    /// Goes on with the next base.
    fn probe_beneath(&mut self, probe_no: usize, out: &mut Vec<Effect>) {
        let probe = &mut self.base_holes.probes[probe_no];
        probe.base += 1;
        if (self.bases.get(probe.base)).is_some_and(|base| probe.extent.0.to_u32() < base.shown) {
            self.probe_replica(probe_no, 0, out);
        } else {
            self.answer_probe(probe_no, true);
        }
    }

    fn answer_probe(&mut self, probe_no: usize, is_hole: bool) {
        let (
            Probe {
                extent, is_urgent, ..
            },
            now,
        ) = (self.base_holes.probes[probe_no], self.now);
        let (region, bit) = locate(extent);
        if let Some((known, holes)) = self.base_holes.found.get_mut(region) {
            *known |= bit;
            *holes |= if is_hole { bit } else { 0 };
        }
        self.base_holes.patience_ends.take_if(|end| now < *end);
        if is_hole && !is_urgent {
            let place = (extent.0, (region % REGIONS_PER_CHUNK) as u8);
            match self.config.code.columns.group(place.0.to_u32()) {
                Some(_) => self.tidy_soon(place),
                None => self.sweep_soon(place),
            }
        }
    }

    fn fail_probe(&mut self, probe_no: usize) {
        let holes = &mut self.base_holes;
        if self.coding.is_on && !holes.probes[probe_no].is_urgent && holes.failed.len() < FAILED_MAX {
            holes.failed.insert(holes.probes[probe_no].extent);
        }
    }
}
