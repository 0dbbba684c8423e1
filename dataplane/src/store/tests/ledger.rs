//! The two copies of a ledger, when power fails at any write and when the disk is full.

use super::disk::*;
use crate::ids::{BLOCK, EXTENT};
use crate::ledger::{Port, Writer};
use crate::replica::{Header, Reply, Request, Status};
use crate::store::{Verdict, check};

impl Port for &mut Rig {
    fn ask(&mut self, header: Header, mut request: Request, bytes: &[u8]) -> Reply {
        if let Request::Write { data, .. } = &mut request {
            self.memory
                .bytes_mut(0, bytes.len() / BLOCK)
                .copy_from_slice(bytes);
            *data = self.memory.payload(0);
        }
        self.submit(header, request);
        self.batch();
        while !self.flying.is_empty() {
            if !self.complete(0) {
                return Reply::Refused(Status::DiskFailed);
            }
            self.batch();
        }
        self.replies.pop().expect("every request is answered").1
    }
}

/// An append across the end of an extent.
const APPENDED: std::ops::Range<usize> = EXTENT - BLOCK..EXTENT + BLOCK;

/// Each replacement fills a copy with an even number. The next odd one is appended.
fn version(copy: &[u8]) -> Option<u8> {
    let first = *copy.first().filter(|_| copy.len() == 2 * EXTENT)?;
    let is_whole = copy[..APPENDED.start]
        .iter()
        .chain(&copy[APPENDED.end..])
        .all(|&byte| byte == first);
    is_whole.then(|| first + u8::from(copy[APPENDED].iter().all(|&byte| byte == first + 1)))
}

#[test]
fn a_copy_survives_repeated_losses_of_power() {
    for seed in 1..=12 {
        let (mut rng, mut disk, mut written) = (Rng(seed), formatted(8 << 20, 256 << 10), None);
        for boot in 1..=20 {
            let (mut rig, _) = upgraded(disk, boot, 0);
            let found = rig.store.read_ledger(&mut rig.disk).map(|copy| version(&copy));
            assert!(
                found[0].max(found[1]) >= written,
                "seed {seed}, boot {boot}: {found:?} after {written:?}"
            );
            assert_eq!(rig.store.chunks().count(), 0, "the ledger is no replica");
            rig.disk.fuse = (boot < 20).then(|| rng.below(60) as _);
            let mut writer = Writer::new(&mut rig, usize::from(found[0] > found[1]));
            for number in (4 * boot as u8..).take(4) {
                match number % 2 {
                    0 if writer.replace(&vec![number; 2 * EXTENT]).is_ok() => {}
                    1 if writer.append(APPENDED.start, &[number; 2 * BLOCK]).is_ok() => {}
                    _ => break,
                }
                written = Some(number);
            }
            if boot == 20 {
                rig.close();
            }
            disk = rig.crash(&mut rng);
        }
        let report = check(&mut disk, &mut |_, _| {});
        assert_eq!(
            (written, report.verdict),
            (Some(83), Verdict::Clean),
            "{report:?}"
        );
    }
}

#[test]
fn a_full_disk_keeps_its_ledger_current() {
    let mut rig = super::rig();
    Writer::new(&mut rig, 0).replace(&vec![2; 2 * EXTENT]).unwrap();
    for extent in 0.. {
        let write = rig.stamped(0, span(chunk(0, 1), extent, 0, 1), 1);
        if Rig::ask(&mut rig, header(1, 0), write) == Reply::Refused(Status::NoSpace) {
            break;
        }
    }
    rig.close();
    let (mut rig, _) = Rig::open(rig.disk, 2);
    let mut writer = Writer::new(&mut rig, 0);
    writer.replace(&vec![4; 2 * EXTENT]).unwrap();
    for _ in 0..2 {
        assert_eq!(writer.replace(&vec![6; 3 * EXTENT]), Err(Status::NoSpace));
    }
    assert_eq!(version(&rig.store.read_ledger(&mut rig.disk)[1]), Some(4));
    let (mut rig, _) = Rig::open(rig.crash(&mut Rng(1)), 3);
    Writer::new(&mut rig, 0).replace(&vec![8; 2 * EXTENT]).unwrap();
}
