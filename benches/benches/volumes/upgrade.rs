//! The longest request of any guest during `cluster upgrade`, on three nodes and on one.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use unibody_dataplane::ids::BLOCK;
use unibody_harness::{Plan, install};

use crate::guest::Guest;
use crate::node::{Bench, SIZE, spread};

/// Pause of each guest between two requests.
const THINK: Duration = Duration::from_millis(50);
/// Each guest has written so much before, and uses all of it.
const WRITTEN: u64 = 8 << 20;

/// Writes and reads in turn until the sender of `stop` is dropped.
fn work(mut guest: Guest, longest_us: &AtomicU64, stop: &mpsc::Receiver<()>) {
    let runs = |_: &u64| stop.recv_timeout(THINK) == Err(mpsc::RecvTimeoutError::Timeout);
    for n in (0..).take_while(runs) {
        let (begun, at) = (Instant::now(), n * 389 * BLOCK as u64 % WRITTEN);
        match n % 2 {
            0 => guest.write([at]),
            _ => guest.read(at),
        }
        longest_us.fetch_max(begun.elapsed().as_micros() as u64, Ordering::Relaxed);
    }
}

fn measure_on(nodes: usize, volumes: usize, rounds: u8) {
    let mut plan = Plan::with(&[]);
    let installed = plan.place.path("unibody");
    install(&installed, 0);
    (plan.disk, plan.program) = ("20G", Some(installed.clone()));
    let (cluster, longest_us) = (plan.start(nodes, nodes), AtomicU64::new(0));
    let flags = [format!("--size={SIZE}"), format!("--copies={}", nodes.min(2))];
    let connect = |number| {
        let name = format!("v{number}");
        cluster.run(
            1,
            &[
                "volume",
                "create",
                &name,
                "--stripe-width=1",
                &flags[0],
                &flags[1],
            ],
        );
        let mut guest = Guest::connect(&cluster.attach(number % nodes + 1, &name));
        guest.fill(WRITTEN);
        guest
    };
    let guests: Vec<_> = (0..nodes * volumes).map(connect).collect();
    std::thread::scope(|scope| {
        let begin = |guest| {
            let ((running, stop), longest_us) = (mpsc::channel(), &longest_us);
            scope.spawn(move || work(guest, longest_us, &stop));
            running
        };
        let _running: Vec<_> = guests.into_iter().map(begin).collect();
        let take = || longest_us.swap(0, Ordering::Relaxed) as f64 / 1e6;
        let upgrade = |release| {
            install(&installed, release);
            take();
            std::thread::sleep(40 * THINK);
            let before = take();
            let said = cluster.json(1, &["cluster", "upgrade", "--pause-max=100000"]);
            std::thread::sleep(20 * THINK);
            let said = said["pauses_ms"].as_object().unwrap().values();
            assert_eq!(said.len(), nodes);
            (
                before,
                take(),
                said.filter_map(|ms| ms.as_f64()).fold(0.0, f64::max) / 1e3,
            )
        };
        let (before, during, said) = (1..=rounds).map(upgrade).collect();
        spread(
            &format!("upgrade of {nodes} with {volumes} busy volumes each: longest request, s"),
            during,
        );
        spread("the longest pause that it reports, s", said);
        spread("the longest request of the 2 s before it, s", before);
    });
}

pub(crate) fn measure(bench: &Bench) {
    match bench.quick {
        true => measure_on(1, 3, 1),
        false => [3, 1].into_iter().for_each(|nodes| measure_on(nodes, 100, 5)),
    }
}
