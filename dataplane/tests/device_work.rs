//! Tests the reactor's figures about the work of its devices, by which slow disks are detected.

use std::time::{Duration, Instant};

use unibody_dataplane::disk::faulty::{Fault, Kinds, Rule};
use unibody_dataplane::plane::{DeviceWork, Plane, VolumeIndex};

use crate::cluster::{Cluster, faulty_disk};

const SIZE: u64 = 64 << 20;
const LATE: Duration = Duration::from_millis(300);

#[test]
fn a_device_is_busy_while_an_io_is_in_flight() {
    let core = unibody_dataplane::reactor::pin::allowed_cores()[0];
    let (plane, _events) = Plane::start(&[core]).unwrap();
    let (up, service, faults) = faulty_disk(0, 1);
    faults.add(Rule::always(Kinds::ALL, Fault::Delay(LATE)));
    plane.add_disk(up, service).unwrap();
    let work = || plane.status()[0].disks[0].2;
    assert_eq!(work(), DeviceWork::default(), "there were no requests yet");

    // The new owner of a volume seals the disk, which causes I/O.
    let config = Cluster::new(SIZE, &[up.uuid]).config.lock().unwrap().clone();
    plane.add_volume(VolumeIndex(0), config, vec![up]);
    let begun = Instant::now();
    while work().ios == 0 || work().busy_us < LATE.as_micros() as u64 / 2 {
        assert!(begun.elapsed() < Duration::from_secs(60), "{:?}", work());
        std::thread::sleep(Duration::from_millis(10));
    }
}
