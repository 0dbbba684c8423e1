//! Tests that run a reactor turn by turn, without a thread. A mailbox stands in for a second reactor.

#[cfg(target_arch = "x86_64")]
mod cost;
mod direct;
mod served;
mod stalls;
mod waiting;

use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use super::address::To;
use super::*;
use crate::buffers::Lent;
use crate::config::{Outcome, Replica, ReplicaState, VolumeConfig};
use crate::disk::faulty::{Fault, FaultyDisk, Kinds, Rule};
use crate::disk::memory_disk::MemoryDisk;
use crate::disk::{Busy, Completion, Disk, DiskInfo, Io, IoError, Token};
use crate::frontend::tests::simple;
use crate::frontend::{Guest, Return};
use crate::geometry::Geometry;
use crate::ids::{
    BLOCK, BootId, CHUNK, DiskUuid, EXTENT, Generation, LayerId, PowerId, Version, VolumeId, VolumeIndex,
};
use crate::messages::{Command, DiskService, DiskUp, QueueKey};
use crate::plane::Plane;
use crate::reactor::EventFd;
use crate::reactor::mailbox::mailbox;
use crate::reactor::pin::allowed_cores;
use crate::replica::{Header, Reply, Request, Status};
use crate::store::{FormatOptions, OpenOptions, Store};

struct Scene {
    shard: Shard,
    /// The mailbox of the second reactor, which owns the disks and volumes with odd indexes.
    other: Receiver<Message>,
    events: mpsc::Receiver<Event>,
}

impl Scene {
    fn new() -> Self {
        let wakers = [Waker::new().unwrap(), Waker::new().unwrap()];
        let (to_itself, inbox) = mailbox(64, &wakers[0]);
        let (to_other, other) = mailbox(64, &wakers[1]);
        let (sender, events) = mpsc::channel();
        let setup = ReactorSetup {
            number: 0,
            core: 0,
            contention: Arc::default(),
            activity: Arc::default(),
            pressure: Arc::default(),
        };
        let [waker, _] = wakers;
        let peers = vec![to_itself, to_other];
        let shard = Shard::new(setup, waker, inbox, peers, sender).unwrap();
        Scene { shard, other, events }
    }

    /// Runs turns until `look` returns a value.
    fn until<T>(&mut self, mut look: impl FnMut(&mut Self) -> Option<T>) -> T {
        let begun = Instant::now();
        loop {
            if let Some(found) = look(self) {
                return found;
            }
            assert!(
                begun.elapsed() < Duration::from_secs(60),
                "the condition timed out"
            );
            self.shard.turn();
        }
    }

    /// Advances the time with regular ticks, so that it does not look like a process pause.
    fn pass(&mut self, from: u64, to: u64) {
        for now in (from..to).step_by(500) {
            self.shard.clock.set(now);
            self.shard.tick();
        }
    }

    /// From now on only [`Scene::pass`] ticks.
    fn stop_ticks(&mut self) {
        self.shard.clock.set(u64::MAX / 2);
        self.shard.clock.begin_tick();
        self.shard.clock.read();
    }

    /// Takes all buffers for requests of this length.
    fn hoard(&mut self, len: usize) -> Vec<Lent> {
        std::iter::from_fn(|| self.shard.lending.pool.take(0, len as u32)).collect()
    }

    /// Submits guest writes to a new volume. Its disk is down, so writes that get buffers stay in flight.
    fn write(&mut self, volume: u16, lens: &[usize]) -> QueueKey {
        let guest = Guest::new(16, false).unwrap();
        for (n, &len) in (0..).zip(lens) {
            simple(&guest, 3 * n, 1, 0, len as u32);
            guest.offer(n, 3 * n);
        }
        guest.set_avail_idx(lens.len() as u16);
        let (device, index) = (u32::from(volume), 0);
        let (key, volume) = (QueueKey { device, index }, VolumeIndex(volume));
        let config = config(&up(9, 1));
        self.shard.command(Command::AddVolume(volume, config, Vec::new()));
        let queue = Box::new(guest.queue(0, false, None));
        self.shard.command(Command::StartQueue(key, volume, queue));
        self.shard.poll_queues();
        key
    }

