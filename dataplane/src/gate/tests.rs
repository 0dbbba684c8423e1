//! Guests on a simulated disk with a queue.

use std::collections::VecDeque;

use super::*;
use crate::memory::Payload;

const SECONDS: u64 = 10;
const STEP_US: u64 = 10;

/// A disk works on so many pieces of 64 KiB at once. Each takes a fixed time, and a time for each block.
#[derive(Clone, Copy, Debug)]
struct Device(usize, u64, u64);
const NVME: Device = Device(16, 70, 15);
const SATA: Device = Device(8, 80, 50);

#[derive(Clone, Copy, Debug)]
struct Load {
    len: u32,
    depth: usize,
    /// It pauses in every other such time.
    burst_us: u64,
    limit: Limit,
}

const QUIET: Load = load(4096, 1);

const fn load(len: u32, depth: usize) -> Load {
    Load {
        len,
        depth,
        burst_us: u64::MAX,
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

/// When a request has begun, when its present part ends, and the bytes after that.
type Flying = (u64, u64, u32);

/// The number of requests of each guest, and their p99. The guests have been idle before.
fn run(Device(channels, fixed, per_block): Device, loads: &[Load], is_fair: bool) -> Vec<(u64, u64)> {
    let (neighbours, mut free) = (Neighbours::default(), vec![0; channels]);
    let mut guests: Vec<_> = loads
        .iter()
        .map(|load| (load, Gate::default(), VecDeque::<Flying>::new(), Vec::new()))
        .collect();
    guests
        .iter_mut()
        .for_each(|(load, gate, ..)| gate.set_limit(load.limit));
    for now in (60_000_000..(60 + SECONDS) * 1_000_000).step_by(STEP_US as usize) {
        for (load, gate, flying, took) in &mut guests {
            let request = request(load.len);
            let mut next_part = |gate: &Gate, begun, left: u32| {
                let len = left.min(gate.part_bytes());
                let piece = |_| {
                    let channel = free.iter_mut().min().unwrap();
                    *channel = now.max(*channel) + fixed + per_block * u64::from(len / 4096).min(16);
                    *channel
                };
                (
                    begun,
                    (0..len.div_ceil(1 << 16)).map(piece).max().unwrap(),
                    left - len,
                )
            };
            while let Some((begun, _, left)) = flying.pop_front_if(|(_, end, _)| *end <= now) {
                if left > 0 {
                    flying.push_back(next_part(gate, begun, left));
                } else {
                    gate.end(&request, begun, now);
                    took.push(now - begun);
                }
            }
            while flying.len() < load.depth && now / load.burst_us % 2 == 0 && gate.is_open(now, 0) {
                gate.pass(&request, now, &mut 0);
                gate.begin(&request);
                flying.push_back(next_part(gate, now, load.len));
            }
            if is_fair && now % 50_000 == 0 {
                gate.tick(&neighbours, now, now / 1_000_000 / PERIOD_S);
            }
        }
    }
    let result = |(.., mut took): (_, _, _, Vec<u64>)| {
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

#[test]
fn several_busy_guests_do_not_outbid_each_other() {
    let busy = load(4096, 256);
    let all = run(NVME, &[QUIET, busy, busy, busy, busy], true);
    assert!(all[0].1 <= 3 * run(NVME, &[QUIET], true)[0].1 + 500, "{all:?}");
}

#[test]
fn slow_disks_keep_working_in_parallel() {
    let disks = Device(24, 8_000, 20);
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
