//! Checks that a whole data plane, from the guest's queue to the disks, does not allocate under a steady load and copies data
//! only once.
//!
//! The allocator counts the allocations of the reactor's thread. The reactor itself counts the copied bytes.

use std::mem::MaybeUninit;
use std::path::Path;

use crate::counting::{TRIES, allocations_of};
use crate::plane_world::{SIZE, World};
use blkio::{Blkio, Blkioq, Completion, MemoryRegion, ReqFlags};
use unibody_dataplane::geometry::Geometry;

struct Client {
    queue: Blkioq,
    memory: MemoryRegion,
    _blkio: Blkio,
}

impl Client {
    fn connect(path: &Path) -> Self {
        let mut blkio = Blkio::new("virtio-blk-vhost-user").unwrap();
        blkio.set_str("path", path.to_str().unwrap()).unwrap();
        blkio.connect().unwrap();
        blkio.set_i32("num-queues", 0).unwrap();
        blkio.set_i32("num-poll-queues", 1).unwrap();
        let mut started = blkio.start().unwrap();
        let memory = blkio.alloc_mem_region(2 << 20).unwrap();
        blkio.map_mem_region(&memory).unwrap();
        Client {
            queue: started.poll_queues.remove(0),
            memory,
            _blkio: blkio,
        }
    }

    /// Runs `count` requests of `len` bytes, 32 at a time, spread over the volume.
    fn load(&mut self, write: bool, count: usize, len: usize) {
        let slots = SIZE as usize / len;
        let (mut begun, mut ended) = (0, 0);
        while ended < count {
            while begun < count && begun - ended < 32 {
                let at = (begun * 7919 % slots * len) as u64;
                let tag = begun % 32;
                let buffer = (self.memory.addr + tag * len) as *mut u8;
                if write {
                    self.queue.write(at, buffer, len, tag, ReqFlags::empty());
                } else {
                    self.queue.read(at, buffer, len, tag, ReqFlags::empty());
                }
                begun += 1;
            }
            let mut room = [const { MaybeUninit::<Completion>::uninit() }; 32];
            let got = self.queue.do_io(&mut room, 0, None, None).unwrap();
            for slot in &room[..got] {
                // SAFETY: `do_io` filled that many.
                assert_eq!(unsafe { slot.assume_init_ref() }.ret, 0);
            }
            ended += got;
        }
    }
}

#[test]
fn a_steady_load_allocates_nothing_and_copies_each_write_once() {
    if !crate::is_alone() {
        return;
    }
    let world = World::start(Geometry::new(256 << 10, 1).unwrap(), None);
    let mut client = Client::connect(&world.socket);
    // Write everything once, so that all extents are allocated, tables have grown, and chunks are marked dirty.
    client.load(true, (SIZE / 65536) as usize, 65536);
    for len in [4096, 65536] {
        client.load(true, 40_000, len);
        client.load(false, 20_000, len);
    }
    let mut allocated = |write: bool, len: usize| {
        let stats = || world.plane.status().remove(0).reactor;
        // The first status request allocates memory for its answer, so it comes before the count.
        let before_stats = stats();
        client.load(write, 1000, len);
        let before = allocations_of("reactor0");
        client.load(write, 20_000, len);
        let allocated = allocations_of("reactor0") - before;
        let after = stats();
        assert_eq!(after.requests - before_stats.requests, 21_000);
        assert_eq!(
            after.copied_in - before_stats.copied_in,
            if write { 21_000 * len as u64 } else { 0 },
            "writes must be copied once, and reads not at all"
        );
        assert_eq!(
            after.copied_out, before_stats.copied_out,
            "reads must go directly to the guest's memory"
        );
        allocated
    };
    for (write, len) in [(true, 4096), (false, 4096), (true, 65536), (false, 65536)] {
        let tries: Vec<u64> = (0..TRIES)
            .map_while(|_| Some(allocated(write, len)).filter(|&n| n > 0))
            .collect();
        assert!(
            tries.len() < TRIES,
            "allocations in 20,000 requests each (write: {write}, {len} bytes): {tries:?}"
        );
    }
    drop(client);
    world.end();
}