    fn add_disk(&mut self, up: DiskUp, service: DiskService) {
        let (reply, added) = mpsc::channel();
        self.shard.command(Command::AddDisk(up, service, reply));
        added.recv().unwrap().unwrap();
        self.shard.command(Command::DiskUp(up));
    }

    /// Sends a seal from the second reactor to the disk and boot in `up`.
    fn seal(&mut self, up: DiskUp) -> Reply {
        let to = To::Volume {
            volume: VolumeIndex(1),
            request: 7,
        };
        let header = Header {
            volume: VolumeId(1),
            generation: Generation(1),
            stable: Version::ZERO,
        };
        let tag = Address { shard: 1, to }.pack();
        self.shard
            .serve(tag, (up.index, up.boot), &header, &Request::Seal);
        self.until(|scene| match scene.other.receive()? {
            Message::Reply { tag: to, reply } => {
                assert_eq!(to, tag);
                Some(reply)
            }
            _ => panic!("expected only the reply to the seal"),
        })
    }
}

fn up(index: u16, boot: u128) -> DiskUp {
    DiskUp {
        index: DiskIndex(index),
        uuid: DiskUuid(u128::from(index) + 1),
        boot: BootId(boot),
        power: PowerId(1),
        inline: true,
        null: true,
        seeks: false,
    }
}

fn store(up: &DiskUp) -> (Box<Store>, MemoryDisk) {
    let mut device = MemoryDisk::new(64 << 20).unwrap();
    let options = FormatOptions {
        uuid: up.uuid,
        journal_bytes: None,
        force: false,
        already_zero: true,
    };
    Store::format(&mut device, &options).unwrap();
    let options = OpenOptions {
        boot: up.boot,
        power: up.power,
        cache_bytes: 1 << 20,
        upgrade: true,
        ..OpenOptions::default()
    };
    let (store, _) = Store::open(&mut device, &options).unwrap();
    (Box::new(store), device)
}

#[test]
fn a_request_for_an_earlier_boot_of_a_disk_is_refused() {
    for null in [true, false] {
        let mut scene = Scene::new();
        let service = |up: &DiskUp| {
            if null {
                return DiskService::Null;
            }
            let (store, device) = store(up);
            DiskService::Store(store, Box::new(device))
        };
        let (first, second) = (up(0, 1), up(0, 2));
        scene.add_disk(first, service(&first));
        assert!(matches!(scene.seal(first), Reply::Sealed(sealed) if sealed.boot == first.boot));
        scene.shard.command(Command::FailDisk(first.index));
        let failed = scene.until(|scene| match scene.events.try_recv().ok()? {
            Event::DiskFailed { disk, .. } => Some(disk),
            _ => None,
        });
        assert_eq!(failed, first.index);
        scene.shard.command(Command::DiskDown(first.index));
        scene.add_disk(second, service(&second));
        assert_eq!(scene.seal(first), Reply::Refused(Status::DiskFailed));
        assert!(matches!(scene.seal(second), Reply::Sealed(sealed) if sealed.boot == second.boot));
    }
}

/// If both of its disks were distrusted needlessly, a volume would report intact writes as lost.
#[test]
fn only_a_disk_that_may_have_lost_writes_is_distrusted() {
    let pulled = Kinds {
        flushes: true,
        ..Kinds::WRITES
    };
    for (kinds, error, distrusted) in [
        (Kinds::WRITES, IoError::NoSpace, false),
        (Kinds::WRITES, IoError::Media, false),
        (pulled, IoError::Media, true),
        (Kinds::WRITES, IoError::Gone, true),
        (Kinds::FLUSHES, IoError::Media, true),
    ] {
        let mut scene = Scene::new();
        let up = up(0, 1);
        let (store, device) = store(&up);
        let (device, faults) = FaultyDisk::new(Box::new(device));
        faults.add(Rule::always(kinds, Fault::Fail(error)));
        scene.add_disk(up, DiskService::Store(store, Box::new(device)));
        // The seal writes and flushes a journal block.
        assert_eq!(scene.seal(up), Reply::Refused(Status::DiskFailed));
        let mut told = false;
        scene.until(|scene| match scene.events.try_recv().ok()? {
            Event::Distrusted(disk) => {
                assert_eq!(disk, up.index);
                told = true;
                None
            }
            Event::DiskFailed { .. } => Some(()),
            _ => None,
        });
        assert_eq!(told, distrusted, "{kinds:?} {error:?}");
    }
}

