//! The rebuilds that the benchmark and the tests measure.
//!
//! Only the chunks with a replica on the failing disk get data. The others take no part, and would only need time and memory.

use unibody_dataplane::ids::{CHUNK, REGION};

use super::volumes::UNIT;
use super::{Guests, Hardware, Outcome, Rig};

/// The drive that fails. It is not on the node of the first volume.
const VICTIM: usize = 1;
/// Guests run for so long at most before the failure, and busy ones for as long beside the rebuild, seconds.
const BUSY_S: u64 = 100;

/// The volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// One full volume.
    Huge,
    /// So many full volumes, whose owners are spread over all reactors.
    Small(u32),
    /// So many clones of a full image. Each has written every other 4 MiB of its chunks.
    Clones(u32),
}

/// A disk fails.
#[derive(Clone, Copy, Debug)]
pub struct Scene {
    /// The cluster.
    pub hardware: Hardware,
    /// Its volumes.
    pub workload: Workload,
    /// One copy of each lies on the node of its owner.
    pub has_homes: bool,
    /// About so many replicas are on each disk.
    pub replicas: u32,
    /// The guests of further volumes.
    pub guests: Guests,
}

/// What a scene shows.
#[derive(Clone, Debug)]
pub struct Figures {
    /// The rebuild. Beside busy guests it may not have ended.
    pub outcome: Outcome,
    /// The forecast of its seconds, if there are no guests.
    pub forecast: Option<f64>,
    /// The p99 of the guests' requests before the failure, and beside the rebuild, microseconds.
    pub p99: (u64, u64),
}

impl Scene {
    /// Sets the cluster up, and measures the rebuild.
    pub fn play(self) -> Figures {
        let mut rig = Rig::new(self.hardware);
        rig.has_homes = self.has_homes;
        let chunks = self.replicas * (self.hardware.nodes * self.hardware.disks) as u32 / 2;
        let count = match self.workload {
            Workload::Huge => 1,
            Workload::Small(count) | Workload::Clones(count) => count,
        };
        for n in 0..count {
            if n > 0 && matches!(self.workload, Workload::Clones(_)) {
                let clone = rig.clone_of(0);
                let places = (0..CHUNK)
                    .step_by(UNIT as usize)
                    .filter(|at| (at / (4 * REGION as u64)).is_multiple_of(2));
                rig.write(clone, &rig.chunks(clone, Some(VICTIM)), places, UNIT);
                continue;
            }
            let volume = rig.create(chunks.div_ceil(count));
            rig.fill(volume, &rig.chunks(volume, Some(VICTIM)));
            if matches!(self.workload, Workload::Clones(_)) {
                rig.snapshot(volume);
            }
        }
        if self.guests != Guests::None {
            rig.add_guests();
        }
        rig.pass(10_000);
        rig.start_clocks();
        let (mut forecast, mut seconds) = (None, 100_000);
        match self.guests {
            Guests::None => {
                let rates = rig.measure_rates();
                rig.pass(10_000);
                forecast = Some(rig.forecast(VICTIM, &rates));
            }
            Guests::Idle => {
                rig.start_guests(1);
                rig.take_p99();
                rig.pass(1_000 * BUSY_S);
            }
            Guests::Busy(rate) => {
                rig.start_guests(rate);
                // A volume needs so many requests of each kind to learn their usual latency.
                rig.pass(10_000_000 / rate);
                seconds = BUSY_S.min(100_000 / rate);
                rig.take_p99();
                rig.pass(1_000 * seconds);
            }
        }
        let before = rig.take_p99();
        let outcome = rig.rebuild(VICTIM, seconds, |rig| _ = rig.take_p99());
        Figures {
            outcome,
            forecast,
            p99: (before, rig.take_p99()),
        }
    }
}
