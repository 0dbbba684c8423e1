//! Tests the reactor's figures about the work of its devices, by which slow disks are detected.

use std::time::{Duration, Instant};

use unibody_dataplane::config::{Slot, SlotState, VolumeConfig};
use unibody_dataplane::disk::faulty::{Fault, FaultyDisk, Kinds, Rule};
use unibody_dataplane::disk::memory_disk::MemoryDisk;
use unibody_dataplane::geometry::Geometry;
use unibody_dataplane::ids::{BootId, DiskUuid, Generation, LayerId, PowerId, VolumeId};
use unibody_dataplane::plane::{DeviceWork, DiskIndex, DiskService, DiskUp, Plane, VolumeIndex};
use unibody_dataplane::store::{FormatOptions, OpenOptions, Store};

const SIZE: u64 = 64 << 20;
const LATE: Duration = Duration::from_millis(300);

#[test]
fn a_device_is_busy_while_an_io_is_in_flight() {
    let core = unibody_dataplane::reactor::pin::allowed_cores()[0];
    let (plane, _events) = Plane::start(&[core]).unwrap();
    let mut device = MemoryDisk::new(SIZE).unwrap();
    let uuid = DiskUuid(1);
    let options = FormatOptions {
        uuid,
        journal_bytes: None,
        force: false,
        already_zero: true,
    };
    Store::format(&mut device, &options).unwrap();
    let (boot, power) = (BootId(7), PowerId(8));
    let options = OpenOptions {
        boot,
        power,
        cache_bytes: 1 << 20,
        ..OpenOptions::default()
    };
    let (store, _) = Store::open(&mut device, &options).unwrap();
    let (device, faults) = FaultyDisk::new(Box::new(device));
    faults.add(Rule::always(Kinds::ALL, Fault::Delay(LATE)));
    let up = DiskUp {
        index: DiskIndex(0),
        uuid,
        boot,
        power,
        inline: false,
        null: false,
    };
    let service = DiskService::Store(Box::new(store), Box::new(device));
    plane.add_disk(up, service).unwrap();
    let work = || plane.status()[0].disks[0].2;
    assert_eq!(work(), DeviceWork::default(), "there were no requests yet");

    // The new owner of a volume seals the disk, which causes I/O.
    let geometry = Geometry::new(256 << 10, 1).unwrap();
    let slot = Slot {
        disk: uuid,
        state: SlotState::InSync,
        incarnation: 1,
        boot: BootId::default(),
        power: PowerId::default(),
        lost: false,
    };
    let config = VolumeConfig {
        id: VolumeId(1),
        head: LayerId(1),
        size: SIZE,
        geometry,
        generation: Generation(1),
        config: 1,
        chunks: [vec![slot]].into_iter().collect(),
        history: Default::default(),
    };
    plane.add_volume(VolumeIndex(0), config, vec![up]);
    let begun = Instant::now();
    while work().ios == 0 || work().busy_us < LATE.as_micros() as u64 / 2 {
        assert!(begun.elapsed() < Duration::from_secs(60), "{:?}", work());
        std::thread::sleep(Duration::from_millis(10));
    }
}
