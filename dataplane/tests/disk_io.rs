//! Tests every kind of disk against a simple model (`support/model.rs`), and at its limits.

use std::ffi::CString;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use io_uring::{opcode, squeue, types};
use unibody_dataplane::disk::encrypted::{EncryptedBlocks, EncryptedDisk, MARGIN};
use unibody_dataplane::disk::file::{DiskFile, FileBlocks, OpenError};
use unibody_dataplane::disk::memory_disk::MemoryDisk;
use unibody_dataplane::disk::open::OpenDisk;
use unibody_dataplane::disk::spec::Backend;
use unibody_dataplane::disk::uring::{ALLOCATES_MAX, BOUNCES, UringDisk};
use unibody_dataplane::disk::xts::Xts;
use unibody_dataplane::disk::{BlockIo, Busy, Completion, Disk, DiskKind, Io, IoError, QUEUE_MAX, Token};
use unibody_dataplane::ids::{BLOCK, EXTENT};
use unibody_dataplane::memory::Arena;
use unibody_dataplane::reactor::{Ring, Tag};

use crate::support::model::{DISK, random_run};
use crate::support::{Dice, Rig, read_io};

fn on_disk() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn on_tmpfs() -> Option<tempfile::TempDir> {
    let dir = tempfile::tempdir_in("/dev/shm").ok();
    if dir.is_none() {
        eprintln!("SKIPPED: no /dev/shm here, so nothing was tested on tmpfs");
    }
    dir
}

fn uring(dir: &Path, iopoll: bool) -> Box<dyn Disk> {
    let file = DiskFile::create(&dir.join("disk"), DISK).unwrap();
    Box::new(UringDisk::new(file, iopoll).unwrap())
}

#[test]
fn a_memory_disk_matches_the_model() {
    for seed in 0..4 {
        random_run(
            &mut Rig::new(Box::new(MemoryDisk::new(DISK).unwrap())),
            seed,
            2000,
        );
    }
}

#[test]
fn a_file_matches_the_model() {
    for seed in 0..4 {
        let dir = on_disk();
        random_run(&mut Rig::new(uring(dir.path(), false)), seed, 2000);
    }
}

#[test]
fn an_encrypted_file_matches_the_model_and_has_no_plain_data() {
    let (dir, xts) = (on_disk(), Xts::new(&std::array::from_fn(|n| n as u8)));
    let path = dir.path().join("disk");
    let file = UringDisk::new(DiskFile::create(&path, DISK + 2 * MARGIN).unwrap(), false).unwrap();
    let mut rig = Rig::new(Box::new(
        EncryptedDisk::new(Box::new(file), xts.clone(), DISK).unwrap(),
    ));
    random_run(&mut rig, 1, 2000);
    // This takes three steps.
    let plain: Vec<u8> = (0..(2u64 << 20) / 16 + 256)
        .flat_map(|n| [*b"a marker", n.to_le_bytes()])
        .flatten()
        .collect();
    assert_eq!(rig.write(BLOCK as u64, &plain).result, Ok(()));
    assert!(rig.read(BLOCK as u64, plain.len()) == plain);
    let raw = std::fs::read(&path).unwrap();
    assert!(!raw.windows(8).any(|bytes| bytes == b"a marker"));

    let mut device = MemoryDisk::new(raw.len() as u64).unwrap();
    device.write(0, &raw).unwrap();
    let (mut blocks, mut all) = (
        EncryptedBlocks {
            device: &mut device,
            xts: &xts,
            bytes: DISK,
        },
        vec![1; DISK as usize],
    );
    blocks.read(0, &mut all).unwrap();
    assert!(all == rig.read(0, all.len()));
    blocks.write_zeroes(0, DISK).unwrap();
    check_synchronous(&mut blocks);
}

#[test]
fn a_polled_file_matches_the_model() {
    let dir = on_disk();
    let mut rig = Rig::new(uring(dir.path(), true));
    random_run(&mut rig, 9, 1000);
    if !rig.disk.info().iopoll {
        eprintln!(
            "SKIPPED a_polled_file_matches_the_model: the device here can not be polled, so it was tested with interrupts"
        );
    }
}