fn config(disk: &DiskUp) -> VolumeConfig {
    VolumeConfig {
        id: VolumeId(1),
        head: LayerId(1),
        size: CHUNK,
        geometry: Geometry::new(256 << 10, 1).unwrap(),
        generation: Generation(1),
        config: 1,
        chunks: [vec![replica(disk, ReplicaState::InSync)]].into_iter().collect(),
        history: Default::default(),
        code: Default::default(),
        stamp: Default::default(),
        salvage: None,
    }
}

fn replica(disk: &DiskUp, state: ReplicaState) -> Replica {
    Replica {
        disk: disk.uuid,
        state,
        incarnation: 1,
        boot: BootId::default(),
        power: PowerId::default(),
        lost: false,
        past: Default::default(),
    }
}

#[test]
fn a_disk_added_by_a_proposal_outcome_is_connected() {
    let mut scene = Scene::new();
    let (here, there) = (up(0, 1), up(1, 1));
    scene.add_disk(here, DiskService::Null);
    scene.shard.command(Command::DiskUp(there));
    let volume = VolumeIndex(0);
    let mut config = config(&here);
    scene
        .shard
        .command(Command::AddVolume(volume, config.clone(), vec![here]));
    scene.until(|scene| match scene.events.try_recv().ok()? {
        Event::Proposal(..) => Some(()),
        _ => None,
    });
    config.config += 1;
    config
        .chunks
        .edit(0)
        .push(replica(&there, ReplicaState::Rebuilding));
    scene
        .shard
        .command(Command::Decided(volume, Outcome::Moved(config)));
    scene.shard.mailboxes.flush(&mut scene.shard.ring);
    let Some(Message::Request {
        disk, boot, request, ..
    }) = scene.other.receive()
    else {
        panic!("no request was sent to the new disk");
    };
    assert_eq!((disk, boot, request), (there.index, there.boot, Request::Seal));
}

#[test]
fn a_queue_without_free_operation_slots_lets_the_reactor_sleep() {
    let guest = Guest::new(16, false).unwrap();
    let mut scene = Scene::new();
    let kick = EventFd::new().unwrap().as_fd().try_clone_to_owned().unwrap();
    let key = QueueKey { device: 1, index: 0 };
    let queue = Box::new(guest.queue_kicked(kick));
    scene
        .shard
        .command(Command::StartQueue(key, VolumeIndex(0), queue));
    scene.shard.turn();
    scene.shard.ops = Ops::new(0);
    simple(&guest, 0, 4, 0, 0);
    guest.offer(0, 0);
    guest.set_avail_idx(1);
    assert!(!scene.shard.arm_queues(), "no slot is free, so there is no work");
    scene.shard.ops = Ops::new(1);
    assert!(scene.shard.arm_queues(), "a slot is free, so there is work");
}

#[test]
fn on_a_shared_core_the_second_idle_turn_ends_in_a_sleep_and_ticks_go_on() {
    let (mut shard, mut idle) = (Scene::new().shard, IdlePolicy::default());
    shard.contention = Arc::new(CoreContention::shared());
    // From here on the time is later than that of the first tick.
    std::thread::sleep(Duration::from_millis(clock::TICK_MS));
    for sleeps in 1..=2 {
        shard.clock.set(0);
        shard.clock.begin_tick();
        shard.turn_or_sleep(&mut idle);
        shard.clock.set(clock::TICK_MS);
        assert_eq!(
            (shard.stats.sleeps, shard.clock.is_tick_due()),
            (sleeps - 1, false)
        );
        shard.turn_or_sleep(&mut idle);
        assert_eq!(shard.stats.sleeps, sleeps);
    }
}

/// A disk that never completes its first write, and accepts no I/O after it.
struct Hung {
    disk: MemoryDisk,
    /// The buffer address of the stuck write.
    kept: Arc<OnceLock<usize>>,
}

impl Disk for Hung {
    fn info(&self) -> &DiskInfo {
        Disk::info(&self.disk)
    }

