//! A vhost-user-blk client that reads and writes blocks and extents. It sleeps while it waits, so it takes no core from the
//! nodes.

use std::mem::MaybeUninit;

use blkio::{Blkio, Blkioq, MemoryRegion, ReqFlags};
use unibody_dataplane::ids::{BLOCK, EXTENT};

use crate::node::TIMEOUT;

/// Most requests in flight.
const DEPTH: usize = 64;

pub(crate) struct Guest {
    queue: Blkioq,
    memory: MemoryRegion,
    _device: Blkio,
}

impl Guest {
    pub(crate) fn connect(socket: &str) -> Self {
        let connect = || -> Result<_, blkio::Error> {
            let mut device = Blkio::new("virtio-blk-vhost-user")?;
            device.set_str("path", socket)?;
            device.connect()?;
            let queue = device.start()?.queues.remove(0);
            let memory = device.alloc_mem_region(EXTENT)?;
            device.map_mem_region(&memory)?;
            Ok(Guest {
                queue,
                memory,
                _device: device,
            })
        };
        connect().expect("the volume should be served")
    }

    /// Writes a block at each of these offsets.
    pub(crate) fn write(&mut self, offsets: impl IntoIterator<Item = u64>) {
        self.write_each(offsets, BLOCK);
    }

    /// Writes the first `bytes` of the volume. Whole extents keep the disk's file from being fragmented.
    pub(crate) fn fill(&mut self, bytes: u64) {
        self.write_each((0..bytes).step_by(EXTENT), EXTENT);
    }

    fn write_each(&mut self, offsets: impl IntoIterator<Item = u64>, len: usize) {
        let mut in_flight = 0;
        for offset in offsets {
            self.queue
                .write(offset, self.memory.addr as *const u8, len, 0, ReqFlags::empty());
            in_flight += 1;
            if in_flight == DEPTH {
                self.complete(std::mem::take(&mut in_flight));
            }
        }
        self.complete(in_flight);
    }

    pub(crate) fn read(&mut self, offset: u64) {
        self.queue
            .read(offset, self.memory.addr as *mut u8, BLOCK, 0, ReqFlags::empty());
        self.complete(1);
    }

    pub(crate) fn flush(&mut self) {
        self.queue.flush(0, ReqFlags::empty());
        self.complete(1);
    }

    /// Waits for all `count` requests in flight.
    fn complete(&mut self, count: usize) {
        let mut completions = [const { MaybeUninit::uninit() }; DEPTH];
        let mut timeout = TIMEOUT;
        let done = self
            .queue
            .do_io(&mut completions, count, Some(&mut timeout), None);
        for completion in &completions[..done.expect("the volume should answer")] {
            // SAFETY: `do_io` has initialised as many completions as it returned.
            let completion = unsafe { completion.assume_init_ref() };
            assert_eq!(completion.ret, 0, "a request has failed");
        }
    }
}
