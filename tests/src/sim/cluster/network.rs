//! The faults of the network: partitions, and links that work badly.

use std::collections::BTreeSet;

use super::{Cluster, Event};
use crate::sim::common::run::Checked;

/// What a fault does to the messages of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ailment {
    /// None arrives.
    Cut,
    /// Those with data do not arrive, and hold up all behind them. New connections work.
    SmallOnly,
    /// Each takes long.
    Slow,
    /// Some take as long as several retransmissions do.
    Unsteady,
}

/// The sender and the receiver of each link that a fault affects.
pub(super) type Pairs = BTreeSet<(usize, usize)>;

impl Cluster {
    /// Starts a fault, in one or both directions, between a node and one or all others.
    pub(super) fn start_partition(&mut self) {
        let nodes = self.sites.len();
        let a = self.random.below(nodes as u64) as usize;
        let b = (a + 1 + self.random.below(nodes as u64 - 1) as usize) % nodes;
        let others: Vec<usize> = match self.random.one_in(2) {
            true => vec![b],
            false => (0..nodes).filter(|&n| n != a).collect(),
        };
        let way = self.random.below(3);
        let mut pairs = Pairs::new();
        for other in others {
            if way != 1 {
                pairs.insert((a, other));
            }
            if way != 2 {
                pairs.insert((other, a));
            }
        }
        let cut = self.fresh();
        let most = self.random.pick(&[500_000, 4_000_000, 12_000_000]);
        let delay = self.random.range(50_000, most);
        let (ailment, name) = match delay % 9 {
            0 => (Ailment::SmallOnly, "link for small packets only"),
            1 => (Ailment::Slow, "slow link"),
            2 => (Ailment::Unsteady, "unsteady link"),
            _ if way == 0 => (Ailment::Cut, "partition"),
            _ => (Ailment::Cut, "one-way partition"),
        };
        self.count(name);
        self.cuts.insert(cut, (ailment, pairs));
        self.after(delay, Event::Mend { cut });
    }

    /// Ends a fault.
    pub(super) fn end_partition(&mut self, cut: u64) -> Checked {
        let Some((_, pairs)) = self.cuts.remove(&cut) else {
            return Ok(());
        };
        let mut both = pairs.clone();
        both.extend(pairs.iter().map(|&(a, b)| (b, a)));
        for (from, to) in both {
            self.unstall(from, to)?;
        }
        Ok(())
    }

    /// Whether the messages from one node to another have this ailment.
    pub(super) fn ails(&self, ailment: Ailment, from: usize, to: usize) -> bool {
        let mut cuts = self.cuts.values();
        cuts.any(|(has, pairs)| *has == ailment && pairs.contains(&(from, to)))
    }

    /// Whether a partition stops all messages from one node to another.
    pub(super) fn blocked(&self, from: usize, to: usize) -> bool {
        self.ails(Ailment::Cut, from, to)
    }

    /// The time that a bad link adds to a message.
    pub(super) fn lateness(&mut self, from: usize, to: usize) -> u64 {
        if self.ails(Ailment::Unsteady, from, to) && self.random.one_in(8) {
            200_000 << self.random.below(5)
        } else if self.ails(Ailment::Slow, from, to) {
            self.random.range(100_000, 900_000)
        } else {
            0
        }
    }
}