#[test]
fn a_file_on_tmpfs_matches_the_model() {
    let Some(dir) = on_tmpfs() else { return };
    let mut rig = Rig::new(uring(dir.path(), true));
    let info = rig.disk.info();
    assert!(!info.iopoll && !info.volatile_cache && info.kind == DiskKind::File);
    for seed in 0..2 {
        random_run(&mut rig, seed, 1000);
        rig.zero(0, DISK as u32);
    }
}

/// Submits 14 writes in one turn. Returns the system calls of that turn, and the writes that have ended in it.
fn write_in_one_turn(rig: &mut Rig) -> (u64, usize) {
    let (memory, before) = (Arena::new(1).unwrap(), rig.ring.stats().enters);
    for block in 0..14 {
        let (offset, len, data) = (block * BLOCK as u64, BLOCK as u32, memory.payload(0));
        rig.submit(block, Io::Write { offset, len, data });
    }
    rig.turn();
    let counts = (rig.ring.stats().enters - before, rig.done.len());
    rig.drain();
    assert!(rig.done.drain(..).all(|done| done.result.is_ok()));
    counts
}

#[test]
fn an_idle_device_gets_its_first_requests_early() {
    let dir = on_disk();
    let mut rig = Rig::new(uring(dir.path(), false));
    if !rig.disk.info().direct {
        return eprintln!("SKIPPED an_idle_device_gets_its_first_requests_early: no direct I/O here");
    }
    assert_eq!(write_in_one_turn(&mut rig).0, 3, "2, 4 and 8 requests");
}

#[test]
fn writes_to_tmpfs_end_in_their_system_call() {
    let Some(dir) = on_tmpfs() else { return };
    let mut rig = Rig::new(uring(dir.path(), false));
    let mut direct = std::fs::File::options();
    direct.read(true).custom_flags(libc::O_DIRECT);
    if direct.open(dir.path().join("disk")).is_err() {
        return eprintln!("SKIPPED writes_to_tmpfs_end_in_their_system_call: it needs Linux 6.6");
    }
    // A kernel worker may happen to be done in time, but not in each round.
    for _ in 0..100 {
        assert_eq!(write_in_one_turn(&mut rig), (1, 14));
    }
    // Beside a deallocation, which holds the file's lock, they go to a worker.
    let (offset, len) = (DISK / 2, DISK as u32 / 2);
    let is_left_to_a_worker = |_| {
        rig.write(offset, &[1; EXTENT]);
        rig.submit(99, Io::WriteZeroes { offset, len });
        write_in_one_turn(&mut rig).1 < 14
    };
    assert!((0..1000).any(is_left_to_a_worker));
}

/// With a ring of two entries nearly every I/O has to wait for a free entry.
#[test]
fn a_tiny_ring_loses_no_io() {
    let dir = on_disk();
    let mut rig = Rig::with_ring(uring(dir.path(), false), Ring::new(2).unwrap());
    random_run(&mut rig, 5, 500);
}

struct LoopDevice(PathBuf);

impl LoopDevice {
    fn new(file: &Path, sector: &str) -> Option<Self> {
        let out = std::process::Command::new("losetup")
            .args(["--direct-io=on", "--sector-size", sector, "--show", "-f"])
            .arg(file)
            .output();
        match out {
            Ok(out) if out.status.success() => {
                Some(LoopDevice(String::from_utf8(out.stdout).unwrap().trim().into()))
            }
            other => {
                eprintln!("SKIPPED: there is no loop device here ({other:?}), so no block device was tested");
                None
            }
        }
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = std::process::Command::new("losetup")
            .arg("-d")
            .arg(&self.0)
            .status();
    }
}

#[test]
fn a_block_device_matches_the_model() {
    block_device_matches_the_model("512");
}

#[test]
fn a_block_device_with_large_sectors_matches_the_model() {
    block_device_matches_the_model("4096");
}

