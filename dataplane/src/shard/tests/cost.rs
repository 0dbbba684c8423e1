//! Counts the instructions and system calls of a request, from the guest's queue to a memory disk and back. The processor traps
//! after each instruction, so the count does not depend on other work or on the machine's speed.
//!
//! Loops with vector, checksum or prefetch instructions and the C library are not counted: their length depends on the processor.
//! The counts are those of the test build, with its assertions. With `--release` the test only prints them, and the counts of all
//! instructions.

use std::cell::Cell;

use super::served::{BATCH, Served, VOLUME};
use crate::checksum::Crc;
use crate::ids::BLOCK;

/// For each kind of request its instructions: `kind copies bytes depth instructions`.
const COUNTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/shard/tests/cost.txt");
/// The kinds of request, with their virtio types.
const KINDS: [(&str, u32); 5] = [
    ("read", 0),
    ("write", 1),
    ("flush", 4),
    ("discard", 11),
    ("zeroes", 13),
];
/// So many instructions after a vector instruction are taken for a part of its loop.
const LOOP: u32 = 16;
/// Compilers differ.
const TOLERANCE: f64 = 0.15;

thread_local! {
    /// The instructions that count, system calls, and all instructions.
    static SEEN: Cell<(u64, u64, u64)> = const { Cell::new((0, 0, 0)) };
    static SINCE_VECTOR: Cell<u32> = const { Cell::new(0) };
}

unsafe extern "C" {
    /// The linker's marks around the code of the program itself.
    static __executable_start: u8;
    static etext: u8;
}

extern "C" fn on_trap(_: libc::c_int, _: *mut libc::siginfo_t, context: *mut libc::c_void) {
    // SAFETY: the kernel passes the interrupted context. It points to an instruction, and further code follows that.
    let (next, bytes) = unsafe {
        let next =
            (*context.cast::<libc::ucontext_t>()).uc_mcontext.gregs[libc::REG_RIP as usize] as *const u8;
        (next, next.cast::<[u8; 4]>().read())
    };
    let is_ours = (&raw const __executable_start..&raw const etext).contains(&next);
    let is_vector = matches!(
        bytes,
        [0xc4 | 0xc5 | 0x62, ..]
            // BLAKE3 uses SSE where there is no AVX-512.
            | [0x66, 0x0f, 0x3a | 0x70 | 0xfe, _]
            | [0x66, 0x40..=0x4f, 0x0f, 0x3a | 0x70 | 0xfe]
            | [0xf2, _, 0x0f, 0x38]
            | [0xf3, 0xa4, ..]
            | [0x0f, 0x0d | 0x18, ..]
            | [0x40..=0x4f, 0x0f, 0x0d | 0x18, _]
    );
    SINCE_VECTOR.set(if is_vector { 0 } else { SINCE_VECTOR.get() + 1 });
    let (instructions, calls, all) = SEEN.get();
    SEEN.set((
        instructions + u64::from(is_ours && SINCE_VECTOR.get() > LOOP),
        calls + u64::from(bytes[..2] == [0x0f, 0x05]),
        all + 1,
    ));
}

fn count(work: impl FnOnce()) -> (u64, u64, u64) {
    SEEN.set((0, 0, 0));
    // SAFETY: the handler only touches cells of the trapping thread. The trap flag is set and cleared around the work.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        let handler: extern "C" fn(_, _, _) = on_trap;
        (action.sa_sigaction, action.sa_flags) = (handler as usize, libc::SA_SIGINFO);
        libc::sigaction(libc::SIGTRAP, &action, std::ptr::null_mut());
        std::arch::asm!("pushfq", "or qword ptr [rsp], 0x100", "popfq");
        work();
        std::arch::asm!("pushfq", "and qword ptr [rsp], -0x101", "popfq");
    }
    SEEN.get()
}

/// How many more instructions count in the checksum of one block than in [`COUNTS`]. Older processors have none of our kernels
/// for that, and the library's code has long stretches without a vector instruction.
fn excess_of_checksum() -> u64 {
    /// The share of our kernels in the recorded counts: 68 for each further block of a read, and 99 of a write.
    const RECORDED: u64 = 80;
    if is_x86_feature_detected!("vpclmulqdq") || is_x86_feature_detected!("avx512f") {
        return 0;
    }
    let sum = || _ = std::hint::black_box(Crc::U.of(std::hint::black_box(&[1; BLOCK])));
    // The first call prepares the tables.
    sum();
    count(sum).0.saturating_sub(RECORDED)
}

#[test]
fn a_request_takes_its_usual_instructions_and_no_system_call() {
    let (mut found, mut is_usual) = (String::new(), true);
    for line in std::fs::read_to_string(COUNTS).unwrap().lines() {
        let (name, numbers) = line.split_once(' ').unwrap();
        let (_, kind) = KINDS.into_iter().find(|kind| kind.0 == name).unwrap();
        let numbers: Vec<u64> = numbers.split(' ').map(|number| number.parse().unwrap()).collect();
        let [copies, len, depth, usual] = numbers[..] else {
            panic!("{line}")
        };
        let mut served = Served::new(copies as u16);
        served.batch = depth as u16;
        served.guest.shared.set_write_through(false);
        let mut batch = || {
            // Extents are allocated, regions marked and tables grown before the count. A flush gets something to flush.
            // The first writes are too large to be carried.
            for (kind, len) in [(1, len.max(32 << 10)), (kind, len), (1, len)] {
                served.offer_kind(kind, len as usize);
                served.until(Served::is_answered);
            }
            served.offer_kind(kind, len as usize);
            let shard = &mut served.scene.shard;
            // This is a turn without the clock, so that no tick falls into it.
            let counted = count(|| {
                shard.poll_queues();
                shard.carry();
                shard.publish_queues();
                shard.send_all();
            });
            assert!(served.is_answered());
            counted
        };
        let (instructions, calls, all) = batch().min(batch());
        let blocks = match name {
            "read" | "write" => len / BLOCK as u64,
            _ => 0,
        };
        let each = instructions / depth - blocks * excess_of_checksum();
        println!(
            "{name} {copies} {len} {depth}: {each} of {} instructions",
            all / depth
        );
        assert_eq!(calls, 0, "{line}");
        let ratio = each as f64 / usual as f64;
        is_usual &= !cfg!(debug_assertions) || (ratio - 1.0).abs() <= TOLERANCE;
        found += &format!("{name} {copies} {len} {depth} {each}\n");
    }
    assert!(
        is_usual && !found.is_empty(),
        "if these counts are intended, put them into {COUNTS}:\n{found}"
    );
}

/// A sample counts for 400 requests, as at 100,000 a second.
#[test]
fn the_counting_of_waits_adds_less_than_two_percent_to_the_cheapest_request() {
    let mut served = Served::new(1);
    // The first read tells the disk the stable version, and the second is direct.
    served.offer(false, 4096);
    served.until(Served::is_answered);
    served.offer(false, 4096);
    let shard = &mut served.scene.shard;
    let whole = count(|| {
        shard.poll_queues();
        shard.carry();
        shard.publish_queues();
    });
    let each = whole.2 / u64::from(BATCH);
    let counting = count(|| shard.count_time(VOLUME, crate::frontend::Kind::In, std::hint::black_box(9))).2;
    let sample = count(|| shard.sample_waits(1)).2;
    println!("{counting} of {each} instructions, and {sample} for a sample");
    assert!((counting + sample.div_ceil(400)) * 50 <= each);
}
