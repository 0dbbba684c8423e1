//! The parameters of a run that a seed draws: the cluster, the load and the faults.

use crate::sim::common::pace::Pace;
use crate::sim::common::profile::{Damage, Profile as Base};
use crate::sim::common::random::Random;

/// The parameters of a run. Rates of faults are average intervals in milliseconds during the phase with faults. Zero means
/// never.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The seed.
    pub seed: u64,
    /// Load and disks, as in the simulator of one node.
    pub base: Base,
    /// Number of nodes.
    pub nodes: usize,
    /// Most disks of a node. Each node draws its own number.
    pub disks: u64,
    /// Delay of a message between nodes, microseconds: the least, and the range above it.
    pub message: (u64, u64),
    /// Delay of a message of the consensus, microseconds: the least, and the range above it.
    pub consensus: (u64, u64),
    /// Longest delay until a node applies a committed command, microseconds.
    pub lag: u64,
    /// The answer to one in this many proposals is lost.
    pub lost_answer: u64,
    /// Most requests in flight from one node to another.
    pub credits: usize,
    /// A node's process is killed.
    pub kill: u64,
    /// A node loses power.
    pub power: u64,
    /// All nodes are killed or lose power.
    pub blackout: u64,
    /// A node's process pauses for up to fifteen seconds.
    pub pause: u64,
    /// Nodes cannot reach each other, in one or both directions.
    pub cut: u64,
    /// A node is cut off from the consensus, but not from disks of other nodes.
    pub isolate: u64,
    /// A connection breaks.
    pub snap: u64,
    /// Another leader is elected.
    pub leader: u64,
    /// There is no quorum for up to twenty seconds.
    pub stall: u64,
    /// A disk is away for a while.
    pub disk_loss: u64,
    /// A disk is destroyed, and an empty one added.
    pub destroy: u64,
    /// A node is destroyed. This happens at most once in a run.
    pub gone: u64,
    /// The owner detaches.
    pub leave: u64,
    /// A working disk is taken out of service, so its replicas move to other disks.
    pub retire: u64,
    /// The volume grows by one chunk for each disk of its stripe width.
    pub resize: u64,
    /// A node gets another disk.
    pub expand: u64,
    /// A node is drained for a while.
    pub drain: u64,
    /// The owner is cut off from all nodes for up to twenty seconds.
    pub zombie: u64,
    /// A disk is replaced by an older copy of itself, while its node or all nodes are down.
    pub older: u64,
    /// Whether owners take snapshots.
    pub snapshots: bool,
    /// Snapshots are cloned until there are so many volumes.
    pub volumes: usize,
}

/// The special kinds of runs repeat after this many seeds. [`Profile::draw`] maps seeds to kinds.
const KINDS: u64 = 16;
/// The seeds, out of each `4 * KINDS`, in which disks are replaced by older copies.
const OLDER: [u64; 4] = [6, 24, 40, 54];

impl Profile {
    /// The profile that `draw` makes of a seed, at the seed's pace.
    pub fn paced(seed: u64, draw: impl FnOnce(u64) -> Self) -> Self {
        let (seed, pace) = Pace::split(seed);
        let mut profile = draw(seed);
        profile.base.pace = pace;
        profile
    }

