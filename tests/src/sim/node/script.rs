//! The exhaustive mode: runs a short script once, to count the I/Os that change a device. Then runs it again for each of
//! these I/Os, and kills the process or cuts the power exactly when that I/O has completed.
//!
//! Up to the crash all runs of a script are the same, event for event. The seed decides which other I/Os in flight take effect.
//! After the crash the script continues. At its end the node heals, and the same checks follow as in random runs. Reads, and the
//! I/Os of an opening, are not crash points. The store has its own test for those.

use unibody_dataplane::code::Scheme;
use unibody_dataplane::mirror::OpKind;

use super::World;
use super::event::Event;
use crate::sim::common::coded;
use crate::sim::common::events::Timeline;
use crate::sim::common::profile::{Damage, Profile};
use crate::sim::common::run::{Checked, Run, Stats, guarded};

/// Virtual time for a step.
const STEP_MS: u64 = 60_000;

/// A step of a script.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Begins an operation on sectors `from..to`, without waiting for earlier ones.
    Do(OpKind, u64, u64),
    /// Waits until all operations have ended.
    Join,
    /// Takes a disk away. It returns within four seconds.
    Lose {
        /// Index of the disk.
        disk: usize,
        /// Whether it loses power, and with it what was not flushed.
        power: bool,
    },
    /// Replaces a disk by an empty one.
    Replace {
        /// Index of the disk.
        disk: usize,
    },
    /// Waits until every replica is in sync.
    Healthy,
    /// Waits for this number of milliseconds.
    Pause(u64),
    /// Sets the volume's code. A script with this step has four disks.
    Code(Option<Scheme>),

    /// Waits until nothing is left to code.
    Coded,
    /// Begins a snapshot whose commit gets lost.
    LostCut,
    /// Begins a snapshot.
    Snapshot,
    /// If the run crashes within a second, kills the process again as soon as it has recovered.
    KillAgain,
}

/// When a run crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Crash {
    /// The I/O after which the crash happens. Only I/Os that change or flush a disk count, beginning with one.
    pub at: u64,
    /// Whether the power fails, or only the process is killed.
    pub power: bool,
}

fn profile(script: &[Step], seed: u64) -> Profile {
    if script.iter().any(|step| matches!(step, Step::Code(_))) {
        let plain = profile(&[], seed);
        return Profile {
            disks: 4,
            code: Some(Scheme::TwoOne),
            cold_ms: 1,
            content: plain.content.with_snapshots(),
            ..plain
        };
    }
    let choose = |choices: &[(u64, u64)], draw: u64| choices[draw as usize % choices.len()];
    Profile {
        disks: 2,
        disk_bytes: 8 << 20,
        mirror: 2,
        unit: 64 << 10,
        width: 1,
        journal_bytes: 64 << 10,
        cache_bytes: 32 << 10,
        volatile: seed % 4 != 3,
        latency: choose(&[(50, 500), (10, 3_000), (20, 60)], seed),
        message: choose(&[(5, 100), (1, 2_000)], seed),
        ops: 0,
        depth: 8,
        think: 1,
        pause: 0,
        spread: 4,
        damage: Damage::None,
        scrub_ms: 0,
        io_timeout_ms: 0,
        versions: 0,
        ..Profile::calm(seed)
    }
}

/// Runs a script. Also returns its number of crash points.
pub fn play(script: &[Step], seed: u64, crash: Option<Crash>, trace: bool) -> (Run, u64) {
    let mut points = 0;
    let run = guarded(std::panic::AssertUnwindSafe(|| {
        let mut world = World::new(Profile::paced(seed, |seed| profile(script, seed)), trace);
        world.crash = crash;
        let verdict = world.run_script(script);
        points = world.points;
        Run {
            verdict,
            stats: world.stats.clone(),
            trace: world.hash,
        }
    }));
    (run, points)
}

/// The result of running a script with all its crashes.
#[derive(Clone, Debug, Default)]
pub struct Exhausted {
    /// Number of runs.
    pub runs: u64,
    /// The first violation, with the crash that replays it.
    pub failed: Option<(Crash, String)>,
    /// Number of events in all runs.
    pub events: u64,
}

