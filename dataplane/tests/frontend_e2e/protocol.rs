//! Tests of the vhost-user protocol. Correct messages come from the `vhost` crate's frontend, and wrong ones are written by
//! hand.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tempfile::TempDir;
use unibody_dataplane::frontend::{DeviceId, Export, ServeError};
use vhost::vhost_user::message::{
    VhostUserConfigFlags, VhostUserHeaderFlag, VhostUserInflight, VhostUserProtocolFeatures,
};
use vhost::vhost_user::{Frontend, VhostUserFrontend};
use vhost::{VhostBackend, VhostUserMemoryRegionInfo, VringConfigData};
use vmm_sys_util::eventfd::EventFd;
use vmm_sys_util::sock_ctrl_msg::ScmSocket;

use super::blkio_client::config;
use super::plane::TestPlane;
use crate::cluster::wait_until;

pub(crate) const GUEST: u64 = 0x4000_0000;
pub(crate) const USER: u64 = 0x5000_0000;
const MEMORY: u64 = 1 << 20;
pub(crate) const AVAIL: u64 = 0x1000;
pub(crate) const USED: u64 = 0x2000;
const SIZE: u16 = 16;
const SET_FEATURES: u32 = 2;
const SET_MEM_TABLE: u32 = 5;
const SET_INFLIGHT_FD: u32 = 32;

/// A virtio driver. It accesses the guest's memory as a file, which is slow but simple.
struct Driver {
    memory: File,
    avail: u16,
}

impl Driver {
    fn new() -> Self {
        let memory = tempfile::tempfile_in("/dev/shm").unwrap();
        memory.set_len(MEMORY).unwrap();
        Driver { memory, avail: 0 }
    }

    fn put(&self, at: u64, bytes: &[u8]) {
        self.memory.write_all_at(bytes, at).unwrap();
    }

    fn u16_at(&self, at: u64) -> u16 {
        let mut raw = [0; 2];
        self.memory.read_exact_at(&mut raw, at).unwrap();
        u16::from_le_bytes(raw)
    }

    /// Offers a write of one sector from `data_at` (an address of the guest) with head `slot * 3`.
    fn write_sector(&mut self, slot: u16, sector: u64, data_at: u64) {
        let (head, meta) = (slot * 3, 0x3000 + u64::from(slot) * 64);
        self.put(meta, &1u32.to_le_bytes());
        self.put(meta + 8, &sector.to_le_bytes());
        self.put(meta + 16, &[0xff]);
        for (i, (addr, len, flags)) in [
            (GUEST + meta, 16u32, 1u16),
            (data_at, 512, 1),
            (GUEST + meta + 16, 1, 2),
        ]
        .into_iter()
        .enumerate()
        {
            let mut raw = addr.to_le_bytes().to_vec();
            raw.extend(len.to_le_bytes());
            raw.extend(flags.to_le_bytes());
            raw.extend((head + i as u16 + 1).to_le_bytes());
            self.put((u64::from(head) + i as u64) * 16, &raw);
        }
        self.put(AVAIL + 4 + u64::from(self.avail % SIZE) * 2, &head.to_le_bytes());
        self.avail += 1;
        self.put(AVAIL + 2, &self.avail.to_le_bytes());
    }

    fn used(&self) -> u16 {
        self.u16_at(USED + 2)
    }

    fn status(&self, slot: u16) -> u8 {
        (self.u16_at(0x3000 + u64::from(slot) * 64 + 16) & 0xff) as u8
    }
}

fn region(file: &File, guest: u64) -> VhostUserMemoryRegionInfo {
    VhostUserMemoryRegionInfo {
        guest_phys_addr: guest,
        memory_size: MEMORY,
        userspace_addr: USER + (guest - GUEST),
        mmap_offset: 0,
        mmap_handle: file.as_raw_fd(),
    }
}

fn negotiate(path: &Path) -> Frontend {
    negotiate_on(UnixStream::connect(path).unwrap())
}

