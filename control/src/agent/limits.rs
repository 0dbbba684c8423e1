//! Notices when the memory for extent records or a reactor limits the node, by comparing counters over an interval.

use std::time::{Duration, Instant};

use unibody_client::text::size;
use unibody_dataplane::plane::{DiskIndex, ReactorStats, ShardStatus};
use unibody_dataplane::store::StoreStats;

use crate::disks::cache_for_all_records;

/// The time between two samples.
const INTERVAL: Duration = Duration::from_secs(30);
/// Fewer misses in an interval cost too little to mention.
const MISSES_MIN: u64 = 1000;
/// A cache is too small if it misses one in so many lookups.
const MISS_SHARE: u64 = 10;
/// A reactor is the limit if it never sleeps, and finds no work in at most one in so many turns. Such turns are the
/// short ones, so their share of the time is smaller still.
const IDLE_SHARE: u64 = 10;

/// The last sample, and what was found in the interval before it.
pub(super) struct Limits {
    cache_bytes: u64,
    is_alone: bool,
    next: Instant,
    last: Vec<ShardStatus>,
    /// What limits the node, and what to change.
    pub(super) notices: Vec<String>,
}

impl Limits {
    pub(super) fn new(cache_bytes: usize, is_alone: bool) -> Self {
        Limits {
            cache_bytes: cache_bytes as u64,
            is_alone,
            next: Instant::now(),
            last: Vec::new(),
            notices: Vec::new(),
        }
    }

    /// Whether the next sample is due.
    pub(super) fn due(&self, now: Instant) -> bool {
        now >= self.next
    }

    /// Compares a sample with the last one. `name` returns the name of a disk.
    pub(super) fn add_sample<'a>(
        &mut self,
        now: Instant,
        shards: Vec<ShardStatus>,
        name: impl Fn(DiskIndex) -> &'a str,
    ) {
        let (cache, cores) = match self.is_alone {
            true => ("--cache", "--cores"),
            false => ("`cache_bytes` in node.json", "`cores` in node.json"),
        };
        self.notices.clear();
        for shard in &shards {
            let core = shard.reactor.core;
            let Some(before) = self.last.iter().find(|before| before.reactor.core == core) else {
                continue;
            };
            if is_saturated(&before.reactor, &shard.reactor) {
                self.notices.push(format!(
                    "the reactor on core {core} is busy all the time, which limits its disks and volumes: if it has \
                     several, add a core to {cores} and restart the node"
                ));
            }
            for (index, stats, _) in &shard.disks {
                let before = before.disks.iter().find(|(other, ..)| other == index);
                let missed =
                    before.and_then(|(_, before, _)| missed_percent(before, stats, self.cache_bytes));
                self.notices.extend(missed.map(|percent| {
                    format!(
                        "memory limits disk {}: {percent} % of its lookups read a record from the device first, because \
                         its cache has {}. Set {cache} to {}M, which holds all its records, and restart the node",
                        name(*index),
                        size(self.cache_bytes),
                        cache_for_all_records(stats.capacity_bytes) >> 20
                    )
                }));
            }
        }
        (self.last, self.next) = (shards, now + INTERVAL);
    }
}

fn is_saturated(before: &ReactorStats, now: &ReactorStats) -> bool {
    let turns = now.turns.saturating_sub(before.turns);
    let idle = turns.saturating_sub(now.busy_turns.saturating_sub(before.busy_turns));
    now.sleeps == before.sleeps && turns > 0 && idle <= turns / IDLE_SHARE
}

/// The share of lookups that missed, if that is large and more memory would help.
fn missed_percent(before: &StoreStats, now: &StoreStats, cache_bytes: u64) -> Option<u64> {
    // The counters begin again when the disk is opened again.
    let misses = now.cache_misses.checked_sub(before.cache_misses)?;
    let lookups = misses + now.cache_hits.checked_sub(before.cache_hits)?;
    let is_small = cache_bytes < cache_for_all_records(now.capacity_bytes.saturating_sub(now.free_bytes));
    (is_small && misses >= MISSES_MIN.max(lookups / MISS_SHARE)).then(|| 100 * misses / lookups)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The notices of a node with 64 MiB of cache for a disk of 1 TiB, after an interval in which `work` was done.
    fn notices(work: impl Fn(&mut ReactorStats, &mut StoreStats)) -> String {
        let (mut reactor, mut store) = (ReactorStats::default(), StoreStats::default());
        store.capacity_bytes = 1 << 40;
        let mut limits = Limits::new(64 << 20, true);
        let mut sample = |reactor: ReactorStats, store: &StoreStats| {
            let shard = ShardStatus {
                reactor,
                disks: vec![(DiskIndex(0), store.clone(), Default::default())],
                ..ShardStatus::default()
            };
            limits.add_sample(Instant::now(), vec![shard], |_| "d0");
            limits.notices.join("\n")
        };
        sample(reactor, &store);
        work(&mut reactor, &mut store);
        let found = sample(reactor, &store);
        assert_eq!(sample(reactor, &store), "", "a notice ends with the load");
        found
    }

    #[test]
    fn memory_is_named_if_many_lookups_miss_and_the_records_do_not_fit() {
        let after = |hits, misses, free| {
            notices(|_, store| {
                (store.cache_hits, store.cache_misses, store.free_bytes) = (hits, misses, free)
            })
        };
        let notice = after(1000, 3000, 0);
        assert!(notice.contains("disk d0: 75 %"), "{notice}");
        assert!(notice.contains("--cache to 2048M"), "{notice}");
        assert_eq!(after(100_000, 3000, 0), "");
        assert_eq!(after(0, 10, 0), "");
        assert_eq!(after(1000, 3000, 1000 << 30), "", "the cache is only cold");
    }

    #[test]
    fn a_reactor_is_named_if_it_hardly_ever_lacks_work() {
        let after = |busy, sleeps| {
            notices(|reactor, _| (reactor.turns, reactor.busy_turns, reactor.sleeps) = (1000, busy, sleeps))
        };
        assert!(after(950, 0).contains("add a core to --cores"));
        assert_eq!(after(500, 0), "");
        assert_eq!(after(950, 3), "");
    }
}