fn block_device_matches_the_model(sector: &str) {
    let dir = on_disk();
    let path = dir.path().join("backing");
    std::fs::File::create(&path).unwrap().set_len(DISK).unwrap();
    let Some(device) = LoopDevice::new(&path, sector) else {
        return;
    };
    let file = DiskFile::open(&device.0).unwrap();
    assert_eq!(
        (file.info().kind, file.info().bytes, file.info().direct),
        (DiskKind::BlockDevice, DISK, true)
    );
    assert!(
        matches!(DiskFile::open(&device.0), Err(OpenError::InUse(_))),
        "a device can be opened only once"
    );
    let mut rig = Rig::new(Box::new(UringDisk::new(file, true).unwrap()));
    random_run(&mut rig, 3, 1000);
}

#[test]
fn a_disk_can_be_opened_only_once() {
    let dir = on_disk();
    let path = dir.path().join("disk");
    let first = DiskFile::create(&path, DISK).unwrap();
    assert!(matches!(DiskFile::open(&path), Err(OpenError::InUse(_))));
    let disk = UringDisk::new(first, false).unwrap();
    assert!(
        matches!(DiskFile::open(&path), Err(OpenError::InUse(_))),
        "the lock must stay with the disk"
    );
    drop(disk);
    DiskFile::open(&path).unwrap();
}

#[test]
fn unusable_files_are_refused() {
    let dir = on_disk();
    let path = dir.path().join("disk");
    let open = |path: &Path| DiskFile::open(path).unwrap_err();
    assert!(matches!(open(&path), OpenError::NotFound(_)));
    assert!(matches!(open(dir.path()), OpenError::Kind(_)));
    assert!(matches!(open(Path::new("/dev/null")), OpenError::Kind(_)));
    std::fs::write(&path, [0; 4095]).unwrap();
    assert!(matches!(open(&path), OpenError::TooSmall { bytes: 4095, .. }));
    assert!(matches!(DiskFile::create(&path, DISK), Err(OpenError::Exists(_))));
    assert_eq!(
        std::fs::metadata(&path).unwrap().len(),
        4095,
        "the file must not change"
    );
    std::fs::write(&path, [7; 9000]).unwrap();
    assert_eq!(
        DiskFile::open(&path).unwrap().info().bytes,
        8192,
        "whole blocks only"
    );
}

#[test]
fn a_full_queue_refuses_ios_and_loses_none() {
    let dir = on_disk();
    let mut rig = Rig::new(uring(dir.path(), false));
    let arena = Arena::new(1).unwrap();
    let read = read_io(0, BLOCK, arena.payload(0), false);
    for token in 0..QUEUE_MAX {
        rig.submit(token as u64, read);
    }
    // SAFETY: the arena outlives the drain below.
    let refused = unsafe { rig.disk.submit(&mut rig.ring, Token(9999), read, &mut rig.done) };
    assert_eq!(refused, Err(Busy));
    rig.drain();
    let mut tokens: Vec<u64> = rig.done.iter().map(|c| c.token.0).collect();
    tokens.sort_unstable();
    assert_eq!(tokens, (0..QUEUE_MAX as u64).collect::<Vec<_>>());
}

#[test]
fn reading_beyond_a_truncated_file_is_a_media_error() {
    let dir = on_disk();
    let mut rig = Rig::new(uring(dir.path(), false));
    std::fs::File::options()
        .write(true)
        .open(dir.path().join("disk"))
        .unwrap()
        .set_len(EXTENT as u64)
        .unwrap();
    let arena = Arena::new(16).unwrap();
    let read = |offset| read_io(offset, EXTENT, arena.payload(0), true);
    assert_eq!(rig.run(read(0)).result, Ok(()));
    assert_eq!(rig.run(read(EXTENT as u64)).result, Err(IoError::Media));
    assert_eq!(
        rig.run(read(EXTENT as u64 / 2)).result,
        Err(IoError::Media),
        "a read that is only partly inside the file must fail, too"
    );
    assert_eq!(rig.verify(DISK / 2, 4096).result, Err(IoError::Media));
}

