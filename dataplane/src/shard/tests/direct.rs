//! Direct reads, and what may happen while one is in flight.

use std::sync::Mutex;

use super::served::{BATCH, Served, VOLUME};
use super::*;
use crate::boot_time::BootTime;
use crate::frontend::tests::BUFFER_AT;

/// A time after all real ticks of a test, milliseconds.
const LATER: u64 = 3_600_000;

/// A write of so many bytes goes to its slot. A smaller one may be carried, and its extent has no direct read meanwhile.
const UNCARRIED: usize = 8 * BLOCK;

/// The completions of direct reads, while they are held back.
type Held = Arc<Mutex<Option<Vec<Completion>>>>;

/// A memory disk that reads at once, but may hold the completion of a direct read back.
#[derive(Debug)]
struct Holding {
    disk: MemoryDisk,
    held: Held,
}

impl Disk for Holding {
    fn info(&self) -> &DiskInfo {
        self.disk.info()
    }

    unsafe fn submit(
        &mut self,
        ring: &mut Ring,
        token: Token,
        io: Io,
        done: &mut Vec<Completion>,
    ) -> Result<(), Busy> {
        let mut held = self.held.lock().unwrap();
        let held = held.as_mut().filter(|_| Store::direct_number(token).is_some());
        // SAFETY: the caller's obligation.
        unsafe { self.disk.submit(ring, token, io, held.unwrap_or(done)) }
    }

    fn in_flight(&self) -> usize {
        self.held.lock().unwrap().as_ref().map_or(0, Vec::len)
    }
}

/// A volume whose disks each hold their part of a batch of direct reads. Time stands still.
fn reading(disks: u16) -> (Served, Vec<Held>) {
    let mut all = Vec::new();
    let mut served = Served::on(disks, false, |disk| {
        let held = Held::default();
        all.push(held.clone());
        Box::new(Holding { disk, held })
    });
    served.scene.stop_ticks();
    write(&mut served, 1);
    all.iter()
        .for_each(|held| *held.lock().unwrap() = Some(Vec::new()));
    served.guest.write(BUFFER_AT, &[0; BLOCK]);
    served.offer(false, BLOCK);
    served.scene.shard.turn();
    for held in &all {
        assert_eq!(
            held.lock().unwrap().as_ref().unwrap().len(),
            usize::from(BATCH / disks)
        );
    }
    (served, all)
}

fn write(served: &mut Served, byte: u8) {
    served.guest.write(BUFFER_AT, &[byte; 3 * BLOCK]);
    // The first read may have to tell the disk the stable version.
    for (write, len) in [(true, UNCARRIED), (false, BLOCK)] {
        served.offer(write, len);
        served.until(Served::is_answered);
    }
    served.scene.shard.stats.direct_reads = 0;
}

/// Completes the held reads, after `change` has seen each. Returns how many reads have been answered directly.
fn complete(served: &mut Served, all: &[Held], change: impl Fn(&mut Completion)) -> u64 {
    for (held, n) in all.iter().zip(0..) {
        for mut completion in held.lock().unwrap().take().unwrap() {
            change(&mut completion);
            let work = &mut served.scene.shard.work;
            work.arrived.done.push(completion);
            work.done_by(DiskIndex(2 * n));
        }
    }
    served.scene.shard.carry();
    served.scene.shard.stats.direct_reads
}

fn is_read(served: &Served, byte: u8) -> bool {
    served.is_answered() && served.guest.read(BUFFER_AT, BLOCK as u64) == [byte; BLOCK]
}

#[test]
fn reads_go_directly_to_memory_and_to_disks_that_take_time_and_use_all_replicas() {
    let mut served = Served::new(1);
    served.scene.stop_ticks();
    write(&mut served, 7);
    served.guest.write(BUFFER_AT, &[0; BLOCK]);
    served.offer(false, BLOCK);
    served.scene.shard.turn();
    assert!(is_read(&served, 7));
    assert_eq!(served.scene.shard.stats.direct_reads, u64::from(BATCH));

    let (mut served, held) = reading(2);
    assert_eq!(complete(&mut served, &held, |_| ()), u64::from(BATCH));
    assert!(is_read(&served, 1));
}

#[test]
fn a_read_of_a_block_that_was_written_meanwhile_does_not_count_even_with_the_new_checksum() {
    let (mut served, held) = reading(1);
    let (new, name) = ([2; UNCARRIED], crate::mirror::OpId(100));
    let crc = crate::checksum::Crc::U.of(&new[..BLOCK]);
    let segs = [crate::memory::Seg {
        ptr: new.as_ptr().cast_mut(),
        len: UNCARRIED as u32,
    }];
    let shard = &mut served.scene.shard;
    let (mirror, mut effects) = (&mut shard.volumes.get_mut(VOLUME).unwrap().mirror, Vec::new());
    let (kind, data) = (crate::mirror::OpKind::Write, crate::memory::Payload::new(&segs));
    mirror.submit(
        name,
        kind,
        0,
        UNCARRIED as u64,
        data,
        &[crc; UNCARRIED / BLOCK],
        &mut effects,
    );
    let Some(crate::mirror::Effect::Send {
        id, header, request, ..
    }) = effects.pop()
    else {
        panic!("the write is not sent");
    };
    shard.serve(Address::NOBODY.0, (DiskIndex(0), BootId(1)), &header, &request);
    shard.carry();
    let mirror = &mut shard.volumes.get_mut(VOLUME).unwrap().mirror;
    mirror.replied(id, Reply::Done, &mut effects);
    assert!(mirror.direct_read(0, 1, None).is_some());
    // All four claim the new checksum, which is wrong for the other three.
    assert_eq!(complete(&mut served, &held, |read| read.crcs[0] = crc), 0);
    served.until(Served::is_answered);
}

