//! Checks that disks under a steady load allocate nothing, and make no system call except `io_uring_enter`, which many
//! requests share.

use unibody_dataplane::buffers::BufferPool;
use unibody_dataplane::disk::faulty::FaultyDisk;
use unibody_dataplane::disk::file::DiskFile;
use unibody_dataplane::disk::memory_disk::MemoryDisk;
use unibody_dataplane::disk::null::NullDisk;
use unibody_dataplane::disk::uring::UringDisk;
use unibody_dataplane::disk::{Disk, Io};
use unibody_dataplane::memory::{Arena, Payload, Seg};

use crate::counting::own_allocations;
use crate::support::{Dice, Rig, read_io};

const DISK: u64 = 8 << 20;
const B: u64 = 4096;

struct Load {
    pool: BufferPool,
    /// Memory like that of a guest: not registered with the ring, and in unaligned pieces.
    guest: Arena,
    crooked: Vec<[Seg; 2]>,
    dice: Dice,
}

impl Load {
    fn new() -> Self {
        let guest = Arena::new(64).unwrap();
        let base = guest.span().0;
        let crooked = (0..16)
            .map(|i| {
                let ptr = base.wrapping_add(i * 3 * 4096 + 100);
                [
                    Seg { ptr, len: 1000 },
                    Seg {
                        ptr: ptr.wrapping_add(1000),
                        len: 7192,
                    },
                ]
            })
            .collect();
        Load {
            pool: BufferPool::new(64, 16, 64).unwrap(),
            guest,
            crooked,
            dice: Dice(1),
        }
    }

    /// Runs about 70 I/Os of all kinds at once. Returns their number.
    fn round(&mut self, rig: &mut Rig) -> u64 {
        let mut ios = 0u64;
        let mut lent = [const { None }; 20];
        for (i, lent) in lent.iter_mut().enumerate() {
            let len = if i % 4 == 0 { 65536 } else { 4096 };
            // The large ones are adjacent, so a file joins them.
            let extent = if i % 4 == 0 {
                i as u64 / 4
            } else {
                6 + self.dice.below(DISK / 65536 - 6)
            };
            let offset = extent * 65536;
            let buffer = self.pool.take(offset, len).unwrap();
            let data = self.pool.payload(&buffer);
            *lent = Some(buffer);
            rig.submit(i as u64, Io::Write { offset, len, data });
            ios += 1;
        }
        for i in 0..16u64 {
            let offset = self.dice.below(DISK / B - 2) * B;
            let data = Payload::new(&self.crooked[i as usize]);
            rig.submit(i, read_io(offset, 8192, data, true));
            rig.submit(
                i,
                Io::Verify {
                    offset,
                    len: 8192,
                    crc_u: 0,
                },
            );
            let data = self.guest.payload(60);
            rig.submit(i, read_io(offset, 4096, data, true));
            ios += 3;
        }
        rig.submit(0, Io::WriteZeroes { offset: 0, len: 4096 });
        rig.submit(
            0,
            Io::WriteZeroes {
                offset: 65536,
                len: 65536,
            },
        );
        rig.submit(0, Io::Flush);
        ios += 3;
        while rig.disk.in_flight() > 0 {
            let before = rig.ring.stats().enters;
            rig.turn();
            // A device with little work gets the requests in portions of 2, 4, 8 and so on.
            assert!(rig.ring.stats().enters - before <= u64::from(ios.ilog2() + 1));
        }
        assert_eq!(rig.done.len() as u64, ios);
        for completion in rig.done.drain(..) {
            assert!(completion.result.is_ok());
        }
        lent.into_iter()
            .flatten()
            .for_each(|buffer| self.pool.give(buffer));
        ios
    }
}

type Named = (&'static str, Box<dyn Disk>);

fn disks() -> (tempfile::TempDir, Vec<Named>) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let file = |name| DiskFile::create(&dir.path().join(name), DISK).unwrap();
    let disks: Vec<Named> = vec![
        ("null", Box::new(NullDisk::new(DISK))),
        ("memory", Box::new(MemoryDisk::new(DISK).unwrap())),
        (
            "faulty, off",
            Box::new(FaultyDisk::new(Box::new(MemoryDisk::new(DISK).unwrap())).0),
        ),
        ("file", Box::new(UringDisk::new(file("a"), false).unwrap())),
        ("file, polled", Box::new(UringDisk::new(file("b"), true).unwrap())),
    ];
    (dir, disks)
}

