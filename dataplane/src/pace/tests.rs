//! The pacer against a model: nodes that share disks, whose latency grows with what all of them copy.

mod days;

use super::*;

/// What the disks can copy without guests, bytes per second.
const CAPACITY: f64 = (1u64 << 30) as f64;
const TICK_MS: u64 = 50;

#[derive(Default)]
struct Node {
    pressure: Pressure,
    pacer: Pacer,
    baseline: Baseline,
    /// Requests of its guest in a tick.
    requests: u64,
    has_backlog: bool,
    only_sweeps: bool,
    is_tight: bool,
    spent: u64,
    /// The last report of each other node.
    heard: [Option<Counts>; 3],
    copies_seen: u64,
}

#[derive(Default)]
struct Model {
    nodes: [Node; 3],
    now: u64,
    random: u64,
    /// The mean latency without copying, microseconds.
    mean_us: f64,
    /// Reports between nodes are lost.
    is_deaf: bool,
}

impl Model {
    /// A guest on the first node, which has run for a while.
    fn new(requests: u64) -> Self {
        let mut model = Model {
            random: 1,
            mean_us: 200.0,
            ..Model::default()
        };
        model.nodes[0].requests = requests;
        model.run(30);
        model
    }

    /// Returns the p99 of all requests, and the share of the capacity that was copied.
    fn run(&mut self, seconds: u64) -> (f64, f64) {
        let (mut latencies, mut copied) = (vec![0.0], 0.0);
        for _ in 0..seconds * 1_000 / TICK_MS {
            self.now += TICK_MS;
            let most = CAPACITY * TICK_MS as f64 / 1_000.0;
            let load = self.nodes.iter().map(|node| node.spent as f64).sum::<f64>() / most;
            copied += load * TICK_MS as f64 / 1_000.0;
            let copiers = self.nodes.iter().filter(|node| node.has_backlog).count().max(1);
            for node in &mut self.nodes {
                let mut counts = Counts {
                    tight: node.is_tight.into(),
                    ..Counts::default()
                };
                for _ in 0..node.requests {
                    self.random = self
                        .random
                        .wrapping_mul(6364136223846793005)
                        .wrapping_add(1442695040888963407);
                    let uniform = ((self.random >> 11) + 1) as f64 / (1u64 << 53) as f64;
                    // A queue with random arrivals.
                    let us = -uniform.ln() * self.mean_us / (1.0 - load).max(0.02);
                    latencies.push(us);
                    counts.requests += 1;
                    counts.slow += u64::from(node.baseline.is_slow(us as u64, node.pacer.is_copied()));
                }
                let tick = Tick {
                    now: self.now,
                    second: self.now / 1_000 % 60,
                    counts,
                    spent: node.spent,
                    has_backlog: node.has_backlog,
                    only_sweeps: node.only_sweeps,
                    ..Tick::default()
                };
                node.spent = node
                    .pacer
                    .tick(&node.pressure, tick)
                    .bytes
                    .min(most as u64 / copiers as u64);
            }
            if self.now.is_multiple_of(200) && !self.is_deaf {
                self.exchange();
            }
        }
        latencies.sort_by(f64::total_cmp);
        (latencies[latencies.len() * 99 / 100], copied / seconds as f64)
    }

    fn exchange(&mut self) {
        for asker in 0..3 {
            let copies = self.nodes[asker].pressure.copies_here();
            if std::mem::replace(&mut self.nodes[asker].copies_seen, copies) == copies {
                self.nodes[asker].heard = Default::default();
                continue;
            }
            for other in (0..3).filter(|&other| other != asker) {
                let counts = self.nodes[other].pressure.report();
                let node = &mut self.nodes[asker];
                node.pressure
                    .add_remote(counts.since(node.heard[other].replace(counts).unwrap_or(counts)));
            }
        }
    }
}

#[test]
fn without_guests_the_disks_are_the_limit() {
    let mut model = Model::new(0);
    model.nodes[1].has_backlog = true;
    let (_, copied) = model.run(120);
    assert!(copied > 0.98, "{copied}");
}

#[test]
fn the_p99_of_a_guest_stays_below_one_and_a_half_whoever_copies() {
    for (copiers, requests) in [(&[0][..], 250), (&[1], 250), (&[0, 1, 2], 250), (&[1, 2], 20)] {
        let mut model = Model::new(requests);
        let (before, _) = model.run(30);
        copiers
            .iter()
            .for_each(|&node| model.nodes[node].has_backlog = true);
        let (during, copied) = model.run(120);
        assert!(during < 1.5 * before, "{copiers:?}: {before} became {during}");
        // At a share of 0.23 the latency is 1.3 times as long.
        assert!(copied > 0.13, "{copiers:?}: {copied}");
    }
}

