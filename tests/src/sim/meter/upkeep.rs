//! Counts large requests and the deletion of snapshots, together with the background work that follows them.

use std::ops::Range;
use std::sync::Arc;

use unibody_dataplane::ids::{BLOCK, EXTENT};
use unibody_dataplane::mirror::{Allowance, Limits, Mirror, OpKind};

use super::{Cost, Load, Meter};

const MIB: u64 = 1 << 20;
/// Time for all background work to end.
const SETTLING_US: u64 = 30_000_000;

impl Meter {
    /// The cost of each of these MiB, taken in order at depth 1.
    pub fn stream(&mut self, steps: &'static [OpKind], mut mib: Range<u64>) -> Cost {
        self.rest();
        self.reset_counts();
        let (count, spacing) = (mib.end - mib.start, self.spacing);
        let latencies = self.drive(
            Load {
                steps,
                bytes: MIB,
                ..Load::READ
            },
            |_| Some(mib.next()? * MIB / spacing),
        );
        self.settle();
        self.cost(count, latencies)
    }

    /// Overwrites every other block of the first MiB.
    pub fn fragment(&mut self) {
        let spacing = std::mem::replace(&mut self.spacing, 2 * BLOCK as u64);
        let mut places = 0..MIB / self.spacing;
        self.drive(Load::DEEP, |_| places.next());
        self.spacing = spacing;
    }

    /// Discards a MiB, and replaces the owner before it can free that. The new one compares the replicas within ten seconds.
    pub fn discard_and_change_owner(&mut self, mib: u64) {
        self.rest();
        self.mirror.allow(Allowance::default(), &mut self.of_mirror);
        self.stream(&[OpKind::Discard], mib..mib + 1);
        self.rest();
        self.config.generation.0 += 1;
        let limits = Limits {
            compare_ms: 10_000,
            ..Limits::default()
        };
        self.mirror = Mirror::new(self.config.clone(), limits);
        self.mirror.tick(self.now / 1000, &mut self.of_mirror);
        self.attach();
        self.settle();
    }

    /// The cost of deleting the oldest snapshot, divided by `count`.
    pub fn delete_snapshot(&mut self, count: u64) -> Cost {
        self.rest();
        self.reset_counts();
        self.config.config += 1;
        let history = Arc::make_mut(&mut self.config.history);
        history.retained.remove(0);
        history.unswept = Some(self.config.config);
        self.mirror.reconfigured(self.config.clone(), &mut self.of_mirror);
        self.settle();
        assert_eq!(self.config.history.unswept, None, "the sweep should have ended");
        self.cost(count, (0, 0))
    }

    /// The space that is in use on the disks.
    pub fn used_extents(&self) -> u64 {
        let stats = self.disks().map(|(_, store)| store.stats());
        stats
            .map(|stats| (stats.capacity_bytes - stats.free_bytes) / EXTENT as u64)
            .sum()
    }

    /// The discards that the owner has counted as ignored.
    pub fn discards_ignored(&self) -> u64 {
        self.mirror.status().discards_ignored
    }

    pub(super) fn settle(&mut self) {
        let mut once = Some(0);
        self.drive(
            Load {
                steps: &[],
                pause: SETTLING_US,
                ..Load::READ
            },
            |_| once.take(),
        );
    }
}