    unsafe fn submit(
        &mut self,
        ring: &mut Ring,
        token: Token,
        io: Io,
        done: &mut Vec<Completion>,
    ) -> Result<(), Busy> {
        if self.in_flight() > 0 {
            return Err(Busy);
        }
        if let Io::Write { data, .. } = io {
            // SAFETY: the caller's obligations.
            let ptr = unsafe { data.contiguous(BLOCK) }.expect("the store's pages are contiguous");
            self.kept.set(ptr.as_ptr() as usize).unwrap();
            return Ok(());
        }
        // SAFETY: passed on.
        unsafe { self.disk.submit(ring, token, io, done) }
    }

    fn in_flight(&self) -> usize {
        usize::from(self.kept.get().is_some())
    }
}

fn hung(up: &DiskUp) -> (DiskService, Arc<OnceLock<usize>>) {
    let kept = Arc::new(OnceLock::new());
    let (store, disk) = store(up);
    let disk = Hung {
        disk,
        kept: Arc::clone(&kept),
    };
    (DiskService::Store(store, Box::new(disk)), kept)
}

#[test]
fn a_disk_with_a_full_queue_lets_the_reactor_sleep() {
    let mut scene = Scene::new();
    let up = up(0, 1);
    let (service, kept) = hung(&up);
    scene.add_disk(up, service);
    let (reply, _closed) = mpsc::channel();
    scene.shard.command(Command::CloseDisk(up.index, reply));
    scene.until(|_| kept.get().copied());
    let served = scene.shard.local_disks.store_mut(up.index).unwrap();
    served.waiting.push_back((Token(0), Io::Flush));
    scene.shard.turn();
    assert!(scene.shard.may_sleep());
}

/// A volume's seal is stuck. The disk counts as silent only if it completes no other I/O either.
#[test]
fn a_disk_busy_with_other_volumes_is_not_silent() {
    for works in [true, false] {
        let mut scene = Scene::new();
        let up = up(0, 1);
        scene.add_disk(up, hung(&up).0);
        let volume = Command::AddVolume(VolumeIndex(0), config(&up), vec![up]);
        scene.shard.command(volume);
        for now in (0..40_000).step_by(100) {
            let served = scene.shard.local_disks.store_mut(up.index).unwrap();
            served.work.ios += u64::from(works);
            scene.shard.clock.set(now);
            scene.shard.tick();
        }
        let silent = |event| matches!(event, Event::Silent(_));
        assert_eq!(scene.events.try_iter().any(silent), !works);
    }
}

#[test]
fn memory_that_a_disk_may_still_use_outlives_the_plane() {
    let up = up(0, 1);
    let (service, kept) = hung(&up);
    let (plane, _events) = Plane::start(&allowed_cores()[..1]).unwrap();
    plane.add_disk(up, service).unwrap();
    let _closed = plane.close_disk(up.index);
    while kept.get().is_none() {
        std::thread::yield_now();
    }
    drop(plane);
    let page = kept.get().unwrap() / BLOCK * BLOCK;
    // SAFETY: the call only checks whether the page is mapped, and does not access it.
    let mapped = unsafe { libc::msync(page as *mut libc::c_void, BLOCK, libc::MS_ASYNC) };
    assert_eq!(mapped, 0, "{}", io::Error::last_os_error());
}

/// All requests in flight are stuck at a disk.
#[test]
fn stuck_requests_leave_buffers_for_later_requests() {
    let mut scene = Scene::new();
    for lent in scene.hoard(EXTENT).drain(..8) {
        scene.shard.lending.pool.give(lent);
    }
    let len = 2 * EXTENT;
    for volume in 0..5 {
        scene.write(volume, &[len]);
    }
    let begun = |scene: &Scene| scene.shard.stats.copied_in as u32 / len as u32;
    let hangs = begun(&scene);
    assert!((1..5).contains(&hangs));
    for op in 0..hangs {
        scene.shard.done(op, Ok(()), false);
    }
    assert_eq!(scene.shard.lending.large(), 0);
    scene.shard.carry();
    assert!(begun(&scene) > hangs);
}

#[test]
fn a_one_block_request_does_not_queue_behind_a_larger_one() {
    let mut scene = Scene::new();
    let _large = scene.hoard(EXTENT);
    let mut small = scene.hoard(BLOCK);
    scene.write(0, &[2 * BLOCK, BLOCK]);
    assert_eq!(scene.shard.stats.waits, 2);
    scene.shard.lending.pool.give(small.pop().unwrap());
    scene.shard.tick();
    assert_eq!(scene.shard.stats.copied_in, BLOCK as u64);
}

