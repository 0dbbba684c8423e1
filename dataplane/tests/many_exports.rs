//! Checks that more exports do not need more threads.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, mpsc};

use unibody_dataplane::frontend::{DeviceConfig, DeviceId, Export, Plane, Queue, Return};

/// A plane for devices whose queues are never started.
struct NoQueues;

impl Plane for NoQueues {
    fn start_queue(&self, _: DeviceId, _: u16, _: Queue) {
        panic!("no queue should be started");
    }

    fn stop_queue(&self, _: DeviceId, _: u16, _: Return) {
        panic!("there is no queue to stop");
    }

    fn report(&self, _: &str, message: &str) {
        panic!("{message}");
    }
}

fn export(dir: &Path, number: u32) -> Export {
    let config = DeviceConfig {
        capacity_bytes: 1 << 20,
        queues_max: 4,
        queue_size_max: 256,
        read_only: false,
        name: format!("v{number}"),
        serial: None,
        instance: 1,
    };
    let path = dir.join(format!("{number}.sock"));
    Export::new(DeviceId(number), config, &path, Arc::new(NoQueues)).unwrap()
}

fn threads() -> usize {
    std::fs::read_dir("/proc/self/task").unwrap().count()
}

/// Sends GET_FEATURES and reads the answer.
fn get_features(stream: &mut UnixStream) {
    stream.write_all(&[1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]).unwrap();
    let mut answer = [0; 20];
    stream.read_exact(&mut answer).unwrap();
    assert_eq!(answer[..4], [1, 0, 0, 0]);
}

#[test]
fn threads_do_not_grow_with_exports() {
    if !crate::is_alone() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut exports = vec![export(dir.path(), 0)];
    let few = threads();
    for n in [10, 100, 1000] {
        exports.extend((exports.len() as u32..n).map(|number| export(dir.path(), number)));
        let mut streams: Vec<_> = (0..n)
            .map(|number| UnixStream::connect(dir.path().join(format!("{number}.sock"))).unwrap())
            .collect();
        streams.iter_mut().for_each(get_features);
        assert!(exports.iter().all(Export::connected));
        assert_eq!(threads(), few, "with {n} front ends");
    }
    // Ending many exports at once needs no threads, either.
    let (ended, ends) = mpsc::channel();
    let count = exports.len();
    for export in exports {
        let ended = ended.clone();
        export.end(move || ended.send(()).unwrap());
    }
    assert_eq!(threads(), few);
    assert_eq!(ends.iter().take(count).count(), count);
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        0,
        "the sockets must be removed"
    );
}