fn negotiate_on(stream: UnixStream) -> Frontend {
    let mut frontend = Frontend::from_stream(stream, 4);
    frontend.set_owner().unwrap();
    let features = frontend.get_features().unwrap();
    frontend.set_features(features & !(1 << 29)).unwrap();
    let protocol = frontend.get_protocol_features().unwrap();
    assert!(
        protocol
            .contains(VhostUserProtocolFeatures::INFLIGHT_SHMFD | VhostUserProtocolFeatures::RESET_DEVICE)
    );
    frontend.set_protocol_features(protocol).unwrap();
    frontend.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
    frontend
}

fn start(frontend: &mut Frontend, driver: &Driver, base: u16) {
    frontend.set_mem_table(&[region(&driver.memory, GUEST)]).unwrap();
    start_rings(frontend, SIZE, base);
}

/// Starts the first queue, with `size` entries. Returns its kick.
pub(crate) fn start_rings(frontend: &mut Frontend, size: u16, base: u16) -> EventFd {
    frontend.set_vring_num(0, size).unwrap();
    let rings = VringConfigData {
        queue_max_size: size,
        queue_size: size,
        flags: 0,
        desc_table_addr: USER,
        used_ring_addr: USER + USED,
        avail_ring_addr: USER + AVAIL,
        log_addr: None,
    };
    frontend.set_vring_addr(0, &rings).unwrap();
    frontend.set_vring_base(0, base).unwrap();
    let kick = EventFd::new(0).unwrap();
    frontend.set_vring_call(0, &EventFd::new(0).unwrap()).unwrap();
    frontend.set_vring_kick(0, &kick).unwrap();
    frontend.set_vring_enable(0, true).unwrap();
    kick
}

/// A new VMM with a running queue.
fn connect(path: &Path) -> (Frontend, Driver) {
    let (mut frontend, driver) = (negotiate(path), Driver::new());
    start(&mut frontend, &driver, 0);
    (frontend, driver)
}

/// A device of 1 MiB: its directory, its socket, its plane and its export.
pub(super) fn served() -> (TempDir, PathBuf, Arc<TestPlane>, Export) {
    let dir = tempfile::tempdir().unwrap();
    let (path, plane) = (dir.path().join("disk.sock"), TestPlane::new(1 << 20));
    let export = Export::new(DeviceId(1), config(1 << 20), &path, plane.clone()).unwrap();
    (dir, path, plane, export)
}

fn wait_until_taken(plane: &TestPlane, requests: usize) {
    wait_until("the requests are taken", || {
        plane.control.taken.load(Ordering::Relaxed) == requests
    });
}

#[test]
fn a_socket_is_private_and_replaces_only_a_stale_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("disk.sock");
    let plane = TestPlane::new(1 << 20);
    // A stale socket of a dead process is replaced.
    drop(UnixListener::bind(&path).unwrap());
    let export = Export::new(DeviceId(1), config(1 << 20), &path, plane.clone()).unwrap();
    assert_eq!(
        std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let second = Export::new(DeviceId(2), config(1 << 20), &path, plane.clone());
    assert!(matches!(second, Err(ServeError::InUse(_))));
    drop(export);
    assert!(!path.exists());
    std::fs::write(&path, "mine").unwrap();
    let over_a_file = Export::new(DeviceId(2), config(1 << 20), &path, plane.clone());
    assert!(matches!(over_a_file, Err(ServeError::NotASocket(_))));
    assert_eq!(std::fs::read(&path).unwrap(), b"mine");
}