fn rig(disk: Box<dyn Disk>, load: &Load) -> Rig {
    let mut rig = Rig::new(disk);
    let (base, bytes) = load.pool.span();
    // SAFETY: every caller keeps the load until the rig is dropped.
    unsafe { rig.ring.register_memory(base, bytes) };
    rig
}

#[test]
fn disks_allocate_nothing_and_share_system_calls() {
    let (_dir, disks) = disks();
    for (name, disk) in disks {
        let mut load = Load::new();
        let mut rig = rig(disk, &load);
        load.round(&mut rig);
        let before = (own_allocations(), rig.ring.stats());
        let ios: u64 = (0..20).map(|_| load.round(&mut rig)).sum();
        let allocations = own_allocations() - before.0;
        assert_eq!(allocations, 0, "{name}: {allocations} allocations for {ios} I/Os");
        let stats = rig.ring.stats();
        let enters = stats.enters - before.1.enters;
        match name {
            "null" | "memory" | "faulty, off" => assert_eq!(enters, 0, "{name} needs no system call"),
            // In each round five writes share a request, and two reads may.
            "file" => assert!(stats.completions - before.1.completions >= ios - 20 * 5 && enters > 0),
            _ => {}
        }
    }
}

/// Allows this process only `io_uring_enter` and its own exit. Any other system call kills it.
#[cfg(target_arch = "x86_64")]
fn only_io_uring_enter() {
    const fn op(code: u32, jt: u8, jf: u8, k: u32) -> libc::sock_filter {
        libc::sock_filter {
            code: code as u16,
            jt,
            jf,
            k,
        }
    }
    const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    const EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    const RETURN: u32 = libc::BPF_RET | libc::BPF_K;
    let mut program = [
        op(LOAD, 0, 0, 0),
        op(EQUAL, 2, 0, libc::SYS_io_uring_enter as u32),
        op(EQUAL, 1, 0, libc::SYS_exit_group as u32),
        op(RETURN, 0, 0, libc::SECCOMP_RET_KILL_PROCESS),
        op(RETURN, 0, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let filter = libc::sock_fprog {
        len: program.len() as u16,
        filter: program.as_mut_ptr(),
    };
    // SAFETY: the first call takes only numbers, and the filter of the second lives during the call.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
        assert_eq!(
            libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const filter),
            0
        );
    }
}

/// Runs a load on `disk` in a child process under the filter. With `trespass` the child also makes a forbidden system call.
/// Returns the child's exit status.
#[cfg(target_arch = "x86_64")]
fn run_filtered(disk: Box<dyn Disk>, trespass: bool) -> i32 {
    let mut load = Load::new();
    // SAFETY: the child uses only what it inherited (the C library's allocator is safe to use after a fork) and leaves
    // by `_exit`.
    let child = unsafe { libc::fork() };
    assert!(child >= 0);
    if child == 0 {
        let mut rig = rig(disk, &load);
        load.round(&mut rig);
        only_io_uring_enter();
        for _ in 0..20 {
            load.round(&mut rig);
        }
        // SAFETY: this ends the child without running other code. Before that, one test makes a forbidden system call.
        unsafe {
            if trespass {
                libc::getppid();
            }
            libc::_exit(0);
        }
    }
    let mut status = 0;
    // SAFETY: this waits for a child of this process.
    assert_eq!(unsafe { libc::waitpid(child, &raw mut status, 0) }, child);
    status
}

#[cfg(target_arch = "x86_64")]
#[test]
fn disks_make_no_other_system_call() {
    if !crate::is_alone() {
        return;
    }
    let (_dir, disks) = disks();
    for (name, disk) in disks {
        let status = run_filtered(disk, false);
        assert_eq!(
            status,
            0,
            "{name}: signal {} has ended the child",
            libc::WTERMSIG(status)
        );
    }
    let status = run_filtered(Box::new(NullDisk::new(DISK)), true);
    assert_eq!(
        libc::WTERMSIG(status),
        libc::SIGSYS,
        "the filter must stop a forbidden system call"
    );
}
