//! Stamps. `format-5.bin` has a disk that lost power with one in its log, and one only in its journal.

use super::disk::*;
use super::fixture::{save, unpack};
use crate::ids::*;
use crate::stamp::Stamp;
use crate::store::*;

const BYTES: usize = 8 << 20;
const OTHER: VolumeId = VolumeId(77);

fn stamp(config: u32) -> Stamp {
    Stamp {
        config,
        digest: 0xabcd_ef01 + 2 * config,
    }
}

fn stamped(generation: u32, config: u32) -> Header {
    Header {
        stable: stamp(config).pack(),
        ..header(generation, 0)
    }
}

fn rig() -> Rig {
    upgraded(formatted(BYTES, 64 << 10), 1, 0).0
}

#[test]
fn a_stamp_is_durable_when_it_is_answered_and_never_goes_back() {
    let mut rig = rig();
    rig.ask(header(1, 4), Request::Seal);
    assert_eq!((rig.disk.durable[8], rig.store.stamps().count()), (3, 0));
    for (generation, config, request, is_refused, kept) in [
        (2, 5, Request::Seal, false, 5),
        (2, 7, Request::Stamp, false, 7),
        (2, 5, Request::Seal, false, 7),
        (1, 9, Request::Stamp, true, 7),
        (3, 6, Request::Seal, true, 7),
        (3, 7, Request::Seal, false, 7),
    ] {
        let reply = rig.ask(stamped(generation, config), request);
        assert_eq!(reply == Reply::Refused(Status::StaleGeneration), is_refused);
        rig.disk.forget();
        rig = Rig::open(rig.disk, (10 * generation + config).into()).0;
        assert_eq!(
            (rig.disk.durable[8], Vec::from_iter(rig.store.stamps())),
            (5, vec![(VOLUME, stamp(kept))])
        );
    }
}

#[test]
#[ignore = "made the fixture, which must never change"]
fn make_the_fixture() {
    let mut rig = rig();
    rig.ask(stamped(2, 5), Request::Seal);
    rig.close();
    let mut rig = Rig::open(rig.disk, 2).0;
    rig.ask(
        Header {
            volume: OTHER,
            ..stamped(3, 8)
        },
        Request::Seal,
    );
    save(&rig.disk, "format-5.bin");
}

#[test]
fn a_disk_of_format_5_keeps_its_stamps() {
    let bytes = unpack(include_bytes!("format-5.bin"), BYTES);
    let (rig, report) = Rig::open(SimDisk::holding(&bytes), 3);
    assert!(bytes[8] == 5 && report.damage.is_empty());
    assert_eq!(
        Vec::from_iter(rig.store.stamps()),
        [(VOLUME, stamp(5)), (OTHER, stamp(8))]
    );
    assert_eq!(
        Vec::from_iter(rig.store.seals()),
        [(VOLUME, Generation(2)), (OTHER, Generation(3))]
    );
}
