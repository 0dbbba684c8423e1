//! Does for a mirror's background work what a reactor does after each tick: it gives an allowance, and resyncs for due regions.

use unibody_dataplane::ids::VolumeIndex;
use unibody_dataplane::mirror::{Allowance, Backlog, Effect, Limits, Mirror};
use unibody_dataplane::pace::DueTurns;

use super::random::Random;

/// A seed divided by this number is its [`Pace`]. The remainder draws everything else.
const PACED: u64 = 10_000_000_000;
/// A deadline that passes many times in a run.
const SHORT_MS: u64 = 2_000;
/// Most resyncs that a grant has for due regions.
const RESYNCS: u16 = 4;

/// What moves the background work of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// The deadline is that of production. The allowance does most work before it is due.
    Usual,
    /// The deadline is short, and the allowance comes and goes.
    Hurried,
    /// The deadline is short, and only work without a deadline gets an allowance.
    Starved,
    /// The deadline is short, and each grant comes just before the tick that ends it. Only the simulator of a node does this.
    Late,
}

/// What a mirror gets until its next tick.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant {
    /// The resyncs of the allowance, if that changes.
    allowed: Option<u16>,
    /// The resyncs for due regions.
    resyncs: u16,
}

impl Pace {
    /// The paces that every simulator has.
    pub const COMMON: [Pace; 3] = [Pace::Usual, Pace::Hurried, Pace::Starved];

    /// The pace of the `n`th run of a range. It is drawn, because the remainders of `n` already choose disks and faults.
    pub fn draw(n: u64) -> Pace {
        Random::new(n ^ 0x7061_6365_2121_2121).pick(&[Pace::Usual, Pace::Usual, Pace::Hurried, Pace::Starved])
    }

    /// The same seed with this pace.
    pub fn seed(self, seed: u64) -> u64 {
        self as u64 * PACED + seed % PACED
    }

    /// A seed without its pace, and the pace.
    pub fn split(seed: u64) -> (u64, Pace) {
        let pace = Pace::COMMON.get((seed / PACED) as usize);
        (seed % PACED, pace.copied().unwrap_or(Pace::Late))
    }

    pub(crate) fn deadline_ms(self) -> u64 {
        match self {
            Pace::Usual => Limits::default().deadline_ms,
            _ => SHORT_MS,
        }
    }

    /// Draws a grant. Other volumes of a busy reactor may have taken all resyncs.
    pub(crate) fn grant(self, random: &mut Random) -> Grant {
        let allowed = match self {
            Pace::Usual | Pace::Late => None,
            Pace::Hurried => Some(random.pick(&[0, 0, 1, 2])),
            Pace::Starved => Some(0),
        };
        Grant {
            allowed,
            resyncs: match self {
                Pace::Usual => RESYNCS,
                _ => random.range(0, RESYNCS.into()) as u16,
            },
        }
    }
}

impl Grant {
    /// Counts the `working` resyncs against the grant and the largest `allowance`, as a reactor does. Otherwise they pile up at a slow link.
    pub(crate) fn beside(self, working: u16, allowance: u16) -> Grant {
        let allowance = Allowance {
            resyncs: allowance,
            bytes: u64::MAX,
        };
        let mut due = [VolumeIndex(0)];
        let granted = DueTurns::default().grant(&mut due, working, 1, allowance).next();
        let resyncs = granted.map_or(0, |(_, resyncs)| resyncs.min(self.resyncs));
        Grant { resyncs, ..self }
    }

    /// Gives the grant as a reactor does: the resyncs only if regions are due. Returns whether they were given.
    pub(crate) fn give(self, mirror: &mut Mirror, out: &mut Vec<Effect>) -> bool {
        self.allow(mirror, out);
        let is_given = self.resyncs > 0 && mirror.has_due_regions();
        if is_given {
            mirror.catch_up(self.resyncs, out);
        }
        is_given
    }

    /// Gives the resyncs in any case, since merges that become needed keep one beyond the next tick.
    pub(crate) fn give_late(self, mirror: &mut Mirror, out: &mut Vec<Effect>) {
        self.allow(mirror, out);
        mirror.catch_up(self.resyncs, out);
    }

    fn allow(self, mirror: &mut Mirror, out: &mut Vec<Effect>) {
        if let Some(resyncs) = self.allowed {
            mirror.copy_gently(self.resyncs < RESYNCS / 2);
            let has_no_deadline = mirror.backlog() == Some(Backlog::UrgentSweep);
            let (resyncs, bytes) = (resyncs.max(has_no_deadline.into()), u64::MAX);
            mirror.allow(Allowance { resyncs, bytes }, out);
        }
    }
}
