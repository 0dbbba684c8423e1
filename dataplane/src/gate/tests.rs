//! Guests on a simulated disk with a queue.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::*;
use crate::memory::Payload;

const SECONDS: u64 = 10;
const STEP_US: u64 = 10;

/// A disk works on so many pieces of 64 KiB at once. Each takes a fixed time, and a time for each block.
#[derive(Clone, Copy, Debug)]
struct Device(usize, u64, u64, Quirk);
const NVME: Device = Device(16, 70, 15, Quirk::None);
const SATA: Device = Device(8, 80, 50, Quirk::None);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Quirk {
    None,
    /// The fixed time varies by a quarter in both directions.
    Jitter,
    /// It begins nothing for 30 ms in every 330.
    Pauses,
    /// Each piece has to wait for one channel, as on separate disks.
    Separate,
}

#[derive(Clone, Copy, Debug)]
struct Load {
    len: u32,
    depth: usize,
    /// It pauses in every other such time.
    burst_us: u64,
    /// The pause after each request.
    think_us: u64,
    /// For so long at first, it has only one small request in flight.
    light_us: u64,
    limit: Limit,
}

const QUIET: Load = load(4096, 1);
/// About one request a second, at changing distances from the ticks.
const RARE: Load = Load {
    think_us: 987_650,
    ..QUIET
};

const fn load(len: u32, depth: usize) -> Load {
    Load {
        len,
        depth,
        burst_us: u64::MAX,
        think_us: 0,
        light_us: 0,
        limit: Limit {
            iops: 0,
            bandwidth: 0,
        },
    }
}

fn request(len: u32) -> Request {
    Request {
        head: 0,
        kind: Kind::Out,
        sector: 0,
        len,
        data: Payload::NONE,
    }
}

/// The present part of a request.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    ends: u64,
    begun: u64,
    len: u32,
    /// The bytes after it.
    left: u32,
    /// When its request has begun, and the length of that.
    whole: (u64, u32),
}

/// The number of requests of each guest, and their p99. The guests have been idle before.
fn run(Device(channels, fixed, per_block, quirk): Device, loads: &[Load], is_fair: bool) -> Vec<(u64, u64)> {
    const START: u64 = 60_000_000;
    let (neighbours, mut free, mut seed) = (Neighbours::default(), vec![0; channels], 1u64);
    let mut next_part = |gate: &Gate, now: u64, whole, left: u32| {
        let len = left.min(gate.part_bytes());
        let piece = |_| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let channel = match quirk {
                Quirk::Separate => &mut free[(seed >> 33) as usize % channels],
                _ => free.iter_mut().min().unwrap(),
            };
            let begins = now.max(*channel);
            let takes = match quirk {
                Quirk::Jitter => fixed * 3 / 4 + (seed >> 33) % (fixed / 2),
                Quirk::Pauses => fixed + 30_000u64.saturating_sub(begins % 330_000),
                _ => fixed,
            };
            *channel = begins + takes + per_block * u64::from(len / 4096).min(16);
            *channel
        };
        let ends = (0..len.div_ceil(1 << 16)).map(piece).max().unwrap();
        Reverse(Part {
            ends,
            begun: now,
            len,
            left: left - len,
            whole,
        })
    };
    let mut guests: Vec<_> = loads
        .iter()
        .map(|load| {
            (
                load,
                Gate::default(),
                BinaryHeap::<Reverse<Part>>::new(),
                0,
                Vec::new(),
            )
        })
        .collect();
    guests
        .iter_mut()
        .for_each(|(load, gate, ..)| gate.set_limit(load.limit));
    for now in (START..START + SECONDS * 1_000_000).step_by(STEP_US as usize) {
        for (load, gate, flying, wakes, took) in &mut guests {
            while flying.peek().is_some_and(|part| part.0.ends <= now) {
                let Reverse(part) = flying.pop().unwrap();
                let request = request(part.whole.1);
                gate.end_part(&request, part.len, part.begun, now);
                if part.left > 0 {
                    flying.push(next_part(gate, now, part.whole, part.left));
                } else {
                    gate.end(&request);
                    took.extend((request.len == load.len).then_some(now - part.whole.0));
                    *wakes = now + load.think_us;
                }
            }
            let Load { len, depth, .. } = if now < START + load.light_us {
                QUIET
            } else {
                **load
            };
            while flying.len() < depth
                && now >= *wakes
                && now / load.burst_us % 2 == 0
                && gate.is_open(now, 0)
            {
                gate.pass(&request(len), now, &mut 0);
                gate.begin(&request(len));
                flying.push(next_part(gate, now, (now, len), len));
            }
            if is_fair && now % 50_000 == 0 {
                gate.tick(&neighbours, now, now / 1_000_000 / PERIOD_S);
            }
        }
    }
    let result = |(.., mut took): (_, _, _, _, Vec<u64>)| {
        took.sort_unstable();
        (took.len() as u64, took[took.len() * 99 / 100])
    };
    guests.into_iter().map(result).collect()
}

