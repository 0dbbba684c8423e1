//! The clock for leases. It keeps running while the machine is suspended, because time also passes for the leader that
//! granted the lease.

use std::ops::Add;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// A point in time, in milliseconds since this machine booted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootTime(u64);

impl BootTime {
    /// The current time. Unlike [`Instant`](std::time::Instant), it includes time spent in suspend.
    #[inline]
    pub fn now() -> Self {
        let now = clock_gettime(ClockId::Boottime);
        BootTime(now.tv_sec as u64 * 1_000 + now.tv_nsec as u64 / 1_000_000)
    }
}

impl Add<Duration> for BootTime {
    type Output = BootTime;

    fn add(self, time: Duration) -> BootTime {
        BootTime(self.0 + time.as_millis() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On a machine that has been suspended, only the boot-time clock matches the kernel's uptime.
    #[test]
    fn boot_time_matches_the_kernel_uptime() {
        let before = BootTime::now();
        let text = std::fs::read_to_string("/proc/uptime").unwrap();
        let uptime = text.split(' ').next().unwrap().parse::<f64>().unwrap();
        let hundredths = (uptime * 100.0).round() as u64;
        assert!(before.0 / 10 <= hundredths && hundredths <= BootTime::now().0 / 10);
    }
}
