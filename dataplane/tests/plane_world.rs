//! A whole data plane with one volume, mirrored on two disks in memory. A simple model of the control plane commits every
//! proposal.

use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use unibody_dataplane::config::{Change, Outcome, Slot, SlotState, VolumeConfig};
use unibody_dataplane::disk::Disk;
use unibody_dataplane::disk::faulty::{Fault, FaultyDisk, Kinds, Rule};
use unibody_dataplane::disk::memory_disk::MemoryDisk;
use unibody_dataplane::frontend::{self, DeviceConfig, DeviceId, Export, Queue, Return};
use unibody_dataplane::geometry::Geometry;
use unibody_dataplane::ids::{BootId, DiskUuid, Generation, LayerId, PowerId, VolumeId};
use unibody_dataplane::plane::{DiskIndex, DiskService, DiskUp, Event, Plane, QueueKey, VolumeIndex};
use unibody_dataplane::store::{FormatOptions, OpenOptions, Store};

/// Bytes of the volume.
pub(crate) const SIZE: u64 = 64 << 20;

struct Sessions(Arc<Plane>);

fn key(device: DeviceId, index: u16) -> QueueKey {
    let device = device.0;
    QueueKey { device, index }
}

impl frontend::Plane for Sessions {
    fn start_queue(&self, device: DeviceId, index: u16, queue: Queue) {
        let queue = Box::new(queue);
        self.0.start_queue(key(device, index), VolumeIndex(0), queue);
    }

    fn stop_queue(&self, device: DeviceId, index: u16, back: Return) {
        self.0.stop_queue(key(device, index), VolumeIndex(0), back);
    }

    fn report(&self, _: &str, message: &str) {
        panic!("{message}");
    }
}

/// Creates a disk. If `late` is set, each I/O takes that time, so that several are in flight together. Otherwise each ends at
/// once.
fn disk(number: u16, late: Option<Duration>) -> (DiskUp, DiskService) {
    let mut device = MemoryDisk::new(256 << 20).unwrap();
    let uuid = DiskUuid(u128::from(number) + 1);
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
        cache_bytes: 16 << 20,
        ..OpenOptions::default()
    };
    let (store, _) = Store::open(&mut device, &options).unwrap();
    let up = DiskUp {
        index: DiskIndex(number),
        uuid,
        boot,
        power,
        inline: late.is_none(),
        null: false,
    };
    let mut device: Box<dyn Disk> = Box::new(device);
    if let Some(late) = late {
        let (slow, faults) = FaultyDisk::new(device);
        faults.add(Rule::always(Kinds::ALL, Fault::Delay(late)));
        device = Box::new(slow);
    }
    (up, DiskService::Store(Box::new(store), device))
}

fn config(disks: &[DiskUp], geometry: Geometry) -> VolumeConfig {
    let slot = |up: &DiskUp| Slot {
        disk: up.uuid,
        state: SlotState::InSync,
        incarnation: 1,
        boot: BootId::default(),
        power: PowerId::default(),
        lost: false,
    };
    VolumeConfig {
        id: VolumeId(1),
        head: LayerId(1),
        size: SIZE,
        geometry,
        generation: Generation(1),
        config: 1,
        chunks: (0..geometry.chunks(SIZE))
            .map(|_| disks.iter().map(slot).collect())
            .collect(),
        history: Default::default(),
    }
}

/// Commits every proposal.
fn decide(plane: &Plane, events: mpsc::Receiver<Event>, mut config: VolumeConfig) {
    for event in events {
        let Event::Proposal(index, _, proposal) = event else {
            continue;
        };
        config.config += 1;
        if let Change::MarkInSync {
            disk,
            chunks,
            boot,
            power,
        } = proposal.change
        {
            for chunk in chunks {
                let mut slots = config.chunks.edit(chunk as usize);
                for slot in slots.iter_mut().filter(|slot| slot.disk == disk) {
                    (slot.boot, slot.power) = (boot, power);
                }
            }
        }
        plane.decided(index, Outcome::Committed(config.clone()));
    }
}

/// The data plane, and the socket of its volume.
pub(crate) struct World {
    pub(crate) plane: Arc<Plane>,
    pub(crate) socket: PathBuf,
    export: Option<Export>,
    _dir: tempfile::TempDir,
}

impl World {
    pub(crate) fn start(geometry: Geometry, late: Option<Duration>) -> Self {
        let core = unibody_dataplane::reactor::pin::allowed_cores()[0];
        let (plane, events) = Plane::start(&[core]).unwrap();
        let plane = Arc::new(plane);
        let mut ups = Vec::new();
        for number in 0..2 {
            let (up, service) = disk(number, late);
            plane.add_disk(up, service).unwrap();
            ups.push(up);
        }
        let config = config(&ups, geometry);
        // This thread keeps the plane alive until there are no more events, so it ends only with the process.
        std::thread::spawn({
            let (plane, config) = (Arc::clone(&plane), config.clone());
            move || decide(&plane, events, config)
        });
        plane.add_volume(VolumeIndex(0), config, ups);
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("v.sock");
        let device = DeviceConfig {
            capacity_bytes: SIZE,
            queues_max: 1,
            queue_size_max: 256,
            read_only: false,
            name: "world".into(),
            instance: 1,
        };
        let sessions = Arc::new(Sessions(Arc::clone(&plane)));
        let export = Export::new(DeviceId(0), device, &socket, sessions).unwrap();
        World {
            plane,
            socket,
            export: Some(export),
            _dir: dir,
        }
    }

    /// Removes the volume. All clients must have disconnected.
    pub(crate) fn end(mut self) {
        self.export = None;
        assert!(self.plane.remove_volume(VolumeIndex(0)).gone.recv().is_ok());
    }
}
