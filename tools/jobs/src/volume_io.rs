//! A polled vhost-user-blk client on libblkio. It uses a volume without a VM.

use std::mem::MaybeUninit;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use blkio::{Blkio, Blkioq, Completion, MemoryRegion, ReqFlags};
use unibody_vmm_adapter::{BackendError, VIRTIO_BLK_F_RO, offered_features};

/// Time for a request. The data plane answers every request earlier, if only with an error.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Most completions that one poll returns: those of the deepest queue.
pub const TAKE: usize = 128;

/// One queue of a connection to a volume, and its own part of the shared memory.
pub struct Client {
    // Fields are dropped in this order: the queue before its connection, which the last of its queues drops.
    queue: Blkioq,
    memory: MemoryRegion,
    /// Offset and size of the queue's part of the memory.
    base: usize,
    len: usize,
    _device: Arc<Blkio>,
    path: PathBuf,
    capacity: u64,
    range_max: u64,
    read_only: bool,
}

// SAFETY: the raw pointers inside point to memory that is mapped for the whole process, and one thread at a time uses a
// client. Clients of one connection share only the connection itself, which is not used until the last of them drops
// it. Their queues are independent of each other, and their parts of the memory do not overlap.
unsafe impl Send for Client {}

impl Client {
    /// Connects to `socket`, with `memory` bytes for I/O and up to `depth` requests at a time.
    pub fn connect(socket: &Path, depth: usize, memory: usize) -> Result<Self> {
        let mut queues = Self::connect_queues(socket, 1, depth, memory)?;
        queues.pop().context("no queue")
    }

    /// Connects to `socket` with several queues. `depth` and `len`, the size of its memory, are for each queue.
    pub fn connect_queues(socket: &Path, count: u16, depth: usize, len: usize) -> Result<Vec<Self>> {
        let path = socket.to_path_buf();
        let wrong = || {
            format!(
                "{} can not be used as a vhost-user-blk device: check whether a node serves the volume there",
                path.display()
            )
        };
        // libblkio would wait forever for a socket that serves another client.
        let read_only = match offered_features(socket) {
            Err(error @ BackendError::InUse(_)) => return Err(error.into()),
            offered => offered.is_ok_and(|features| features & VIRTIO_BLK_F_RO != 0),
        };
        let text = socket.to_str().context("a socket's path must be UTF-8")?;
        let mut blkio = Blkio::new("virtio-blk-vhost-user").with_context(wrong)?;
        blkio.set_str("path", text).with_context(wrong)?;
        blkio.set_bool("read-only", read_only).with_context(wrong)?;
        blkio.connect().with_context(wrong)?;
        let capacity = blkio.get_u64("capacity").with_context(wrong)?;
        let offered = blkio.get_i32("max-queues").with_context(wrong)?;
        if i32::from(count) > offered {
            bail!(
                "{} offers {offered} queues: use --queues {offered} (or jobs with less depth in all), or serve the volume with queues={count}",
                path.display()
            );
        }
        blkio.set_i32("num-queues", 0).with_context(wrong)?;
        blkio
            .set_i32("num-poll-queues", i32::from(count))
            .with_context(wrong)?;
        // libblkio has no indirect descriptors for this device, so a request takes three entries.
        let size = (3 * depth).next_power_of_two().max(64) as i32;
        blkio.set_i32("queue-size", size).with_context(wrong)?;
        let mut started = blkio.start().with_context(wrong)?;
        let range_max = blkio.get_u64("max-write-zeroes-len").with_context(wrong)?;
        let memory = blkio
            .alloc_mem_region((usize::from(count) * len).next_multiple_of(1 << 21))
            .with_context(wrong)?;
        blkio.map_mem_region(&memory).with_context(wrong)?;
        let device = Arc::new(blkio);
        let clients = started.poll_queues.drain(..).enumerate();
        Ok(clients
            .map(|(number, queue)| Client {
                queue,
                memory,
                base: number * len,
                len,
                _device: Arc::clone(&device),
                path: path.clone(),
                capacity,
                range_max,
                read_only,
            })
            .collect())
    }

