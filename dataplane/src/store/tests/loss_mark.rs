//! Tests that a loss of completed writes is detected when the disk is reopened in the same power cycle of the machine.

use super::disk::*;
use crate::disk::IoError;
use crate::ids::*;
use crate::store::loss_mark::LossMark;
use crate::store::*;

const POWER: u128 = 9;

/// Opens the disk in the machine's power cycle `power`, and returns the disk's power cycle.
fn opened(disk: &mut SimDisk, boot: u128, power: u128) -> Result<u128, OpenError> {
    let options = OpenOptions {
        power: PowerId(power),
        ..options(boot)
    };
    Store::open(disk, &options).map(|(store, _)| store.power().0)
}

/// A disk with a write that was not flushed.
fn written() -> Rig {
    let (mut rig, _) = Rig::open(formatted(16 << 20, 256 << 10), 1);
    rig.ask(header(1, 0), Request::Seal);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), 1);
    assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
    rig
}

/// Fails a flush and discards the unflushed writes.
fn fail_flush(rig: &mut Rig, generation: u32, removed: bool) {
    rig.submit(header(generation, 0), Request::Flush);
    rig.batch();
    if removed {
        rig.remove();
    }
    rig.disk.forget();
    rig.break_io(0, IoError::Media);
    assert!(
        rig.failed && !rig.store.idle(),
        "the store should stay busy until the loss mark is written"
    );
    assert!(
        rig.forgot,
        "the loss should be reported, whatever failed the disk"
    );
    rig.drain();
    assert!(rig.store.idle());
    // The cause of the failed flush recurs: the drive resets while the machine keeps running.
    rig.disk.forget();
}

#[test]
fn a_failed_flush_starts_a_new_power_cycle() {
    for removed in [false, true] {
        let mut rig = written();
        fail_flush(&mut rig, 1, removed);
        let mut disk = rig.disk;
        let found = check(&mut disk, &mut |_, _| {}).findings;
        assert_eq!(found, [], "a loss mark should not count as damage");
        let first = opened(&mut disk, 2, POWER).unwrap();
        assert_ne!(first, POWER, "the loss would go undetected");
        assert_eq!(opened(&mut disk, 3, POWER), Ok(first), "nothing was lost since");
        let (mut rig, _) = Rig::open(disk, 4);
        let Reply::Sealed(sealed) = rig.ask(header(2, 0), Request::Seal) else {
            panic!()
        };
        assert_eq!(sealed.power.0, first);
        fail_flush(&mut rig, 2, removed);
        let mut disk = rig.disk;
        let second = opened(&mut disk, 5, POWER).unwrap();
        assert!(second != POWER && second != first);
        assert_eq!(
            opened(&mut disk, 6, POWER + 1),
            Ok(POWER + 1),
            "the mark should not apply in a later power cycle"
        );
    }
}

/// A device that fails a write keeps its other writes. A device that has disappeared may have lost them.
#[test]
fn a_failed_write_keeps_the_power_cycle_unless_the_device_is_gone() {
    for error in [IoError::Media, IoError::NoSpace, IoError::Gone] {
        let mut rig = written();
        let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), 2);
        rig.submit(header(1, 0), write);
        rig.batch();
        rig.break_io(0, error);
        rig.drain();
        assert!(rig.failed && rig.store.idle());
        let gone = error == IoError::Gone;
        assert_eq!(rig.forgot, gone);
        let power = opened(&mut rig.disk, 2, POWER).unwrap();
        assert_eq!(power != POWER, gone);
    }
}

/// A pulled device fails writes like one with a bad sector, but also fails flushes. It returns without the contents of
/// its cache.
#[test]
fn a_pulled_disk_starts_a_new_power_cycle() {
    for removed in [false, true] {
        let mut rig = written();
        if removed {
            rig.remove();
        } else {
            let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), 2);
            rig.submit(header(1, 0), write);
            rig.batch();
        }
        while !rig.flying.is_empty() && !rig.forgot {
            assert!(!rig.store.idle(), "the store is idle before reporting the loss");
            rig.break_io(0, IoError::Media);
        }
        assert!(rig.failed && rig.forgot);
        rig.disk.forget();
        rig.drain();
        assert!(rig.store.idle());
        assert_ne!(opened(&mut rig.disk, 2, POWER).unwrap(), POWER);
    }
}

#[test]
fn a_failed_flush_during_open_starts_a_new_power_cycle() {
    let mut flushes = 0;
    loop {
        let mut disk = written().disk;
        disk.forgetful = Some(flushes);
        match opened(&mut disk, 2, POWER) {
            Ok(power) => break assert_eq!(power, POWER),
            failed => assert_eq!(failed, Err(OpenError::Flush(IoError::Media))),
        }
        disk.forget();
        assert_ne!(opened(&mut disk, 3, POWER), Ok(POWER), "after flush {flushes}");
        flushes += 1;
    }
    assert!(flushes > 2, "an opening flushes more than once");
}

/// A torn mark counts as a mark, and yields the same power cycle on every boot. It is not reported as damage.
#[test]
fn a_torn_loss_mark_counts_as_a_mark() {
    let mut rig = written();
    fail_flush(&mut rig, 1, false);
    let (mut disk, at) = (rig.disk, rig.store.layout.mark as usize);
    let ended = LossMark::decode(&rig.store.seed, &disk.live[at..at + BLOCK]);
    assert_eq!(
        ended,
        Some(LossMark {
            boot: 1,
            power: POWER
        })
    );
    for torn in [0..512, 512..BLOCK] {
        let whole = disk.live.clone();
        disk.live[at..][torn].fill(0);
        let power = opened(&mut disk, 2, POWER).unwrap();
        assert_ne!(power, POWER);
        assert_eq!(opened(&mut disk, 3, POWER), Ok(power));
        assert_eq!(check(&mut disk, &mut |_, _| {}).findings, []);
        disk.live = whole;
    }
    disk.unreadable.push(at as u64);
    assert_ne!(opened(&mut disk, 2, POWER), Ok(POWER));
}