/// On a slow volume with many large requests, the last ones wait long for buffers.
#[test]
fn waiting_for_buffers_does_not_time_out_while_the_volume_makes_progress() {
    let mut scene = Scene::new();
    let mut large = scene.hoard(EXTENT);
    let key = scene.write(0, &[2 * BLOCK; 2]);
    scene.shard.command(Command::StopQueue(key, Return::new(|_| ())));
    scene.pass(0, 5_000);
    scene.shard.lending.pool.give(large.pop().unwrap());
    scene.pass(5_000, 9_000);
    assert_eq!(
        scene.shard.stats.copied_in,
        2 * BLOCK as u64,
        "one write got buffers"
    );
    // A late disk holds the first write's buffers, so the second write keeps waiting.
    scene.shard.done(0, Ok(()), false);
    scene.pass(9_000, 14_000);
    assert_eq!(scene.shard.stats.errors, 0);
}

/// A hung disk may hold all buffers for ever.
#[test]
fn a_queue_stops_although_its_request_gets_no_buffers() {
    let mut scene = Scene::new();
    let _large = scene.hoard(EXTENT);
    let key = scene.write(0, &[2 * BLOCK]);
    let (reply, stopped) = mpsc::channel();
    let back = Return::new(move |queue| reply.send(queue.is_some()).unwrap());
    scene.shard.command(Command::StopQueue(key, back));
    for (from, to, ended) in [
        (0, 9_000, false),
        // The jump in time is a process pause, which does not count as waiting.
        (60_000, 69_000, false),
        (69_000, 71_000, true),
    ] {
        scene.pass(from, to);
        assert_eq!(stopped.try_recv() == Ok(true), ended);
    }
    assert_eq!(scene.shard.stats.errors, 1);
}

/// Attaches volumes on one disk and leaves them idle for a minute. Returns the number of volume ticks in the next idle
/// minute, and in a minute in which one volume gets a request.
fn visits(volumes: u16) -> (u64, u64) {
    let mut scene = Scene::new();
    let up = DiskUp {
        null: false,
        ..up(0, 1)
    };
    let (store, device) = store(&up);
    scene.add_disk(up, DiskService::Store(store, Box::new(device)));
    for volume in 0..volumes {
        let mut config = config(&up);
        config.id = VolumeId(u32::from(volume) + 1);
        scene
            .shard
            .command(Command::AddVolume(VolumeIndex(volume), config, vec![up]));
    }
    let mut attached = 0;
    scene.until(|scene| {
        while let Ok(event) = scene.events.try_recv() {
            match event {
                Event::Proposal(index, id, _) => {
                    let mut config = config(&up);
                    (config.id, config.config) = (id, 2);
                    config.chunks.edit(0)[0].boot = up.boot;
                    config.chunks.edit(0)[0].power = up.power;
                    let outcome = Outcome::Committed(config);
                    scene.shard.command(Command::Decided(index, outcome));
                }
                Event::Attached { .. } => attached += 1,
                _ => {}
            }
        }
        (attached == volumes).then_some(())
    });
    scene.pass(1_000, 61_000);
    let before = scene.shard.stats.ticks;
    scene.pass(61_000, 121_000);
    let idle = scene.shard.stats.ticks - before;
    let before = scene.shard.stats.ticks;
    let guest = Guest::new(16, false).unwrap();
    simple(&guest, 0, 1, 0, BLOCK as u32);
    guest.offer(0, 0);
    guest.set_avail_idx(1);
    let key = QueueKey { device: 0, index: 0 };
    let queue = Box::new(guest.queue(0, false, None));
    scene
        .shard
        .command(Command::StartQueue(key, VolumeIndex(0), queue));
    scene.until(|scene| (scene.shard.stats.requests == 1 && scene.shard.ops.active() == 0).then_some(()));
    scene.pass(121_000, 181_000);
    (idle, scene.shard.stats.ticks - before)
}

#[test]
fn idle_volumes_get_no_ticks() {
    let (idle, busy) = visits(1);
    assert!(idle == 0 && busy > 0, "{idle} {busy}");
    for volumes in [5, 25] {
        assert_eq!(visits(volumes), (idle, busy), "{volumes} volumes");
    }
}