#[test]
fn a_quiet_guest_stays_fast_and_a_busy_one_keeps_half_of_its_rate() {
    let bursts = Load {
        burst_us: 300_000,
        ..load(16 << 10, 256)
    };
    for (device, busy) in [
        (NVME, load(1 << 20, 32)),
        (NVME, load(4 << 20, 1)),
        (NVME, load(4096, 256)),
        (NVME, bursts),
        (SATA, load(4096, 256)),
        (SATA, bursts),
    ] {
        let bound = 3 * run(device, &[QUIET], true)[0].1 + 500;
        let (alone, both) = (run(device, &[busy], true)[0].0, run(device, &[QUIET, busy], true));
        assert!(
            both[0].1 <= bound && 2 * both[1].0 >= alone,
            "{device:?} {busy:?}: {both:?}, {bound}, {alone}"
        );
        assert!(
            run(device, &[QUIET, busy], false)[0].1 > bound,
            "{device:?} {busy:?} does no harm"
        );
    }
}

/// The percentage of its rate that a busy guest keeps beside [`RARE`], and the longest request of that one.
fn beside_rare(device: Device, busy: Load) -> (u64, u64) {
    let both = run(device, &[RARE, busy], true);
    (100 * both[1].0 / run(device, &[busy], true)[0].0, both[0].1)
}

#[test]
fn where_nothing_queues_a_busy_guest_keeps_95_percent() {
    let rare_and_large = Load {
        think_us: 200_000,
        ..load(1 << 20, 1)
    };
    for quirk in [Quirk::None, Quirk::Jitter, Quirk::Pauses] {
        for busy in [load(4096, 64), load(1 << 20, 1), load(1 << 20, 4), rare_and_large] {
            let (kept, _) = beside_rare(Device(128, 10_000, 0, quirk), busy);
            assert!(kept >= 95, "{quirk:?} {busy:?}: {kept}");
        }
    }
}

#[test]
fn on_a_saturated_device_it_keeps_95_percent_and_rare_requests_stay_fast() {
    let array = Device(24, 8_000, 20, Quirk::Jitter);
    for (device, busy) in [
        (NVME, load(4096, 256)),
        (NVME, load(1 << 20, 32)),
        (SATA, load(4096, 256)),
        (array, load(4096, 256)),
        (array, load(1 << 20, 8)),
    ] {
        let bound = 3 * run(device, &[RARE], true)[0].1 + 500;
        let (kept, longest) = beside_rare(device, busy);
        assert!(
            kept >= 95 && longest <= bound,
            "{device:?} {busy:?}: {kept}, {longest}, {bound}"
        );
        assert!(
            run(device, &[RARE, busy], false)[0].1 > bound,
            "{device:?} {busy:?} does no harm"
        );
    }
}

/// Only long queues would keep all of them at work.
#[test]
fn on_separate_disks_short_queues_cost_a_part_of_the_rate() {
    let disks = Device(24, 8_000, 20, Quirk::Separate);
    for (busy, least) in [
        (load(4096, 64), 70),
        (load(1 << 20, 1), 75),
        (load(1 << 20, 4), 30),
    ] {
        let (kept, _) = beside_rare(disks, busy);
        assert!(kept >= least, "{busy:?}: {kept}");
    }
}

