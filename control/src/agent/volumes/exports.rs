//! Connects vhost-user sessions to the data plane. Each volume is a device with the same number.

use std::sync::Arc;

use unibody_dataplane::frontend::{self, DeviceId, Queue, Return};
use unibody_dataplane::plane::{Plane, QueueKey, VolumeIndex};

/// The number of requests that a queue can hold.
pub(super) const QUEUE_SIZE: u16 = 1024;

/// Passes the queues of vhost-user sessions to the data plane.
pub(super) struct Sessions(pub(crate) Arc<Plane>);

/// The device of a volume.
pub(super) fn device(volume: VolumeIndex) -> DeviceId {
    DeviceId(u32::from(volume.0))
}

fn volume(device: DeviceId) -> VolumeIndex {
    VolumeIndex(device.0 as u16)
}

impl frontend::Plane for Sessions {
    fn start_queue(&self, device: DeviceId, index: u16, queue: Queue) {
        self.0.start_queue(
            QueueKey {
                device: device.0,
                index,
            },
            volume(device),
            Box::new(queue),
        );
    }

    fn stop_queue(&self, device: DeviceId, index: u16, back: Return) {
        let key = QueueKey {
            device: device.0,
            index,
        };
        self.0.stop_queue(key, volume(device), back);
    }

    fn report(&self, name: &str, message: &str) {
        tracing::warn!(volume = name, "volume {name}: {message}");
    }
}