#[test]
fn broken_connections_leave_the_device_usable() {
    let (dir, path, plane, export) = served();
    let other = dir.path().join("b.sock");
    let _other = Export::new(DeviceId(2), config(1 << 20), &other, plane.clone()).unwrap();
    let descriptors = || std::fs::read_dir("/proc/self/fd").unwrap().count();
    let before = descriptors();
    for i in 0..100u32 {
        let mut stream = UnixStream::connect(&path).unwrap();
        // GET_FEATURES, then a SET_FEATURES that ends early, or a message that is not valid.
        stream.write_all(&[1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]).unwrap();
        stream.read_exact(&mut [0; 20]).unwrap();
        let half = [2, 0, 0, 0, 1, 0, 0, 0, 8, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7];
        match i % 3 {
            0 => stream.write_all(&half[..1 + i as usize % 18]).unwrap(),
            1 => stream.write_all(&[0xee; 40]).unwrap(),
            _ => stream
                .write_all(&[2, 0, 0, 0, 1, 0, 0, 0, 0xff, 0xff, 0xff, 0x7f])
                .unwrap(),
        }
    }
    // A message that is never completed blocks only its own device.
    let mut stuck = UnixStream::connect(&path).unwrap();
    stuck.write_all(&[2, 0, 0]).unwrap();
    let (frontend, mut driver) = connect(&other);
    driver.write_sector(0, 1, GUEST);
    wait_until("the other device answers", || driver.used() == 1);
    assert_eq!(driver.status(0), 0);
    drop(stuck);
    drop(frontend);
    // The first device works again after that.
    let (frontend, mut driver) = connect(&path);
    driver.write_sector(0, 1, GUEST);
    wait_until("the device answers", || driver.used() == 1);
    assert_eq!(frontend.get_vring_base(0).unwrap(), 1);
    drop((frontend, driver));
    wait_until("all connections end", || !export.connected());
    assert_eq!(export.shared().counters.connections.load(Ordering::Relaxed), 102);
    // The limit is not exact, because other tests of this process open and close descriptors, too.
    wait_until("descriptors are closed", || descriptors() < before + 60);
}

/// There are more blocked clients than threads that serve connections. Some have sent half a message, some do not read
/// answers, and some wait for a request that does not end.
#[test]
fn blocked_clients_do_not_delay_others() {
    const MANY: usize = 16;
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str, n: usize| dir.path().join(format!("{name}{n}.sock"));
    let plane = TestPlane::new(1 << 20);
    let serve = |path: &Path, plane: &Arc<TestPlane>| {
        Export::new(DeviceId(1), config(1 << 20), path, plane.clone()).unwrap()
    };
    let mut exports = Vec::new();
    let mut stuck = Vec::new();
    for n in 0..MANY {
        exports.push(serve(&path("half", n), &plane));
        let mut half = UnixStream::connect(path("half", n)).unwrap();
        half.write_all(&[2, 0, 0, 0, 1, 0, 0, 0, 8, 0, 0, 0, 1]).unwrap();
        stuck.push(half);
        exports.push(serve(&path("deaf", n), &plane));
        let mut deaf = UnixStream::connect(path("deaf", n)).unwrap();
        deaf.set_write_timeout(Some(Duration::from_millis(100))).unwrap();
        // Send until the socket accepts no more.
        let ask = [1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0].repeat(1000);
        while deaf.write_all(&ask).is_ok() {}
        stuck.push(deaf);
    }
    let mut hung = Vec::new();
    for n in 0..MANY {
        let plane = TestPlane::new(1 << 20);
        exports.push(serve(&path("hung", n), &plane));
        let (frontend, mut driver) = connect(&path("hung", n));
        plane.control.hold.store(true, Ordering::Relaxed);
        driver.write_sector(0, 1, GUEST);
        wait_until_taken(&plane, 1);
        let stopping = std::thread::spawn(move || frontend.get_vring_base(0).unwrap());
        hung.push((plane, stopping));
    }
    std::thread::sleep(Duration::from_millis(50));
    exports.push(serve(&path("other", 0), &plane));
    let (frontend, mut driver) = connect(&path("other", 0));
    driver.write_sector(0, 1, GUEST);
    wait_until("the other device answers", || driver.used() == 1);
    assert_eq!(frontend.get_vring_base(0).unwrap(), 1);
    for (plane, stopping) in hung {
        assert!(
            !stopping.is_finished(),
            "a queue was stopped with a request in flight"
        );
        plane.control.hold.store(false, Ordering::Relaxed);
        assert_eq!(stopping.join().unwrap(), 1);
    }
}