#[test]
fn large_requests_are_not_judged_by_the_latency_of_small_ones() {
    let (kept, _) = beside_rare(
        NVME,
        Load {
            light_us: 5_000_000,
            ..load(1 << 20, 4)
        },
    );
    assert!(kept >= 90, "{kept}");
}

#[test]
fn one_slow_step_does_not_narrow_but_a_lasting_queue_does() {
    let mut share = Share {
        depth: 64,
        lowest_us: [Some(10_000); CLASSES],
        ..Share::default()
    };
    let depths = [10_000, 90_000, 90_000, 90_000].map(|took_us| {
        (0..SAMPLES_MIN).for_each(|_| share.sample(Kind::In, 4096, 0, 0, took_us));
        share.tick(0, 0, 64, true);
        share.depth
    });
    assert_eq!(depths, [128, 64, 32, 16]);
}

#[test]
fn several_busy_guests_do_not_outbid_each_other() {
    let busy = load(4096, 256);
    let all = run(NVME, &[QUIET, busy, busy, busy, busy], true);
    assert!(all[0].1 <= 3 * run(NVME, &[QUIET], true)[0].1 + 500, "{all:?}");
}

#[test]
fn slow_disks_keep_working_in_parallel() {
    let disks = Device(24, 8_000, 20, Quirk::None);
    for busy in [load(4096, 64), load(64 << 10, 32), load(1 << 20, 1)] {
        assert!(
            2 * run(disks, &[QUIET, busy], true)[1].0 >= run(disks, &[busy], true)[0].0,
            "{busy:?}"
        );
    }
}

#[test]
fn one_large_request_at_a_time_is_quiet_too() {
    let (quiet, busy) = (load(128 << 10, 1), load(1 << 20, 32));
    assert!(run(NVME, &[quiet, busy], true)[0].1 <= 3 * run(NVME, &[quiet], true)[0].1 + 500);
}

#[test]
fn a_limit_holds_within_five_percent() {
    for (len, iops, bandwidth, rate) in [
        (4096, 100, 0, 100),
        (4096, 50_000, 1 << 30, 50_000),
        (1 << 20, 500, 20 << 20, 20),
    ] {
        let done = run(
            NVME,
            &[Load {
                limit: Limit { iops, bandwidth },
                ..load(len, 32)
            }],
            true,
        )[0]
        .0;
        assert!(
            done.abs_diff(rate * SECONDS) * 20 <= rate * SECONDS,
            "{done} at {rate} a second"
        );
    }
}

#[test]
fn a_volume_is_not_its_own_neighbour_and_forgets_one_that_has_stopped() {
    let (neighbours, mut gate) = (Neighbours::default(), Gate::default());
    gate.begin(&request(4096));
    let mut is_narrow_at = |now| {
        gate.tick(&neighbours, now, 0);
        gate.is_narrow()
    };
    assert!(!is_narrow_at(1) && !is_narrow_at(2));
    neighbours.note_quiet_elsewhere();
    assert!(is_narrow_at(3) && !is_narrow_at(3 + HOLD_US));
}

#[test]
fn small_requests_that_end_beside_a_large_one_are_measured_too() {
    let (neighbours, mut gate) = (Neighbours::default(), Gate::default());
    neighbours.note_quiet_elsewhere();
    // The lowest depth admits these at once.
    let requests = [4096, 4096, 4096, PART_MIN].map(request);
    for now in (0..500_000).step_by(1_000) {
        if now % 50_000 == 0 {
            gate.tick(&neighbours, now, 0);
        }
        requests.iter().for_each(|request| gate.begin(request));
        for request in &requests {
            gate.end_part(request, request.len, now, now + 1_000);
            gate.end(request);
        }
    }
    assert!(gate.part_bytes() > PART_MIN, "it stays at the lowest depth");
}

#[test]
fn requests_that_hang_do_not_close_the_gate_for_good() {
    let (neighbours, mut gate) = (Neighbours::default(), Gate::default());
    neighbours.note_quiet_elsewhere();
    (0..100).for_each(|_| gate.begin(&request(4096)));
    let opens = (1..20).find(|&tick| {
        gate.tick(&neighbours, tick, 0);
        gate.is_open(tick, 0)
    });
    assert_eq!(opens, Some(8));
}
