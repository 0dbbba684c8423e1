//! Measures this node's part in a rebuild: how fast its volumes copy, and how busy its disks are with that.

use std::collections::BTreeMap;
use std::time::Instant;

use unibody_client::rebuild::NodeRebuild;
use unibody_dataplane::plane::{DiskIndex, ShardStatus};

use super::heal_eta::{self, Samples};

/// The last samples.
#[derive(Default)]
pub(super) struct Rebuild {
    left: Samples,
    /// When each disk was last looked at, for how many microseconds it had been busy, and the bytes that it had copied.
    disks: BTreeMap<DiskIndex, (Instant, u64, u64)>,
    report: NodeRebuild,
}

impl Rebuild {
    /// Adds a sample. The volumes have so many bytes and unreadable regions left. `name` returns the name of a disk.
    pub(super) fn add_sample<'a>(
        &mut self,
        now: Instant,
        (bytes, unreadable): (u64, u64),
        shards: &[ShardStatus],
        name: impl Fn(DiskIndex) -> &'a str,
    ) {
        match bytes {
            0 => self.left.clear(),
            _ => heal_eta::push(&mut self.left, now, bytes),
        }
        let disks = shards
            .iter()
            .flat_map(|shard| &shard.disks)
            .filter_map(|(index, stats, work)| {
                let copied = stats.bytes_fetched + stats.bytes_installed;
                let (then, busy_us, before) = self.disks.insert(*index, (now, work.busy_us, copied))?;
                let us = now.duration_since(then).as_micros().max(1) as u64;
                (copied > before).then(|| (work.busy_us.saturating_sub(busy_us) * 100 / us, *index))
            });
        self.report = NodeRebuild {
            busiest: disks
                .max()
                .map(|(percent, index)| (name(index).to_owned(), percent.min(100))),
            bytes,
            seconds: heal_eta::seconds(&self.left, bytes),
            unreadable,
            is_yielding: bytes > 0 && shards.iter().any(|shard| shard.is_yielding),
        };
    }

    /// The report of the last sample, if it says anything.
    pub(super) fn report(&self) -> Option<NodeRebuild> {
        Some(self.report.clone()).filter(|report| *report != NodeRebuild::default())
    }
}