    /// The profile of a seed.
    pub fn draw(seed: u64) -> Self {
        let mut r = Random::new(seed ^ 0x636c_7573_7465_7221);
        let nodes = r.pick(&[3, 3, 3, 4, 5]);
        let mirror = r.pick(&[1, 2, 2, 2, 3]);
        let ops = r.range(60, 220);
        let depth = r.pick(&[1, 2, 4, 8]);
        let seconds = r.pick(&[4, 15, 30, 40]);
        let base = Base {
            disks: 1,
            disk_bytes: 16 << 20,
            mirror,
            unit: r.pick(&[64 << 10, 128 << 10, 1 << 20]),
            width: r.range(1, 3) as u32,
            volatile: r.below(4) != 0,
            latency: r.pick(&[(20, 60), (50, 500), (10, 3000), (1000, 60_000)]),
            ops,
            depth,
            think: seconds * 2_000_000 * u64::from(depth) / ops,
            pause: 0,
            hot: r.pick(&[1, 2, 8]),
            spread: r.pick(&[2, 8, 24]),
            mix: r.pick(&[(40, 5, 5), (60, 2, 5), (20, 2, 15), (30, 15, 5)]),
            slow: r.pick(&[0, 0, 200, 40]),
            scrub_ms: 0,
            versions: 0,
            io_timeout_ms: r.pick(&[0, 0, 10_000]),
            ..Base::calm(seed)
        };
        let mut rate = |common: u64, of: u64| if r.below(of) == 0 { common } else { 0 };
        let drawn = Profile {
            seed,
            base,
            nodes,
            kill: rate(5_000, 2),
            power: rate(8_000, 3),
            blackout: rate(15_000, 4),
            pause: rate(6_000, 2),
            cut: rate(4_000, 2),
            isolate: rate(5_000, 3),
            snap: rate(400, 3),
            leader: rate(4_000, 3),
            stall: rate(12_000, 5),
            disk_loss: rate(5_000, 3),
            destroy: if mirror > 1 { rate(8_000, 4) } else { 0 },
            gone: if nodes > mirror as usize && mirror > 1 {
                rate(10_000, 4)
            } else {
                0
            },
            leave: rate(8_000, 4),
            disks: r.pick(&[1, 1, 2, 3]),
            message: r.pick(&[(20, 50), (50, 500), (100, 5000), (1000, 50_000)]),
            consensus: r.pick(&[(100, 2000), (1000, 20_000), (1000, 1_000_000)]),
            lag: r.pick(&[100, 5_000, 500_000]),
            lost_answer: r.pick(&[0, 20, 4]),
            credits: r.pick(&[2, 8, 64]),
            retire: if r.below(3) == 0 { 6_000 } else { 0 },
            zombie: 0,
            resize: 0,
            expand: 0,
            drain: 0,
            older: 0,
            snapshots: false,
            volumes: 1,
        };
        if OLDER.contains(&(seed % (4 * KINDS))) {
            return drawn.with_older_copies();
        }
        match seed % KINDS {
            1 => drawn.undecided(),
            2 | 14 => drawn.rotten(),
            3 => drawn.with_io_errors().renewing(),
            4 | 15 => drawn.changing(),
            5 => drawn.with_io_errors(),
            7 => drawn.zombies(),
            10 => drawn.changing().renewing(),
            11 => drawn.changing().with_io_errors(),
            12 => drawn.rotten().renewing(),
            13 => drawn.changing().with_io_errors().renewing(),
            _ => drawn,
        }
    }

    /// Adds small version limits, so that owners often need a new generation.
    fn renewing(self) -> Self {
        let mut r = Random::new(self.seed ^ 0x7265_6e65_7769_6e67);
        let base = Base {
            versions: r.pick(&[8, 20, 50]),
            ..self.base
        };
        Profile { base, ..self }
    }

    /// Nodes die, one at a time or all together, and disks return as older copies of themselves.
    fn with_older_copies(self) -> Self {
        let mut r = Random::new(self.seed ^ 0x6f6c_6465_7220_2121);
        let base = Base {
            mirror: r.pick(&[2, 2, 3]),
            latency: r.pick(&[(20, 60), (50, 500), (10, 3000)]),
            mix: r.pick(&[(40, 5, 5), (20, 2, 15), (30, 15, 5)]),
            slow: 0,
            io_timeout_ms: 0,
            ..self.base
        };
        Profile {
            base,
            older: 1_500,
            kill: r.pick(&[0, 3_000]),
            power: r.pick(&[0, 6_000]),
            leader: self.leader,
            lost_answer: r.pick(&[0, 4, 2]),
            consensus: r.pick(&[(100, 2_000), (1_000, 1_000_000)]),
            ..self.without_faults()
        }
    }

    /// Replicas come and go all the time, while owners wait long for the outcome of their proposals.
    fn undecided(self) -> Self {
        let mut r = Random::new(self.seed ^ 0x756e_6465_6369_6465);
        let base = Base {
            mirror: 2,
            width: 3,
            ops: 400,
            depth: 8,
            think: 300_000,
            hot: 8,
            spread: 24,
            mix: (50, 1, 5),
            latency: (1_000, 60_000),
            slow: 0,
            io_timeout_ms: 0,
            ..self.base
        };
        Profile {
            base,
            consensus: r.pick(&[(1_000, 20_000), (1_000, 1_000_000)]),
            lag: 20_000_000,
            lost_answer: 2,
            disk_loss: 600,
            ..self.without_faults()
        }
    }

