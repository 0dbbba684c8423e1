//! The longest request of a volume while another guest of its node, with much memory, stops or moves.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use unibody_harness::moves::guest_memory;
use unibody_jobs::volume_io::Client;

use crate::site::{Bench, Site, spread, until};

const BLOCK: usize = 4096;
/// Bytes of a request of the large guest.
const PIECE: usize = 4 << 20;

/// Waits for the one request in flight, without taking a core.
fn complete(client: &mut Client) {
    while client.poll(|_, result| assert_eq!(result, 0)).unwrap() == 0 {
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// The longest read in milliseconds, while `work` is done. Each goes to a new page, which needs the lock on the node's address space.
fn longest_read(socket: &Path, work: impl FnOnce()) -> f64 {
    const PAGES: usize = 1 << 16;
    let (mut client, is_over) = (
        Client::connect(socket, 1, PAGES * BLOCK).unwrap(),
        AtomicBool::new(false),
    );
    client.write(0, 0, BLOCK, 0);
    complete(&mut client);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let pages = (0..PAGES)
                .cycle()
                .take_while(|_| !is_over.load(Ordering::Relaxed));
            let read = |page| {
                std::thread::sleep(Duration::from_millis(2));
                let begun = Instant::now();
                client.read(0, page * BLOCK, BLOCK, 0);
                complete(&mut client);
                begun.elapsed()
            };
            pages.map(read).max().unwrap_or_default()
        });
        work();
        is_over.store(true, Ordering::Relaxed);
        reader.join().unwrap().as_secs_f64() * 1e3
    })
}

pub(crate) fn measure(bench: &Bench) {
    let (site, bytes) = (Site::start(3), bench.size(8 << 30, 64 << 20));
    let rest = Duration::from_secs(bench.size(5, 1));
    site.create_volumes(3);
    let [near, large] = ["v0", "v1"].map(|volume| site.cluster.attach(1, volume));
    let (mut alone, mut stops, mut moves) = (Vec::new(), Vec::new(), Vec::new());
    site.define("v2", "live", &format!("{}M", (bytes >> 20) + 16));
    for _ in 0..bench.runs {
        alone.push(longest_read(near.as_ref(), || std::thread::sleep(rest)));

        // The node maps only what a guest has read or written. The tiny guest cannot address so much, so a client plays it.
        let mut guest = Client::connect(large.as_ref(), 1, bytes).unwrap();
        for at in (0..bytes).step_by(PIECE) {
            guest.read(0, at, PIECE, 0);
            complete(&mut guest);
        }
        stops.push(longest_read(near.as_ref(), || {
            drop(guest);
            std::thread::sleep(rest);
        }));

        site.cluster.start_vm(1, "v2").unwrap();
        until("the guest has checked its disk", || {
            unibody_vmm_adapter::guest::verdict(&site.log(1, 2)).is_some()
        });
        let (memory, piece) = (
            guest_memory(site.cluster.vmm(1, "v2").unwrap().pid),
            vec![1; PIECE],
        );
        (0..bytes)
            .step_by(PIECE)
            .for_each(|at| memory.write_all_at(&piece, (16 << 20) + at as u64).unwrap());
        drop(memory);
        moves.push(longest_read(near.as_ref(), || {
            site.cluster.move_vm("v2", 2);
            std::thread::sleep(rest);
        }));
        site.cluster.run(1, &["vm", "kill", "v2"]);
    }
    spread("the longest read of a volume, ms", alone);
    spread(
        &format!("the same while a guest with {} MiB touched stops", bytes >> 20),
        stops,
    );
    spread("the same while such a guest moves", moves);
}
