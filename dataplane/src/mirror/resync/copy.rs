//! Copies an extent as planned (`plan`): the data is read into the memory of the resync, checked against the
//! digests, and installed.

use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, EXTENTS_PER_REGION, Version};
use crate::mirror::parts::index::ResyncId;
use crate::mirror::parts::plan::Source;
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::resync::Work;
use crate::mirror::{Chore, Effect, Mirror};
use crate::replica::{Request, Span, View, is_scattered};

/// A resync that copies gently sends all that is left after this time, since it locks its region and its disks are slow.
const GENTLE_MS: u64 = 100;

impl Mirror {
    /// Has rebuilds copy one extent at a time, instead of a region. On a link or a fast disk, a guest's request would wait for a whole
    /// region many times as long as it usually takes.
    pub fn copy_gently(&mut self, is_gentle: bool) {
        self.sync_queue.is_gentle = is_gentle;
    }

    /// Whether rebuilds copy gently now. One that is late does not.
    pub(in crate::mirror) fn is_gentle(&self) -> bool {
        self.sync_queue.is_gentle && !self.chores.deadlines[Chore::Rebuild as usize].status().is_hurried
    }

    /// Begins to copy the next planned extent, or all of them.
    pub(super) fn copy_extents(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let resync = &self.resyncs[resync_id];
        let is_gentle = self.is_gentle()
            && resync.work == Work::Rebuild
            && self.now < resync.began + GENTLE_MS
            && !self.conflicts.is_region_wanted(resync.chunk, resync.region);
        while self.resyncs[resync_id].next_extent < EXTENTS_PER_REGION
            && !(is_gentle && self.resyncs[resync_id].waiting())
        {
            self.resyncs[resync_id].next_extent += 1;
            self.copy_extent(resync_id, self.resyncs[resync_id].next_extent - 1, out);
        }
    }

    fn copy_extent(&mut self, resync_id: ResyncId, extent_no: usize, out: &mut Vec<Effect>) {
        let plan = self.resyncs[resync_id].plans[extent_no];
        if plan.install.iter().all(Option::is_none) {
            return;
        }
        if plan.changed {
            let version = self.next_version(out);
            self.resyncs[resync_id].plans[extent_no].image.version = version;
        }
        let wanted = plan
            .install
            .iter()
            .flatten()
            .fold(0, |all: BlockMask, blocks| all | blocks);
        self.resyncs[resync_id].reads_left[extent_no] = 0;
        let mut sources = plan.source.iter().filter(|&&source| source != Source::None);
        if let Some(&source @ Source::Good(replica)) = sources.next()
            && sources.all(|&other| other == source)
            && is_scattered(wanted)
            && wanted == plan.image.valid
        {
            return self.read_run(
                resync_id,
                extent_no,
                (0, BLOCKS_PER_EXTENT as u8),
                (replica, self.resyncs[resync_id].view()),
                false,
                out,
            );
        }
        let mut block_no = 0;
        while block_no < BLOCKS_PER_EXTENT {
            if wanted >> block_no & 1 == 0 || plan.source[block_no] == Source::Given {
                block_no += 1;
                continue;
            }
            let source = plan.source[block_no];
            let mut end = block_no + 1;
            while end < BLOCKS_PER_EXTENT && wanted >> end & 1 != 0 && plan.source[end] == source {
                end += 1;
            }
            let (replica, raw) = match source {
                Source::Good(replica) => (replica, false),
                Source::Raw(replica) => (replica, true),
                Source::None | Source::Given => unreachable!("blocks to read have a replica as their source"),
            };
            self.read_run(
                resync_id,
                extent_no,
                (block_no as u8, (end - block_no) as u8),
                (replica, self.resyncs[resync_id].view()),
                raw,
                out,
            );
            block_no = end;
        }
        if self.resyncs[resync_id].reads_left[extent_no] == 0 {
            self.install(resync_id, extent_no, out);
        }
    }

    /// Reads a run of blocks into the resync's memory.
    pub(in crate::mirror) fn read_run(
        &mut self,
        resync_id: ResyncId,
        extent_no: usize,
        (first, count): (u8, u8),
        (replica, view): (u8, View),
        raw: bool,
        out: &mut Vec<Effect>,
    ) {
        let resync = &self.resyncs[resync_id];
        let request = Request::Read {
            span: Span {
                chunk: self.chunk_ref(resync.chunk, replica),
                extent: resync.extent(extent_no),
                first,
                count,
            },
            raw,
            view,
            data: self.page(resync_id, extent_no, first.into()),
        };
        self.resyncs[resync_id].reads_left[extent_no] += 1;
        let step = Step::Read {
            replica,
            extent: extent_no as u8,
            first,
            count,
        };
        self.send_step(resync_id, step, replica, request, out);
    }