#[test]
#[should_panic(expected = "outside a disk")]
fn an_io_beyond_the_disk_panics() {
    let mut rig = Rig::new(Box::new(MemoryDisk::new(DISK).unwrap()));
    rig.submit(
        0,
        Io::Verify {
            offset: DISK - BLOCK as u64,
            len: 2 * BLOCK as u32,
            crc_u: 0,
        },
    );
}

#[test]
#[should_panic(expected = "misshapen")]
fn an_io_on_part_of_a_block_panics() {
    let mut rig = Rig::new(Box::new(MemoryDisk::new(DISK).unwrap()));
    rig.submit(0, Io::WriteZeroes { offset: 0, len: 512 });
}

/// Tests synchronous access against a model.
fn check_synchronous(disk: &mut dyn BlockIo) {
    let (mut dice, mut model) = (Dice(1), vec![0u8; DISK as usize]);
    assert_eq!(disk.size(), DISK);
    for _ in 0..60 {
        let blocks = 1 + dice.below(600);
        let first = dice.below(DISK / BLOCK as u64 - blocks);
        let (at, len) = (first * BLOCK as u64, blocks as usize * BLOCK);
        let range = at as usize..at as usize + len;
        match dice.below(3) {
            0 => {
                model[range.clone()].fill(0);
                disk.write_zeroes(at, len as u64).unwrap();
            }
            _ => {
                dice.fill(&mut model[range.clone()]);
                disk.write(at, &model[range.clone()]).unwrap();
                assert!(!disk.known_zero(at, len as u64));
            }
        }
        let mut back = vec![1; len + 1];
        disk.read(at, &mut back[1..]).unwrap();
        assert!(back[1..] == model[range]);
    }
    disk.flush().unwrap();
    let mut back = vec![1; DISK as usize];
    disk.read(0, &mut back).unwrap();
    assert!(back == model);
}

#[test]
fn synchronous_access_matches_the_model() {
    check_synchronous(&mut MemoryDisk::new(DISK).unwrap());
    for dir in [Some(on_disk()), on_tmpfs()].into_iter().flatten() {
        let path = dir.path().join("disk");
        let mut blocks = FileBlocks::new(DiskFile::create(&path, DISK).unwrap()).unwrap();
        assert!(blocks.known_zero(0, DISK), "a new file is known to be zero");
        check_synchronous(&mut blocks);
        drop(blocks);
        let mut open = OpenDisk::open(&Backend::Path(path)).unwrap();
        assert_eq!(open.blocks().unwrap().size(), DISK);
        assert_eq!(open.into_disk(false).unwrap().info().bytes, DISK);
    }
}

/// Needs a file system that can deallocate space.
#[test]
fn zeroing_a_large_range_frees_its_space() {
    use std::os::unix::fs::MetadataExt;
    let dir = on_disk();
    let mut rig = Rig::new(uring(dir.path(), false));
    let used = || std::fs::metadata(dir.path().join("disk")).unwrap().blocks() * 512;
    let completion: Completion = rig.write(0, &vec![1; 1 << 20]);
    assert_eq!(completion.result, Ok(()));
    rig.run(Io::Flush);
    let before = used();
    assert!(before >= 1 << 20);
    assert_eq!(rig.zero(0, 1 << 20).result, Ok(()));
    rig.run(Io::Flush);
    if used() >= before {
        eprintln!("SKIPPED: this file system does not deallocate");
    }
    assert!(rig.read(0, 1 << 20).iter().all(|&byte| byte == 0));
}

/// Verifies need a buffer to read into, and wait if none is free. Reads and writes of guests must not wait for that.
#[test]
fn verifies_that_wait_for_a_buffer_do_not_delay_reads() {
    let dir = on_disk();
    let mut rig = Rig::new(uring(dir.path(), false));
    let arena = Arena::new(1).unwrap();
    for token in 0..64 {
        let offset = token * EXTENT as u64;
        let len = EXTENT as u32;
        rig.submit(
            token,
            Io::Verify {
                offset,
                len,
                crc_u: 0,
            },
        );
    }
    let queued = rig.ring.stats().requests;
    assert_eq!(queued, BOUNCES as u64);
    assert!(!rig.disk.must_poll(), "the ring reports when a verify ends");
    let data = arena.payload(0);
    rig.submit(64, read_io(0, BLOCK, data, false));
    rig.disk.end_batch(&mut rig.ring);
    assert_eq!(rig.ring.stats().requests, queued + 1);
    rig.drain();
    assert_eq!(rig.done.len(), 65);
}

