//! Tests disks on the double, and on the real SPDK if the crate was built with it. NVMe/TCP also needs `UNIBODY_SPDK_TARGET`, the
//! path of `spdk_tgt`.

mod controller;
#[path = "../../tests/support/mod.rs"]
mod support;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use controller::Target;
use support::Rig;
use support::model::{DISK, random_run};
use unibody_dataplane::disk::driver::{Driver, Refusal};
use unibody_dataplane::disk::{BlockIo, Disk, Io, IoError};
use unibody_spdk::Spdk;
use unibody_spdk::disk::{SpdkDisk, TIMEOUT};
use unibody_spdk::double::{Double, Fault};

const VERIFY: Io = Io::Verify {
    crc_u: 0,
    offset: 0,
    len: 4096,
};

fn double(dir: &Path) -> Double {
    let path = dir.join("disk");
    let file = std::fs::File::options().create(true).append(true).open(&path);
    file.unwrap().set_len(DISK).unwrap();
    Double::open(&path).unwrap()
}

fn faulty(dir: &Path) -> (SpdkDisk, Arc<Mutex<Fault>>) {
    let double = double(dir);
    let fault = Arc::clone(&double.fault);
    (SpdkDisk::new(Box::new(double)), fault)
}

fn spdk(dir: &Path) -> Spdk {
    Spdk {
        config: dir.join("spdk.json"),
        memory_mib: 512,
        durable: Vec::new(),
    }
}

#[test]
fn the_double_matches_the_model_whether_it_can_zero_or_not() {
    for seed in 0..2 {
        let dir = tempfile::tempdir().unwrap();
        let mut double = double(dir.path());
        double.info.can_zero = seed == 0;
        random_run(
            &mut Rig::new(Box::new(SpdkDisk::new(Box::new(double)))),
            seed,
            2000,
        );
    }
}

#[test]
fn a_device_that_takes_flushes_gets_them_although_it_reports_no_cache() {
    for can_flush in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut double = double(dir.path());
        (double.info.has_cache, double.info.can_flush) = (false, can_flush);
        assert_eq!(
            SpdkDisk::new(Box::new(double)).info().is_write_through(),
            !can_flush
        );
    }
}

#[test]
fn only_what_was_flushed_outlives_the_queue() {
    let dir = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(Box::new(faulty(dir.path()).0));
    rig.write(0, &[1; 1 << 20]);
    rig.run(Io::Flush);
    rig.write(0, &[2; 1 << 20]);
    assert_eq!(
        Double::open(&dir.path().join("disk")).unwrap_err(),
        Refusal::InUse
    );
    drop(rig);
    let mut bytes = vec![0; 1 << 20];
    faulty(dir.path()).0.read(0, &mut bytes).unwrap();
    assert!(bytes == [1; 1 << 20]);
}

#[test]
fn an_io_fails_if_one_of_its_commands_does() {
    let dir = tempfile::tempdir().unwrap();
    let (mut disk, fault) = faulty(dir.path());
    *fault.lock().unwrap() = Fault::BadByte(300_000);
    assert_eq!(disk.write(0, &[1; 1 << 20]), Err(IoError::Media));
    assert_eq!(disk.read(0, &mut [0; 1 << 20]), Err(IoError::Media));
    assert_eq!(disk.read(0, &mut [0; 1 << 18]), Ok(()));
}

#[test]
fn every_io_of_a_removed_device_ends_as_gone() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, fault) = faulty(dir.path());
    let mut rig = Rig::new(Box::new(disk));
    (0..500).for_each(|token| rig.submit(token, VERIFY));
    *fault.lock().unwrap() = Fault::Removed;
    rig.drain();
    rig.submit(500, Io::Flush);
    let mut ended: Vec<_> = rig.done.iter().map(|done| (done.token.0, done.result)).collect();
    ended.sort_by_key(|done| done.0);
    assert!(
        ended
            .into_iter()
            .eq((0..=500).map(|token| (token, Err(IoError::Gone))))
    );
}

