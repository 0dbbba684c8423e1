//! The repairs of lost records on a disk without a free slot.

use super::disk::*;
use crate::ids::*;
use crate::memory::Payload;
use crate::replica::{ExtentImage, Status};
use crate::store::codec::RECORD;
use crate::store::*;

const DAMAGED: u16 = 3;
const GENERATION: u32 = 20;
const NO_SPACE: Reply = Reply::Refused(Status::NoSpace);

/// A disk whose every slot is taken, and whose first records were found damaged. Extent `n` was in slot `n`.
fn full_and_damaged(upgrade: bool) -> Rig {
    let open = |disk, boot: u32| {
        let options = OpenOptions {
            upgrade,
            ..options(boot.into())
        };
        let (mut rig, _) = Rig::open_as(disk, &options);
        rig.ask(header(boot, 0), Request::Seal);
        rig
    };
    let mut rig = open(formatted(4 << 20, 64 << 10), 1);
    rig.ask(header(1, 0), Request::CreateChunk(chunk(0, 1)));
    let mut extent = 0;
    while rig.store.stats().free_bytes > 0 {
        let write = rig.stamped(0, span(chunk(0, 1), extent, 0, 16), 1);
        assert_eq!(rig.ask(header(1, 0), write), Reply::Done);
        extent += 1;
    }
    // A record is lost only once no block of the log has it.
    for boot in 2..20 {
        rig.ask(header(boot - 1, 1), Request::Flush);
        rig.close();
        rig = open(rig.disk, boot);
    }
    rig.close();
    for slot in 0..usize::from(DAMAGED) {
        rig.disk.live[rig.store.layout.page_at(0) as usize + slot * RECORD + 60] ^= 1;
    }
    rig.disk.durable = rig.disk.live.clone();
    let mut rig = open(rig.disk, GENERATION);
    rig.store.windows.has_reserve = true;
    assert_eq!(rig.store.stats().quarantined_slots, u64::from(DAMAGED));
    rig
}

/// The mark of a lost record, or its repair with one block.
fn install(rig: &mut Rig, extent: u16, has_data: bool) -> Request {
    let mut image = ExtentImage {
        version: Version(2),
        lost: BlockMask::MAX,
        ..ExtentImage::default()
    };
    let mut data = Payload::NONE;
    if has_data
        && let Request::Write {
            crcs, crc, data: at, ..
        } = rig.stamped(0, span(chunk(0, 1), extent, 0, 1), 2)
    {
        (image.valid, image.lost, data) = (1, !1, at);
        image.set_sum(0, (crc, crcs[0]));
    }
    Request::Install {
        chunk: chunk(0, 1),
        extent,
        epoch: Version::ZERO,
        ordered: false,
        bad: 0,
        image,
        write: image.valid,
        data,
    }
}

#[test]
fn only_the_repairs_and_marks_of_a_suspect_region_free_quarantined_slots() {
    for upgrade in [false, true] {
        let (mut rig, owner) = (full_and_damaged(upgrade), header(GENERATION, 0));
        let write = rig.stamped(0, span(chunk(0, 1), 0, 0, 1), 2);
        assert_eq!(rig.ask(owner, write), NO_SPACE);
        let settle = Request::Settle {
            chunk: chunk(0, 1),
            region: 63,
        };
        assert_eq!(rig.ask(owner, settle), Reply::Done);
        let settled = install(&mut rig, 1023, false);
        assert_eq!(rig.ask(owner, settled), NO_SPACE);
        assert_eq!(rig.store.stats().quarantined_slots, u64::from(DAMAGED));

        for extent in 0..DAMAGED {
            let repair = install(&mut rig, extent, extent == 1);
            rig.submit(owner, repair);
            rig.batch();
            // The next one has its data in the same memory.
            if extent == 1 {
                rig.drain();
            }
        }
        rig.drain();
        assert!(rig.replies.iter().all(|(_, reply)| *reply == Reply::Done));
        let one_more = install(&mut rig, 500, false);
        assert_eq!(rig.ask(owner, one_more), NO_SPACE);

        rig.close();
        let (mut rig, _) = Rig::open(rig.disk, 30);
        assert_eq!(rig.store.stats().quarantined_slots, 0);
        rig.ask(header(30, 0), Request::Seal);
        let (_, bad, bytes) = rig.read(30, span(chunk(0, 1), 1, 0, 2));
        assert_eq!((bad, version_of(&bytes[..BLOCK], 0, 1, 0)), (2, Ok(2)));
    }
}

#[test]
fn no_loss_of_power_lets_a_slot_leave_the_quarantine_with_its_old_bytes() {
    for (upgrade, seed) in [(false, 1), (true, 2), (true, 3)] {
        for point in 0.. {
            let (mut rig, owner) = (full_and_damaged(upgrade), header(GENERATION, 0));
            // After this one, the window counts as zeroed.
            let first = install(&mut rig, 0, false);
            assert_eq!(rig.ask(owner, first), Reply::Done);
            let (second, mut rng) = (install(&mut rig, 1, true), Rng(seed * 100 + point));
            rig.submit(owner, second);
            for _ in 0..point {
                rig.batch();
                if !rig.flying.is_empty() {
                    rig.complete(rng.below(rig.flying.len() as u64) as usize);
                }
            }
            let is_done = !rig.replies.is_empty();
            let (rig, _) = Rig::open(rig.crash(&mut rng), 30);
            for slot in (0..DAMAGED.into()).filter(|slot| !rig.store.quarantined.contains(slot)) {
                let rest = &rig.disk.live[rig.store.layout.block_at(slot, 1) as usize..][..EXTENT - BLOCK];
                assert!(rest.iter().all(|&byte| byte == 0), "slot {slot} at {point}");
            }
            if is_done {
                assert_eq!(rig.store.stats().quarantined_slots, 1);
                break;
            }
        }
    }
}
