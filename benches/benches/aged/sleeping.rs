//! A load that sleeps until the node notifies it, as a guest does. Unlike that of a polling one, its CPU time means something.

use std::mem::MaybeUninit;
use std::ops::Range;
use std::time::{Duration, Instant};

use blkio::{Blkio, Completion, ReqFlags};
use rustix::thread::{CpuSet, sched_setaffinity};
use unibody_tests::sim::common::random::Random;

use crate::work::Work;

/// The tag of the flush that follows a write.
const FLUSH: usize = usize::MAX;

fn requests(
    socket: &str,
    work: Work,
    mib: &Range<u64>,
    seconds: u32,
    seed: usize,
) -> blkio::Result<(f64, f64)> {
    let mut blkio = Blkio::new("virtio-blk-vhost-user")?;
    blkio.set_str("path", socket)?;
    blkio.connect()?;
    let mut queue = blkio.start()?.queues.remove(0);
    let memory = blkio.alloc_mem_region(8 << 20)?;
    blkio.map_mem_region(&memory)?;
    // SAFETY: the region was just mapped, and no request uses it yet.
    unsafe { (memory.addr as *mut u8).write_bytes(1, memory.len) };
    let (places, mut random) = (
        ((mib.end - mib.start) << 20) / work.len as u64,
        Random::new(seed as u64),
    );
    let (began, mut sent, mut idle) = (Instant::now(), 0, Vec::from_iter(0..work.depth));
    let mut done = [const { MaybeUninit::<Completion>::uninit() }; 32];
    loop {
        if began.elapsed() < Duration::from_secs(seconds.into()) {
            for tag in idle.drain(..) {
                let place = if work.is_random() {
                    random.below(places)
                } else {
                    sent % places
                };
                let (at, buffer) = (
                    (mib.start << 20) + place * work.len as u64,
                    (memory.addr + tag * work.len) as *mut u8,
                );
                match work.writes {
                    true => queue.write(at, buffer, work.len, tag, ReqFlags::empty()),
                    false => queue.read(at, buffer, work.len, tag, ReqFlags::empty()),
                }
                sent += 1;
            }
        } else if idle.len() == work.depth {
            return Ok((sent as f64, sent as f64 / began.elapsed().as_secs_f64()));
        }
        let count = queue.do_io(&mut done, 1, None, None)?;
        for completion in &done[..count] {
            // SAFETY: `do_io` has initialised the first `count` entries.
            let Completion { user_data, ret, .. } = *unsafe { completion.assume_init_ref() };
            assert_eq!(ret, 0, "a request has failed");
            match user_data {
                FLUSH => idle.push(0),
                _ if work.flushes => queue.flush(FLUSH, ReqFlags::empty()),
                tag => idle.push(tag),
            }
        }
    }
}

/// Runs it on these MiB of a volume, on core 1 if `is_pinned`. Returns its requests, and their number for each second.
pub(crate) fn run(
    socket: &str,
    work: Work,
    mib: &Range<u64>,
    seconds: u32,
    seed: usize,
    is_pinned: bool,
) -> (f64, f64) {
    let load = || {
        if is_pinned {
            let mut core = CpuSet::new();
            core.set(1);
            sched_setaffinity(None, &core).expect("the machine should have core 1");
        }
        requests(socket, work, mib, seconds, seed).expect("the volume should be served")
    };
    std::thread::scope(|scope| scope.spawn(load).join().unwrap())
}