#[test]
fn a_node_that_does_not_hear_of_a_guest_hurts_it() {
    let mut model = Model::new(250);
    let (before, _) = model.run(10);
    (model.nodes[1].has_backlog, model.is_deaf) = (true, true);
    assert!(model.run(10).0 > 10.0 * before);
}

#[test]
fn a_guest_that_becomes_slower_by_itself_holds_a_rebuild_at_the_floor_only_until_the_next_rest() {
    let mut model = Model::new(250);
    model.nodes[1].has_backlog = true;
    model.run(5);
    model.mean_us *= 3.0;
    model.run(5);
    let (floor, (_, copied)) = (FLOOR as f64 / CAPACITY, model.run(15));
    assert!((0.95 * floor..1.1 * floor).contains(&copied), "{copied}");
    model.run(25);
    assert!(model.run(30).1 > 4.0 * floor);
}

#[test]
fn a_rate_that_is_not_used_up_gets_more_resyncs() {
    let (pressure, mut pacer) = (Pressure::default(), Pacer::default());
    let mut resyncs = |now| {
        let tick = Tick {
            now,
            second: REST_S,
            has_backlog: true,
            ..Tick::default()
        };
        pacer.tick(&pressure, tick).resyncs
    };
    assert_eq!([resyncs(50), resyncs(150)], [1, 4]);
}

#[test]
fn a_sweep_yields_more_than_a_rebuild_unless_a_disk_of_any_node_is_short_of_space() {
    let run = |only_sweeps, is_tight| {
        let mut model = Model::new(250);
        let (before, _) = model.run(30);
        (model.nodes[1].has_backlog, model.nodes[1].only_sweeps) = (true, only_sweeps);
        model.nodes[2].is_tight = is_tight;
        let (during, copied) = model.run(120);
        (during / before, copied)
    };
    let (rebuild, sweep, tight) = (run(false, false), run(true, false), run(true, true));
    assert!(sweep.0 < 1.1 && sweep.1 < rebuild.1 / 2.0, "{sweep:?}");
    assert!(sweep.1 > 2.0 * PATIENT.floor as f64 / CAPACITY, "{sweep:?}");
    assert!(tight.1 > 0.8 * rebuild.1, "{tight:?}, {rebuild:?}");
}

#[test]
fn volumes_take_turns_at_the_resyncs_for_due_regions() {
    let mut turns = DueTurns::default();
    let mut grant = |working| {
        let mut due = [7, 2, 5].map(VolumeIndex);
        let grants = turns.grant(&mut due, working, 1, Allowance { resyncs: 1, bytes: 0 });
        Vec::from_iter(grants.map(|(index, resyncs)| (index.0, resyncs)))
    };
    assert_eq!(grant(0), [(2, 1), (5, 1), (7, 2)]);
    assert_eq!(grant(3), [(2, 1), (5, 1)]);
    assert_eq!(grant(5), []);
    assert_eq!(grant(3), [(7, 1), (2, 1)]);
}

#[test]
fn due_work_above_the_rate_does_not_keep_the_rate_from_rising() {
    let (pressure, mut pacer) = (Pressure::default(), Pacer::default());
    let allowances = (1..4_000).map(|tick| {
        let tick = Tick {
            now: tick * TICK_MS,
            second: 30,
            counts: Counts {
                requests: 100,
                ..Counts::default()
            },
            spent: 256 << 10,
            has_backlog: true,
            only_sweeps: true,
            ..Tick::default()
        };
        pacer.tick(&pressure, tick).bytes
    });
    assert!(allowances.max() > Some(1 << 20));
}

#[test]
fn only_a_busy_guest_holds_a_rebuild_back() {
    let is_held_back = |requests_a_second: u64, to_rebuild| {
        let (pressure, mut pacer, mut guest) = (Pressure::default(), Pacer::default(), Guest::default());
        let allowances = (1..=400).map(|n| {
            let (now, mut counts) = (n * TICK_MS, Counts::default());
            for _ in (now - TICK_MS) * requests_a_second / 1_000..now * requests_a_second / 1_000 {
                guest.count((now * 1_000, 200, false), true, &mut counts);
            }
            let tick = Tick {
                now,
                second: 30,
                counts,
                has_backlog: true,
                to_rebuild,
                ..Tick::default()
            };
            pacer.tick(&pressure, tick).bytes
        });
        allowances.skip(300).all(|bytes| bytes < u64::MAX)
    };
    assert_eq!(
        [is_held_back(10, 1), is_held_back(40, 1), is_held_back(10, 0)],
        [false, true, true]
    );
}