#[test]
fn a_bad_read_is_repeated_and_its_region_is_verified() {
    let changes: [fn(&mut Completion); 2] =
        [|read| read.crcs[0] ^= 1, |read| read.result = Err(IoError::Media)];
    for change in changes {
        let (mut served, held) = reading(2);
        assert_eq!(complete(&mut served, &held, change), 0);
        served.until(|served| is_read(served, 1));
        let mirror = &served.scene.shard.volumes.get(VOLUME).unwrap().mirror;
        assert!(mirror.status().regions_verified > 0);
        let stats = served
            .scene
            .shard
            .local_disks
            .store(DiskIndex(0))
            .unwrap()
            .store
            .stats();
        assert_eq!(stats.mismatches + stats.read_errors, 1);
    }
}

#[test]
fn a_disk_that_was_gone_for_a_direct_read_fails() {
    let (mut served, held) = reading(1);
    complete(&mut served, &held, |read| read.result = Err(IoError::Gone));
    served
        .scene
        .until(|scene| matches!(scene.events.try_recv(), Ok(Event::DiskFailed { .. })).then_some(()));
}

#[test]
fn a_read_does_not_count_if_the_lease_has_run_out_meanwhile() {
    let (mut served, held) = reading(1);
    let shard = &mut served.scene.shard;
    shard.set_lease(BootTime::now() + Duration::from_secs(3_600));
    shard.lease.clock = || BootTime::now() + Duration::from_secs(7_200);
    assert_eq!(complete(&mut served, &held, |_| ()), 0);
    assert!(is_read(&served, 1));
}

#[test]
fn a_late_read_is_repeated_and_its_buffer_is_kept_until_it_completes() {
    let (mut served, held) = reading(1);
    let left = |served: &Served| served.scene.shard.lending.pool.left().0;
    let (lent, now) = (left(&served), served.scene.shard.clock.now());
    served.scene.pass(now, now + 3_000);
    assert!(is_read(&served, 1));
    assert_eq!(left(&served), lent);
    assert_eq!(complete(&mut served, &held, |_| ()), 0);
    assert_eq!(left(&served), lent + usize::from(BATCH));
    for (time, direct) in [(3_000, 0), (20_000, BATCH)] {
        // The first batch also loads the chunk again.
        for _ in 0..2 {
            served.scene.shard.stats.direct_reads = 0;
            served.scene.shard.clock.set(now + time);
            served.offer(false, BLOCK);
            served.scene.shard.poll_queues();
            served.scene.shard.carry();
            served.scene.shard.publish_queues();
        }
        assert_eq!(served.scene.shard.stats.direct_reads, u64::from(direct));
    }
}

#[test]
fn a_read_still_counts_after_a_tick_that_comes_after_a_long_sleep() {
    let (mut served, held) = reading(1);
    // The writes are flushed at the first tick, and the chunk would be idle at the second.
    served.scene.pass(LATER, LATER + 1_500);
    assert_eq!(complete(&mut served, &held, |_| ()), u64::from(BATCH));
}

#[test]
fn one_read_after_flushed_writes_tells_the_disk_the_stable_version() {
    let mut served = Served::new(1);
    served.scene.stop_ticks();
    for (write, len) in [(true, UNCARRIED), (false, BLOCK)] {
        served.offer(write, len);
        served.until(Served::is_answered);
    }
    assert_eq!(served.scene.shard.stats.direct_reads, u64::from(BATCH) - 1);
}

#[test]
fn a_disk_that_answers_direct_reads_is_not_given_up_for_one_stuck_request() {
    let mut faults = Vec::new();
    let mut served = Served::on(1, false, |disk| {
        let (disk, handle) = FaultyDisk::new(Box::new(disk));
        faults.push(handle);
        Box::new(disk)
    });
    served.scene.stop_ticks();
    // A read of two extents goes through the mirror.
    simple(
        &served.guest,
        12,
        0,
        (EXTENT - BLOCK) as u64 / 512,
        2 * BLOCK as u32,
    );
    served.offer(true, EXTENT);
    served.until(Served::is_answered);
    faults[0].add(Rule {
        times: 1,
        ..Rule::always(Kinds::READS, Fault::Stuck)
    });
    served.offer_chain(12);
    served.scene.shard.turn();
    assert_eq!(faults[0].faults(), 1);
    for now in (LATER..LATER + 80_000).step_by(500) {
        served.offer(false, BLOCK);
        served.scene.shard.clock.set(now);
        served.scene.shard.poll_queues();
        served.scene.shard.tick();
    }
    assert!(served.scene.shard.stats.direct_reads > 100);
    assert!(
        !served
            .scene
            .events
            .try_iter()
            .any(|event| matches!(event, Event::Silent(_)))
    );
    faults[0].clear();
}