/// Runs a script with a crash at each of its crash points, until there is a violation.
pub fn exhaust(script: &[Step], seed: u64) -> Exhausted {
    let (whole, points) = play(script, seed, None, false);
    let mut all = Exhausted {
        runs: 1,
        ..Exhausted::default()
    };
    let mut failed = |crash: Crash, run: Run| {
        let Stats { events, .. } = run.stats;
        all.events += events;
        all.failed = run.verdict.err().map(|error| (crash, error));
        all.failed.is_some()
    };
    if failed(Crash { at: 0, power: false }, whole) {
        return all;
    }
    for at in 1..=points {
        for power in [false, true] {
            let crash = Crash { at, power };
            let (run, _) = play(script, seed, Some(crash), false);
            if failed(crash, run) {
                all.runs += 2 * at;
                return all;
            }
        }
    }
    all.runs += 2 * points;
    all
}

impl World {
    /// Runs the script, and then the checks.
    fn run_script(&mut self, script: &[Step]) -> Checked {
        self.after(0, Event::Start { owner: 0 });
        self.after(1_000, Event::Tick);
        for step in script {
            match *step {
                Step::Do(kind, first, end) => {
                    self.until(step, |world| world.guest.ops.len() < world.profile.depth as usize)?;
                    let slot = (0..).find(|slot| !self.guest.ops.contains_key(slot));
                    self.begin(
                        slot.expect("there should always be a free number"),
                        kind,
                        first,
                        end,
                    )?;
                }
                Step::Join => self.until(step, |world| world.guest.ops.is_empty())?,
                Step::Lose { disk, power } => self.lose_disk(disk, power)?,
                Step::Replace { disk } => self.replace(disk)?,
                Step::Healthy => self.until(step, World::healed)?,
                Step::Code(code) => self.change_code(&coded::set(&self.control, &self.name, code))?,
                Step::Coded => self.until(step, |world| {
                    world.healed() && world.mirror.iter().all(coded::is_at_rest)
                })?,
                Step::LostCut => self.take_in_vain()?,
                Step::Snapshot => self.take()?,
                Step::KillAgain => {
                    let (owner, end) = (self.owner, self.now + 1_000_000);
                    self.until(step, |world| {
                        world.healed() && (world.owner != owner || world.now >= end)
                    })?;
                    if self.owner != owner {
                        self.crash(false, false)?;
                    }
                }
                Step::Pause(ms) => {
                    let end = self.now + ms * 1000;
                    self.until(step, |world| world.now >= end)?;
                }
            }
        }
        self.until(&Step::Join, |world| world.guest.ops.is_empty())?;
        self.crash = None;
        self.heal_and_check()
    }

    /// Runs the simulation until `done` returns true.
    fn until(&mut self, step: &Step, done: impl Fn(&World) -> bool) -> Checked {
        let limit = self.now + STEP_MS * 1000;
        while !done(self) {
            if self.now > limit {
                return Err(format!("{step:?} does not end: {}", self.unhealed()));
            }
            self.step()?;
        }
        Ok(())
    }
}

const fn write(first: u64, end: u64) -> Step {
    Step::Do(OpKind::Write, first, end)
}

const fn zero(first: u64, end: u64) -> Step {
    Step::Do(OpKind::Zero { unmap: false }, first, end)
}

const fn trim(first: u64, end: u64) -> Step {
    Step::Do(OpKind::Zero { unmap: true }, first, end)
}

const FLUSH: Step = Step::Do(OpKind::Flush, 0, 0);