#[test]
fn memory_is_removed_only_when_no_request_is_in_flight() {
    let (_dir, path, plane, _export) = served();
    let (mut frontend, mut driver) = connect(&path);
    let extra = tempfile::tempfile_in("/dev/shm").unwrap();
    extra.set_len(MEMORY).unwrap();
    extra.write_all_at(&[0x5a; 512], 0).unwrap();
    let added = region(&extra, GUEST + MEMORY);
    frontend.add_mem_region(&added).unwrap();
    plane.control.hold.store(true, Ordering::Relaxed);
    driver.write_sector(0, 3, GUEST + MEMORY);
    wait_until_taken(&plane, 1);
    let removing = std::thread::spawn(move || {
        frontend.remove_mem_region(&added).unwrap();
        frontend
    });
    std::thread::sleep(Duration::from_millis(30));
    assert!(
        !removing.is_finished(),
        "memory was removed with a request in flight"
    );
    assert_eq!(driver.used(), 0);
    plane.control.hold.store(false, Ordering::Relaxed);
    let mut frontend = removing.join().unwrap();
    wait_until("the request is answered", || driver.used() == 1);
    assert_eq!(
        (driver.status(0), plane.control.data.lock().unwrap()[3 * 512]),
        (0, 0x5a)
    );
    // The address is not mapped any more, so a request with it fails.
    driver.write_sector(1, 4, GUEST + MEMORY);
    wait_until("the second request is answered", || driver.used() == 2);
    assert_eq!(driver.status(1), 1);
    assert!(
        frontend
            .remove_mem_region(&region(&extra, GUEST + MEMORY))
            .is_err()
    );
}

/// When the connection is closed, the VMM lets the guest reuse the memory of its requests. So none may be in flight then.
#[test]
fn an_export_ends_its_queues_before_its_connection() {
    let (_dir, path, plane, export) = served();
    let stream = UnixStream::connect(&path).unwrap();
    let mut line = stream.try_clone().unwrap();
    let mut frontend = negotiate_on(stream);
    let mut driver = Driver::new();
    start(&mut frontend, &driver, 0);
    plane.control.hold.store(true, Ordering::Relaxed);
    driver.write_sector(0, 3, GUEST);
    wait_until_taken(&plane, 1);
    let closed = std::thread::spawn(move || {
        assert_eq!(line.read(&mut [0; 1]).unwrap_or(0), 0);
        driver.used()
    });
    let ending = std::thread::spawn(move || drop(export));
    std::thread::sleep(Duration::from_millis(100));
    plane.control.hold.store(false, Ordering::Relaxed);
    assert_eq!(closed.join().unwrap(), 1, "closed with a request in flight");
    ending.join().unwrap();
}

#[test]
fn the_next_process_resumes_requests_from_the_in_flight_log() {
    resume_from_a_log_for(SIZE);
}

#[test]
fn a_queue_may_be_larger_than_the_front_end_has_said() {
    resume_from_a_log_for(SIZE / 2);
}

fn resume_from_a_log_for(size: u16) {
    let (dir, path, plane, export) = served();
    let next = dir.path().join("b.sock");
    let mut frontend = negotiate(&path);
    let mut driver = Driver::new();
    let asked = VhostUserInflight::new(0, 0, 4, size);
    let (log, file) = frontend.get_inflight_fd(&asked).unwrap();
    assert_eq!(log.queue_size, size);
    frontend.set_inflight_fd(&log, file.as_raw_fd()).unwrap();
    start(&mut frontend, &driver, 0);
    driver.put(0x8000, &[0x77; 512]);
    driver.write_sector(0, 1, GUEST + 0x8000);
    wait_until("the first is done", || driver.used() == 1);
    // The first process takes two more requests and never answers them.
    plane.control.hold.store(true, Ordering::Relaxed);
    driver.write_sector(1, 2, GUEST + 0x8000);
    driver.write_sector(2, 3, GUEST + 0x8000);
    wait_until_taken(&plane, 3);
    std::mem::forget((export, frontend));
    for instance in [7, 8] {
        let again = TestPlane::new(1 << 20);
        let mut config = config(1 << 20);
        config.instance = instance;
        let export = Export::new(DeviceId(1), config, &next, again.clone()).unwrap();
        let mut frontend = negotiate(&next);
        frontend.set_inflight_fd(&log, file.as_raw_fd()).unwrap();
        start(&mut frontend, &driver, driver.used());
        if instance == 7 {
            wait_until("both are resumed", || driver.used() == 3);
            assert_eq!((driver.status(1), driver.status(2)), (0, 0));
            let data = again.control.data.lock().unwrap();
            assert_eq!((data[512], data[2 * 512], data[3 * 512]), (0, 0x77, 0x77));
        } else {
            // The volume has another instance, so its contents were lost. The guest must get errors, not the new contents.
            driver.write_sector(3, 5, GUEST + 0x8000);
            wait_until("it is answered", || driver.used() == 4);
            assert_eq!(
                (driver.status(3), again.control.data.lock().unwrap()[5 * 512]),
                (1, 0)
            );
            assert!(!again.control.reports.lock().unwrap().is_empty());
            // After a reset of the device it works.
            frontend.reset_device().unwrap();
            let mut driver = Driver::new();
            frontend.set_features(frontend.get_features().unwrap()).unwrap();
            start(&mut frontend, &driver, 0);
            driver.write_sector(0, 5, GUEST + 0x8000);
            wait_until("it works after a reset", || driver.used() == 1);
            assert_eq!(driver.status(0), 0);
        }
        drop(frontend);
        drop(export);
    }
    plane.control.hold.store(false, Ordering::Relaxed);
    std::mem::forget(Arc::clone(&plane));
}

