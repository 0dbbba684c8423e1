//! A polling virtio-blk driver with one queue: the load generator of the rows with SPDK.
//!
//! `unibody bench` cannot connect to SPDK, because libblkio needs a feature of vhost-user that SPDK's target lacks (memory
//! regions that are added one by one).

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::fs::{MemfdFlags, memfd_create};
use vhost::vhost_user::message::VhostUserConfigFlags;
use vhost::vhost_user::{Frontend, VhostUserFrontend, VhostUserProtocolFeatures};
use vhost::{VhostBackend, VhostUserMemoryRegionInfo, VringConfigData};
use vm_memory::{Bytes, FileOffset, MmapRegion, VolatileMemory, VolatileSlice};
use vmm_sys_util::eventfd::EventFd;

/// Bytes of the volume that get the load.
const RANGE: u64 = 512 << 20;
/// Entries of the queue. A request takes three descriptors, at every fourth place.
const QUEUE: u16 = 512;
/// Offsets in the guest's memory. It begins with the descriptors. Each request has a cache line for its header and status.
const AVAILABLE: usize = 0x2000;
const USED: usize = 0x3000;
const HEADERS: usize = 0x5000;
const DATA: usize = 0x10000;
const MEMORY: usize = 32 << 20;
/// VIRTIO_F_VERSION_1, VHOST_USER_F_PROTOCOL_FEATURES and VIRTIO_BLK_F_FLUSH. Without the last, each write is flushed.
const FEATURES: u64 = 1 << 32 | 1 << 30 | 1 << 9;
/// Bytes of the device's configuration, up to its cache mode and number of queues.
const CONFIG: usize = 36;
/// A server that answers nothing for this long has failed.
const SILENCE: Duration = Duration::from_secs(30);

/// What to send.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) write: bool,
    pub(crate) random: bool,
    /// Of each request.
    pub(crate) bytes: usize,
    pub(crate) depth: u16,
}

/// A connection to a server.
pub(crate) struct Driver {
    _frontend: Frontend,
    memory: MmapRegion,
    kick: EventFd,
    offered: u16,
    answered: u16,
    /// Where a sequential load goes on, in requests.
    position: u64,
    /// The state of the generator of addresses (xorshift).
    random: u64,
}

/// Memory in huge pages if there are some, as a VM's would be.
fn memory() -> Result<(File, MmapRegion)> {
    let map = |flags| {
        let file = File::from(memfd_create("guest", flags)?);
        file.set_len(MEMORY as u64)?;
        let region = MmapRegion::from_file(FileOffset::new(file.try_clone()?, 0), MEMORY)?;
        anyhow::Ok((file, region))
    };
    let free = huge_pages() >= (MEMORY >> 21) as u64;
    map(if free {
        MemfdFlags::HUGETLB
    } else {
        MemfdFlags::empty()
    })
}

/// The number of free huge pages.
pub(crate) fn huge_pages() -> u64 {
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let free = |line: &str| line.strip_prefix("HugePages_Free:")?.trim().parse().ok();
    memory.lines().find_map(free).unwrap_or(0)
}

impl Driver {
    pub(crate) fn connect(socket: &Path) -> Result<Self> {
        let (file, memory) = memory()?;
        let guest = memory.as_volatile_slice();
        let pattern: Vec<u8> = (0..MEMORY - DATA).map(|at| (at % 251) as u8 + 1).collect();
        guest.write_slice(&pattern, DATA)?;
        // No interrupts.
        guest.write_obj(1u16, AVAILABLE)?;
        let mut frontend = Frontend::connect(socket, 1).with_context(|| format!("{socket:?}"))?;
        frontend.set_owner()?;
        let features = frontend.get_features()? & FEATURES;
        frontend.set_features(features)?;
        let protocol = frontend.get_protocol_features()?;
        frontend.set_protocol_features(protocol & VhostUserProtocolFeatures::CONFIG)?;
        // A new VMM reads the configuration. Unibody takes one that does not for a reconnecting one, and flushes each write.
        frontend.get_config(0, CONFIG as u32, VhostUserConfigFlags::empty(), &[0; CONFIG])?;
        let user = memory.as_ptr() as u64;
        frontend.set_mem_table(&[VhostUserMemoryRegionInfo {
            guest_phys_addr: 0,
            memory_size: MEMORY as u64,
            userspace_addr: user,
            mmap_offset: 0,
            mmap_handle: file.as_raw_fd(),
        }])?;
        frontend.set_vring_num(0, QUEUE)?;
        frontend.set_vring_base(0, 0)?;
        let rings = VringConfigData {
            queue_max_size: QUEUE,
            queue_size: QUEUE,
            flags: 0,
            desc_table_addr: user,
            used_ring_addr: user + USED as u64,
            avail_ring_addr: user + AVAILABLE as u64,
            log_addr: None,
        };
        frontend.set_vring_addr(0, &rings)?;
        let kick = EventFd::new(0)?;
        frontend.set_vring_call(0, &EventFd::new(0)?)?;
        frontend.set_vring_kick(0, &kick)?;
        frontend.set_vring_enable(0, true)?;
        Ok(Driver {
            _frontend: frontend,
            memory,
            kick,
            offered: 0,
            answered: 0,
            position: 0,
            random: 0x9e37_79b9_7f4a_7c15,
        })
    }