#[test]
fn the_number_of_concurrent_deallocations_is_limited() {
    let dir = on_disk();
    let mut rig = Rig::new(uring(dir.path(), false));
    for token in 0..64 {
        let offset = 2 * token * EXTENT as u64;
        let len = EXTENT as u32;
        rig.submit(token, Io::WriteZeroes { offset, len });
    }
    let queued = rig.ring.stats().requests;
    assert_eq!(queued, ALLOCATES_MAX as u64);
    rig.submit(64, Io::Flush);
    assert_eq!(rig.ring.stats().requests, queued + 1);
    rig.drain();
    assert_eq!(rig.done.len(), 65);
}

/// The requests block forever, like those of a disk that hangs.
#[test]
fn blocked_requests_do_not_stop_the_flushes_of_others() {
    let dir = on_disk();
    let pipe = dir.path().join("pipe");
    let name = CString::new(pipe.as_os_str().as_bytes()).unwrap();
    // SAFETY: the name ends with a zero.
    assert_eq!(unsafe { libc::mkfifo(name.as_ptr(), 0o600) }, 0);
    let mut rig = Rig::new(uring(dir.path(), false));
    for _ in 0..64 {
        // Opening a pipe blocks until its other end is opened. It runs in a kernel thread of the same kind as a flush.
        let entry = opcode::OpenAt::new(types::Fd(libc::AT_FDCWD), name.as_ptr())
            .flags(libc::O_RDONLY)
            .build()
            .flags(squeue::Flags::ASYNC);
        // SAFETY: the name outlives the ring's use of it: all of them end below.
        unsafe { rig.ring.push(entry, Tag::NOBODY) }.unwrap();
    }
    rig.ring.submit().unwrap();
    rig.submit(0, Io::Flush);
    let begun = Instant::now();
    while rig.done.is_empty() {
        assert!(
            begun.elapsed() < Duration::from_secs(20),
            "the flush does not end"
        );
        rig.turn();
        std::thread::yield_now();
    }
    let _other = std::fs::File::options().write(true).open(&pipe).unwrap();
    let mut events = Vec::new();
    while events.len() < 64 {
        rig.ring.wait(Some(Duration::from_secs(1))).unwrap();
        rig.ring.reap(&mut events);
    }
    for event in events {
        // SAFETY: only this code has the descriptor.
        drop(unsafe { OwnedFd::from_raw_fd(event.result) });
    }
}

/// The check reads from the device, which a reactor has no time to wait for.
#[test]
fn polling_is_checked_before_a_disk_is_attached() {
    let (sound, cut) = (on_disk(), on_disk());
    let [sound, cut] = [sound.path(), cut.path()].map(|dir| (dir.join("disk"), uring(dir, true)));
    std::fs::File::options()
        .write(true)
        .open(cut.0)
        .unwrap()
        .set_len(0)
        .unwrap();
    let [sound, cut] = [sound.1, cut.1].map(|disk| Rig::new(disk).disk.info().iopoll);
    assert_eq!(sound, cut, "the device was read again when it was attached");
    if !sound {
        eprintln!("SKIPPED: no file here can be polled");
    }
}

#[test]
fn a_thin_file_cannot_spare_all_the_room_of_its_file_system() {
    let dir = on_disk();
    let system = rustix::fs::statvfs(dir.path()).unwrap();
    let room = (system.f_bavail * system.f_frsize).next_multiple_of(DISK);
    let open = |name, size| FileBlocks::new(DiskFile::create(&dir.path().join(name), size).unwrap()).unwrap();
    let large = open("large", room);
    assert!(large.can_spare(DISK) && !large.can_spare(room));
    assert!(open("small", DISK).can_spare(room), "only holes take room");
}
