//! Loads servers in slices of a few milliseconds, with our own driver on core 1.
//!
//! The speed of a virtual machine can change by half from one second to the next. Short slices expose all servers to the same
//! changes. A server is stopped between its slices, because they share core 0 and SPDK never sleeps.

use std::time::Duration;

use anyhow::Result;
use rustix::thread::{CpuSet, sched_setaffinity};
use unibody_harness::Signal;

use crate::driver::{Driver, Load};
use crate::process::Server;
use crate::{Args, Row};

/// The measured part of a slice, and the part before it that refills the caches.
const SLICE: Duration = Duration::from_millis(50);
const WARM_UP: Duration = Duration::from_millis(5);

/// Lets a stopped server run while `work` does.
fn slice<T>(server: &Server, work: impl FnOnce() -> Result<T>) -> Result<T> {
    server.process.signal(Signal::CONT);
    let done = work()?;
    server.process.signal(Signal::STOP);
    Ok(done)
}

/// Fills the range of each server, and returns its mean IOPS under the row's load.
pub(crate) fn measure(args: &Args, row: &Row, servers: [Server; 2]) -> Result<[f64; 2]> {
    let load = Load {
        write: row.rw.ends_with("write"),
        random: row.rw.starts_with("rand"),
        bytes: row.bs.trim_end_matches('K').parse::<usize>()? << 10,
        depth: row.depth.parse()?,
    };
    let slices = (args.seconds / SLICE.as_secs_f64()).ceil().max(1.0);
    let measure = || {
        let mut core = CpuSet::new();
        core.set(1);
        sched_setaffinity(None, &core)?;
        for server in &servers {
            server.process.signal(Signal::STOP);
        }
        let mut drivers = Vec::new();
        for server in &servers {
            drivers.push(slice(server, || {
                let mut driver = Driver::connect(&server.socket)?;
                driver.fill().map(|()| driver)
            })?);
        }
        let mut iops = [0.0; 2];
        for _ in 0..slices as u64 {
            for ((server, driver), iops) in servers.iter().zip(&mut drivers).zip(&mut iops) {
                *iops += slice(server, || {
                    driver.run(load, u64::MAX, WARM_UP)?;
                    driver.run(load, u64::MAX, SLICE)
                })? / slices;
            }
        }
        Ok(iops)
    };
    std::thread::scope(|scope| scope.spawn(measure).join()).expect("the driver does not panic")
}
