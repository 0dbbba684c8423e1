//! Runs the verdicts of a whole cluster over a simulated network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use unibody_state::NodeId;

use crate::raft::links::{Links, Outcome, Proving, Report, Trouble};

const STEP: Duration = Duration::from_millis(100);
const QUICK: Outcome = Outcome::Answered(Duration::from_millis(1));
const RESENT: Outcome = Outcome::Resent(Duration::from_millis(1));

struct Net {
    nodes: BTreeMap<NodeId, Links>,
    voters: BTreeSet<NodeId>,
    incarnations: BTreeMap<NodeId, u128>,
    /// When each probe that is under way ends.
    due: BTreeMap<(NodeId, NodeId), Instant>,
    /// The node whose store fails.
    unable: Option<NodeId>,
    now: Instant,
    random: u64,
}

/// The outcome of a probe from one node to another, given a random number.
type Fault<'a> = &'a dyn Fn(u64, u64, u64) -> Outcome;

impl Net {
    fn new(count: u64, seed: u64) -> Self {
        let voters: BTreeSet<NodeId> = (1..=count).map(NodeId).collect();
        let links = |node: &NodeId| {
            let mut links = Links::new(*node);
            links.set_nodes(&voters);
            (*node, links)
        };
        let mut net = Net {
            nodes: voters.iter().map(links).collect(),
            incarnations: voters.iter().map(|node| (*node, 1)).collect(),
            voters,
            due: BTreeMap::new(),
            unable: None,
            now: Instant::now(),
            random: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
        };
        net.heal(2);
        net
    }

    fn random(&mut self) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random >> 8
    }

    fn step(&mut self, fault: Fault<'_>) {
        self.now += STEP;
        let now = self.now;
        for from in self.voters.clone() {
            for to in self.voters.clone() {
                let first = now + STEP * (self.random() % 5) as u32;
                if from == to || *self.due.entry((from, to)).or_insert(first) > now {
                    continue;
                }
                let outcome = fault(from.0, to.0, self.random());
                if !matches!(outcome, Outcome::Refused | Outcome::Silent) {
                    for (sender, receiver) in [(from, to), (to, from)] {
                        let report = Report {
                            incarnation: self.incarnations[&sender],
                            is_able: self.unable != Some(sender),
                            is_starved: self.nodes[&sender].is_starved,
                            doubts: self.nodes[&sender].doubts(),
                            verdicts: self.nodes[&sender].verdicts(),
                        };
                        self.nodes.get_mut(&receiver).unwrap().heard(sender, report, now);
                    }
                }
                self.nodes.get_mut(&from).unwrap().probed(to, outcome, now);
                let is_timeout = matches!(outcome, Outcome::Silent | Outcome::LargeLost);
                self.due
                    .insert((from, to), now + STEP * if is_timeout { 15 } else { 5 });
            }
        }
    }

    fn run(&mut self, seconds: u64, fault: Fault<'_>) {
        (0..seconds * 10).for_each(|_| self.step(fault));
    }

    fn heal(&mut self, seconds: u64) {
        self.run(seconds, &|_, _, _| QUICK);
    }

    fn shuns(&self, me: u64, node: u64) -> bool {
        let map = self.nodes[&NodeId(me)].map(&self.voters, Proving::Bad, self.now);
        map.shuns(NodeId(node))
    }

    fn is_sick(&self, me: u64) -> bool {
        let map = self.nodes[&NodeId(me)].map(&self.voters, Proving::Bad, self.now);
        map.is_sick()
    }

    fn avoided(&self, me: u64) -> Vec<u64> {
        let nodes = self.nodes[&NodeId(me)].avoided(&self.voters, self.now);
        nodes.into_iter().map(|node| node.0).collect()
    }

    /// What all nodes show to the operator.
    fn findings(&self) -> Vec<(u64, u64, Trouble)> {
        let of = |(me, links): (&NodeId, &Links)| {
            let (me, findings) = (me.0, links.findings(self.now).into_iter());
            findings.map(move |(node, verdict)| (me, node.0, verdict.trouble))
        };
        self.nodes.iter().flat_map(of).collect()
    }

    /// Heals the network, and returns the seconds until node 1 takes a node back.
    fn seconds_until_back(&mut self, node: u64) -> u64 {
        let began = self.now;
        while self.shuns(1, node) {
            self.step(&|_, _, _| QUICK);
        }
        self.now.duration_since(began).as_secs()
    }
}

/// A fault of all links of one node.
fn around(node: u64, outcome: Outcome) -> impl Fn(u64, u64, u64) -> Outcome {
    move |from, to, _| {
        if from == node || to == node {
            outcome
        } else {
            QUICK
        }
    }
}