#[test]
fn a_device_that_answers_nothing_fails_after_the_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let ((mut disk, fault), mut done, start) = (faulty(dir.path()), Vec::new(), Instant::now());
    *fault.lock().unwrap() = Fault::Hung;
    disk.watch(start, &mut done);
    let mut ring = unibody_dataplane::reactor::Ring::new(2).unwrap();
    // SAFETY: there is no payload.
    unsafe { disk.submit(&mut ring, unibody_dataplane::disk::Token(1), VERIFY, &mut done) }.unwrap();
    for (time, ended) in [(2 * TIMEOUT, 0), (5 * TIMEOUT / 2, 0), (3 * TIMEOUT, 1)] {
        disk.watch(start + time, &mut done);
        assert_eq!(done.len(), ended, "{time:?}");
    }
    assert_eq!(done[0].result, Err(IoError::Gone));
}

#[test]
fn real_bdevs_match_the_model_or_are_refused() {
    if unibody_spdk::version().is_none() {
        return eprintln!("SKIPPED: SPDK was not found at build time, so only its double was tested");
    }
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let spdk = spdk(dir.path());
    let refusal = |name: &str| spdk.open(name).unwrap_err().to_string();
    assert!(refusal("bdev=small").contains("--spdk-config"));
    drop(double(dir.path()));
    let memory = |name: &str, sector: u64, more: &str| {
        let blocks = DISK / sector;
        format!(
            r#""bdev_malloc_create", "params": {{"name": "{name}", "block_size": {sector}, "num_blocks": {blocks} {more}}}"#
        )
    };
    let alias = "11111111-2222-3333-4444-555555555555";
    let methods = [
        memory("small", 512, &format!(r#", "uuid": "{alias}""#)),
        memory("large", 4096, ""),
        memory("marked", 512, r#", "md_size": 16"#),
        memory("base", 512, ""),
        r#""bdev_error_create", "params": {"base_name": "base"}"#.into(),
        r#""bdev_error_inject_error", "params": {"name": "EE_base", "io_type": "write", "error_type": "failure", "num": 1}"#.into(),
        r#""bdev_null_create", "params": {"name": "null", "block_size": 4096, "num_blocks": 16}"#.into(),
        format!(r#""bdev_aio_create", "params": {{"name": "file", "filename": {:?}, "block_size": 4096}}"#, dir.path().join("disk")),
    ];
    std::fs::write(&spdk.config, controller::config(&[("bdev", &methods)])).unwrap();
    for name in ["bdev=small", "bdev=large", "bdev=file"] {
        random_run(&mut Rig::new(spdk.open(name).unwrap().into_disk()), 1, 2000);
    }
    assert!(refusal("bdev=EE_base").contains("--spdk-durable EE_base"));
    let vouching = Spdk {
        durable: vec!["EE_base".into()],
        ..spdk.clone()
    };
    let mut failing = vouching.open("bdev=EE_base").unwrap();
    assert_eq!(
        [0, 1].map(|_| failing.write(0, &[1; 4096])),
        [Err(IoError::Media), Ok(())]
    );
    assert_eq!(spdk.open("bdev=null").unwrap().size(), 16 * 4096);
    assert!(refusal("bdev=base").contains("another bdev") && refusal("bdev=marked").contains("metadata"));
    assert!(matches!(spdk.open("bdev=none"), Err(Refusal::Absent(_))));
    let _again = spdk.open("bdev=small").unwrap();
    assert_eq!(spdk.open("bdev=small").unwrap_err(), Refusal::InUse);
    assert!(refusal(&format!("bdev={alias}")).contains("under another name"));
    assert!(std::fs::File::open(&spdk.config).unwrap().try_lock().is_err());
}

#[test]
fn a_real_controller_matches_the_model_until_it_is_removed_and_can_be_opened_again() {
    let dir = tempfile::tempdir().unwrap();
    let Some(target) = Target::start(dir.path(), DISK) else {
        return;
    };
    let (spdk, name) = (spdk(dir.path()), target.name());
    let mut rig = Rig::new(spdk.open(&name).unwrap().into_disk());
    random_run(&mut rig, 2, 1000);
    let target = target.restart();
    (0..200).for_each(|token| rig.submit(token, VERIFY));
    while rig.disk.in_flight() > 0 {
        rig.disk.tick(&mut rig.ring, &mut rig.done);
    }
    assert!(rig.done.len() == 200 && rig.done.iter().all(|done| done.result == Err(IoError::Gone)));
    random_run(&mut Rig::new(spdk.open(&name).unwrap().into_disk()), 3, 200);
    drop(target);
    assert!(matches!(spdk.open(&name), Err(Refusal::Absent(_))));
}
