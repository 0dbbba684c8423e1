//! A volume in two copies on three disks, and what it costs to code it.

use std::sync::Arc;

use unibody_dataplane::code::Scheme;
use unibody_dataplane::columns::{Location, LocationState};
use unibody_dataplane::config::{Code, Replica};
use unibody_dataplane::ids::{DiskUuid, EXTENT};
use unibody_dataplane::mirror::{Allowance, Limits, Mirror, OpKind};

use super::{Cost, DISK, Meter, new_disk};

fn disk(n: u32) -> DiskUuid {
    DiskUuid(DISK.0 + u128::from(n % 3))
}

impl Meter {
    /// A volume that is full of data.
    pub fn mirrored(mib: u64) -> Self {
        let open = |n| new_disk(disk(n), 4 << 30, usize::MAX);
        let mut meter = Meter::empty(16 * mib, EXTENT as u64, open(0));
        meter.others = vec![open(1), open(2)];
        let chunks = &mut meter.config.chunks;
        chunks.change(0..chunks.len() as u32, |c, slots| {
            *slots = [c, c + 1]
                .map(|n| Replica {
                    disk: disk(n),
                    ..slots[0]
                })
                .into();
        });
        meter.mirror = Mirror::new(meter.config.clone(), Limits::default());
        meter.attach();
        meter.stream(&[OpKind::Write], 0..mib);
        meter
    }

    /// The cost of coding each MiB to 2+1, with this allowance for each tenth of a second. The volume must have whole bands.
    pub fn code(&mut self, allowance: Allowance) -> Cost {
        self.reset_counts();
        self.allowance = Some(allowance);
        let (config, scheme) = (&mut self.config, Scheme::TwoOne);
        config.config += 1;
        let home = |n| {
            vec![Location {
                disk: disk(n),
                scheme,
                state: LocationState::New,
                incarnation: config.config,
            }]
        };
        let columns = (0..config.chunks.len() as u32 * 3 / 2).map(home).collect();
        config.code = Code {
            scheme: Some(scheme),
            cold_ms: 1_000,
            columns,
        };
        Arc::make_mut(&mut config.history).is_coded = true;
        self.mirror.reconfigured(config.clone(), &mut self.of_mirror);
        (0..4).for_each(|_| self.settle());
        self.cost(self.config.size >> 20, (0, 0))
    }
}