#[test]
fn configuration_cache_mode_and_resize() {
    let (_dir, path, _, export) = served();
    let mut frontend = negotiate(&path);
    let flags = VhostUserConfigFlags::WRITABLE;
    let space = |frontend: &mut Frontend| frontend.get_config(0, 60, flags, &[0; 60]).unwrap().1;
    let now = space(&mut frontend);
    assert_eq!(now[..8], 2048u64.to_le_bytes());
    assert_eq!(
        (&now[20..24], now[24], now[32], &now[34..36]),
        (&[0, 2, 0, 0][..], 3, 1, &[4, 0][..])
    );
    // Windows' driver has room for 16 ranges of a discard, and does not check that.
    assert_eq!([&now[40..44], &now[52..56]], [16u32.to_le_bytes(); 2]);
    // It reports the alignment as the unit of thin provisioning, and Windows fails to optimise with a small one.
    assert_eq!(now[44..48], 128u32.to_le_bytes());
    // Cloud Hypervisor up to 50.2 reads the same configuration at another offset.
    let other = frontend.get_config(0x100, 60, flags, &[0; 60]).unwrap().1;
    assert_eq!(other, now);
    assert!(!export.shared().write_through());
    frontend.set_config(32, flags, &[0]).unwrap();
    assert!(export.shared().write_through());
    // Other changes are refused, and the connection stays open.
    assert!(frontend.set_config(0, flags, &[9]).is_err());
    frontend.set_config(32, flags, &[1]).unwrap();
    assert!(!export.shared().write_through());
    // A driver without FLUSH relies on write-through.
    let features = frontend.get_features().unwrap();
    frontend.set_features(features & !(1 << 9)).unwrap();
    assert!(export.shared().write_through());
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    frontend.set_backend_request_fd(&theirs).unwrap();
    drop(theirs);
    let noticed = |ours: &mut UnixStream| {
        let mut notice = [0; 13];
        ours.set_nonblocking(true).unwrap();
        let got = ours.read(&mut notice).unwrap_or(0);
        assert!(got == 0 || notice[..got] == [2, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
        got > 0
    };
    // Before the guest uses the device, a notification would be ignored, so there is none.
    export.resize(4 << 20);
    assert!(!noticed(&mut ours));
    let driver = Driver::new();
    start(&mut frontend, &driver, 0);
    assert!(noticed(&mut ours));
    // The guest has not read the new size, so it may have missed the notification while its driver was starting.
    wait_until("the notification is repeated", || {
        export.look();
        noticed(&mut ours)
    });
    let base = frontend.get_vring_base(0).unwrap();
    start(&mut frontend, &driver, base as u16);
    assert!(noticed(&mut ours));
    assert_eq!(space(&mut frontend)[..8], 8192u64.to_le_bytes());
    let base = frontend.get_vring_base(0).unwrap();
    start(&mut frontend, &driver, base as u16);
    assert!(!noticed(&mut ours), "the guest has read the new size");
    export.resize(8 << 20);
    assert!(noticed(&mut ours));
    assert_eq!(space(&mut frontend)[..8], 16384u64.to_le_bytes());
    // A driver that selects a feature that was not offered is disconnected.
    assert!(frontend.set_features(1 << 60).is_err());
    wait_until("the connection is closed", || !export.connected());
}

#[test]
fn a_broken_queue_is_reported_once() {
    let (_dir, path, plane, export) = served();
    let mut frontend = negotiate(&path);
    let driver = Driver::new();
    let error = EventFd::new(libc::EFD_NONBLOCK).unwrap();
    frontend.set_vring_err(0, &error).unwrap();
    start(&mut frontend, &driver, 0);
    assert!(error.read().is_err());
    export.look();
    // A descriptor number beyond the end of the queue.
    driver.put(AVAIL + 4, &SIZE.to_le_bytes());
    driver.put(AVAIL + 2, &1u16.to_le_bytes());
    wait_until("the queue is broken", || {
        export.shared().counters.queues_broken.load(Ordering::Relaxed) == 1
    });
    wait_until("the front end is notified", || {
        error.read().is_ok_and(|times| times == 1)
    });
    export.look();
    export.look();
    let reports = plane.control.reports.lock().unwrap();
    assert!(reports.len() == 1 && reports[0].contains("virtio"), "{reports:?}");
}

#[test]
fn a_queue_continues_when_the_memory_of_its_rings_is_removed_and_added_again() {
    let (_dir, path, _, _export) = served();
    let (mut frontend, mut driver) = connect(&path);
    driver.write_sector(0, 1, GUEST);
    wait_until("the first is answered", || driver.used() == 1);
    frontend
        .remove_mem_region(&region(&driver.memory, GUEST))
        .unwrap();
    driver.write_sector(1, 2, GUEST);
    frontend.add_mem_region(&region(&driver.memory, GUEST)).unwrap();
    // QEMU sends no further message after this, so the queue must continue by itself.
    wait_until("the second is answered", || driver.used() == 2);
}

#[test]
fn the_in_flight_log_records_whether_the_guest_flushes() {
    let (dir, path, plane, export) = served();
    let next = dir.path().join("b.sock");
    let mut frontend = negotiate(&path);
    let mut driver = Driver::new();
    let asked = VhostUserInflight::new(0, 0, 4, SIZE);
    let (log, file) = frontend.get_inflight_fd(&asked).unwrap();
    frontend.set_inflight_fd(&log, file.as_raw_fd()).unwrap();
    start(&mut frontend, &driver, 0);
    frontend
        .set_config(32, VhostUserConfigFlags::WRITABLE, &[0])
        .unwrap();
    driver.write_sector(0, 1, GUEST);
    wait_until("it is answered", || driver.used() == 1);
    assert!(export.shared().write_through());
    // The process dies. The front end repeats all messages to the next one, except those about the configuration.
    std::mem::forget(frontend);
    let again = Export::new(DeviceId(1), config(1 << 20), &next, plane.clone()).unwrap();
    let mut frontend = negotiate(&next);
    frontend.set_inflight_fd(&log, file.as_raw_fd()).unwrap();
    assert!(again.shared().write_through());
    // A reset does not mean that the guest flushes now. Only the guest can change that.
    frontend.reset_device().unwrap();
    frontend.set_features(frontend.get_features().unwrap()).unwrap();
    assert!(again.shared().write_through());
    frontend.set_inflight_fd(&log, file.as_raw_fd()).unwrap();
    frontend
        .set_config(32, VhostUserConfigFlags::WRITABLE, &[1])
        .unwrap();
    assert!(!again.shared().write_through());
    // This change is recorded, too.
    std::mem::forget((export, again, frontend));
    let third = Export::new(DeviceId(1), config(1 << 20), &dir.path().join("c.sock"), plane).unwrap();
    let mut frontend = negotiate(&dir.path().join("c.sock"));
    assert!(third.shared().write_through());
    frontend.set_inflight_fd(&log, file.as_raw_fd()).unwrap();
    assert!(!third.shared().write_through());
}

/// After a reset of the guest there is no log with its choice, and its VMM still shows it the configuration that it read before.
#[test]
fn a_guest_is_expected_to_flush_only_if_it_has_read_that_there_is_a_cache() {
    let (_dir, path, _, export) = served();
    let flags = VhostUserConfigFlags::WRITABLE;
    let through = || export.shared().write_through();
    // A VMM reconnects to a new process, and does not read the configuration before its guest continues.
    let mut frontend = negotiate(&path);
    let driver = Driver::new();
    start(&mut frontend, &driver, 0);
    assert!(through());
    frontend.get_config(0, 60, flags, &[0; 60]).unwrap();
    assert!(
        through(),
        "the guest continues with the configuration that it knew"
    );
    drop(frontend);
    wait_until("the connection ends", || !export.connected());
    // A new VM reads the configuration first.
    let mut frontend = negotiate(&path);
    frontend.get_config(0, 60, flags, &[0; 60]).unwrap();
    start(&mut frontend, &driver, 0);
    assert!(!through());
}

#[test]
fn unsuitable_memory_files_and_queue_sizes_are_refused() {
    let (_dir, path, _, export) = served();
    let short = tempfile::tempfile_in("/dev/shm").unwrap();
    short.set_len(100).unwrap();
    // A regular file, but an access could block, depending on its file system.
    let odd = File::open("/proc/self/mem").unwrap();
    for file in [File::open("/dev/zero").unwrap(), short, odd] {
        let frontend = negotiate(&path);
        assert!(frontend.set_mem_table(&[region(&file, GUEST)]).is_err());
    }
    let driver = Driver::new();
    let overlapping = [
        region(&driver.memory, GUEST),
        region(&driver.memory, GUEST + 4096),
    ];
    assert!(negotiate(&path).set_mem_table(&overlapping).is_err());
    for num in [0, 3, 512] {
        assert!(negotiate(&path).set_vring_num(1, num).is_err());
    }
    wait_until("all refused connections end", || !export.connected());
    assert!(export.shared().counters.messages_refused.load(Ordering::Relaxed) >= 6);
}

/// QEMU does not notice the end of its connection while it does not use the device, because its guest is paused or has no
/// driver. On the next connection it continues with the features that it negotiated before.
#[test]
fn a_front_end_may_reconnect_without_negotiation() {
    let (_dir, path, _, export) = served();
    let mut frontend = negotiate(&path);
    let features = frontend.get_features().unwrap() & !(1 << 29);
    let asked = VhostUserInflight::new(0, 0, 1, SIZE);
    let (log, file) = frontend.get_inflight_fd(&asked).unwrap();
    drop(frontend);
    wait_until("the connection ends", || !export.connected());

    let stream = UnixStream::connect(&path).unwrap();
    let send = |code: u32, flags: u32, payload: &[u8], file: Option<&File>| {
        let header = [code, flags, payload.len() as u32].map(u32::to_le_bytes).concat();
        let message = [&header, payload].concat();
        let fds: Vec<_> = file.iter().map(|file| file.as_raw_fd()).collect();
        stream.send_with_fds(&[&message[..]], &fds).unwrap();
    };
    send(SET_FEATURES, 1, &features.to_le_bytes(), None);
    let region = [
        &log.mmap_size.to_le_bytes()[..],
        &log.mmap_offset.to_le_bytes(),
        &log.num_queues.to_le_bytes(),
        &log.queue_size.to_le_bytes(),
        &[0; 4],
    ];
    send(SET_INFLIGHT_FD, 1, &region.concat(), Some(&file));
    // The front end sends its memory regions again and waits for the answer.
    let mut driver = Driver::new();
    let table = [1, GUEST, MEMORY, USER, 0].map(u64::to_le_bytes).concat();
    send(SET_MEM_TABLE, 9, &table, Some(&driver.memory));
    let mut reply = [0; 20];
    (&stream).read_exact(&mut reply).unwrap();
    assert_eq!((reply[0], reply[12]), (SET_MEM_TABLE as u8, 0));
    let mut frontend = Frontend::from_stream(stream, 4);
    frontend.get_features().unwrap();
    frontend.set_features(features).unwrap();
    start_rings(&mut frontend, SIZE, 0);
    driver.write_sector(0, 1, GUEST);
    wait_until("the device answers", || driver.used() == 1);
    assert_eq!(driver.status(0), 0);
}
