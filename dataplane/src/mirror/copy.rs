//! Copies an extent as planned (`plan`): the data is read into the memory of the task, checked against the
//! digests, and installed.

use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, EXTENTS_PER_REGION, Version};
use crate::replica::{Request, Span, View};

use super::plan::Source;
use super::requests::Step;
use super::{Effect, Mirror};

impl Mirror {
    pub(super) fn copy_extent(&mut self, t: usize, e: usize, out: &mut Vec<Effect>) {
        let plan = self.tasks[t].plans[e];
        if plan.install.iter().all(Option::is_none) {
            return;
        }
        if plan.changed {
            let version = self.next_version(out);
            self.tasks[t].plans[e].image.version = version;
        }
        let wanted = plan
            .install
            .iter()
            .flatten()
            .fold(0, |all: BlockMask, blocks| all | blocks);
        self.tasks[t].reads_left[e] = 0;
        let mut b = 0;
        while b < BLOCKS_PER_EXTENT {
            if wanted >> b & 1 == 0 || plan.source[b] == Source::Given {
                b += 1;
                continue;
            }
            let source = plan.source[b];
            let mut end = b + 1;
            while end < BLOCKS_PER_EXTENT && wanted >> end & 1 != 0 && plan.source[end] == source {
                end += 1;
            }
            let (slot, raw) = match source {
                Source::Good(slot) => (slot, false),
                Source::Raw(slot) => (slot, true),
                Source::None | Source::Given => unreachable!("blocks to read have a replica as their source"),
            };
            self.read_run(
                t,
                e,
                (b as u8, (end - b) as u8),
                (slot, self.tasks[t].view()),
                raw,
                out,
            );
            b = end;
        }
        if self.tasks[t].reads_left[e] == 0 {
            self.install(t, e, out);
        }
    }

    /// Reads a run of blocks into the task's memory.
    pub(super) fn read_run(
        &mut self,
        t: usize,
        e: usize,
        (first, count): (u8, u8),
        (slot, view): (u8, View),
        raw: bool,
        out: &mut Vec<Effect>,
    ) {
        let task = &self.tasks[t];
        let request = Request::Read {
            span: Span {
                chunk: self.chunk_ref(task.chunk, slot),
                extent: task.extent(e),
                first,
                count,
            },
            raw,
            view,
            data: self.page(t, e, first.into()),
        };
        self.tasks[t].reads_left[e] += 1;
        let step = Step::Read {
            slot,
            extent: e as u8,
            first,
            count,
        };
        self.send_step(t, step, slot, request, out);
    }

    pub(super) fn page(&self, t: usize, e: usize, b: usize) -> crate::memory::Payload {
        let memory = self.tasks[t].memory.as_ref().expect("a task has memory");
        memory.payload(e * BLOCKS_PER_EXTENT + b)
    }

    /// Handles the read of a run of blocks. If the data does not match the digest, the task requests new digests.
    pub(super) fn copied(
        &mut self,
        t: usize,
        e: usize,
        (first, count): (u8, u8),
        (holes, bad, crcs): (BlockMask, BlockMask, crate::replica::Crcs),
        slot: u8,
        out: &mut Vec<Effect>,
    ) {
        let task = &mut self.tasks[t];
        task.reads_left[e] -= 1;
        let plan = &task.plans[e];
        for (b, crc) in crcs.iter().enumerate().skip(first.into()).take(count.into()) {
            let raw = plan.source[b] == Source::Raw(slot);
            let wrong = holes >> b & 1 != 0 || bad >> b & 1 != 0 && !raw || *crc != plan.image.crcs[b];
            task.surprised |= wrong;
        }
        if task.reads_left[e] == 0 && !task.surprised {
            self.install(t, e, out);
        }
    }

    fn install(&mut self, t: usize, e: usize, out: &mut Vec<Effect>) {
        let plan = self.tasks[t].plans[e];
        let (c, region) = (self.tasks[t].chunk, self.tasks[t].region);
        let extent = u16::from(region) * EXTENTS_PER_REGION as u16 + e as u16;
        self.counts.adopted += u64::from(plan.adopted.count_ones());
        self.counts.lost += u64::from(plan.lost.count_ones());
        if plan.lost != 0 {
            self.report_record((t, e), (self.tasks[t].epoch, plan.lost), out);
        }
        if plan.adopted | plan.lost != 0 {
            let block = (plan.adopted | plan.lost).trailing_zeros();
            self.counts.last_damaged = Some((c, u32::from(extent) * BLOCKS_PER_EXTENT as u32 + block));
        }
        for (slot, write) in plan.install.iter().enumerate() {
            let Some(write) = *write else { continue };
            let slot = slot as u8;
            let (in_sync, repairs) = (
                self.tasks[t].in_sync >> slot & 1 != 0,
                plan.repairs >> slot & 1 != 0,
            );
            if write == plan.image.valid && !in_sync {
                self.tasks[t].bytes.copied[e] |= 1 << slot;
            }
            self.tasks[t].installed |= in_sync && !repairs;
            self.tasks[t].last_repair |= in_sync && repairs;
            let bytes = u64::from(write.count_ones()) * BLOCK as u64;
            self.counts.bytes_synced += bytes;
            self.spend(t, bytes);
            self.counts.repaired += u64::from(in_sync) * u64::from(write.count_ones());
            let task = &self.tasks[t];
            let is_upper = task.epoch != Version::ZERO;
            let digest = task.digests[usize::from(slot)].as_ref().filter(|_| is_upper);
            let request = Request::Install {
                chunk: self.chunk_ref(c, slot),
                extent,
                epoch: task.epoch,
                ordered: is_upper && (in_sync || self.chunks[c as usize].equal(region) >> slot & 1 != 0),
                bad: digest.map_or(0, |digest| digest[e].bad),
                image: plan.image,
                write,
                data: self.page(t, e, 0),
            };
            self.send_step(t, Step::Install { slot }, slot, request, out);
        }
    }
}
