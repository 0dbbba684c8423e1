//! Checks a disk against a simple model: random I/O, many at a time, with memory in pieces of all shapes.

use unibody_dataplane::checksum::Crc;
use unibody_dataplane::disk::Io;
use unibody_dataplane::ids::{BLOCK, EXTENT};
use unibody_dataplane::memory::{Arena, Payload, Seg};

use super::{Dice, Rig, crc32c};

/// The blocks of each read that get CRC-32U.
const CRC_U: u16 = 0x5a36;

/// The bytes of the disk that are used. They have to be zeros at first.
pub const DISK: u64 = 8 << 20;

/// One I/O of the random run, with its memory and the expected data.
struct Slot {
    io: Option<Io>,
    segs: Vec<Seg>,
    blocks: std::ops::Range<u64>,
    expect: Vec<u8>,
}

/// Divides the memory at `base` into pieces: a single one, aligned ones, or many of odd sizes.
fn shape(dice: &mut Dice, base: *mut u8, len: usize) -> Vec<Seg> {
    let step = match dice.below(4) {
        0 => len,
        1 => BLOCK,
        2 => 512 * (1 + dice.below(9) as usize),
        _ => 1 + dice.below(3000) as usize,
    };
    let shift = match dice.below(3) {
        0 => 1 + dice.below(600) as usize,
        _ => 0,
    };
    (0..len)
        .step_by(step)
        .map(|at| Seg {
            ptr: base.wrapping_add(shift + at),
            len: step.min(len - at) as u32,
        })
        .collect()
}

/// Runs random reads, writes, zeroing, verifies and flushes, up to 64 at a time. If one of them changes a block, no other
/// uses that block at the same time, as the store guarantees. All data and checksums must be those of the model.
#[expect(
    clippy::too_many_lines,
    reason = "one loop, whose two halves share the slots and the model"
)]
pub fn random_run(rig: &mut Rig, seed: u64, rounds: usize) {
    const SLOTS: usize = 64;
    const ROOM: usize = EXTENT + BLOCK;
    let mut dice = Dice(seed);
    let mut model = vec![0u8; DISK as usize];
    let arena = Arena::new(SLOTS * ROOM / BLOCK).unwrap();
    let (base, bytes) = arena.span();
    if dice.below(2) == 0 {
        // SAFETY: the arena outlives its registration, which ends below.
        unsafe { rig.ring.register_memory(base, bytes) };
    }
    let mut slots: Vec<Slot> = (0..SLOTS)
        .map(|_| Slot {
            io: None,
            segs: Vec::new(),
            blocks: 0..0,
            expect: Vec::new(),
        })
        .collect();
    let mut ended = 0;
    let mut begun = 0;
    while ended < rounds {
        for i in 0..SLOTS {
            if slots[i].io.is_some() || begun == rounds || dice.below(3) == 0 {
                continue;
            }
            let count = 1 + dice.below(16);
            let first = dice.below(DISK / BLOCK as u64 - count + 1);
            let kind = dice.below(10);
            let changes = (4..9).contains(&kind);
            let blocks = if kind == 9 { 0..0 } else { first..first + count };
            let clash = slots.iter().any(|s| match s.io {
                Some(io) => {
                    let other = matches!(io, Io::Write { .. } | Io::WriteZeroes { .. });
                    (changes || other) && s.blocks.start < blocks.end && blocks.start < s.blocks.end
                }
                None => false,
            });
            if clash {
                continue;
            }
            let (offset, len) = (first * BLOCK as u64, count as u32 * BLOCK as u32);
            let memory = base.wrapping_add(i * ROOM);
            slots[i].segs = shape(&mut dice, memory, len as usize);
            slots[i].blocks = blocks;
            let data = Payload::new(&slots[i].segs);
            let range = offset as usize..(offset + u64::from(len)) as usize;
            let io = match kind {
                0..=2 => Io::Read {
                    offset,
                    len,
                    data,
                    crcs: (dice.below(4) > 0).then_some(CRC_U),
                },
                3 => Io::Verify {
                    offset,
                    len,
                    crc_u: CRC_U,
                },
                4..=7 => {
                    dice.fill(&mut model[range.clone()]);
                    let mut at = range.start;
                    for seg in &slots[i].segs {
                        let piece = &model[at..at + seg.len as usize];
                        // SAFETY: the slot's part of the arena is idle.
                        unsafe { seg.ptr.copy_from_nonoverlapping(piece.as_ptr(), piece.len()) };
                        at += seg.len as usize;
                    }
                    Io::Write { offset, len, data }
                }
                8 => {
                    model[range.clone()].fill(0);
                    Io::WriteZeroes { offset, len }
                }
                _ => Io::Flush,
            };
            slots[i].expect = model[range].to_vec();
            slots[i].io = Some(io);
            begun += 1;
            rig.submit(i as u64, io);
        }
        rig.turn();
        if rig.done.is_empty() && begun == rounds {
            rig.drain();
        }
        for completion in std::mem::take(&mut rig.done) {
            let slot = &mut slots[completion.token.0 as usize];
            let io = slot.io.take().expect("an I/O should complete only once");
            assert_eq!(completion.result, Ok(()), "{io:?}");
            let sum = |(i, block)| match Crc::at(CRC_U, i) {
                Crc::C => crc32c(block),
                Crc::U => Crc::U.of(block),
            };
            let sums: Vec<u32> = slot.expect.chunks(BLOCK).enumerate().map(sum).collect();
            match io {
                Io::Read { crcs, .. } => {
                    // SAFETY: the read has ended; nobody else uses the slot's memory.
                    let read: Vec<u8> = slot
                        .segs
                        .iter()
                        .flat_map(|s| unsafe { std::slice::from_raw_parts(s.ptr, s.len as usize) })
                        .copied()
                        .collect();
                    assert!(read == slot.expect, "{io:?} has returned wrong data");
                    if crcs.is_some() {
                        assert_eq!(&completion.crcs[..sums.len()], sums);
                    }
                }
                Io::Verify { .. } => assert_eq!(&completion.crcs[..sums.len()], sums),
                _ => {}
            }
            ended += 1;
        }
    }
    assert_eq!(rig.disk.in_flight(), 0);
    assert!(
        rig.read(0, DISK as usize) == model,
        "at the end, the disk differs from the model"
    );
    assert!(rig.ring.unregister_memory(base));
}