    /// Writes the whole range once.
    pub(crate) fn fill(&mut self) -> Result<()> {
        let load = Load {
            write: true,
            random: false,
            bytes: 128 << 10,
            depth: 8,
        };
        self.run(load, RANGE / load.bytes as u64, Duration::MAX).map(drop)
    }

    /// Sends the load, until `most` requests are sent or `time` is over. Returns requests per second.
    pub(crate) fn run(&mut self, load: Load, mut most: u64, time: Duration) -> Result<f64> {
        ensure!(
            load.depth <= QUEUE / 4 && DATA + usize::from(load.depth) * load.bytes <= MEMORY,
            "the load does not fit into the driver's queue or memory"
        );
        let guest = self.memory.as_volatile_slice();
        let mut free: Vec<u16> = (0..load.depth).collect();
        let (start, mut sent, mut random) = (Instant::now(), 0, self.random);
        let (mut heard, mut turns) = ((0, start), 0u32);
        while sent < most || free.len() < usize::from(load.depth) {
            let before = sent;
            while sent < most
                && let Some(slot) = free.pop()
            {
                random ^= random << 13;
                random ^= random >> 7;
                random ^= random << 17;
                let place = if load.random {
                    random >> 8
                } else {
                    self.position + sent
                } % (RANGE / load.bytes as u64);
                describe(&guest, load, slot.into(), place * load.bytes as u64)?;
                let entry = AVAILABLE + 4 + 2 * usize::from(self.offered % QUEUE);
                guest.store(slot * 4, entry, Ordering::Relaxed)?;
                (self.offered, sent) = (self.offered.wrapping_add(1), sent + 1);
            }
            if sent > before {
                guest.store(self.offered, AVAILABLE + 2, Ordering::Release)?;
                fence(Ordering::SeqCst);
                if guest.load::<u16>(USED, Ordering::Relaxed)? & 1 == 0 {
                    self.kick.write(1)?;
                }
            }
            let used: u16 = guest.load(USED + 2, Ordering::Acquire)?;
            while self.answered != used {
                let entry = USED + 4 + 8 * usize::from(self.answered % QUEUE);
                let slot = guest.load::<u32>(entry, Ordering::Relaxed)? as usize / 4;
                let status: u8 = guest.load(HEADERS + 64 * slot + 16, Ordering::Relaxed)?;
                ensure!(status == 0, "a request ended with status {status}");
                free.push(slot as u16);
                self.answered = self.answered.wrapping_add(1);
            }
            turns = turns.wrapping_add(1);
            if turns.is_multiple_of(1024) {
                let now = Instant::now();
                if heard.0 != sent {
                    heard = (sent, now);
                }
                ensure!(now - heard.1 < SILENCE, "the server does not answer");
                if now - start >= time {
                    most = sent;
                }
            }
        }
        (self.position, self.random) = (self.position + sent, random);
        Ok(sent as f64 / start.elapsed().as_secs_f64())
    }
}

/// Writes the header and the descriptors of a request. A guest's driver writes all of them for each request, too.
fn describe(guest: &VolatileSlice<'_>, load: Load, slot: usize, offset: u64) -> Result<()> {
    const NEXT: u64 = 1;
    const DEVICE_WRITES: u64 = 2;
    let header = HEADERS + 64 * slot;
    guest.store(u64::from(load.write), header, Ordering::Relaxed)?;
    guest.store(offset / 512, header + 8, Ordering::Relaxed)?;
    guest.store(0xffu8, header + 16, Ordering::Relaxed)?;
    let data = if load.write { NEXT } else { NEXT | DEVICE_WRITES };
    let parts = [
        (header, 16, NEXT),
        (DATA + slot * load.bytes, load.bytes, data),
        (header + 16, 1, DEVICE_WRITES),
    ];
    for (at, (address, len, flags)) in (4 * slot..).zip(parts) {
        guest.store(address as u64, 16 * at, Ordering::Relaxed)?;
        let rest = len as u64 | flags << 32 | (at as u64 + 1) << 48;
        guest.store(rest, 16 * at + 8, Ordering::Relaxed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use unibody_dataplane::frontend::{DeviceConfig, DeviceId, Export, Plane, Queue, Return};

    use super::*;

    /// Reports whether the writes of each started queue are flushed.
    struct Modes(mpsc::Sender<bool>);

    impl Plane for Modes {
        fn start_queue(&self, _: DeviceId, _: u16, queue: Queue) {
            self.0.send(queue.shared().write_through()).unwrap();
        }

        fn stop_queue(&self, _: DeviceId, _: u16, _: Return) {}

        fn report(&self, _: &str, _: &str) {}
    }

    #[test]
    fn unibody_does_not_flush_each_write_of_this_driver() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let device = DeviceConfig {
            capacity_bytes: RANGE,
            queues_max: 1,
            queue_size_max: QUEUE,
            read_only: false,
            name: "driver".into(),
            serial: None,
            instance: 1,
        };
        let (send, modes) = mpsc::channel();
        let _export = Export::new(DeviceId(0), device, &socket, Arc::new(Modes(send))).unwrap();
        let _driver = Driver::connect(&socket).unwrap();
        assert_eq!(modes.recv_timeout(SILENCE), Ok(false));
    }
}