    /// The path of the socket.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Size of the volume, bytes.
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Whether the volume refuses writes.
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Most bytes that one request can discard or zero.
    pub fn range_max(&self) -> u64 {
        self.range_max
    }

    /// `len` bytes of its shared memory, from `offset` on. The caller makes sure that no request is using them.
    pub fn memory(&mut self, offset: usize, len: usize) -> &mut [u8] {
        let start = self.address(offset, len);
        // SAFETY: `address` has checked that the range is in this client's own part of the region. The region lives as
        // long as the client. The exclusive borrow of the client keeps other slices away, and the caller keeps requests
        // away.
        unsafe { std::slice::from_raw_parts_mut(start, len) }
    }

    fn address(&self, offset: usize, len: usize) -> *mut u8 {
        assert!(
            offset + len <= self.len && self.base + self.len <= self.memory.len,
            "outside the shared memory"
        );
        (self.memory.addr as *mut u8).wrapping_add(self.base + offset)
    }

    /// Queues a read into the shared memory at `memory`. Its completion has the same `tag`.
    pub fn read(&mut self, at: u64, memory: usize, len: usize, tag: usize) {
        let to = self.address(memory, len);
        self.queue.read(at, to, len, tag, ReqFlags::empty());
    }

    /// Queues a write.
    pub fn write(&mut self, at: u64, memory: usize, len: usize, tag: usize) {
        let from = self.address(memory, len);
        self.queue.write(at, from, len, tag, ReqFlags::empty());
    }

    /// Queues a discard.
    pub fn discard(&mut self, at: u64, len: u64, tag: usize) {
        self.queue.discard(at, len, tag, ReqFlags::empty());
    }

    /// Queues a write of zeros, which take no room.
    pub fn zero(&mut self, at: u64, len: u64, tag: usize) {
        self.queue.write_zeroes(at, len, tag, ReqFlags::empty());
    }

    /// Queues a flush.
    pub fn flush(&mut self, tag: usize) {
        self.queue.flush(tag, ReqFlags::empty());
    }

    /// Submits all queued requests, and passes completed ones to `sink`: the tag, and zero or a negative error number.
    pub fn poll(&mut self, mut sink: impl FnMut(usize, i32)) -> Result<usize> {
        let mut room = [const { MaybeUninit::<Completion>::uninit() }; TAKE];
        let got = self
            .queue
            .do_io(&mut room, 0, None, None)
            .with_context(|| format!("the connection to {} broke", self.path.display()))?;
        for slot in &room[..got] {
            // SAFETY: `do_io` has initialised the first `got` entries.
            let done = unsafe { slot.assume_init_ref() };
            sink(done.user_data, done.ret);
        }
        Ok(got)
    }

    /// Polls until something has completed. The thread sleeps between polls if that takes long.
    pub fn wait(&mut self, mut sink: impl FnMut(usize, i32)) -> Result<()> {
        const SPINS: u32 = 200;
        const NAP: Duration = Duration::from_micros(50);
        let end = Instant::now() + TIMEOUT;
        for turn in 0.. {
            if self.poll(&mut sink)? > 0 {
                break;
            }
            if turn >= SPINS {
                std::thread::sleep(NAP);
                self.in_time(end)?;
            }
        }
        Ok(())
    }

    /// Fails after `end`, the time by which it had to answer.
    pub fn in_time(&self, end: Instant) -> Result<()> {
        if Instant::now() > end {
            bail!(
                "{} has not answered for {} s: check whether the node is running",
                self.path.display(),
                TIMEOUT.as_secs()
            );
        }
        Ok(())
    }

    /// Waits for `count` requests. Fails if one of them has failed.
    pub fn finish(&mut self, count: usize) -> Result<()> {
        let (mut done, mut failed) = (0, 0);
        while done < count {
            self.wait(|_, result| {
                done += 1;
                failed += usize::from(result < 0);
            })?;
        }
        if failed > 0 {
            bail!(
                "{failed} of {count} requests to {} failed with an I/O error",
                self.path.display()
            );
        }
        Ok(())
    }
}

pub(crate) fn zeros(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    // A slice comparison uses `memcmp`, which is faster than testing each byte.
    bytes.chunks(ZEROS.len()).all(|part| part == &ZEROS[..part.len()])
}