/// The scripts, by name.
pub const SCRIPTS: &[(&str, &[Step])] = &[
    (
        "overlapping writes, aligned and unaligned, between flushes",
        &[
            write(0, 8),
            write(8, 24),
            write(120, 152),
            Step::Join,
            FLUSH,
            write(3, 9),
            write(5, 12),
            write(126, 131),
            Step::Join,
            FLUSH,
            Step::Join,
            write(4, 6),
            write(0, 16),
            write(127, 140),
            FLUSH,
            write(9, 10),
            Step::Join,
            Step::Do(OpKind::Read, 0, 32),
            Step::Join,
        ],
    ),
    (
        "zeroing and trimming of written and flushed data",
        &[
            write(0, 256),
            Step::Join,
            FLUSH,
            Step::Join,
            trim(0, 128),
            zero(64, 160),
            write(16, 21),
            Step::Join,
            FLUSH,
            Step::Join,
            Step::Pause(1_500),
            write(0, 8),
            trim(128, 256),
            Step::Join,
            FLUSH,
            Step::Pause(1_500),
            write(130, 133),
            Step::Join,
        ],
    ),
    (
        "a disk that fails and returns",
        &[
            write(0, 64),
            write(128, 131),
            Step::Join,
            FLUSH,
            Step::Join,
            write(8, 24),
            Step::Lose {
                disk: 1,
                power: false,
            },
            write(0, 8),
            write(20, 30),
            Step::Join,
            trim(128, 256),
            Step::Join,
            Step::Healthy,
            write(4, 12),
            FLUSH,
            Step::Join,
        ],
    ),
    (
        "a disk that loses power and returns, then the other one",
        &[
            write(0, 32),
            Step::Join,
            FLUSH,
            Step::Join,
            write(8, 24),
            Step::Lose { disk: 0, power: true },
            write(0, 4),
            Step::Join,
            Step::Healthy,
            write(2, 17),
            Step::Join,
            Step::Lose { disk: 1, power: true },
            write(30, 40),
            Step::Join,
            Step::Healthy,
        ],
    ),
    (
        "a replaced disk, then the loss of the disk that it was copied from",
        &[
            write(0, 64),
            write(128, 160),
            Step::Join,
            FLUSH,
            Step::Join,
            Step::Replace { disk: 1 },
            write(8, 24),
            Step::Join,
            Step::Healthy,
            Step::Replace { disk: 0 },
            Step::Pause(30),
        ],
    ),
    (
        "enough records for a checkpoint",
        &[
            write(0, 8),
            Step::Join,
            write(8, 16),
            Step::Join,
            write(128, 136),
            Step::Join,
            write(256, 264),
            Step::Join,
            FLUSH,
            write(3, 5),
            Step::Join,
            write(384, 392),
            Step::Join,
            write(130, 140),
            Step::Join,
            write(0, 8),
            Step::Join,
            write(256, 258),
            Step::Join,
            FLUSH,
            Step::Join,
            write(386, 400),
            Step::Join,
            write(5, 30),
            Step::Join,
            write(140, 142),
            Step::Join,
            FLUSH,
            Step::Join,
            write(0, 3),
            Step::Join,
            write(260, 270),
            Step::Join,
            write(128, 129),
            Step::Join,
        ],
    ),
];

/// A sweep whose newer record has too many blocks for a merge in place, and lacks some of the older one.
pub const MERGED_BY_COPY: &[Step] = &[
    write(0, 128),
    Step::Join,
    Step::LostCut,
    write(0, 64),
    Step::Join,
    Step::Snapshot,
    Step::Pause(1_000),
];

/// A sweep that only its owner knows of, and that is interrupted twice. Its writes are too large for a merge in place.
pub const SWEPT_TWICE: &[Step] = &[
    write(0, 64),
    Step::Join,
    Step::LostCut,
    write(0, 64),
    Step::Join,
    Step::Snapshot,
    Step::KillAgain,
];

const CODE: Step = Step::Code(Some(Scheme::TwoOne));

/// The scripts for coded volumes.
pub const CODED: &[(&str, &[Step])] = &[
    (
        "mirrors that sink, and an overwrite",
        &[
            write(0, 200),
            Step::Join,
            FLUSH,
            Step::Join,
            CODE,
            Step::Coded,
            write(3, 40),
            write(130, 140),
            Step::Join,
            FLUSH,
        ],
    ),
    (
        "a rewrite",
        &[
            CODE,
            Step::Coded,
            write(0, 256),
            Step::Join,
            FLUSH,
            Step::Coded,
            write(60, 200),
            Step::Coded,
        ],
    ),
    (
        "zeros above a stripe",
        &[
            CODE,
            Step::Coded,
            write(0, 256),
            Step::Join,
            FLUSH,
            Step::Coded,
            zero(0, 128),
            Step::Coded,
            Step::Do(OpKind::Discard, 128, 256),
            Step::Coded,
        ],
    ),
    (
        "a replaced disk, and the way back to mirrors",
        &[
            CODE,
            Step::Coded,
            write(0, 256),
            Step::Join,
            FLUSH,
            Step::Coded,
            Step::Replace { disk: 2 },
            Step::Coded,
            Step::Code(None),
            Step::Coded,
            Step::Pause(300),
        ],
    ),
];