    pub(in crate::mirror) fn page(
        &self,
        resync_id: ResyncId,
        extent_no: usize,
        block_no: usize,
    ) -> crate::memory::Payload {
        let memory = self.resyncs[resync_id]
            .memory
            .as_ref()
            .expect("a resync has memory");
        memory.payload(extent_no * BLOCKS_PER_EXTENT + block_no)
    }

    /// Handles the read of a run of blocks. If the data does not match the digest, the resync requests new digests.
    pub(in crate::mirror) fn copied(
        &mut self,
        resync_id: ResyncId,
        extent_no: usize,
        (first, count): (u8, u8),
        (holes, bad, crcs): (BlockMask, BlockMask, crate::replica::Crcs),
        replica: u8,
        out: &mut Vec<Effect>,
    ) {
        let resync = &mut self.resyncs[resync_id];
        resync.reads_left[extent_no] -= 1;
        let plan = &resync.plans[extent_no];
        for (block_no, crc) in crcs.iter().enumerate().skip(first.into()).take(count.into()) {
            if plan.source[block_no] == Source::None {
                // A hole that was read with the rest. With zeros there, a store can write the extent at once.
                let memory = resync.memory.as_mut().expect("a resync that has read has memory");
                memory
                    .bytes_mut(extent_no * BLOCKS_PER_EXTENT + block_no, 1)
                    .fill(0);
                continue;
            }
            let raw = plan.source[block_no] == Source::Raw(replica);
            let wrong = holes >> block_no & 1 != 0
                || bad >> block_no & 1 != 0 && !raw
                || *crc != plan.image.crcs[block_no];
            resync.surprised |= wrong;
        }
        if resync.reads_left[extent_no] == 0 && !resync.surprised {
            self.install(resync_id, extent_no, out);
        }
    }

    fn install(&mut self, resync_id: ResyncId, extent_no: usize, out: &mut Vec<Effect>) {
        let plan = self.resyncs[resync_id].plans[extent_no];
        let (chunk_no, region) = (self.resyncs[resync_id].chunk, self.resyncs[resync_id].region);
        let extent = u16::from(region) * EXTENTS_PER_REGION as u16 + extent_no as u16;
        self.counts.adopted += u64::from(plan.adopted.count_ones());
        self.counts.lost += u64::from(plan.lost.count_ones());
        if plan.lost != 0 {
            self.report_record(
                (resync_id, extent_no),
                (self.resyncs[resync_id].epoch, plan.lost),
                out,
            );
        }
        if plan.adopted | plan.lost != 0 {
            let block = (plan.adopted | plan.lost).trailing_zeros();
            self.counts.last_damaged =
                Some((chunk_no.0, u32::from(extent) * BLOCKS_PER_EXTENT as u32 + block));
        }
        for (replica, write) in plan.install.iter().enumerate() {
            let Some(write) = *write else { continue };
            let replica = replica as u8;
            let (in_sync, repairs) = (
                self.resyncs[resync_id].in_sync >> replica & 1 != 0,
                plan.repairs >> replica & 1 != 0,
            );
            if write == plan.image.valid && !in_sync {
                self.resyncs[resync_id].bytes.copied[extent_no] |= 1 << replica;
            }
            self.resyncs[resync_id].installed |= in_sync && !repairs;
            self.resyncs[resync_id].last_repair |= in_sync && repairs;
            let bytes = u64::from(write.count_ones()) * BLOCK as u64;
            self.counts.bytes_synced += bytes;
            self.spend(resync_id, bytes);
            self.counts.repaired += u64::from(in_sync) * u64::from(write.count_ones());
            let resync = &self.resyncs[resync_id];
            let is_upper = resync.epoch != Version::ZERO;
            let digest = resync.digests[usize::from(replica)].as_ref().filter(|_| is_upper);
            let request = Request::Install {
                chunk: self.chunk_ref(chunk_no, replica),
                extent,
                epoch: resync.epoch,
                ordered: is_upper && (in_sync || self.chunks[chunk_no].equal(region) >> replica & 1 != 0),
                bad: digest.map_or(0, |digest| digest[extent_no].bad),
                image: plan.image,
                write,
                data: self.page(resync_id, extent_no, 0),
            };
            self.send_step(resync_id, Step::Install { replica }, replica, request, out);
        }
    }
}
