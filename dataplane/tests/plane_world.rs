//! A whole data plane with one volume, mirrored on two disks in memory.

use std::time::Duration;

use unibody_dataplane::disk::faulty::{Fault, Kinds, Rule};
use unibody_dataplane::geometry::Geometry;
use unibody_dataplane::ids::DiskUuid;

use crate::cluster::{Cluster, Device, Node, faulty_disk, memory_disk};

/// Bytes of the volume.
pub(crate) const SIZE: u64 = 64 << 20;

/// Starts the plane. If `late` is set, each I/O of a disk takes that time, so that several are in flight together. Otherwise
/// each ends at once.
pub(crate) fn start(geometry: Geometry, late: Option<Duration>) -> (Node, Device) {
    let cluster = Cluster::with_geometry(SIZE, geometry, &[DiskUuid(1), DiskUuid(2)]);
    let node = Node::start(0, &cluster, 1);
    let mut ups = Vec::new();
    for (index, uuid) in [(0, 1), (1, 2)] {
        let (up, service) = match late {
            None => memory_disk(index, uuid, 7),
            Some(late) => {
                let (up, service, faults) = faulty_disk(index, uuid);
                faults.add(Rule::always(Kinds::ALL, Fault::Delay(late)));
                (up, service)
            }
        };
        node.plane.add_disk(up, service).unwrap();
        ups.push(up);
    }
    let device = node.serve(&cluster, ups);
    (node, device)
}