#[test]
fn every_kind_of_sickness_is_held_against_the_sick_node_alone() {
    for seed in 0..200 {
        let count = [3, 5][seed as usize % 2];
        let mut net = Net::new(count, seed);
        let sick = net.random() % count + 1;
        let firewall = |_, to, _| if to == sick { Outcome::Refused } else { QUICK };
        let outgoing = |from, _, _| if from == sick { Outcome::Silent } else { QUICK };
        let unsteady = |from, to, random: u64| match random % 2 {
            0 => around(sick, Outcome::Silent)(from, to, random),
            _ => QUICK,
        };
        let large = around(sick, Outcome::LargeLost);
        let slow = around(sick, Outcome::Answered(Duration::from_millis(400)));
        let kinds: [(Fault<'_>, Trouble); 5] = [
            (&firewall, Trouble::Refused),
            (&outgoing, Trouble::Silent),
            (&unsteady, Trouble::Unsteady),
            (&large, Trouble::LargePackets),
            (&slow, Trouble::Slow),
        ];
        let (fault, trouble) = kinds[seed as usize % 5];
        let healthy = || (1..=count).filter(|node| *node != sick);
        let mut steps_held = 0;
        for _ in 0..600 {
            net.step(fault);
            steps_held += u32::from(net.is_sick(sick) && healthy().all(|me| net.shuns(me, sick)));
            for me in healthy() {
                assert!(!net.is_sick(me), "seed {seed}: node {me}");
                assert!(healthy().all(|other| !net.shuns(me, other)), "seed {seed}");
                assert!(net.avoided(me).iter().all(|node| *node == sick), "seed {seed}");
            }
        }
        // Over an unsteady link, the reports that show a node its sickness are lost now and then.
        let least = if trouble == Trouble::Unsteady { 200 } else { 500 };
        assert!(steps_held >= least, "seed {seed}: {steps_held}");
        assert!(healthy().all(|me| net.shuns(me, sick)), "seed {seed}");
        assert_eq!(net.avoided(sick), [0; 0], "seed {seed}");
        let findings = net.findings();
        assert!(
            findings.iter().all(|(a, b, _)| [*a, *b].contains(&sick)),
            "seed {seed}"
        );
        assert!(
            findings.iter().any(|found| found.2 == trouble),
            "seed {seed}: {findings:?}"
        );
        let is_back = (0..62).any(|_| {
            net.heal(10);
            !net.is_sick(sick) && net.findings().is_empty()
        });
        assert!(is_back, "seed {seed}");
    }
}

#[test]
fn a_node_is_taken_back_with_growing_pauses_that_are_forgotten_in_time() {
    let mut net = Net::new(3, 1);
    for pause in [5, 10, 20, 40, 80, 160, 320, 600, 600] {
        net.run(6, &around(3, Outcome::LargeLost));
        assert_eq!(net.avoided(1), [3]);
        assert!((pause..pause + 3).contains(&net.seconds_until_back(3)), "{pause}");
        net.heal(15);
    }
    net.heal(1800);
    net.run(6, &around(3, Outcome::LargeLost));
    assert!((5..8).contains(&net.seconds_until_back(3)));
}

#[test]
fn small_packets_do_not_end_an_outage() {
    let mut net = Net::new(3, 1);
    net.run(10, &around(3, Outcome::Silent));
    for _ in 0..300 {
        net.step(&around(3, Outcome::LargeLost));
        assert!(net.shuns(1, 3));
    }
}

#[test]
fn a_node_that_is_restarted_is_taken_back_at_once_and_is_no_finding() {
    let mut net = Net::new(3, 1);
    for incarnation in 2..8 {
        for _ in 0..150 {
            net.step(&around(3, Outcome::Refused));
            assert!(net.findings().iter().all(|found| found.0 == 3) && net.avoided(1).is_empty());
        }
        let mut links = Links::new(NodeId(3));
        links.set_nodes(&net.voters);
        net.nodes.insert(NodeId(3), links);
        net.incarnations.insert(NodeId(3), incarnation);
        assert!(net.seconds_until_back(3) <= 1);
        net.heal(2);
    }
}

#[test]
fn nobody_is_sick_if_no_majority_is_well() {
    for (count, outcome) in [
        (2, Outcome::LargeLost),
        (3, Outcome::LargeLost),
        (5, Outcome::Silent),
    ] {
        let mut net = Net::new(count, 1);
        net.run(30, &|_, _, _| outcome);
        for me in 1..=count {
            assert!(!net.is_sick(me) && net.avoided(me).is_empty());
            assert!((1..=count).all(|other| !net.shuns(me, other)));
        }
    }
}

#[test]
fn a_bad_pair_is_named_and_makes_neither_node_sick() {
    let mut net = Net::new(3, 1);
    let pair = |outcome| move |from: u64, to: u64, _| if from + to == 5 { outcome } else { QUICK };
    net.run(20, &pair(Outcome::LargeLost));
    assert!(!net.is_sick(2) && !net.is_sick(3) && !net.shuns(1, 2) && !net.shuns(1, 3));
    assert_eq!([1, 2, 3].map(|me| net.avoided(me)), [vec![], vec![3], vec![2]]);
    assert_eq!(net.findings(), [(2, 3, Trouble::LargePackets)]);
    net.run(20, &pair(Outcome::Silent));
    assert_eq!(net.findings(), [(2, 3, Trouble::Silent), (3, 2, Trouble::Silent)]);
}

#[test]
fn single_lost_probes_and_a_network_that_is_slow_everywhere_are_no_fault() {
    let mut net = Net::new(3, 1);
    for _ in 0..36_000 {
        net.step(&|_, _, random| match random % 200 {
            0 => Outcome::Silent,
            time => Outcome::Answered(Duration::from_millis(300 + time)),
        });
        let has_verdict = |links: &Links| !links.verdicts().is_empty();
        assert!(net.nodes.values().filter(|links| has_verdict(links)).count() == 0);
    }
}

#[test]
fn a_bad_pair_leaves_the_lead_to_a_third_node_for_a_while() {
    let mut net = Net::new(3, 1);
    let pair = |from: u64, to: u64, _| if from + to == 5 { Outcome::LargeLost } else { QUICK };
    net.run(5, &pair);
    assert!(!net.shuns(2, 3) && !net.shuns(3, 2));
    let mut steps = [0; 3];
    for _ in 0..600 {
        net.step(&pair);
        for (count, links) in steps.iter_mut().zip(net.nodes.values_mut()) {
            *count += u32::from(links.steps_back(&net.voters, net.now));
        }
    }
    assert_eq!(steps, [0, 200, 200]);
}

#[test]
fn a_node_that_dies_makes_no_other_step_back() {
    for seed in 0..100 {
        let mut net = Net::new(3, seed);
        for _ in 0..150 {
            net.step(&around(3, Outcome::Silent));
            let mut others = net.nodes.values_mut().take(2);
            assert!(
                !others.any(|links| links.steps_back(&net.voters, net.now)),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn a_voter_whose_store_fails_makes_no_majority() {
    let mut net = Net::new(3, 1);
    net.run(10, &around(3, Outcome::LargeLost));
    assert!(net.is_sick(3));
    net.unable = Some(NodeId(2));
    net.run(3, &around(3, Outcome::LargeLost));
    assert!(!net.is_sick(3) && !net.shuns(1, 3));
}

#[test]
fn a_starved_node_is_named_and_its_links_are_not_blamed() {
    let mut net = Net::new(3, 1);
    let late = |from, to, random| match (from == 1 || to == 1, random % 3) {
        (false, _) => QUICK,
        (true, 0) => Outcome::Silent,
        (true, 1) => Outcome::LargeLost,
        (true, _) => Outcome::Answered(Duration::from_secs(1)),
    };
    let overloaded = |net: &Net| Vec::from_iter(net.nodes.values().map(|links| links.is_overloaded(net.now)));
    net.nodes.get_mut(&NodeId(1)).unwrap().is_starved = true;
    net.heal(2);
    assert_eq!(overloaded(&net), [false; 3], "no harm was done yet");
    for _ in 0..6 {
        // One lost SYN does not end the excuse.
        let links = net.nodes.get_mut(&NodeId(1)).unwrap();
        links.reached_at(NodeId(2), "used".into());
        links.lost_packet(NodeId(2), "used", net.now);
        net.run(20, &late);
        assert_eq!(net.findings(), []);
    }
    assert_eq!(
        (net.findings(), overloaded(&net)),
        (vec![], vec![true, false, false])
    );
    assert!(!net.is_sick(1) && !net.shuns(2, 1) && net.avoided(2).is_empty());
    net.nodes.get_mut(&NodeId(1)).unwrap().is_starved = false;
    net.run(60, &late);
    assert!(net.is_sick(1) && overloaded(&net) == [false; 3]);
}

#[test]
fn a_starved_node_does_not_make_a_dead_one_look_alive() {
    let mut net = Net::new(3, 1);
    net.nodes.get_mut(&NodeId(2)).unwrap().is_starved = true;
    for _ in 0..60 {
        net.run(1, &around(3, Outcome::Silent));
        let leader = net.nodes.get_mut(&NodeId(1)).unwrap();
        assert!(!leader.steps_back(&net.voters, net.now));
        assert!(net.findings().iter().all(|(from, ..)| *from != 1));
    }
}

#[test]
fn a_starved_node_does_not_make_one_that_it_reaches_look_dead() {
    let mut net = Net::new(3, 1);
    net.nodes.get_mut(&NodeId(2)).unwrap().is_starved = true;
    net.heal(2);
    for _ in 0..60 {
        net.run(1, &|from, to, _| {
            if from != 2 && to != 2 {
                Outcome::Silent
            } else {
                QUICK
            }
        });
        assert!(!net.shuns(1, 3));
    }
    assert_eq!(net.findings(), [(1, 3, Trouble::Silent), (3, 1, Trouble::Silent)]);
}

#[test]
fn starvation_does_not_hide_a_link_that_loses_all_large_packets() {
    let mut net = Net::new(3, 1);
    net.nodes.get_mut(&NodeId(3)).unwrap().is_starved = true;
    net.run(45, &around(3, Outcome::LargeLost));
    assert!(net.is_sick(3));
    net.run(30, &around(3, Outcome::Answered(Duration::from_secs(1))));
    assert!(!net.is_sick(3) && net.findings().is_empty());
}

#[test]
fn starvation_does_not_hide_a_link_that_loses_some_packets() {
    let lossy = |from, to, random: u64| match random % 3 {
        0 => QUICK,
        _ => around(3, Outcome::Silent)(from, to, random),
    };
    for seed in 0..50 {
        let mut net = Net::new(3, seed);
        net.nodes.values_mut().for_each(|links| links.is_starved = true);
        for _ in 0..6 {
            for (from, to) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
                let links = net.nodes.get_mut(&NodeId(from)).unwrap();
                links.reached_at(NodeId(to), "used".into());
                links.lost_packet(NodeId(to), "used", net.now);
            }
            net.run(10, &lossy);
        }
        assert!(net.shuns(1, 3) && net.shuns(2, 3), "seed {seed}");
    }
}

#[test]
fn answers_by_chance_confirm_no_link() {
    let mut net = Net::new(3, 1);
    let (links, to, now) = (net.nodes.get_mut(&NodeId(1)).unwrap(), NodeId(2), net.now);
    let series = [[QUICK; 2], [QUICK, Outcome::Silent], [Outcome::LargeLost; 2]].map(|pair| pair.repeat(10));
    // The result of each series, and the probes that it takes.
    let results = |links: &Links, now| {
        series.each_ref().map(|all| {
            (1..)
                .find_map(|count| Some((links.is_confirmed(to, &all[..count], now)?, count)))
                .unwrap()
        })
    };
    assert_eq!(results(links, now), [(true, 8), (false, 2), (false, 1)]);
    assert_eq!(links.is_confirmed(to, &[RESENT], now), Some(false));
    links.is_starved = true;
    links.reached_at(to, "used".into());
    links.lost_packet(to, "other", now);
    let excused = [(true, 8), (true, 8), (false, 8)];
    assert_eq!(results(links, now), excused);
    links.lost_packet(to, "used", now);
    assert_eq!(results(links, now), [(true, 20), (false, 2), (false, 1)]);
    assert_eq!(results(links, now + Duration::from_secs(15)), excused);
}

#[test]
fn a_node_that_misses_reports_does_not_conclude_that_the_others_need_it() {
    let is_needed = |net: &Net| {
        let map = net.nodes[&NodeId(1)].map_if_at_fault(&net.voters, net.now);
        !map.can_do_without(NodeId(1))
    };
    let mut net = Net::new(3, 1);
    net.run(10, &around(1, Outcome::Silent));
    assert!(!is_needed(&net));
    net.nodes.get_mut(&NodeId(2)).unwrap().is_starved = true;
    net.run(5, &around(3, Outcome::Silent));
    assert!(!is_needed(&net), "node 2 only has doubts");
    net.nodes.get_mut(&NodeId(2)).unwrap().is_starved = false;
    net.run(6, &around(3, Outcome::Silent));
    assert!(is_needed(&net), "node 2 misses node 3 too");
}

#[test]
fn loss_that_retransmission_hides_keeps_a_node_out_without_a_gap() {
    let lossy = |from, to, random: u64| match random % 100 {
        ..35 => around(3, RESENT)(from, to, random),
        _ => QUICK,
    };
    for seed in 0..20 {
        let mut net = Net::new(3, seed);
        net.run(20, &lossy);
        for _ in 0..600 {
            net.step(&lossy);
            let map = net.nodes[&NodeId(1)].map(&net.voters, Proving::Good, net.now);
            assert!(map.shuns(NodeId(3)), "seed {seed}");
        }
    }
}

#[test]
fn the_pause_does_not_grow_while_a_link_stays_unused() {
    let mut net = Net::new(3, 1);
    for _ in 0..8 {
        net.heal(3);
        net.run(30, &around(3, Outcome::LargeLost));
    }
    assert!((5..8).contains(&net.seconds_until_back(3)));
}
