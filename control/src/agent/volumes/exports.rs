//! Connects vhost-user sessions to the data plane.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use unibody_dataplane::frontend::{self, DeviceId, Queue, Return};
use unibody_dataplane::plane::{Plane, QueueKey, VolumeIndex};

/// The number of requests that a queue can hold.
pub(super) const QUEUE_SIZE: u16 = 1024;
/// Each export has [`Sessions`] of its own, so it needs no number.
pub(super) const DEVICE: DeviceId = DeviceId(0);

/// Passes the queues of one export to the data plane.
#[derive(Clone)]
pub(super) struct Sessions {
    pub(super) plane: Arc<Plane>,
    /// The node is in a cluster, where VMs migrate.
    pub(super) has_moves: Arc<AtomicBool>,
    /// Unset while the export is held and waits for its volume.
    pub(super) volume: OnceLock<VolumeIndex>,
}

impl Sessions {
    fn queue(&self, index: u16) -> Option<(QueueKey, VolumeIndex)> {
        let volume = *self.volume.get()?;
        Some((
            QueueKey {
                device: volume.0.into(),
                index,
            },
            volume,
        ))
    }
}

impl frontend::Plane for Sessions {
    fn start_queue(&self, _: DeviceId, index: u16, queue: Queue) {
        if let Some((key, volume)) = self.queue(index) {
            self.plane.start_queue(key, volume, Box::new(queue));
        }
    }

    fn stop_queue(&self, _: DeviceId, index: u16, back: Return) {
        if let Some((key, volume)) = self.queue(index) {
            self.plane.stop_queue(key, volume, back);
        }
    }

    fn report(&self, name: &str, message: &str) {
        tracing::warn!(volume = name, "volume {name}: {message}");
    }

    fn keeps_page_log(&self) -> bool {
        self.has_moves.load(Ordering::Relaxed)
    }
}