    /// Adds an operator who grows the volume, adds disks and drains nodes.
    fn changing(self) -> Self {
        let mut r = Random::new(self.seed ^ 0x6368_616e_6769_6e67);
        Profile {
            resize: r.pick(&[0, 4_000, 10_000]),
            expand: r.pick(&[0, 6_000]),
            drain: r.pick(&[0, 5_000]),
            ..self
        }
    }

    /// Adds failing I/O.
    fn with_io_errors(self) -> Self {
        let mut r = Random::new(self.seed ^ 0x696e_6a75_7265_6421);
        let base = Base {
            io_error: r.pick(&[0, 60, 300]),
            flush_error: r.pick(&[0, 20, 100]),
            device_full: r.pick(&[0, 0, 100]),
            stuck: r.pick(&[0, 0, 6_000]),
            ..self.base
        };
        Profile { base, ..self }
    }

    /// Damages data on one disk. No fault takes other replicas away, so each block keeps a good copy, and every read must
    /// succeed.
    fn rotten(self) -> Self {
        let mut r = Random::new(self.seed ^ 0x726f_7474_656e_2121);
        let base = Base {
            mirror: r.pick(&[2, 2, 3]),
            damage: Damage::Within,
            rot: r.pick(&[100, 500]),
            scrub_ms: r.pick(&[3_000, 60_000]),
            latency: r.pick(&[(20, 60), (50, 500), (10, 3000)]),
            stray: r.pick(&[0, 30, 200]),
            slow: 0,
            io_timeout_ms: 0,
            ..self.base
        };
        Profile {
            base,
            kill: self.kill,
            leader: self.leader,
            disk_loss: self.disk_loss,
            leave: self.leave,
            retire: self.retire,
            ..self.without_faults()
        }
    }

    /// The load is nearly only reads of the same few blocks, on both sides of a partition that outlasts every lease. An old
    /// owner that ignored its lease would return old data. There are few writes, because they would hang and soon block all
    /// reads.
    fn zombies(self) -> Self {
        let mut r = Random::new(self.seed ^ 0x7a6f_6d62_6965_7321);
        let (ops, depth) = (600, 8);
        let base = Base {
            mirror: 2,
            ops,
            depth,
            think: 1_500_000,
            hot: 1,
            spread: 2,
            mix: (93, 1, 1),
            slow: 0,
            latency: (20, 60),
            io_timeout_ms: 0,
            ..self.base
        };
        Profile {
            base,
            zombie: 10_000,
            consensus: r.pick(&[(100, 2_000), (1_000, 1_000_000)]),
            lag: r.pick(&[100, 5_000_000]),
            ..self.without_faults()
        }
    }

    /// The same with a code, and enough nodes for it. A node is destroyed only if one is spare.
    pub(super) fn coded(self) -> Self {
        let (base, scheme) = crate::sim::common::coded::profile(self.base);
        let spare = self.gone != 0 || self.seed / 32 % 2 == 1;
        Profile {
            base: Base {
                recode: base.recode * 2,
                compare_ms: if self.older == 0 {
                    base.compare_ms
                } else {
                    crate::sim::common::coded::SLOW_COMPARE_MS
                },
                ..base
            },
            nodes: scheme.width() as usize + usize::from(spare),
            disks: self.disks.min(2),
            // The faults of nodes leave time to code.
            kill: self.kill * 2,
            power: self.power * 2,
            pause: self.pause * 2,
            cut: self.cut * 3,
            snap: self.snap * 4,
            ..self
        }
    }

    /// A run without faults. No answer of the consensus is lost either, since the repeated proposals can outlast an operation's timeout.
    pub fn calm(seed: u64) -> Self {
        Profile {
            lost_answer: 0,
            ..Profile::draw(seed).without_faults()
        }
    }

    fn without_faults(self) -> Self {
        let base = Base {
            stuck: 0,
            io_error: 0,
            flush_error: 0,
            device_full: 0,
            damage: Damage::None,
            rot: 0,
            stray: 0,
            ..self.base
        };
        Profile {
            base,
            kill: 0,
            power: 0,
            blackout: 0,
            pause: 0,
            cut: 0,
            isolate: 0,
            snap: 0,
            leader: 0,
            stall: 0,
            disk_loss: 0,
            destroy: 0,
            gone: 0,
            leave: 0,
            retire: 0,
            zombie: 0,
            resize: 0,
            expand: 0,
            drain: 0,
            older: 0,
            ..self
        }
    }
}
